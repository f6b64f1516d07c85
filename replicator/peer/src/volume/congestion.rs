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

use std::time::Duration;

use base::Mono;
use replicator_wire::packet::BlockAck;
use replicator_wire::{ConnectionState as Conn, DiskState, Extent, MetaPacket, Protocol, ReplicaState};

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::api::{DisconnectReason, EngineAction};
use crate::link::LinkState;

/// The initial and the maximum delay before a resync.
const RESYNC_BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const RESYNC_BACKOFF_MAX: Duration = Duration::from_secs(64);

/// The backoff state of Ahead mode.
#[derive(Debug, Default)]
pub(super) struct AheadBackoff {
    /// When this node last went Ahead. `pause` is the delay that follows.
    since: Option<Mono>,
    pause: Duration,
    /// When the delay ends. `is_over` records that it has.
    due: Option<Mono>,
    is_over: bool,
}

impl AheadBackoff {
    pub(super) fn due(&self) -> Option<Mono> {
        self.due.filter(|_| !self.is_over)
    }

    fn begin(&mut self, now: Mono) {
        let is_again = self.since.is_some_and(|since| now.since(since) < self.pause * 2 + RESYNC_BACKOFF_MAX);
        self.pause = if is_again { (self.pause * 2).min(RESYNC_BACKOFF_MAX) } else { RESYNC_BACKOFF_INITIAL };
        (self.since, self.due, self.is_over) = (Some(now), None, false);
    }

    /// Whether the delay has expired. It starts with the first call.
    fn is_over(&mut self, now: Mono) -> bool {
        let due = *self.due.get_or_insert(now + self.pause);
        self.is_over |= now >= due;
        self.is_over
    }
}

impl ReplicatedVolume {
    /// Whether a write must wait. It waits for an old peer that has this node's bitmap and cannot be told of further blocks. It
    /// also waits for a full link under protocol A, the only protocol in which writes do not wait for the peer anyway.
    pub(super) fn must_delay_write(&self, env: &VolumeContext<'_, '_>) -> bool {
        let is_told = |line: &LinkState| line.agreed.dialect.has_out_of_sync();
        if self.state.connection == Conn::WFBitMapS && !env.line.as_ref().is_none_or(is_told) {
            return true;
        }
        // With pull-ahead, the node goes Ahead before it reaches this limit.
        let most =
            self.config.congestion.map_or(0, |rule| rule.bytes * 2).max(self.config.unacked_write_bytes_max);
        let is_full = |line: &LinkState| line.agreed.protocol == Protocol::A && line.sent.bytes() >= most;
        self.mirrors() && env.line.as_ref().is_some_and(is_full)
    }

    /// Whether writes are waiting for the link, or would be if this node had not gone Ahead.
    pub fn is_congested(&self) -> bool {
        !self.unsent.is_empty() || self.state.connection == Conn::Ahead
    }

    /// Resumes writes that were waiting for the link. Returns whether there were any.
    pub(super) fn resume_unsent_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut moved = false;
        while !self.must_delay_write(env)
            && let Some(key) = self.unsent.pop_front()
        {
            moved = true;
            self.go_on(env, key);
        }
        moved
    }

    /// Goes Ahead or disconnects if too much is in transit to the peer. Called before each write.
    pub(super) fn check_congestion(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(rule), Some(line), Some(disk)) =
            (self.config.congestion, env.line.as_ref(), self.disk.as_ref())
        else {
            return;
        };
        let may = line.agreed.protocol == Protocol::A
            && line.agreed.dialect.has_out_of_sync()
            && matches!(self.state.connection, Conn::Connected | Conn::SyncSource)
            && self.state.disk == DiskState::UpToDate
            && self.state.peer_disk >= DiskState::Inconsistent;
        let is_full = rule.bytes > 0 && line.sent.bytes() >= rule.bytes;
        if !may || !is_full && disk.metadata.log().in_use() < rule.extents {
            return;
        }
        if rule.disconnects {
            return env.out.push_back(EngineAction::HangUp(DisconnectReason::Congested));
        }
        self.ahead.begin(env.cx.now);
        self.bitmaps.restart();
        self.change(env, ReplicaState { connection: Conn::Ahead, ..self.state });
        self.cancel_served(env);
    }

    /// Starts the resync of the marked blocks once the link has drained.
    pub(super) fn advance_ahead(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection != Conn::Ahead {
            self.ahead.due = None;
            return false;
        }
        let is_drained = env.line.as_ref().is_some_and(|line| line.sent.bytes() == 0);
        if !is_drained || !self.serving.is_empty() {
            return false;
        }
        self.ahead.is_over(env.cx.now) && self.try_start_sync_source(env)
    }

    /// Handles a resync request that the peer cancelled because it went Ahead.
    pub fn handle_resync_cancel(&mut self, env: &mut VolumeContext<'_, '_>, ack: &BlockAck) {
        let is_it = |key: &usize| matches!(self.works.get(*key), Some(VolumeOperation::Fetch(f)) if f.is_named(ack.id));
        match self.find_block_request(ack.extent).filter(is_it) {
            Some(key) => self.drop_fetch(key),
            None => {
                return self.is_late(env, format!("blocks that nobody asked for are called off: {ack:?}"));
            }
        }
        if let Some(resync) = &mut self.resync {
            resync.is_resync_cancelled = true;
        }
        self.advance(env);
    }

    /// Tells the peer that its resync request is cancelled.
    pub(super) fn send_cancellation(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        extent: Extent,
        id: replicator_wire::BlockId,
    ) {
        let seq = self.next_seq();
        self.answer(env, MetaPacket::RsCancel(BlockAck { extent, id, seq }));
    }
}
