//! DRBD's commands `drbdadm`, `drbdsetup` and `drbdmeta`, with the options, output and exit codes of 8.4.
//!
//! Each is a function that takes its arguments, starting with the program name, and returns an exit code. The multi-call binary
//! invokes it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
mod agent;
mod daemon_client;
mod drbdadm;
mod drbdmeta;
mod drbdsetup;
pub mod integrity;
mod overview;
mod replica;
mod wait;

use std::ffi::OsString;

pub use drbdmeta::contents;
pub use replica::explain_resource;
use tool::Terminal;

/// `drbdmeta`
pub fn drbdmeta(args: &[OsString]) -> i32 {
    Terminal::run("drbdmeta", args, drbdmeta::run)
}

/// `drbd-overview`
pub fn drbd_overview(args: &[OsString]) -> i32 {
    Terminal::run("drbd-overview", args, overview::run)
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
