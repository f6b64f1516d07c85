//! Holds writes behind stale writes, and lets them continue after a reset ([`super::stale_writes`]).

use base::Mono;

use super::Disk;
use super::byte_span::ByteSpan;
use super::stale_writes::StaleWrite;
use crate::disk::api::{DiskContext, PathId, ResetOutcome};

impl Disk {
    /// Records that the target may still execute writes of an earlier `Disk` for this LUN. Those writes were sent on the session that
    /// the current session of `path` replaces.
    pub fn expect_stale_writes(&mut self, cx: &mut DiskContext<'_>, path: PathId) {
        let span = ByteSpan { start: 0, end: u64::MAX };
        self.order.stale.add(StaleWrite { number: 0, span, path, session: 0, since: cx.now });
    }

    /// Whether the target may still execute stale writes of this disk.
    pub fn has_stale_writes(&self) -> bool {
        !self.order.stale.is_empty()
    }

    /// Drops expired stale writes, and resets the LUN if a request is waiting for a stale write. While stale writes exist, this
    /// runs after every step. Returns true if more commands can now be sent.
    pub(super) fn expire_stale_writes(&mut self, now: Mono) -> bool {
        let any_expired = self.order.stale.expire(now);
        if any_expired {
            self.recheck_blocked_writes();
        }

        let waiting = self.blocked_writes.iter().chain(&self.ready).map(|key| &self.jobs[*key]);
        self.order.stale.drive_reset(now, waiting, &mut self.paths, &mut self.actions) || any_expired
    }

    /// Handles the result of [`DiskAction::Reset`](crate::disk::api::DiskAction::Reset).
    pub fn reset_done(&mut self, cx: &mut DiskContext<'_>, token: u64, outcome: ResetOutcome) {
        if !self.order.stale.on_reset_done(cx.now, token, outcome, &mut self.paths, &mut self.actions) {
            return;
        }

        if outcome == ResetOutcome::Done {
            self.recheck_blocked_writes();
        }
        self.pump(cx);
    }
}
