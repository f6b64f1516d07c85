//! The state machine of one directory on one node. See the [parent module](super) for the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Mono;

use crate::node::context::LEASE_POLL_INTERVAL;
use crate::node::peer_restart::RESTART_POLL_INTERVAL;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// How long a node keeps the glock after an open, so that the process can call flock(2). Closing the directory ends the period.
const OPEN_GRACE: Duration = Duration::from_millis(100);
/// What remains of [`OPEN_GRACE`] once the process lists the directory. It is unlikely to lock the directory then, but likely to close
/// it soon, which is cheaper than a guard.
const LISTING_GRACE: Duration = Duration::from_millis(20);
/// How long a node keeps the glock after it has removed its guard, so that blocked processes can wake up and take the lock.
const WAKE_GRACE: Duration = Duration::from_millis(10);
/// How long the glock must be outstanding before the node asks whether a process on another node holds a lock.
const QUERY_DELAY: Duration = Duration::from_millis(25);
const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// How long after the glock request opens stop waiting for a holder that does not reply.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an open waits for a glock that has already exceeded [`GRANT_TIMEOUT`].
const OVERDUE_GRANT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long an open waits for the glock while a failed node awaits fencing.
const UNFENCED_GRANT_TIMEOUT: Duration = Duration::from_millis(20);
/// The delay before the node tries again to place a guard.
const GUARD_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Guard {
    #[default]
    Absent,
    Placing,
    /// The guard is waiting for a local process to release its lock.
    Blocked,
    Placed,
    Removing,
}

/// The state of the node and of the directory's glock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions {
    pub now: Mono,
    pub glock: GlockState,
    pub is_fence_pending: bool,
    /// A process on a restarting node may hold a lock, although that node has released the glock.
    pub is_peer_restarting: bool,
    /// How long the node waits before it requests a glock back that it has just released.
    pub rotation_interval: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GlockState {
    Released,
    /// Requested at this time.
    Requested(Mono),
    Held,
    /// Held, and another node is waiting for it.
    Contended,
    /// The node has no valid lease, so another node may have the glock.
    Suspended,
    /// The mount has withdrawn.
    Lost,
}

/// What the node must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    RequestGlock,
    ReleaseGlock,
    PlaceGuard,
    RemoveGuard,
    Query,
    /// Nothing, until this time or the next event.
    Wait(Mono),
}

const IDLE: Step = Step::Wait(Mono::NEVER);

#[derive(Debug, Default)]
pub(super) struct Directory {
    /// The handles of the opens that await a reply, each with its arrival time. Handles increase over time.
    pub waiting: BTreeMap<u64, Mono>,
    /// The handles that processes can lock.
    pub open: BTreeSet<u64>,
    /// The handles that were opened under the glock, each with the end of its [`OPEN_GRACE`].
    pub fresh: BTreeMap<u64, Mono>,
    pub guard: Guard,
    /// Another node has reported that it cannot release the glock.
    pub is_locked_elsewhere: bool,
    /// The last attempt to place the guard failed. The next one is due at this time.
    pub guard_retry_at: Option<Mono>,
    /// Local processes have been able to lock the directory since the glock was granted.
    has_used_grant: bool,
    /// The end of the last [`WAKE_GRACE`].
    wake_grace_end: Mono,
    /// The earliest time to request the glock if no open is waiting for it.
    request_at: Mono,
    query_at: Mono,
}

