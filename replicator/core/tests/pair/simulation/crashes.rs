//! Power failures and restarts of one node, or of both at once.

use base::Entropy;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, Role};
use world::RandomExt;

use super::{PairSimulation, SimEvent, trace_event, us};
use crate::invariants::Invariant;
use crate::sim_node::SimNode;

impl PairSimulation {
    /// Cuts the power of one node, once both nodes are in sync.
    pub(super) fn crash_random_node(&mut self) {
        if !self.is_in_sync() {
            self.time.after(us(2000), SimEvent::Crash);
            return;
        }

        let node = self.random.below(2) as usize;
        self.crash(node);

        if self.is_primary[node] && self.plan.primaries == 1 && self.random.one_in(2) {
            // The users fail over to the other node.
            self.is_primary = [node == 1, node == 0];
            self.time.after(us(5000), SimEvent::Promote(1 - node));
        }
    }

    pub(super) fn crash(&mut self, node: usize) {
        trace_event!(self, "{node} is off");
        let state = self.state(node);
        self.is_powered_off[node] = true;
        self.drop_connection();
        self.is_up[node] = false;
        self.nodes[node].crash();
        self.nodes[node].disk.clear_all();
        self.pending_requests.retain(|_, (owner, _)| *owner != node);

        // A crashed node loses its claim to continue alone.
        self.claim.take_if(|claim| *claim == node);

        // A crashed primary's last writes reach its disk in any order, and a resync copies that state to the peer. Check the write
        // order only if this disk cannot have such a state, either from its own crash or from a resync.
        let is_ordered = self.plan.primaries == 1 && self.plan.blackouts == 0;
        if is_ordered && (state.role, state.disk) == (Role::Secondary, DiskState::UpToDate) {
            self.check_order(node);
        }

        let after = self.random.time(us(1000), us(50_000));
        self.time.after(after, SimEvent::Start(node));
    }

    /// Cuts the power of both nodes at once.
    pub(super) fn black_out(&mut self) {
        let is_target = [0, 1].map(|node| self.state(node).connection == Conn::SyncTarget);
        if self.postponements > 0 && is_target == [false; 2] {
            self.postponements -= 1;
            self.time.after(us(500), SimEvent::Blackout);
            return;
        }

        trace_event!(self, "both are off");
        self.is_blackout = true;
        self.was_target = is_target;

        for node in 0..2 {
            if !self.is_powered_off[node] {
                self.crash(node);
            }
            self.nodes[node].recover();
        }

        self.check_differences_marked();
    }

    pub(super) fn start(&mut self, node: usize) {
        trace_event!(self, "{node} starts");
        self.is_powered_off[node] = false;
        self.incarnations[node] += 1;

        let now = self.time.now();
        let disk = self.nodes[node].disk.clone();
        let seed = self.random.next_u64();
        let store = self.nodes[node].checksums.take().map(|checksums| checksums.store);
        let old = std::mem::replace(
            &mut self.nodes[node],
            SimNode::start_with_store(disk, store, self.config, seed, now),
        );

        self.nodes[node].corrupted = old.corrupted;
        self.mutate_node(node);

        if self.is_blackout && self.was_target[node] && self.is_powered_off[1 - node] {
            // Try to promote the interrupted resync target, as a careless administrator might.
            self.nodes[node].call(now, |r, cx| r.promote(cx, 0, false));
            let state = self.state(node);
            Invariant::NoInconsistentPrimary
                .check(state.role == Role::Secondary, || format!("{:?}: {state:?}", self.plan));
        }

        if self.is_primary[node] {
            self.time.after(us(3000), SimEvent::Promote(node));
        }
    }

    pub(super) fn promote(&mut self, node: usize) {
        if self.is_powered_off[node] || !self.is_primary[node] {
            return;
        }

        let now = self.time.now();
        let state = self.state(node);
        if state.role == Role::Primary {
            return;
        }

        // A disconnected node is promoted only if its peer is known to be off. A resync target can use its peer's data.
        let other_off = self.is_powered_off[1 - node] && !self.is_up[node];
        let is_connected = state.connection == Conn::Connected
            || state.connection == Conn::SyncTarget && state.peer_disk == DiskState::UpToDate;
        if is_connected || other_off && self.plan.primaries == 1 {
            // The only attached disk has lost power, and with it the unflushed writes.
            self.is_blackout |= self.incarnations[node] > 0 && state.peer_disk < DiskState::Inconsistent
                || self.incarnations[1 - node] > 0 && state.disk < DiskState::Inconsistent;
            self.nodes[node].call(now, |r, cx| r.promote(cx, 0, false));
        }

        self.time.after(us(3000), SimEvent::Promote(node));
    }
}
