//! A block of the activity log.

use thiserror::Error;

use crate::ondisk::BLOCK_BYTES;
use crate::ondisk::fields::{put, u16_at, u32_at};
use crate::ondisk::superblock::MetadataBlock;

/// Maximum number of slots that one transaction changes.
pub const UPDATES_MAX: usize = 64;
/// The number of slots that a transaction repeats as context.
pub const CONTEXT_SLOTS: usize = 919;
/// The extent number of an empty slot.
pub const NO_EXTENT: u32 = u32::MAX;

const MAGIC: u32 = 0x69cb_65a2;
const TYPE_UPDATE: u16 = 0;
/// The type of a block that holds no transaction yet.
const TYPE_BLANK: u16 = 0xffff;
const CRC_OFFSET: usize = 8;
const SLOTS_OFFSET: usize = 36;
const EXTENTS_OFFSET: usize = SLOTS_OFFSET + 2 * UPDATES_MAX;
const CONTEXT_OFFSET: usize = EXTENTS_OFFSET + 4 * UPDATES_MAX;
const _: () = assert!(CONTEXT_OFFSET + 4 * CONTEXT_SLOTS == BLOCK_BYTES as usize);

/// An update of the log's slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogTransaction {
    /// The sequence number, which wraps at 32 bits.
    pub number: u32,
    /// The changed slots with their new extents.
    pub updates: Vec<(u16, u32)>,
    /// The total number of slots in the log.
    pub slots: u16,
    /// The first slot of the context.
    pub context_start: u16,
    /// The contents of the slots from `context_start` on, before this transaction.
    pub context: Vec<u32>,
}

/// The contents of a valid block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActivityLogBlock {
    /// The block holds no transaction yet.
    Blank,
    /// A transaction.
    Transaction(LogTransaction),
}

/// Why a block is invalid. It is torn, or was never a log block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LogBlockError {
    /// The magic number is wrong.
    #[error("not an activity log block: bad magic number {0:#010x}")]
    Magic(u32),
    /// The block was only partially written.
    #[error("torn activity log block: checksum is {stored:#010x}, expected {expected:#010x}")]
    Checksum {
        /// The stored checksum.
        stored: u32,
        /// The computed checksum.
        expected: u32,
    },
    /// The type is not defined in version 08.
    #[error("unknown activity log block type {0}")]
    Type(u16),
    /// The number of updates exceeds the block's capacity.
    #[error("activity log block has {0} updates, expected at most {UPDATES_MAX}")]
    Updates(u16),
}

/// A blank block for a new log.
pub fn blank() -> MetadataBlock {
    let mut block = [0; BLOCK_BYTES as usize];
    put(&mut block, 12, &TYPE_BLANK.to_be_bytes());
    write_magic_and_checksum(&mut block);
    block
}

fn write_magic_and_checksum(block: &mut MetadataBlock) {
    put(block, 0, &MAGIC.to_be_bytes());
    let crc = checksum(block);
    put(block, CRC_OFFSET, &crc.to_be_bytes());
}

/// CRC32C with seed 0 and no final inversion. The checksum field counts as zeroes.
fn checksum(block: &[u8]) -> u32 {
    let (before, after) = block.split_at(CRC_OFFSET.min(block.len()));
    let crc = crc32c::crc32c_append(u32::MAX, before);
    let crc = crc32c::crc32c_append(crc, &[0; 4]);
    !crc32c::crc32c_append(crc, after.get(4..).unwrap_or_default())
}

impl LogTransaction {
    /// Encodes the block. Entries that exceed its capacity are dropped.
    pub fn encode(&self) -> MetadataBlock {
        let mut block = [0xff; BLOCK_BYTES as usize];
        block[..SLOTS_OFFSET].fill(0);

        let updates = &self.updates[..self.updates.len().min(UPDATES_MAX)];
        put(&mut block, 4, &self.number.to_be_bytes());
        put(&mut block, 12, &TYPE_UPDATE.to_be_bytes());
        put(&mut block, 14, &(updates.len() as u16).to_be_bytes());
        put(&mut block, 16, &self.slots.to_be_bytes());
        put(&mut block, 18, &self.context_start.to_be_bytes());

        for (i, (slot, extent)) in updates.iter().enumerate() {
            put(&mut block, SLOTS_OFFSET + 2 * i, &slot.to_be_bytes());
            put(&mut block, EXTENTS_OFFSET + 4 * i, &extent.to_be_bytes());
        }

        for (i, extent) in self.context.iter().take(CONTEXT_SLOTS).enumerate() {
            put(&mut block, CONTEXT_OFFSET + 4 * i, &extent.to_be_bytes());
        }

        write_magic_and_checksum(&mut block);
        block
    }

