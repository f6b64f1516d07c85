//! Evaluates a Plinth target's statement of how long the LUN has kept every completed write ([`vpd::CacheContinuity`]).
//!
//! If that period covers all retained writes, none of them is lost, even if another host has overwritten it. The statement is a
//! period and not a generation number, so that the node that takes over a replicated LUN can make it from its own knowledge.

use std::time::Duration;

use base::Mono;
use block::write_journal::WriteJournal;

use crate::scsi::vpd;

/// Exceeds any uptime of this host, so that the offset between the clocks is never negative.
const CLOCK_BIAS: Duration = Duration::from_secs(100 * 365 * 86_400);

/// How far the target's wall clock is ahead of this host's monotonic clock, plus [`CLOCK_BIAS`].
///
/// A virtual machine's clock stops while the machine is paused, so its writes look newer than they are. The target's clock reveals such
/// a pause.
#[derive(Clone, Copy, Debug)]
struct ClockReference(Duration);

impl ClockReference {
    fn new(local: Mono, target: Duration) -> ClockReference {
        ClockReference(target.saturating_add(CLOCK_BIAS).saturating_sub(local.since(Mono::ZERO)))
    }

    /// Returns how much further the target's clock has advanced than this host's.
    fn missed_time(self, later: ClockReference) -> Duration {
        later.0.saturating_sub(self.0)
    }
}

/// Relates the target's clock to this host's. The reference is mirrored in the journal, and must stay older than every write that may
/// need it.
#[derive(Debug, Default)]
pub(super) struct TargetClock(Option<ClockReference>);

impl TargetClock {
    /// Takes over the reference of the earlier process, which is older than its writes.
    pub(super) fn inherited(journal: &WriteJournal) -> Self {
        TargetClock(journal.clock_offset().map(ClockReference))
    }

    /// Records the clock that a probe has read. `is_idle` says that no write is retained or in flight.
    pub(super) fn on_probe(
        &mut self,
        now: Mono,
        target: Duration,
        is_idle: bool,
        journal: &mut WriteJournal,
    ) {
        if is_idle || self.0.is_none() {
            self.set(ClockReference::new(now, target), journal);
        }
    }

    /// Returns whether the LUN's continuity `page` vouches for all writes that were sent since `oldest`.
    pub(super) fn on_continuity_page(
        &mut self,
        now: Mono,
        page: &[u8],
        oldest: Mono,
        journal: &mut WriteJournal,
    ) -> bool {
        let (Some(continuity), Some(reference)) = (vpd::cache_continuity(page), self.0) else { return false };
        let current = ClockReference::new(now, continuity.clock);
        let age = now.since(oldest).saturating_add(reference.missed_time(current));

        let is_intact = age <= continuity.intact_for;
        if is_intact {
            self.set(current, journal);
        }
        is_intact
    }

    fn set(&mut self, reference: ClockReference, journal: &mut WriteJournal) {
        self.0 = Some(reference);
        journal.set_clock_offset(Some(reference.0));
    }
}
