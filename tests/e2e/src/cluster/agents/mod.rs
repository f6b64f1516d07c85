//! Tests of resource agents on hosts: Plinth's agents alone, and Plinth's and Debian's agents under the service manager.

mod addresses;
mod built_in;
mod fixture;
mod mounts;
mod stock;

use super::Case;

pub const CASES: &[Case] = &[
    ("e2e::agents::address_moves_and_expires_with_lease", 2, addresses::all),
    ("e2e::agents::file_system_stops_despite_users", 0, mounts::all),
    ("e2e::agents::volume_groups_and_file_systems_move", 2, built_in::all),
    ("e2e::agents::debian_resource_agents_run", 2, stock::all),
];
