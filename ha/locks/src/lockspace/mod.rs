//! One lockspace on one node. The crate documentation describes the protocol.

mod deadlock;
mod group_events;
mod holder;
mod local_requests;
mod master;
mod peers;
mod rebalance;
mod recovery;
mod report;
mod shards;
#[cfg(test)]
mod tests;
mod victims;

use std::collections::VecDeque;
use std::time::Duration;

use base::{Mono, NodeId};
use deadlock::DeadlockSearch;
use group_events::PendingJoin;
use peers::Peers;
use rebalance::Rebalancer;
use shards::{IDLE_RESOURCE_TTL, ShardMap};

use crate::core::{DEMOTED, GrantGate, HolderNotification, LOCAL_HOLDER, LockTable, RequestDone};
use crate::types::{Completion, LockEvent, LockId, LockReply, LockStatus};
use crate::value_block::ValueBlock;
use crate::wire::{self, FrameError, LockspaceBroadcast, Message};

/// The maximum number of this node's locks in a lockspace.
pub const LOCAL_LOCKS_MAX: usize = 4 << 20;
/// The total number of locks at which a master refuses new requests. A master always accepts reports of locks that are already
/// granted, because a new master must know about them.
pub const LOCKS_MAX: usize = 16 << 20;
/// The interval of a lockspace's periodic maintenance.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The configuration of a lockspace on this node.
#[derive(Clone, Copy, Debug)]
pub struct LockspaceConfig {
    /// This node.
    pub me: NodeId,
    /// The ID that identifies the lockspace in frames: [`crate::lockspace_id`].
    pub id: u32,
    /// The number of bytes at the end of a name that are ignored when its shard is chosen. Neighbouring names then share a
    /// master, so the first lock on a new one need not wait. The node that creates the lockspace sets this value for all members.
    pub tail: u8,
}

#[derive(Debug)]
enum JoinState {
    /// This node is not a member.
    Out,
    /// This node has joined the group, and is waiting to learn the master of each shard.
    Joining(PendingJoin),
    In,
}

/// The state machine of one lockspace on one node. It acts as the holder of this node's locks, and as the master of some shards.
#[derive(Debug)]
pub struct Lockspace {
    me: NodeId,
    pub(crate) core: LockTable,
    join_state: JoinState,
    peers: Peers,
    shards: ShardMap,
    rebalancer: Rebalancer,
    is_active: bool,
    lease_expiry: Mono,
    last_maintenance: Mono,
    pending_releases: Vec<LockId>,
    search: DeadlockSearch,
    events: VecDeque<LockEvent>,
}

