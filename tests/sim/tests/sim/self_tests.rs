//! Tests of the simulator itself: seeds pass and replay, and each mutation of the target and of the host is detected.

use plinth_sim::cluster::ScheduledFault;
use plinth_sim::run::{AnyMutation, AnyScenario, first_failure, run_seed, scheduled};
use plinth_sim::shrink::shrink;
use plinth_sim::{cluster, host, target};

/// The maximum number of seeds to try for a mutation. The rarest mutation is detected by about one seed in a hundred.
const SEEDS: u64 = 800;

/// The `cluster-replica` seeds cover two cases. In one, both disks fail and the outdated disk returns first. In the other, two writes
/// fail on a resync source: one from its peer and one of its own.
#[test]
fn regression_seeds_pass() {
    let scenario = AnyScenario::by_name("cluster-replica").expect("the scenario exists");
    assert_eq!(first_failure(scenario, [514, 6554, 7048], None), None);

    // The source's disk hangs as a resync ends, so it still says that the peer is outdated.
    assert_eq!(first_failure(scenario, [7_027_467_072_555_101], None), None);

    // The last holder of a lock is fenced, and releases the lock before the master learns of the fencing.
    let scenario = AnyScenario::by_name("cluster-volumes").expect("the scenario exists");
    assert_eq!(first_failure(scenario, [6133], None), None);

    // A volume's lock is granted to a node that has begun to leave.
    assert_eq!(first_failure(scenario, [7103], None), None);

    // A fenced node reads the replies to its own change only after the next change has begun.
    assert_eq!(first_failure(scenario, [7_024_367_313_874_792], None), None);

    // A node returns with a newer cluster.conf, and its first offer meets a full disk.
    let scenario = AnyScenario::by_name("cluster-everything").expect("the scenario exists");
    assert_eq!(first_failure(scenario, [1755], None), None);

    // A node is still catching up with one cluster.conf when it installs the next.
    assert_eq!(first_failure(scenario, [7_027_577_399_190_075], None), None);

    // The last node to return to a forced partition has been in later views than the others.
    let scenario = AnyScenario::by_name("cluster-site").expect("the scenario exists");
    assert_eq!(first_failure(scenario, [232], None), None);
}

/// Two directors take over simultaneously, and the announcement of the one that yields arrives last.
#[test]
fn winner_of_lvs_takeover_race_announces_last() {
    assert_eq!(first_failure(AnyScenario::Lvs, [1425], None), None);
}

#[test]
fn some_seeds_of_every_scenario_pass() {
    for scenario in AnyScenario::all() {
        // A simulation of sixteen nodes takes seconds.
        let seeds = if scenario.name() == "cluster-sixteen" { 2 } else { 12 };
        if let Some(failed) = first_failure(scenario, 0..seeds, None) {
            panic!("{}: seed {}: {}", scenario.name(), failed.seed, failed.failure);
        }
    }
}

#[test]
fn a_seed_replays_exactly_and_another_does_not() {
    for scenario in AnyScenario::all() {
        let run = |seed| run_seed(scenario, seed, None, false).unwrap();
        assert_eq!(run(7), run(7), "{}", scenario.name());
        assert_ne!(run(7).hash, run(8).hash, "{}", scenario.name());
    }
}

#[test]
fn a_lost_close_and_a_lost_discard_are_not_failures() {
    for (name, seed) in [("host-paths", 916), ("host-power", 1382)] {
        assert_eq!(run_seed(AnyScenario::by_name(name).unwrap(), seed, None, false).err(), None);
    }
}

#[test]
fn groups_stay_consistent_after_a_skipped_view_or_a_repeated_fence() {
    for (name, seed) in [("cluster-disk", 1392), ("cluster-disk", 2486), ("cluster-fenced", 1006)] {
        assert_eq!(run_seed(AnyScenario::by_name(name).unwrap(), seed, None, false).err(), None);
    }
}

#[test]
fn a_failing_seed_replays_exactly() {
    let cases = [
        ("power", AnyMutation::Target(target::Mutation::AckFlushEarly)),
        ("host-power", AnyMutation::Host(host::Mutation::HideLoss)),
    ];
    for (name, mutation) in cases {
        let scenario = AnyScenario::by_name(name).unwrap();
        let first = first_failure(scenario, 0..SEEDS, Some(mutation)).unwrap();
        let again = run_seed(scenario, first.seed, Some(mutation), false).unwrap_err();
        assert_eq!(first, again);
    }
}

#[test]
fn a_failing_schedule_shrinks_and_replays() {
    let scenario = AnyScenario::by_name("cluster-everything").unwrap();
    let mutation = Some(AnyMutation::Cluster(cluster::Mutation::TimeoutIsSuccess));
    let failed = first_failure(scenario, 0..SEEDS, mutation).unwrap();
    let small = shrink(scenario, mutation, &failed).unwrap();
    let descriptions: Vec<String> = small.schedule.0.iter().map(ScheduledFault::describe).collect();
    let left = descriptions.len();

    // The failure needs a hung fence device and a fault that separates a node from the others.
    assert!((2..=6).contains(&left) && left < small.before, "{descriptions:?}");
    let text = small.schedule.to_string().parse().unwrap();
    let again = scheduled(scenario, failed.seed, mutation, Some(text), false).unwrap_err();
    assert_eq!(again.failure, small.failure);
}

