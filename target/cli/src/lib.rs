//! The target's commands: tgtadm, tgt-admin and tgtimg, compatible with tgt's, and `plinth unit`.
//!
//! Each command is a function from its arguments (the first is the name it was invoked as) to its exit code, and the single
//! binary dispatches to it. Options, output and exit codes are tgt's. docs/migration/tgt.md lists the differences.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
mod tgt_admin;
mod tgtadm;
mod tgtimg;
pub mod unit;

use std::ffi::OsString;

pub use tgt_admin::devices::is_used_by_system;
pub use tgt_admin::{owned, run as run_tgt_admin, update as update_target};
pub use tgtadm::run as run_tgtadm;
pub use tgtimg::run as run_tgtimg;
pub use tool::Terminal;

/// The version of tgt that these commands emulate.
pub const TGT_VERSION: &str = "1.0.85";

/// What the version options print.
pub fn version_text() -> String {
    format!("{TGT_VERSION} (plinth {})", env!("CARGO_PKG_VERSION"))
}

/// `tgtadm`
pub fn tgtadm(args: &[OsString]) -> i32 {
    Terminal::run("tgtadm", args, run_tgtadm)
}

/// `tgt-admin`
pub fn tgt_admin(args: &[OsString]) -> i32 {
    Terminal::run("tgt-admin", args, run_tgt_admin)
}

/// `tgtimg`
pub fn tgtimg(args: &[OsString]) -> i32 {
    Terminal::run("tgtimg", args, run_tgtimg)
}

/// `plinth check-tgtd-upgrade`
pub fn check_upgrade(args: &[OsString]) -> i32 {
    Terminal::run("check-tgtd-upgrade", args, tgt_admin::check_upgrade)
}

/// Helpers for other crates that read or write tgt's output and files.
pub mod texts {
    pub use crate::tgt_admin::config_files::SystemFiles;
    pub use crate::tgt_admin::daemon_state::parse_target_show;
    pub use crate::tgt_admin::dump::quoted;
}
