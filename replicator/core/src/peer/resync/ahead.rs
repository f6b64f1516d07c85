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
use replicator_formats::wire::{ConnectionState as Conn, DiskState, Protocol, ReplicaState};

use super::Resync;
use crate::peer::api::CongestionPolicy;
use crate::peer::effect::ResyncStep;
use crate::peer::shared::context::Context;

const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Timer {
    #[default]
    Stopped,
    Running(Mono),
    Expired,
}

/// The delay before a node that has gone Ahead starts its resync.
#[derive(Debug, Default)]
pub struct AheadBackoff {
    /// When this node last went Ahead.
    since: Option<Mono>,
    delay: Duration,
    timer: Timer,
}

impl AheadBackoff {
    pub fn next_deadline(&self) -> Option<Mono> {
        if let Timer::Running(deadline) = self.timer { Some(deadline) } else { None }
    }

    pub fn is_stopped(&self) -> bool {
        self.timer == Timer::Stopped
    }

    fn begin(&mut self, now: Mono) {
        let is_repeated = self.since.is_some_and(|since| now.since(since) < self.delay * 2 + BACKOFF_MAX);

        self.delay = if is_repeated { (self.delay * 2).min(BACKOFF_MAX) } else { BACKOFF_INITIAL };
        self.since = Some(now);
        self.timer = Timer::Stopped;
    }

    /// Whether the delay has expired. The first call starts the timer.
    fn poll_expired(&mut self, now: Mono) -> bool {
        self.timer = match self.timer {
            Timer::Stopped => Timer::Running(now + self.delay),
            Timer::Running(deadline) if now < deadline => Timer::Running(deadline),
            Timer::Running(_) | Timer::Expired => Timer::Expired,
        };

        self.timer == Timer::Expired
    }
}

/// The policy to apply, if too much is in transit to the peer for another write.
pub fn congestion(cx: &Context<'_>) -> Option<CongestionPolicy> {
    let policy = cx.config.congestion?;
    let link = cx.link.as_deref()?;
    let state = cx.state();

    let can_go_ahead = link.parameters.protocol == Protocol::A
        && link.capabilities.out_of_sync
        && matches!(state.connection, Conn::Connected | Conn::SyncSource)
        && state.disk == DiskState::UpToDate
        && state.peer_disk >= DiskState::Inconsistent;
    let is_link_full = policy.bytes > 0 && link.sent.bytes() >= policy.bytes;
    let is_log_full = cx.disk.log_extents_in_use()? >= policy.extents;

    (can_go_ahead && (is_link_full || is_log_full)).then_some(policy)
}

impl Resync {
    pub(super) fn go_ahead(&mut self, cx: &mut Context<'_>) {
        self.ahead.begin(cx.now);
        self.prepare();

        cx.change_state(ReplicaState { connection: Conn::Ahead, ..cx.state() });
        cx.emit(ResyncStep::CancelUnstartedRequests);
    }

    /// Starts the resync of the marked blocks once the link has drained. Returns whether it has started.
    pub fn advance_ahead(&mut self, cx: &mut Context<'_>, has_stale_peer_writes: bool) -> bool {
        if cx.state().connection != Conn::Ahead {
            self.ahead.timer = Timer::Stopped;
            return false;
        }

        let is_drained =
            cx.link.as_ref().is_some_and(|link| link.sent.bytes() == 0) && self.source.is_empty();
        is_drained && self.ahead.poll_expired(cx.now) && self.try_start_source(cx, has_stale_peer_writes)
    }
}
