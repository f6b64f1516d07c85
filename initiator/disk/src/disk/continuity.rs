//! Evaluates a Plinth target's statement of how long the LUN has kept every completed write ([`vpd::CacheContinuity`]).
//!
//! If that period covers all retained writes, none of them is lost, even if another host has overwritten it. The statement is a
//! period and not a generation number, so that the node that takes over a replicated LUN can make it from its own knowledge.

use std::time::Duration;

use base::Mono;
use initiator_scsi::vpd;

use super::Disk;
use super::job::RequestJob;

/// Exceeds any uptime of this host, so that the offset between the clocks is never negative.
const CLOCK_BIAS: Duration = Duration::from_secs(100 * 365 * 86_400);

/// How far the target's wall clock is ahead of this host's monotonic clock, plus [`CLOCK_BIAS`].
///
/// A virtual machine's clock stops while the machine is paused, so its writes look newer than they are. The target's clock reveals such
/// a pause.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReference(Duration);

impl ClockReference {
    fn new(local: Mono, target: Duration) -> ClockReference {
        ClockReference(target.saturating_add(CLOCK_BIAS).saturating_sub(local.since(Mono::ZERO)))
    }

    /// Returns how much further the target's clock has advanced than this host's.
    fn missed_time(self, later: ClockReference) -> Duration {
        later.0.saturating_sub(self.0)
    }
}

impl Disk {
    /// Records the clock that a probe has read. The reference must stay older than every write that may need it.
    pub(super) fn note_target_clock(&mut self, now: Mono, clock: Option<Duration>) {
        let is_idle = self.retained.is_empty() && self.commands_in_flight == 0;
        if let Some(target) = clock.filter(|_| is_idle || self.clock_reference.is_none()) {
            self.set_clock_reference(ClockReference::new(now, target));
        }
    }

    fn set_clock_reference(&mut self, reference: ClockReference) {
        self.clock_reference = Some(reference);
        self.journal.set_clock_offset(Some(reference.0));
    }

    /// Takes over the reference of the earlier process, which is older than its writes.
    pub(super) fn inherit_clock_reference(&mut self) {
        self.clock_reference = self.journal.clock_offset().map(ClockReference);
    }

    /// Handles the LUN's reply to the query.
    pub(super) fn on_continuity_page(&mut self, now: Mono, key: usize, page: &[u8]) {
        let Some(continuity) = vpd::cache_continuity(page) else { return };
        let (Some(reference), Some(oldest)) = (self.clock_reference, self.retained.oldest_sent_at()) else {
            return;
        };

        let current = ClockReference::new(now, continuity.clock);
        let age = now.since(oldest).saturating_add(reference.missed_time(current));
        if age <= continuity.intact_for && self.is_current_verification(&self.jobs[key]) {
            self.jobs[key].is_cache_intact = true;
            self.set_clock_reference(current);
        }
    }

    /// Handles the end of the query, successful or not.
    pub(super) fn on_continuity_query_done(&mut self, job: &RequestJob) {
        if !job.is_cache_intact {
            self.read_back_retained_writes();
        }
    }
}
