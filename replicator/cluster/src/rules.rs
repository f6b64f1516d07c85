//! Decides which of two nodes continues with a resource after they lose contact. The decision follows from the events of the
//! cluster's group, which both nodes receive in the same order.
//!
//! | failure | who continues |
//! |---|---|
//! | a node | the others, once the node has been fenced or has left |
//! | only the replication link | the first node to report it, after the other has demoted and confirmed that |

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_node::group::GroupEvent;

use crate::ClusterVerdict;

/// An action for the caller to perform, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbiterAction {
    /// Deliver a verdict to a resource.
    Tell(String, ClusterVerdict),
    /// Send a message to the group.
    Say(Vec<u8>),
    /// Report that all state from before the eviction has been released.
    Release,
}

/// A group message is one of these letters, followed by the name of a resource.
const MSG_PEER_LOST: u8 = b'l';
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
    feared: BTreeSet<NodeId>,
    /// This node holds a valid lease.
    acts: bool,
    resources: BTreeMap<String, ArbitratedResource>,
}

fn message(kind: u8, resource: &str) -> Vec<u8> {
    [&[kind], resource.as_bytes()].concat()
}

impl ArbitrationRules {
    /// Whether this node holds a valid lease, according to the latest event.
    pub fn acts(&self) -> bool {
        self.acts
    }

    /// Whether any resource is registered.
    pub fn has_resources(&self) -> bool {
        !self.resources.is_empty()
    }

    /// Registers a resource whose peer is the node `peer`.
    pub fn know(&mut self, resource: &str, peer: NodeId) -> Vec<ArbiterAction> {
        self.resources.insert(resource.to_owned(), ArbitratedResource { peer, claim: None });
        if self.acts { vec![self.word(resource, peer)] } else { Vec::new() }
    }

    fn word(&self, resource: &str, peer: NodeId) -> ArbiterAction {
        let word = match (self.members.contains(&peer), self.feared.contains(&peer)) {
            (true, _) => ClusterVerdict::Together,
            (false, true) => ClusterVerdict::Apart,
            (false, false) => ClusterVerdict::Harmless,
        };
        ArbiterAction::Tell(resource.to_owned(), word)
    }

    /// Returns no verdicts while this node has no lease. All of them are delivered once it has one.
    fn words(&self, whom: impl Fn(NodeId) -> bool) -> Vec<ArbiterAction> {
        let about = self.resources.iter().filter(|(_, resource)| self.acts && whom(resource.peer));
        about.map(|(name, resource)| self.word(name, resource.peer)).collect()
    }

    /// Handles a resource that is waiting for a verdict. If its peer is still a member, only the replication link has failed.
    pub fn report_peer_lost(&self, resource: &str) -> Vec<ArbiterAction> {
        match self.resources.get(resource) {
            Some(known) if self.acts && self.members.contains(&known.peer) => {
                vec![ArbiterAction::Say(message(MSG_PEER_LOST, resource))]
            }
            Some(known) if self.acts => vec![self.word(resource, known.peer)],
            _ => Vec::new(),
        }
    }

    /// Demotes all resources, because others may continue without this node.
    pub fn give_up(&self, why: &str) -> Vec<ArbiterAction> {
        let tell = |name: &String| ArbiterAction::Tell(name.clone(), ClusterVerdict::GiveUp(why.to_owned()));
        self.resources.keys().map(tell).collect()
    }

    /// Demotes all resources, because this node has no lease. It has not learned that others continued.
    pub fn withdraw(&self, why: &str) -> Vec<ArbiterAction> {
        self.resources
            .keys()
            .map(|name| ArbiterAction::Tell(name.clone(), ClusterVerdict::Withdraw(why.to_owned())))
            .collect()
    }

    /// Handles a group event and returns the resulting actions.
    pub fn hear(&mut self, news: &GroupEvent) -> Vec<ArbiterAction> {
        match news {
            GroupEvent::Active { life, .. } => {
                self.me = Some(life.node);
                // This event repeats with each view. A decision in progress continues.
                if std::mem::replace(&mut self.acts, true) { Vec::new() } else { self.words(|_| true) }
            }
            GroupEvent::Suspended => {
                self.acts = false;
                Vec::new()
            }
            GroupEvent::Members(members) => {
                let before = std::mem::take(&mut self.members);
                self.members = members.all.iter().copied().collect();
                self.feared = members.feared.iter().map(|life| life.node).collect();
                // A node that left may still write until it is reported as fenced.
                self.feared.extend(members.left.iter().filter(|id| !self.members.contains(id)));
                let joined: Vec<NodeId> = members.joined.iter().map(|life| life.node).collect();
                let moved =
                    |id: NodeId| joined.contains(&id) || before.contains(&id) != self.members.contains(&id);
                for resource in self.resources.values_mut().filter(|r| moved(r.peer)) {
                    resource.claim = None;
                }
                self.words(moved)
            }
            GroupEvent::Harmless(life) => {
                self.feared.remove(&life.node);
                let is_back = self.members.contains(&life.node);
                self.words(|id| id == life.node && !is_back)
            }
            GroupEvent::Evicted { why } => {
                (self.acts, self.members) = (false, BTreeSet::new());
                let mut acts = self.give_up(why);
                acts.push(ArbiterAction::Release);
                acts
            }
            GroupEvent::Ended { why } => {
                (self.acts, self.members) = (false, BTreeSet::new());
                self.give_up(why)
            }
            GroupEvent::Message { from, bytes } => self.said(*from, bytes),
        }
    }

