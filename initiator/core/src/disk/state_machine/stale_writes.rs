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

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;

use super::byte_span::ByteSpan;
use super::job::RequestJob;
use super::path::DiskPath;
use crate::disk::safety_rules::{SafetyRule, is_enforced};
use crate::disk::{DiskAction, PathId, ResetOutcome};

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

/// The stale writes of a disk, and the LUN resets that terminate them.
#[derive(Debug, Default)]
pub(super) struct StaleWrites {
    writes: Vec<StaleWrite>,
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

impl StaleWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether a write must wait for a stale write, which may be a previous attempt of this write or of an earlier write.
    pub(super) fn blocks(&self, number: u64, span: &ByteSpan) -> bool {
        is_enforced(SafetyRule::WaitForStaleWrites)
            && self.writes.iter().any(|stale| stale.number <= number && stale.span.overlaps(span))
    }

    /// Assumes that the writes of `path` have ended. Only a test that disables a safety rule does that.
    pub(super) fn forget_path(&mut self, path: PathId) {
        self.writes.retain(|write| write.path != path);
    }

    /// Records a write that the target may still execute.
    pub(super) fn add(&mut self, stale: StaleWrite) {
        let writes = &mut self.writes;
        if writes.len() >= STALE_WRITES_MAX {
            let start = writes.iter().map(|write| write.span.start).min().unwrap_or(0);
            let end = writes.iter().map(|write| write.span.end).max().unwrap_or(0);
            let number = writes.iter().map(|write| write.number).min().unwrap_or(0);
            writes.clear();
            writes.push(StaleWrite { number, span: ByteSpan { start, end }, ..stale });
        }

        writes.push(stale);
    }

    /// Drops the writes that have expired. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Mono) -> bool {
        let before = self.writes.len();
        if self.refused {
            self.writes.retain(|write| now < write.since + STALE_WRITE_EXPIRY);
        }

        self.writes.len() < before
    }

    /// Resets the LUN if one of the `waiting` jobs waits for a stale write. Returns true if this resumes suspended paths.
    pub(super) fn drive_reset<'a>(
        &mut self,
        now: Mono,
        waiting: impl Iterator<Item = &'a RequestJob>,
        paths: &mut [DiskPath],
        actions: &mut VecDeque<DiskAction>,
    ) -> bool {
        if self.in_flight_since.is_some() {
            return false;
        }

        let is_due = self.reset_deadline(waiting, paths).is_some_and(|at| at <= now);
        let Some(path) = self.reset_path(paths).filter(|_| is_due) else {
            return self.select_reset_path(None, paths);
        };
        self.quiesce_for_reset(now, path, paths, actions);
        false
    }

    /// Handles the result of a reset. Returns false if that reset is not the one in flight.
    pub(super) fn on_reset_done(
        &mut self,
        now: Mono,
        token: u64,
        outcome: ResetOutcome,
        paths: &mut [DiskPath],
        actions: &mut VecDeque<DiskAction>,
    ) -> bool {
        if token != self.serial {
            return false;
        }

        let Some(requested_at) = self.in_flight_since.take() else { return false };
        let chosen = self.selected_path.map(|c| c.0);
        self.select_reset_path(None, paths);
        self.refused = outcome == ResetOutcome::Refused;

        self.not_before = match outcome {
            ResetOutcome::Done => now,
            ResetOutcome::Refused => now + RESET_REJECTED_DELAY,
            ResetOutcome::NoResponse => now + RESET_LOST_DELAY,
        };

        if outcome == ResetOutcome::Done {
            self.writes.retain(|write| write.arrival_deadline(paths) > requested_at);

            // The reset also aborted the commands on other paths, which will get no response.
            for p in paths.iter().filter(|p| Some(p.id) != chosen && p.is_usable() && p.commands > 0) {
                actions.push_back(DiskAction::Abort { path: p.id, lun: p.lun });
            }
        }

        true
    }

    /// Suspends the other paths, and resets the LUN once their commands have finished or taken too long.
    fn quiesce_for_reset(
        &mut self,
        now: Mono,
        path: PathId,
        paths: &mut [DiskPath],
        actions: &mut VecDeque<DiskAction>,
    ) {
        let since = match self.selected_path {
            Some((chosen, since)) if chosen == path => since,
            _ => now,
        };

        self.select_reset_path(Some((path, since)), paths);
        let are_others_busy = paths.iter().any(|p| p.id != path && p.is_usable() && p.commands > 0);
        if are_others_busy && now < since + RESET_DRAIN_TIMEOUT {
            return;
        }

        let Some(lun) = paths.iter().find(|p| p.id == path).map(|p| p.lun) else { return };
        self.in_flight_since = Some(now);
        self.serial += 1;
        actions.push_back(DiskAction::Reset { path, lun, token: self.serial });
    }

    /// Sets the path for the reset, and suspends the others. Returns true if this resumes suspended paths.
    fn select_reset_path(&mut self, chosen: Option<(PathId, Mono)>, paths: &mut [DiskPath]) -> bool {
        let before = std::mem::replace(&mut self.selected_path, chosen);
        for p in paths.iter_mut() {
            p.is_suspended = chosen.is_some_and(|c| c.0 != p.id);
        }

        before.is_some() && chosen.is_none()
    }

    /// Returns the path for a reset. The choice does not change as long as that path works.
    fn reset_path(&self, paths: &[DiskPath]) -> Option<PathId> {
        let is_usable = |p: &&DiskPath| p.is_usable();
        let chosen = self.selected_path.map(|c| c.0);
        let current = paths.iter().filter(is_usable).find(|p| Some(p.id) == chosen);
        current.or_else(|| paths.iter().filter(is_usable).min_by_key(|p| p.access)).map(|p| p.id)
    }

    /// Whether a reset is in flight or imminent, so that a command sent now would be aborted.
    pub(super) fn is_resetting(&self) -> bool {
        self.in_flight_since.is_some() || self.selected_path.is_some()
    }

    /// Returns the time at which the LUN should be reset, or `None` if a reset is in flight or no request is waiting for a stale
    /// write.
    fn reset_deadline<'a>(
        &self,
        mut waiting: impl Iterator<Item = &'a RequestJob>,
        paths: &[DiskPath],
    ) -> Option<Mono> {
        if self.in_flight_since.is_some() || self.writes.is_empty() {
            return None;
        }

        if !waiting.any(|job| job.number != 0 && self.blocks(job.number, &job.span())) {
            return None;
        }

        let arrived = self.writes.iter().map(|write| write.arrival_deadline(paths)).max()?;
        Some(arrived.max(self.not_before))
    }

    /// Returns the latest time at which [`StaleWrites::expire`] and [`StaleWrites::drive_reset`] must run.
    pub(super) fn deadline<'a>(
        &self,
        waiting: impl Iterator<Item = &'a RequestJob>,
        paths: &[DiskPath],
    ) -> Mono {
        if self.writes.is_empty() {
            return Mono::NEVER;
        }

        let mut at = match (self.reset_deadline(waiting, paths), self.selected_path) {
            // The reset waits for a working path.
            (Some(_), _) if self.reset_path(paths).is_none() => Mono::NEVER,
            (Some(due), Some((_, since))) => due.max(since + RESET_DRAIN_TIMEOUT),
            (Some(due), None) => due,
            (None, _) => Mono::NEVER,
        };

        if self.refused {
            at = self.writes.iter().map(|write| write.since + STALE_WRITE_EXPIRY).fold(at, Mono::min);
        }
        at
    }
}
