//! Which processes use a file, a device or a mount, by /proc. No file system is asked: one that does not answer would keep who asks waiting.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod files;
mod mounts;
mod process;
mod sockets;

pub use files::OpenFiles;
pub use mounts::of_mounts;
pub use process::Process;
