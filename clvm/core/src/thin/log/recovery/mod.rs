//! Reads the log after a crash, and computes the contents of the blocks that the last commit lacks. Nothing is written.

mod subblocks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use block::{Buf, IoError, IoErrorKind};

use self::subblocks::{InPlace, recover_subblocks, repair_groups, verify_in_place};
use super::Mutation;
use super::format::{
    BATCH_PATCH_BYTES_MAX, Contents, DataChecksum, Record, Slot, batch_bytes, decode_header,
};
use super::parity::{PATCHES, Parity};
use super::state::half_of;
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::partial::PartialBlock;
use crate::thin::subblocks::{PARTIAL_BLOCK_BYTES_MAX, SUBBLOCK_BYTES, Subblocks};

/// The log is read in pieces of this size.
const READ_BYTES: usize = 1 << 20;

/// Blocking access to the data device.
pub trait DataIo {
    /// Reads these bytes concurrently. Returns one result for each range.
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>>;
    /// Writes at these offsets, in any order.
    fn write_data(&self, writes: &[(u64, &[u8])]) -> Result<(), IoError>;
}

/// Blocking access to the log and the data device.
pub trait ReplayIo: DataIo {
    /// Reads a part of the log.
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError>;

    /// The data blocks of this size that an evacuation has removed.
    fn removed_blocks(&self, _chunk_bytes: u64) -> Vec<std::ops::Range<u64>> {
        Vec::new()
    }
}

/// A partial data block that the last commit maps.
#[derive(Clone, Copy, Debug)]
pub struct CommittedBlock {
    /// Its number.
    pub data: u64,
    /// Its valid subblocks.
    pub valid: Subblocks,
}

/// The records that describe one new data block.
#[derive(Debug)]
struct LoggedBlock {
    first: Record,
    records: Vec<FoundRecord>,
    /// The position of its last record among all records.
    order: usize,
}

/// A record that was found in the log.
#[derive(Debug)]
struct FoundRecord {
    record: Record,
    /// The place of its patch in the log, if that is intact.
    patch: Option<Range<usize>>,
    /// The place of a whole block's parity in the log.
    parity: Option<Range<usize>>,
    /// A crash does not explain a mismatch: a later batch says that it was on stable storage, or its patch is unreadable.
    was_complete: bool,
    /// What the data block has of a subblock without an intact patch.
    in_place: InPlace,
    /// The offsets of its batch's header and of the copy, if it is in that batch's parity group.
    group: Option<[usize; 2]>,
}

impl FoundRecord {
    /// The bytes of the block that it changes.
    fn bytes(&self) -> Range<usize> {
        self.record.offset as usize..self.record.offset as usize + self.record.len as usize
    }
}

/// What the log has for a volume block.
#[derive(Debug)]
pub enum RecoveredBlock {
    /// Nothing that the last commit lacks, or only a write that was not acknowledged or not flushed.
    Unchanged,
    /// This data block has these contents.
    Intact(u64, Buf),
    /// This data block must get these contents.
    Rebuilt(u64, Buf),
    /// Subblocks of a data block become valid.
    Partial {
        /// The data block.
        data: u64,
        /// Those subblocks, and the base that the block has if it is new.
        added: PartialBlock,
        /// What must be written to some of them, by offset.
        patches: Vec<(u64, Buf)>,
    },
    /// What the records depend on is unreadable, or damaged although it was flushed. This data block was meant for their writes.
    Lost(u64),
}

/// The records that the last commit does not cover.
#[derive(Debug, Default)]
pub struct Recovery {
    log: Vec<u8>,
    /// The data blocks that each volume block has had, oldest first.
    blocks: BTreeMap<(u32, u64), Vec<LoggedBlock>>,
    /// The offsets of the unreadable blocks in the log.
    pub unreadable_blocks: BTreeSet<usize>,
    /// Both headers of a batch are damaged, so it is unknown which writes are lost.
    pub has_lost_batch: bool,
    /// The log may have batches of a single block, whose loss affects no durable write.
    has_subblocks: bool,
}

/// Returns `None` if the data is corrupt or unreadable.
fn tolerate_damage(result: Result<Buf, IoError>) -> Result<Option<Buf>, IoError> {
    match result {
        Err(error) if error.kind == IoErrorKind::Medium => Ok(None),
        result => result.map(Some),
    }
}

