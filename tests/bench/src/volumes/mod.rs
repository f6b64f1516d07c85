//! Measures volume groups: changing a large group compared with lvm2, the I/O overhead of volumes, and the cost of locks.

mod commits;
mod dlm;
mod lock_sessions;
mod throughput;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
pub use commits::fill_group;

/// Options of the volume benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct VolumeBenchArgs {
    /// Benchmarks to run: commits, throughput, locks (default: all)
    only: Vec<String>,
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md.
pub fn run(args: &VolumeBenchArgs, dir: &Path, time: Duration, rounds: u32) -> Result<()> {
    let wants =
        |name: &str| args.only.is_empty() || args.only.iter().any(|only| name.contains(only.as_str()));
    if wants("commits") {
        interop::apt::require(&[("lvm2", "lvm"), ("util-linux", "losetup")])?;
        commits::run(rounds)?;
    }

    if wants("throughput") {
        throughput::run(dir, time, rounds)?;
    }

    if wants("locks") {
        dlm::run(rounds)?;
    }
    Ok(())
}
