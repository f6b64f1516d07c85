//! Congestion handling (protocol A, `on-congestion pull-ahead`). If writes arrive faster than the link can carry them, this node
//! goes Ahead and only marks them in the bitmap.
//!
//! ```text
//!   Connected ─▶ Ahead ── all sent data is on the peer's disk, and the backoff has expired ─▶ SyncSource ─▶ Connected
//!                  ▲                                                                              │
//!                  └───────────────────────── congested again: the next backoff is longer ◀───────┘
//! ```
//!
//! Without this backoff, a link that stays too slow would start a resync every second and never finish one.

use replicator_wire::packet::BlockAck;
use replicator_wire::{ConnectionState as Conn, DiskState, Extent, MetaPacket, Protocol, ReplicaState};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation, WaitReason};
use crate::api::{DisconnectReason, EngineAction};
use crate::link::LinkState;

impl ReplicatedVolume {
    /// Whether a write must wait for the link. If the peer's version lacks OUT_OF_SYNC, writes wait during the bitmap exchange,
    /// because the peer would not learn which blocks they changed. Under protocol A, writes also wait while too much data is
    /// unacknowledged. Protocols B and C need no such limit, because each write waits for the peer. With DRBD 8.3, writes also wait
    /// at the end of a resync; see write_acks.rs.
    pub(super) fn must_delay_write(&self, env: &VolumeContext<'_, '_>) -> bool {
        let supports_out_of_sync = |link: &LinkState| link.parameters.dialect.has_out_of_sync();
        let reports_blocks = self.state.connection == Conn::WFBitMapS
            || self.state.connection == Conn::StartingSyncS && super::sizes::is_plinth_peer(env);
        if reports_blocks && !env.link.as_ref().is_none_or(supports_out_of_sync)
            || self.must_wait_for_resync_end(env)
        {
            return true;
        }
        // With pull-ahead, the node goes Ahead before it reaches this limit.
        let max_bytes = self
            .config
            .congestion
            .map_or(0, |policy| policy.bytes * 2)
            .max(self.config.unacked_write_bytes_max);
        let is_full =
            |link: &LinkState| link.parameters.protocol == Protocol::A && link.sent.bytes() >= max_bytes;
        self.replicates_to_peer() && env.link.as_ref().is_some_and(is_full)
    }

    /// Whether writes are waiting for the link, or would be if this node had not gone Ahead.
    pub fn is_congested(&self) -> bool {
        self.waiters.count(WaitReason::Link) > 0 || self.state.connection == Conn::Ahead
    }

    /// Resumes writes that were waiting for the link. Returns whether there were any.
    pub(super) fn resume_unsent_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        while !self.must_delay_write(env)
            && let Some(key) = self.waiters.pop(WaitReason::Link)
        {
            made_progress = true;
            self.resume_operation(env, key);
        }
        made_progress
    }

    /// Goes Ahead or disconnects if too much is in transit to the peer. Called before each write.
    pub(super) fn check_congestion(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(policy), Some(link), Some(disk)) =
            (self.config.congestion, env.link.as_ref(), self.disk.as_ref())
        else {
            return;
        };
        let policy_applies = link.parameters.protocol == Protocol::A
            && link.parameters.dialect.has_out_of_sync()
            && matches!(self.state.connection, Conn::Connected | Conn::SyncSource)
            && self.state.disk == DiskState::UpToDate
            && self.state.peer_disk >= DiskState::Inconsistent;
        let is_full = policy.bytes > 0 && link.sent.bytes() >= policy.bytes;
        if !policy_applies || !is_full && disk.metadata.log().in_use() < policy.extents {
            return;
        }
        if policy.disconnects {
            return env.actions.push_back(EngineAction::Disconnect(DisconnectReason::Congested));
        }
        self.ahead.begin(env.cx.now);
        self.exchange.restart();
        self.change_state(env, ReplicaState { connection: Conn::Ahead, ..self.state });
        self.cancel_unstarted_source_requests(env);
    }

    /// Starts the resync of the marked blocks once the link has drained.
    pub(super) fn advance_ahead(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection != Conn::Ahead {
            self.ahead.cancel();
            return false;
        }
        let is_drained = env.link.as_ref().is_some_and(|link| link.sent.bytes() == 0);
        if !is_drained || !self.source_requests.is_empty() {
            return false;
        }
        self.ahead.poll_expired(env.cx.now) && self.try_start_sync_source(env)
    }

    /// Handles a resync request that the peer cancelled because it went Ahead.
    pub fn handle_resync_cancel(&mut self, env: &mut VolumeContext<'_, '_>, ack: &BlockAck) {
        let matches_reply = |key: &usize| matches!(self.operations.get(*key), Some(VolumeOperation::Fetch(f)) if f.has_id(ack.id));
        match self.find_block_request(ack.extent).filter(matches_reply) {
            Some(key) => self.drop_fetch(key),
            None => {
                return self.handle_unexpected_reply(
                    env,
                    format!("received RS_CANCEL for blocks that were not requested: {ack:?}"),
                );
            }
        }
        if let Some(resync) = &mut self.resync {
            resync.cancel();
        }
        self.advance(env);
    }

    /// Tells the peer that its resync request is cancelled.
    pub(super) fn send_resync_cancel(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        extent: Extent,
        id: replicator_wire::BlockId,
    ) {
        let seq = self.ids.next_seq();
        self.send_meta(env, MetaPacket::RsCancel(BlockAck { extent, id, seq }));
    }
}
