//! Two to five nodes with one lockspace, from a seed: users that lock, convert, cancel and give way, nodes that lose their power, are cut off,
//! stand still or leave, connections that break, and a cluster that tells of it by the rules of `ha_node::group`.
//!
//! What has to hold, and who sees it broken. A name in capitals is a [`check::Check`] of this world: each has a mutation in [`mutation`] that it
//! finds, and a test that says so.
//!
//! | | invariant | seen by |
//! |---|---|---|
//! | 1 | no two nodes that may act rely on modes that exclude each other | `Exclusive`, at each grant |
//! | 2 | members that heard the same news know the same masters | `OneMaster` |
//! | 3 | a master and a holder know the same of a lock when nothing is on its way | `Agree` |
//! | 4 | nobody waits for nothing, and who came first is served first | `AtRest`, when nothing is on its way and at the end; `InOrder`, where users say no flags and no node is lost |
//! | 5 | what was taken ends once | `Once`, at each end; `AtRest`, for those that never end |
//! | 6 | who is in the way hears of it | `Told`, when nothing is on its way; half of all holders give way only when they are told |
//! | 7 | a reader of a value block has what was written last, or hears that it may not | `Value` |
//! | 8 | what a lost node holds is its own until it was fenced | `Fenced` |
//! | 9 | what is older than a master has no effect, and who may not act grants nothing | `Agree` and `Exclusive`, with frames that come after the end of their connection; `Quorum` |
//! | 10 | recoveries may be interrupted by others, and end | `Recovered` |
//! | 11 | each deadlock has one victim, and there is none without one | `Deadlock`, by a graph of what all users hold and want |
//! | 12 | NOQUEUE does not wait | `NoWait` |
//! | 13 | nothing is left of what was given up | `NoLeak` |
//! | 15 | conversions between PR and CW outlive their master in a legal mode | `Middle` |
//! | 16 | the same seed gives the same world | `Replay` |
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-ha-dlm --test world` shows one seed, `SEEDS=10000` runs so many.

#![allow(clippy::unwrap_used)]

mod check;
mod cluster;
mod life;
mod mutation;
mod network;
mod users;

use ::world::each_seed;
use ::world::seeds::{caught, each_seed_and};
use check::Check;
use life::{Modes, Plan, ms, run};

/// Seeds of each mutation, of which one has to show it.
const SEEDS: u64 = 25;

/// Runs a world of each seed, as `plan` makes it.
fn each(usual: u64, plan: impl Fn(Plan) -> Plan) {
    each_seed(usual, |seed| {
        run(plan(Plan::new(seed)));
    });
}

#[test]
fn users_of_nodes_that_are_well() {
    each(25, |plan| Plan { cancels: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn connections_break_between_nodes_that_are_well() {
    each(25, |plan| Plan { flaps: 6, cancels: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn nodes_come_and_go_in_order() {
    each(25, |plan| Plan { leaves: 3, ..plan });
}

#[test]
fn nodes_lose_their_power() {
    each(25, |plan| Plan { crashes: 3, cancels: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn nodes_are_cut_off_and_stand_still() {
    // In this one, a node that is alone finds a deadlock whose victim cannot give way yet.
    each_seed_and(25, &[1352], |seed| {
        run(Plan { cuts: 3, pauses: 2, ..Plan::new(seed) });
    });
}

#[test]
fn recoveries_are_interrupted() {
    // In these, a node that starts again hears the answer to what it asked before.
    each_seed_and(25, &[6257, 7772], |seed| {
        run(Plan { crashes: 3, cuts: 3, pauses: 2, flaps: 5, leaves: 1, cancels: true, ..Plan::new(seed) });
    });
}

#[test]
fn conversions_between_pr_and_cw_while_masters_are_lost() {
    each(25, |plan| Plan { modes: Modes::Middle, resources: 2, crashes: 3, flaps: 4, ..plan });
}

#[test]
fn exclusive_locks_in_order() {
    each(25, |plan| Plan { modes: Modes::Exclusive, keeps: ms(3), crashes: (plan.seed % 3) as u32, ..plan });
}

/// Processes keep what they have while they wait for more.
fn greedy(plan: Plan) -> Plan {
    let (modes, keeps) = (Modes::Exclusive, ms(50));
    Plan { deadlocks: true, modes, keeps, locks_each: 3, resources: 8, asks: 300, ..plan }
}

#[test]
fn processes_wait_for_each_other() {
    each(25, greedy);
}

#[test]
fn processes_wait_for_each_other_while_nodes_are_lost() {
    each(25, |plan| Plan { crashes: 2, flaps: 2, ..greedy(plan) });
}

/// Runs a world twice.
fn replay(plan: Plan) {
    let (first, again) = (run(plan), run(plan));
    Check::Replay.demand(first == again, || format!("{first:x} and {again:x}"));
}

#[test]
fn the_same_seed_gives_the_same_world() {
    each_seed(4, |seed| replay(Plan { crashes: 2, cuts: 2, flaps: 2, cancels: true, ..Plan::new(seed) }));
}

#[test]
fn each_mutation_is_found_by_its_check() {
    let mut missed = Vec::new();
    for (mutation, check, plan) in mutation::all() {
        let live = |plan| match check {
            Check::Replay => replay(plan),
            _ => _ = run(plan),
        };
        let mut said = Vec::new();
        let is_found = (0..SEEDS).any(|seed| {
            let why = caught(|| live(Plan { seed, ..plan })).err().unwrap_or_default();
            let is_it = why.starts_with(&format!("{check:?}: "));
            said.push(why.chars().take(100).collect::<String>());
            is_it
        });
        if !is_found {
            missed.push(format!("{mutation:?} is not found by {check:?}, but {said:#?}"));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}