/// The size of each half of a log.
pub(crate) fn half_bytes(log_bytes: u64) -> u64 {
    log_bytes / 2 / BLOCK_BYTES as u64 * BLOCK_BYTES as u64
}

impl Recovery {
    /// Reads the records of `epoch` and of the next one. `data_blocks` is the size of the data device.
    pub(crate) fn scan(
        io: &dyn ReplayIo,
        log_bytes: u64,
        epoch: u64,
        (chunk_bytes, data_blocks): (u64, u64),
        has_partial_blocks: bool,
    ) -> Result<Recovery, IoError> {
        debug_assert!(!has_partial_blocks || chunk_bytes <= PARTIAL_BLOCK_BYTES_MAX);

        let half = half_bytes(log_bytes) as usize;
        let mut recovery = Recovery { has_subblocks: has_partial_blocks, ..Recovery::default() };
        recovery.read_log(io, 2 * half)?;

        let is_possible = |record: &Record| {
            let (offset, len) = (u64::from(record.offset), u64::from(record.len));
            let is_within_block = match record.contents {
                Contents::Subblock { .. } => {
                    has_partial_blocks
                        && offset.is_multiple_of(SUBBLOCK_BYTES)
                        && offset < chunk_bytes
                        && [0, SUBBLOCK_BYTES].contains(&len)
                }
                _ => offset + len <= chunk_bytes && !record.is_in_group,
            };

            is_within_block
                && record.data < data_blocks
                && record.contents.base().is_none_or(|base| base < data_blocks)
        };
        let mut records = recovery.records(half, epoch);
        records.extend(recovery.records(half, epoch.wrapping_add(1)));
        records.retain(|found| is_possible(&found.record));
        verify_in_place(&mut records, chunk_bytes, io)?;
        repair_groups(&mut records, &mut recovery.log, chunk_bytes, io)?;

        // A data block belongs to its last records, because the block of a failed write is reused.
        let mut by_data = BTreeMap::<u64, LoggedBlock>::new();
        for (order, found) in records.into_iter().enumerate() {
            let record = found.record;
            let continues = |block: &LoggedBlock| {
                let Record { volume, block, contents, .. } = block.first;
                contents != Contents::Whole
                    && (volume, block, contents) == (record.volume, record.block, record.contents)
            };
            let earlier = by_data.remove(&record.data).filter(continues);

            let mut records = earlier.map_or_else(Vec::new, |block| block.records);
            records.push(found);
            by_data.insert(record.data, LoggedBlock { first: record, records, order });
        }

        let mut blocks = Vec::from_iter(by_data.into_values());
        blocks.sort_unstable_by_key(|block| block.order);
        for block in blocks {
            recovery.blocks.entry((block.first.volume, block.first.block)).or_default().push(block);
        }

        Ok(recovery)
    }

    fn read_log(&mut self, io: &dyn ReplayIo, bytes: usize) -> Result<(), IoError> {
        for start in (0..bytes).step_by(READ_BYTES) {
            let end = bytes.min(start + READ_BYTES);
            if let Some(piece) = tolerate_damage(io.read_log(start as u64, end - start))? {
                self.log.extend_from_slice(&piece);
                continue;
            }

            for offset in (start..end).step_by(BLOCK_BYTES) {
                let block = tolerate_damage(io.read_log(offset as u64, BLOCK_BYTES))?;
                self.unreadable_blocks.extend(block.is_none().then_some(offset));
                self.log.extend_from_slice(block.as_deref().unwrap_or(&[0; BLOCK_BYTES]));
            }
        }

        if self.log.len() == bytes { Ok(()) } else { Err(IoErrorKind::OutOfRange.into()) }
    }

    /// The volumes and their blocks that have records, in the order of their newest data blocks.
    pub fn volume_blocks(&self) -> Vec<(u32, u64)> {
        let mut all = Vec::from_iter(self.blocks.keys().copied());
        all.sort_by_cached_key(|key| self.blocks[key].last().map(|block| block.first.data));
        all
    }

    /// The data blocks that the records name.
    pub(crate) fn data_blocks(&self) -> impl Iterator<Item = u64> {
        self.blocks.values().flatten().map(|block| block.first.data)
    }

