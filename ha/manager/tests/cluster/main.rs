//! Managers on 2 to 16 simulated machines. The group is a model of what `ha_node::group` promises; the truth of what runs is the
//! machines', and no manager's.
//!
//! | invariant | looked at |
//! |---|---|
//! | I2: no instance runs twice, and no clone has more than it may, paused and cut off nodes counted | as a start or promotion begins |
//! | I3: nothing is taken over from a node that is not fenced | the same |
//! | I4: the loser has stopped before the winner starts | the same |
//! | I11: parents, mandatory orders, bans and restricted domains hold all the way | as any change begins |
//! | I12: addresses are announced after each heal | at rest |
//! | I14: with a fence that works all comes to rest, as all nodes say, and a crash costs no more than its budget | at rest |
#![allow(clippy::unwrap_used, reason = "a test")]

mod accidents;
mod agents;
mod cases;
mod group;
mod oracle;
mod world;

use ::world::seeds::{caught, each_seed_and};

use crate::world::{Lie, World};

#[test]
fn services_outlive_crashes_partitions_pauses_and_bad_agents() {
    each_seed_and(200, &[1928, 6786, 7549, 8309, 9820], |seed| World::random(seed, None).story());
}

#[test]
fn each_invariant_is_missed_where_something_lies() {
    let lies = [
        (Lie::RestartIsNotSeen, "I2"),
        (Lie::FencedBeforeItIs, "I3"),
        (Lie::LateStopIsAStop, "I4"),
        (Lie::StartedBeforeItIs, "I11"),
        (Lie::NothingIsAnnounced, "I12"),
        (Lie::NoLedger, "I14"),
        (Lie::NobodyFences, "I14"),
    ];
    for (lie, invariant) in lies {
        let is_found = |seed| {
            let told = caught(|| World::random(seed, Some(lie)).story());
            told.is_err_and(|words| words.starts_with(&format!("{invariant}:")))
        };
        assert!((0..500).any(is_found), "{lie:?} is not found");
    }
}
