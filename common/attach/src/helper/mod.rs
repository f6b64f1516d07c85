//! The helper: the daemon's own binary, run as a separate process under the name [`COMMAND`].
//!
//! The helper makes the system calls that the daemon must not make. A system call on an attached device blocks until the daemon serves
//! the request. If the daemon made such a call itself, the call would keep blocking after a kill -9, and the dead process would keep
//! files open that the next daemon needs. Each job on a block device is therefore a short-lived process ([`loop_jobs`], started by
//! [`job_runner`]). A long-lived process ([`crate::fd_holder`], with the client [`holder_client`]) keeps the kernel's FUSE connections open
//! for as long as they exist.

pub mod holder_client;
mod job_channel;
pub mod job_runner;
pub(crate) mod loop_jobs;

pub(crate) use job_channel::{is_abandoned, report};
pub(crate) use loop_jobs::has_requests_in_flight;

/// The helper's command name in the binary.
pub const COMMAND: &str = "attach-helper";
/// The job that holds a block device open exclusively until the daemon acknowledges it.
pub(crate) const CLAIM_JOB: &str = "claim";
