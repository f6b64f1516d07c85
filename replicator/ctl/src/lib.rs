//! The commands of DRBD: `drbdadm`, `drbdsetup` and `drbdmeta`, with the options, texts and exit codes of 8.4.
//!
//! Each is a function from its arguments (the first is the name it was called by) to its exit code; the one binary calls it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agent;
mod drbdadm;
mod drbdmeta;
mod drbdsetup;
mod node;
mod replica;
mod wait;

/// How the node asks `drbdadm` for a handler.
pub mod handler {
    pub use crate::drbdadm::handler::{ASKS, NOT_RUN};
}

pub use agent::inside;
pub use drbdadm::{main_file, own_hosts, read_files};
pub use drbdmeta::{contents, superblock_at};
pub use replica::explain_resource;

use std::ffi::OsString;

use base::Root;
use replicator_conf::Address;
use tool::Terminal;

/// The names that drbd.conf has for the host of a resource that listens at `address`, and those of its other hosts; none where the files
/// do not tell.
pub fn host_names(root: &Root, resource: &str, address: &Address) -> [Vec<String>; 2] {
    drbdadm::host_names(root, resource, address)
}

/// The disks that drbd.conf names for this machine; none where there is no such file.
///
/// # Errors
/// It cannot be read, or has a problem.
pub fn own_disks(root: &Root) -> Result<Vec<String>, String> {
    drbdadm::own_disks(root)
}

/// Remembers how large the disk of a device is, so that its metadata are found after it has grown: `drbdmeta ... check-resize`.
///
/// # Errors
/// If that cannot be written.
pub fn remember_size(root: &Root, minor: u32, disk: &str, bytes: u64) -> std::io::Result<()> {
    drbdmeta::Minor::from(minor).keep(root, disk, bytes)
}

/// `drbdmeta`
pub fn drbdmeta(args: &[OsString]) -> i32 {
    Terminal::run("drbdmeta", args, drbdmeta::run)
}

/// The resource agent `ocf:plinth:drbd`
pub fn agent(args: &[OsString]) -> i32 {
    Terminal::run("drbd", args, agent::run)
}

/// `plinth replica`
pub fn replica(args: &[OsString]) -> i32 {
    Terminal::run("plinth replica", args, replica::run)
}

/// `drbdsetup`
pub fn drbdsetup(args: &[OsString]) -> i32 {
    Terminal::run("drbdsetup", args, drbdsetup::run)
}

/// `drbdadm`
pub fn drbdadm(args: &[OsString]) -> i32 {
    Terminal::run("drbdadm", args, drbdadm::run)
}