impl Lockspace {
    /// Creates a lockspace that has not joined its group yet.
    pub fn new(config: LockspaceConfig) -> Lockspace {
        let LockspaceConfig { me, id, tail } = config;
        Lockspace {
            me,
            core: LockTable::new(),
            join_state: JoinState::Out,
            peers: Peers::new(me, id),
            shards: ShardMap::new(me, tail),
            rebalancer: Rebalancer::new(me),
            is_active: false,
            lease_expiry: Mono::ZERO,
            last_maintenance: Mono::ZERO,
            pending_releases: Vec::new(),
            search: DeadlockSearch::default(),
            events: VecDeque::new(),
        }
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Sets the end of this node's lease, from `ha_cluster::node::Node::lease_expiry`. Nothing is granted after that time.
    pub fn handle_lease(&mut self, now: Mono, until: Mono) {
        let was_active = self.has_lease(now);
        self.lease_expiry = until;

        if !was_active && self.has_lease(now) {
            self.resume_grants(now);
        }
    }

    fn has_lease(&self, now: Mono) -> bool {
        self.is_active && now < self.lease_expiry
    }

    /// When to call [`Lockspace::tick`].
    pub fn next_deadline(&self) -> Mono {
        if matches!(self.join_state, JoinState::In) {
            self.last_maintenance + MAINTENANCE_INTERVAL
        } else {
            Mono::NEVER
        }
    }

    /// Drops expired idle resources, and moves shards to the nodes that use them.
    pub fn tick(&mut self, now: Mono) {
        if now < self.next_deadline() {
            return;
        }

        self.last_maintenance = now;
        while let Some((r, since)) = self.core.longest_idle()
            && now.since(since) >= IDLE_RESOURCE_TTL
        {
            self.core.drop_resource(r);
        }

        self.shards.expire_lost_values(now);
        self.resume_grants(now);

        // These abandoned locks were busy when their release was last tried.
        for id in std::mem::take(&mut self.pending_releases) {
            self.release_abandoned(now, id);
        }

        self.rebalance(now);
        self.check_long_waits(now);
    }

    /// Hands this node's shards and their value blocks to other members before it leaves. The node must have released its locks.
    /// [`LockEvent::Retired`] follows. If the node leaves without this call, only the value blocks are lost.
    pub fn retire(&mut self, now: Mono) {
        let is_member = matches!(self.join_state, JoinState::In);
        self.rebalancer.depart(is_member);

        if is_member {
            self.peers.queue_broadcast(&LockspaceBroadcast::Leave);
            self.rebalance(now);
        } else {
            self.events.push_back(LockEvent::Retired);
        }
    }

    fn rebalance(&mut self, now: Mono) {
        let may_move = !self.peers.is_fence_pending() && self.has_lease(now);
        if may_move && self.rebalancer.rebalance(&self.core, &self.shards, &mut self.peers) {
            self.events.push_back(LockEvent::Retired);
        }
    }

    /// Handles the next frame from a member. After an error, the caller must close the connection and call
    /// [`Lockspace::handle_connection_closed`].
    pub fn handle_frame(&mut self, now: Mono, from: NodeId, frame: &[u8]) -> Result<(), FrameError> {
        let epoch = wire::epoch(frame)?;
        if matches!(self.join_state, JoinState::Out) {
            return Ok(());
        }

        let is_early = epoch > self.peers.epoch();
        let link = self.peers.link(from);
        if !matches!(self.join_state, JoinState::In) || link.has_early_frames() || is_early {
            return link.buffer_early_frame(frame);
        }
        if !link.accepts_epoch(epoch) {
            return Ok(());
        }

        self.process_frame(now, from, epoch, frame)
    }

    /// Whether more frames from a node can be accepted. While the sender is in a later epoch than this node, its connection is
    /// not read.
    pub fn can_accept_frames(&self, from: NodeId) -> bool {
        self.peers.can_accept_frames(from)
    }

    fn process_frame(&mut self, now: Mono, from: NodeId, epoch: u64, frame: &[u8]) -> Result<(), FrameError> {
        let Some(holder) = self.peers.members().find(from) else { return Ok(()) };
        for message in wire::messages(frame) {
            self.handle_message(now, (holder, from, epoch), message?);
        }
        Ok(())
    }

    /// Processes the buffered frames whose epoch this node has now reached.
    fn process_early_frames(&mut self, now: Mono) {
        let nodes: Vec<NodeId> = self.peers.members().links.keys().copied().collect();
        let reached = self.peers.epoch();

        for node in nodes {
            while let Some(frame) = self.peers.link(node).pop_early_frame(reached) {
                let epoch = wire::epoch(&frame).unwrap_or_default();
                if self.process_frame(now, node, epoch, &frame).is_err() {
                    self.handle_connection_closed(now, node);
                }
            }
        }
    }

    /// Handles the end of the connection to a node. Frames in flight may have been lost. Call it before anything is sent or
    /// received on the next connection.
    pub fn handle_connection_closed(&mut self, _now: Mono, peer: NodeId) {
        self.peers.handle_connection_closed(peer);
    }

    /// The next frame to send, with its recipient.
    pub fn poll_frame(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.peers.poll_frame()
    }

    /// The next message to broadcast to the group.
    pub fn poll_broadcast(&mut self) -> Option<Vec<u8>> {
        self.peers.poll_broadcast()
    }

    /// The next event for users.
    pub fn poll_event(&mut self) -> Option<LockEvent> {
        self.events.pop_front()
    }

    /// Prepares the core to process a shard that this node masters.
    fn prepare_core_for_shard(&mut self, now: Mono, shard: u16) {
        self.core.gate = self.shards.gate(self.peers.members(), self.has_lease(now), shard);
        self.core.may_have_lost_values = self.shards.may_have_lost_values(shard);
    }

    /// Grants the requests that were deferred while grants were not allowed.
    fn resume_grants(&mut self, now: Mono) {
        self.finish_ready_rebuilds(now);
        if !self.has_lease(now) || self.core.stalled.is_empty() {
            return;
        }

        for r in std::mem::take(&mut self.core.stalled) {
            let resource = self.core.resource_mut(r);
            if std::mem::take(&mut resource.stalled) && self.shards.is_master(self.core.resource(r).shard) {
                self.prepare_core_for_shard(now, self.core.resource(r).shard);
                if self.core.gate == GrantGate::Open {
                    self.core.grant_waiting(now, r);
                    self.core.complete_deferred(now, r);
                }
            }
        }

        self.deliver_effects(None);
    }

    /// Notifies holders of the core's decisions. The completion of `requested_lock`, a lock of this node, is returned instead.
    fn deliver_effects(&mut self, requested_lock: Option<u64>) -> Option<Completion> {
        let mut reply = None;
        let mut effects = std::mem::take(&mut self.core.effects);
        for effect in effects.drain(..) {
            match effect {
                HolderNotification::Done(done) if done.holder == LOCAL_HOLDER => {
                    let completion = completion(&done);
                    if requested_lock == Some(done.id) && reply.is_none() {
                        reply = Some(completion);
                    } else {
                        self.events.push_back(LockEvent::Done(completion));
                    }
                }
                HolderNotification::Done(done) => self.peers.send_completion(&done),
                HolderNotification::Blocks { holder: LOCAL_HOLDER, id, token, mode, .. } => {
                    self.events.push_back(LockEvent::Blocks { lock: LockId(id), token, mode });
                }
                HolderNotification::Blocks { holder, id, shard, mode, .. } => {
                    self.peers.notify_holder(holder, &Message::Blocks { shard, id, mode });
                }
                HolderNotification::Demoted { holder: LOCAL_HOLDER, .. } => {}
                HolderNotification::Demoted { holder, id, shard } => {
                    self.peers.notify_holder(holder, &Message::Demoted { shard, id });
                }
            }
        }

        self.core.effects = effects;
        reply
    }

    fn reply(&mut self, id: u64) -> LockReply {
        self.deliver_effects(Some(id)).map_or(LockReply::Pending(LockId(id)), LockReply::Done)
    }
}

impl Completion {
    fn lost(lock: LockId, token: u64) -> Completion {
        let is_demoted = false;
        let is_alternate_mode = false;
        let is_value_invalid = false;
        let status = LockStatus::Lost;
        let mode = None;
        let value = None;

        Completion { lock, token, status, mode, is_demoted, is_alternate_mode, is_value_invalid, value }
    }
}

fn completion(done: &RequestDone) -> Completion {
    let ValueBlock { valid, bytes, .. } = done.value;
    let granted = done.status == LockStatus::Granted;
    Completion {
        lock: LockId(done.id),
        token: done.token,
        status: done.status,
        mode: done.mode,
        is_demoted: done.status_flags & DEMOTED != 0,
        is_alternate_mode: done.status_flags & crate::core::ALTMODE != 0,
        is_value_invalid: granted && done.reads && !valid,
        value: (granted && done.reads).then_some(bytes),
    }
}
