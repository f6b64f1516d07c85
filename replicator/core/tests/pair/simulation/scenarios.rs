//! Fixed sequences of requests and faults that the random workload does not produce or observe.

use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use block::{Buf, Bufs, IoErrorKind, Request};
use replicator_core::peer::EngineAction;
use replicator_formats::wire::packet::{BarrierAck, BlockAck};
use replicator_formats::wire::{ConnectionState as Conn, DataPacket, DiskState, MetaPacket, Role, Seq};
use world::disk::{Fault, FaultEffect, FaultScope};

use super::{BLOCK, PairSimulation, SimPlan};
use crate::sim_node::CompletionCollector;

impl PairSimulation {
    fn connected(checksums: bool) -> PairSimulation {
        let mut pair = PairSimulation::new(SimPlan { checksums, ..SimPlan::new(0) });
        pair.connect_and_promote();
        pair
    }

    pub(super) fn succeeds(&mut self, request: Request) -> bool {
        self.succeeds_on(0, request)
    }

    pub(super) fn succeeds_on(&mut self, node: usize, mut request: Request) -> bool {
        let collector = Rc::<CompletionCollector>::default();
        let mut completed = Vec::new();
        request.push_frame(collector.clone(), 0);
        self.nodes[node].call(self.time.now(), |r, cx| r.submit(cx, 0, request));

        self.run_until("a request completes", |_| {
            completed.extend(collector.take());
            !completed.is_empty()
        });

        completed[0].1.result.is_ok()
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        self.succeeds(Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), false))
    }

    fn cut_link(&mut self) {
        self.is_link_down = true;
        self.drop_connection();
        self.run_until("both have noticed", |pair| pair.is_up == [false; 2]);
    }
}

#[test]
fn secondary_flushes_on_request_when_idle_and_after_losing_the_primary() {
    let triggers: [fn(&mut PairSimulation); 3] = [
        |pair| assert!(pair.succeeds(Request::flush())),
        |pair| pair.run_until_idle("the epoch times out"),
        |pair| {
            pair.cut_link();
            pair.run_until("the secondary is idle", |pair| pair.nodes[1].resource.is_idle());
        },
    ];
    for trigger in triggers {
        let mut pair = PairSimulation::connected(false);
        assert!((0..10).all(|block| pair.write(block * BLOCK, &[1; 512])));
        assert_eq!(pair.nodes[1].disk.unflushed_blocks(), 10);

        trigger(&mut pair);
        assert_eq!(pair.nodes[1].disk.unflushed_blocks(), 0);
    }
}

#[test]
fn partial_write_to_a_corrupt_block_fails_alone_and_repairs_it_during_a_resync() {
    let mut pair = PairSimulation::connected(true);
    assert!(pair.write(BLOCK, &[1; 4096]));

    pair.cut_link();
    pair.nodes[0].overwrite(BLOCK, &[0xee; 4096]);
    assert!(!pair.write(BLOCK, &[2; 512]) && !pair.write(0, &[2; 4608]));

    pair.is_link_down = false;
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
    assert!(pair.write(BLOCK, &[3; 512]));

    pair.run_until_idle("the resync ends");
    assert!(pair.nodes.iter().all(|node| node.read(BLOCK, BLOCK) == [&[3; 512][..], &[1; 3584]].concat()));
}

/// Runs a resync until it has to replace a verified block with one that is in doubt.
fn resync_block_in_doubt() -> (PairSimulation, checksums::ArchiveRequest) {
    let mut pair = PairSimulation::connected(true);
    assert!(
        pair.write(BLOCK, &[1; 8192]) && pair.succeeds(Request::flush()) && pair.nodes[0].settle_block(BLOCK)
    );

    pair.cut_link();
    assert!(pair.write(0, &[[2; 4096], [1; 4096]].concat()));

    pair.nodes[0].overwrite(BLOCK, &[0xee; 4096]);
    pair.crash(0);

    let unreadable = Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium));
    pair.nodes[1].disk.inject(unreadable.within(2 * BLOCK..3 * BLOCK));
    pair.is_link_down = false;

    let requests = Arc::new(Mutex::new(Vec::new()));
    let queue = Arc::clone(&requests);
    pair.nodes[1]
        .checksums
        .as_ref()
        .unwrap()
        .device
        .set_archive(Arc::new(move |request| lock(&queue).push(request)));

    pair.run_until("the block is to be saved", |_| !lock(&requests).is_empty());
    let request = lock(&requests).remove(0);
    assert_eq!(request.blocks, [(1, vec![1; 4096])]);
    (pair, request)
}

