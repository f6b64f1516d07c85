//! `plinth remote`: lists, adds and removes NBD exports and Ceph images.

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use control::{Done, Operation};
use remote::api::{AddRemote, ListRemotes, RemoveRemote};
use tool::{LONG_REQUEST_TIMEOUT, Table, size};

use super::common::{CommonArgs, command, print_json};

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
    command("remote", arguments, |a: Arguments| match a.command {
        Command::List(common) => list(&common),
        Command::Add(args) => change::<AddRemote>(&args),
        Command::Remove(args) => change::<RemoveRemote>(&args),
    })
}

fn change<O: Operation<Request = String, Reply = Done>>(args: &RemoteNameArgs) -> anyhow::Result<()> {
    remote::check(&args.name)?;
    let reply = tool::request::<O>(&args.common.root(), &args.name, LONG_REQUEST_TIMEOUT)?;
    if args.common.json { print_json(&reply) } else { Ok(()) }
}

fn list(common: &CommonArgs) -> anyhow::Result<()> {
    let lines = tool::query::<ListRemotes>(&common.root())?;
    if common.json {
        return print_json(&lines);
    }
    let mut table = Table::new(["NAME", "SIZE", "ADDED", "USED BY", "STATE"]);
    table.extend(lines.into_iter().map(|line| {
        let added = if line.added { "yes" } else { "no" }.to_owned();
        let size = line.size_bytes.map(size::text).unwrap_or_default();
        [line.name, size, added, line.users.join(", "), line.error.unwrap_or_else(|| "works".into())]
    }));
    print!("{table}");
    Ok(())
}
