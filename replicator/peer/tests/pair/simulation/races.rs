//! Packets that overtake each other, because the data socket and the meta socket have different delays.

use std::time::Duration;

use block::{Buf, Bufs, IoErrorKind, Request};
use plinth_replicator_peer::{AdminAction, VolumeConfig};
use replicator_wire::{ConnectionState as Conn, DiskState, Role};
use world::disk::{Fault, FaultEffect, FaultScope};

use super::{BLOCK, PairSimulation, SimPlan};

const LAG: Duration = Duration::from_millis(50);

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
    pair.run_until("the old role is reported", |pair| pair.state(0).peer == Role::Secondary);
    pair.nodes[0].call(pair.time.now(), |r, cx| r.promote(cx, 0, false));
    pair.run_until_idle("both requests are answered");
    assert_eq!([0, 1].map(|node| pair.state(node).role), [Role::Secondary, Role::Primary]);
}

#[test]
fn invalidate_that_overtakes_a_granted_detach_is_refused() {
    let mut pair = PairSimulation::with_refusals(0);
    pair.nodes[1].call(pair.time.now(), |r, cx| r.detach(cx, 0, false));
    pair.delay_grant();
    pair.run_admin_action(0, AdminAction::Invalidate);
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
        let fault = Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium));
        pair.nodes[1].disk.inject(fault.within(0..BLOCK).times(1));
        let is_acknowledged = pair.write(0, &[1; 512]);
        pair.run_until_idle("both are in sync");
        assert!(pair.is_in_sync());
        let [target, source] = pair.nodes.each_ref().map(|node| node.read(0, 512));
        assert!(target == source && (!is_acknowledged || target == [1; 512]), "seed {seed}");
    }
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
fn reads_succeed_while_a_device_grows_after_a_resync_to_its_primary() {
    for node in 0..2 {
        let mut pair = PairSimulation::with_refusals(0);
        let size = |pair: &PairSimulation| pair.nodes[0].resource.geometry(0).unwrap().size_bytes;
        let limit = |pair: &mut PairSimulation, node: usize, bytes: u64| {
            pair.nodes[node].resource.configure(VolumeConfig { size_sectors: bytes / 512, ..pair.config });
            pair.run_admin_action(node, AdminAction::LimitSize);
        };
        let old_size = size(&pair);
        (0..2).for_each(|node| limit(&mut pair, node, old_size));
        pair.grow(0);
        pair.run_until_idle("both disks have grown");
        assert_eq!(size(&pair), old_size);
        pair.run_admin_action(0, AdminAction::Invalidate);
        pair.run_until("the resync starts", |pair| pair.state(0).connection == Conn::SyncTarget);
        limit(&mut pair, node, old_size + BLOCK);
        pair.run_until("the device grows", |pair| size(pair) > old_size);
        assert!(pair.succeeds(Request::read(0, Bufs::from_iter([Buf::zeroed(512)]))), "resized on {node}");
        pair.run_until_idle("both are in sync");
        pair.check_disks_identical();
    }
}
