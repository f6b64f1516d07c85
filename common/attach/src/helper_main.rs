//! The entry point of the [helper](crate::helper), which selects the job of any backend.

use std::ffi::OsString;
use std::io::Write as _;

use crate::fd_holder;
use crate::helper::{COMMAND, loop_jobs};

/// Runs the helper and returns its exit code. The first argument is its name. The binary's main function calls this.
pub fn run_helper(arguments: &[OsString]) -> i32 {
    let args: Option<Vec<&str>> = arguments.iter().skip(1).map(|a| a.to_str()).collect();
    match args.as_deref() {
        Some(["hold", dir]) => fd_holder::run(dir.as_ref()),
        Some(job) if loop_jobs::run(job) || crate::ublk::jobs::run(job) => 0,
        _ => {
            let text = "internal command that the node daemon runs to attach devices; not for manual use";
            // If the message cannot be written, the exit code is enough.
            let _ = writeln!(std::io::stderr(), "{COMMAND}: {text}");
            2
        }
    }
}
