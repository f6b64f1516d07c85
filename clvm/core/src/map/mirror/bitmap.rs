//! A bitmap with one bit per region.

use std::ops::Range;

/// A fixed-size bitmap that counts its set bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegionBitmap {
    words: Vec<u64>,
    len: u32,
    set: u32,
}

impl RegionBitmap {
    /// Creates `len` bits, all set to `value`.
    pub fn new(len: u32, value: bool) -> RegionBitmap {
        let mut bits = RegionBitmap { words: vec![0; len.div_ceil(64) as usize], len, set: 0 };
        if value {
            for at in 0..len {
                _ = bits.set(at, true);
            }
        }
        bits
    }

    pub fn get(&self, at: u32) -> bool {
        self.words.get(at as usize / 64).is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    /// Sets or clears a bit. Returns whether it changed.
    pub fn set(&mut self, at: u32, value: bool) -> bool {
        if at >= self.len || self.get(at) == value {
            return false;
        }

        self.words[at as usize / 64] ^= 1 << (at % 64);
        self.set = if value { self.set + 1 } else { self.set - 1 };
        true
    }

    /// Returns the number of set bits.
    pub fn count(&self) -> u32 {
        self.set
    }

    pub fn any(&self, range: Range<u32>) -> bool {
        self.set > 0 && range.into_iter().any(|at| self.get(at))
    }

    /// Returns the indices of the set bits, in order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        let words = self.words.iter().enumerate().filter(|(_, word)| **word != 0);
        words.flat_map(|(n, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| n as u32 * 64 + bit)
        })
    }
}
