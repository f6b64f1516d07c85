//! A simulated group client. It sends messages, acts while its lease is valid, and takes over from fenced incarnations.

use base::{Entropy, NodeId, NodeIncarnation};
use ha_node::Node;
use ha_node::group::GroupEvent;

use super::fence_devices::keep;
use super::{ClusterEvent, ClusterSim, MS, Mutation};
use crate::Failure;

/// The name of the group.
pub(super) const GROUP: &str = "work";

/// Encodes the event that an incarnation was fenced, which all nodes must receive in one order along with the messages.
fn number(life: &NodeIncarnation) -> u64 {
    1 << 63 | u64::from(life.node.0) << 56 | (life.incarnation.0 & 0xff_ffff) << 32 | life.epoch.0
}

impl ClusterSim {
    /// Sends a message from the node, if it is allowed to.
    pub(super) fn talk(&mut self, id: NodeId) -> Option<u64> {
        self.messages += 1;
        let message = u64::from(id.0) << 32 | self.messages;
        let awake = self.machines[&id].paused <= self.now();
        let active = awake && self.machines[&id].node.as_ref().is_some_and(Node::is_active);
        let bytes = message.to_le_bytes();
        let taken = active.then(|| self.with(id, |n, cx| n.send(cx, GROUP, &bytes).is_ok())).flatten();
        taken.filter(|&t| t).map(|_| message)
    }

    /// Handles a group event on a node.
    pub(super) fn news(&mut self, id: NodeId, news: GroupEvent) {
        match news {
            GroupEvent::Message { bytes, .. } => self.heard(id, &bytes),
            GroupEvent::Members(members) => self.machine(id).members = members.all,
            GroupEvent::Active { life, .. } => self.machine(id).acts = Some(life),
            GroupEvent::Suspended => self.machine(id).acts = None,
            GroupEvent::Evicted { .. } => {
                let machine = self.machine(id);
                machine.acts = None;
                machine.members.clear();
            }
            GroupEvent::Harmless(life) => {
                self.note("harmless", &[u64::from(id.0), u64::from(life.node.0), life.epoch.0]);
                if !self.parted.contains(&life) {
                    let result = self.checks.delivered(id, number(&life));
                    self.check(result);
                }
                keep(&mut self.taken, life);
                self.ids().into_iter().for_each(|id| self.act(id));
            }
            GroupEvent::Ended { .. } => {
                let incarnation = self.machines[&id].incarnation;
                let after = self.random.below(100 * MS);
                self.push(after, ClusterEvent::Part { node: id, incarnation });
            }
        }
    }

    /// The group's client has stopped, so the node leaves the group.
    pub(super) fn part(&mut self, id: NodeId) {
        let life = self.machine(id).node.as_ref().map(Node::life);
        self.parted.extend(life);
        self.machine(id).acts = None;
        self.with(id, |n, cx| n.part(cx, GROUP));
    }

    /// Lets the group's client use its state if its lease is valid, and checks that no other node has taken that state over.
    pub(super) fn act(&mut self, id: NodeId) {
        let machine = &self.machines[&id];
        // A node whose clock was stopped cannot detect that its lease has expired.
        let Some(life) = machine.acts.as_ref().filter(|_| machine.paused <= self.now() && !machine.froze)
        else {
            return;
        };
        let until = machine.node.as_ref().and_then(Node::acts_until);
        let may = until.is_some_and(|until| machine.when(until) > self.now());
        if !may && self.mutation != Some(Mutation::ActLate) {
            return;
        }
        if let Some(last) = self.taken.iter().find(|last| life.is_covered_by(last)) {
            let text = format!("life {life} acts on what was taken over from all up to {last}");
            self.check(Err(Failure(text)));
        }
    }

    fn heard(&mut self, id: NodeId, bytes: &[u8]) {
        let Ok(bytes) = <[u8; 8]>::try_from(bytes) else { return };
        let mut message = u64::from_le_bytes(bytes);
        if id == NodeId(1) {
            match self.mutation {
                Some(Mutation::LoseMessage) if self.random.below(50) == 0 => return,
                Some(Mutation::SwapMessages) if self.held.is_none() => {
                    self.held = Some(message);
                    return;
                }
                Some(Mutation::SwapMessages) => {
                    let held = self.held.replace(message);
                    message = held.unwrap_or(message);
                    if self.random.below(20) == 0 {
                        message = self.held.replace(message).unwrap_or(message);
                    }
                }
                _ => {}
            }
        }
        self.note("message", &[u64::from(id.0), message]);
        let result = self.checks.delivered(id, message);
        self.check(result);
    }
}
