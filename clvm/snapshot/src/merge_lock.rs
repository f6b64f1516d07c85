//! Mutual exclusion between a merge and user writes to the range that is being merged.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use block::ChannelNotifier;
use slab::Slab;

/// The range lock of a merging volume.
#[derive(Debug, Default)]
pub(crate) struct MergeRangeLock(Mutex<RangeLockState>);

#[derive(Debug, Default)]
struct RangeLockState {
    /// The range that is being merged.
    locked: Range<u64>,
    /// The user writes in flight.
    changes: Slab<Range<u64>>,
    waiting: Vec<ChannelNotifier>,
}

fn ranges_overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

impl MergeRangeLock {
    fn now(&self) -> MutexGuard<'_, RangeLockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a write. Returns `None` if it overlaps the range being merged, and calls `caller` once that range is released.
    pub fn begin_write(&self, bytes: Range<u64>, caller: &ChannelNotifier) -> Option<usize> {
        let mut state = self.now();
        if ranges_overlap(&state.locked, &bytes) {
            state.waiting.push(caller.clone());
            return None;
        }
        Some(state.changes.insert(bytes))
    }

    /// Unregisters a finished write.
    pub fn end_write(&self, change: usize) {
        let mut state = self.now();
        let bytes = state.changes.try_remove(change);
        let awaited = bytes.is_some_and(|bytes| ranges_overlap(&state.locked, &bytes));
        let waiting = if awaited { std::mem::take(&mut state.waiting) } else { Vec::new() };
        drop(state);
        waiting.iter().for_each(ChannelNotifier::notify);
    }

    /// Locks this range against new writes. Returns whether no write to it is in flight. If one is, `caller` is called when that
    /// may have changed.
    pub fn lock_range(&self, bytes: &Range<u64>, caller: &ChannelNotifier) -> bool {
        let mut state = self.now();
        state.locked = bytes.clone();
        let is_free = !state.changes.iter().any(|(_, change)| ranges_overlap(change, bytes));
        if !is_free {
            state.waiting.push(caller.clone());
        }
        is_free
    }

    /// Releases the locked range, and wakes the waiting writes.
    pub fn unlock_range(&self) {
        let mut state = self.now();
        state.locked = 0..0;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.iter().for_each(ChannelNotifier::notify);
    }
}