impl Directory {
    /// The state after a restart. Without a guard, the node must hold the glock.
    pub fn restored(open: BTreeSet<u64>, is_guarded: bool) -> Directory {
        let guard = if is_guarded { Guard::Placed } else { Guard::Absent };
        Directory { open, guard, has_used_grant: !is_guarded, ..Directory::default() }
    }

    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.open.is_empty() && self.guard == Guard::Absent
    }

    /// Whether the node must keep the glock for an unknown time.
    pub fn is_pinned(&self) -> bool {
        !self.open.is_empty() && (self.guard == Guard::Blocked || self.guard_retry_at.is_some())
    }

    /// Shortens the grace period of a handle that is used to list the directory. Returns whether that changed anything.
    pub fn note_read(&mut self, handle: u64, now: Mono) -> bool {
        let end = self.fresh.get_mut(&handle).filter(|end| **end > now + LISTING_GRACE);
        end.map(|end| *end = now + LISTING_GRACE).is_some()
    }

    pub fn guard_failed(&mut self, now: Mono) {
        self.guard = Guard::Absent;
        self.guard_retry_at = Some(now + GUARD_RETRY_DELAY);
        self.waiting.retain(|_, since| self.has_used_grant || now < *since + GRANT_TIMEOUT);
    }

    pub fn guard_removed(&mut self, now: Mono, rotation_interval: Duration) {
        self.guard = Guard::Absent;
        // Only once per rotation, because the grace period delays opens on other nodes.
        if !self.open.is_empty() && self.wake_grace_end + rotation_interval / 2 <= now {
            self.wake_grace_end = now + WAKE_GRACE;
        }
    }

    /// Completes the opens that may complete, and returns the next step. The caller repeats this until it gets [`Step::Wait`].
    pub fn next_step(&mut self, conditions: &Conditions) -> Step {
        self.is_locked_elsewhere &= !self.waiting.is_empty();
        if self.is_idle() {
            self.guard_retry_at = None;
        }

        // The grant may be one that the restarting node needs back, so no local process may use it.
        let is_locked_out = self.guard == Guard::Placed || self.open.is_empty();
        let is_provisional = conditions.is_peer_restarting && !self.has_used_grant && is_locked_out;

        match (self.guard, conditions.glock) {
            (Guard::Blocked, GlockState::Contended) if !self.open.is_empty() => {
                self.admit(None);
                IDLE
            }
            (Guard::Placing | Guard::Blocked | Guard::Removing, _) => IDLE,
            (Guard::Placed, _) if self.open.is_empty() && self.waiting.is_empty() => self.remove_guard(),
            (Guard::Absent, GlockState::Lost) if !self.open.is_empty() => self.place_guard(conditions.now),
            (_, GlockState::Lost) => IDLE,
            (_, GlockState::Suspended) if self.is_idle() && !self.has_used_grant => IDLE,
            (_, GlockState::Suspended) => Step::Wait(conditions.now + LEASE_POLL_INTERVAL),
            (_, GlockState::Contended) if is_provisional => self.release_glock(conditions),
            (_, GlockState::Held) if is_provisional && self.is_idle() => IDLE,
            (_, GlockState::Held) if is_provisional => Step::Wait(conditions.now + RESTART_POLL_INTERVAL),
            (Guard::Placed, GlockState::Contended) if self.has_used_grant => self.release_glock(conditions),
            (Guard::Placed, GlockState::Held | GlockState::Contended) => self.remove_guard(),
            (Guard::Absent, GlockState::Held | GlockState::Contended) => self.use_glock(conditions),
            (_, GlockState::Released) if !self.waiting.is_empty() => Step::RequestGlock,
            (_, GlockState::Released) if self.open.is_empty() => IDLE,
            (_, GlockState::Released) if conditions.now < self.request_at => Step::Wait(self.request_at),
            (_, GlockState::Released) => Step::RequestGlock,
            (_, GlockState::Requested(since)) => self.await_glock(conditions, since),
        }
    }

    /// The node holds the glock, and has no guard.
    fn use_glock(&mut self, conditions: &Conditions) -> Step {
        let now = conditions.now;
        let is_contended = conditions.glock == GlockState::Contended;

        // Later opens wait for the next grant, because a stream of them would starve the other node.
        if !is_contended || !self.has_used_grant || self.is_pinned() {
            self.admit(Some(now + OPEN_GRACE));
        }

        if !std::mem::replace(&mut self.has_used_grant, true) {
            self.guard_retry_at = None;
        }

        if !is_contended {
            return IDLE;
        }
        if self.open.is_empty() || !is_enforced(SafetyRule::GuardBeforeRelease) {
            return self.release_glock(conditions);
        }

        let grace_end = self.fresh.values().copied().fold(self.wake_grace_end, Mono::max);
        if now < grace_end && self.guard_retry_at.is_none() {
            Step::Wait(grace_end)
        } else {
            self.place_guard(now)
        }
    }

    /// The node requested the glock at `requested_at`. Waiting opens complete behind a guard if the glock is not about to arrive.
    fn await_glock(&mut self, conditions: &Conditions, requested_at: Mono) -> Step {
        let Some((_, &since)) = self.waiting.first_key_value() else { return IDLE };
        let deadline = if conditions.is_fence_pending {
            since + UNFENCED_GRANT_TIMEOUT
        } else {
            (requested_at + GRANT_TIMEOUT).max(since + OVERDUE_GRANT_TIMEOUT)
        };
        if self.is_locked_elsewhere || deadline <= conditions.now {
            if self.guard == Guard::Absent && is_enforced(SafetyRule::GuardBeforeOpen) {
                return self.place_guard(conditions.now);
            }

            self.admit(None);
            return IDLE;
        }

        let query_at = self.query_at.max(requested_at + QUERY_DELAY);
        if conditions.now < query_at {
            return Step::Wait(query_at.min(deadline));
        }

        self.query_at = conditions.now + QUERY_INTERVAL;
        Step::Query
    }

    fn admit(&mut self, grace_end: Option<Mono>) {
        while let Some((handle, _)) = self.waiting.pop_first() {
            self.open.insert(handle);
            self.fresh.extend(grace_end.map(|end| (handle, end)));
        }

        self.is_locked_elsewhere = false;
        self.query_at = Mono::ZERO;
    }

    fn release_glock(&mut self, conditions: &Conditions) -> Step {
        self.has_used_grant = false;
        self.request_at = conditions.now + conditions.rotation_interval;
        Step::ReleaseGlock
    }

    fn place_guard(&mut self, now: Mono) -> Step {
        if let Some(retry_at) = self.guard_retry_at.filter(|retry_at| now < *retry_at) {
            return Step::Wait(retry_at);
        }

        self.guard = Guard::Placing;
        Step::PlaceGuard
    }

    fn remove_guard(&mut self) -> Step {
        self.guard = Guard::Removing;
        Step::RemoveGuard
    }
}
