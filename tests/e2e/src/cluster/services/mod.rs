//! Tests of services on real nodes. The agents record their own actions, so the tests need not trust the daemons' reports.

mod acceptance;
mod agent_failures;
mod commands;
mod daemon_restarts;
mod failed_stops;
mod fixture;
mod journal;
mod pcs;

use super::Case;

pub const CASES: &[Case] = &[
    ("smoke::services", 3, daemon_restarts::failover),
    ("e2e::services::last_of_four_nodes_runs_service", 4, acceptance::last_of_four_nodes_runs_service),
    ("e2e::services::admin_commands_and_configuration_changes", 3, commands::all),
    ("e2e::services::agent_failures_are_recovered_or_fenced", 3, agent_failures::all),
    ("e2e::services::daemon_failures_never_run_service_twice", 3, daemon_restarts::all),
    ("e2e::services::pcs_and_crm_manage_resources", 3, pcs::all),
];