    fn said(&mut self, from: NodeId, bytes: &[u8]) -> Vec<ArbiterAction> {
        let Some((&kind, name)) = bytes.split_first() else { return Vec::new() };
        let Ok(name) = std::str::from_utf8(name) else { return Vec::new() };
        let is_mine = self.me == Some(from);
        let Some(resource) = self.resources.get_mut(name).filter(|r| is_mine || r.peer == from) else {
            return Vec::new();
        };
        let tell = |word| ArbiterAction::Tell(name.to_owned(), word);
        match kind {
            MSG_PEER_LOST if resource.claim.is_none() => {
                resource.claim = Some(from);
                if is_mine {
                    return Vec::new();
                }
                let why = "the connection is lost, and the peer goes on";
                vec![
                    tell(ClusterVerdict::GiveUp(why.to_owned())),
                    ArbiterAction::Say(message(MSG_YIELDED, name)),
                ]
            }
            MSG_YIELDED if resource.claim.take().is_some_and(|claim| claim != from) => {
                let goes_on = (!is_mine).then(|| tell(ClusterVerdict::Harmless));
                goes_on.into_iter().chain([tell(ClusterVerdict::Together)]).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, NodeIncarnation};
    use ha_node::group::GroupMembers;

    use super::*;

    const ALICE: NodeId = NodeId(1);
    const BOB: NodeId = NodeId(2);

    fn life(node: NodeId) -> NodeIncarnation {
        NodeIncarnation { cluster: "c".into(), node, incarnation: Incarnation(1), epoch: Epoch(1) }
    }

    fn members(all: &[NodeId], joined: &[NodeId], left: &[NodeId], feared: &[NodeId]) -> GroupEvent {
        let lives = |ids: &[NodeId]| ids.iter().map(|&id| life(id)).collect();
        GroupEvent::Members(GroupMembers {
            place: 1,
            all: all.to_vec(),
            joined: lives(joined),
            left: left.to_vec(),
            feared: lives(feared),
        })
    }

    fn tell(word: ClusterVerdict) -> ArbiterAction {
        ArbiterAction::Tell("r0".into(), word)
    }

    /// Both nodes are connected members.
    fn together() -> [ArbitrationRules; 2] {
        [(ALICE, BOB), (BOB, ALICE)].map(|(me, peer)| {
            let mut referee = ArbitrationRules::default();
            assert_eq!(referee.know("r0", peer), []);
            referee.hear(&members(&[ALICE, BOB], &[ALICE, BOB], &[], &[]));
            let acts = referee.hear(&GroupEvent::Active { life: life(me), epoch: Epoch(1) });
            assert_eq!(acts, [tell(ClusterVerdict::Together)]);
            referee
        })
    }

    #[test]
    fn resource_waits_until_the_failed_peer_is_fenced() {
        let [mut alice, _] = together();
        assert_eq!(alice.hear(&members(&[ALICE], &[], &[BOB], &[BOB])), [tell(ClusterVerdict::Apart)]);
        assert_eq!(alice.report_peer_lost("r0"), [tell(ClusterVerdict::Apart)]);
        assert_eq!(alice.hear(&GroupEvent::Harmless(life(BOB))), [tell(ClusterVerdict::Harmless)]);
        assert_eq!(alice.hear(&members(&[ALICE, BOB], &[BOB], &[], &[])), [tell(ClusterVerdict::Together)]);
        assert_eq!(alice.hear(&GroupEvent::Suspended), []);
        assert_eq!(alice.report_peer_lost("r0"), [], "who may not act says nothing");
    }

    #[test]
    fn evicted_node_demotes_before_releasing_the_group() {
        let [_, mut bob] = together();
        let acts = bob.hear(&GroupEvent::Evicted { why: "others went on".into() });
        assert_eq!(acts, [tell(ClusterVerdict::GiveUp("others went on".into())), ArbiterAction::Release]);
        assert!(!bob.acts());
    }

    #[test]
    fn exactly_one_member_continues_after_replication_link_fails() {
        let mut both = together();
        let said = both.each_ref().map(|referee| referee.report_peer_lost("r0"));
        let (mut queue, mut told) = (Vec::new(), [Vec::new(), Vec::new()]);
        // Both nodes report the failure, Bob first.
        for (from, acts) in [(BOB, said[1].clone()), (ALICE, said[0].clone())] {
            queue.extend(acts.into_iter().map(|act| (from, act)));
        }
        let mut at = 0;
        while let Some((from, ArbiterAction::Say(bytes))) = queue.get(at).cloned() {
            at += 1;
            for (who, referee) in both.iter_mut().enumerate() {
                for act in referee.hear(&GroupEvent::Message { from, bytes: bytes.clone().into() }) {
                    match act {
                        ArbiterAction::Tell(_, word) => told[who].push(word),
                        say => queue.push(([ALICE, BOB][who], say)),
                    }
                }
            }
        }
        assert!(matches!(told[0][..], [ClusterVerdict::GiveUp(_), ClusterVerdict::Together]), "{told:?}");
        assert_eq!(told[1], [ClusterVerdict::Harmless, ClusterVerdict::Together]);
        assert!(both.iter().all(|referee| referee.resources["r0"].claim.is_none()));
    }

    #[test]
    fn malformed_or_unrelated_messages_are_ignored() {
        let [mut alice, _] = together();
        for bytes in [&b""[..], b"l", b"lr1", b"gr0", b"x", &[b'l', 0xff]] {
            let bytes = bytes.to_vec().into();
            assert_eq!(alice.hear(&GroupEvent::Message { from: BOB, bytes }), []);
        }
        assert_eq!(alice.hear(&GroupEvent::Message { from: NodeId(3), bytes: b"lr0".to_vec().into() }), []);
    }
}
