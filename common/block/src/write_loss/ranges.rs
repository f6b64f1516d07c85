//! A set of bytes with bounded memory. When it is full, it errs on the side of containing too many.

use crate::range_set::RangeSet;

/// The maximum number of ranges in a set: enough for all writes recorded before and after a flush. At this limit, a removal that
/// would split a range is ignored.
const RANGES_MAX: usize = 2 * super::unflushed::WRITE_RECORDS_MAX;

#[derive(Debug, Default)]
pub(super) struct ByteRangeSet(RangeSet);

impl ByteRangeSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len);
        self.0.insert_range(offset..end);
        if self.0.len() <= RANGES_MAX {
            return;
        }

        // The set is full, so merge the range with a neighbour, including the gap between them.
        let gap = match self.0.last_before(offset) {
            Some(before) => before.end..offset,
            None => end..self.0.iter().nth(1).map_or(end, |after| after.start),
        };
        self.0.insert_range(gap);
    }

    pub fn remove(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len);
        let splits = || self.0.last_before(offset).is_some_and(|range| range.end > end);

        if self.0.len() < RANGES_MAX || !splits() {
            self.0.remove_range(offset..end);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use base::Entropy;
    use base::random::SeededRandom;

    use super::*;

    #[test]
    fn range_set_matches_byte_set_model() {
        let mut random = SeededRandom::new(5);
        let mut ranges = ByteRangeSet::default();
        let mut bytes = BTreeSet::new();

        for _ in 0..20_000 {
            let at = random.below(200);
            let len = random.below(12);

            if random.below(2) == 0 {
                ranges.add(at, len);
                bytes.extend(at..at + len);
            } else {
                ranges.remove(at, len);
                bytes.retain(|b| !(at..at + len).contains(b));
            }

            let actual: Vec<u64> = ranges.0.iter().flatten().collect();
            assert!(actual.iter().eq(bytes.iter()), "{ranges:?}");

            let apart = ranges.0.iter().zip(ranges.0.iter().skip(1)).all(|(one, next)| one.end < next.start);
            assert!(apart, "{ranges:?}");
        }
    }

    #[test]
    fn range_set_overapproximates_at_range_limit() {
        let mut ranges = ByteRangeSet::default();
        for n in 0..RANGES_MAX as u64 {
            ranges.add(100 + n * 10, 5);
        }

        ranges.remove(101, 1);
        assert_eq!(ranges.0.iter().next(), Some(100..105), "a full set must not split a range");

        ranges.add(10, 5);
        ranges.add(1 << 40, 5);
        assert_eq!(ranges.0.len(), RANGES_MAX);
        assert_eq!(ranges.0.iter().next(), Some(10..105));
        assert_eq!(ranges.0.iter().last().map(|range| range.end), Some((1 << 40) + 5));

        ranges.remove(0, u64::MAX);
        assert!(ranges.is_empty());
    }
}
