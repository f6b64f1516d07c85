//! Handles group events, which all members receive in the same order.
//!
//! Each event starts an epoch. A joining node requests the current epoch and the masters of all shards. The reply describes the
//! state at the time of its request, and the node applies all later events itself, as the other members did. If all earlier
//! members have gone, no node can reply. The joining node then creates a new state, and waits for the fencing of all nodes that
//! may still hold locks.

use std::collections::BTreeSet;

use base::{Mono, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers as Group};

use super::peers::EVENT_COUNTER_BITS;
use super::shards::default_master;
use super::{JoinState, Lockspace};
use crate::core::{LOCAL_HOLDER, LockQueue};
use crate::name::SHARDS;
use crate::types::{Completion, LockEvent, LockId, LockStatus};
use crate::wire::{LockspaceBroadcast, MemberEntry, Message};

/// The maximum number of events that are buffered while this node waits for the state.
const BACKLOG_MAX: usize = 4096;

/// The state of a node that has just joined the group.
#[derive(Debug, Default)]
pub(super) struct PendingJoin {
    /// The group's members.
    all: Vec<NodeId>,
    /// The failed nodes that are not fenced yet.
    awaiting_fence: Vec<NodeIncarnation>,
    /// The position in the group's order.
    position: u64,
    /// The current members that may have the state.
    state_sources: BTreeSet<NodeId>,
    /// `state_sources` was nonempty at some time during this join.
    had_state_source: bool,
    /// The number of this node's last state request.
    last_state_request: u64,
    /// The number of this node's last state request that the group delivered, and the nodes that awaited fencing at that time.
    delivered_state_request: Option<(u64, Vec<NodeIncarnation>)>,
    backlog: Vec<GroupEvent>,
}

impl PendingJoin {
    fn is_matching_response(&self, me: NodeId, broadcast: &LockspaceBroadcast) -> bool {
        let expected = self.delivered_state_request.as_ref().map(|(number, _)| *number);
        matches!(broadcast, LockspaceBroadcast::State { to, number, .. } if *to == me && Some(*number) == expected)
    }
}

impl Lockspace {
    /// Handles a group event.
    pub fn handle_group_event(&mut self, now: Mono, event: &GroupEvent) {
        match event {
            GroupEvent::Active { .. } => {
                self.is_active = true;
                self.resume_grants(now);
            }
            GroupEvent::Suspended => self.is_active = false,
            GroupEvent::Evicted { reason } => {
                let was_joined = matches!(self.join_state, JoinState::In);
                self.discard_all_locks(reason);

                if !was_joined {
                    // Report the loss even if there were no locks, because the node rejoins only after each of its groups has
                    // confirmed that it holds nothing.
                    self.events.push_back(LockEvent::Lost { reason: reason.clone() });
                }
            }
            GroupEvent::Ended { reason } => self.discard_all_locks(reason),
            GroupEvent::Members(group)
                if group.joined.iter().any(|incarnation| incarnation.node == self.me) =>
            {
                self.begin_join(now, group);
            }
            _ => match &mut self.join_state {
                JoinState::Out => {}
                JoinState::Joining(_) => self.handle_event_while_joining(now, event),
                JoinState::In => {
                    self.apply_event(now, event);
                    self.process_early_frames(now);
                }
            },
        }
    }

    /// Drops all of this node's locks and state.
    fn discard_all_locks(&mut self, reason: &str) {
        for l in self.core.all().collect::<Vec<_>>() {
            self.core.dequeue(l);
            let lock = self.core.lock_mut(l);
            lock.mode = None;

            if lock.holder == LOCAL_HOLDER && lock.pending != crate::core::PendingOp::Nothing {
                let (lock, token) = (LockId(lock.id), lock.token);
                self.events.push_back(LockEvent::Done(Completion::lost(lock, token)));
            }

            self.core.free(l);
        }

        for shard in 0..SHARDS as u16 {
            for r in self.core.shard_resources(shard) {
                self.core.drop_resource(r);
            }
        }

        self.core.effects.clear();
        self.core.stalled.clear();

        if matches!(self.join_state, JoinState::In) {
            self.events.push_back(LockEvent::Lost { reason: reason.to_owned() });
        }

        self.join_state = JoinState::Out;
        self.is_active = false;
        self.pending_releases.clear();
        self.shards.abandon_rebuilds();
        self.rebalancer.leave();
        self.peers.leave();
    }

    fn begin_join(&mut self, now: Mono, group: &Group) {
        if !matches!(self.join_state, JoinState::Out) {
            self.discard_all_locks("this node has rejoined the lockspace's group");
        }

        self.peers.record_membership_change(group);
        let state_sources = group.all.iter().copied().filter(|id| *id != self.me).collect();
        let all = group.all.clone();
        let awaiting_fence = group.awaiting_fence.clone();
        let position = group.position;

        // A reply to an earlier join of this node may still arrive. It has another number, because each join has its own position
        // in the group's order.
        let last_state_request = position << EVENT_COUNTER_BITS;
        self.join_state = JoinState::Joining(PendingJoin {
            all,
            awaiting_fence,
            position,
            state_sources,
            last_state_request,
            ..PendingJoin::default()
        });

        self.request_or_create_state(now);
    }

