//! The invariants that must hold in a cluster under any faults. The numbers refer to the table in [`super`].

use std::collections::BTreeMap;

use base::{Epoch, Incarnation, NodeId, ViewId};
use ha_cluster::node::{MemberStanding, View};

use crate::{Failure, fail};

/// Identifies a view by its ID and its proposer's incarnation. The ID alone is not unique, because a reinstalled node restarts its
/// epoch count.
type ViewKey = (ViewId, Option<Incarnation>);

fn key(view: &View) -> ViewKey {
    (view.id, view.member(NodeId(view.id.proposer)).map(|m| m.incarnation))
}

/// The views and messages that the nodes have reported.
#[derive(Debug, Default)]
pub(super) struct InvariantChecker {
    views: BTreeMap<ViewKey, View>,
    /// The last quorate view.
    quorate: Option<ViewKey>,
    highest: BTreeMap<NodeId, Epoch>,
    /// All messages, in the order in which any node first received them.
    order: Vec<u64>,
    positions: BTreeMap<u64, usize>,
    /// Each node's position in that order. A node has none before the first message of its incarnation.
    cursors: BTreeMap<NodeId, usize>,
    /// Messages that a joining node received before any other node did. Their position in `order` is not known yet, because earlier
    /// messages may be delivered only to the other nodes.
    floating: BTreeMap<NodeId, Vec<u64>>,
}

impl InvariantChecker {
    /// I1, I7: checks a view that a node installed. `froze` means its clock was stopped for a while, and `running` lists the
    /// running nodes.
    pub fn check_view(
        &mut self,
        node: NodeId,
        view: &View,
        froze: bool,
        running: &[(NodeId, Incarnation)],
    ) -> Result<(), Failure> {
        let epoch = view.id.epoch;
        let highest = self.highest.insert(node, epoch);
        if let Some(highest) = highest.filter(|&h| epoch <= h) {
            fail!("node {node} installed a view of epoch {epoch} after one of epoch {highest}");
        }

        let first = !self.views.contains_key(&key(view));
        let same = self.views.entry(key(view)).or_insert_with(|| view.clone());
        if same != view {
            fail!("node {node}: view {} differs from the same view on other nodes", view.id);
        }

        // A node whose clock was stopped cannot know that the others continued without it. They fence it before they take
        // anything over, which [`super::fence_devices`] checks.
        let later = self.quorate.filter(|(last, _)| last.epoch > epoch);
        let out = later.is_some_and(|id| self.views[&id].member(node).is_none());
        if view.quorate && first && !(froze && out) { self.check_quorate_view(view, running) } else { Ok(()) }
    }

    fn check_quorate_view(&mut self, view: &View, running: &[(NodeId, Incarnation)]) -> Result<(), Failure> {
        let before = self.quorate.and_then(|id| self.views.get(&id));
        if let Some(last) = before.filter(|last| last.id.epoch >= view.id.epoch) {
            // In a two-node cluster, a node that outlives its peer may start again without knowing the peer's last view.
            let begins = view.members.len() == 1 && view.members[0].standing == MemberStanding::Fresh;
            let all_stopped = last.members.iter().all(|m| !running.contains(&(m.id, m.incarnation)));
            if !(begins && all_stopped) {
                fail!("two quorate partitions: view {} was installed after view {}", view.id, last.id);
            }
        }

        for m in view.members.iter().filter(|m| m.standing == MemberStanding::Continuing) {
            let was = before.and_then(|b| b.member(m.id)).filter(|b| b.standing != MemberStanding::Stale);
            if was.is_none_or(|b| b.incarnation != m.incarnation) {
                let last = before.map(|b| b.id).unwrap_or_default();
                fail!(
                    "two quorate partitions: node {} continues in view {}, but was not in view {last}",
                    m.id,
                    view.id
                );
            }
        }

        self.quorate = Some(key(view));
        Ok(())
    }

    /// I7: checks a message that a node received.
    pub fn check_delivery(&mut self, node: NodeId, message: u64) -> Result<(), Failure> {
        if self.cursors.contains_key(&node) {
            self.check_position(node, message)?;
        } else {
            self.floating.entry(node).or_default().push(message);
        }

        for node in self.floating.keys().copied().collect::<Vec<_>>() {
            let all = &self.floating[&node];
            let known = all.iter().enumerate().find_map(|(n, m)| Some((n, *self.positions.get(m)?)));

            // If no other node is left to establish what came before, the order starts here.
            let known = known.or_else(|| self.cursors.is_empty().then_some((0, self.order.len())));
            if let Some((first, start)) = known {
                self.cursors.insert(node, start);
                for message in self.floating.remove(&node).unwrap_or_default().into_iter().skip(first) {
                    self.check_position(node, message)?;
                }
            }
        }

        Ok(())
    }

    /// Checks that a node's next message is the next one in the global order.
    fn check_position(&mut self, node: NodeId, message: u64) -> Result<(), Failure> {
        let end = self.order.len();
        let position = *self.positions.entry(message).or_insert(end);
        if position == end {
            self.order.push(message);
        }

        if let Some(next) = self.cursors.insert(node, position + 1).filter(|&next| next != position) {
            fail!("node {node}: message {message:x} is at position {position}, but position {next} was next");
        }
        Ok(())
    }

    /// Forgets the position of a node that has lost its state.
    pub fn forget(&mut self, node: NodeId) {
        self.cursors.remove(&node);
        self.floating.remove(&node);
    }

    /// Forgets the epoch of a node that was reinstalled.
    pub fn renew(&mut self, node: NodeId) {
        self.highest.remove(&node);
    }

    /// Whether the node received the message.
    pub fn has(&self, node: NodeId, message: u64) -> bool {
        let position = self.positions.get(&message);
        position.is_some_and(|p| self.cursors.get(&node).is_some_and(|next| next > p))
    }
}
