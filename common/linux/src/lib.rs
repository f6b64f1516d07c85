//! The kernel's interfaces: netlink, network interfaces, the users of a file, disks and FUSE.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod disks;
pub mod fuse;
pub mod interfaces;
pub mod netlink;
pub mod users;
