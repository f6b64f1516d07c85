//! Simulation tests. Each simulated node has a kernel and users. The nodes share a disk that loses and tears writes, and a lock
//! manager with random latency.
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-gfs2-core simulated_cluster -- --nocapture` traces one simulation, and `SEEDS=10000` runs many.

mod caching;
mod cluster;
mod coherence;
mod data_workload;
mod directory_locks;
mod guarantees;
mod image;
mod kernel;
mod lock_manager;
mod oracle;
mod read_ahead;
mod restarts;
mod scenarios;
mod sim_mount;
mod simulations;
mod workload;

use simulations::run_simulation;

use crate::node::safety_rules::{BROKEN, SafetyRule};

#[test]
fn simulated_cluster_behaves_as_one_file_system_long_running() {
    world::each_seed(200, |seed| _ = run_simulation(seed));
}

#[test]
fn simulation_is_deterministic_per_seed() {
    for seed in 0..3 {
        assert_eq!(run_simulation(seed), run_simulation(seed));
    }
}

/// Returns a scenario and a seed that fail if `rule` is disabled.
fn detecting_scenario(rule: SafetyRule) -> (fn(u64), u64) {
    let simulation = |seed| _ = run_simulation(seed);
    match rule {
        SafetyRule::AwaitFence => (scenarios::two_nodes_fail, 0),
        SafetyRule::KeepDemoteRequest => (scenarios::glock_requests_cross, 0),
        SafetyRule::AwaitOwner => (guarantees::chown_with_cached_dentry, 0),
        SafetyRule::MoveLeases => (guarantees::rename_with_cached_dentry, 0),
        SafetyRule::PushSize => (coherence::records_are_written_at_the_end, 0),
        SafetyRule::SizeBeforePages => (coherence::a_mapped_file_is_extended, 0),
        SafetyRule::TrackSize => (coherence::an_open_file_is_resized, 0),
        SafetyRule::AnnounceSize => (coherence::a_file_is_extended_without_notices, 0),
        SafetyRule::AnnounceGrowth => (coherence::an_open_file_is_extended, 0),
        SafetyRule::ShortenAppend => (coherence::an_append_stalls, 0),
        SafetyRule::HoldAppend | SafetyRule::CheckPlacement => (coherence::appends_arrive_in_pieces, 0),
        SafetyRule::HoldUntilLastClose => (caching::a_file_is_closed_during_an_append, 0),
        SafetyRule::SyncDelayedWrites => (caching::overwrites_are_synced, 0),
        SafetyRule::AwaitDentries => (caching::a_shared_directory_changes, 0),
        SafetyRule::PauseAfterStale => (caching::an_open_is_repeated, 0),
        SafetyRule::RecheckAccess => (coherence::a_file_is_made_private, 0),
        SafetyRule::MaskWriteback => (coherence::a_page_is_mapped_and_written, 0),
        SafetyRule::GuardBeforeRelease | SafetyRule::GuardBeforeOpen => {
            (directory_locks::processes_compete, 0)
        }
        SafetyRule::AwaitRestart => (restarts::a_lock_holder_restarts, 0),
        SafetyRule::SkipLockedPages => (simulation, 40),
        SafetyRule::Barrier => (simulation, 33),
        SafetyRule::DataFirst => (scenarios::data_write_stalls, 0),
        SafetyRule::FlushFirst => (simulation, 33),
        SafetyRule::Lease => (simulation, 11),
        SafetyRule::TakeOpenGlock => (simulation, 24),
        SafetyRule::SignalFreed => (simulation, 154),
        SafetyRule::MergeDepartedChanges | SafetyRule::FreezeAll => (simulation, 2),
        SafetyRule::ReplayOnWithdraw => (simulation, 56),
        SafetyRule::Publish => (simulation, 2),
        SafetyRule::WriteBack
        | SafetyRule::MoveTail
        | SafetyRule::DropBlocks
        | SafetyRule::InvalidatePages => (simulation, 0),
    }
}

#[test]
fn simulator_detects_every_broken_safety_rule_long_running() {
    use SafetyRule::*;

    let rules = [
        WriteBack,
        MoveTail,
        DropBlocks,
        InvalidatePages,
        SkipLockedPages,
        Barrier,
        AwaitFence,
        DataFirst,
        FlushFirst,
        Lease,
        TakeOpenGlock,
        SignalFreed,
        MergeDepartedChanges,
        ReplayOnWithdraw,
        FreezeAll,
        KeepDemoteRequest,
        Publish,
        AwaitOwner,
        MoveLeases,
        PushSize,
        SizeBeforePages,
        TrackSize,
        AnnounceSize,
        AnnounceGrowth,
        ShortenAppend,
        HoldAppend,
        CheckPlacement,
        RecheckAccess,
        MaskWriteback,
        GuardBeforeRelease,
        GuardBeforeOpen,
        HoldUntilLastClose,
        SyncDelayedWrites,
        AwaitDentries,
        PauseAfterStale,
        AwaitRestart,
    ];

    for rule in rules {
        let (scenario, first) = detecting_scenario(rule);
        BROKEN.set(Some(rule));

        // Any change to the node's code changes what a seed produces, so try the following seeds too.
        let seed = (first..first + 300).find(|seed| world::catch_panic(|| scenario(*seed)).is_err());
        BROKEN.set(None);
        scenario(seed.unwrap_or_else(|| panic!("no seed fails without {rule:?}")));
    }
}
