//! Decides which of two nodes continues with a resource after they lose contact. The decision follows from the events of the
//! cluster's group, which both nodes receive in the same order.
//!
//! | failure | who continues |
//! |---|---|
//! | a node | the others, once the node has been fenced or has left |
//! | only the replication link | the first node to report it, after the other has demoted and confirmed that |

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_cluster::node::group::GroupEvent;

use crate::cluster::ClusterVerdict;

/// An action for the caller to perform, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbiterAction {
    /// Deliver a verdict to a resource.
    DeliverVerdict(String, ClusterVerdict),
    /// Send a message to the group.
    Broadcast(Vec<u8>),
    /// Report that all state from before the eviction has been released.
    Release,
}

/// Message type: the sender has lost its replication link to the peer. Every group message consists of a type byte followed by a
/// resource name.
const MSG_PEER_LOST: u8 = b'l';
/// Message type: the sender has demoted, so its peer may continue alone.
const MSG_YIELDED: u8 = b'g';

#[derive(Debug)]
struct ArbitratedResource {
    peer: NodeId,
    /// The node that will continue alone. Cleared once the other node has demoted.
    claim: Option<NodeId>,
}

/// The decision logic, without timers.
#[derive(Debug, Default)]
pub struct ArbitrationRules {
    me: Option<NodeId>,
    members: BTreeSet<NodeId>,
    /// Failed nodes that may still be writing.
    awaiting_fence: BTreeSet<NodeId>,
    /// This node holds a valid lease.
    has_lease: bool,
    resources: BTreeMap<String, ArbitratedResource>,
}

fn message(kind: u8, resource: &str) -> Vec<u8> {
    [&[kind], resource.as_bytes()].concat()
}

impl ArbitrationRules {
    /// Whether this node holds a valid lease, according to the latest event.
    pub fn has_lease(&self) -> bool {
        self.has_lease
    }

    /// Whether any resource is registered.
    pub fn has_resources(&self) -> bool {
        !self.resources.is_empty()
    }

    /// Registers a resource whose peer is the node `peer`.
    pub fn register_resource(&mut self, resource: &str, peer: NodeId) -> Vec<ArbiterAction> {
        self.resources.insert(resource.to_owned(), ArbitratedResource { peer, claim: None });
        if self.has_lease { vec![self.verdict_for(resource, peer)] } else { Vec::new() }
    }

    fn verdict_for(&self, resource: &str, peer: NodeId) -> ArbiterAction {
        let verdict = match (self.members.contains(&peer), self.awaiting_fence.contains(&peer)) {
            (true, _) => ClusterVerdict::PeerIsMember,
            (false, true) => ClusterVerdict::StayDisconnected,
            (false, false) => ClusterVerdict::Fenced,
        };
        ArbiterAction::DeliverVerdict(resource.to_owned(), verdict)
    }

    /// The verdicts for the resources whose peer passes `peer_filter`. There are none while this node has no lease. Every
    /// resource gets its verdict once the lease is valid again.
    fn verdicts(&self, peer_filter: impl Fn(NodeId) -> bool) -> Vec<ArbiterAction> {
        let affected =
            self.resources.iter().filter(|(_, resource)| self.has_lease && peer_filter(resource.peer));
        affected.map(|(name, resource)| self.verdict_for(name, resource.peer)).collect()
    }

    /// Handles a resource that is waiting for a verdict. If its peer is still a member, only the replication link has failed.
    pub fn report_peer_lost(&self, resource: &str) -> Vec<ArbiterAction> {
        match self.resources.get(resource) {
            Some(entry) if self.has_lease && self.members.contains(&entry.peer) => {
                vec![ArbiterAction::Broadcast(message(MSG_PEER_LOST, resource))]
            }
            Some(entry) if self.has_lease => vec![self.verdict_for(resource, entry.peer)],
            _ => Vec::new(),
        }
    }

    /// Demotes all resources, because others may continue without this node.
    pub fn demote_all(&self, reason: &str) -> Vec<ArbiterAction> {
        let deliver = |name: &String| {
            ArbiterAction::DeliverVerdict(name.clone(), ClusterVerdict::Demote(reason.to_owned()))
        };
        self.resources.keys().map(deliver).collect()
    }

    /// Demotes all resources, because this node has no lease. Unlike with `demote_all`, no other node is known to have continued
    /// without it.
    pub fn withdraw(&self, reason: &str) -> Vec<ArbiterAction> {
        self.resources
            .keys()
            .map(|name| {
                ArbiterAction::DeliverVerdict(name.clone(), ClusterVerdict::Withdraw(reason.to_owned()))
            })
            .collect()
    }

