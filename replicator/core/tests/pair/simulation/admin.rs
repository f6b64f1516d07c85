//! Administrator actions on both nodes while the device is in use.

use std::ops::Range;

use base::Entropy;
use replicator_core::peer::AdminAction;
use replicator_formats::wire::ConnectionState as Conn;
use world::RandomExt;

use super::{
    BLOCK, BLOCKS_PER_EXTENT, PairSimulation, SimEvent, SimPlan, block_offset, blocks, trace_event, us,
};
use crate::invariants::Invariant;

/// Declares both disks equal as soon as one node has connected.
pub fn skip_initial_sync_on_connect(plan: SimPlan) {
    let mut world = PairSimulation::new(plan);
    world.run_until("the first node is connected", |world| world.state(0).connection == Conn::Connected);
    world.run_admin_action(0, AdminAction::SkipInitialSync);
    world.run_until_idle("both are connected");

    let states = [0, 1].map(|node| world.state(node));
    Invariant::DisksIdentical.check(world.is_in_sync(), || format!("{plan:?}: {states:?}"));
}

impl PairSimulation {
    pub fn run_admin_action(&mut self, node: usize, action: AdminAction) {
        trace_event!(self, "{node}'s admin requests {action:?}");
        let now = self.time.now();
        self.nodes[node].call(now, |r, cx| r.run_admin_action(cx, 0, action));
    }

    /// Returns a verify of the whole device or of a range, and the users' blocks that it covers.
    fn random_verify(&mut self) -> (AdminAction, Range<u64>) {
        if self.random.one_in(8) {
            return (AdminAction::Verify(0..0), blocks());
        }

        let first = self.random.below(blocks().end - BLOCKS_PER_EXTENT);
        let last = first + BLOCKS_PER_EXTENT;
        (AdminAction::Verify(block_offset(first) / 512..(block_offset(last) + BLOCK) / 512), first..last + 1)
    }

    /// Corrupts blocks on one disk. A verify must find exactly those blocks, and the other node's data must repair them.
    pub(super) fn corrupt_and_verify(&mut self) {
        let (verify, covered) = self.random_verify();
        let mut corrupted: Vec<u64> =
            (0..5).map(|_| covered.start + self.random.below(covered.end - covered.start)).collect();
        corrupted.sort_unstable();
        corrupted.dedup();

        for &block in &corrupted {
            self.nodes[1].overwrite(block_offset(block), &[0xee; BLOCK as usize]);
        }

        self.corrupted_blocks = corrupted.len() as u64;
        let before = self.verify_results.len();
        let initiator = self.random.below(2) as usize;
        self.run_admin_action(initiator, verify);
        self.run_until_idle("a verify");

        let bits = self.nodes.each_mut().map(|node| node.resource.out_of_sync(0));
        let is_found = self.verify_results[before..] == [self.corrupted_blocks; 2]
            && bits == [Some(self.corrupted_blocks); 2];
        Invariant::VerifyAccuracy.check(is_found, || {
            format!("{:?}: {corrupted:?}: {:?}, {bits:?}", self.plan, self.verify_results)
        });

        if self.plan.drbd {
            // The next connection resyncs the blocks from the primary.
            self.drop_connection();
            self.run_until_idle("another connection");
            return self.check_disks_identical();
        }

        let (initiator, action) =
            if initiator == 0 { (0, AdminAction::InvalidatePeer) } else { (1, AdminAction::Invalidate) };
        self.run_admin_action(initiator, action);
        self.run_until_idle("a full resync");
        self.check_disks_identical();
    }

    /// Performs a random administrator action while the device is in use.
    pub(super) fn random_admin_action(&mut self) {
        let node = self.random.below(2) as usize;
        if self.is_powered_off[node] {
            return;
        }

        if self.random.one_in(5) {
            trace_event!(self, "{node}'s admin disconnects");
            let now = self.time.now();
            return self.nodes[node].call(now, |r, cx| r.disconnect_gracefully(cx));
        }

        if self.random.one_in(4) && !(self.plan.link_failures > 0 && self.is_primary[node]) {
            trace_event!(self, "{node}'s admin detaches the disk");
            let now = self.time.now();
            return self.nodes[node].call(now, |r, cx| r.detach(cx, 0, false));
        }

        let action = match self.random.below(6) {
            0 | 1 => AdminAction::Verify(0..0),
            2 => AdminAction::Invalidate,
            3 => AdminAction::InvalidatePeer,
            4 => AdminAction::PauseSync(true),
            _ => AdminAction::SuspendIo(true),
        };

        let sync_target = match action {
            AdminAction::Invalidate => Some(node),
            AdminAction::InvalidatePeer => Some(1 - node),
            _ => None,
        };

        // A primary that is the target of a full resync has no usable data if it loses its peer.
        if self.plan.link_failures > 0 && sync_target.is_some_and(|sync_target| self.is_primary[sync_target])
        {
            return;
        }

        self.run_admin_action(node, action.clone());
        let after = self.random.time(us(100), us(10_000));
        let resume_action = match action {
            AdminAction::PauseSync(_) => AdminAction::PauseSync(false),
            AdminAction::SuspendIo(_) => AdminAction::SuspendIo(false),
            _ => return,
        };

        self.time.after(after, SimEvent::Resume(node, resume_action));
    }

    /// Resumes a paused resync or suspended I/O.
    pub(super) fn resume(&mut self, node: usize, action: AdminAction) {
        if self.is_powered_off[node] {
            return;
        }

        let fencing = self.nodes[node].resource.state(0).is_some_and(|s| s.suspended_fencing);
        if fencing && action == AdminAction::SuspendIo(false) {
            // Resuming I/O now would declare the peer fenced, which may not be true yet.
            self.time.after(us(5000), SimEvent::Resume(node, action));
        } else {
            self.run_admin_action(node, action);
        }
    }

    /// Starts a verify as soon as both disks are in sync.
    pub(super) fn verify_when_in_sync(&mut self) {
        if !self.is_in_sync() || self.is_blackout {
            self.time.after(us(1000), SimEvent::Verify);
            return;
        }

        let node = self.random.below(2) as usize;
        let (verify, _) = self.random_verify();
        self.run_admin_action(node, verify);
    }
}
