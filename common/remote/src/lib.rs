//! Opens remote disks by name: NBD exports and Ceph images.
//!
//! | name | |
//! |---|---|
//! | `nbd://HOST[:PORT]/EXPORT`, `nbd+unix:///EXPORT?socket=PATH` | [`nbd`] |
//! | `rbd:POOL/IMAGE[@SNAPSHOT][:id=ID][:conf=PATH][:cluster=NAME]` | [`rbd`] |
//!
//! Wherever a disk can be given as a path, [`is_name`] distinguishes these names from paths, and [`open`] replaces opening a
//! file. A process opens each disk only once, however its name is spelled, and keeps it open as long as the device or one of its
//! channels is in use.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod added_disks;
pub mod api;
mod disk;
mod error;
mod name;
pub mod nbd;
pub mod rbd;
mod table;

pub use added_disks::{AddedDisks, DiskHost, StartError};
pub use disk::{RemoteDisk, RemoteDiskStatus};
pub use error::{NotShareable, RemoteError, RemoteErrorReason};
#[cfg(feature = "fuzzing")]
pub use name::fuzz_name;
pub use name::{
    check, check_shared, common_name, fence_log, is_image, is_name, is_same, probe_blocklisting, probe_image,
};
pub use table::{
    CLOSE_TIMEOUT, OPEN_TIMEOUT, aliases, all, close_all, close_unhealthy_disks, find,
    images_with_stale_writes, open, open_for_pool, wait_closed,
};
