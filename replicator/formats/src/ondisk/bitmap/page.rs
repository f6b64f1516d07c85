//! A bitmap page in memory: 32768 bits, stored on disk as little-endian 64-bit words.

use std::ops::Range;

use crate::ondisk::superblock::MetadataBlock;

/// Bits per page.
pub const PAGE_BITS: u64 = 8 * size_of::<MetadataBlock>() as u64;
const PAGE_WORDS: usize = size_of::<MetadataBlock>() / 8;

/// The bits of a page. Ranges are relative to the page. A page that has never had a bit set takes no memory.
#[derive(Clone, Debug)]
pub(super) struct PageBits(Option<Box<[u64; PAGE_WORDS]>>);

impl PageBits {
    pub fn zeroed() -> PageBits {
        PageBits(None)
    }

    pub fn full() -> PageBits {
        PageBits(Some(Box::new([u64::MAX; PAGE_WORDS])))
    }

    fn words(&self) -> &[u64; PAGE_WORDS] {
        self.0.as_deref().unwrap_or(&[0; PAGE_WORDS])
    }

    fn words_mut(&mut self) -> &mut [u64; PAGE_WORDS] {
        self.0.get_or_insert_with(|| Box::new([0; PAGE_WORDS]))
    }

    pub fn decode(block: &MetadataBlock) -> PageBits {
        let mut bits = PageBits::zeroed();
        for (word, bytes) in bits.words_mut().iter_mut().zip(block.as_chunks().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        bits
    }

    pub fn encode(&self) -> Box<MetadataBlock> {
        let mut block = Box::new([0; size_of::<MetadataBlock>()]);
        for (bytes, word) in block.as_chunks_mut().0.iter_mut().zip(self.words().iter()) {
            *bytes = word.to_le_bytes();
        }
        block
    }

    /// Sets a range, and returns the number of newly set bits.
    pub fn set(&mut self, range: Range<u64>) -> u64 {
        self.change(range, |word, mask| word | mask)
    }

    /// Clears a range, and returns the number of newly cleared bits.
    pub fn clear(&mut self, range: Range<u64>) -> u64 {
        self.change(range, |word, mask| word & !mask)
    }

    fn change(&mut self, range: Range<u64>, apply: impl Fn(u64, u64) -> u64) -> u64 {
        let mut changed = 0;
        for (index, mask) in masks(range) {
            let Some(word) = self.words_mut().get_mut(index) else { break };
            let before = *word;
            *word = apply(before, mask);
            changed += u64::from((before ^ *word).count_ones());
        }

        changed
    }

    pub fn count(&self, range: Range<u64>) -> u64 {
        masks(range).map_while(|(i, mask)| Some(u64::from((self.words().get(i)? & mask).count_ones()))).sum()
    }

    /// The first bit at or after `from` whose value is `set`.
    pub fn find(&self, from: u64, set: bool) -> Option<u64> {
        let wanted = |word: u64| if set { word } else { !word };
        masks(from..PAGE_BITS).find_map(|(i, mask)| {
            let found = wanted(*self.words().get(i)?) & mask;
            (found != 0).then(|| i as u64 * 64 + u64::from(found.trailing_zeros()))
        })
    }
}

/// The words that a range covers, each with its mask.
fn masks(range: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    let end = range.end.min(PAGE_BITS);
    let mut at = range.start;
    std::iter::from_fn(move || {
        let word = at / 64;
        let low = at % 64;
        let count = end.checked_sub(at).filter(|&left| left > 0)?.min(64 - low);
        at += count;

        Some((word as usize, (u64::MAX >> (64 - count)) << low))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bit_layout_matches_drbd() {
        let mut bits = PageBits::zeroed();
        assert_eq!(bits.set(1024..2048), 1024);

        let block = bits.encode();
        assert!(block[..128].iter().all(|&b| b == 0) && block[128..256].iter().all(|&b| b == 0xff));

        bits.set(3..4);
        assert_eq!(bits.encode()[0], 8);
        assert_eq!(PageBits::decode(&bits.encode()).words(), bits.words());
    }

    proptest! {
        #[test]
        fn range_operations_match_per_bit_model(changes in prop::collection::vec((0..300u64, 0..300u64, any::<bool>()), 0..12)) {
            let (mut bits, mut model) = (PageBits::zeroed(), [false; 300]);
            for (a, b, set) in changes {
                let range = a.min(b)..a.max(b);
                let model_bits = &mut model[range.start as usize..range.end as usize];
                let differ = model_bits.iter().filter(|&&bit| bit != set).count() as u64;
                model_bits.fill(set);
                prop_assert_eq!(if set { bits.set(range.clone()) } else { bits.clear(range.clone()) }, differ);
                prop_assert_eq!(bits.count(range.clone()), if set { range.end - range.start } else { 0 });
            }
            for from in 0..300 {
                for set in [true, false] {
                    let found = (from..300).find(|&i| model[i] == set).map(|i| i as u64);
                    prop_assert_eq!(bits.find(from as u64, set).filter(|&i| i < 300), found);
                }
            }
        }
    }
}
