//! Packets that overtake each other, because the data socket and the meta socket have different delays.

use std::time::Duration;

use block::{Buf, Bufs, IoErrorKind, Request};
use replicator_core::peer::{AdminAction, DisconnectReason, EngineAction, VolumeConfig};
use replicator_formats::wire::packet::{BlockAck, QueueLimits, Sizes, SizesFlags};
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{
    BlockId, ConnectionState as Conn, DataPacket, DiskState, Extent, MetaPacket, ReplicaState, Role, Sector,
    Seq, StateChange,
};
use world::disk::{Fault, FaultEffect, FaultScope};

use super::{BLOCK, PairSimulation, SimEvent, SimPacket, SimPlan};

const LAG: Duration = Duration::from_millis(200);
/// A seed for which the nodes use protocol version 95.
const DRBD_8_3_SEED: u64 = 3;

impl PairSimulation {
    /// Returns a connected pair whose plan accepts refused requests.
    fn with_refusals(seed: u64) -> PairSimulation {
        let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, ..SimPlan::new(seed) });
        pair.connect_and_promote();
        pair.is_primary = [false; 2];
        pair
    }

    /// Lets node 0, which resolves conflicts, grant the request that node 1 has just made. The reply stays in flight.
    fn delay_grant(&mut self) {
        self.lags[1][0] = LAG;
        self.run_until("the reply is sent", |pair| !pair.sockets[1][0].is_empty());
    }

    /// If node 0 has sent a request, grants it in place of node 1, as earlier releases do while their own request is unanswered.
    fn grant_like_earlier_release(&mut self) {
        if self.nodes[0].resource.awaits_consent(0) {
            let is_request =
                |packet: &SimPacket| matches!(packet, SimPacket::Data(DataPacket::StateChgReq(_), _));
            self.run_until("the request is sent", |pair| pair.sockets[1][1].iter().any(is_request));
            self.sockets[1][1].retain(|packet| !is_request(packet));
            self.send(0, SimPacket::Meta(MetaPacket::StateChgReply(StateChangeReply::GRANTED)));
        }
    }

    fn fail_next_write(&mut self, node: usize) {
        let fault = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
        self.nodes[node].disk.inject(fault.within(0..BLOCK).times(1));
    }

    fn device_bytes(&self) -> u64 {
        self.nodes[0].resource.geometry(0).unwrap().size_bytes
    }

    fn limit_size(&mut self, node: usize, bytes: u64) {
        self.nodes[node].resource.configure(VolumeConfig { size_sectors: bytes / 512, ..self.config });
        self.nodes[node].call(self.time.now(), |r, cx| r.resize(cx, 0, 0, false));
    }

    /// Grows both disks, but not the device. Returns the device's size.
    fn grow_disks_only(&mut self) -> u64 {
        let size = self.device_bytes();
        for node in 0..2 {
            self.limit_size(node, size);
        }

        self.grow(0);
        self.run_until_idle("both disks have grown");
        assert_eq!(self.device_bytes(), size);
        size
    }

    /// Returns a connected pair that uses protocol A and DRBD's rules.
    fn asynchronous_with_drbd(seed: u64) -> PairSimulation {
        let mut pair =
            PairSimulation::new(SimPlan { disk_errors: 1, ahead: true, drbd: true, ..SimPlan::new(seed) });
        pair.connect_and_promote();
        pair.is_primary = [false; 2];
        pair
    }

    /// Lets node 1 resync node 0, and stops while the acknowledgements are in flight. They follow `pings` unrelated pings.
    fn resync_from_peer(&mut self, pings: usize) {
        // The simulation reattaches the disk, and the write's extent is resynced.
        assert!(self.write(0, &[9; 512]));
        self.nodes[0].call(self.time.now(), |r, cx| r.detach(cx, 0, true));
        self.run_until("the resync is about to end", |pair| {
            pair.state(0).connection == Conn::SyncTarget && pair.nodes[0].resource.out_of_sync(0) <= Some(200)
        });
        self.lags[1][0] = 10 * LAG;

        for _ in 0..pings {
            self.nodes[0].resource.ping();
        }

        self.run_until("the pings are sent", |pair| pair.pings_to_peer() == pings);
        self.lags[1][0] = 20 * LAG;
        self.run_until("the target has finished", |pair| pair.state(0).disk == DiskState::UpToDate);
    }

    fn pings_to_peer(&self) -> usize {
        self.sockets[1][0].iter().filter(|packet| matches!(packet, SimPacket::Meta(MetaPacket::Ping))).count()
    }

    /// Returns a pair whose primary has just finished a resync as the target. The source does not know that yet.
    fn after_primary_has_resynced(seed: u64) -> PairSimulation {
        let mut pair = PairSimulation::with_refusals(seed);
        pair.lags[1][0] = LAG;
        pair.run_admin_action(0, AdminAction::Invalidate);
        pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
        pair.run_until("the target has finished", |pair| pair.state(0).disk == DiskState::UpToDate);
        pair
    }
}