    fn request_or_create_state(&mut self, now: Mono) {
        let JoinState::Joining(join) = &mut self.join_state else { return };
        if join.state_sources.is_empty() {
            let PendingJoin { all, awaiting_fence, position, had_state_source, .. } = std::mem::take(join);
            self.peers.create_epoch(position);
            self.create_initial_state(
                now,
                &all,
                &awaiting_fence,
                !had_state_source && awaiting_fence.is_empty(),
            );
        } else {
            join.had_state_source = true;
            join.last_state_request += 1;
            let number = join.last_state_request;
            self.peers.queue_broadcast(&LockspaceBroadcast::StateRequest { number });
        }
    }

    /// Creates a new state, because no member has one. `is_first` means that there was no earlier state.
    fn create_initial_state(
        &mut self,
        now: Mono,
        all: &[NodeId],
        awaiting_fence: &[NodeIncarnation],
        is_first: bool,
    ) {
        let to_entry = |id: &NodeId| MemberEntry {
            node: *id,
            is_synced: *id == self.me,
            is_leaving: false,
            last_state_request: 0,
        };

        let others = all.iter().map(to_entry).collect::<Vec<_>>();
        self.peers.add_members(&others, awaiting_fence);
        self.complete_join(now);

        let moves: Vec<(u16, NodeId)> = (0..SHARDS as u16).map(|shard| (shard, self.me)).collect();
        self.transfer_shards(now, &moves, !is_first);
    }

    fn complete_join(&mut self, now: Mono) {
        self.join_state = JoinState::In;
        self.last_maintenance = now;
        self.events.push_back(LockEvent::Joined);
    }

    /// Handles a group event while this node is still waiting for the state.
    fn handle_event_while_joining(&mut self, now: Mono, event: &GroupEvent) {
        let JoinState::Joining(join) = &mut self.join_state else { return };
        match event {
            GroupEvent::Members(group) => {
                self.peers.record_membership_change(group);
                let JoinState::Joining(join) = &mut self.join_state else { return };
                join.all.clone_from(&group.all);
                join.awaiting_fence.clone_from(&group.awaiting_fence);
                join.position = group.position;

                for id in group.left.iter() {
                    join.state_sources.remove(id);
                }

                if !group.left.is_empty() {
                    // Repeat the request, because the departed member may have been about to reply.
                    self.request_or_create_state(now);
                }
            }
            GroupEvent::Fenced(incarnation) => {
                join.awaiting_fence.retain(|unfenced| !unfenced.is_covered_by(incarnation));
            }
            GroupEvent::Message { from, bytes } => match LockspaceBroadcast::decode(bytes) {
                Some(LockspaceBroadcast::StateRequest { number }) if *from == self.me => {
                    join.delivered_state_request = Some((number, join.awaiting_fence.clone()));
                    join.backlog.clear();
                    return;
                }
                Some(broadcast @ LockspaceBroadcast::State { .. })
                    if join.is_matching_response(self.me, &broadcast) =>
                {
                    self.adopt_state(now, &broadcast, event);
                    return;
                }
                Some(LockspaceBroadcast::State { to, .. }) if to != self.me => {
                    join.state_sources.insert(to);
                }
                _ => {}
            },
            _ => {}
        }

        let JoinState::Joining(join) = &mut self.join_state else { return };
        if join.delivered_state_request.is_some() {
            join.backlog.push(event.clone());
        }

        if join.backlog.len() > BACKLOG_MAX {
            join.delivered_state_request = None;
            join.backlog = Vec::new();
            self.request_or_create_state(now);
        }
    }

    /// Adopts the state as of this node's request, and then applies the events since.
    fn adopt_state(&mut self, now: Mono, state: &LockspaceBroadcast, event: &GroupEvent) {
        let LockspaceBroadcast::State { epoch, tail, members, masters, .. } = state else { return };
        let JoinState::Joining(join) = &mut self.join_state else { return };
        let Some((_, awaiting_fence)) = join.delivered_state_request.take() else { return };
        let later = std::mem::take(&mut join.backlog);

        self.peers.adopt_epoch(*epoch);
        self.peers.add_members(members, &awaiting_fence);
        self.shards.adopt(*epoch, *tail, masters);

        self.join_state = JoinState::In;
        for earlier in &later {
            self.apply_event(now, earlier);
        }

        self.apply_event(now, event);
        self.complete_join(now);
        self.process_early_frames(now);
    }

    /// Applies a group event to the shared state.
    fn apply_event(&mut self, now: Mono, event: &GroupEvent) {
        self.peers.next_epoch();

        // Abandon the deadlock search, whose replies may never arrive.
        self.search = super::deadlock::DeadlockSearch::default();
        match event {
            GroupEvent::Members(group) => self.handle_membership_change(now, group),
            GroupEvent::Fenced(incarnation) => self.release_locks_of(now, incarnation),
            GroupEvent::Message { from, bytes } => {
                if let Some(broadcast) = LockspaceBroadcast::decode(bytes) {
                    self.handle_broadcast(now, *from, &broadcast);
                }
            }
            _ => {}
        }

        self.advance_rebuilds(now);
    }

