//! Parity blocks, with which replay corrects one corrupt block of a record's data.
//!
//! At the end of the log, a mismatch may be an interrupted write, so replay cannot report it. Correcting the data makes that distinction
//! unnecessary: the record's checksum shows which block was wrong, and an interrupted write may be completed.

use super::format::{Contents, DataChecksum, Record};
use crate::thin::block_bytes::BLOCK_BYTES;

/// What the parity of all of a batch's patches names as its data block.
pub(crate) const PATCHES: u64 = u64::MAX;
/// No pool has this data block, so release 0.4 skips the record.
const NO_DATA_BLOCK: u64 = u64::MAX;

/// The XOR of blocks.
pub(crate) struct Parity {
    bytes: [u8; BLOCK_BYTES],
    /// Where the next byte goes.
    position: usize,
}

fn xor(out: &mut [u8], other: &[u8]) {
    for (byte, other) in out.iter_mut().zip(other) {
        *byte ^= other;
    }
}

impl Parity {
    pub fn of(data: &[u8]) -> Parity {
        let mut parity = Parity { bytes: [0; BLOCK_BYTES], position: 0 };
        parity.append(data);
        parity
    }

    pub fn append(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let part;
            (part, data) = data.split_at(data.len().min(BLOCK_BYTES - self.position));

            xor(&mut self.bytes[self.position..], part);
            self.position = (self.position + part.len()) % BLOCK_BYTES;
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The record of this parity, which protects the data block `protected` or the [`PATCHES`].
    pub fn record(&self, protected: u64) -> Record {
        Record {
            volume: u32::MAX,
            block: protected,
            data: NO_DATA_BLOCK,
            contents: Contents::Patched { base: None },
            offset: 0,
            len: BLOCK_BYTES as u32,
            checksum: DataChecksum::of(&self.bytes),
            is_in_group: false,
        }
    }

    /// The bits that are wrong in `blocks`, if they are all in one block.
    pub fn syndrome(stored: &[u8], blocks: &[u8]) -> Parity {
        let mut parity = Parity::of(blocks);
        xor(&mut parity.bytes, stored);
        parity
    }

    /// Applies this syndrome to the block that makes `data` match `checksum`. Returns false, and changes nothing, if there is none.
    /// `data` starts `skew` bytes into a block.
    pub fn correct(&self, data: &mut [u8], skew: usize, checksum: u32) -> bool {
        for start in (0..skew + data.len()).step_by(BLOCK_BYTES) {
            let block = start.saturating_sub(skew)..data.len().min(start + BLOCK_BYTES - skew);
            let wrong_bits = &self.bytes[skew.saturating_sub(start)..];

            xor(&mut data[block.clone()], wrong_bits);
            if DataChecksum::of(data) == checksum {
                return true;
            }
            xor(&mut data[block], wrong_bits);
        }

        false
    }
}

impl Record {
    /// What this record protects, if it is that of a parity block.
    pub(super) fn protected(&self) -> Option<u64> {
        (self.data == NO_DATA_BLOCK && self.len as usize == BLOCK_BYTES).then_some(self.block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_corrupt_sector_is_corrected_in_each_patch_that_it_touches() {
        let intact = Vec::from_iter((0..3 * BLOCK_BYTES).map(|at| (at % 251) as u8));
        let parity = Parity::of(&intact);

        for sector in (0..intact.len()).step_by(BLOCK_BYTES) {
            let mut blocks = intact.clone();
            blocks[sector..][..BLOCK_BYTES].fill(9);
            let syndrome = Parity::syndrome(parity.bytes(), &blocks);

            for patch in [0..512, 512..9216, 9216..intact.len()] {
                let checksum = DataChecksum::of(&intact[patch.clone()]);
                syndrome.correct(&mut blocks[patch.clone()], patch.start % BLOCK_BYTES, checksum);
            }
            assert!(blocks == intact, "the sector at {sector}");
        }
    }
}
