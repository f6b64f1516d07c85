//! A seeded simulation of two nodes with one replicated device. It has users on both nodes, slow and failing disks, links that
//! lag and break, power failures, concurrent administrator actions, and a hostile peer.
//!
//! The table lists the invariants and what checks them. A capitalized name is an [`invariants::Invariant`] of this simulation. For
//! each check except `ValidPackets` and `Bounds`, [`mutation`] has an injected bug, and a test confirms that the check detects that
//! bug.
//!
//! | | invariant | checked by |
//! |---|---|---|
//! | 1 | protocol C writes survive the loss of one node | `WriteOnBothDisks` at each completion, `SingleCopyView` at each read and at the end |
//! | 2 | flushed and FUA writes survive a power failure on both nodes | `Durable`, after blackouts |
//! | 3 | a replica always holds a prefix of the epochs, or all flushed writes if they are batched | `EpochOrder`, when a replica loses power |
//! | 4 | users of two primaries see one disk, block by block | `SingleCopyView` |
//! | 5 | conflicting writes end up the same on both nodes | `DisksIdentical`, with two primaries |
//! | 6 | a differing block has a bit set or is in an active log extent | `DifferencesMarked`, after blackouts |
//! | 7 | a bit is cleared only when the block is durable on both disks | `EpochOrder` and `DifferencesMarked`, after blackouts in a resync |
//! | 8 | a resync never overwrites newer data | `DisksIdentical` and `SingleCopyView`, with link cuts |
//! | 9 | the log precedes the write, may be torn, and can be applied twice | replicator/formats/src/ondisk, tests `crash_simulation` and `changes` |
//! | 10 | a resync target serves no stale data, and cannot continue alone | `SingleCopyView`, `NoInconsistentPrimary` |
//! | 11 | both nodes decide alike, and resync if blocks differ | `HandshakeAgreement`; property tests in `sync_decision` and `generation` |
//! | 12 | diverged data is not merged silently | `SplitBrainDetected` |
//! | 13 | lost or duplicated state packets do no harm | `Quiescence`, with link breaks at any packet and duplicated states |
//! | 14 | a disconnected node completes nothing before its peer is fenced | `SingleWriter` |
//! | 15 | a handler that crashes, hangs or succeeds too late is safe | replicator/engine, the fence handler tests |
//! | 16 | a link that breaks at any step leaves no node stuck | `Quiescence`, with flaps |
//! | 17 | an error on one disk loses no write and corrupts no read | `NoError`, `WriteOnBothDisks`, `SingleCopyView` |
//! | 18 | discarded and zeroed ranges read the same on both nodes | `WriteOnBothDisks`, `SingleCopyView` and `DisksIdentical`, with discards |
//! | 19 | growing can be interrupted at each step | replicator/formats/src/ondisk, test `changes`; here both disks grow in use: `DisksIdentical` |
//! | 20 | a verify finds differing blocks, but none that are being written | `VerifyAccuracy` |
//! | 21 | a digest covers the bytes that are sent | replicator/engine, module `framing`; a packet owns its data |
//! | 22 | memory is bounded | `Bounds`, test `flooding_peer_gets_backpressure` |
//! | 23 | no peer causes a panic or a write outside the data | `Bounds`, `hostile`; fuzzers `drbd-packets`, `drbd-bitmaps`, `replica` |
//! | 24 | all of these hold with older peers | one seed in seven uses version 95, and one uses 100 (`ValidPackets`); handshake tests |
//! | 25 | corruption is repaired, and neither returned nor spread | `SingleCopyView`, `NoError` and `DisksIdentical`, with corruptions |
//! | 26 | a crash causes no checksum error | `NoFalseAlarm` |
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-replicator-core --test pair` traces one seed.

#![allow(clippy::unwrap_used)]

mod exhaustive;
mod hostile;
mod invariants;
mod mutation;
mod sim_node;
mod simulation;
mod single_node;

use ::world::seeds::catch_panic;
use ::world::{each_seed, each_seed_and};
use simulation::{SimPlan, run, run_split_brain, skip_initial_sync_on_connect};

/// The number of seeds tried for each mutation. At least one seed must detect the mutation.
const SEEDS: u64 = 25;

/// Runs one simulation per seed, configured by `plan`.
fn run_seeds(count: u64, plan: impl Fn(SimPlan) -> SimPlan) {
    run_seeds_and(count, &[], plan);
}

/// Like `run_seeds`, but also runs the regression seeds in `regression_seeds`.
fn run_seeds_and(count: u64, regression_seeds: &[u64], plan: impl Fn(SimPlan) -> SimPlan) {
    each_seed_and(count, regression_seeds, |seed| run(plan(SimPlan::new(seed))));
}

#[test]
fn single_primary_replicates_without_faults() {
    run_seeds(20, |plan| SimPlan { discards: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn single_primary_survives_link_failures() {
    run_seeds(25, |plan| SimPlan { link_failures: 4, discards: plan.seed.is_multiple_of(3), ..plan });
}

#[test]
fn pair_survives_node_power_loss() {
    run_seeds(25, |plan| SimPlan { crashes: 3, link_failures: 2, unbatched: plan.seed / 2 % 2 == 0, ..plan });
}

#[test]
fn long_epochs_survive_each_kind_of_fault() {
    run_seeds_and(24, &[316, 461, 1108, 2084, 2708, 5399], |plan| {
        let plan = SimPlan { long_epochs: true, link_failures: 1, ..plan };
        match plan.seed / 2 % 4 {
            0 => SimPlan { crashes: 3, ..plan },
            1 => SimPlan { blackouts: 2, ..plan },
            2 => SimPlan { disk_errors: 2, ..plan },
            _ => SimPlan { admin_actions: 3, crashes: 1, ..plan },
        }
    });
}

#[test]
fn pair_survives_simultaneous_power_loss() {
    run_seeds_and(40, &[91, 170, 509_089], |plan| {
        let primaries = 1 + plan.seed as usize / 2 % 2;
        let crashes = plan.seed as u32 % 2;
        SimPlan { primaries, blackouts: 2, link_failures: 3, crashes, ..plan }
    });
}

#[test]
fn dual_primary_survives_link_failures_and_crashes() {
    run_seeds(25, |plan| SimPlan { primaries: 2, link_failures: 2, crashes: 1, ..plan });
}

#[test]
fn dual_primary_survives_demotion_and_rejoin_of_one_node() {
    run_seeds_and(30, &[65, 144], |plan| SimPlan {
        primaries: 2,
        link_failures: 3,
        crashes: 1,
        self_fences: true,
        ..plan
    });
}

#[test]
fn dual_primary_resolves_conflicting_writes() {
    run_seeds_and(25, &[51], |plan| SimPlan { primaries: 2, discards: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn pair_survives_link_failure_at_any_packet() {
    run_seeds_and(40, &[631], |plan| SimPlan {
        primaries: 1 + plan.seed as usize % 2,
        flaps: 8,
        duplicates_states: true,
        ..plan
    });
}

#[test]
fn pair_survives_one_way_lag_and_late_heartbeats() {
    run_seeds(25, |plan| SimPlan {
        primaries: 1 + plan.seed as usize % 2,
        lags: 4,
        timeouts: 2,
        link_failures: 1,
        ..plan
    });
}

#[test]
fn pair_survives_disk_errors_on_either_node() {
    run_seeds_and(25, &[30, 33], |plan| SimPlan {
        primaries: 1 + plan.seed as usize % 2,
        disk_errors: 3,
        link_failures: plan.seed as u32 / 2 % 2,
        ..plan
    });
}

#[test]
fn users_never_continue_on_stale_data_after_the_only_copy_fails() {
    run_seeds_and(24, &[59, 1023, 2631, 4800, 8495], |plan| SimPlan {
        primaries: if plan.seed % 3 == 0 { 2 } else { 1 },
        long_epochs: plan.seed / 2 % 2 == 0,
        fails_only_copy: true,
        disk_errors: 2,
        link_failures: 2,
        ..plan
    });
}

#[test]
fn resize_survives_link_failures_and_crashes() {
    run_seeds_and(20, &[77, 961, 995], |plan| SimPlan {
        grows: true,
        link_failures: 2,
        crashes: plan.seed as u32 % 2,
        ..plan
    });
}

#[test]
fn resize_under_load_keeps_roles_and_replication() {
    run_seeds_and(30, &[53, 215], |plan| SimPlan {
        primaries: 1 + plan.seed as usize % 2,
        resizes: 1 + plan.seed as u32 / 2 % 3,
        assumes_clean: plan.seed % 5 == 0,
        lags: plan.seed as u32 % 3,
        ..plan
    });
}

#[test]
fn resize_under_load_survives_interruptions() {
    run_seeds_and(20, &[263], |plan| SimPlan {
        resizes: 4,
        link_failures: u32::from(plan.seed % 4 < 2),
        crashes: u32::from(plan.seed % 4 == 1),
        blackouts: u32::from(plan.seed % 4 == 2),
        disk_errors: u32::from(plan.seed % 4 == 3),
        ..plan
    });
}

#[test]
fn online_verify_runs_concurrently_with_writes() {
    run_seeds(20, |plan| SimPlan {
        primaries: 1 + plan.seed as usize % 2,
        verifies: 5,
        requests: 500,
        ..plan
    });
}

#[test]
fn admin_actions_are_safe_during_io() {
    run_seeds_and(25, &[143, 432, 2613, 3357, 7045], |plan| SimPlan { admin_actions: 4, ..plan });
}

#[test]
fn admin_actions_are_safe_during_link_failures_and_crashes() {
    run_seeds_and(25, &[106, 850], |plan| {
        let (primaries, crashes) = if plan.seed % 2 == 0 { (1, 2) } else { (2, 0) };
        SimPlan { primaries, crashes, link_failures: 2, admin_actions: 4, ..plan }
    });
}

#[test]
fn verify_mismatches_are_resynced_under_drbd_rules() {
    run_seeds(10, |plan| SimPlan { link_failures: 1, drbd: true, ..plan });
}

#[test]
fn split_brain_data_is_not_merged() {
    each_seed(10, |seed| run_split_brain(SimPlan { splits: true, ..SimPlan::new(seed) }));
}

#[test]
fn initial_sync_can_be_skipped_during_handshake() {
    each_seed(40, |seed| {
        skip_initial_sync_on_connect(SimPlan { duplicates_states: true, ..SimPlan::new(seed) });
    });
}

#[test]
fn each_mutation_is_detected_by_its_invariant() {
    let mut missed = Vec::new();
    for (mutation, invariant, plan) in mutation::all() {
        let simulate = if plan.splits { run_split_brain } else { run };
        let mut reported = Vec::new();
        let is_found = (0..SEEDS).any(|seed| {
            let reason = catch_panic(|| simulate(SimPlan { seed, ..plan })).err().unwrap_or_default();
            let matches_check = reason.starts_with(&format!("{invariant:?}: "));
            reported.push(reason.chars().take(100).collect::<String>());
            matches_check
        });

        if !is_found {
            missed.push(format!("{mutation:?} was not detected by {invariant:?}; failures: {reported:#?}"));
        }
    }

    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

#[test]
fn ahead_mode_on_slow_link_returns_to_sync() {
    run_seeds_and(25, &[7064, 7753], |plan| SimPlan {
        link_failures: (plan.seed % 3) as u32,
        ahead: true,
        ..plan
    });
}

#[test]
fn corruption_is_repaired_during_crashes_and_resyncs() {
    run_seeds_and(24, &[7223, 9459, 9673], |plan| {
        let primaries = 1 + plan.seed as usize % 2;
        let faults = plan.seed as u32 / 6 % 4;
        SimPlan {
            primaries,
            checksums: true,
            corruptions: 12,
            crashes: faults,
            link_failures: faults,
            ..plan
        }
    });
}

#[test]
fn crashes_cause_no_checksum_errors() {
    run_seeds(12, |plan| {
        let plan =
            SimPlan { primaries: 1 + plan.seed as usize % 2, checksums: true, link_failures: 2, ..plan };
        match plan.seed / 2 % 3 {
            0 => SimPlan { blackouts: 2, crashes: 1, ..plan },
            1 => SimPlan { crashes: 3, discards: true, ..plan },
            _ => SimPlan { admin_actions: 3, ..plan },
        }
    });
}
