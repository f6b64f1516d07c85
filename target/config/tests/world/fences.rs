//! Fences nodes of another cluster through the target of whichever member serves the LUN. Meanwhile, members crash and the LUN moves.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base::Entropy;
use target_config::admission::FencedNode;
use target_config::cluster::{FenceChange, LedgerError, LedgerEvent};
use world::{catch_panic, each_seed};

use crate::simulation::{Mutation, Simulation};

const FOREIGN: &str = "iqn.2004-10.com.example:web1";

fn fenced_node(node: u32, epoch: u64) -> FencedNode {
    FencedNode {
        cluster: "web".into(),
        node,
        last: vec![(1, epoch)],
        any_start: None,
        initiators: vec![FOREIGN.into()],
    }
}

fn entry(world: &Simulation, member: usize, node: u32) -> Option<FencedNode> {
    let entries = &world.nodes[member].fences.as_ref()?.entries;
    entries.iter().find(|entry| entry.closed.node == node).map(|entry| entry.closed.clone())
}

/// Returns the number of fences that were confirmed.
fn run(seed: u64, mutation: Option<Mutation>) -> usize {
    let members = 2 + (seed % 3) as usize;
    let mut world = Simulation::new(seed, members, mutation);

    // The latest epoch of each fenced node, and the number of confirmations.
    let confirmed = Arc::new(Mutex::new((BTreeMap::<u32, u64>::new(), 0)));
    for step in 0..8000 {
        let member = world.random.below(members as u64) as usize;
        match world.random.below(2000) {
            0 | 1 => world.crash(member),
            2 => world.evict(member),
            3 => world.power_cut(),
            4 => world.leave(member),
            5..8 => world.close(member),
            10..30 => world.fence(member),
            30..60 => world.start(member),
            60..200 => world.open(member, "u", seed % 2 == 1),
            200..230 if world.nodes[member].daemon.is_some() => {
                let node = world.random.below(3) as u32;
                let confirmed = Arc::clone(&confirmed);
                let on_result = move |result: Result<(), LedgerError>| {
                    let (epochs, count) = &mut *confirmed.lock().unwrap();
                    if result.is_ok() {
                        epochs.entry(node).and_modify(|epoch| *epoch = step.max(*epoch)).or_insert(step);
                        *count += 1;
                    }
                };

                world.post(
                    member,
                    LedgerEvent::Fence(
                        FenceChange::Close(fenced_node(node, step)),
                        Some(Box::new(on_result)),
                    ),
                );
            }
            _ => {}
        }

        for _ in 0..members {
            world.random_step();
        }

        for server in (0..members).filter(|&member| world.serves(member)) {
            for (&node, &epoch) in &confirmed.lock().unwrap().0 {
                let refuses = entry(&world, server, node).is_some_and(|closed| closed.last[0].1 >= epoch);
                assert!(
                    refuses,
                    "member {server} serves the LUN and admits node {node}, fenced at step {epoch}"
                );
            }
        }
    }

    confirmed.lock().unwrap().1
}

#[test]
fn every_server_refuses_every_confirmed_fence() {
    let mut seeds = 0;
    let mut confirmed = 0;
    each_seed(60, |seed| (seeds, confirmed) = (seeds + 1, confirmed + run(seed, None)));
    assert!(seeds < 30 || confirmed > 10 * seeds, "only {confirmed} fences were confirmed");
}

#[test]
fn fences_that_are_not_stored_or_not_shared_are_detected() {
    for mutation in [Mutation::FencesLostAtRestart, Mutation::FencesStayOnOneNode] {
        let fails =
            |seed: u64| catch_panic(|| run(seed, Some(mutation))).is_err_and(|e| e.contains("admits node"));
        assert!((0..100).any(fails), "{mutation:?} is not detected");
    }
}

#[test]
fn fence_is_not_confirmed_before_another_members_pool_has_stored_it() {
    let mut world = Simulation::new(1, 2, None);
    for member in 0..2 {
        world.start(member);
    }
    world.run_until_idle();

    let (sender, results) = std::sync::mpsc::channel();
    let on_result = Box::new(move |result| sender.send(result).unwrap());
    world.daemon(1).hung_pool = Some(Vec::new());
    world.post(0, LedgerEvent::Fence(FenceChange::Close(fenced_node(7, 5)), Some(on_result)));
    world.run_until_idle();

    assert_eq!(entry(&world, 1, 7), Some(fenced_node(7, 5)));
    assert!(results.try_recv().is_err());

    for id in world.daemon(1).hung_pool.take().unwrap() {
        world.post(1, LedgerEvent::StoredInPools(id));
    }
    world.run_until_idle();

    assert!(matches!(results.try_recv(), Ok(Ok(()))));
}

#[test]
fn unfence_reaches_a_member_that_was_down() {
    let mut world = Simulation::new(1, 2, None);
    for member in 0..2 {
        world.start(member);
    }

    world.run_until_idle();
    world.post(0, LedgerEvent::Fence(FenceChange::Close(fenced_node(7, 5)), None));
    world.run_until_idle();
    world.crash(0);
    world.fence(0);
    world.post(1, LedgerEvent::Fence(FenceChange::Open("web/7/2/6".parse().unwrap()), None));
    world.run_until_idle();
    world.start(0);
    world.run_until_idle();

    let expected = FencedNode { initiators: Vec::new(), ..fenced_node(7, 5) };
    assert_eq!([entry(&world, 0, 7), entry(&world, 1, 7)], [Some(expected.clone()), Some(expected)]);
}

#[test]
fn fences_of_the_previous_release_reach_the_other_members() {
    let mut world = Simulation::new(1, 2, None);
    for member in 0..2 {
        world.start(member);
    }

    world.post(0, LedgerEvent::TargetStarted(vec![fenced_node(7, 5)]));
    world.post(1, LedgerEvent::TargetStarted(vec![fenced_node(7, 9), fenced_node(8, 1)]));
    world.run_until_idle();

    for member in 0..2 {
        assert_eq!(
            [entry(&world, member, 7), entry(&world, member, 8)],
            [Some(fenced_node(7, 9)), Some(fenced_node(8, 1))]
        );
    }
}

#[test]
fn starting_target_shares_only_fences_that_follow_the_last_rejoin() {
    let mut world = Simulation::new(1, 2, None);
    for member in 0..2 {
        world.start(member);
    }

    world.run_until_idle();
    world.post(0, LedgerEvent::Fence(FenceChange::Close(fenced_node(7, 5)), None));
    world.post(0, LedgerEvent::Fence(FenceChange::Open("web/7/1/6".parse().unwrap()), None));
    world.run_until_idle();

    for (epoch, initiators) in [(5, Vec::new()), (6, vec![FOREIGN.to_owned()])] {
        world.post(0, LedgerEvent::TargetStarted(vec![fenced_node(7, epoch)]));
        world.run_until_idle();
        assert_eq!(entry(&world, 1, 7), Some(FencedNode { initiators, ..fenced_node(7, epoch) }));
    }
}
