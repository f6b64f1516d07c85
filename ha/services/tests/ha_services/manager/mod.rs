//! A simulation of service managers on 2 to 16 hosts. The group is a model of the guarantees of `ha_cluster::node::group`. The simulated
//! hosts, not the managers, are the source of truth for what is running.
//!
//! | invariant | checked |
//! |---|---|
//! | I2: no instance runs twice and no clone exceeds its limits, counting paused, partitioned and storage-fenced nodes | when a start or promotion begins |
//! | I3: nothing is taken over from an unfenced node | when a start or promotion begins |
//! | I4: the old owner has stopped before the new owner starts | when a start or promotion begins |
//! | I11: parents, mandatory orders, bans and restricted domains are respected at all times | when any change begins |
//! | I12: addresses are announced after each partition heals | when settled |
//! | I14: with working fencing the cluster settles, all nodes agree, and failover after a crash meets its budget | when settled |
#![allow(clippy::unwrap_used, reason = "a test")]

mod agents;
mod cases;
mod extensions;
mod faults;
mod group;
mod oracle;
mod storage_fencing;
mod world;

use ::world::seeds::{catch_panic, each_seed_and};
use ha_kit::services::random_extended;

use crate::manager::world::{Mutation, World};

#[test]
fn services_survive_crashes_partitions_pauses_and_bad_agents_long_running() {
    each_seed_and(30, &[1928, 6430, 6786, 7549, 8309, 9016, 9820], |seed| {
        World::random(seed, None).run_scenario();
    });
}

/// Only `cargo test-all` runs this, because the seeds with 16 nodes take minutes.
#[test]
fn services_survive_more_seeds_long_running() {
    each_seed_and(170, &[], |seed| World::random(seed + 30, None).run_scenario());
}

#[test]
fn services_with_rules_notifications_and_migrations_survive_the_same_faults_long_running() {
    each_seed_and(16, &[1017, 2058, 4510, 4762, 7181, 9685], |seed| {
        World::generated(seed, None, random_extended).run_scenario();
    });
}

#[test]
fn each_mutation_violates_its_invariant_long_running() {
    let mutations = [
        (Mutation::HideRestartedNode, "I2"),
        (Mutation::ReportFenceEarly, "I3"),
        (Mutation::ReportStopTimeoutAsSuccess, "I4"),
        (Mutation::ReportStartEarly, "I11"),
        (Mutation::SkipAnnounce, "I12"),
        (Mutation::NoLedger, "I14"),
        (Mutation::SkipFencing, "I14"),
    ];
    for (mutation, invariant) in mutations {
        let is_found = |seed| {
            let result = catch_panic(|| World::random(seed, Some(mutation)).run_scenario());
            result.is_err_and(|message| message.starts_with(&format!("{invariant}:")))
        };
        assert!((0..500).any(is_found), "{mutation:?} was not detected");
    }
}
