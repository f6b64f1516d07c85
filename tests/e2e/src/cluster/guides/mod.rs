//! Runs public tutorials for Pacemaker, RHCS, DRBD, LVM and GFS2, and then crashes a node.
//!
//! The directory `tutorials` has one text file for each, with the guide's commands in the guide's order. Installation, names and
//! addresses differ from the guide, and each file states any other difference. `script` describes the format.

mod hosts;
mod runner;
mod script;

use super::Case;

/// The cases, each named after its file.
macro_rules! cases {
    ($($name:literal on $nodes:literal nodes),* $(,)?) => {
        &[$((concat!("e2e::guides::", $name), $nodes, |env| runner::run(env, concat!($name, ".txt"), $nodes))),*]
    };
}

pub const CASES: &[Case] = cases![
    "scratch_active_passive" on 2 nodes,
    "scratch_active_active" on 2 nodes,
    "rhel_gfs2" on 2 nodes,
    "rhel_apache" on 2 nodes,
    "rhel_nfs" on 2 nodes,
    "linbit_pacemaker" on 2 nodes,
    "linbit_auto_promote" on 2 nodes,
    "linbit_rhcs" on 2 nodes,
    "linbit_iscsi" on 2 nodes,
    "suse_nfs" on 2 nodes,
    "suse_gfs2" on 2 nodes,
    "suse_virtualization" on 2 nodes,
    "postgresql_paf" on 3 nodes,
    "site_loss" on 4 nodes,
];

/// A rolling upgrade of a pool, from the release in `--release`.
pub const POOL_UPGRADE: Case = ("e2e::upgrade::pool_serves_and_fails_over_between_releases", 2, |env| {
    runner::run(env, "pool_releases.txt", 2)
});

/// Regression tests that need the guides' hosts. CI runs these.
pub const REGRESSIONS: &[Case] = &[
    ("e2e::replica_service::fenced_replica_gets_no_block_device", 2, |env| {
        runner::run(env, "fenced_replica.txt", 2)
    }),
    ("e2e::routine::rejoining_node_renews_idle_sessions", 1, |env| {
        runner::run(env, "corosync_restart.txt", 1)
    }),
    ("e2e::routine::resources_are_configured_before_corosync_first_starts", 1, |env| {
        runner::run(env, "corosync_first_start.txt", 1)
    }),
    ("e2e::volumes::ordinary_group_with_gfs2_is_active_on_two_nodes", 2, |env| {
        runner::run(env, "ordinary_group.txt", 2)
    }),
    ("e2e::checksums::replica_repairs_both_disks_under_load", 2, |env| {
        runner::run(env, "self_healing.txt", 2)
    }),
    ("e2e::pools::replicated_pool_survives_failures_under_load", 2, |env| {
        runner::run(env, "replicated_pool.txt", 2)
    }),
    ("e2e::pools::site_is_upgraded_under_load_and_shut_down", 2, |env| runner::run(env, "pool_site.txt", 2)),
    ("e2e::pools::hosts_join_and_run_a_pool_without_ssh", 2, |env| runner::run(env, "pool_join.txt", 2)),
    ("e2e::shares::share_survives_failures_and_grows_under_load", 5, |env| runner::run(env, "share.txt", 5)),
    ("e2e::shares::hosts_without_ssh_get_a_share_and_keep_their_data", 3, |env| {
        runner::run(env, "share_hosts.txt", 3)
    }),
    ("e2e::pools::pool_leaves_a_node_without_storage_links", 2, |env| runner::run(env, "pool_links.txt", 2)),
    ("e2e::pools::pool_survives_the_loss_of_each_network", 2, |env| runner::run(env, "pool_networks.txt", 2)),
    ("e2e::pools::pool_is_upgraded_rebuilt_and_imported", 2, |env| runner::run(env, "pool_format.txt", 2)),
    ("e2e::pools::pool_on_several_disks_survives_their_failures", 2, |env| {
        runner::run(env, "pool_disks.txt", 2)
    }),
    ("e2e::pools::volume_is_imported_live_encrypted_and_loses_disks", 2, |env| {
        runner::run(env, "pool_migration.txt", 2)
    }),
    ("e2e::pools::reverted_node_gets_the_writes_that_it_lacks", 2, |env| {
        runner::run(env, "pool_clones.txt", 2)
    }),
    ("e2e::checksums::restored_or_lost_files_lose_no_data", 2, |env| {
        runner::run(env, "checksum_files.txt", 2)
    }),
    ("e2e::pools::renamed_and_late_disks_are_found", 2, |env| runner::run(env, "renamed_disks.txt", 2)),
    ("e2e::pools::interrupted_add_peer_and_key_rotation_resume", 2, |env| {
        runner::run(env, "pool_add_peer.txt", 2)
    }),
    ("e2e::pools::shared_pool_fails_over_and_keeps_one_writer", 2, |env| {
        runner::run(env, "shared_pool.txt", 2)
    }),
    ("e2e::pools::shared_pool_leaves_a_node_that_has_lost_the_disk", 2, |env| {
        runner::run(env, "shared_pool_path.txt", 2)
    }),
    ("e2e::pools::shared_pool_fences_a_node_with_failed_writes", 2, |env| {
        runner::run(env, "shared_pool_write.txt", 2)
    }),
];