    /// Decodes a block.
    pub fn decode(block: &[u8]) -> Result<ActivityLogBlock, LogBlockError> {
        if u32_at(block, 0) != MAGIC {
            return Err(LogBlockError::Magic(u32_at(block, 0)));
        }

        let found = u32_at(block, CRC_OFFSET);
        let expected = checksum(block);
        if found != expected || block.len() as u64 != BLOCK_BYTES {
            return Err(LogBlockError::Checksum { stored: found, expected });
        }

        match u16_at(block, 12) {
            TYPE_UPDATE => {}
            TYPE_BLANK => return Ok(ActivityLogBlock::Blank),
            other => return Err(LogBlockError::Type(other)),
        }

        let updates = u16_at(block, 14);
        if usize::from(updates) > UPDATES_MAX {
            return Err(LogBlockError::Updates(updates));
        }

        let slots = u16_at(block, 16);
        let context_start = u16_at(block, 18);
        let context = usize::from(slots.saturating_sub(context_start)).min(CONTEXT_SLOTS);
        let update = |i: usize| (u16_at(block, SLOTS_OFFSET + 2 * i), u32_at(block, EXTENTS_OFFSET + 4 * i));

        Ok(ActivityLogBlock::Transaction(LogTransaction {
            number: u32_at(block, 4),
            updates: (0..updates.into()).map(update).collect(),
            slots,
            context_start,
            context: (0..context).map(|i| u32_at(block, CONTEXT_OFFSET + 4 * i)).collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum_of(block: &MetadataBlock) -> u32 {
        u32_at(block, CRC_OFFSET)
    }

    #[test]
    fn transaction_blocks_match_drbd_encoding() {
        assert_eq!(checksum_of(&blank()), 0x709c_c651);

        // Two transactions that DRBD 8.4.11 wrote. The first records the first write to extent 1. The second has no updates.
        let first = LogTransaction {
            number: 0,
            updates: vec![(1236, 1)],
            slots: 1237,
            context_start: 0,
            context: vec![NO_EXTENT; CONTEXT_SLOTS],
        };

        assert_eq!(checksum_of(&first.encode()), 0x04dd_3b64);
        let second = LogTransaction {
            number: 1,
            updates: vec![],
            slots: 1237,
            context_start: 919,
            context: vec![NO_EXTENT; 318],
        };

        assert_eq!(checksum_of(&second.encode()), 0xa619_fd4b);
        for transaction in [first, second] {
            assert_eq!(
                LogTransaction::decode(&transaction.encode()),
                Ok(ActivityLogBlock::Transaction(transaction))
            );
        }

        assert_eq!(LogTransaction::decode(&blank()), Ok(ActivityLogBlock::Blank));
    }

    #[test]
    fn torn_or_malformed_block_is_detected() {
        let mut block = blank();
        block[4000] ^= 1;
        assert!(matches!(
            LogTransaction::decode(&block),
            Err(LogBlockError::Checksum { stored: 0x709c_c651, .. })
        ));
        assert_eq!(LogTransaction::decode(&[]), Err(LogBlockError::Magic(0)));
        assert!(LogTransaction::decode(&blank()[..512]).is_err());

        let mut many =
            LogTransaction { number: 0, updates: vec![], slots: 7, context_start: 0, context: vec![] }
                .encode();
        put(&mut many, 14, &65u16.to_be_bytes());
        write_magic_and_checksum(&mut many);
        assert_eq!(LogTransaction::decode(&many), Err(LogBlockError::Updates(65)));
    }
}
