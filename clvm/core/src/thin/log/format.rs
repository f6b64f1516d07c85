//! The log's format. A batch is a header block with the records, its parity blocks, the data of its patches with zeroes up to a whole
//! block, and a copy of the header. Release 0.4 writes neither parity nor a copy. It skips the former, and takes the latter for an empty batch.
//!
//! The subblocks of a batch that are written in place may form a *parity group*. The header and its copy each hold half of that parity, so
//! it takes no block of its own. A batch with only in-place subblocks outside a group is a single header.
//!
//! Each batch and each patch verifies itself, so batches may complete in any order. The epoch is random and never shown to a host, so
//! neither old batches nor a patch's data can pass for a current header.

use std::hash::Hasher;
use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::thin::block_bytes::{BLOCK_BYTES, u32_at, u64_at};

/// The largest patch. A larger write to a part of a block waits for a commit instead of being written twice.
pub(crate) const PATCH_BYTES_MAX: u64 = 64 << 10;

/// The limits of one batch: the data of its patches and its parity, and the blocks that it maps.
pub(crate) const BATCH_PATCH_BYTES_MAX: usize = 256 << 10;

const MAGIC: &[u8; 20] = b"PLINTH WRITE LOG 1\0\0";
const MAGIC_OFFSET: usize = 4;
const EPOCH_OFFSET: usize = 24;
const POSITION_OFFSET: usize = 32;
const COUNT_OFFSET: usize = 40;
const DURABLE_OFFSET: usize = 44;
const RECORDS_OFFSET: usize = 48;
const RECORD_BYTES: usize = 40;
/// The last bytes of a header: a version that is 0 if the batch has no copy, and in a copy, the number of records and the distance to the header.
const VERSION_OFFSET: usize = BLOCK_BYTES - 8;
const COPY_COUNT_OFFSET: usize = BLOCK_BYTES - 7;
const COPY_DISTANCE_OFFSET: usize = BLOCK_BYTES - 4;
const VERSION_WITH_COPY: u8 = 1;
const NO_BASE: u64 = u64::MAX;
/// Flags in the offset of a subblock's record.
const SUBBLOCK_FLAG: u32 = 1 << 31;
const GROUP_FLAG: u32 = 1 << 30;
/// Where a header has its half of the group's parity.
pub(crate) const GROUP_PARITY: Range<usize> = VERSION_OFFSET - BLOCK_BYTES / 2..VERSION_OFFSET;

/// The number of records that fit in a header.
pub(crate) fn records_max(has_group: bool) -> usize {
    (if has_group { GROUP_PARITY.start } else { VERSION_OFFSET } - RECORDS_OFFSET) / RECORD_BYTES
}

/// The checksum of a record's data. A CRC would not do: all data whose blocks end with their own CRC has the same one, so the old
/// contents of a data block could pass for the new ones.
#[derive(Default)]
pub(crate) struct DataChecksum(XxHash3_64);

impl DataChecksum {
    pub fn of(data: &[u8]) -> u32 {
        XxHash3_64::oneshot(data) as u32
    }

    pub fn append(&mut self, data: &[u8]) {
        self.0.write(data);
    }

    pub fn finish(&self) -> u32 {
        self.0.finish() as u32
    }
}

/// How replay gets the contents of a new data block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// The data block has them, if it matches the checksum.
    Whole,
    /// They are those of the data block `base`, or zeroes, with the patches applied.
    Patched { base: Option<u64> },
    /// The data block is partial. One subblock has the patch, or without one, is valid if it matches the checksum.
    Subblock { base: Option<u64> },
}

impl Contents {
    pub fn base(self) -> Option<u64> {
        match self {
            Contents::Whole => None,
            Contents::Patched { base } | Contents::Subblock { base } => base,
        }
    }
}

/// One write to a volume block whose mapping is not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub volume: u32,
    pub block: u64,
    /// The new data block.
    pub data: u64,
    pub contents: Contents,
    /// Where the patch is in the block. Both are 0 for a whole block, and `len` is 0 for a subblock without a patch.
    pub offset: u32,
    pub len: u32,
    /// The [`DataChecksum`] of the patch, the subblock or the whole block.
    pub checksum: u32,
    /// The subblock is in its batch's parity group.
    pub is_in_group: bool,
}

impl Record {
    /// Whether it is a subblock's record with neither a patch nor parity. No durable write depends on such a record.
    pub fn is_unprotected(&self) -> bool {
        matches!(self.contents, Contents::Subblock { .. }) && self.len == 0 && !self.is_in_group
    }

    fn encode(&self, bytes: &mut [u8]) {
        let base = self.contents.base().unwrap_or(NO_BASE);
        let flags = match self.contents {
            Contents::Subblock { .. } if self.is_in_group => SUBBLOCK_FLAG | GROUP_FLAG,
            Contents::Subblock { .. } => SUBBLOCK_FLAG,
            _ => 0,
        };

        bytes[..4].copy_from_slice(&self.volume.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.checksum.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.block.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.data.to_le_bytes());
        bytes[24..32].copy_from_slice(&base.to_le_bytes());
        bytes[32..36].copy_from_slice(&(self.offset | flags).to_le_bytes());
        bytes[36..40].copy_from_slice(&self.len.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Record {
        let base = Some(u64_at(bytes, 24)).filter(|base| *base != NO_BASE);
        let offset = u32_at(bytes, 32);
        let len = u32_at(bytes, 36);
        let contents = match len {
            _ if offset & SUBBLOCK_FLAG != 0 => Contents::Subblock { base },
            0 => Contents::Whole,
            _ => Contents::Patched { base },
        };

        Record {
            volume: u32_at(bytes, 0),
            checksum: u32_at(bytes, 4),
            block: u64_at(bytes, 8),
            data: u64_at(bytes, 16),
            contents,
            offset: offset & !(SUBBLOCK_FLAG | GROUP_FLAG),
            is_in_group: offset & GROUP_FLAG != 0,
            len,
        }
    }
}

/// Where a batch is in the log's history, and on its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub epoch: u64,
    pub offset: u64,
}

/// Whether a batch with these records ends with a copy of its header.
pub(crate) fn needs_copy<'a>(records: impl IntoIterator<Item = &'a Record>) -> bool {
    !records.into_iter().all(Record::is_unprotected)
}

