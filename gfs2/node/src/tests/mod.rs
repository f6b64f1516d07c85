//! Simulation tests. Nodes, each with a kernel and users, share a disk that loses and tears writes, and a lock manager with
//! random latency.
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-gfs2-node worlds -- --nocapture` traces one simulation, and `SEEDS=10000` runs many.

mod cluster;
mod coherence;
mod data_workload;
mod guarantees;
mod image;
mod kernel;
mod lock_manager;
mod oracle;
mod scenarios;
mod sim_mount;
mod simulations;
mod workload;

use simulations::story;

use crate::safety_rules::{BROKEN, SafetyRule};

#[test]
fn simulated_cluster_behaves_as_one_file_system() {
    world::each_seed(200, |seed| _ = story(seed));
}

#[test]
fn simulation_is_deterministic_per_seed() {
    (0..3).for_each(|seed| assert_eq!(story(seed), story(seed)));
}

/// Returns a scenario and a seed that fail if `rule` is disabled.
fn witness(rule: SafetyRule) -> (fn(u64), u64) {
    let story = |seed| _ = story(seed);
    match rule {
        SafetyRule::AwaitFence => (scenarios::two_nodes_fail, 0),
        SafetyRule::KeepDemoteRequest => (scenarios::glock_requests_cross, 0),
        SafetyRule::AwaitOwner => (guarantees::a_file_is_given_away, 0),
        SafetyRule::MoveLeases => (guarantees::a_lent_name_is_moved, 0),
        SafetyRule::PushSize => (coherence::records_are_written_at_the_end, 0),
        SafetyRule::SizeBeforePages => (coherence::a_mapped_file_is_extended, 0),
        SafetyRule::TrackSize => (coherence::an_open_file_is_resized, 0),
        SafetyRule::HoldAppend | SafetyRule::CheckPlacement => (coherence::appends_arrive_in_pieces, 0),
        SafetyRule::RecheckAccess => (coherence::a_file_is_made_private, 0),
        SafetyRule::MaskWriteback => (coherence::a_page_is_mapped_and_written, 0),
        SafetyRule::SkipLockedPages => (story, 40),
        SafetyRule::Barrier => (story, 33),
        SafetyRule::DataFirst => (scenarios::data_write_stalls, 0),
        SafetyRule::FlushFirst => (story, 33),
        SafetyRule::Lease => (story, 11),
        SafetyRule::TakeOpenGlock => (story, 24),
        SafetyRule::SignalFreed => (story, 154),
        SafetyRule::MergeDepartedChanges | SafetyRule::FreezeAll => (story, 2),
        SafetyRule::ReplayOnWithdraw => (story, 56),
        SafetyRule::Publish => (story, 2),
        SafetyRule::WriteBack
        | SafetyRule::MoveTail
        | SafetyRule::DropBlocks
        | SafetyRule::InvalidatePages => (story, 0),
    }
}

#[test]
fn simulator_detects_every_broken_safety_rule() {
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
        HoldAppend,
        CheckPlacement,
        RecheckAccess,
        MaskWriteback,
    ];
    for rule in rules {
        let (world, first) = witness(rule);
        BROKEN.set(Some(rule));
        // Any change to the node's code changes what a seed produces, so try the following seeds too.
        let seed = (first..first + 300).find(|seed| world::catch_panic(|| world(*seed)).is_err());
        BROKEN.set(None);
        world(seed.unwrap_or_else(|| panic!("no seed fails without {rule:?}")));
    }
}
