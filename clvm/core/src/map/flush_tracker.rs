//! Tracks whether a device has writes that no flush has covered.
//!
//! The tracker uses a logical clock that advances whenever a flush starts. A write records the time at which it finished. A successful
//! flush covers all writes recorded up to the flush's start time. All threads share this state. Recording a write costs only two
//! atomic loads if another write has been recorded since the last flush.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The unflushed-write state of one device.
#[derive(Debug)]
pub(crate) struct FlushTracker {
    now: AtomicU64,
    written: AtomicU64,
    flushed: AtomicU64,
}

impl Default for FlushTracker {
    /// An earlier process, or the node that served the device before, may have left unflushed writes.
    fn default() -> FlushTracker {
        FlushTracker { now: AtomicU64::new(1), written: AtomicU64::new(1), flushed: AtomicU64::new(0) }
    }
}

impl FlushTracker {
    /// Records a finished write. Call this before completing the write.
    pub fn record_write(&self) {
        let now = self.now.load(SeqCst);
        if self.written.load(SeqCst) < now {
            self.written.fetch_max(now, SeqCst);
        }
    }

    /// Whether there are unflushed writes.
    pub fn needs_flush(&self) -> bool {
        self.written.load(SeqCst) > self.flushed.load(SeqCst)
    }

    /// Starts a flush, and returns its start time.
    pub fn begin_flush(&self) -> u64 {
        self.now.fetch_add(1, SeqCst)
    }

    /// Records that the flush that started at `began` has succeeded.
    pub fn record_flush(&self, began: u64) {
        self.flushed.fetch_max(began, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_covers_only_writes_completed_before_it_began() {
        let tracker = FlushTracker::default();
        assert!(tracker.needs_flush());

        let first = tracker.begin_flush();
        tracker.record_write();
        tracker.record_flush(first);
        assert!(tracker.needs_flush());

        tracker.record_flush(tracker.begin_flush());
        assert!(!tracker.needs_flush());
    }
}
