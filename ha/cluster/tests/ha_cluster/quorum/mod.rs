//! Tests of the quorum disk state machine: its rules, and its behavior under disk faults.
#![allow(clippy::unwrap_used)]

mod world;

use std::time::Duration;

use ::world::{RandomExt, each_seed};
use base::{Entropy, Incarnation, Mono, NodeId};
use ha_cluster::quorum::disk::{LocalPartition, Qdisk};
use ha_conf::qdisk::{Layout, SlotState, StatusBlock};

use self::world::World;

const LONG_WAIT: Duration = Duration::from_secs(30);

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Starts all nodes and waits until node 1 is the master.
fn start_cluster(nodes: u32, seed: u64) -> World {
    let mut w = World::new(nodes, seed);
    for id in 1..=nodes {
        w.start(id);
    }

    w.wait_for_master(1);
    w.run(seconds(5));
    w
}

#[test]
fn lowest_node_becomes_master_and_is_replaced_on_failure() {
    let mut w = start_cluster(3, 1);
    assert!(
        w.has_logged(1, "Assuming master role") && w.has_logged(2, "Node 1 is the master"),
        "{:#?}",
        w.logs()
    );
    let status = w.hosts[&2].disk.as_ref().unwrap().status(w.cx(2));
    assert_eq!((status.online, status.master, status.nodes.len()), (true, Some(NodeId(1)), 3), "{status:?}");

    w.crash(1);
    let took = w.wait_for_master(2);
    // Allow for `tko` plus half an interval, for clock drift, and for one interval each for the bid and its votes.
    assert!((3500..9000).contains(&took), "{took} ms");
    w.run(seconds(8));
    assert!(
        w.has_logged(2, "Writing eviction notice for node 1") && w.has_logged(3, "Node 1 evicted"),
        "{:#?}",
        w.logs()
    );
    assert_eq!(w.hosts[&2].killed, [NodeId(1)]);

    // Node 1 returns, but does not become the master again.
    w.start(1);
    w.run(seconds(10));
    assert_eq!(w.holders(), [2]);
    assert!(w.has_logged(2, "Node 1 is UP"));
    // A master that shuts down announces it, so the others do not wait for its lease to expire.
    w.with_qdisk(2, Qdisk::shut_down);
    let took = w.wait_for_master(1);
    assert!(took < 5000, "{took} ms");
    assert!(w.hosts[&2].ended && w.has_logged(3, "Node 2 shutdown"), "{:#?}", w.logs());
}

#[test]
fn fenced_master_is_replaced_without_waiting_for_its_lease() {
    let mut w = start_cluster(3, 2);
    w.crash(1);

    for id in [2, 3] {
        w.with_qdisk(id, |d, cx| d.fenced(cx, NodeId(1), Some(Incarnation(1))));
    }

    let took = w.wait_for_master(2);
    assert!(took < 4500, "{took} ms: the new master must not wait for the lease");
}

/// A node that is fenced by storage may keep running and keep writing to the quorum disk.
#[test]
fn fenced_master_that_still_writes_is_replaced_only_after_release() {
    let mut w = start_cluster(3, 8);
    for id in [2, 3] {
        w.with_qdisk(id, |d, cx| d.fenced(cx, NodeId(1), Some(Incarnation(1))));
    }

    w.run(seconds(20));
    assert_eq!(w.holders(), [1]);

    // Node 1 learns that it was fenced, and has no use for the votes until it rejoins.
    w.with_qdisk(1, |d, cx| d.set_partition(cx, LocalPartition::default()));
    w.wait_for_master(2);
    w.run(seconds(20));
    assert_eq!(w.holders(), [2]);
}

/// Nodes may have been started with different timeouts.
#[test]
fn new_master_waits_for_the_previous_masters_handover_time() {
    let mut w = start_cluster(3, 9);
    let partition = LocalPartition { handover: seconds(9), ..w.hosts[&1].partition.clone() };
    w.with_qdisk(1, |d, cx| d.set_partition(cx, partition));
    w.run(seconds(3));
    w.with_qdisk(1, Qdisk::shut_down);

    let took = w.wait_for_master(2);
    assert!((9000..12_000).contains(&took), "{took} ms");

    w.with_qdisk(2, Qdisk::shut_down);
    let took = w.wait_for_master(3);
    assert!(took < 5000, "{took} ms: an earlier master's handover time must no longer apply");
}

#[test]
fn master_that_cannot_write_steps_down_and_logs_why() {
    let mut w = start_cluster(2, 3);
    w.host(1).is_disk_unreachable = true;
    w.wait_for_master(2);

    let reasons = &w.hosts[&1].release_reasons;
    assert!(
        reasons.len() == 1 && reasons[0].contains("no write to the quorum disk succeeded for 4.5s"),
        "{reasons:?}"
    );

    w.host(1).is_disk_unreachable = false;
    w.run(LONG_WAIT);
    assert_eq!(w.holders(), [2]);
}

