//! A seeded simulation of two to five nodes with one lockspace. Users lock, convert, cancel, and release locks when notified.
//! Nodes lose power, are partitioned, pause or leave, and connections break. A model cluster reports these events by the rules of
//! `ha_cluster::node::group`.
//!
//! The table lists the invariants and the checks that detect violations. Each capitalized name is a variant of
//! [`invariants::Invariant`]. For each check, [`mutation`] has a mutation, and a test verifies that the check detects it.
//!
//! | | invariant | checked by |
//! |---|---|---|
//! | 1 | no two nodes with valid leases rely on incompatible modes | `Exclusive`, at each grant |
//! | 2 | members that received the same events agree on the masters | `OneMaster` |
//! | 3 | the master and the holder agree on a lock when no message is in flight | `ConsistentCopies` |
//! | 4 | no request waits unless it is blocked, and requests are granted in order | `Progress`, when idle and at the end; `InOrder`, without flags or failures |
//! | 5 | each accepted request completes exactly once | `ExactlyOnce`, at each completion; `Progress`, for requests that never complete |
//! | 6 | a holder that blocks a request is notified | `BlockerNotified`, when no message is in flight; half of all holders release only when notified |
//! | 7 | a reader gets the latest value block, or is told that it may be invalid | `Value` |
//! | 8 | a failed node keeps its locks until it is fenced | `Fenced` |
//! | 9 | frames older than the master are ignored; no grants without a lease | `ConsistentCopies` and `Exclusive`, with frames that outlive their connection; `Quorum` |
//! | 10 | recovery completes, even if another recovery interrupts it | `Recovered` |
//! | 11 | each deadlock has one victim, and there is no victim without a deadlock | `Deadlock`, using the wait-for graph of all users |
//! | 12 | NOQUEUE does not wait | `NoWait` |
//! | 13 | released locks leave no state behind | `NoLeak` |
//! | 15 | conversions between PR and CW survive the loss of their master in a legal mode | `Middle` |
//! | 16 | the same seed produces the same run | `Replay` |
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-ha-locks --test world` traces one seed, and `SEEDS=10000` sets the number of seeds.

#![allow(clippy::unwrap_used)]

mod cluster;
mod invariants;
mod mutation;
mod network;
mod simulation;
mod users;

use ::world::each_seed;
use ::world::seeds::{catch_panic, each_seed_and};
use invariants::Invariant;
use simulation::{Modes, SimParameters, ms, run};

/// The number of seeds tried for each mutation. At least one must detect it.
const SEEDS: u64 = 25;

/// Runs a simulation for each seed, with the parameters that `params` returns.
fn run_seeds(default_seeds: u64, params: impl Fn(SimParameters) -> SimParameters) {
    each_seed(default_seeds, |seed| {
        run(params(SimParameters::new(seed)));
    });
}

#[test]
fn invariants_hold_on_healthy_cluster() {
    run_seeds(25, |params| SimParameters { cancels: params.seed.is_multiple_of(2), ..params });
}

#[test]
fn invariants_hold_when_connections_flap() {
    run_seeds(25, |params| SimParameters { flaps: 6, cancels: params.seed.is_multiple_of(2), ..params });
}

#[test]
fn invariants_hold_when_nodes_leave_and_rejoin() {
    run_seeds(25, |params| SimParameters { leaves: 3, ..params });
}

#[test]
fn invariants_hold_when_nodes_crash() {
    run_seeds(25, |params| SimParameters { crashes: 3, cancels: params.seed.is_multiple_of(2), ..params });
}

#[test]
fn invariants_hold_under_partitions_and_pauses() {
    // With this seed, an isolated node detects a deadlock whose victim cannot be cancelled yet.
    each_seed_and(25, &[1352], |seed| {
        run(SimParameters { partitions: 3, pauses: 2, ..SimParameters::new(seed) });
    });
}

#[test]
fn invariants_hold_when_recovery_is_interrupted() {
    // With these seeds, a restarted node receives the reply to a request from its previous incarnation.
    each_seed_and(25, &[6257, 7772], |seed| {
        run(SimParameters {
            crashes: 3,
            partitions: 3,
            pauses: 2,
            flaps: 5,
            leaves: 1,
            cancels: true,
            ..SimParameters::new(seed)
        });
    });
}

#[test]
fn pr_cw_conversions_survive_master_failures() {
    run_seeds(25, |params| SimParameters {
        modes: Modes::Middle,
        resources: 2,
        crashes: 3,
        flaps: 4,
        ..params
    });
}

#[test]
fn exclusive_locks_are_granted_in_order() {
    run_seeds(25, |params| SimParameters {
        modes: Modes::Exclusive,
        release_delay: ms(3),
        crashes: (params.seed % 3) as u32,
        ..params
    });
}

/// Returns parameters that make processes keep their locks while they wait for more.
fn greedy(params: SimParameters) -> SimParameters {
    let modes = Modes::Exclusive;
    let release_delay = ms(50);
    SimParameters {
        deadlocks: true,
        modes,
        release_delay,
        locks_each: 3,
        resources: 8,
        requests: 300,
        ..params
    }
}

#[test]
fn deadlocks_between_processes_are_resolved() {
    run_seeds(25, greedy);
}

#[test]
fn deadlocks_are_resolved_during_node_failures_long_running() {
    run_seeds(25, |params| SimParameters { crashes: 2, flaps: 2, ..greedy(params) });
}

/// Runs a simulation twice and checks that the traces match.
fn replay(params: SimParameters) {
    let first = run(params);
    let again = run(params);
    Invariant::Replay.check(first == again, || format!("{first:x} and {again:x}"));
}

#[test]
fn simulation_is_deterministic_per_seed() {
    each_seed(4, |seed| {
        replay(SimParameters {
            crashes: 2,
            partitions: 2,
            flaps: 2,
            cancels: true,
            ..SimParameters::new(seed)
        });
    });
}

#[test]
fn each_mutation_is_found_by_its_check_long_running() {
    let mut missed = Vec::new();
    for (mutation, check, params) in mutation::all() {
        let simulate = |params| match check {
            Invariant::Replay => replay(params),
            _ => _ = run(params),
        };

        let mut failures = Vec::new();
        let is_found = (0..SEEDS).any(|seed| {
            let message =
                catch_panic(|| simulate(SimParameters { seed, ..params })).err().unwrap_or_default();
            let is_expected = message.starts_with(&format!("{check:?}: "));
            failures.push(message.chars().take(100).collect::<String>());
            is_expected
        });

        if !is_found {
            missed.push(format!("{check:?} does not detect {mutation:?}; the failures were {failures:#?}"));
        }
    }

    assert!(missed.is_empty(), "{}", missed.join("\n"));
}
