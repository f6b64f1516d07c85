//! The GFS2 commands, with the options, messages and exit codes of gfs2-utils. docs/migration/gfs2.md lists the
//! differences.
//!
//! Each command is a module with a function that the single binary calls. The function takes the arguments, starting with the
//! command's name, and returns the exit code. Commands for unmounted file systems access them through [`device`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admin;
pub mod agent;
mod claim;
mod cli_common;
pub mod device;
mod edit;
mod fsck;
mod mkfs;
mod mounts;
pub mod online;
mod read_cache;
pub mod superblock;
#[cfg(test)]
mod tests;
mod tune;

use std::ffi::OsString;

#[cfg(feature = "fuzzing")]
pub use edit::dump::fuzz as fuzz_metadata_file;
use tool::Terminal;

/// `mkfs.gfs2`
pub fn mkfs(args: &[OsString]) -> i32 {
    Terminal::run("mkfs.gfs2", args, mkfs::run)
}

/// `fsck.gfs2`
pub fn fsck(args: &[OsString]) -> i32 {
    Terminal::run("fsck.gfs2", args, fsck::run)
}

/// `gfs2_fsck`, the old name of `fsck.gfs2`.
pub fn gfs2_fsck(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_fsck", args, fsck::run)
}

/// `gfs2_edit`
pub fn gfs2_edit(args: &[OsString]) -> i32 {
    Terminal::run("gfs2_edit", args, edit::run)
}

/// `tunegfs2`
pub fn tunegfs2(args: &[OsString]) -> i32 {
    Terminal::run("tunegfs2", args, tune::run)
}