/// The size of a batch with a copy of its header, whose patches and parity blocks have `patch_bytes` in total.
pub(crate) fn batch_bytes(patch_bytes: usize) -> usize {
    2 * BLOCK_BYTES + patch_bytes.next_multiple_of(BLOCK_BYTES)
}

/// `durable_bytes` is how much of the epoch's half is known to be on stable storage, together with its whole blocks.
pub(crate) fn encode_header(
    header: &mut [u8],
    slot: Slot,
    durable_bytes: u32,
    records: &[Record],
    group_parity: Option<&[u8]>,
) {
    assert!(
        header.len() == BLOCK_BYTES && records.len() <= records_max(group_parity.is_some()),
        "the records fit in one block"
    );

    header.fill(0);
    header[MAGIC_OFFSET..EPOCH_OFFSET].copy_from_slice(MAGIC);
    header[EPOCH_OFFSET..POSITION_OFFSET].copy_from_slice(&slot.epoch.to_le_bytes());
    header[POSITION_OFFSET..COUNT_OFFSET].copy_from_slice(&slot.offset.to_le_bytes());
    header[COUNT_OFFSET..DURABLE_OFFSET].copy_from_slice(&(records.len() as u32).to_le_bytes());
    header[DURABLE_OFFSET..RECORDS_OFFSET].copy_from_slice(&durable_bytes.to_le_bytes());

    for (record, bytes) in records.iter().zip(header[RECORDS_OFFSET..].chunks_exact_mut(RECORD_BYTES)) {
        record.encode(bytes);
    }

    if let Some(parity) = group_parity {
        header[GROUP_PARITY].copy_from_slice(&parity[..GROUP_PARITY.len()]);
    }

    header[VERSION_OFFSET] = if needs_copy(records) { VERSION_WITH_COPY } else { 0 };
    seal(header);
}

/// Encodes the copy that follows `header` at a distance of `distance` bytes.
pub(crate) fn encode_copy(copy: &mut [u8], header: &[u8], distance: u32, group_parity: Option<&[u8]>) {
    let position = u64_at(header, POSITION_OFFSET) + u64::from(distance);

    copy.copy_from_slice(header);
    copy[POSITION_OFFSET..COUNT_OFFSET].copy_from_slice(&position.to_le_bytes());
    copy[COUNT_OFFSET..DURABLE_OFFSET].fill(0);
    if let Some(parity) = group_parity {
        copy[GROUP_PARITY].copy_from_slice(&parity[GROUP_PARITY.len()..]);
    }

    // The cast is safe, because the records fit in one block.
    copy[COPY_COUNT_OFFSET] = u32_at(header, COUNT_OFFSET) as u8;
    copy[COPY_DISTANCE_OFFSET..].copy_from_slice(&distance.to_le_bytes());
    seal(copy);
}

fn seal(header: &mut [u8]) {
    let checksum = crc32c::crc32c(&header[MAGIC_OFFSET..]);
    header[..MAGIC_OFFSET].copy_from_slice(&checksum.to_le_bytes());
}

/// The contents of a batch's first block, or of its copy.
pub(crate) struct Header {
    /// How far before this block the batch starts.
    pub distance: usize,
    /// The batch ends with a copy of its header.
    pub has_copy: bool,
    pub durable_bytes: usize,
    pub records: Vec<Record>,
}

/// Decodes a block, unless it is not the intact header of `slot`.
pub(crate) fn decode_header(header: &[u8], slot: Slot) -> Option<Header> {
    let is_current = header.len() == BLOCK_BYTES
        && header[MAGIC_OFFSET..EPOCH_OFFSET] == *MAGIC
        && u64_at(header, EPOCH_OFFSET) == slot.epoch
        && u64_at(header, POSITION_OFFSET) == slot.offset
        && u32_at(header, 0) == crc32c::crc32c(&header[MAGIC_OFFSET..]);

    is_current.then(|| {
        let distance = u32_at(header, COPY_DISTANCE_OFFSET) as usize;
        let count = if distance == 0 {
            u32_at(header, COUNT_OFFSET) as usize
        } else {
            header[COPY_COUNT_OFFSET].into()
        };
        let records = header[RECORDS_OFFSET..].chunks_exact(RECORD_BYTES).take(count).map(Record::decode);

        Header {
            distance,
            has_copy: header[VERSION_OFFSET] >= VERSION_WITH_COPY,
            durable_bytes: u32_at(header, DURABLE_OFFSET) as usize,
            records: records.collect(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_that_end_with_their_own_crc_have_different_checksums() {
        let [old, new] = [1, 2].map(|byte| {
            let mut block = vec![byte; BLOCK_BYTES - 4];
            block.extend(crc32c::crc32c(&block).to_le_bytes());
            block
        });

        assert_eq!(crc32c::crc32c(&old), crc32c::crc32c(&new));
        assert_ne!(DataChecksum::of(&old), DataChecksum::of(&new));
    }
}
