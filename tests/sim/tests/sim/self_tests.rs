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
    // The last holder of a lock is fenced, and releases the lock before the master learns of the fencing.
    let scenario = AnyScenario::by_name("cluster-volumes").expect("the scenario exists");
    assert_eq!(first_failure(scenario, [6133], None), None);
    // A volume's lock is granted to a node that has begun to leave.
    assert_eq!(first_failure(scenario, [7103], None), None);
    // A fenced node reads the replies to its own change only after the next change has begun.
    assert_eq!(first_failure(scenario, [7_024_367_313_874_792], None), None);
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
    flushes_that_are_acknowledged_early: target AckFlushEarly in "power" says "after the crash";
    fua_that_is_ignored: target IgnoreFua in "power" says "after the crash";
    writes_that_are_acknowledged_early: target AckWriteEarly in "calm" says "holds";
    writes_that_are_lost: target LoseWrite in "calm" says "holds";
    losses_that_are_forgotten: target ForgetLosses in "disk" says "after the crash";
    errors_that_are_swallowed: target SwallowErrors in "disk" says "holds";
    unit_attentions_that_are_dropped: target DropUnitAttention in "calm" says "instead of unit attention";
    reservations_that_do_not_count: target SkipReservations in "reservations" says "wrote despite";
    reservations_that_a_crash_takes: target ForgetReservations in "reservations" says "reservations are";
    responses_that_come_twice: target CompleteTwice in "calm" says "StatSN";
    tasks_that_go_on_after_their_abort: target AbortTooEarly in "network" says "holds";
    fences_that_are_confirmed_early: target FenceTooEarly in "fences" says "holds";
    data_of_another_read: target WrongBuffer in "calm" says "holds";
    buffers_that_leak: target LeakBuffers in "calm" says "bytes of buffers";
    wake_ups_that_are_lost: target LoseWakeup in "calm" says "did not finish";
    masters_that_hear_nobody: lvs MasterIgnoresAdverts in "lvs" says "2 masters";
    heals_without_an_announcement: lvs NoAnnounceAfterHeal in "lvs" says "the clients still send to";
    weight_0_that_gets_connections: lvs WeightAtLeastOne in "lvs" says "which has weight 0";
    connections_that_are_not_told: lvs DropSync in "lvs" says "is master, but has None";
    addresses_that_are_taken_early: lvs TakeOverEarly in "lvs" says "is master, but has None";
    fua_that_a_host_drops: host DropFua in "host-calm" says "stable storage: block";
    flushes_that_a_host_drops: host SkipFlush in "host-calm" says "stable storage: block";
    units_that_are_taken_for_one: host JoinAll in "host-calm" says "holds";
    paths_that_never_come_back: host ForgetPathUp in "host-cuts" says "usable: false";
    a_wait_without_end: host ForgetPathFailed in "host-replacement" says "has been waiting for";
    losses_that_a_disk_is_not_told_of: host HideLoss in "host-power" says "holds";
    ends_of_commands_that_are_lost: host LoseCompletion in "host-calm" says "requests outstanding";
    buffers_that_the_kernel_keeps: host KeepBatches in "host-cuts" says "requests outstanding";
    quorum_that_is_forced: cluster ForceQuorum in "cluster-everything" says "two quorate partitions";
    nodes_that_forget_what_they_stored: cluster ForgetStored in "cluster-everything" says "a view of epoch";
    devices_that_do_not_answer: cluster TimeoutIsSuccess in "cluster-everything" says "still writes";
    two_nodes_that_shoot_at_once: cluster FenceWithoutDelay in "cluster-two" says "powered each other off";
    state_that_is_not_given_up: cluster KeepState in "cluster-two" says "still writes";
    messages_out_of_order: cluster SwapMessages in "cluster-calm" says "was next";
    messages_that_are_lost: cluster LoseMessage in "cluster-calm" says "was next";
    nodes_that_wait_for_a_slow_one: cluster WaitForSlow in "cluster-one" says "is faulty";
    files_that_are_written_too_early: cluster WriteEarly in "cluster-everything" says "was refused";
    writes_that_come_after_their_fence: cluster SkipDrain in "cluster-partitions" says "reached stable storage";
    votes_that_stay_where_a_node_left: cluster KeepVotes in "cluster-leavers" says "left permanently";
    switches_that_do_nothing: cluster FalsePowerOff in "cluster-alone" says "still writes";
    machines_that_refuse_for_a_node_that_is_there: cluster RefuseForPaused in "cluster-ended" says "was taken over from";
    members_that_act_too_long: cluster ActWithoutLease in "cluster-everything" says "was taken over from";
    a_quorum_device_that_is_kept_too_long: cluster LongLease in "cluster-disk" says "hold the quorum device";
    old_slots_that_count: cluster StaleSlotsLookFresh in "cluster-last" says "as alive on the quorum disk";
    storage_that_is_too_slow: cluster SlowStorage in "cluster-budget" says "other nodes have not resumed";
    answers_of_a_node_that_may_not_act: cluster CompleteWithoutLease in "cluster-replica" says "do not see a single disk";
    primaries_that_do_not_give_up: cluster KeepPrimary in "cluster-replica" says "refused each other";
    replicas_that_lose_writes: cluster LoseCopy in "cluster-replica" says "the disks differ";
    replicas_that_are_not_told: cluster LoseFenceVerdict in "cluster-replica" says "are not both primary";
    locks_that_a_new_master_does_not_hear_of: cluster HideLock in "cluster-volumes" says "which has a valid lease, holds";
    locks_that_are_free_too_early: cluster FreeEarly in "cluster-volumes" says "which is not fenced, holds";
    value_blocks_that_are_lost: cluster LoseValue in "cluster-volumes" says "was written last";
    requests_that_end_twice: cluster AnswerTwice in "cluster-volumes" says "request";
    locks_that_stay: cluster LoseUnlock in "cluster-volumes" says "are still waiting";
    groups_that_are_changed_as_they_were: cluster KeepGroup in "cluster-volumes" says "seqno";
    texts_that_count_before_they_are_there: cluster CommitUnordered in "cluster-volumes" says "a metadata scan found";
    texts_that_are_written_without_a_lock: cluster WriteUnlocked in "cluster-volumes" says "without its lock";
    users_who_do_not_wait_for_a_change: cluster SkipSuspend in "cluster-volumes" says "wrote data of";
    volumes_that_are_active_twice: cluster ActivateBusy in "cluster-volumes" says "that is active on";
    tables_that_stay_as_they_were: cluster SkipReload in "cluster-volumes" says "has stale tables";
    errors_that_a_host_hides: host HideErrors in "host-replacement" says "holds";
}
