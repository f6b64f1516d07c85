//! GFS2 with real daemons and real mounts.

mod agent;
mod backup;
mod coherence;
mod content;
mod directory_locks;
mod durability;
mod file_locks;
mod fixture;
mod guards;
mod mappings;
mod operations;
mod posix;
mod posix_scripts;
mod replica_restarts;
mod restarts;
mod script_runner;
mod sys;
mod use_cases;
mod workload;

use fixture::in_private_mount_namespace;
pub use fixture::{run_concurrently, wait_until};
pub use sys::unshare_mounts;

use super::Case;

pub const CASES: &[Case] = &[
    ("e2e::gfs2::posix_calls_match_ext4", 3, |w| in_private_mount_namespace(w, posix::scripts_match_ext4)),
    ("e2e::gfs2::strictatime_records_repeated_reads", 3, |w| {
        in_private_mount_namespace(w, posix::strictatime_records_repeated_reads)
    }),
    ("e2e::gfs2::random_namespace_operations_match_ext4", 3, |w| {
        in_private_mount_namespace(w, posix::random_operations_match_ext4)
    }),
    ("e2e::gfs2::random_io_matches_model", 3, |w| in_private_mount_namespace(w, content::all)),
    ("e2e::gfs2::two_busy_nodes_match_one_model", 2, |w| in_private_mount_namespace(w, coherence::all)),
    ("e2e::gfs2::mapped_files_grow_and_outlive_their_daemon", 3, |w| {
        in_private_mount_namespace(w, mappings::all)
    }),
    ("e2e::gfs2::syncfs_and_sync_are_durable", 3, |w| in_private_mount_namespace(w, durability::all)),
    ("smoke::gfs2", 3, |w| in_private_mount_namespace(w, file_locks::all)),
    ("e2e::gfs2::directory_flocks_hold_across_nodes", 3, |w| {
        in_private_mount_namespace(w, directory_locks::all)
    }),
    ("e2e::gfs2::handles_appends_mappings_and_quotas", 3, |w| in_private_mount_namespace(w, use_cases::all)),
    ("e2e::gfs2::mount_guards_and_nested_mounts", 2, |w| in_private_mount_namespace(w, guards::all)),
    ("e2e::gfs2::agent_stops_clone_despite_users", 3, |w| in_private_mount_namespace(w, agent::all)),
    ("e2e::gfs2::corrupt_inode_withdraws_one_node", 2, |w| {
        in_private_mount_namespace(w, use_cases::corrupt_inode_withdraws_node)
    }),
    ("e2e::gfs2::grow_freeze_and_withdraw", 3, |w| {
        in_private_mount_namespace(w, operations::grow_freeze_and_withdraw)
    }),
    ("e2e::gfs2::synced_data_survives_kills", 3, |w| {
        in_private_mount_namespace(w, operations::synced_data_survives_kills)
    }),
    ("e2e::gfs2::remounted_node_syncs_and_dies", 3, |w| {
        in_private_mount_namespace(w, operations::remounted_node_syncs_and_dies)
    }),
    ("e2e::gfs2::failed_fence_blocks_only_locks_of_dead_node", 3, |w| {
        in_private_mount_namespace(w, operations::failed_fence_blocks_only_locks_of_dead_node)
    }),
    ("e2e::gfs2::last_of_four_nodes_writes", 4, |w| {
        in_private_mount_namespace(w, operations::last_node_writes)
    }),
    ("e2e::gfs2::restart_keeps_files_and_locks", 3, |w| {
        in_private_mount_namespace(w, restarts::files_and_locks_stay)
    }),
    ("e2e::gfs2::restart_of_both_nodes_under_load", 3, |w| {
        in_private_mount_namespace(w, restarts::load_survives_restarts_of_both_nodes)
    }),
    ("e2e::gfs2::restart_keeps_attached_disk", 3, |w| {
        in_private_mount_namespace(w, restarts::attached_disk_stays)
    }),
    ("e2e::gfs2::restart_that_fails_ends_like_a_crash", 3, |w| {
        in_private_mount_namespace(w, restarts::failed_restart_ends_like_a_crash)
    }),
    ("e2e::gfs2::restart_on_replica_keeps_files_locks_and_disks", 2, |w| {
        in_private_mount_namespace(w, replica_restarts::files_locks_and_disks_stay)
    }),
    ("e2e::gfs2::restart_on_replica_of_both_primaries_under_load", 2, |w| {
        in_private_mount_namespace(w, replica_restarts::load_survives_restarts_of_both_primaries)
    }),
    ("e2e::gfs2::restart_on_replica_loses_no_data_in_failures", 3, |w| {
        in_private_mount_namespace(w, replica_restarts::failures_lose_no_data)
    }),
    ("e2e::gfs2::restart_keeps_single_node_mount", 1, |w| {
        in_private_mount_namespace(w, restarts::single_node_mount_stays)
    }),
    ("e2e::backup::gfs2_image_is_consistent", 3, |w| {
        in_private_mount_namespace(w, backup::image_is_consistent)
    }),
    ("e2e::backup::gfs2_backup_fails_on_membership_change", 3, |w| {
        in_private_mount_namespace(w, backup::fails_on_membership_change)
    }),
];
