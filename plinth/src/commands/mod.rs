//! Commands that send requests to the node daemon: `plinth status`, `devices`, `attach`, `detach`, `multipath`, `explain`,
//! `provide`, `reload`, `remote`, `restart`, `backup` and `restore`.

mod attach;
mod backup;
mod common;
mod config;
mod devices;
mod explain;
mod init_script;
mod multipath;
mod provide;
mod reload;
mod remotes;
mod restart;
mod status;
mod targetcli;
mod unique_keys;

pub use self::targetcli::{targetcli, targetctl};
pub use attach::{attach, detach};
pub use backup::{backup, restore};
pub use config::main as config;
pub use devices::main as devices;
pub use explain::main as explain;
pub use init_script::main as init_script;
pub use multipath::main as multipath;
pub use provide::main as provide;
pub use reload::main as reload;
pub use remotes::main as remote;
pub use restart::main as restart;
pub use status::main as status;
