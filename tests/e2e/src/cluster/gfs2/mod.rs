//! GFS2 with real daemons and real mounts.

mod agent;
mod backup;
mod coherence;
mod content;
mod file_locks;
mod fixture;
mod guards;
mod operations;
mod posix;
mod posix_scripts;
mod script_runner;
mod sys;
mod use_cases;
mod workload;

use super::Case;
pub use fixture::LONG_TOKEN_MS;
use fixture::apart;
pub use fixture::{at_once, comes};
pub use sys::own_mounts;

pub const CASES: &[Case] = &[
    ("e2e::gfs2::posix_calls_match_ext4", 3, |w| apart(w, posix::suite)),
    ("e2e::gfs2::random_namespace_operations_match_ext4", 3, |w| apart(w, posix::random)),
    ("e2e::gfs2::random_io_matches_model", 3, |w| apart(w, content::all)),
    ("e2e::gfs2::two_busy_nodes_match_one_model", 2, |w| apart(w, coherence::all)),
    ("smoke::gfs2", 3, |w| apart(w, file_locks::all)),
    ("e2e::gfs2::handles_appends_mappings_and_quotas", 3, |w| apart(w, use_cases::all)),
    ("e2e::gfs2::mount_guards_and_nested_mounts", 2, |w| apart(w, guards::all)),
    ("e2e::gfs2::agent_stops_clone_despite_users", 3, |w| apart(w, agent::all)),
    ("e2e::gfs2::corrupt_inode_withdraws_one_node", 2, |w| apart(w, use_cases::damaged)),
    ("e2e::gfs2::grow_freeze_and_withdraw", 3, |w| apart(w, operations::kept)),
    ("e2e::gfs2::synced_data_survives_kills", 3, |w| apart(w, operations::killed)),
    ("e2e::gfs2::failed_fence_blocks_only_locks_of_dead_node", 3, |w| apart(w, operations::unfenced)),
    ("e2e::gfs2::last_of_four_nodes_writes", 4, |w| apart(w, operations::last_one)),
    ("e2e::backup::gfs2_image_is_consistent", 3, |w| apart(w, backup::restored)),
    ("e2e::backup::gfs2_backup_fails_on_membership_change", 3, |w| apart(w, backup::killed)),
];
