//! What commands that ask the node daemon have in common.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use base::Root;
use clap::{Args, Parser};
use control::CallError;
use ha_node::api::{Cluster, NOT_JOINED};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tool::Stop;

use crate::arguments::parse;

/// What each of these commands takes.
#[derive(Clone, Debug, Args)]
pub struct Common {
    /// the daemon's root (also PLINTH_ROOT)
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// print JSON
    #[arg(long)]
    pub json: bool,
}

impl Common {
    /// Asks for something, and waits no longer than `limit`.
    pub fn ask<T: DeserializeOwned>(
        &self,
        op: &str,
        body: &impl Serialize,
        limit: Duration,
    ) -> Result<T, CallError> {
        tool::ask(&self.root(), op, body, limit)
    }

    /// Asks for something that changes nothing: also for those who may only look on.
    pub fn view<T: DeserializeOwned>(&self, op: &str) -> Result<T, CallError> {
        tool::view(&self.root(), op)
    }

    /// The cluster as the node sees it; none: it is in none.
    pub fn cluster(&self) -> Result<Option<Cluster>, CallError> {
        match self.view("cluster.status") {
            Err(CallError::Refused(failure)) if failure.kind == NOT_JOINED => Ok(None),
            asked => asked.map(Some),
        }
    }

    /// What stands for `/`.
    pub fn root(&self) -> Root {
        self.root.clone().map_or_else(tool::root, Root::new)
    }
}

/// Reads `arguments`, runs `body` with them, prints what fails as `name` does; gives the exit code: that of `iscsiadm` where no
/// daemon answers (20) or a device is in use (28), 2 for wrong arguments, 1 for everything else.
pub fn command<T: Parser>(name: &str, arguments: &[OsString], body: impl FnOnce(T) -> Result<()>) -> i32 {
    let parsed = match parse::<T>(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let Err(e) = body(parsed) else { return 0 };
    let asked = e.downcast_ref::<CallError>();
    // A CallError's text has its source in it.
    let text = asked.map_or_else(|| format!("{e:#}"), ToString::to_string);
    eprintln!("plinth {name}: {text}");
    asked.map_or(1, Stop::code_of)
}

/// `value` as indented JSON on standard output.
pub fn print_json(value: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}
