//! Two nodes with one replicated device, from a seed: users on both, disks that take their time and err, links that are late and break,
//! nodes that lose their power, admins who do things in between, and a peer that says what it likes.
//!
//! What has to hold, and who sees it broken. A name in capitals is a [`check::Check`] of this world: each has a mutation in
//! [`mutation`] that it finds, and a test that says so.
//!
//! | | invariant | seen by |
//! |---|---|---|
//! | 1 | by protocol C no answered write is lost with one node | `OnBoth` at each answer, `OneDisk` at each read and in the end |
//! | 2 | what a flush or FUA covered survives the power of both | `Durable`, after blackouts |
//! | 3 | a replica is at any time a prefix of epochs | `InOrder`, when a replica loses its power |
//! | 4 | users of two primaries see one disk, block by block | `OneDisk` |
//! | 5 | writes that meet are the same on both in the end | `Same`, with two primaries |
//! | 6 | what differs has a bit or is in an active extent of the log | `Marked`, after blackouts |
//! | 7 | a bit is cleared once both disks have the block for good | `InOrder` and `Marked`, after blackouts in a resync |
//! | 8 | a resync never overwrites something newer | `Same` and `OneDisk`, with cuts |
//! | 9 | the log is there before the write, may be torn, and can be applied twice | replicator/ondisk, tests `life` and `changes` |
//! | 10 | the target of a resync serves nothing old, and nobody goes on with it | `OneDisk`, `Whole` |
//! | 11 | two that meet decide alike, and not for nothing while blocks differ | `Met`; `decide` and `generation` for all generations |
//! | 12 | data that went apart are not merged silently | `Split` |
//! | 13 | states that are lost or said twice do no harm | `AtRest`, where the link breaks at any packet and states come twice |
//! | 14 | nobody answers before the peer can do no harm | `Alone` |
//! | 15 | a handler that crashes, hangs or succeeds too late is safe | replicator/engine, test `fencing` |
//! | 16 | a link that breaks at any step leaves nobody stuck | `AtRest`, with flaps |
//! | 17 | the error of one disk costs neither a write nor a right read | `NoError`, `OnBoth`, `OneDisk` |
//! | 18 | discards and zeros read the same on both | `OnBoth`, `OneDisk` and `Same`, with discards |
//! | 19 | growing can be interrupted at each step | replicator/ondisk, test `changes`; here both grow in use: `Same` |
//! | 20 | a verify finds what differs, and nothing that is being written | `Verified` |
//! | 21 | a digest is of the bytes that are sent | replicator/engine, module `stream`; a packet owns its data |
//! | 22 | memory is bounded | `Bounds`, test `a_peer_that_asks_without_end_has_to_wait` |
//! | 23 | no peer makes a node panic or write outside of its data | `Bounds`, module `hostile`; the fuzz targets `drbd-packets`, `drbd-bitmaps` and `replica` |
//! | 24 | all of that holds with older peers | one seed of seven speaks version 95, and one 100 (`Words`); tests of the handshake |
//!
//! `SEED=7 TRACE=1 cargo test -p plinth-replicator-peer --test pair` shows one seed.

#![allow(clippy::unwrap_used)]

mod check;
mod hostile;
mod machine;
mod mutation;
mod single;
mod world;

use ::world::seeds::caught;
use ::world::{each_seed, each_seed_and};

use world::{Plan, equal_at_once, run, split};

/// Seeds of each mutation, of which one has to show it.
const SEEDS: u64 = 25;

/// Runs a world of each seed, as `plan` makes it.
fn each(usual: u64, plan: impl Fn(Plan) -> Plan) {
    each_and(usual, &[], plan);
}

/// The same, and of seeds that showed a fault once.
fn each_and(usual: u64, more: &[u64], plan: impl Fn(Plan) -> Plan) {
    each_seed_and(usual, more, |seed| run(plan(Plan::new(seed))));
}