#[test]
fn resync_replaces_a_verified_block_only_after_saving_it() {
    let (mut pair, request) = resync_block_in_doubt();
    request.confirm();
    pair.run_until_idle("the resync ends");
    assert_eq!(pair.nodes[1].read(BLOCK, BLOCK), [0xee; 4096]);

    let (mut pair, request) = resync_block_in_doubt();
    // The detach is not a false alarm.
    pair.plan.disk_errors = 1;
    pair.plan.checksums = false;
    drop(request);
    pair.run_until("the disk is detached", |pair| pair.state(1).disk == DiskState::Diskless);
    assert_eq!(pair.nodes[1].read(BLOCK, BLOCK), [1; 4096]);
}

#[test]
fn flush_covers_the_writes_of_the_other_primary_on_both_disks() {
    for drbd in [false, true] {
        let mut pair = PairSimulation::new(SimPlan { primaries: 2, drbd, ..SimPlan::new(0) });
        pair.connect_and_promote();
        assert!(pair.write(BLOCK, &[1; 512]));

        pair.run_until_idle("the epoch ends");
        assert_eq!(pair.nodes[0].disk.unflushed_blocks(), 1);
        assert!(pair.succeeds_on(1, Request::flush()));
        assert!(pair.nodes.iter().all(|node| node.disk.unflushed_blocks() == 0));
    }
}

#[test]
fn primary_outlives_a_failure_of_the_only_disk_only_if_its_writes_were_flushed() {
    for (is_flushed, role) in [(true, Role::Primary), (false, Role::Secondary)] {
        let mut pair = PairSimulation::connected(false);
        pair.plan.disk_errors = 1;
        pair.is_primary = [false; 2];
        pair.cut_link();
        assert!(pair.write(BLOCK, &[1; 512]) && (!is_flushed || pair.succeeds(Request::flush())));

        pair.nodes[0]
            .disk
            .inject(Fault::whole_device(FaultScope::Flushes, FaultEffect::Fail(IoErrorKind::Medium)));
        assert_eq!(pair.succeeds(Request::flush()), is_flushed);

        pair.is_link_down = false;
        pair.run_until_idle("the disk is back");
        assert_eq!((pair.state(0).role, pair.state(0).disk), (role, DiskState::UpToDate));
    }
}

#[test]
fn primary_does_not_continue_on_older_data_after_a_forced_detach() {
    let mut pair = PairSimulation::connected(false);
    pair.plan.disk_errors = 1;
    pair.is_primary = [false; 2];
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
    pair.run_until("the disk is detached", |pair| pair.state(0).disk == DiskState::Diskless);
    assert!(!pair.nodes[0].resource.can_connect());

    let earlier_attempt = super::connection_parameters(true, pair.plan);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.connected(cx, earlier_attempt));
    assert!(!pair.nodes[0].resource.is_connected());

    crate::sim_node::create(&pair.nodes[0].disk);
    pair.run_until("a new disk is attached", |pair| pair.state(0).disk == DiskState::Inconsistent);
    assert_eq!(pair.state(0).role, Role::Secondary);
}

#[test]
fn source_that_crashes_before_the_end_of_its_resync_writes_in_a_new_generation() {
    let mut pair = PairSimulation::connected(false);
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.is_link_down = false;
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
    pair.run_until("the target has finished", |pair| pair.state(1).disk == DiskState::UpToDate);
    pair.is_link_down = true;
    pair.crash(0);
    pair.run_until("the source restarts", |pair| !pair.is_powered_off[0]);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    assert!(pair.write(BLOCK, &[2; 512]));

    let [source, target] = pair.nodes.each_ref().map(|node| node.resource.uuids(0).unwrap().current);
    assert!(!source.is_same(target));
}