/// Asserts that some seed detects `mutation` with a failure that contains `expected`. With other seeds, another check may trigger
/// first.
fn assert_detected(name: &str, mutation: AnyMutation, expected: &str) {
    let scenario = AnyScenario::by_name(name).expect("the scenario exists");
    let mut first = 0;
    while let Some(failed) = first_failure(scenario, first..SEEDS, Some(mutation)) {
        println!("{mutation:?}: {name}, seed {}: {}", failed.seed, failed.failure);
        if failed.failure.0.contains(expected) {
            return;
        }

        first = failed.seed + 1;
    }

    panic!("none of {SEEDS} seeds of {name} detects {mutation:?} with a failure that contains {expected:?}");
}

macro_rules! any_mutation {
    (target $mutation:ident) => {
        AnyMutation::Target(target::Mutation::$mutation)
    };
    (cluster $mutation:ident) => {
        AnyMutation::Cluster(cluster::Mutation::$mutation)
    };
    (lvs $mutation:ident) => {
        AnyMutation::Lvs(plinth_sim::lvs::Mutation::$mutation)
    };
    (pool $mutation:ident) => {
        AnyMutation::Pool(plinth_sim::pool::Mutation::$mutation)
    };
    (host $mutation:ident) => {
        AnyMutation::Host(host::Mutation::$mutation)
    };
}

macro_rules! mutations {
    ($($test:ident: $side:ident $mutation:ident in $scenario:literal says $expected:literal;)*) => {
        $(
            #[test]
            fn $test() {
                assert_detected($scenario, any_mutation!($side $mutation), $expected);
            }
        )*

        #[test]
        fn every_mutation_has_a_test() {
            let tested = [$(any_mutation!($side $mutation)),*];
            let untested: Vec<AnyMutation> = AnyMutation::all().filter(|m| !tested.contains(m)).collect();
            assert!(untested.is_empty(), "{untested:?}");
        }
    };
}