#[test]
fn promotion_that_overtakes_a_granted_promotion_is_refused() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until_idle("both are secondary");
    pair.nodes[1].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    pair.delay_grant();
    pair.run_admin_action(1, AdminAction::PauseSync(true));
    pair.run_until("the old role is reported", |pair| pair.state(0).paused_by_peer);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    pair.grant_like_earlier_release();
    pair.run_until_idle("both requests are answered");
    assert_eq!([0, 1].map(|node| pair.state(node).role), [Role::Secondary, Role::Primary]);
}

#[test]
fn promotion_from_an_earlier_release_that_overtakes_its_grant_is_refused() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until_idle("both are secondary");
    pair.nodes[1].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    pair.delay_grant();

    let promotion = StateChange { role: Some(Role::Primary), ..StateChange::default() };
    pair.send(1, SimPacket::Data(DataPacket::StateChgReq(promotion), Vec::new()));
    pair.run_until("the request is answered", |pair| !pair.sockets[0][0].is_empty());
    assert!(matches!(
        pair.sockets[0][0][0],
        SimPacket::Meta(MetaPacket::StateChgReply(StateChangeReply::TWO_PRIMARIES))
    ));
}

#[test]
fn invalidate_that_overtakes_a_granted_detach_is_refused() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, false));
    pair.delay_grant();
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.grant_like_earlier_release();

    pair.run_until("both requests are answered", |pair| {
        assert_eq!(pair.state(0).disk, DiskState::UpToDate);
        pair.is_quiescent()
    });
}

#[test]
fn write_that_fails_on_the_source_at_the_end_of_a_resync_leaves_no_difference() {
    for (seed, reply_lags) in (0..6).zip([[0, 0], [4, 0], [0, 4]].into_iter().cycle()) {
        let mut pair = PairSimulation::after_primary_has_resynced(seed);
        pair.lags[0] = reply_lags.map(|factor| LAG * factor);
        pair.fail_next_write(1);

        let is_acknowledged = pair.write(0, &[1; 512]);
        pair.run_until_idle("both are in sync");
        assert!(pair.is_in_sync());

        let [target, source] = pair.nodes.each_ref().map(|node| node.read(0, 512));
        assert!(target == source && (!is_acknowledged || target == [1; 512]), "seed {seed}");
    }
}

#[test]
fn write_fails_if_an_earlier_release_confirms_the_resync_before_it_reports_the_error() {
    let mut pair = PairSimulation::after_primary_has_resynced(0);
    pair.fail_next_write(1);

    let confirmation =
        ReplicaState { connection: Conn::Connected, peer_disk: DiskState::UpToDate, ..pair.state(1) };
    pair.lags[0][1] = LAG / 2;
    pair.send(0, SimPacket::Data(DataPacket::State(confirmation), Vec::new()));
    pair.lags[0] = [LAG, 4 * LAG];
    assert!(!pair.write(0, &[1; 512]));
    assert!(pair.is_up[0] && pair.state(0).connection == Conn::Connected);
}

