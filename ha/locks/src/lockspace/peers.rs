//! The other members of a lockspace as this node sees them: who they are, the epoch, and what is queued for them.

use std::collections::VecDeque;

use base::{NodeId, NodeIncarnation};
use ha_cluster::node::group::GroupMembers as Group;

use super::shards::ShardMap;
use crate::core::{LOCAL_HOLDER, RequestDone};
use crate::members::{Member, MemberTable, PeerChannel};
use crate::types::{LockStatus, MembershipChange};
use crate::wire::{LockspaceBroadcast, MemberEntry, Message};

/// The number of low epoch bits that count events within one position of the group's order. One position cannot produce enough
/// events to overflow them.
pub(super) const EVENT_COUNTER_BITS: u32 = 20;

#[derive(Debug)]
pub(super) struct Peers {
    me: NodeId,
    /// The ID that identifies the lockspace in frames: [`crate::lockspace_id`].
    id: u32,
    /// Counts the group events, identically on all members.
    epoch: u64,
    /// The epoch that this node had reached when it last left the lockspace.
    previous_epoch: u64,
    members: MemberTable,
    /// The failed nodes that are not fenced yet, whether or not they were in this group. All members have the same list.
    awaiting_fence: Vec<NodeIncarnation>,
    change: MembershipChange,
    pending_broadcasts: VecDeque<Vec<u8>>,
}

impl Peers {
    pub fn new(me: NodeId, id: u32) -> Peers {
        let (awaiting_fence, change, pending_broadcasts) = Default::default();
        let members = MemberTable::new(me);

        Peers { me, id, epoch: 0, previous_epoch: 0, members, awaiting_fence, change, pending_broadcasts }
    }

    pub fn members(&self) -> &MemberTable {
        &self.members
    }

