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
fn number(member: &NodeIncarnation) -> u64 {
    1 << 63 | u64::from(member.node.0) << 56 | (member.incarnation.0 & 0xff_ffff) << 32 | member.epoch.0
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
    pub(super) fn news(&mut self, id: NodeId, event: GroupEvent) {
        match event {
            GroupEvent::Message { bytes, .. } => self.receive_message(id, &bytes),
            GroupEvent::Members(members) => self.machine(id).members = members.all,
            GroupEvent::Active { life: member, .. } => self.machine(id).acts = Some(member),
            GroupEvent::Suspended => self.machine(id).acts = None,
            GroupEvent::Evicted { .. } => {
                let host = self.machine(id);
                host.acts = None;
                host.members.clear();
            }
            GroupEvent::Harmless(member) => {
                self.note("group fenced", &[u64::from(id.0), u64::from(member.node.0), member.epoch.0]);
                if !self.parted.contains(&member) {
                    let result = self.checks.delivered(id, number(&member));
                    self.check(result);
                }
                keep(&mut self.taken, member);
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
        let member = self.machine(id).node.as_ref().map(Node::life);
        self.parted.extend(member);
        self.machine(id).acts = None;
        self.with(id, |n, cx| n.part(cx, GROUP));
    }

    /// Lets the group's client use its state if its lease is valid, and checks that no other node has taken that state over.
    pub(super) fn act(&mut self, id: NodeId) {
        let host = &self.machines[&id];
        // A node whose clock was stopped cannot detect that its lease has expired.
        let Some(member) = host.acts.as_ref().filter(|_| host.paused <= self.now() && !host.froze) else {
            return;
        };
        let until = host.node.as_ref().and_then(Node::acts_until);
        let has_lease = until.is_some_and(|until| host.when(until) > self.now());
        if !has_lease && self.mutation != Some(Mutation::ActLate) {
            return;
        }
        if let Some(last) = self.taken.iter().find(|last| member.is_covered_by(last)) {
            let text = format!(
                "incarnation {member} uses state that was taken over from all incarnations up to {last}"
            );
            self.check(Err(Failure(text)));
        }
    }

    fn receive_message(&mut self, id: NodeId, bytes: &[u8]) {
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