#[test]
fn write_fails_if_it_fails_on_a_drbd_source_that_has_not_noticed_the_end_of_the_resync() {
    let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, drbd: true, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair.lags[1][0] = LAG;
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
    pair.run_until("the target has finished", |pair| pair.state(0).disk == DiskState::UpToDate);
    pair.fail_next_write(1);
    assert!(!pair.write(0, &[1; 512]));
    assert_eq!(pair.state(1).disk, DiskState::UpToDate);
}

#[test]
fn write_that_fails_on_a_peer_that_has_just_started_a_resync_is_not_lost() {
    let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, primaries: 2, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];

    let size = pair.grow_disks_only();
    let write = |byte| Request::write(0, Bufs::from_iter([Buf::copy_of(&[byte; 512])]), false);
    assert!(pair.succeeds_on(1, write(2)));

    pair.run_until_idle("the epoch is acknowledged");
    pair.lags[1][1] = LAG;
    pair.limit_size(1, size + BLOCK);
    pair.run_until("node 0 grows", |pair| pair.state(0).connection != Conn::Connected);
    assert_eq!([0, 1].map(|node| pair.state(node).connection), [Conn::StartingSyncS, Conn::Connected]);

    pair.fail_next_write(0);
    let is_acknowledged = pair.succeeds_on(1, write(1));
    pair.run_until_idle("both are in sync");
    assert!(pair.nodes.iter().all(|node| node.read(0, 512) == [2; 512]));
    assert!(!is_acknowledged);
}

#[test]
fn write_succeeds_if_its_error_reply_overtakes_the_report_of_the_failed_disk() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.lags[0][1] = LAG;
    pair.fail_next_write(1);
    assert!(pair.write(0, &[1; 512]));
    assert!(pair.state(0).peer_disk <= DiskState::Failed);
}

#[test]
fn write_succeeds_if_it_fails_on_a_drbd_peer_long_after_a_resync() {
    let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, drbd: true, ..SimPlan::new(0) });
    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
    pair.run_until_idle("both are in sync");
    pair.lags[0][1] = LAG;
    pair.fail_next_write(1);
    assert!(pair.write(0, &[1; 512]));
}

#[test]
fn write_that_failed_on_the_peer_survives_a_connection_loss() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.lags[0][1] = 2 * LAG;
    pair.fail_next_write(1);
    pair.time.after(LAG, SimEvent::LinkDown);
    assert!(pair.write(0, &[1; 512]));
    assert!(pair.state(0).connection < Conn::Connected);
    assert_eq!(pair.nodes[0].read(0, 512), [1; 512]);
}

#[test]
fn asynchronous_write_fails_if_it_fails_on_the_only_up_to_date_disk() {
    for drbd in [false, true] {
        let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, ahead: true, drbd, ..SimPlan::new(0) });
        pair.connect_and_promote();
        pair.is_primary = [false; 2];
        pair.run_admin_action(0, AdminAction::PauseSync(true));
        pair.run_admin_action(0, AdminAction::Invalidate);
        pair.run_until("the resync is paused", |pair| pair.state(0).connection == Conn::PausedSyncT);
        pair.fail_next_write(1);
        assert!(!pair.write(0, &[1; 512]));
        assert!(pair.write(0, &[2; 512]));
    }
}

#[test]
fn asynchronous_flush_waits_for_the_only_up_to_date_disk() {
    for (drbd, fails_during_flush) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut pair = PairSimulation::new(SimPlan { disk_errors: 1, ahead: true, drbd, ..SimPlan::new(0) });
        pair.connect_and_promote();
        pair.is_primary = [false; 2];

        if !fails_during_flush {
            pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
            pair.run_until("the disk is detached", |pair| pair.state(1).peer_disk == DiskState::Diskless);
        }

        pair.lags[1] = [LAG; 2];
        assert!(pair.write(0, &[7; 512]));

        if fails_during_flush {
            let fault = Fault::whole_device(FaultScope::Flushes, FaultEffect::Fail(IoErrorKind::Medium));
            pair.nodes[0].disk.inject(fault.times(1));
        }

        assert!(pair.succeeds(Request::flush()));
        let mut durable = [0; 512];
        pair.nodes[1].disk.medium(0, &mut durable);
        assert!(durable == [7; 512], "DRBD peer: {drbd}, disk fails during the flush: {fails_during_flush}");
    }
}

