//! Fuzzes recovery with records that have valid checksums and arbitrary fields.

use std::ops::Range;

use block::{Buf, IoError, IoErrorKind};

use super::format::{Contents, DataChecksum, Record, Slot, encode_header};
use super::recovery::{CommittedBlock, DataIo, RecoveredBlock, Recovery, ReplayIo};
use super::state::half_of;
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::subblocks::Subblocks;

const LOG_BLOCKS: usize = 16;
const CHUNK_BYTES: u64 = 8192;
const DATA_BLOCKS: u64 = 8;
/// This data block is unreadable.
const DAMAGED_BLOCK: u64 = 5;
const EPOCH: u64 = u64::MAX;

struct Disk(Vec<u8>);

impl ReplayIo for Disk {
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        let mut buf = Buf::zeroed(len);
        buf.copy_from_slice(&self.0[offset as usize..][..len]);

        Ok(buf)
    }
}

impl DataIo for Disk {
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>> {
        let read = |range: &Range<u64>| {
            assert!(range.end <= DATA_BLOCKS * CHUNK_BYTES, "recovery reads only data blocks");

            match range.start / CHUNK_BYTES {
                DAMAGED_BLOCK => Err(IoErrorKind::Medium.into()),
                _ => Ok(Buf::zeroed((range.end - range.start) as usize)),
            }
        };

        ranges.iter().map(read).collect()
    }

    fn write_data(&self, _: &[(u64, &[u8])]) -> Result<(), IoError> {
        unreachable!("recovery writes nothing")
    }
}

/// Small values stay as they are, and the others approach the end of the range.
fn widen(byte: u8) -> u64 {
    if byte < 0xf0 { byte.into() } else { u64::MAX - u64::from(!byte) }
}

fn record(&[volume, block, data, base, offset, len]: &[u8; 6]) -> Record {
    let len = (widen(len) as u32).wrapping_mul(512);
    let base = Some(widen(base)).filter(|base| *base != u64::MAX);

    // The log and the data blocks hold zeroes, so most checksums match.
    let (contents, checked_bytes) = match len {
        _ if volume % 4 == 3 => (Contents::Subblock { base }, 4096),
        0 => (Contents::Whole, CHUNK_BYTES),
        _ => (Contents::Patched { base }, u64::from(len).min(2 * CHUNK_BYTES)),
    };
    Record {
        volume: widen(volume) as u32,
        block: widen(block),
        data: widen(data),
        contents,
        offset: (widen(offset) as u32).wrapping_mul(512),
        len,
        checksum: DataChecksum::of(&vec![0; checked_bytes as usize]),
        is_in_group: volume % 8 == 7,
    }
}

/// Each 19 bytes of the input are a batch: its place in the log, and three records.
pub fn fuzz_log(input: &[u8]) {
    let mut disk = Disk(vec![0; LOG_BLOCKS * BLOCK_BYTES]);

    for batch in input.chunks(19) {
        let position = usize::from(batch[0]) % LOG_BLOCKS;
        let is_first_epoch = position / (LOG_BLOCKS / 2) == half_of(EPOCH);
        let epoch = if is_first_epoch { EPOCH } else { EPOCH.wrapping_add(1) };
        let offset = position * BLOCK_BYTES;

        let records = Vec::from_iter(batch[1..].as_chunks().0.iter().map(record));
        encode_header(
            &mut disk.0[offset..][..BLOCK_BYTES],
            Slot { epoch, offset: offset as u64 },
            u32::from(batch[0]) << 8,
            &records,
            None,
        );
    }

    let recovery = Recovery::scan(&disk, disk.0.len() as u64, EPOCH, (CHUNK_BYTES, DATA_BLOCKS), true);
    let Ok(recovery) = recovery else { unreachable!("the log is readable") };
    let mut used = std::collections::BTreeSet::new();

    let committed = CommittedBlock { data: 0, valid: Subblocks::at(0) };

    for volume_block in recovery.volume_blocks() {
        match recovery.recover(volume_block, CHUNK_BYTES, |data| data != 0, Some(committed), &disk) {
            Ok(RecoveredBlock::Intact(data, contents) | RecoveredBlock::Rebuilt(data, contents)) => {
                assert!((1..DATA_BLOCKS).contains(&data), "only a free data block is mapped");
                assert!(used.insert(data), "no data block is mapped twice");
                assert_eq!(contents.len() as u64, CHUNK_BYTES);
            }
            Ok(RecoveredBlock::Partial { data, added, .. }) => {
                assert!(data < DATA_BLOCKS && used.insert(data), "no data block is mapped twice");
                assert!(
                    data != 0 || !added.valid.overlaps(committed.valid),
                    "committed subblocks stay as they are"
                );
            }
            Ok(RecoveredBlock::Lost(data)) => assert!(used.insert(data), "no data block is mapped twice"),
            Ok(RecoveredBlock::Unchanged) => {}
            Err(error) => unreachable!("damage is not an error: {error}"),
        }
    }
}
