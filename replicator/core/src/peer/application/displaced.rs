//! Displaced writes: writes that had started and must restart, because a disk or the peer was lost before they completed.
//!
//! A displaced write holds no range lock, because the operation that it waits for may need the range. Applications may already have
//! read the write's data, so no newer request to the same blocks may overtake the write. These newer requests wait here, with neither
//! a range lock nor an activity log extent.

use std::ops::Range;

use crate::peer::effect::Waiter;
use crate::peer::operation::WriteKey;
use crate::peer::range_locks::overlap;

/// The displaced writes, and the requests that wait for them.
#[derive(Debug, Default)]
pub struct DisplacedWrites {
    writes: Vec<(WriteKey, Range<u64>)>,
    blocked: Vec<Waiter>,
    /// Some of the blocked requests may be able to proceed.
    may_have_unblocked: bool,
}

impl DisplacedWrites {
    /// Records a write that has released its range.
    pub fn add(&mut self, key: WriteKey, sectors: &Range<u64>) {
        if !self.writes.iter().any(|(other, _)| *other == key) {
            self.writes.push((key, sectors.clone()));
        }
    }

    /// Removes a write that has regained its range or has finished.
    pub fn remove(&mut self, key: WriteKey) {
        let before = self.writes.len();

        self.writes.retain(|(other, _)| *other != key);
        self.may_have_unblocked |= self.writes.len() < before;
    }

    /// Queues a request if an older write must go first. The caller then releases whatever the request holds.
    pub fn queue_behind(&mut self, waiter: Waiter, sectors: &Range<u64>) -> bool {
        let mut older = self.writes.iter().take_while(|(other, _)| Waiter::Write(*other) != waiter);
        let must_wait = older.any(|(_, displaced)| overlap(displaced, sectors));

        if must_wait {
            self.blocked.push(waiter);
        }
        must_wait
    }

    pub fn blocked(&self) -> impl Iterator<Item = Waiter> {
        self.blocked.iter().copied()
    }

    /// Takes the queued requests if a write has been removed since the last call.
    pub fn take_unblocked(&mut self) -> Vec<Waiter> {
        if std::mem::take(&mut self.may_have_unblocked) {
            std::mem::take(&mut self.blocked)
        } else {
            Vec::new()
        }
    }
}