    /// Computes a volume block's contents. `is_free` tells whether the last commit has a data block as free, and `committed` is
    /// its mapping of the volume block if that is partial.
    ///
    /// # Errors
    /// A read failed for another reason than damage.
    pub fn recover(
        &self,
        volume_block: (u32, u64),
        chunk_bytes: u64,
        is_free: impl Fn(u64) -> bool,
        committed: Option<CommittedBlock>,
        io: &dyn DataIo,
    ) -> Result<RecoveredBlock, IoError> {
        for block in self.blocks.get(&volume_block).into_iter().flatten().rev() {
            let Record { data, contents, .. } = block.first;
            if !is_free(data) {
                let committed = committed.filter(|committed| {
                    committed.data == data && matches!(contents, Contents::Subblock { .. })
                });

                return Ok(committed.map_or(RecoveredBlock::Unchanged, |committed| {
                    recover_subblocks(&block.records, committed.valid, &self.log)
                }));
            }

            let read = |data: u64| {
                let start = data.saturating_mul(chunk_bytes).min(1 << 60);
                let read = io.read_data(std::slice::from_ref(&(start..start + chunk_bytes))).pop();

                Ok(read
                    .map(tolerate_damage)
                    .transpose()?
                    .flatten()
                    .filter(|block| block.len() as u64 == chunk_bytes))
            };
            let recovered = match contents {
                Contents::Subblock { .. } => {
                    recover_subblocks(&block.records, Subblocks::default(), &self.log)
                }
                Contents::Whole => block.verify_whole(read(block.first.data)?, &self.log),
                Contents::Patched { base } => {
                    let base = base.map_or_else(|| Ok(Some(Buf::zeroed(chunk_bytes as usize))), read)?;
                    self.rebuild(block, base, read)?
                }
            };

            if !matches!(recovered, RecoveredBlock::Unchanged) {
                return Ok(recovered);
            }
        }

        Ok(RecoveredBlock::Unchanged)
    }

    /// Applies a block's patches to its base, which is `None` if it is unreadable.
    fn rebuild(
        &self,
        block: &LoggedBlock,
        base: Option<Buf>,
        read: impl Fn(u64) -> Result<Option<Buf>, IoError>,
    ) -> Result<RecoveredBlock, IoError> {
        let data = block.first.data;
        let Some(mut contents) = base else { return Ok(RecoveredBlock::Lost(data)) };

        let needs_copy = block.records.iter().any(|found| found.patch.is_none());
        let in_place = if needs_copy && !Mutation::IgnorePatchCopy.is_active() { read(data)? } else { None };
        let mut missing = Vec::<Range<usize>>::new();
        let mut is_changed = false;

        for found in &block.records {
            let bytes = found.bytes();
            let copy = || {
                let copy = &in_place.as_ref()?[bytes.clone()];
                (DataChecksum::of(copy) == found.record.checksum).then_some(copy)
            };

            match found.patch.clone().map(|place| &self.log[place]).or_else(copy) {
                Some(patch) => {
                    contents[bytes.clone()].copy_from_slice(patch);
                    missing.retain(|lost| lost.start < bytes.start || bytes.end < lost.end);
                    is_changed = true;
                }
                None if found.was_complete => missing.push(bytes),
                None => {}
            }
        }

        Ok(match (missing.is_empty(), is_changed) {
            (false, _) => RecoveredBlock::Lost(data),
            (true, true) => RecoveredBlock::Rebuilt(data, contents),
            (true, false) => RecoveredBlock::Unchanged,
        })
    }

    /// Whether a batch without an intact header may start here, because both places for one are unreadable.
    fn hides_batch(&self, offset: usize) -> bool {
        let mut unreadable =
            self.unreadable_blocks.range(offset..offset + batch_bytes(BATCH_PATCH_BYTES_MAX));

        unreadable.next() == Some(&offset) && unreadable.next().is_some()
    }

