//! The writes that the server has acknowledged but not flushed. They are read back after a reconnect, in case the server has lost them.
//!
//! Only the newest data of each byte is retained, because that is what the server must have.

use std::collections::BTreeMap;

use crate::nbd::change::{ChangeContent, DataChange};

/// The memory use at which a flush is sent.
const FLUSH_THRESHOLD_BYTES: u64 = 16 << 20;
/// The memory use at which new writes wait for that flush.
const UNFLUSHED_BYTES_MAX: u64 = 48 << 20;
/// Zeroes need no memory, but they are charged a fraction of their size, so that the time to read them back is bounded too.
const ZEROES_PER_CHARGED_BYTE: u64 = 32;

#[derive(Default)]
pub(crate) struct UnflushedWrites {
    /// The retained writes, by start offset, each with its mark. A flush covers a write if the flush's mark is at least the write's
    /// mark.
    pieces: BTreeMap<u64, (DataChange, u64)>,
    /// The total memory cost of all writes ever recorded. It only grows, so its values also serve as marks that order writes and
    /// flushes.
    recorded: u64,
    /// The mark up to which writes have been discarded.
    flushed: u64,
}

impl UnflushedWrites {
    /// Records that the server has acknowledged `change`. Unless it is `durable`, the server may still lose it.
    pub fn record(&mut self, change: DataChange, durable: bool) {
        let start = change.start;
        let end = change.end;
        while let Some(at) = self.last_overlapping(start, end) {
            let Some((old, mark)) = self.pieces.remove(&at) else { break };
            if old.end > end {
                self.pieces.insert(end, (DataChange { start: end, ..old.clone() }, mark));
            }

            if old.start < start {
                self.pieces.insert(old.start, (DataChange { end: start, ..old }, mark));
            }
        }

        if !durable {
            let zeroes = if matches!(change.content, ChangeContent::Zeroes { .. }) { end - start } else { 0 };
            self.recorded += change.content.cost() + zeroes / ZEROES_PER_CHARGED_BYTE;
            self.pieces.insert(start, (change, self.recorded));
        }
    }

    /// Returns the retained write that contains the byte at `at`.
    pub fn at(&self, at: u64) -> Option<&DataChange> {
        self.pieces.get(&self.last_overlapping(at, at + 1)?).map(|(change, _)| change)
    }

    fn last_overlapping(&self, start: u64, end: u64) -> Option<u64> {
        self.pieces.range(..end).next_back().filter(|(_, (old, _))| old.end > start).map(|(at, _)| *at)
    }

    /// Returns the mark for a flush that is sent now.
    pub fn mark(&self) -> u64 {
        self.recorded
    }

    /// Discards the writes that a flush with `mark` covers.
    pub fn discard_flushed(&mut self, mark: u64) {
        if mark > self.flushed {
            self.flushed = mark;
            self.pieces.retain(|_, (_, piece_mark)| *piece_mark > mark);
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &DataChange> {
        self.pieces.values().map(|(change, _)| change)
    }

    pub fn is_empty(&self) -> bool {
        self.recorded == self.flushed
    }

    pub fn exceeds_flush_threshold(&self) -> bool {
        self.recorded - self.flushed >= FLUSH_THRESHOLD_BYTES
    }

    pub fn is_full(&self) -> bool {
        self.recorded - self.flushed >= UNFLUSHED_BYTES_MAX
    }
}
