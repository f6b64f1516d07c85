//! `plinth remote`: lists, adds and removes NBD exports and Ceph images.

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use remote::api::{AddRemote, ListRemotes, RemoveRemote};
use runtime::control::{Done, Operation};
use tool::{LONG_REQUEST_TIMEOUT, Table, size};

use super::common::{CommonArgs, command, print_json};

/// Manage NBD exports and Ceph RBD images as devices of this node. LUNs, replicas and `plinth attach` accept their names directly. A
/// disk must be added before it is used as a PV; pvcreate does this on the node where it runs.
#[derive(Debug, Parser)]
#[command(name = "plinth remote", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the open and added remote disks with their state and users
    List(CommonArgs),
    /// Open a remote disk and add it to this node's devices; it is reopened after a restart
    Add(RemoteNameArgs),
    /// Remove an added remote disk from this node; its data is not deleted
    Remove(RemoteNameArgs),
}

#[derive(Debug, clap::Args)]
struct RemoteNameArgs {
    /// Remote disk: nbd://HOST:PORT/EXPORT, nbd+unix:///EXPORT?socket=PATH, or rbd:POOL/IMAGE, optionally followed by :id=ID,
    /// :conf=PATH and :cluster=NAME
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
    let disks = tool::query::<ListRemotes>(&common.root())?;
    if common.json {
        return print_json(&disks);
    }

    let mut table = Table::new(["NAME", "SIZE", "ADDED", "USED BY", "STATE"]);
    table.extend(disks.into_iter().map(|disk| {
        let added = if disk.added { "yes" } else { "no" }.to_owned();
        let size = disk.size_bytes.map(size::text).unwrap_or_default();
        [disk.name, size, added, disk.users.join(", "), disk.error.unwrap_or_else(|| "available".into())]
    }));

    print!("{table}");
    Ok(())
}