#[test]
fn one_primary_over_a_good_link() {
    each(20, |plan| Plan { discards: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn one_primary_over_a_link_that_breaks() {
    each(25, |plan| Plan { cuts: 4, discards: plan.seed.is_multiple_of(3), ..plan });
}

#[test]
fn nodes_that_lose_their_power() {
    each(25, |plan| Plan { crashes: 3, cuts: 2, ..plan });
}

#[test]
fn both_nodes_lose_their_power_at_once() {
    each_and(40, &[91, 170], |plan| {
        let (primaries, crashes) = (1 + plan.seed as usize / 2 % 2, plan.seed as u32 % 2);
        Plan { primaries, blackouts: 2, cuts: 3, crashes, ..plan }
    });
}

#[test]
fn two_primaries_that_lose_each_other() {
    each(25, |plan| Plan { primaries: 2, cuts: 2, crashes: 1, ..plan });
}

#[test]
fn two_primaries_of_which_one_gives_up_and_comes_back() {
    each_and(30, &[65, 144], |plan| Plan { primaries: 2, cuts: 3, crashes: 1, gives_up: true, ..plan });
}

#[test]
fn two_primaries_write_the_same_blocks() {
    each_and(25, &[51], |plan| Plan { primaries: 2, discards: plan.seed.is_multiple_of(2), ..plan });
}

#[test]
fn a_link_breaks_at_any_packet() {
    each(40, |plan| Plan { primaries: 1 + plan.seed as usize % 2, flaps: 8, repeats: true, ..plan });
}

#[test]
fn one_direction_is_slow_and_signs_of_life_are_late() {
    each(25, |plan| Plan { primaries: 1 + plan.seed as usize % 2, lags: 4, timeouts: 2, cuts: 1, ..plan });
}

#[test]
fn disks_err_on_either_side() {
    each_and(25, &[30, 33], |plan| Plan {
        primaries: 1 + plan.seed as usize % 2,
        disk_errors: 3,
        cuts: plan.seed as u32 / 2 % 2,
        ..plan
    });
}

#[test]
fn both_disks_grow_while_everything_breaks() {
    each(20, |plan| Plan { grows: true, cuts: 2, crashes: plan.seed as u32 % 2, ..plan });
}

#[test]
fn disks_are_compared_while_users_write_to_them() {
    each(20, |plan| Plan { primaries: 1 + plan.seed as usize % 2, verifies: 5, requests: 500, ..plan });
}

#[test]
fn an_admin_does_things_while_the_device_is_in_use() {
    each_and(25, &[143, 432], |plan| Plan { wishes: 4, ..plan });
}

#[test]
fn an_admin_does_things_while_everything_breaks() {
    each_and(25, &[106], |plan| {
        let (primaries, crashes) = if plan.seed % 2 == 0 { (1, 2) } else { (2, 0) };
        Plan { primaries, crashes, cuts: 2, wishes: 4, ..plan }
    });
}

#[test]
fn what_a_verify_found_is_copied_by_drbds_rules_too() {
    each(10, |plan| Plan { cuts: 1, drbd: true, ..plan });
}

#[test]
fn data_that_went_apart_are_not_merged() {
    each_seed(10, |seed| split(Plan { splits: true, ..Plan::new(seed) }));
}

#[test]
fn disks_are_taken_as_equal_while_the_nodes_greet_each_other() {
    each_seed(40, |seed| equal_at_once(Plan { repeats: true, ..Plan::new(seed) }));
}

#[test]
fn each_mutation_is_found_by_its_check() {
    let mut missed = Vec::new();
    for (mutation, check, plan) in mutation::all() {
        let live = if plan.splits { split } else { run };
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

#[test]
fn a_node_goes_ahead_of_a_slow_link_and_comes_back() {
    each(25, |plan| Plan { cuts: (plan.seed % 3) as u32, ahead: true, ..plan });
}
