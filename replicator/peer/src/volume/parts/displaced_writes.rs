//! Displaced writes: writes that had started and must restart, because a disk or the peer was lost before they completed.
//!
//! A displaced write holds no range lock, because the operation that it waits for may need the range. Applications may already have
//! read the write's data, so no newer request to the same blocks may overtake the write. These newer requests wait here, with neither
//! a range lock nor an activity log extent.

use std::ops::Range;

/// The displaced writes, and the requests that wait for them.
#[derive(Debug, Default)]
pub struct DisplacedWrites {
    writes: Vec<(usize, Range<u64>)>,
    /// Reads and writes that are queued behind a displaced write.
    blocked: Vec<usize>,
    /// Some of the queued requests may be able to proceed.
    may_have_unblocked: bool,
}

impl DisplacedWrites {
    /// Records a write that has released its range.
    pub fn add(&mut self, key: usize, sectors: &Range<u64>) {
        if !self.writes.iter().any(|(other, _)| *other == key) {
            self.writes.push((key, sectors.clone()));
        }
    }

    /// Removes a write that has regained its range or has finished.
    pub fn remove(&mut self, key: usize) {
        let before = self.writes.len();
        self.writes.retain(|(other, _)| *other != key);
        self.may_have_unblocked |= self.writes.len() < before;
    }

    /// Whether a request must wait for a displaced write.
    fn must_wait(&self, key: usize, sectors: &Range<u64>) -> bool {
        let older = self.writes.iter().take_while(|(other, _)| *other != key);
        older.into_iter().any(|(_, held)| held.start < sectors.end && sectors.start < held.end)
    }

    /// Queues a request if an older write must go first. The caller then releases whatever the request holds.
    pub fn queue_behind(&mut self, key: usize, sectors: &Range<u64>) -> bool {
        let waits = self.must_wait(key, sectors);
        if waits {
            self.blocked.push(key);
        }
        waits
    }

    /// Takes the queued requests if a write has been removed since the last call.
    pub fn take_unblocked(&mut self) -> Option<Vec<usize>> {
        std::mem::take(&mut self.may_have_unblocked).then(|| std::mem::take(&mut self.blocked))
    }
}
