//! The free data blocks that have yet to be discarded on the data device.
//!
//! Discards can be slow, so no user's request waits for them. A block in the queue can be allocated, which cancels its discard.

use std::ops::Range;

use block::RangeSet;

/// The maximum number of queued ranges. Further ones are not discarded, which only leaves their old data in place.
const QUEUED_MAX: usize = 256 << 10;
/// The maximum number of discards in flight.
const BATCH_RANGES_MAX: usize = 8;
/// The maximum number of blocks in one discard.
const RANGE_BLOCKS_MAX: u64 = 16 << 10;

#[derive(Debug, Default)]
pub(crate) struct DiscardQueue {
    queued: RangeSet,
    in_flight: Vec<Range<u64>>,
}

impl DiscardQueue {
    /// Queues blocks whose release is on stable storage, and that have no requests in flight.
    pub fn extend(&mut self, freed: &RangeSet) {
        for range in freed.iter().take(QUEUED_MAX.saturating_sub(self.queued.len())) {
            self.queued.insert_range(range);
        }
    }

    /// Records that a block has been allocated.
    pub fn cancel(&mut self, at: u64) {
        debug_assert!(!self.is_discarding(at), "a block is not allocated while it is being discarded");
        self.queued.remove(at);
    }

    /// Forgets blocks whose storage gets another use.
    pub fn cancel_range(&mut self, range: Range<u64>) {
        self.queued.remove_range(range);
    }

    /// Whether a block must not be allocated now.
    pub fn is_discarding(&self, at: u64) -> bool {
        self.in_flight.iter().any(|range| range.contains(&at))
    }

    pub fn is_queued(&self, at: u64) -> bool {
        self.queued.contains(at)
    }

    pub fn has_batch(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.queued.is_empty() && !self.has_batch()
    }

    pub fn len(&self) -> usize {
        self.queued.len()
    }

    /// Takes the next ranges to discard, unless there are none or another thread is discarding. [`Self::end_batch`] must follow.
    pub fn begin_batch(&mut self, ranges_max: usize) -> Option<Vec<Range<u64>>> {
        if self.has_batch() || self.queued.is_empty() {
            return None;
        }

        let ranges = std::iter::from_fn(|| self.queued.pop_first(RANGE_BLOCKS_MAX));
        self.in_flight.extend(ranges.take(ranges_max.min(BATCH_RANGES_MAX)));
        Some(self.in_flight.clone())
    }

    pub fn end_batch(&mut self) {
        self.in_flight.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_block_is_not_discarded_and_discarded_block_is_held_back() {
        let mut freed = RangeSet::default();
        freed.insert_range(10..20);
        let mut queue = DiscardQueue::default();
        queue.extend(&freed);

        queue.cancel(14);
        assert_eq!(queue.begin_batch(2), Some(vec![10..14, 15..20]));
        assert!(queue.is_discarding(13) && !queue.is_discarding(14));

        queue.end_batch();
        assert!(!queue.is_discarding(13) && queue.begin_batch(2).is_none());
    }
}
