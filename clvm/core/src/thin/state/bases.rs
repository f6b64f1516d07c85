//! How many partial blocks have each data block as their base, and the search for bases that nothing else uses.
//!
//! The counts are not stored, because that would double the metadata that a write changes. They are rebuilt in the background after the
//! pool has been opened. Too low a count only delays a merge.

use std::collections::BTreeMap;

use crate::thin::block_manager::BaseChange;
use crate::thin::partial::PartialBlock;

#[derive(Debug, Default)]
pub(crate) struct Bases {
    /// The counts cover the partial blocks before this one.
    counted_end: u64,
    /// One bit for each base.
    bits: BTreeMap<u64, u64>,
    /// How many more than one partial block a base has.
    extra: BTreeMap<u64, u32>,
    /// The partial block at which the search continues.
    search: Option<u64>,
    /// A base may have become unused since the search began.
    needs_search: bool,
}

fn word_and_bit(base: u64) -> (u64, u64) {
    (base / 64, 1 << (base % 64))
}

impl Bases {
    pub fn new(has_partial_blocks: bool) -> Bases {
        Bases { counted_end: if has_partial_blocks { 0 } else { u64::MAX }, ..Bases::default() }
    }

    /// The number of partial blocks that have this base.
    pub fn count(&self, base: u64) -> u32 {
        let (word, bit) = word_and_bit(base);
        let is_base = self.bits.get(&word).is_some_and(|bits| bits & bit != 0);

        if is_base { 1 + self.extra.get(&base).unwrap_or(&0) } else { 0 }
    }

    fn set_count(&mut self, base: u64, count: u32) {
        let (word, bit) = word_and_bit(base);
        let bits = self.bits.entry(word).or_default();

        *bits = if count == 0 { *bits & !bit } else { *bits | bit };
        if *bits == 0 {
            self.bits.remove(&word);
        }

        if count > 1 {
            self.extra.insert(base, count - 1);
        } else {
            self.extra.remove(&base);
        }
    }

    pub fn apply(&mut self, change: BaseChange) {
        if change.data >= self.counted_end {
            return;
        }

        if let Some(old) = change.old {
            debug_assert!(self.count(old) > 0, "a base is counted while it is in use");
            self.set_count(old, self.count(old).saturating_sub(1));
        }
        if let Some(new) = change.new {
            self.set_count(new, self.count(new) + 1);
        }
    }

    /// The first partial block that has not been counted yet.
    pub fn next_to_count(&self) -> Option<u64> {
        Some(self.counted_end).filter(|end| *end != u64::MAX)
    }

    /// Counts the partial blocks from [`Self::next_to_count`] to `end`.
    pub fn count_blocks(&mut self, blocks: &[(u64, PartialBlock)], end: u64) {
        self.counted_end = end;

        for &(data, partial) in blocks {
            self.apply(BaseChange { data, old: None, new: partial.base });
        }

        // The last owner may not have finished its merges.
        self.needs_search |= !self.bits.is_empty();
    }

    pub fn request_search(&mut self) {
        self.needs_search = true;
    }

    pub fn is_searching(&self) -> bool {
        self.needs_search || self.search.is_some()
    }

    pub fn is_within_search(&self) -> bool {
        self.search.is_some()
    }

    /// Where the search continues. Begins one if that is due.
    pub fn search_position(&mut self) -> Option<u64> {
        if self.search.is_none() && std::mem::take(&mut self.needs_search) {
            self.search = Some(0);
        }

        self.search
    }

    pub fn advance_search(&mut self, next: u64) {
        self.search = Some(next).filter(|next| *next != u64::MAX);
    }
}
