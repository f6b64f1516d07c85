//! Tests Plinth's volume groups against Debian's lvm2 on loop devices. Each reads, checks and changes what the other wrote, and
//! their commands must print the same output.
//!
//! lvm2 runs without device-mapper here, so that the tests do not depend on the kernel. It then refuses to create RAID, snapshot
//! and thin volumes, but still reads them.

mod client_programs;
mod command_lines;
mod commands;
mod device_sets;
mod fixture;
mod lv_types;
mod many_lvs;
mod power_cuts;
mod random_changes;
mod sequences;
mod shell;

pub use device_sets::Twin;
pub use fixture::{Device, LvmFixture};
pub use shell::LvmOutput;
use testkit::suite::Suite;

use crate::case_group::CaseGroup;

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Number of random changes in each sequence
    #[arg(long, default_value_t = 60)]
    changes: usize,
    /// Seed of the first sequence; the following sequences use consecutive seeds
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of sequences of random changes
    #[arg(long, default_value_t = 4)]
    sequences: u64,
    /// Number of random command sequences that both tools run in turns
    #[arg(long, default_value_t = 40)]
    runs: u64,
    /// Number of commands in each command sequence
    #[arg(long, default_value_t = 12)]
    lines: usize,
    /// Number of LVs in the groups that one tool creates and the other changes
    #[arg(long, default_value_t = 300)]
    volumes: u32,
}

/// Registers the cases.
pub fn register<'a>(suite: &mut Suite<'a>, args: &'a Args) {
    let mut round = CaseGroup::new(suite, "lvm", &[("lvm2", "lvm"), ("util-linux", "losetup")]);
    lv_types::register(&mut round);
    random_changes::register(&mut round, args);
    commands::register(&mut round);
    client_programs::register(&mut round);
    sequences::register(&mut round, args);
    many_lvs::register(&mut round, args);
    power_cuts::register(&mut round);
}
