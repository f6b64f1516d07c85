//! Runs the tutorials in docs/start/cluster-tutorials.md as written, and tests the second one's four nodes with faults under
//! load.

mod fault_report;
mod faults;
mod gfs2_load;
pub mod hosts;
mod http_client;
mod parser;
mod runner;

pub use parser::output_matches;

use anyhow::Result;

use super::{Case, ClusterEnv};
pub use faults::DEFAULT_FAULTS;
use hosts::SimulatedHosts;

pub const CASES: &[Case] = &[
    ("e2e::walks::two_nodes", 2, two),
    ("e2e::walks::four_nodes", 4, four),
    ("e2e::walks::faults_under_load", 4, faults::all),
];

fn two(world: &ClusterEnv) -> Result<()> {
    runner::run_steps(&SimulatedHosts::start(world, "two", 2)?, &parser::chapter("Two nodes")?)
}

fn four(world: &ClusterEnv) -> Result<()> {
    runner::run_steps(&SimulatedHosts::start(world, "four", 4)?, &parser::chapter("Four nodes")?)
}
