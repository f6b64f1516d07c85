//! Mutual exclusion between a merge and user writes to the ranges that are being merged.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use block::ChannelNotifier;
use slab::Slab;

#[derive(Debug, Default)]
pub(crate) struct MergeRangeLock(Mutex<RangeLockState>);

#[derive(Debug, Default)]
struct RangeLockState {
    /// The ranges that are being merged.
    locked: Vec<Range<u64>>,
    /// The user writes in flight.
    writes_in_flight: Slab<Range<u64>>,
    waiting: Vec<ChannelNotifier>,
    /// No new range may be locked.
    is_paused: bool,
}

fn ranges_overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

fn wake_waiters(mut state: MutexGuard<'_, RangeLockState>) {
    let waiting = std::mem::take(&mut state.waiting);
    drop(state);
    waiting.iter().for_each(ChannelNotifier::notify);
}

impl RangeLockState {
    fn is_locked(&self, bytes: &Range<u64>) -> bool {
        self.locked.iter().any(|locked| ranges_overlap(locked, bytes))
    }
}

impl MergeRangeLock {
    fn lock_state(&self) -> MutexGuard<'_, RangeLockState> {
        base::lock(&self.0)
    }

    /// Registers a write. If the write overlaps a range being merged, returns `None` and signals `notifier` once that range is
    /// released.
    pub fn begin_write(&self, bytes: Range<u64>, notifier: &ChannelNotifier) -> Option<usize> {
        let mut state = self.lock_state();
        if state.is_locked(&bytes) {
            state.waiting.push(notifier.clone());
            return None;
        }

        Some(state.writes_in_flight.insert(bytes))
    }

    /// Unregisters a finished write.
    pub fn end_write(&self, write_key: usize) {
        let mut state = self.lock_state();
        let bytes = state.writes_in_flight.try_remove(write_key);
        let blocks_merge = bytes.is_some_and(|bytes| state.is_locked(&bytes));
        if blocks_merge {
            wake_waiters(state);
        }
    }

    /// Locks these ranges against new writes. Returns true if no write to them is in flight. Otherwise, `notifier` is signaled when
    /// such a write finishes. While the merge is paused, locks nothing and returns false, and `notifier` is signaled on resume.
    pub fn lock_ranges(&self, ranges: Vec<Range<u64>>, notifier: &ChannelNotifier) -> bool {
        let mut state = self.lock_state();
        if state.is_paused && state.locked.is_empty() {
            state.waiting.push(notifier.clone());
            return false;
        }

        state.locked = ranges;
        let is_free = !state.writes_in_flight.iter().any(|(_, write)| state.is_locked(write));
        if !is_free {
            state.waiting.push(notifier.clone());
        }
        is_free
    }

    /// Releases the locked ranges, and wakes the waiting writes.
    pub fn unlock_ranges(&self) {
        let mut state = self.lock_state();
        state.locked.clear();
        wake_waiters(state);
    }

    /// Prevents the merge from locking another range. Returns true if no range is locked.
    pub fn pause(&self) -> bool {
        let mut state = self.lock_state();
        state.is_paused = true;
        state.locked.is_empty()
    }

    /// Lets a paused merge continue.
    pub fn resume(&self) {
        let mut state = self.lock_state();
        state.is_paused = false;
        wake_waiters(state);
    }
}