#[test]
fn source_learns_of_a_demotion_that_overtakes_the_last_resync_acknowledgement() {
    let mut pair = PairSimulation::after_primary_has_resynced(0);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until_idle("both are in sync");
    assert_eq!(pair.state(1).peer, Role::Secondary);
}

#[test]
fn detach_of_the_source_at_the_end_of_a_resync_fails_no_write() {
    let mut pair = PairSimulation::after_primary_has_resynced(0);
    pair.run_until("the source has finished", |pair| pair.state(1).connection == Conn::Connected);
    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, false));
    pair.run_until("the request is sent", |pair| !pair.sockets[0][1].is_empty());
    pair.lags[0][1] = 4 * LAG;
    pair.run_until("the request is answered", |pair| !pair.nodes[1].resource.awaits_consent(0));
    assert!(pair.write(0, &[1; 512]));
}

#[test]
fn source_whose_disk_hangs_before_it_confirms_the_end_of_a_resync_is_detached() {
    let mut pair = PairSimulation::after_primary_has_resynced(0);
    pair.nodes[1].disk.inject(Fault::whole_device(FaultScope::All, FaultEffect::Stall));
    pair.run_until("the source has finished", |pair| pair.state(1).connection == Conn::Connected);

    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach_hung_disk(cx, 0));
    pair.run_until("the disk is given up", |pair| pair.state(0).peer_disk == DiskState::Failed);
    assert_eq!(pair.state(0).disk, DiskState::UpToDate);

    pair.nodes[1].disk.clear_all();
    assert!(pair.write(0, &[1; 512]));
    pair.run_until("both are in sync", |pair| pair.is_in_sync());
    assert_eq!(pair.nodes[1].read(0, 512), [1; 512]);
}

#[test]
fn disk_that_is_attached_beside_a_diskless_peer_gets_its_state() {
    for (returning, expected) in [(0, DiskState::UpToDate), (1, DiskState::Outdated)] {
        let mut pair = PairSimulation::with_refusals(0);

        // Node 1 misses a write. Each new incarnation cancels the simulation's own reattachment.
        for node in [1, 0] {
            pair.nodes[node].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
            pair.run_until("the disk is detached", |pair| pair.state(node).disk == DiskState::Diskless);
            pair.incarnations[node] += 1;

            if node == 1 {
                assert!(pair.write(0, &[1; 512]));
                pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
            }
            pair.run_until_idle("both know");
        }

        pair.time.after(Duration::ZERO, SimEvent::Attach(returning, pair.incarnations[returning]));
        pair.run_until("the disk has its state", |pair| pair.state(returning).disk == expected);
    }
}

#[test]
fn node_that_has_lost_the_newer_disk_does_not_let_a_restarted_peer_use_the_older_one() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
    pair.run_until("the disk is detached", |pair| pair.state(1).disk == DiskState::Diskless);
    pair.incarnations[1] += 1;

    assert!(pair.write(0, &[1; 512]) && pair.succeeds(Request::flush()));
    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until_idle("both are secondary");

    pair.nodes[0].disk.inject(Fault::whole_device(FaultScope::All, FaultEffect::Fail(IoErrorKind::Medium)));
    pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
    pair.run_until("the disk has failed", |pair| pair.state(0).disk == DiskState::Diskless);
    assert!(!pair.nodes[0].resource.can_connect());
}

#[test]
fn reads_succeed_while_a_device_grows_after_a_resync_to_its_primary() {
    for node in 0..2 {
        let mut pair = PairSimulation::with_refusals(0);
        let old_size = pair.grow_disks_only();
        pair.run_admin_action(0, AdminAction::Invalidate);
        pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
        pair.limit_size(node, old_size + BLOCK);
        pair.run_until("the device grows", |pair| pair.device_bytes() > old_size);
        assert!(pair.succeeds(Request::read(0, Bufs::from_iter([Buf::zeroed(512)]))), "resized on {node}");

        pair.run_until_idle("both are in sync");
        pair.check_disks_identical();
    }
}

