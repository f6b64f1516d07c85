//! This host's cluster.conf and cluster keys, and the addresses of the nodes. They can be read whether or not the node is running.

pub mod key_file;
pub mod node_addresses;
mod node_files;
mod resolver;
pub mod served_keys;

pub use key_file::read_key;
pub use node_files::{
    CONF_PATH, KEY_PATH, NODE_NAME_PATH, SetupError, configured, is_configured, read_configuration,
    warn_if_key_exposed,
};
pub use resolver::{ResolveError, find as addresses_of};