    /// Verifies the patches of the batch at `offset`, and corrects those that its parity can.
    fn verify_batch(&mut self, offset: usize, records: &[Record], is_durable: bool) -> Vec<FoundRecord> {
        let mut parities = BTreeMap::new();
        let mut found = Vec::new();
        let mut end = offset + BLOCK_BYTES;

        for record in records {
            let place = end..end + record.len as usize;
            end = place.end;

            match record.protected() {
                Some(_) if Mutation::IgnoreParity.is_active() => {}
                Some(protected) => _ = parities.insert(protected, place),
                None => found.push((*record, place)),
            }
        }

        let patches = found.first().map_or(end, |(_, place)| place.start)..end;
        let syndrome = parities
            .remove(&PATCHES)
            .and_then(|place| Some(Parity::syndrome(self.log.get(place)?, self.log.get(patches)?)));

        let verify = |(record, patch): (Record, Range<usize>)| {
            let blocks = patch.start / BLOCK_BYTES * BLOCK_BYTES..patch.end;
            let is_unreadable = !patch.is_empty() && self.unreadable_blocks.range(blocks).next().is_some();
            let is_intact =
                self.log.get_mut(patch.clone()).filter(|data| !data.is_empty()).is_some_and(|data| {
                    let skew = patch.start % BLOCK_BYTES;

                    DataChecksum::of(data) == record.checksum
                        || syndrome
                            .as_ref()
                            .is_some_and(|syndrome| syndrome.correct(data, skew, record.checksum))
                });

            FoundRecord {
                record,
                patch: is_intact.then_some(patch),
                parity: parities.get(&record.data).cloned(),
                was_complete: is_durable || is_unreadable,
                in_place: InPlace::Differs,
                group: record.is_in_group.then_some([offset, end.next_multiple_of(BLOCK_BYTES)]),
            }
        };
        found.into_iter().map(verify).collect()
    }

    /// The records of an epoch in the order in which they were appended.
    fn records(&mut self, half_bytes: usize, epoch: u64) -> Vec<FoundRecord> {
        let half = half_of(epoch) * half_bytes..(half_of(epoch) + 1) * half_bytes;
        let decode = |offset: usize| {
            let header =
                decode_header(&self.log[offset..][..BLOCK_BYTES], Slot { epoch, offset: offset as u64 })?;
            let is_ignored = header.distance > 0 && Mutation::IgnoreHeaderCopy.is_active();

            Some((offset.checked_sub(header.distance).filter(|_| !is_ignored)?, header))
        };
        let batches = BTreeMap::from_iter(half.clone().step_by(BLOCK_BYTES).filter_map(decode));
        let durable_end = half.start + batches.values().map(|header| header.durable_bytes).max().unwrap_or(0);

        let mut all = Vec::new();
        let mut expected_offset = half.start;

        for (offset, header) in batches {
            let tolerated_gap = if self.has_subblocks { BLOCK_BYTES } else { 0 };
            self.has_lost_batch |= expected_offset + tolerated_gap < offset
                && (expected_offset + tolerated_gap < durable_end || self.hides_batch(expected_offset));
            let patch_bytes = header.records.iter().map(|record| record.len as usize).sum();
            all.extend(self.verify_batch(offset, &header.records, offset < durable_end));

            expected_offset =
                offset + batch_bytes(patch_bytes) - if header.has_copy { 0 } else { BLOCK_BYTES };
        }

        self.has_lost_batch |= expected_offset < half.end && self.hides_batch(expected_offset);
        all
    }
}

impl LoggedBlock {
    /// `contents` is `None` if the data block is unreadable.
    fn verify_whole(&self, contents: Option<Buf>, log: &[u8]) -> RecoveredBlock {
        let Record { data, checksum, .. } = self.first;
        let Some(mut contents) = contents else { return RecoveredBlock::Lost(data) };
        if DataChecksum::of(&contents) == checksum || Mutation::SkipVerification.is_active() {
            return RecoveredBlock::Intact(data, contents);
        }

        let parity = self.records.iter().find_map(|found| log.get(found.parity.clone()?));
        let syndrome = parity.map(|parity| Parity::syndrome(parity, &contents));

        if syndrome.is_some_and(|syndrome| syndrome.correct(&mut contents, 0, checksum)) {
            RecoveredBlock::Rebuilt(data, contents)
        } else if self.records.iter().any(|found| found.was_complete) {
            RecoveredBlock::Lost(data)
        } else {
            RecoveredBlock::Unchanged
        }
    }
}
