//! The helper: the daemon's own program under the name [`COMMAND`], as a process of its own.
//!
//! It does what the daemon must not do itself. A system call on a device that the daemon serves waits for the daemon; in the
//! daemon it would outlive a kill -9, and keep all that the dead process had open from the next one. So a job on a loop
//! device is a short-lived process ([`jobs`], started by [`job`]), and the kernel's connections are kept by one that lives
//! as long as they do ([`hold`], talked to by [`keeper`]).

mod hold;
pub mod job;
mod jobs;
pub mod keeper;

use std::ffi::OsString;
use std::io::Write as _;

/// The helper's name among the commands of the binary.
pub const COMMAND: &str = "attach-helper";

/// Runs the helper with its arguments (the first is its name); gives its exit code. For the binary's main function.
pub fn main(arguments: &[OsString]) -> i32 {
    let words: Option<Vec<&str>> = arguments.iter().skip(1).map(|a| a.to_str()).collect();
    match words.as_deref() {
        Some(["hold", dir]) => hold::run(dir.as_ref()),
        Some(job) if jobs::run(job) => 0,
        _ => {
            let text = "the node daemon runs this to attach devices; it is of no use by hand";
            // Where it cannot be written, the exit code says enough.
            let _ = writeln!(std::io::stderr(), "{COMMAND}: {text}");
            2
        }
    }
}
