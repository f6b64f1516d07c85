//! Debian's lvm2 and our volume groups: each reads, checks and changes what the other one wrote, on loop devices of this run. Our
//! commands say what lvm2's say.
//!
//! lvm2 works without device-mapper here, so that the kernel does not matter; it then refuses to make raids, snapshots and thin volumes, and
//! reads them all the same.

mod changes;
mod commands;
mod cuts;
mod kinds;
mod lines;
mod many;
mod programs;
mod rig;
mod sequences;
mod shell;
mod twins;

pub use rig::{Device, Rig};
pub use shell::Said;
pub use twins::Twin;

use anyhow::Result;

use crate::cases::Cases;
use crate::packages;

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Only cases whose name contains one of these
    names: Vec<String>,
    /// Changes of each sequence that both make
    #[arg(long, default_value_t = 60)]
    changes: usize,
    /// Of the first sequence; the next ones have the numbers after it
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// So many sequences
    #[arg(long, default_value_t = 4)]
    sequences: u64,
    /// So many random sequences of command lines that both run in turns
    #[arg(long, default_value_t = 40)]
    runs: u64,
    /// Lines of each of them
    #[arg(long, default_value_t = 12)]
    lines: usize,
    /// LVs of the groups that one makes and the other one changes
    #[arg(long, default_value_t = 300)]
    volumes: u32,
}

/// Runs the round.
pub fn main(args: &Args) -> Result<bool> {
    packages::require(&[("lvm2", "lvm"), ("util-linux", "losetup")])?;
    let cases = Cases::new(&args.names);
    kinds::run(&cases);
    changes::run(&cases, args);
    commands::run(&cases);
    programs::run(&cases);
    sequences::run(&cases, args);
    many::run(&cases, args);
    cuts::run(&cases);
    Ok(cases.finish())
}
