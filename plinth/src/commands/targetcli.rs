//! `targetcli` and `targetctl`, which plinth/targetcli implements.

use std::ffi::OsString;

use tool::Terminal;

use super::init_script::TARGET_DAEMON;

/// Runs `targetcli` and returns its exit code.
pub fn targetcli(args: &[OsString]) -> i32 {
    Terminal::run("targetcli", args, |args, t| targetcli::run_targetcli(args, t, TARGET_DAEMON))
}

/// Runs `targetctl` and returns its exit code.
pub fn targetctl(args: &[OsString]) -> i32 {
    Terminal::run("targetctl", args, |args, t| targetcli::run_targetctl(args, t, TARGET_DAEMON))
}
