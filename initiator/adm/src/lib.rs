//! The initiator's commands, `iscsiadm` and `iscsi-iname`, and open-iscsi's record database.
//!
//! Each command is a function from its arguments (the first is the name it was called by) to its exit code; the one binary
//! calls it. Options, texts and exit codes are open-iscsi's (docs/migration/open-iscsi.md has the differences). The node daemon reads the
//! records of the sessions that it makes by itself with [`startup::wanted`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod code;
pub mod connect;
mod daemon;
pub mod db;
mod iname;
mod iscsiadm;
pub mod startup;

use std::ffi::OsString;

pub use iname::run as run_iscsi_iname;
pub use iscsiadm::run as run_iscsiadm;
pub use tool::Terminal;

/// `iscsiadm`
pub fn iscsiadm(args: &[OsString]) -> i32 {
    Terminal::run("iscsiadm", args, run_iscsiadm)
}

/// `iscsi-iname`
pub fn iscsi_iname(args: &[OsString]) -> i32 {
    Terminal::run("iscsi-iname", args, run_iscsi_iname)
}
