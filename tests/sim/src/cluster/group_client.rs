//! A simulated group client. It sends messages, acts while its lease is valid, and takes over from fenced incarnations.

use base::{Entropy, NodeId, NodeIncarnation};
use ha_cluster::node::Node;
use ha_cluster::node::group::GroupEvent;

use super::fence_devices::record_latest;
use super::{ClusterEvent, ClusterSim, MS, Mutation};
use crate::Failure;

/// The name of the group.
pub(super) const GROUP: &str = "work";
/// Distinguishes the numbers of repeated `Fenced` events. No simulation reaches this epoch.
const FENCED_REPETITION: u64 = 1 << 24;

/// Encodes a `Fenced` event as a message number, so that the delivery check covers it. All nodes must receive the event at the same
/// position among the messages.
fn fenced_event_number(member: &NodeIncarnation) -> u64 {
    1 << 63 | u64::from(member.node.0) << 56 | (member.incarnation.0 & 0xff_ffff) << 32 | member.epoch.0
}

impl ClusterSim {
    /// Sends a message from the node, if it is allowed to.
    pub(super) fn send_group_message(&mut self, id: NodeId) -> Option<u64> {
        self.messages += 1;
        let message = u64::from(id.0) << 32 | self.messages;
        let awake = self.hosts[&id].paused_until <= self.now();
        let active = awake && self.hosts[&id].node.as_ref().is_some_and(Node::is_active);
        let bytes = message.to_le_bytes();
        let taken = active.then(|| self.with(id, |n, cx| n.send(cx, GROUP, &bytes).is_ok())).flatten();

        taken.filter(|&t| t).map(|_| message)
    }

    /// Handles a group event on a node.
    pub(super) fn handle_group_event(&mut self, id: NodeId, event: GroupEvent) {
        match event {
            GroupEvent::Message { bytes, .. } => self.receive_message(id, &bytes),
            GroupEvent::Members(members) => self.host_mut(id).members = members.all,
            GroupEvent::Active { incarnation: member, .. } => self.host_mut(id).active_as = Some(member),
            GroupEvent::Suspended => self.host_mut(id).active_as = None,
            GroupEvent::Evicted { .. } => {
                let host = self.host_mut(id);
                host.active_as = None;
                host.members.clear();
            }
            GroupEvent::Fenced(member) => {
                self.trace_event(
                    "group fenced",
                    &[u64::from(id.0), u64::from(member.node.0), member.epoch.0],
                );

                if !self.left_group.contains(&member) {
                    // A fence race may fence an incarnation again. All nodes must then receive the repetition too.
                    let mut number = fenced_event_number(&member);
                    while self.checks.has(id, number) {
                        number += FENCED_REPETITION;
                    }

                    let result = self.checks.check_delivery(id, number);
                    self.check(result);
                }

                record_latest(&mut self.taken_over, member);
                for id in self.ids() {
                    self.use_group_state(id);
                }
            }
            GroupEvent::Ended { .. } => {
                let incarnation = self.hosts[&id].incarnation;
                let after = self.random.below(100 * MS);
                self.push(after, ClusterEvent::LeaveGroup { node: id, incarnation });
            }
        }
    }

    /// The group's client has stopped, so the node leaves the group.
    pub(super) fn leave_group(&mut self, id: NodeId) {
        let member = self.host_mut(id).node.as_ref().map(Node::incarnation);
        self.left_group.extend(member);
        self.host_mut(id).active_as = None;
        self.with(id, |n, cx| n.leave_group(cx, GROUP));
    }

    /// Lets the group's client use its state if its lease is valid, and checks that no other node has taken that state over.
    pub(super) fn use_group_state(&mut self, id: NodeId) {
        let host = &self.hosts[&id];

        // A node whose clock was stopped cannot detect that its lease has expired.
        let Some(member) = host.active_as.as_ref().filter(|_| host.paused_until <= self.now() && !host.froze)
        else {
            return;
        };

        let until = host.node.as_ref().and_then(Node::lease_expiry);
        let has_lease = until.is_some_and(|until| host.when(until) > self.now());
        if !has_lease && self.mutation != Some(Mutation::ActWithoutLease) {
            return;
        }

        if let Some(last) = self.taken_over.iter().find(|last| member.is_covered_by(last)) {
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
                Some(Mutation::SwapMessages) if self.held_message.is_none() => {
                    self.held_message = Some(message);
                    return;
                }
                Some(Mutation::SwapMessages) => {
                    let held = self.held_message.replace(message);
                    message = held.unwrap_or(message);

                    if self.random.below(20) == 0 {
                        message = self.held_message.replace(message).unwrap_or(message);
                    }
                }
                _ => {}
            }
        }

        self.trace_event("message", &[u64::from(id.0), message]);
        let result = self.checks.check_delivery(id, message);
        self.check(result);
    }
}
