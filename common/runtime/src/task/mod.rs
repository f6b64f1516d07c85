//! The one way to start, stop and wait for control-plane work.
//!
//! | work | start it with | it ends |
//! |---|---|---|
//! | a job, or a loop that reads a channel or socket | [`spawn`], or [`detach`] if its result is not needed | when its body returns |
//! | a loop that runs until it is stopped | [`Worker::start`] | on [`Worker::stop`], or when the `Worker` is dropped |
//! | a periodic check | [`Worker::every`] | likewise, or when the check returns `Break` |
//!
//! Each task runs on its own named thread instead of in an asynchronous runtime, because control-plane work blocks on disks, locks and
//! child processes. One task that hangs must not delay fencing or membership.
//!
//! [`running`] lists the tasks for the daemon's metrics. A task that can stall also reports its progress to a `health::Probe`, and
//! `service::panics` decides what a panic does.

mod registry;
mod reply;
mod stop;
mod thread;
mod worker;

pub use registry::running;
pub use reply::{ReplyReceiver, ReplySender, reply_channel};
pub use stop::StopSignal;
pub use thread::{Task, detach, spawn};
pub use worker::Worker;