#[test]
fn replies_to_earlier_pings_do_not_confirm_the_end_of_a_resync() {
    let mut pair = PairSimulation::asynchronous_with_drbd(0);
    pair.resync_from_peer(3);
    assert!(pair.pings_to_peer() >= 3);

    pair.run_until("the earlier pings are answered", |pair| {
        pair.pings_to_peer() == 1 && pair.sockets[0][0].is_empty()
    });
    pair.fail_next_write(1);
    assert!(!pair.write(0, &[1; 512]));
    assert_eq!(pair.state(1).disk, DiskState::UpToDate);
}

#[test]
fn asynchronous_flush_waits_for_a_drbd_source_that_has_not_noticed_the_end_of_the_resync() {
    let mut pair = PairSimulation::asynchronous_with_drbd(0);
    pair.resync_from_peer(0);
    pair.lags[1][1] = LAG;
    assert!(pair.write(0, &[7; 512]));
    assert!(pair.succeeds(Request::flush()));

    let mut durable = [0; 512];
    pair.nodes[1].disk.medium(0, &mut durable);
    assert!(durable == [7; 512]);
}

#[test]
fn asynchronous_write_waits_until_a_drbd_8_3_source_has_noticed_the_end_of_the_resync() {
    let mut pair = PairSimulation::asynchronous_with_drbd(DRBD_8_3_SEED);
    pair.resync_from_peer(0);
    assert!(pair.write(0, &[1; 512]));
    assert_eq!(pair.state(1).peer_disk, DiskState::UpToDate);
}

#[test]
fn asynchronous_write_fails_if_only_a_drbd_8_3_peer_is_up_to_date() {
    for is_diskless in [false, true] {
        let mut pair = PairSimulation::asynchronous_with_drbd(DRBD_8_3_SEED);
        assert!(pair.write(0, &[1; 512]) && pair.succeeds(Request::flush()));

        pair.run_admin_action(0, AdminAction::PauseSync(true));
        pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));

        if !is_diskless {
            pair.run_until("the resync is paused", |pair| pair.state(0).connection == Conn::PausedSyncT);
        }

        assert!(!pair.write(0, &[2; 512]));
        assert!(is_diskless || !pair.succeeds(Request::flush()));
        assert!(pair.succeeds(Request::read(0, Bufs::from_iter([Buf::zeroed(512)]))));
        assert!(pair.nodes.iter().all(|node| node.read(0, 512) != [2; 512]));
    }
}

#[test]
fn commands_that_would_make_an_asynchronous_primary_rely_on_a_drbd_8_3_peer_are_refused() {
    let mut pair = PairSimulation::asynchronous_with_drbd(DRBD_8_3_SEED);
    pair.run_admin_action(0, AdminAction::PauseSync(true));
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, false));
    assert!(!pair.nodes[0].resource.awaits_consent(0));

    pair.run_admin_action(1, AdminAction::InvalidatePeer);
    pair.run_until("the request is answered", |pair| !pair.nodes[1].resource.awaits_consent(0));
    assert!(pair.write(0, &[1; 512]));

    pair.nodes[0].call(pair.time.now(), |r, cx| r.demote(cx, 0));
    pair.run_until("both are secondary", |pair| pair.state(1).peer == Role::Secondary);
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.run_until("the resync is paused", |pair| pair.state(0).connection == Conn::PausedSyncT);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    assert!(!pair.nodes[0].resource.awaits_consent(0));
    assert_eq!(pair.state(0).role, Role::Secondary);
}

