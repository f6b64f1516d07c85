//! Sets of the 4 KiB subblocks of one block.

use std::ops::{BitAnd, BitOr, Range, Sub};

/// The unit in which a partial block is valid. It is the largest sector size, and the unit of a pool's checksums.
pub const SUBBLOCK_BYTES: u64 = 4096;
/// The largest block that can be partial.
pub(crate) const PARTIAL_BLOCK_BYTES_MAX: u64 = WORDS as u64 * 64 * SUBBLOCK_BYTES;

const WORDS: usize = 4;

/// A set of a block's subblocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Subblocks([u64; WORDS]);

impl Subblocks {
    fn of_indexes(Range { start, end }: Range<u64>) -> Subblocks {
        debug_assert!(end <= PARTIAL_BLOCK_BYTES_MAX / SUBBLOCK_BYTES, "the subblocks are within a block");

        let below = |index: u64, word: usize| match index.saturating_sub(word as u64 * 64) {
            64.. => u64::MAX,
            count => (1 << count) - 1,
        };
        Subblocks(std::array::from_fn(|word| below(end, word) & !below(start, word)))
    }

    /// The subblocks that have any of these bytes of a block.
    pub fn touching(bytes: Range<u64>) -> Subblocks {
        Subblocks::of_indexes(bytes.start / SUBBLOCK_BYTES..bytes.end.div_ceil(SUBBLOCK_BYTES))
    }

    /// The subblocks that lie completely within these bytes.
    pub(crate) fn within(bytes: Range<u64>) -> Subblocks {
        Subblocks::of_indexes(bytes.start.div_ceil(SUBBLOCK_BYTES)..bytes.end / SUBBLOCK_BYTES)
    }

    /// The subblock that has this byte.
    pub(crate) fn at(offset: u64) -> Subblocks {
        Subblocks::touching(offset..offset + 1)
    }

    /// Bit N of the little-endian number is subblock N.
    pub(crate) fn decode(bytes: &[u8]) -> Subblocks {
        let (words, _) = bytes.as_chunks();

        Subblocks(std::array::from_fn(|word| words.get(word).copied().map_or(0, u64::from_le_bytes)))
    }

    pub(crate) fn encode(self, out: &mut [u8]) {
        for (out, word) in out.as_chunks_mut().0.iter_mut().zip(self.0) {
            *out = word.to_le_bytes();
        }
    }

    /// Whether the set has no subblock.
    pub fn is_empty(self) -> bool {
        self == Subblocks::default()
    }

    /// The size of all subblocks together.
    pub fn bytes(self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum::<u64>() * SUBBLOCK_BYTES
    }

    pub(crate) fn overlaps(self, other: Subblocks) -> bool {
        !(self & other).is_empty()
    }

    fn first_index(self) -> Option<u64> {
        let word = self.0.iter().position(|word| *word != 0)?;

        Some(word as u64 * 64 + u64::from(self.0[word].trailing_zeros()))
    }

    /// The bytes of each run of adjacent subblocks, in order.
    pub fn runs(mut self) -> impl Iterator<Item = Range<u64>> {
        let count = PARTIAL_BLOCK_BYTES_MAX / SUBBLOCK_BYTES;

        std::iter::from_fn(move || {
            let start = self.first_index()?;
            let end = (Subblocks::of_indexes(start..count) - self).first_index().unwrap_or(count);

            self = self - Subblocks::of_indexes(start..end);
            Some(start * SUBBLOCK_BYTES..end * SUBBLOCK_BYTES)
        })
    }

    /// The offset of each subblock, in order.
    pub fn offsets(self) -> impl Iterator<Item = u64> {
        self.runs().flat_map(|run| run.step_by(SUBBLOCK_BYTES as usize))
    }
}

impl BitOr for Subblocks {
    type Output = Subblocks;

    fn bitor(self, other: Subblocks) -> Subblocks {
        Subblocks(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

impl BitAnd for Subblocks {
    type Output = Subblocks;

    fn bitand(self, other: Subblocks) -> Subblocks {
        Subblocks(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }
}

impl Sub for Subblocks {
    type Output = Subblocks;

    fn sub(self, other: Subblocks) -> Subblocks {
        Subblocks(std::array::from_fn(|word| self.0[word] & !other.0[word]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cross_words_and_reach_the_end_of_the_largest_block() {
        let runs = [0..4096, 63 << 12..129 << 12, 255 << 12..PARTIAL_BLOCK_BYTES_MAX];
        let set = runs.iter().cloned().map(Subblocks::touching).fold(Subblocks::default(), BitOr::bitor);
        let mut encoded = [0; 32];
        set.encode(&mut encoded);

        assert_eq!(Vec::from_iter(Subblocks::decode(&encoded).runs()), runs);
        assert_eq!(set.bytes(), 68 << 12);
    }

    #[test]
    fn unaligned_bytes_touch_more_subblocks_than_they_cover() {
        assert_eq!(Vec::from_iter(Subblocks::touching(512..8704).offsets()), [0, 4096, 8192]);
        assert_eq!(Vec::from_iter(Subblocks::within(512..8704).offsets()), [4096]);
        assert!(Subblocks::within(512..1024).is_empty());
    }
}