    /// Handles a group event and returns the resulting actions.
    pub fn on_group_event(&mut self, event: &GroupEvent) -> Vec<ArbiterAction> {
        match event {
            GroupEvent::Active { incarnation, .. } => {
                self.me = Some(incarnation.node);
                // This event repeats with each view. If the lease was already valid, deliver no verdicts, so that a decision in
                // progress continues.
                if std::mem::replace(&mut self.has_lease, true) {
                    Vec::new()
                } else {
                    self.verdicts(|_| true)
                }
            }
            GroupEvent::Suspended => {
                self.has_lease = false;
                Vec::new()
            }
            GroupEvent::Members(members) => {
                let before = std::mem::take(&mut self.members);
                self.members = members.all.iter().copied().collect();
                self.awaiting_fence =
                    members.awaiting_fence.iter().map(|incarnation| incarnation.node).collect();

                // A node that left may still write until it is reported as fenced.
                self.awaiting_fence.extend(members.left.iter().filter(|id| !self.members.contains(id)));
                let joined: Vec<NodeId> = members.joined.iter().map(|incarnation| incarnation.node).collect();
                let has_changed =
                    |id: NodeId| joined.contains(&id) || before.contains(&id) != self.members.contains(&id);
                for resource in self.resources.values_mut().filter(|r| has_changed(r.peer)) {
                    resource.claim = None;
                }

                self.verdicts(has_changed)
            }
            GroupEvent::Fenced(incarnation) => {
                self.awaiting_fence.remove(&incarnation.node);
                let has_rejoined = self.members.contains(&incarnation.node);
                self.verdicts(|id| id == incarnation.node && !has_rejoined)
            }
            GroupEvent::Evicted { reason } => {
                self.has_lease = false;
                self.members = BTreeSet::new();

                let mut actions = self.demote_all(reason);
                actions.push(ArbiterAction::Release);
                actions
            }
            GroupEvent::Ended { reason } => {
                self.has_lease = false;
                self.members = BTreeSet::new();
                self.demote_all(reason)
            }
            GroupEvent::Message { from, bytes } => self.on_message(*from, bytes),
        }
    }

