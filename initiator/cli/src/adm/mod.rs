//! The initiator's commands, `iscsiadm` and `iscsi-iname`.
//!
//! Each command is a function that the Plinth binary calls. It takes the arguments, starting with the name that the command was
//! invoked by, and returns the exit code. Options, messages and exit codes match open-iscsi's (docs/migration/open-iscsi.md lists the
//! differences).

pub(crate) mod daemon_client;
mod iname;
mod iscsiadm;

use std::ffi::OsString;

pub use iname::run as run_iscsi_iname;
pub use iscsiadm::{admin, run as run_iscsiadm};
pub use tool::Terminal;

/// The entry point of `iscsiadm`.
pub fn iscsiadm(args: &[OsString]) -> i32 {
    Terminal::run("iscsiadm", args, run_iscsiadm)
}

/// The entry point of `iscsi-iname`.
pub fn iscsi_iname(args: &[OsString]) -> i32 {
    Terminal::run("iscsi-iname", args, run_iscsi_iname)
}
