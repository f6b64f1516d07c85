//! Free data blocks that are zeroed in advance, so that a first write to a part of a block is a single request.
//!
//! The zeroes need not be durable. A commit flushes them before it maps the block, and replay writes the block again.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use block::{IoError, RangeSet};

/// One refill zeroes this much, and starts when less than that is left.
const REFILL_BYTES: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(crate) struct ZeroedBlocks {
    /// The blocks that are zeroed, or being zeroed.
    held: BTreeSet<u64>,
    ready: VecDeque<u64>,
    /// The number of requests in flight.
    refills: usize,
}

impl ZeroedBlocks {
    pub fn holds(&self, at: u64) -> bool {
        self.held.contains(&at)
    }

    pub fn blocks(&self) -> impl Iterator<Item = u64> {
        self.held.iter().copied()
    }

    pub fn is_refilling(&self) -> bool {
        self.refills > 0
    }

    /// The number of blocks that a refill should add now.
    pub fn shortfall(&self, chunk_bytes: u64) -> u64 {
        let step = REFILL_BYTES.div_ceil(chunk_bytes);

        if self.is_refilling() || self.ready.len() as u64 >= step { 0 } else { step }
    }

    pub fn take(&mut self) -> Option<u64> {
        let at = self.ready.pop_front()?;
        self.held.remove(&at);

        Some(at)
    }

    /// Lets go of the zeroed blocks for which `is_unusable` holds.
    pub fn release(&mut self, is_unusable: impl Fn(u64) -> bool) {
        self.ready.retain(|at| !(is_unusable(*at) && self.held.remove(at)));
    }

    /// Holds free blocks. [`Self::end_refill`] must follow for each of their ranges.
    pub fn begin_refill(&mut self, blocks: &RangeSet) {
        self.held.extend(blocks.iter().flatten());
        self.refills += blocks.len();
    }

    pub fn end_refill(&mut self, blocks: Range<u64>, result: Result<(), IoError>) {
        self.refills -= 1;

        match result {
            Ok(()) => self.ready.extend(blocks),
            Err(_) => self.held.retain(|at| !blocks.contains(at)),
        }
    }

    /// Abandons a request that may still be in flight. Its blocks stay held, so that they are never used.
    pub fn abandon_refill(&mut self) {
        self.refills -= 1;
    }
}
