//! `plinth-e2e`: real processes with addresses of their own in network namespaces, killed, cut off and lied to.
//!
//! Needs root and Linux. Everything that is made (namespaces, mounts, processes) is removed again, also after a failure.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin;
mod attached;
mod backup;
mod cases;
mod client;
mod cluster;
mod daemon;
mod guards;
mod hostile;
mod idle;
mod initiator;
mod lvs;
mod monitoring;
mod net;
mod page;
mod records;
mod replica;
mod storage;
mod tour;
mod volumes;
mod worker;

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use interop::cases::Cases;
use interop::packages;
use interop::target::{Kind, Programs};

use crate::daemon::World;

/// Runs everything end to end in network namespaces.
#[derive(Parser)]
#[command(name = "plinth-e2e")]
struct Cli {
    /// The implementation to test
    #[arg(long, value_enum, default_value = "ours")]
    target: Kind,
    #[command(flatten)]
    hardness: initiator::Hardness,
    #[command(flatten)]
    clusters: cluster::Options,
    /// Also has the dashboard judged by Grafana's schema, which comes from npm
    #[arg(long)]
    grafana: bool,
    /// Only cases whose name contains one of these
    names: Vec<String>,
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("plinth-e2e: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<bool> {
    ensure!(rustix::process::geteuid().is_root(), "this makes network namespaces and mounts: run it as root");
    testkit::interrupt::catch()?;
    packages::require(&[
        ("iproute2", "ip"),
        ("libiscsi-bin", "iscsi-ls"),
        ("fio", "fio"),
        ("e2fsprogs", "mkfs.ext4"),
        ("gfs2-utils", "fsck.gfs2"),
        ("fuse3", "fusermount3"),
    ])?;
    let scratch = tempfile::Builder::new().prefix("plinth-e2e-").tempdir()?;
    let programs = Programs::locate(cli.target, scratch.path())?;
    let net = crate::net::Net::make().context("cannot make the network")?;
    let world = World { net, programs, scratch: scratch.path().to_owned() };
    let cases = Cases::new(&cli.names);
    cases::all(&world, &cases);
    idle::all(&world, &cases);
    hostile::all(&world, &cases);
    if cli.target == Kind::Ours {
        storage::all(&world, &cases);
        admin::all(&world, &cases);
        guards::all(&world, &cases);
        attached::all(&world, &cases);
        records::all(&world, &cases);
        replica::all(&world, &cases);
        initiator::all(&world, cli.hardness, &cases);
        volumes::all(&world, cli.hardness.load_seconds, &cases);
        backup::all(&world, &cases);
        cluster::all(&world.programs, &world.scratch, &cli.clusters, &cases)?;
        lvs::all(&world.programs, &world.scratch, &cli.clusters, &cases)?;
        tour::all(&world.scratch, cli.clusters.runs, &cases);
        page::all(&world.scratch, &cases);
        monitoring::all(&world.scratch, cli.grafana, &cases);
    }
    Ok(cases.finish())
}
