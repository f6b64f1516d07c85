//! Read-only queries about the node.

use base::{Incarnation, NodeId, NodeIncarnation};
use ha_conf::ClusterConf;

use super::{LeaveStage, Node, fence_cx};
use crate::fence::{Fence, VictimStatus};
use crate::membership::{View, ViewHistory};
use crate::node::counters::NodeCounters;
use crate::node::network::Network;
use crate::node::{ClusterVersion, Cx, Timing, log_lines};
use crate::quorum::QuorumStatus;

impl Node {
    /// Returns the current view.
    pub fn view(&self) -> Option<&View> {
        self.membership.view()
    }

    /// Returns the quorate views that this incarnation has learned of.
    pub fn view_history(&self) -> &ViewHistory {
        self.membership.history()
    }

    /// Whether this node is active in a quorate view that is not being changed. Work that needs quorum may start only while this
    /// is true.
    pub fn is_active(&self) -> bool {
        self.membership.is_operational() && !self.evicted && self.leave_stage == LeaveStage::Staying
    }

    /// Whether this node is still a full member. A leaving node remains one until the users of its groups have left.
    pub(super) fn is_participating(&self) -> bool {
        matches!(self.leave_stage, LeaveStage::Staying | LeaveStage::Resigning(_) | LeaveStage::LeavingGroups)
            && !self.evicted
    }

    /// Returns the lowest releases in the cluster, as far as this node knows them.
    pub fn cluster_version(&self) -> ClusterVersion {
        let Some(view) = self.view() else { return ClusterVersion::default() };
        let members = self.network.lowest_release(view.members.iter().map(|member| member.id));
        let configured = self.network.lowest_release(self.conf.nodes.iter().map(|node| node.id));

        ClusterVersion { members, all_nodes: configured.min(members) }
    }

    /// Returns the local node's ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the incarnation that this node presents to storage. Its epoch is 0 until the node has joined.
    pub fn incarnation(&self) -> NodeIncarnation {
        let epoch = self.fence.since(self.me).unwrap_or_default();
        NodeIncarnation {
            cluster: self.conf.name.clone(),
            node: self.me,
            incarnation: self.incarnation,
            epoch,
        }
    }

    /// Whether this incarnation of a node and all earlier ones have left the cluster. A node that discarded its state is
    /// fenced for its past membership, but keeps running under the same incarnation number.
    pub fn has_incarnation_ended(&self, node: NodeId, incarnation: Option<Incarnation>) -> bool {
        let member = self.view().and_then(|v| v.member(node));
        member.is_none_or(|m| incarnation.is_some_and(|last| last < m.incarnation))
    }

    /// Whether the node is leaving the cluster.
    pub fn is_leaving(&self) -> bool {
        self.leave_stage != LeaveStage::Staying
    }

    /// Whether `node` has been unfenced, is not being fenced, and has no cluster.conf that contradicts the cluster's.
    pub fn is_usable(&self, node: NodeId) -> bool {
        self.fence.is_usable(node) && !self.configuration.has_conflicting_conf(node)
    }

    /// Returns the votes, and whether this node may continue. Even with enough votes, it may not continue if the other nodes have
    /// continued without it.
    pub fn quorum(&self) -> QuorumStatus {
        let status = self.arbiter.quorum.status();
        match self.out.reported_quorum() {
            Some((false, reason)) if status.quorate => {
                QuorumStatus { quorate: false, reason: reason.clone(), ..status }
            }
            _ => status,
        }
    }

    /// Returns the members whose votes no longer count, if their exclusion keeps this partition from being quorate.
    pub(crate) fn excluded_voters(&self) -> Vec<NodeId> {
        self.arbiter.quorum.excluded()
    }

    /// Returns the problems on this node that need an operator, one sentence each.
    pub fn problems(&self) -> Vec<String> {
        let refusals = self
            .network
            .refusing_peers()
            .map(|peer| log_lines::rejected_by_peer(&self.conf.node_name(peer), self.is_new));
        let unfence = self.fence.unfence_error().map(|reason| {
            format!("unfencing this node failed and is being retried: {reason}; check the device with `plinth fence --drill`")
        });

        let device = self.arbiter.quorum.awaits_device().then(|| {
            "the cluster has started without the vote of its witness or quorum disk, and may not survive a node's failure until it \
             has that vote; see `plinth cluster status`"
                .to_owned()
        });

        refusals.chain(unfence).chain(device).collect()
    }

    /// Returns the node's counters since it started.
    pub fn counts(&self) -> NodeCounters {
        self.counter_tracker.counts
    }

    /// Returns the number of this node's undelivered messages.
    pub fn waiting(&self) -> usize {
        self.membership.waiting() + self.queued_broadcasts.len()
    }

    /// Returns the links to the other nodes.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the state of fencing.
    pub fn fencing(&self) -> &Fence {
        &self.fence
    }

    /// Returns the nodes that still have to be fenced.
    pub fn victims(&self, cx: &Cx<'_>) -> Vec<VictimStatus> {
        self.fence.victims(fence_cx(cx))
    }

    /// Explains why a node was fenced, is being fenced, or was not fenced, as a list of sentences.
    pub fn explain_fencing(&self, cx: &Cx<'_>, node: NodeId) -> Vec<String> {
        self.fence.explain(fence_cx(cx), node)
    }

    /// Returns the configuration in use.
    pub fn conf(&self) -> &ClusterConf {
        &self.conf
    }

    /// Returns the node's timers.
    pub fn timing(&self) -> Timing {
        self.timing
    }
}
