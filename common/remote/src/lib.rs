//! Disks of other systems by their names: NBD exports and Ceph's images.
//!
//! | name | |
//! |---|---|
//! | `nbd://HOST[:PORT]/EXPORT`, `nbd+unix:///EXPORT?socket=PATH` | [`nbd`] |
//! | `rbd:POOL/IMAGE[@SNAPSHOT][:id=ID][:conf=PATH][:cluster=NAME]` | [`rbd`] |
//!
//! Wherever a path may stand for a disk, [`is_name`] tells these from it, and [`open`] takes the place of opening a file. A process has each
//! disk once, however it is spelled, and for as long as somebody has the device or a channel of it.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod disk;
mod name;
mod table;

pub use disk::{Disk, View};
#[cfg(feature = "fuzzing")]
pub use name::fuzz_name;
pub use name::{check, check_shared, common_name, is_name, is_same};
pub use table::{CLOSE_WAIT, OPEN_WAIT, all, close_all, find, hurry, open, wait_closed};

/// The operation of the node daemon's control socket that has it keep a disk among its devices; it takes the name.
pub const ADD: &str = "remote.add";
