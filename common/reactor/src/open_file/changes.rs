//! Tells whether a flush would cover any change.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// Counts the completed changes that need a flush.
#[derive(Debug)]
pub(crate) struct ChangeCounter {
    completed: AtomicU64,
    flushed: AtomicU64,
}

/// The changes that a flush covers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushCoverage(u64);

impl Default for ChangeCounter {
    /// The file's previous user may have left unflushed writes.
    fn default() -> Self {
        ChangeCounter { completed: 1.into(), flushed: 0.into() }
    }
}

impl ChangeCounter {
    /// Call this before the change completes, even if it has failed.
    pub fn record_change(&self) {
        self.completed.fetch_add(1, SeqCst);
    }

    pub fn begin_flush(&self) -> FlushCoverage {
        FlushCoverage(self.completed.load(SeqCst))
    }

    /// Call this only if the flush has succeeded.
    pub fn end_flush(&self, coverage: FlushCoverage) {
        self.flushed.fetch_max(coverage.0, SeqCst);
    }

    pub fn is_flushed(&self) -> bool {
        let coverage = self.begin_flush();

        self.flushed.load(SeqCst) >= coverage.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_during_a_flush_needs_another_flush() {
        let changes = ChangeCounter::default();
        let first = changes.begin_flush();
        changes.record_change();
        let second = changes.begin_flush();

        changes.end_flush(first);
        assert!(!changes.is_flushed());

        changes.end_flush(second);
        changes.end_flush(first);
        assert!(changes.is_flushed());
    }
}
