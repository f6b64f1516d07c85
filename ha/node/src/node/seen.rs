//! The node as it is seen from outside.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use base::{Incarnation, Life, NodeId};
use ha_conf::ClusterConf;
use ha_fence::{Record, Victim};
use ha_link::PeerStatus;
use ha_membership::View;
use ha_quorum::Status;

use super::{Node, Way, fence_cx};
use crate::api::DrillProgress;
use crate::tally::Counts;
use crate::{Cx, Timing};

impl Node {
    /// The present view.
    pub fn view(&self) -> Option<&View> {
        self.membership.view()
    }

    /// This node is in a quorate view that nobody is changing, and takes part in it: only now anything may begin that needs
    /// the quorum.
    pub fn is_active(&self) -> bool {
        self.membership.is_operational() && !self.evicted && self.way == Way::In
    }

    /// It is as much a member as ever: one that leaves is, until the users of its groups have parted.
    pub(super) fn takes_part(&self) -> bool {
        matches!(self.way, Way::In | Way::Resigns(_) | Way::Parting) && !self.evicted
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// This node as it names itself to storage; with epoch 0 before it is in the cluster.
    pub fn life(&self) -> Life {
        let epoch = self.fence.since(self.me).unwrap_or_default();
        Life { cluster: self.conf.name.clone(), node: self.me, incarnation: self.incarnation, epoch }
    }

    /// Whether that start of a node, and all before, take part in nothing any more. One that gave its state up is fenced for what
    /// it was, and lives on.
    pub fn is_over(&self, node: NodeId, incarnation: Option<Incarnation>) -> bool {
        let member = self.view().and_then(|v| v.member(node));
        member.is_none_or(|m| incarnation.is_some_and(|last| last < m.incarnation))
    }

    /// It is on its way out.
    pub fn is_leaving(&self) -> bool {
        self.way != Way::In
    }

    /// That node was let in by its devices, nobody fences it, and its cluster.conf does not contradict the cluster's.
    pub fn is_usable(&self, node: NodeId) -> bool {
        self.fence.is_usable(node) && !self.configuration.is_odd(node)
    }

    /// Votes, and whether this node may go on: it may not where the others do without it.
    pub fn quorum(&self) -> Status {
        let status = self.arbiter.quorum.status();
        match &self.quorate {
            Some((false, why)) if status.quorate => Status { quorate: false, why: why.clone(), ..status },
            _ => status,
        }
    }

    /// What it counted since it started.
    pub fn counts(&self) -> Counts {
        self.tally.counts
    }

    /// Messages of this node that are not delivered yet.
    pub fn waiting(&self) -> usize {
        self.membership.waiting() + self.said.len()
    }

    /// Datagrams that came from no peer: another cluster's, with another key, or noise.
    pub fn foreign(&self) -> u64 {
        self.links.foreign()
    }

    /// Handshakes that were computed: only who has the key brings a node to it.
    pub fn handshakes(&self) -> u64 {
        self.links.handshakes()
    }

    /// Links to the others.
    pub fn links(&self) -> Vec<PeerStatus> {
        self.links.status()
    }

    /// Whom somebody still has to make harmless.
    pub fn victims(&self, cx: &Cx<'_>) -> Vec<Victim> {
        self.fence.victims(fence_cx(cx))
    }

    /// What was fenced, the latest last.
    pub fn fence_history(&self) -> Vec<Record> {
        self.fence.history()
    }

    /// Whether `node` has been a member since the cluster started.
    pub fn has_seen(&self, node: NodeId) -> bool {
        self.fence.has_seen(node)
    }

    /// Why a node was fenced, is being fenced, or was not: a sentence each.
    pub fn explain_fencing(&self, cx: &Cx<'_>, node: NodeId) -> Vec<String> {
        self.fence.explain(fence_cx(cx), node)
    }

    /// The configuration that it goes by.
    pub fn conf(&self) -> &ClusterConf {
        &self.conf
    }

    /// Its times.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// The addresses of all nodes.
    pub fn addresses(&self) -> &BTreeMap<NodeId, Vec<SocketAddr>> {
        &self.addresses
    }

    /// While a drill runs: how far it is.
    pub fn drilling(&self) -> Option<DrillProgress> {
        self.fence.drilling().map(|(done, total)| DrillProgress { done, total })
    }
}
