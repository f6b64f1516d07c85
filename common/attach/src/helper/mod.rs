//! The helper: the daemon's own binary, run as a separate process under the name [`COMMAND`].
//!
//! The helper makes the system calls that the daemon must not make. A system call on an attached device blocks until the daemon serves
//! the request. If the daemon made such a call itself, the call would keep blocking after a kill -9, and the dead process would keep
//! files open that the next daemon needs. Each job on a block device is therefore a short-lived process ([`loop_jobs`], started by
//! [`job_runner`]). A long-lived process ([`fd_holder`], with the client [`holder_client`]) keeps the kernel's FUSE connections open
//! for as long as they exist.

mod fd_holder;
pub mod holder_client;
mod job_channel;
pub mod job_runner;
mod loop_jobs;

use std::ffi::OsString;
use std::io::Write as _;

pub(crate) use job_channel::{is_abandoned, report};
pub(crate) use loop_jobs::has_requests_in_flight;

/// The helper's command name in the binary.
pub const COMMAND: &str = "attach-helper";
/// The job that holds a block device open exclusively until the daemon acknowledges it.
pub(crate) const CLAIM_JOB: &str = "claim";

/// Runs the helper and returns its exit code. The first argument is its name. The binary's main function calls this.
pub fn main(arguments: &[OsString]) -> i32 {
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
