//! Replays the ring of transactions after a crash.

use std::collections::BTreeSet;

use super::transaction::{ActivityLogBlock, LogTransaction, NO_EXTENT};

/// What was found in the blocks of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReplay {
    /// Extents that may have been written.
    pub extents: BTreeSet<u32>,
    /// The number of blocks that hold transactions.
    pub transactions: usize,
    /// The number of blocks that were never written.
    pub blank: usize,
    /// The number of invalid blocks, which are torn or were never part of a log.
    pub corrupt_blocks: usize,
}

impl LogReplay {
    /// Whether no block is a valid log block.
    pub fn has_no_valid_blocks(&self) -> bool {
        self.transactions + self.blank == 0
    }
}

/// Replays a log's blocks, given in any order. One block may be torn. That is harmless: the torn block's transaction did not complete,
/// so none of the writes that waited for it had started.
pub fn replay<'a>(blocks: impl IntoIterator<Item = &'a [u8]>) -> LogReplay {
    let mut found = LogReplay::default();
    let mut transactions = Vec::new();

    for block in blocks {
        match LogTransaction::decode(block) {
            Ok(ActivityLogBlock::Blank) => found.blank += 1,
            Ok(ActivityLogBlock::Transaction(transaction)) => transactions.push(transaction),
            Err(_) => found.corrupt_blocks += 1,
        }
    }

    found.transactions = transactions.len();

    // Transaction numbers wrap, so sort them by their distance from an arbitrary reference transaction. All numbers in a log are close
    // together.
    let reference = transactions.first().map_or(0, |t| t.number);
    transactions.sort_by_key(|t| t.number.wrapping_sub(reference).cast_signed());

    let mut slots = vec![NO_EXTENT; usize::from(u16::MAX) + 1];
    for transaction in &transactions {
        for (&extent, slot) in transaction.context.iter().zip(transaction.context_start..) {
            slots[usize::from(slot)] = extent;
        }
        for &(slot, extent) in &transaction.updates {
            slots[usize::from(slot)] = extent;
        }
    }

    found.extents = slots.into_iter().filter(|&extent| extent != NO_EXTENT).collect();
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ondisk::activity_log::{CONTEXT_SLOTS, blank};
    use crate::ondisk::superblock::MetadataBlock;

    /// Builds a ring of eight transactions that has wrapped once. Each transaction puts an extent into a different slot.
    fn ring() -> Vec<MetadataBlock> {
        let block = |index: u32| {
            let number = if index < 3 { 8 + index } else { index };
            let context_start = if index % 2 == 1 { CONTEXT_SLOTS as u16 } else { 0 };
            let updates = vec![(1236 - index as u16, 10 + index)];
            LogTransaction {
                number,
                updates,
                slots: 1237,
                context_start,
                context: vec![NO_EXTENT; CONTEXT_SLOTS],
            }
            .encode()
        };
        (0..8).map(block).collect()
    }

    fn extents(blocks: &[MetadataBlock]) -> (Vec<u32>, usize) {
        let found = replay(blocks.iter().map(|b| &b[..]));
        (found.extents.into_iter().collect(), found.corrupt_blocks)
    }

    #[test]
    fn replay_applies_newest_intact_transactions() {
        let blocks = ring();
        assert_eq!(extents(&blocks), (vec![11, 12], 0));

        let torn = |at: usize| {
            let mut blocks = blocks.clone();
            blocks[at][512..].fill(0);
            extents(&blocks)
        };

        // The same results as stock drbdmeta.
        assert_eq!((torn(2), torn(1), torn(3)), ((vec![11], 1), (vec![10, 12, 17], 1), (vec![11, 12], 1)));
    }

    #[test]
    fn transaction_numbers_wrap_around() {
        let block = |number, extent| {
            LogTransaction {
                number,
                updates: vec![(1, extent)],
                slots: 7,
                context_start: 0,
                context: vec![NO_EXTENT; 7],
            }
            .encode()
        };
        for blocks in [[block(u32::MAX, 5), block(0, 6)], [block(0, 6), block(u32::MAX, 5)]] {
            assert_eq!(extents(&blocks), (vec![6], 0));
        }
    }

    #[test]
    fn zeroed_blocks_are_not_a_log_but_blank_blocks_are_an_empty_log() {
        assert!(replay([&[0; 4096][..]; 8]).has_no_valid_blocks());
        let empty = replay([&blank()[..]; 8]);
        assert!(!empty.has_no_valid_blocks() && empty.extents.is_empty());
    }
}
