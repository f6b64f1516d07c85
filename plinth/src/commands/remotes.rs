//! `plinth remote`: lists, adds and removes NBD exports and Ceph images.

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use serde_json::Value;
use tool::{LONG_REQUEST_TIMEOUT, Table, size};

use super::common::{CommonArgs, command, print_json};
use crate::node::remotes::{LIST, REMOVE, RemoteSummary};

/// NBD exports and images of Ceph as devices of the node. A LUN, a replica and `plinth attach` take their names as they are; a PV has to
/// be added, which pvcreate does on its own node.
#[derive(Debug, Parser)]
#[command(name = "plinth remote", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// those that are open or added, how they do, and who uses them
    List(CommonArgs),
    /// open one, and keep it among the node's devices, also after a restart
    Add(RemoteNameArgs),
    /// forget one that was added; its data stay
    Remove(RemoteNameArgs),
}

#[derive(Debug, clap::Args)]
struct RemoteNameArgs {
    /// nbd://HOST:PORT/EXPORT, nbd+unix:///EXPORT?socket=PATH, or rbd:POOL/IMAGE with :id=ID, :conf=PATH and :cluster=NAME behind it
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("remote", arguments, |a: Arguments| {
        let (op, RemoteNameArgs { name, common }) = match a.command {
            Command::List(common) => return list(&common),
            Command::Add(named) => (remote::ADD, named),
            Command::Remove(named) => (REMOVE, named),
        };
        remote::check(&name).map_err(anyhow::Error::msg)?;
        let answer: Value = common.ask(op, &name, LONG_REQUEST_TIMEOUT)?;
        if common.json { print_json(&answer) } else { Ok(()) }
    })
}

fn list(common: &CommonArgs) -> anyhow::Result<()> {
    let lines: Vec<RemoteSummary> = common.view(LIST)?;
    if common.json {
        return print_json(&lines);
    }
    let mut table = Table::new(["NAME", "SIZE", "ADDED", "USED BY", "STATE"]);
    table.extend(lines.into_iter().map(|line| {
        let added = if line.added { "yes" } else { "no" }.to_owned();
        let size = line.size_bytes.map(size::text).unwrap_or_default();
        [line.name, size, added, line.users.join(", "), line.trouble.unwrap_or_else(|| "works".into())]
    }));
    print!("{table}");
    Ok(())
}