#[test]
fn flush_fails_if_it_fails_on_a_drbd_source_and_the_resync_ends_before_the_reply() {
    let mut pair = PairSimulation::asynchronous_with_drbd(0);
    pair.run_admin_action(0, AdminAction::Invalidate);
    pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
    pair.lags[0][0] = 10 * LAG;

    let extent = Extent::new(0, 0).unwrap();
    let empty_write = BlockId::from_u64(1 << 30);
    pair.send(0, SimPacket::Meta(MetaPacket::NegAck(BlockAck { extent, id: empty_write, seq: Seq(0) })));
    assert!(!pair.succeeds(Request::flush()));
    assert_eq!([0, 1].map(|node| pair.state(node).disk), [DiskState::UpToDate; 2]);
}

#[test]
fn flush_asks_for_its_result_if_a_drbd_source_has_not_noticed_the_end_of_the_resync() {
    let mut pair = PairSimulation::asynchronous_with_drbd(0);
    pair.resync_from_peer(0);
    pair.lags[1][1] = LAG;

    let started = pair.time.now();
    assert!(pair.succeeds(Request::flush()));
    assert!(pair.time.now() >= started + LAG, "the flush did not reach the peer");
}

#[test]
fn flush_sends_no_empty_write_to_an_old_drbd_primary() {
    let mut pair = PairSimulation::new(SimPlan {
        disk_errors: 1,
        primaries: 2,
        drbd: true,
        ..SimPlan::new(DRBD_8_3_SEED)
    });

    pair.connect_and_promote();
    pair.is_primary = [false; 2];
    pair.lags[1][1] = LAG;

    let started = pair.time.now();
    assert!(pair.succeeds(Request::flush()));
    assert!(pair.time.now() < started + LAG && pair.sockets[1][1].is_empty());

    pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
    assert!(!pair.succeeds(Request::flush()));
}

#[test]
fn diskless_flush_fails_until_an_old_drbd_peer_has_received_a_write_on_this_connection() {
    for has_written in [false, true] {
        let mut pair =
            PairSimulation::new(SimPlan { disk_errors: 1, drbd: true, ..SimPlan::new(DRBD_8_3_SEED) });
        pair.connect_and_promote();
        pair.is_primary = [false; 2];
        assert!(pair.write(0, &[1; 512]));

        pair.drop_connection();
        pair.run_until("node 0 has noticed", |pair| !pair.is_up[0]);
        pair.run_until_idle("both are in sync");

        if has_written {
            assert!(pair.write(0, &[2; 512]));
            pair.run_until_idle("the epoch is acknowledged");
        }

        pair.nodes[0].call(pair.time.now(), |r, cx| r.detach(cx, 0, true));
        assert_eq!(pair.succeeds(Request::flush()), has_written);
    }
}

#[test]
fn peer_cannot_request_a_state_that_only_a_comparison_may_reach() {
    for connection in [Conn::Connected, Conn::WFBitMapT, Conn::SyncTarget, Conn::SyncSource, Conn::VerifyT] {
        let mut pair = PairSimulation::with_refusals(0);
        pair.run_admin_action(1, AdminAction::Invalidate);
        pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
        let before = pair.state(1);

        let request =
            DataPacket::StateChgReq(StateChange { connection: Some(connection), ..StateChange::default() });
        pair.nodes[1].call(pair.time.now(), |r, cx| r.received(cx, 0, &request, Bufs::new()));

        assert_eq!(pair.state(1), before, "{connection:?}");
    }
}

#[test]
fn peer_cannot_shrink_the_device_during_a_resync() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.run_admin_action(1, AdminAction::Invalidate);
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);

    let sectors = Sector::new(8).unwrap();
    let sizes = DataPacket::Sizes(Sizes {
        disk: sectors,
        user_limit: Sector::ZERO,
        current: sectors,
        max_request: 1 << 20,
        queue_order: 0,
        flags: SizesFlags::NONE,
        limits: QueueLimits::default(),
    });
    pair.nodes[1].call(pair.time.now(), |r, cx| r.received(cx, 0, &sizes, Bufs::new()));

    let is_refusal = |action: &EngineAction| {
        matches!(action, EngineAction::Disconnect(DisconnectReason::PeerDiskTooSmall(_)))
    };
    assert!(pair.nodes[1].drain().iter().any(is_refusal));
}
