//! Decides which node continues when the nodes lose contact. It models either a cluster, or a fence handler that powers off the
//! peer.
//!
//! If nodes can demote themselves, all nodes see the same messages in the same order. The first node to report its peer as lost gets
//! the claim, which is the right to continue alone. That node continues only after its peer has demoted itself and confirmed the
//! demotion.

use replicator_core::peer::ReplicatedResource;
use replicator_formats::wire::ConnectionState as Conn;
use world::RandomExt;

use super::{PairSimulation, SimEvent, trace_event, us};

impl PairSimulation {
    /// Handles a node's request to continue after it has lost its peer.
    pub(super) fn fence(&mut self, node: usize, incarnation: u32) {
        if self.is_powered_off[node] || self.incarnations[node] != incarnation {
            self.pending_fences -= 1;
            return;
        }

        let is_off = self.is_powered_off[1 - node];
        if !self.plan.self_fences || is_off {
            if !is_off {
                self.crash(1 - node);
            }

            let now = self.time.now();
            self.nodes[node].call(now, ReplicatedResource::mark_peer_fenced);
            self.pending_fences -= 1;
            return;
        }

        if self.claim.is_some() {
            // The peer has the claim. This node will either be told to demote itself, or ask again.
            self.time.after(us(2000), SimEvent::Fence(node, incarnation));
            return;
        }

        trace_event!(self, "{node} is the first to report its peer as lost");
        self.claim = Some(node);

        let after = self.random.time(us(50), us(5000));
        self.time.after(after, SimEvent::ForceDemote(1 - node, self.incarnations[1 - node]));

        // The node gets its verdict after the peer has demoted itself or restarted.
        self.time.after(after + us(1000), SimEvent::PeerDemoted(node, incarnation));
    }

    /// Demotes a node, because its peer continues.
    pub(super) fn force_demote(&mut self, node: usize, incarnation: u32) {
        if self.is_powered_off[node] || self.incarnations[node] != incarnation || self.claim != Some(1 - node)
        {
            return;
        }

        trace_event!(self, "{node} demotes itself");
        let now = self.time.now();
        self.nodes[node].call(now, |r, cx| {
            r.disconnected(cx, Conn::WFConnection);
            r.force_demote(cx);
        });

        self.is_up[node] = false;

        // A new incarnation cancels this node's pending request to fence its peer.
        self.incarnations[node] += 1;
        self.time.after(us(3000), SimEvent::Promote(node));
    }

    /// Notifies the node with the claim that its peer has demoted itself.
    pub(super) fn handle_peer_demoted(&mut self, node: usize, incarnation: u32) {
        self.pending_fences -= 1;
        if self.is_powered_off[node] || self.incarnations[node] != incarnation || self.claim != Some(node) {
            return;
        }

        self.claim = None;
        let now = self.time.now();
        self.nodes[node].call(now, ReplicatedResource::mark_peer_fenced);
    }
}