    fn handle_broadcast(&mut self, now: Mono, from: NodeId, broadcast: &LockspaceBroadcast) {
        match broadcast {
            LockspaceBroadcast::StateRequest { number } => {
                self.peers.handle_state_request(&self.shards, from, *number);
            }
            LockspaceBroadcast::State { to, number, .. } => {
                if self.peers.mark_synced(*to, *number) {
                    self.rebalancer.record_new_member();
                }
            }
            LockspaceBroadcast::Move { to, shards } => {
                let is_synced = self.peers.members().synced_members().contains(to);
                let is_mastered_by_sender =
                    |shard: &&u16| usize::from(**shard) < SHARDS && self.shards.master(**shard) == from;
                let moves: Vec<_> =
                    shards.iter().filter(is_mastered_by_sender).map(|shard| (*shard, *to)).collect();

                // Only the current master knows what a failed node holds, so shards do not move until all failed nodes are
                // fenced.
                if is_synced && *to != from && !self.peers.is_fence_pending() {
                    self.transfer_shards(now, &moves, false);
                    if self.rebalancer.is_retiring() {
                        self.rebalance(now);
                    }
                }
            }
            LockspaceBroadcast::Leave => {
                self.peers.mark_leaving(from);
                if self.rebalancer.is_retiring() {
                    self.rebalance(now);
                }
            }
            LockspaceBroadcast::LinkBroken { peer, since } => {
                let other = if from == self.me { *peer } else { from };
                if from == self.me || *peer == self.me {
                    self.recover_link(now, other, *since);
                }
            }
        }
    }

    fn handle_membership_change(&mut self, now: Mono, group: &Group) {
        let mut affected = Vec::new();
        for node in &group.left {
            if let Some(holder) = self.peers.mark_failed(group, *node) {
                affected.extend(self.cancel_waiting_requests(now, holder));
            }
        }

        self.peers.add_joined(group);
        let masters = self.peers.members().eligible_masters();
        let shards = (0..SHARDS as u16).filter(|shard| group.left.contains(&self.shards.master(*shard)));
        let moves: Vec<_> =
            shards.filter_map(|shard| Some((shard, default_master(shard, &masters)?))).collect();

        if !moves.is_empty() {
            self.transfer_shards(now, &moves, true);
        }

        self.grant_on_resources(now, affected);
    }

    /// Cancels the waiting requests of a failed node. Its granted locks remain.
    fn cancel_waiting_requests(&mut self, now: Mono, holder: u8) -> Vec<u32> {
        let is_waiting = |l: &u32| {
            let lock = self.core.lock(*l);
            lock.holder == holder && matches!(lock.queue, LockQueue::Waiting | LockQueue::Converting)
        };

        let all: Vec<u32> = self.core.all().filter(is_waiting).collect();
        let affected = all.iter().map(|l| self.core.lock(*l).resource).collect();

        // The failed node does not receive these completions.
        for l in all {
            self.core.refuse(now, l, LockStatus::Cancelled);
        }

        self.deliver_effects(None);
        affected
    }

    /// Grants whatever has become grantable on these resources.
    fn grant_on_resources(&mut self, now: Mono, mut affected: Vec<u32>) {
        affected.sort_unstable();
        affected.dedup();

        for r in affected {
            let shard = self.core.resource(r).shard;
            if self.shards.is_master(shard) {
                self.prepare_core_for_shard(now, shard);
                self.core.grant_waiting(now, r);
                self.core.mark_idle(now, r);
            }
        }

        self.deliver_effects(None);
    }

    /// Frees the locks of an incarnation that has been fenced or has left.
    fn release_locks_of(&mut self, now: Mono, incarnation: &NodeIncarnation) {
        for holder in self.peers.record_fenced(incarnation) {
            let (affected, writers) = self.core.remove_holder_locks(holder);
            self.peers.remove(holder);
            self.invalidate_writer_values(holder, writers);
            self.grant_on_resources(now, affected);
        }
    }

    /// Recovers from lost messages between this node and another member. Each reports its locks to the other again.
    fn recover_link(&mut self, now: Mono, other: NodeId, since: u64) {
        let Some(holder) = self.peers.members().find(other) else { return };
        let epoch = self.peers.epoch();
        let link = self.peers.link(other);
        if link.since != Some(since) {
            // The loss happened before the link was last reopened.
            return;
        }

        link.open(epoch);
        let (affected, mut writers) = self.core.remove_holder_locks(holder);
        writers.extend(self.shards.stop_awaiting_report(holder));

        let local_shards: Vec<u16> = self.shards.mastered_by(self.me).collect();
        let peer_shards: Vec<u16> = self.shards.mastered_by(other).collect();

        for shard in peer_shards {
            self.report_shard_locks(now, shard);
        }

        self.peers.send_message(other, &Message::LocksReported { epoch });
        if !local_shards.is_empty() {
            self.shards.start_rebuild(epoch, local_shards, 1 << holder, writers);
            self.advance_rebuilds(now);
        }

        self.grant_on_resources(now, affected);
    }
}
