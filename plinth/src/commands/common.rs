//! Options and helpers shared by the commands that send requests to the node daemon.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use base::Root;
use clap::{Args, Parser};
use ha_cluster::node::api::ClusterStatus;
use ha_engine::cluster::operations::{GetClusterStatus, NOT_JOINED};
use runtime::control::{CallError, Operation};
use serde::Serialize;
use tool::ExitError;

use crate::arguments::parse;

/// Options common to all of these commands
#[derive(Clone, Debug, Args)]
pub struct CommonArgs {
    /// Root directory of the node daemon (or set PLINTH_ROOT)
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Print the output as JSON
    #[arg(long)]
    pub json: bool,
}

impl CommonArgs {
    /// Sends the read-only operation `O`, which is also open to users with read-only access.
    pub fn query<O: Operation<Request = ()>>(&self) -> Result<O::Reply, CallError> {
        tool::query::<O>(&self.root())
    }

    /// Sends a request and waits at most `limit` for the reply.
    pub fn request<O: Operation>(
        &self,
        request: &O::Request,
        limit: Duration,
    ) -> Result<O::Reply, CallError> {
        tool::request::<O>(&self.root(), request, limit)
    }

    /// The node's view of its cluster, or `None` if it is not in one.
    pub fn cluster(&self) -> Result<Option<ClusterStatus>, CallError> {
        match self.query::<GetClusterStatus>() {
            Err(CallError::Refused(failure)) if failure.kind == NOT_JOINED => Ok(None),
            result => result.map(Some),
        }
    }

    /// The root directory that replaces `/`.
    pub fn root(&self) -> Root {
        self.root.clone().map_or_else(tool::root, Root::new)
    }
}

/// Parses `arguments`, runs `body`, and prints any error prefixed with `name`. The exit code is 2 for a usage error, 20 if no
/// daemon responds, 28 if a device is in use (both as in `iscsiadm`), and 1 for any other error.
pub fn command<T: Parser>(name: &str, arguments: &[OsString], body: impl FnOnce(T) -> Result<()>) -> i32 {
    let parsed = match parse::<T>(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let Err(e) = body(parsed) else { return 0 };
    let call_error = e.downcast_ref::<CallError>();
    tool::output::print_stderr(format_args!("plinth {name}: {e:#}\n"));

    call_error.map_or(1, ExitError::exit_code_for)
}

/// Prints `value` as indented JSON to standard output.
pub fn print_json(value: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}
