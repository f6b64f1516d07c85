//! DRBD's commands `drbdadm`, `drbdsetup` and `drbdmeta`, with the options, output and exit codes of 8.4.
//!
//! Each is a function that takes its arguments, starting with the program name, and returns an exit code. The multi-call binary
//! invokes it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
mod agent;
mod backing_disks;
mod daemon_client;
mod drbdadm;
mod drbdmeta;
mod drbdsetup;
pub mod integrity;
mod replica;
mod wait;

/// The conventions by which the node runs a handler through `drbdadm`.
pub mod handler {
    pub use crate::drbdadm::handler::{EXIT_HANDLER_NOT_RUN, NODE_CALLER_VARIABLE};
}

pub use agent::in_process;
pub use drbdadm::{local_host_sections, main_file, peer_address, read_files};
pub use drbdmeta::{contents, superblock_at};
pub use replica::explain_resource;

use std::ffi::OsString;

use base::Root;
use replicator_conf::HostAddress;
use tool::Terminal;

/// Returns two lists of the resource's host names from drbd.conf: the names of the host that listens on `address`, and the names of
/// the other hosts. A list is empty if the configuration does not provide the names.
pub fn host_names(root: &Root, resource: &str, address: &HostAddress) -> [Vec<String>; 2] {
    drbdadm::host_names(root, resource, address)
}

/// The backing disks that drbd.conf lists for this host. Empty if there is no drbd.conf.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn local_backing_disks(root: &Root) -> anyhow::Result<Vec<String>> {
    let data_disks = drbdadm::backing_disks(root)?
        .into_iter()
        .filter(|disk| matches!(disk.user, disks::DiskUser::Replica(..)));

    Ok(data_disks
        .map(|disk| disks::resolve(root, &disk.user, &disk.path, None).unwrap_or(disk.path))
        .collect())
}

/// Records the size of a device's disk, so that `drbdmeta ... check-resize` can find the metadata after the disk grows.
///
/// # Errors
/// The record cannot be written.
pub fn save_last_known_size(root: &Root, minor: u32, disk: &str, bytes: u64) -> std::io::Result<()> {
    drbdmeta::Minor::from(minor).store_size(root, disk, bytes)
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
