//! Displaced writes: writes that had started and must restart, because a disk or the peer was lost before they completed.
//!
//! A displaced write holds no range lock, because whatever it waits for may need the range. Applications may have read its data
//! already, so no newer request to the same blocks may overtake it. Such requests wait here, with neither a range lock nor an
//! activity log extent.

use std::ops::Range;

use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::range_locks::RangeLockKind;

/// The displaced writes, and the requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct DisplacedWrites {
    writes: Vec<(usize, Range<u64>)>,
    /// Reads and writes that are queued behind a displaced write.
    behind: Vec<usize>,
    /// Some of the queued requests may be able to proceed.
    has_moved: bool,
}

impl DisplacedWrites {
    /// Records a write that has released its range.
    pub(super) fn add(&mut self, key: usize, sectors: &Range<u64>) {
        if !self.writes.iter().any(|(known, _)| *known == key) {
            self.writes.push((key, sectors.clone()));
        }
    }

    /// Removes a write that has regained its range or has finished.
    pub(super) fn remove(&mut self, key: usize) {
        let before = self.writes.len();
        self.writes.retain(|(known, _)| *known != key);
        self.has_moved |= self.writes.len() < before;
    }

    /// Whether a request must wait for a displaced write.
    fn precedes(&self, key: usize, sectors: &Range<u64>) -> bool {
        let older = self.writes.iter().take_while(|(known, _)| *known != key);
        older.into_iter().any(|(_, held)| held.start < sectors.end && sectors.start < held.end)
    }
}

impl ReplicatedVolume {
    /// Queues a request if an older write must go first. The caller then releases whatever the request holds.
    pub(super) fn queue_behind_displaced(&mut self, key: usize, sectors: &Range<u64>) -> bool {
        let waits = self.displaced.precedes(key, sectors);
        if waits {
            self.displaced.behind.push(key);
        }
        waits
    }

    /// Resumes requests that were queued behind a write that is no longer displaced. Returns whether there were any.
    pub(super) fn advance_displaced(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if !std::mem::take(&mut self.displaced.has_moved) {
            return false;
        }
        let behind = std::mem::take(&mut self.displaced.behind);
        let moved = !behind.is_empty();
        for key in behind {
            match self.works.get(key) {
                Some(VolumeOperation::Write(_)) => self.begin_write(env, key),
                Some(VolumeOperation::Read(read)) => {
                    let sectors = read.sectors();
                    if self.lock_range_or_queue(key, sectors, RangeLockKind::Read) {
                        self.start_read(env, key);
                    }
                }
                _ => {}
            }
        }
        moved
    }
}
