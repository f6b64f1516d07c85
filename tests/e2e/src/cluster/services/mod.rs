//! Tests of services on real nodes. The agents record their own actions, so the tests need not trust the daemons' reports.

mod classic;
mod commands;
mod daemons;
mod failures;
mod journal;
mod pcs;
mod site;
mod stops;

use super::Case;

pub const CASES: &[Case] = &[
    ("smoke::services", 3, daemons::failover),
    ("e2e::services::last_of_four_nodes_runs_service", 4, classic::four),
    ("e2e::services::admin_commands_and_configuration_changes", 3, commands::all),
    ("e2e::services::agent_failures_are_recovered_or_fenced", 3, failures::all),
    ("e2e::services::daemon_failures_never_run_service_twice", 3, daemons::all),
    ("e2e::services::pcs_and_crm_manage_resources", 3, pcs::all),
];
