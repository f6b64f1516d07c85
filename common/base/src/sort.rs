//! Stable sorts for management code, which share one copy of the algorithm.
//!
//! The standard sorts are compiled again for every call site, at about 8 KiB each. These sort indices through
//! a dynamic comparison instead. They allocate, so the data path uses the standard ones.

use std::cmp::Ordering;

/// Equivalents of the stable sorts of slices.
pub trait SharedSort<T> {
    /// Like `sort_by`.
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like `sort_by_key`.
    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.shared_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like `sort`.
    fn shared_sort(&mut self)
    where
        T: Ord,
    {
        self.shared_sort_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));

        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..len).collect();
    indices.sort_by(|&a, &b| compare(a, b));

    indices
}

/// Moves the item at `sources[i]` to `i`, one cycle of the permutation at a time.
#[inline(never)]
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;

        loop {
            // A finished position becomes its own source, so no cycle is followed twice.
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }

            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Entropy;
    use crate::random::SeededRandom;

    #[test]
    fn order_matches_the_standard_stable_sort() {
        let mut random = SeededRandom::new(1);

        for len in 0..300 {
            let mut items: Vec<(u64, usize)> = (0..len).map(|index| (random.below(20), index)).collect();
            let mut expected = items.clone();

            items.shared_sort_by_key(|item| item.0);
            expected.sort_by_key(|item| item.0);

            assert_eq!(items, expected);
        }
    }
}
