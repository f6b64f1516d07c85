//! Finds the processes that use a file, device or mount, through /proc. It never queries a file system, because a hung one would
//! block the caller.

mod files;
mod mounts;
mod process;
mod sockets;

pub use files::OpenFiles;
pub use mounts::users_of_mounts;
pub use process::Process;