#[test]
fn diskless_promotion_on_older_data_needs_force() {
    let mut pair = PairSimulation::connected(false);
    pair.plan.disk_errors = 1;
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.nodes[0].call(pair.time.now(), |r, cx| {
        r.demote(cx, 0);
        r.detach(cx, 0, true);
    });

    pair.run_until("the disk is detached", |pair| pair.state(0).disk == DiskState::Diskless);

    // Cancel the reattachment.
    pair.incarnations[0] += 1;
    pair.is_link_down = false;
    pair.run_until_idle("both are connected");

    for (forced, role) in [(false, Role::Secondary), (true, Role::Primary)] {
        pair.nodes[0].call(pair.time.now(), |r, cx| r.promote(cx, 0, forced));
        pair.run_until_idle("the promotion ends");
        assert_eq!(pair.state(0).role, role);
    }
}

#[test]
fn stale_disk_does_not_become_up_to_date_beside_a_peer_that_detached_the_newer_one() {
    // This plan has fencing.
    let mut pair = PairSimulation::new(SimPlan { admin_actions: 1, disk_errors: 1, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.nodes[0].call(pair.time.now(), |r, cx| {
        r.demote(cx, 0);
        r.detach(cx, 0, true);
    });
    pair.run_until("the disk is detached", |pair| pair.state(0).disk == DiskState::Diskless);

    assert!(pair.nodes[0].call(pair.time.now(), |r, _| r.lacks_only_copy()));

    pair.is_link_down = false;
    pair.run_until("the nodes connect", |pair| pair.state(1).connection >= Conn::Connected);
    assert!(pair.state(0).disk > DiskState::Failed, "they connected without the newer disk");
}

#[test]
fn target_is_outdated_if_a_secondary_source_could_be_promoted_without_fencing_it() {
    // This plan has fencing.
    let mut pair = PairSimulation::new(SimPlan { admin_actions: 1, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.is_link_down = false;
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
    pair.run_until("the target has finished", |pair| pair.state(1).disk == DiskState::UpToDate);
    assert_eq!(pair.state(1).peer, Role::Secondary);

    pair.cut_link();
    assert_eq!(pair.state(1).disk, DiskState::Outdated);
}

#[test]
fn diskless_flush_fails_if_drbd_rejects_the_empty_write_and_acknowledges_the_barrier() {
    for is_rejected in [false, true] {
        let mut pair = PairSimulation::new(SimPlan { drbd: true, disk_errors: 1, ..SimPlan::new(0) });
        pair.connect_and_promote();
        pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
        pair.run_until("the disk is detached", |pair| pair.state(1).peer_disk == DiskState::Diskless);

        let now = pair.time.now();
        let node = &mut pair.nodes[0];
        node.call(now, |r, cx| r.submit(cx, 0, Request::flush()));

        for action in node.drain() {
            let reply = match action {
                EngineAction::Data { packet: DataPacket::Data(head), .. } if is_rejected => {
                    MetaPacket::NegAck(BlockAck { extent: head.extent, id: head.id, seq: Seq(10) })
                }
                EngineAction::Data { packet: DataPacket::Barrier(barrier), .. } => {
                    MetaPacket::BarrierAck(BarrierAck { barrier, writes: 1 })
                }
                _ => continue,
            };
            node.call(now, |r, cx| r.handle_meta_packet(cx, 0, &reply));
        }

        let actions = node.drain();
        assert!(
            matches!(&actions[..], [EngineAction::Finish { result, .. }] if result.is_err() == is_rejected),
            "{actions:?}"
        );
    }
}

/// Returns a pair whose source has gone Ahead, while the target's report of a finished resync is in flight for `delay`.
fn ahead_after_the_target_has_finished(delay: Duration) -> PairSimulation {
    let mut pair = PairSimulation::new(SimPlan { ahead: true, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.cut_link();
    assert!(pair.write(BLOCK, &[1; 512]));

    pair.is_link_down = false;
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
    pair.lags[0] = [Duration::from_millis(50), delay];
    pair.run_until("the target has finished", |pair| pair.state(1).disk == DiskState::UpToDate);

    for value in 0..8 {
        assert!(pair.write(8 * BLOCK, &[value; 8192]));
    }

    assert_eq!(pair.state(0).connection, Conn::Ahead);
    pair.lags = Default::default();
    pair
}

#[test]
fn late_report_of_an_earlier_resync_does_not_stall_the_next() {
    let mut pair = ahead_after_the_target_has_finished(Duration::from_secs(3));
    pair.run_until("the target disconnects", |pair| pair.refused.pop().is_some());
    pair.run_until("both are in sync", |pair| pair.is_in_sync());
    assert_eq!(pair.nodes[1].read(8 * BLOCK, 8192), [7; 8192]);
}

#[test]
fn source_that_is_ahead_of_a_finished_target_continues_in_a_new_generation() {
    let faults: [fn(&mut PairSimulation); 2] = [PairSimulation::cut_link, |pair| {
        pair.plan.disk_errors = 1;
        pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
        pair.run_until("the source has noticed", |pair| pair.state(0).peer_disk < DiskState::Inconsistent);
    }];
    for fault in faults {
        let mut pair = ahead_after_the_target_has_finished(Duration::from_millis(50));
        let target = pair.nodes[1].resource.uuids(0).unwrap().current;
        fault(&mut pair);
        assert!(pair.write(BLOCK, &[2; 512]));
        assert!(!pair.nodes[0].resource.uuids(0).unwrap().current.is_same(target));
    }
}

#[test]
fn skipping_the_initial_sync_does_not_declare_a_diskless_peer_up_to_date() {
    let mut pair = PairSimulation::new(SimPlan::new(0));
    pair.run_until_idle("both are connected");
    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
    pair.run_until("the disk is detached", |pair| pair.state(0).peer_disk == DiskState::Diskless);
    pair.run_admin_action(0, replicator_core::peer::AdminAction::SkipInitialSync);
    assert_eq!(pair.state(0).peer_disk, DiskState::Diskless);

    pair.run_until_idle("the disk is back");
    pair.check_disks_identical();
}

/// Returns a connected pair with fencing, whose primary is node 0.
fn with_fencing() -> PairSimulation {
    let mut pair = PairSimulation::new(SimPlan { admin_actions: 1, disk_errors: 1, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair
}

#[test]
fn secondary_with_a_split_brain_is_outdated_and_can_still_be_chosen() {
    for loser in 0..2 {
        let mut pair = with_fencing();
        pair.cut_link();

        // The administrator forces one node after the other.
        for node in 0..2 {
            pair.nodes[node].call(pair.time.now(), |r, cx| {
                r.mark_peer_fenced(cx);
                r.promote(cx, 0, true);
            });
            pair.run_until("the promotion", |pair| pair.state(node).role == Role::Primary);

            let data = Bufs::from_iter([Buf::copy_of(&[1 + node as u8; 512])]);
            assert!(pair.succeeds_on(node, Request::write(0, data, true)));
            pair.nodes[node].call(pair.time.now(), |r, cx| r.demote(cx, 0));
        }

        pair.is_link_down = false;
        pair.run_until("the refusal", |pair| !pair.refused.is_empty() && pair.is_up == [false; 2]);
        assert!((0..2).any(|node| pair.state(node).disk == DiskState::Outdated));

        pair.refused.clear();
        pair.discard_my_data = Some(loser);
        pair.run_until("the resync", |pair| pair.is_in_sync());
        assert_eq!(pair.nodes[loser].read(0, 512), [2 - loser as u8; 512]);
    }
}

#[test]
fn disk_that_fails_in_a_failover_returns_up_to_date() {
    let mut pair = with_fencing();
    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until_idle("both are secondary");
    pair.cut_link();

    pair.nodes[1].disk.inject(Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Medium)));
    pair.nodes[1].call(pair.time.now(), |r, cx| r.mark_peer_fenced(cx));
    pair.run_until("the disk has failed", |pair| pair.state(1).disk == DiskState::Diskless);

    pair.run_until("the disk is back", |pair| pair.state(1).disk > DiskState::Negotiating);
    assert_eq!((pair.state(1).disk, pair.state(1).peer_disk), (DiskState::UpToDate, DiskState::Outdated));
}