    pub fn link(&mut self, node: NodeId) -> &mut PeerChannel {
        self.members.link(node)
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn next_epoch(&mut self) {
        self.epoch = self.epoch.saturating_add(1);
    }

    pub fn adopt_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    /// Chooses the first epoch of a state that is created at `position` in the group's order.
    pub fn create_epoch(&mut self, position: u64) {
        // The new epoch must exceed all earlier ones, because their frames may still be in flight. The position alone does not
        // ensure that, because it restarts after all nodes have left.
        let after_previous = (self.previous_epoch >> EVENT_COUNTER_BITS) + 1;
        self.epoch = (position << EVENT_COUNTER_BITS).max(after_previous << EVENT_COUNTER_BITS);
    }

    /// Forgets all members, because this node has left the lockspace.
    pub fn leave(&mut self) {
        self.previous_epoch = self.previous_epoch.max(self.epoch);
        self.epoch = 0;
        self.pending_broadcasts.clear();

        let links = std::mem::take(&mut self.members.links);
        self.members = MemberTable { links, ..MemberTable::new(self.me) };
        self.members.links.values_mut().for_each(PeerChannel::close);
    }

    /// Whether a failed node is not fenced yet.
    pub fn is_fence_pending(&self) -> bool {
        !self.awaiting_fence.is_empty()
    }

    /// Marks a node that has left `group` as failed, and returns its holder number.
    pub fn mark_failed(&mut self, group: &Group, node: NodeId) -> Option<u8> {
        let holder = self.members.find(node)?;
        let member = self.members.find_mut(node)?;
        member.has_failed = true;
        member.incarnation =
            group.awaiting_fence.iter().find(|incarnation| incarnation.node == node).cloned();

        self.members.link(node).close();
        Some(holder)
    }

    /// Applies a membership change whose departed nodes are already marked as failed.
    pub fn add_joined(&mut self, group: &Group) {
        self.awaiting_fence.clone_from(&group.awaiting_fence);
        for incarnation in &group.joined {
            self.members.add(Member::new(incarnation.node));
        }

        self.record_membership_change(group);
    }

    /// Records that an incarnation has been fenced or has left. Returns the holders that have ended with it.
    pub fn record_fenced(&mut self, incarnation: &NodeIncarnation) -> Vec<u8> {
        self.awaiting_fence.retain(|unfenced| !unfenced.is_covered_by(incarnation));
        let is_covered = |m: &Member| {
            m.has_failed
                && m.node == incarnation.node
                && m.incarnation.as_ref().is_none_or(|failed| failed.is_covered_by(incarnation))
        };

        self.members.iter().filter(|(_, m)| is_covered(m)).map(|(holder, _)| holder).collect()
    }

    pub fn remove(&mut self, holder: u8) {
        self.members.all[usize::from(holder)] = None;
    }

    pub fn mark_leaving(&mut self, node: NodeId) {
        if let Some(member) = self.members.find_mut(node) {
            member.is_leaving = true;
        }
    }

    /// Records a joining node's request for the state. The first member replies.
    pub fn handle_state_request(&mut self, shards: &ShardMap, to: NodeId, number: u64) {
        let Some(member) = self.members.find_mut(to) else { return };
        member.last_state_request = number;
        if self.members.first_member() != Some(self.me) {
            return;
        }

        let present = self.members.iter().filter(|(_, m)| !m.has_failed);
        let members = present.map(|(_, m)| {
            let Member { node, is_synced, is_leaving, last_state_request, .. } = *m;
            MemberEntry { node, is_synced, is_leaving, last_state_request }
        });

        let (epoch, tail, masters) = (self.epoch, shards.tail(), shards.master_runs());
        self.queue_broadcast(&LockspaceBroadcast::State {
            to,
            number,
            epoch,
            tail,
            members: members.collect(),
            masters,
        });
    }

    /// The last membership change.
    pub fn change(&self) -> MembershipChange {
        let fencing = self.members.iter().filter(|(_, m)| m.has_failed).map(|(_, m)| m.node).collect();
        MembershipChange { fencing, ..self.change.clone() }
    }

    pub fn queue_broadcast(&mut self, broadcast: &LockspaceBroadcast) {
        self.pending_broadcasts.push_back(broadcast.encode());
    }

    pub fn send_message(&mut self, to: NodeId, message: &Message<'_>) {
        self.members.link(to).send((self.id, self.epoch), message);
    }

    pub fn notify_holder(&mut self, holder: u8, message: &Message<'_>) {
        if let Some(to) = self.members.get(holder).filter(|m| !m.has_failed).map(|m| m.node) {
            self.send_message(to, message);
        }
    }

    pub fn send_completion(&mut self, done: &RequestDone) {
        let RequestDone { shard, id, op, status, mode, status_flags, .. } = *done;
        let value = Some(done.value).filter(|v| status == LockStatus::Granted && (v.number > 0 || !v.valid));
        self.notify_holder(done.holder, &Message::Done { shard, id, op, status, mode, status_flags, value });
    }

    pub fn send_unlock_reply(&mut self, to: NodeId, (shard, id, op): (u16, u64, u32)) {
        let status = LockStatus::Unlocked;
        let mode = None;
        self.send_message(to, &Message::Done { shard, id, op, status, mode, status_flags: 0, value: None });
    }

    /// Adds the current members, and the failed nodes in `awaiting_fence` that are not current members.
    pub fn add_members(&mut self, all: &[MemberEntry], awaiting_fence: &[NodeIncarnation]) {
        self.awaiting_fence = awaiting_fence.to_vec();
        for &MemberEntry { node, is_synced, is_leaving, last_state_request } in all {
            let member = Member { is_synced, is_leaving, last_state_request, ..Member::new(node) };
            if node == self.me {
                self.members.all[usize::from(LOCAL_HOLDER)] = Some(member);
            } else {
                self.members.add(member);
            }
        }

        for incarnation in
            awaiting_fence.iter().filter(|incarnation| all.iter().all(|m| m.node != incarnation.node))
        {
            let failed = Member {
                incarnation: Some(incarnation.clone()),
                has_failed: true,
                ..Member::new(incarnation.node)
            };
            self.members.add(failed);
        }
    }

    /// Records that a member has received the state. From now on, all members exchange frames with it. Returns whether
    /// the member is new.
    pub fn mark_synced(&mut self, to: NodeId, number: u64) -> bool {
        let Some(member) =
            self.members.find_mut(to).filter(|m| m.last_state_request == number && !m.is_synced)
        else {
            return false;
        };

        member.is_synced = true;
        let others = if to == self.me { self.members.synced_members() } else { vec![to] };
        for other in others.into_iter().filter(|id| *id != self.me) {
            self.members.link(other).open(self.epoch);
        }

        true
    }

    pub fn record_membership_change(&mut self, group: &Group) {
        let failed = group
            .left
            .iter()
            .filter(|id| group.awaiting_fence.iter().any(|incarnation| incarnation.node == **id));
        self.change = MembershipChange {
            members: group.all.clone(),
            joined: group.joined.len(),
            removed: group.left.len(),
            failed: failed.count(),
            sequence: (self.change.sequence.0 + 1, 0),
            fencing: Vec::new(),
        };
    }

    pub fn can_accept_frames(&self, from: NodeId) -> bool {
        !self.members.links.get(&from).is_some_and(PeerChannel::has_early_frames)
    }

    pub fn poll_frame(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.members.links.iter_mut().find_map(|(node, link)| Some((*node, link.poll_frame()?)))
    }

    pub fn poll_broadcast(&mut self) -> Option<Vec<u8>> {
        self.pending_broadcasts.pop_front()
    }

    pub fn handle_connection_closed(&mut self, peer: NodeId) {
        let link = self.members.link(peer);
        let since = link.since;
        let was_broken = link.is_broken;
        link.handle_disconnect();

        if let Some(since) = since.filter(|_| !was_broken) {
            self.queue_broadcast(&LockspaceBroadcast::LinkBroken { peer, since });
        }
    }
}