#[test]
fn master_steps_down_on_low_score_or_if_it_cannot_use_the_votes() {
    let mut w = start_cluster(4, 4);
    w.with_qdisk(1, |d, cx| d.set_heuristic_score(cx, 0));
    assert_eq!(w.holders(), [0; 0]);

    w.wait_for_master(2);
    let reason = &w.hosts[&1].release_reasons[0];
    assert_eq!(reason, "Score insufficient for master operation (0/1; required=1); downgrading");

    w.run(seconds(5));

    // Node 2 is alone, while nodes 1, 3 and 4 would be quorate with the disk.
    w.with_qdisk(1, |d, cx| d.set_heuristic_score(cx, 1));
    w.with_qdisk(2, |d, cx| d.set_partition(cx, LocalPartition::default()));
    w.wait_for_master(1);

    // If no partition can use the disk's votes, the master stays the same.
    for id in [1, 3, 4] {
        w.with_qdisk(id, |d, cx| d.set_partition(cx, LocalPartition::default()));
    }

    w.run(LONG_WAIT);
    assert_eq!(w.holders(), [1]);
}

#[test]
fn paused_master_detects_lease_expiry_before_acting() {
    let mut w = start_cluster(2, 5);
    w.host(1).paused_until = w.now() + seconds(60);
    w.wait_for_master(2);
    w.run(seconds(60));
    assert_eq!((w.holders(), w.hosts[&1].release_reasons.len()), (vec![2], 1));
}

#[test]
fn stale_foreign_and_torn_slots_are_not_heartbeats() {
    let mut w = start_cluster(2, 6);
    let layout = Layout::new(512).unwrap();
    let at = layout.slot(NodeId(1)).unwrap() as usize;
    let old = w.bytes[at..at + 4096].to_vec();

    w.run(seconds(3));
    w.crash(1);

    let began = w.now();
    let mut round = 0;

    while w.holders() != [2] {
        round += 1;
        match round % 3 {
            0 => w.bytes[at..at + 4096].copy_from_slice(&old),
            1 => w.bytes[at + 40] ^= 0xff,
            _ => {
                let other = StatusBlock::unused(NodeId(2), 9_000_000 + round);
                let other = StatusBlock { state: SlotState::Master, writes: round, ..other };
                w.bytes[at..at + 512].copy_from_slice(&other.encode(layout));
            }
        }

        w.run(Duration::from_millis(300));
        assert!(w.now() < began + seconds(15), "{:#?}", w.logs());
    }
}

/// Under any faults of the disk, the nodes and their clocks, at most one node holds the disk's votes. That node knows the state that
/// earlier holders persisted. After the faults end, a master is elected again.
#[test]
fn quorum_disk_never_has_two_holders() {
    let mut masters = 0;
    each_seed(40, |seed| {
        let mut w = World::new(4, seed);
        w.faults = true;

        for id in 1..=4 {
            w.start(id);
        }

        for _ in 0..150 {
            let id = 1 + w.random.below(4) as u32;
            match w.random.below(14) {
                0 => {
                    let incarnation = Incarnation(w.crash(id));
                    for other in (1..=4).filter(|o| *o != id) {
                        w.with_qdisk(other, |d, cx| d.fenced(cx, NodeId(id), Some(incarnation)));
                    }
                }
                1 | 2 => w.start(id),
                3 => w.host(id).paused_until = w.now() + w.random.time(Duration::ZERO, seconds(12)),
                4 => w.host(id).is_disk_unreachable = true,
                5..8 => {
                    for host in w.hosts.values_mut() {
                        host.is_disk_unreachable = false;
                    }
                }
                8 => {
                    let partition =
                        LocalPartition { enough: w.random.below(4) > 0, ..w.hosts[&id].partition.clone() };
                    w.with_qdisk(id, |d, cx| d.set_partition(cx, partition));
                }
                _ => {}
            }

            for id in w.holders() {
                masters += 1;
                w.last_submitted += 1;
                let number = w.last_submitted;
                w.with_qdisk(id, |d, cx| d.store_record(cx, number, number.to_le_bytes().to_vec()));
            }

            let time = w.random.time(Duration::ZERO, seconds(2));
            w.run(time);
        }

        w.faults = false;
        for id in 1..=4 {
            (w.host(id).paused_until, w.host(id).is_disk_unreachable) = (Mono::ZERO, false);
            w.start(id);
        }

        w.run(LONG_WAIT);
        assert_eq!(w.holders().len(), 1, "{:#?}", w.logs());
    });
    assert!(masters > 1000, "a master existed only {masters} times");
}
