//! Reports a node's health to others: alerts for webhooks, e-mail and scripts, and the support bundle.

pub mod alerts;
pub mod bundle;
mod chat;
pub mod destinations;
mod email;
mod redact;
pub mod shared_destinations;

use tool::{ExitError, Terminal};

/// The running program, even if an upgrade has replaced its file.
const PROGRAM: &str = "/proc/self/exe";

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn run_command<A: clap::Parser>(
    args: &[String],
    t: &mut Terminal<'_>,
    body: fn(A, &mut Terminal<'_>) -> anyhow::Result<()>,
) -> i32 {
    let result = tool::arguments(args, t).map_or_else(Ok, |arguments| body(arguments, t).map(|()| 0));
    t.finish(A::command().get_name(), result.map_err(|e| ExitError::new(1, format!("{e:#}"))))
}
