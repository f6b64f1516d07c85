//! Runs the tutorials in docs/start/cluster-tutorials.md as written, and injects faults under load into the cluster of
//! the four-node tutorial.

mod fault_report;
mod faults;
mod gfs2_load;
pub mod hosts;
mod http_client;
mod parser;
mod routine;
mod runner;
mod setup;

use anyhow::Result;
pub use faults::DEFAULT_FAULTS;
use hosts::SimulatedHosts;
pub use parser::output_matches;

use super::{Case, ClusterEnv};

pub const CASES: &[Case] = &[
    ("e2e::walks::two_nodes", 2, two_node_tutorial),
    ("e2e::walks::four_nodes", 4, four_node_tutorial),
    ("e2e::walks::faults_under_load", 4, faults::all),
    ("e2e::setup::pcs_builds_and_changes_a_cluster", 3, setup::pcs_builds_and_changes_a_cluster),
    ("e2e::setup::crm_grows_and_shrinks_a_cluster", 3, setup::crm_grows_and_shrinks_a_cluster),
    ("e2e::setup::ccs_and_service_run_an_rhcs_cluster", 2, setup::ccs_and_service_run_an_rhcs_cluster),
    ("e2e::setup::storage_services_stop_only_their_part", 1, setup::storage_services_stop_only_their_part),
    ("e2e::routine::pcs_debugs_restores_and_fences", 2, routine::pcs_debugs_restores_and_fences),
];

fn two_node_tutorial(env: &ClusterEnv) -> Result<()> {
    runner::run_steps(&SimulatedHosts::start(env, "two", 2)?, &parser::chapter("Two nodes")?)
}

fn four_node_tutorial(env: &ClusterEnv) -> Result<()> {
    runner::run_steps(&SimulatedHosts::start(env, "four", 4)?, &parser::chapter("Four nodes")?)
}
