//! Tests the crate's invariants in seeded simulations, and in individual scenarios.
#![allow(clippy::unwrap_used)]

mod cdb;
mod fences;
mod random_faults;
mod scenarios;
mod simulation;

use std::collections::BTreeMap;

use base::Entropy;
use base::random::SeededRandom;
use simulation::Mutation;
use world::{catch_panic, each_seed};

#[test]
fn acknowledged_changes_are_never_lost_or_contradicted() {
    let mut good_totals = BTreeMap::<&str, u64>::new();
    let mut seeds = 0;
    each_seed(40, |seed| {
        seeds += 1;
        for (kind, n) in random_faults::run(seed, None).good_counts {
            *good_totals.entry(kind).or_default() += n;
        }
    });

    println!("{good_totals:?}");
    let kinds = ["register", "reserve", "preempt", "keys", "swap", "take"];
    assert!(
        seeds < 30 || kinds.iter().all(|kind| good_totals.get(kind) >= Some(&(seeds / 2))),
        "too few commands succeeded: {good_totals:?}"
    );
}

#[test]
fn each_mutation_is_detected_long_running() {
    // The search starts at the seed that last detected the mutation.
    for (mutation, first, expected) in [
        (Mutation::StoredBeforeDurable, 15, "the reservation state went backward"),
        (Mutation::FileListsNoOtherHolders, 31, "the reservation state went backward"),
        (Mutation::AcceptedWithoutAdmin, 36, "the reservation state went backward"),
        (Mutation::FenceReportedEarly, 0, "two nodes serve one LUN"),
        (Mutation::ActsWithoutLease, 0, "a node replied without a valid lease"),
        (Mutation::AbortedWithoutWaiting, 0, "a preempted initiator writes"),
        (Mutation::LockedOnOneNode, 1, "COMPARE AND WRITE is not atomic"),
    ] {
        let is_found = |seed: &u64| {
            catch_panic(|| random_faults::run(*seed, Some(mutation))).is_err_and(|e| e.contains(expected))
        };
        let seed = (first..300).find(is_found);

        println!("{mutation:?}: seed {seed:?}");
        assert!(seed.is_some(), "{mutation:?} was not detected");
    }
}

#[test]
fn arbitrary_member_messages_never_panic() {
    each_seed(3000, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut bytes = Vec::new();

        for _ in 0..40 {
            // Use small numbers, so that most inputs decode as messages.
            let length = 1 + random.below(5) as u8;
            bytes.extend([random.below(256) as u8, length]);
            bytes.extend((0..length).map(|at| random.below(if at == 0 { 12 } else { 3 }) as u8));
        }

        target_config::cluster::fuzz(&bytes);
    });
}
