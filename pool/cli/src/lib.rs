//! `plinth pool`, `plinth host`, `plinth volume`, `plinth snapshot`, `plinth protection-group`, `plinth trash`, `plinth share`,
//! `plinth mirror`, `plinth token` and `plinth top`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod alerts;
pub mod backup;
mod connection;
pub mod diagnostics;
mod group;
mod host;
mod host_connect;
mod image;
mod mirror;
mod moves;
mod node_link;
mod operands;
mod output_file;
mod pool;
mod recorder;
mod recovery_key;
mod schedule;
mod session;
mod share;
mod shut_out;
mod site;
mod snapshot;
mod token;
mod top;
mod trash;
mod volume;
mod worker;

pub use alerts::AlertRequest;
pub use group::main as group;
pub use host::main as host;
pub use mirror::main as mirror;
pub use pool::main as pool;
pub use share::main as share;
pub use site::{cluster, node};
pub use snapshot::main as snapshot;
pub use token::main as token;
pub use top::main as top;
pub use trash::main as trash;
pub use volume::main as volume;
