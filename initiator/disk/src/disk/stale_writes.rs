//! Stale writes from lost paths, and how they are terminated.
//!
//! A *stale write* is one whose path was lost after it was sent. The target may have received it and may execute it at any time,
//! even after the same data was acknowledged on another path. Executing it twice is harmless. Executing it after a newer write to
//! the same blocks, from this disk or from the LUN's next user, restores old data. Therefore neither a retry of the write nor a
//! newer write to the same blocks is sent until the stale write has been terminated.
//!
//! A LOGICAL UNIT RESET on a working path terminates a stale write, because the response arrives only after all earlier tasks have
//! stopped (SAM-5 7.8). Session reinstatement should do the same (RFC 7143 6.3.5), but stock tgt lets the old tasks continue. ABORT
//! TASK SET does not help either: in tgt it affects only the new session, and the kernel's target rejects it.
//!
//! ```text
//!   a write goes stale ─▶ a path works, and the lost path's data has arrived ─▶ suspend and drain the other paths
//!                             ▲                                                             │
//!                             └── no response, rejected ◀── LOGICAL UNIT RESET ◀────────────┘
//!                                                                   └── done: waiting requests resume
//! ```
//!
//! If the target rejects the reset, a stale write expires after [`STALE_WRITE_EXPIRY`], on the assumption that neither the
//! network nor the target still holds the command by then.

use std::time::Duration;

use base::Mono;

use super::Disk;
use super::path::DiskPath;
use super::write_order::ByteSpan;
use crate::{DiskAction, DiskContext, PathId, ResetOutcome};

/// The time after which a stale write expires if a reset is not possible. It is twice the usual command timeout of initiators.
const STALE_WRITE_EXPIRY: Duration = Duration::from_secs(60);
/// How long a target may take to read data that has already arrived on an open connection. This period does not apply if a new session
/// has replaced the connection, because the connection is then already closed.
const ARRIVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long the commands on other paths may take to finish before a reset aborts them too.
const RESET_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The retry delay after a rejected reset.
const RESET_REJECTED_DELAY: Duration = Duration::from_secs(10);
/// The retry delay after an unanswered reset.
const RESET_LOST_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of individually tracked stale writes. Beyond it, they are merged into one that spans them all.
const STALE_WRITES_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) struct StaleWrite {
    /// The write's sequence number from [`super::write_order`].
    pub(super) number: u64,
    pub(super) span: ByteSpan,
    pub(super) path: PathId,
    /// The path's `session_count` when the write was sent.
    pub(super) session: u32,
    /// The time at which the write became stale.
    pub(super) since: Mono,
}

impl StaleWrite {
    /// Returns the time after which no more data of this write can reach the target.
    fn arrival_deadline(&self, paths: &[DiskPath]) -> Mono {
        let replaced = paths.iter().any(|p| p.id == self.path && p.session_count > self.session);
        if replaced { self.since } else { self.since + ARRIVAL_GRACE_PERIOD }
    }
}

/// The state of the LUN resets that terminate stale writes.
#[derive(Debug, Default)]
pub(super) struct ResetState {
    /// The token of the latest reset.
    serial: u64,
    /// The path for the next reset, and the time since which the other paths are suspended.
    selected_path: Option<(PathId, Mono)>,
    /// The time at which the reset in flight was requested.
    in_flight_since: Option<Mono>,
    /// The earliest time for the next reset.
    not_before: Mono,
    /// Whether the target rejected the last reset.
    refused: bool,
}

impl Disk {
    /// Records a write that the target may still execute.
    pub(super) fn add_stale_write(&mut self, stale: StaleWrite) {
        let writes = &mut self.order.stale;
        if writes.len() >= STALE_WRITES_MAX {
            let start = writes.iter().map(|write| write.span.start).min().unwrap_or(0);
            let end = writes.iter().map(|write| write.span.end).max().unwrap_or(0);
            let number = writes.iter().map(|write| write.number).min().unwrap_or(0);
            writes.clear();
            writes.push(StaleWrite { number, span: ByteSpan { start, end }, ..stale });
        }

        writes.push(stale);
    }

    /// Records that the target may still execute writes of an earlier `Disk` for this LUN. Those writes were sent on the session that
    /// the current session of `path` replaces.
    pub fn expect_stale_writes(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        let span = ByteSpan { start: 0, end: u64::MAX };
        self.add_stale_write(StaleWrite { number: 0, span, path, session: 0, since: cx.now });
    }

    /// Whether the target may still execute stale writes of this disk.
    pub fn has_stale_writes(&self) -> bool {
        !self.order.stale.is_empty()
    }

    /// Drops expired stale writes, and resets the LUN if a request is waiting for a stale write. While stale writes exist, this
    /// runs after every step. Returns true if more commands can now be sent.
    pub(super) fn expire_stale_writes(&mut self, now: Mono) -> bool {
        let before = self.order.stale.len();
        if self.resets.refused {
            self.order.stale.retain(|write| now < write.since + STALE_WRITE_EXPIRY);
        }

        let any_expired = self.order.stale.len() < before;
        if any_expired {
            self.recheck_blocked_writes();
        }

        if self.resets.in_flight_since.is_some() {
            return any_expired;
        }

        match self.lun_reset_deadline().filter(|at| *at <= now).and(self.reset_path()) {
            Some(path) => {
                self.quiesce_for_reset(now, path);
                any_expired
            }
            None => self.select_reset_path(None) || any_expired,
        }
    }

