//! `plinth import`: a real plinthd runs what was imported of each kind, and a stock kernel sees the same disks before and after.

mod disks;
mod nodes;

use std::path::Path;

use anyhow::{Result, ensure};

use crate::cases::Cases;
use crate::target::our_binary;

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only the cases with one of these in their names
    names: Vec<String>,
}

/// A sample of the crate's own tests, with its name.
macro_rules! sample {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../../plinth/import/tests/import/samples/", $name)))
    };
}
use sample;
use testkit::command::Run;

/// Runs the round.
pub fn main(args: &Args) -> Result<bool> {
    let cases = Cases::new(&args.names);
    cases.run("cluster.conf: its service runs", || nodes::service(&[sample!("cluster.conf")]));
    cases.run("heartbeat: its group runs", || nodes::service(&[sample!("ha.cf"), sample!("haresources")]));
    cases
        .run("pacemaker: its group runs", || nodes::service(&[sample!("corosync.conf"), sample!("cib.xml")]));
    cases.run("drbd: the disks are the same without a resync", nodes::replica);
    cases.run("LIO and tgt: a kernel sees the same disks", disks::same);
    Ok(cases.finish())
}

/// Imports files of these names and texts into the root below `dir`; all of it has to be carried over.
fn import(dir: &Path, files: &[(&str, String)]) -> Result<String> {
    std::fs::create_dir_all(dir)?;
    let mut run = Run::new(our_binary()?).args(["import", "--yes"]).env("PLINTH_ROOT", dir.join("root"));
    for (name, text) in files {
        std::fs::write(dir.join(name), text)?;
        run = run.arg(dir.join(name));
    }
    let said = run.success()?.text();
    ensure!(!said.contains("SECRET"), "a password is shown:\n{said}");
    Ok(said)
}