mutations! {
    detects_early_flush_ack: target AckFlushEarly in "power" says "after the crash";
    detects_ignored_fua: target IgnoreFua in "power" says "after the crash";
    detects_early_write_ack: target AckWriteEarly in "calm" says "holds";
    detects_lost_write: target LoseWrite in "calm" says "holds";
    detects_forgotten_writeback_error: target ForgetLosses in "disk" says "after the crash";
    detects_swallowed_io_error: target SwallowErrors in "disk" says "holds";
    detects_dropped_unit_attention: target DropUnitAttention in "calm" says "instead of unit attention";
    detects_bypassed_reservation: target SkipReservations in "reservations" says "wrote despite";
    detects_unpersisted_reservation: target ForgetReservations in "reservations" says "reservations are";
    detects_duplicate_response: target CompleteTwice in "calm" says "StatSN";
    detects_task_running_after_abort: target AbortTooEarly in "network" says "holds";
    detects_early_fence_confirmation: target FenceTooEarly in "fences" says "holds";
    detects_read_from_wrong_buffer: target WrongBuffer in "calm" says "holds";
    detects_buffer_leak: target LeakBuffers in "calm" says "bytes of buffers";
    detects_lost_wakeup: target LoseWakeup in "calm" says "did not finish";
    detects_master_ignoring_adverts: lvs MasterIgnoresAdverts in "lvs" says "2 masters";
    detects_missing_announcement_after_partition: lvs NoAnnounceAfterHeal in "lvs" says "the clients still send to";
    detects_scheduling_to_weight_zero: lvs WeightAtLeastOne in "lvs" says "which has weight 0";
    detects_dropped_connection_sync: lvs DropSync in "lvs" says "is master, but has None";
    detects_takeover_before_connection_sync: lvs TakeOverEarly in "lvs" says "is master, but has None";
    detects_dropped_volume_flush: pool DropVolumeFlush in "pool" says "a flushed write is lost";
    detects_write_to_shared_chunk: pool WriteSharedChunk in "pool" says "a snapshot has changed";
    detects_old_data_in_new_chunk: pool SkipChunkZeroing in "pool" says "foreign data";
    detects_stale_disk_with_current_label: pool RefreshStaleLabels in "pool" says "a flushed write is lost";
    detects_incomplete_rebuild: pool SkipAllocatedRange in "pool" says "a flushed write is lost";
    detects_healthy_status_of_full_pool: pool HideProblems in "pool" says "the status is healthy";
    detects_forgotten_reservation: pool ForgetReservation in "pool" says "has a reservation, but no space";
    detects_corruption_accepted_after_crash: pool DoubtWholeRegions in "pool-corruption" says "foreign data";
    detects_undeclared_write: pool SkipWriteIntent in "pool-corruption" says "a false alarm";
    detects_corrupt_log_taken_as_torn: pool TakeCorruptLogAsTorn in "pool-corruption" says "a flushed write is lost";
    detects_readable_lost_chunk: pool ServeLostChunk in "pool-corruption" says "a flushed write is lost";
    detects_fua_dropped_by_initiator: host DropFua in "host-calm" says "stable storage: block";
    detects_flush_dropped_by_initiator: host SkipFlush in "host-calm" says "stable storage: block";
    detects_distinct_luns_merged: host JoinAll in "host-calm" says "holds";
    detects_write_resent_over_another_hosts: host ResendUnflushed in "two-hosts" says "landed over write";
    detects_flush_that_hides_a_loss: host HideLostWrites in "two-hosts" says "was lost";
    detects_false_cache_continuity: target ClaimContinuity in "two-hosts" says "was lost";
    detects_unreported_path_recovery: host ForgetPathUp in "host-cuts" says "usable: false";
    detects_unreported_replacement_timeout: host ForgetPathFailed in "host-replacement" says "has been waiting for";
    detects_unreported_session_loss: host HideLoss in "host-power" says "holds";
    detects_lost_completion: host LoseCompletion in "host-calm" says "requests outstanding";
    detects_buffer_leak_on_close: host KeepBatches in "host-cuts" says "requests outstanding";
    detects_forced_quorum: cluster ForceQuorum in "cluster-everything" says "two quorate partitions";
    detects_unpersisted_view: cluster ForgetStored in "cluster-everything" says "a view of epoch";
    detects_fence_timeout_treated_as_success: cluster TimeoutIsSuccess in "cluster-everything" says "still writes";
    detects_mutual_fencing: cluster FenceWithoutDelay in "cluster-two" says "powered each other off";
    detects_use_of_stale_state: cluster KeepState in "cluster-two" says "still writes";
    detects_reordered_messages: cluster SwapMessages in "cluster-calm" says "was next";
    detects_lost_message: cluster LoseMessage in "cluster-calm" says "was next";
    detects_blocking_on_paused_node: cluster WaitForSlow in "cluster-one" says "is faulty";
    detects_config_written_before_agreement: cluster WriteEarly in "cluster-everything" says "was refused";
    detects_write_after_fencing: cluster SkipDrain in "cluster-partitions" says "reached stable storage";
    detects_votes_of_removed_node: cluster KeepVotes in "cluster-leavers" says "left permanently";
    detects_false_power_off: cluster FalsePowerOff in "cluster-alone" says "still writes";
    detects_paused_node_reported_as_exited: cluster RefuseForPaused in "cluster-ended" says "was taken over from";
    detects_action_without_lease: cluster ActWithoutLease in "cluster-everything" says "was taken over from";
    detects_resume_that_nobody_waited_for: cluster ResumeUnchecked in "cluster-restarts" says "has not waited for it";
    detects_expired_quorum_device_lease: cluster LongLease in "cluster-disk" says "hold the quorum device";
    detects_stale_quorum_disk_slots: cluster StaleSlotsLookFresh in "cluster-last" says "as alive on the quorum disk";
    detects_slow_stable_storage: cluster SlowStorage in "cluster-budget" says "other nodes have not resumed";
    detects_completion_without_lease: cluster CompleteWithoutLease in "cluster-replica" says "do not see a single disk";
    detects_missed_demotion: cluster KeepPrimary in "cluster-replica" says "refused each other";
    detects_write_lost_on_one_replica: cluster LoseCopy in "cluster-replica" says "the disks differ";
    detects_lost_fence_verdict: cluster LoseFenceVerdict in "cluster-replica" says "are not both primary";
    detects_lock_hidden_from_new_master: cluster HideLock in "cluster-volumes" says "which has a valid lease, holds";
    detects_lock_released_before_fencing: cluster FreeEarly in "cluster-volumes" says "which is not fenced, holds";
    detects_lost_value_block: cluster LoseValue in "cluster-volumes" says "was written last";
    detects_duplicate_lock_completion: cluster AnswerTwice in "cluster-volumes" says "request";
    detects_lost_unlock: cluster LoseUnlock in "cluster-volumes" says "are still waiting";
    detects_change_to_stale_vg_metadata: cluster KeepGroup in "cluster-volumes" says "seqno";
    detects_unordered_metadata_commit: cluster CommitUnordered in "cluster-volumes" says "a metadata scan found";
    detects_metadata_write_without_lock: cluster WriteUnlocked in "cluster-volumes" says "without its lock";
    detects_volume_change_without_suspend: cluster SkipSuspend in "cluster-volumes" says "wrote data of";
    detects_double_activation: cluster ActivateBusy in "cluster-volumes" says "that is active on";
    detects_skipped_table_reload: cluster SkipReload in "cluster-volumes" says "has stale tables";
    detects_error_hidden_by_initiator: host HideErrors in "host-replacement" says "holds";
}