    /// Suspends the other paths, and resets the LUN once their commands have finished or taken too long.
    fn quiesce_for_reset(&mut self, now: Mono, path: PathId) {
        let since = match self.resets.selected_path {
            Some((chosen, since)) if chosen == path => since,
            _ => now,
        };

        self.select_reset_path(Some((path, since)));
        if self.other_paths_busy(path) && now < since + RESET_DRAIN_TIMEOUT {
            return;
        }

        let Some(lun) = self.lun(path) else { return };
        self.resets.in_flight_since = Some(now);
        self.resets.serial += 1;
        self.actions.push_back(DiskAction::Reset { path, lun, token: self.resets.serial });
    }

    /// Sets the path for the reset, and suspends the others. Returns true if this resumes suspended paths.
    fn select_reset_path(&mut self, chosen: Option<(PathId, Mono)>) -> bool {
        let before = std::mem::replace(&mut self.resets.selected_path, chosen);
        for p in self.paths.iter_mut() {
            p.is_suspended = chosen.is_some_and(|c| c.0 != p.id);
        }

        before.is_some() && chosen.is_none()
    }

    /// Returns the path for a reset. The choice does not change as long as that path works.
    fn reset_path(&self) -> Option<PathId> {
        let is_usable = |p: &&DiskPath| p.is_usable();
        let chosen = self.resets.selected_path.map(|c| c.0);
        let current = self.paths.iter().filter(is_usable).find(|p| Some(p.id) == chosen);
        current.or_else(|| self.paths.iter().filter(is_usable).min_by_key(|p| p.access)).map(|p| p.id)
    }

    fn other_paths_busy(&self, path: PathId) -> bool {
        self.paths.iter().any(|p| p.id != path && p.is_usable() && p.commands > 0)
    }

    /// Whether a reset is in flight or imminent, so that a command sent now would be aborted.
    pub(super) fn is_resetting(&self) -> bool {
        self.resets.in_flight_since.is_some() || self.resets.selected_path.is_some()
    }

    /// Returns the time at which the LUN should be reset, or `None` if a reset is in flight or no request is waiting for a stale
    /// write.
    fn lun_reset_deadline(&self) -> Option<Mono> {
        if self.resets.in_flight_since.is_some() || self.order.stale.is_empty() {
            return None;
        }

        let is_blocked = |key: &usize| {
            let job = &self.jobs[*key];
            job.number != 0 && self.order.conflicts_with_stale_write(job.number, &job.span())
        };
        if !self.blocked_writes.iter().chain(&self.ready).any(is_blocked) {
            return None;
        }

        let arrived = self.order.stale.iter().map(|write| write.arrival_deadline(&self.paths)).max()?;
        Some(arrived.max(self.resets.not_before))
    }

    /// Returns the latest time at which [`Disk::expire_stale_writes`] must run.
    pub(super) fn stale_writes_deadline(&self) -> Mono {
        if self.order.stale.is_empty() {
            return Mono::NEVER;
        }

        let mut at = match (self.lun_reset_deadline(), self.resets.selected_path) {
            // The reset waits for a working path.
            (Some(_), _) if self.reset_path().is_none() => Mono::NEVER,
            (Some(due), Some((_, since))) => due.max(since + RESET_DRAIN_TIMEOUT),
            (Some(due), None) => due,
            (None, _) => Mono::NEVER,
        };

        if self.resets.refused {
            at = self.order.stale.iter().map(|write| write.since + STALE_WRITE_EXPIRY).fold(at, Mono::min);
        }
        at
    }

    /// Handles the result of [`DiskAction::Reset`].
    pub fn reset_done(&mut self, cx: &mut DiskContext<'_>, token: u64, outcome: ResetOutcome) {
        if token != self.resets.serial {
            return;
        }

        let Some(requested_at) = self.resets.in_flight_since.take() else { return };
        let chosen = self.resets.selected_path.map(|c| c.0);
        self.select_reset_path(None);
        self.resets.refused = outcome == ResetOutcome::Refused;

        self.resets.not_before = match outcome {
            ResetOutcome::Done => cx.now,
            ResetOutcome::Refused => cx.now + RESET_REJECTED_DELAY,
            ResetOutcome::NoResponse => cx.now + RESET_LOST_DELAY,
        };

        if outcome == ResetOutcome::Done {
            let paths = &self.paths;
            self.order.stale.retain(|write| write.arrival_deadline(paths) > requested_at);

            // The reset also aborted the commands on other paths, which will get no response.
            for p in self.paths.iter().filter(|p| Some(p.id) != chosen && p.is_usable() && p.commands > 0) {
                self.actions.push_back(DiskAction::Abort { path: p.id, lun: p.lun });
            }

            self.recheck_blocked_writes();
        }

        self.pump(cx);
    }
}
