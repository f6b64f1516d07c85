//! The handle to the thread that maintains one disk's checksums.

use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::lock;
use checksums::ChecksumDevice;

use crate::DiskStatus;
use crate::Settings;

const LISTED_RANGES_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub status: DiskStatus,
    damaged: Vec<Range<u64>>,
    pub differing: Vec<Range<u64>>,
    /// Nothing is scanned until there are settings.
    pub settings: Option<Settings>,
    pub wants_retry: bool,
    pub wants_accept: bool,
    /// A region has become dirty since the stamp last advanced.
    pub has_changed: bool,
    pub phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Running,
    Stopping,
    Discarding,
    Stopped,
    Discarded,
}

/// A handle to the thread. It does not keep the disk open, and only the methods with a timeout block.
#[derive(Debug, Default)]
pub struct Scrubber {
    pub(crate) shared: Mutex<Shared>,
    changed: Condvar,
}

impl Scrubber {
    pub(crate) fn change(&self) -> MutexGuard<'_, Shared> {
        let shared = lock(&self.shared);
        self.changed.notify_all();
        shared
    }

    /// The disk's recent state.
    pub fn status(&self) -> DiskStatus {
        lock(&self.shared).status.clone()
    }

    /// The first damaged byte ranges.
    pub fn damaged(&self) -> Vec<Range<u64>> {
        lock(&self.shared).damaged.clone()
    }

    /// Updates the damage in the status immediately.
    pub fn list_damage(&self, device: &ChecksumDevice) {
        let mut damaged = device.damaged();
        let bytes = damaged.iter().map(|range| range.end - range.start).sum();
        damaged.truncate(LISTED_RANGES_MAX);

        let shared = &mut *lock(&self.shared);
        shared.damaged = damaged;
        shared.status.damaged_bytes = bytes;
    }

    /// Allows scans, and sets the schedule.
    pub fn schedule(&self, settings: Settings) {
        self.change().settings = Some(settings);
    }

    /// The first byte ranges that differ from the peer's.
    pub fn differing(&self) -> Vec<Range<u64>> {
        lock(&self.shared).differing.clone()
    }

    pub(crate) fn enter(&self, phase: Phase) {
        let mut shared = self.change();
        shared.phase = shared.phase.max(phase);
    }

    /// Ends the thread and invalidates the store. Returns whether that has succeeded in time.
    pub fn discard(&self, timeout: Duration) -> bool {
        self.enter(Phase::Discarding);

        self.wait(timeout) && lock(&self.shared).phase == Phase::Discarded
    }

    /// Starts the scrub with this number, unless that has happened. A running scrub continues until it has read everything once more.
    pub fn scrub(&self, round: u64) {
        if round > self.status().scrub_round {
            let status = &mut self.change().status;
            status.scrub_round = round.max(status.scrub_round);
            status.scrub_remaining_bytes = status.size_bytes;
        }
    }

    /// Tries the unresolved blocks again, because another copy may have become available.
    pub fn retry(&self) {
        self.change().wants_retry = true;
    }

    /// Makes the blocks that cannot be repaired readable as they are.
    pub fn accept(&self) {
        self.change().wants_accept = true;
    }

    /// Makes the thread store all checksums and end.
    pub fn stop(&self) {
        self.enter(Phase::Stopping);
    }

    /// Whether [`Scrubber::stop`] was called.
    pub fn is_stopping(&self) -> bool {
        lock(&self.shared).phase > Phase::Running
    }

    /// Waits until the thread has released the disk, and returns whether it has.
    pub fn wait(&self, timeout: Duration) -> bool {
        let shared = self
            .changed
            .wait_timeout_while(lock(&self.shared), timeout, |shared| shared.phase < Phase::Stopped);
        shared.unwrap_or_else(PoisonError::into_inner).0.phase >= Phase::Stopped
    }

    pub(crate) fn sleep(&self, time: Duration) {
        let shared = lock(&self.shared);
        if shared.phase == Phase::Running && !time.is_zero() {
            drop(self.changed.wait_timeout(shared, time));
        }
    }
}