    fn on_message(&mut self, from: NodeId, bytes: &[u8]) -> Vec<ArbiterAction> {
        let Some((&kind, name)) = bytes.split_first() else { return Vec::new() };
        let Ok(name) = std::str::from_utf8(name) else { return Vec::new() };
        let is_local = self.me == Some(from);
        let Some(resource) = self.resources.get_mut(name).filter(|r| is_local || r.peer == from) else {
            return Vec::new();
        };

        let deliver = |verdict| ArbiterAction::DeliverVerdict(name.to_owned(), verdict);
        match kind {
            MSG_PEER_LOST if resource.claim.is_none() => {
                resource.claim = Some(from);
                if is_local {
                    return Vec::new();
                }

                let reason = "the replication link failed, and the peer continues alone";
                vec![
                    deliver(ClusterVerdict::Demote(reason.to_owned())),
                    ArbiterAction::Broadcast(message(MSG_YIELDED, name)),
                ]
            }
            MSG_YIELDED if resource.claim.take().is_some_and(|claim| claim != from) => {
                let peer_fenced = (!is_local).then(|| deliver(ClusterVerdict::Fenced));
                peer_fenced.into_iter().chain([deliver(ClusterVerdict::PeerIsMember)]).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeIncarnation};
    use ha_cluster::node::group::GroupMembers;

    use super::*;

    const ALICE: NodeId = NodeId(1);
    const BOB: NodeId = NodeId(2);

    fn incarnation_of(node: NodeId) -> NodeIncarnation {
        NodeIncarnation { cluster: "c".into(), node, incarnation: Incarnation(1), epoch: Epoch(1) }
    }

    fn members(all: &[NodeId], joined: &[NodeId], left: &[NodeId], awaiting_fence: &[NodeId]) -> GroupEvent {
        let incarnations = |ids: &[NodeId]| ids.iter().map(|&id| incarnation_of(id)).collect();
        GroupEvent::Members(GroupMembers {
            position: 1,
            all: all.to_vec(),
            joined: incarnations(joined),
            left: left.to_vec(),
            awaiting_fence: incarnations(awaiting_fence),
        })
    }

    fn deliver_verdict(verdict: ClusterVerdict) -> ArbiterAction {
        ArbiterAction::DeliverVerdict("r0".into(), verdict)
    }

    /// Both nodes are connected members.
    fn connected_pair() -> [ArbitrationRules; 2] {
        [(ALICE, BOB), (BOB, ALICE)].map(|(me, peer)| {
            let mut arbiter = ArbitrationRules::default();
            assert_eq!(arbiter.register_resource("r0", peer), []);

            arbiter.on_group_event(&members(&[ALICE, BOB], &[ALICE, BOB], &[], &[]));
            let actions = arbiter
                .on_group_event(&GroupEvent::Active { incarnation: incarnation_of(me), epoch: Epoch(1) });
            assert_eq!(actions, [deliver_verdict(ClusterVerdict::PeerIsMember)]);

            arbiter
        })
    }

    #[test]
    fn resource_waits_until_the_failed_peer_is_fenced() {
        let [mut alice, _] = connected_pair();
        assert_eq!(
            alice.on_group_event(&members(&[ALICE], &[], &[BOB], &[BOB])),
            [deliver_verdict(ClusterVerdict::StayDisconnected)]
        );
        assert_eq!(alice.report_peer_lost("r0"), [deliver_verdict(ClusterVerdict::StayDisconnected)]);
        assert_eq!(
            alice.on_group_event(&GroupEvent::Fenced(incarnation_of(BOB))),
            [deliver_verdict(ClusterVerdict::Fenced)]
        );
        assert_eq!(
            alice.on_group_event(&members(&[ALICE, BOB], &[BOB], &[], &[])),
            [deliver_verdict(ClusterVerdict::PeerIsMember)]
        );
        assert_eq!(alice.on_group_event(&GroupEvent::Suspended), []);
        assert_eq!(alice.report_peer_lost("r0"), [], "a node without a lease must send nothing");
    }

    #[test]
    fn evicted_node_demotes_before_releasing_the_group() {
        let [_, mut bob] = connected_pair();
        let actions = bob.on_group_event(&GroupEvent::Evicted { reason: "the other nodes continued".into() });
        assert_eq!(
            actions,
            [
                deliver_verdict(ClusterVerdict::Demote("the other nodes continued".into())),
                ArbiterAction::Release
            ]
        );
        assert!(!bob.has_lease());
    }

    #[test]
    fn exactly_one_member_continues_after_replication_link_fails() {
        let mut both = connected_pair();
        let reports = both.each_ref().map(|arbiter| arbiter.report_peer_lost("r0"));
        let mut queue = Vec::new();
        let mut verdicts = [Vec::new(), Vec::new()];

        // Both nodes report the failure, Bob first.
        for (from, actions) in [(BOB, reports[1].clone()), (ALICE, reports[0].clone())] {
            queue.extend(actions.into_iter().map(|action| (from, action)));
        }

        let mut at = 0;
        while let Some((from, ArbiterAction::Broadcast(bytes))) = queue.get(at).cloned() {
            at += 1;
            for (index, arbiter) in both.iter_mut().enumerate() {
                for action in
                    arbiter.on_group_event(&GroupEvent::Message { from, bytes: bytes.clone().into() })
                {
                    match action {
                        ArbiterAction::DeliverVerdict(_, verdict) => verdicts[index].push(verdict),
                        broadcast => queue.push(([ALICE, BOB][index], broadcast)),
                    }
                }
            }
        }

        assert!(
            matches!(verdicts[0][..], [ClusterVerdict::Demote(_), ClusterVerdict::PeerIsMember]),
            "{verdicts:?}"
        );
        assert_eq!(verdicts[1], [ClusterVerdict::Fenced, ClusterVerdict::PeerIsMember]);
        assert!(both.iter().all(|arbiter| arbiter.resources["r0"].claim.is_none()));
    }

    #[test]
    fn malformed_or_unrelated_messages_are_ignored() {
        let [mut alice, _] = connected_pair();
        for bytes in [&b""[..], b"l", b"lr1", b"gr0", b"x", &[b'l', 0xff]] {
            let bytes = bytes.to_vec().into();
            assert_eq!(alice.on_group_event(&GroupEvent::Message { from: BOB, bytes }), []);
        }

        assert_eq!(
            alice.on_group_event(&GroupEvent::Message { from: NodeId(3), bytes: b"lr0".to_vec().into() }),
            []
        );
    }
}
