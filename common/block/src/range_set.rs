//! A set of numbers, such as offsets or block numbers, stored as ranges that neither overlap nor touch.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of numbers. It maps the start of each range to its exclusive end.
#[derive(Clone, Debug, Default)]
pub struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    /// Adds one number.
    pub fn insert(&mut self, at: u64) {
        self.insert_range(at..at + 1);
    }

    /// Adds numbers, some of which may be in the set already.
    pub fn insert_range(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }

        // Absorb the ranges that it overlaps or touches, from the highest down.
        while let Some((&from, &until)) =
            self.0.range(..=end).next_back().filter(|(_, until)| **until >= start)
        {
            end = end.max(until);
            if from <= start {
                start = from;
                break;
            }

            self.0.remove(&from);
        }

        self.0.insert(start, end);
    }

    /// Removes one number.
    pub fn remove(&mut self, at: u64) {
        self.remove_range(at..at + 1);
    }

    /// Removes numbers, some of which may not be in the set.
    pub fn remove_range(&mut self, Range { start, end }: Range<u64>) {
        while let Some(found) = self.last_before(end).filter(|found| start < end && found.end > start) {
            self.0.remove(&found.start);
            for rest in [found.start..start, end..found.end] {
                if !rest.is_empty() {
                    self.0.insert(rest.start, rest.end);
                }
            }
        }
    }

    /// Removes the lowest numbers, as one range of at most `len_max`.
    pub fn pop_first(&mut self, len_max: u64) -> Option<Range<u64>> {
        let (start, end) = self.0.pop_first()?;
        let cut = end.min(start + len_max);

        if cut < end {
            self.0.insert(cut, end);
        }
        Some(start..cut)
    }

    /// Whether the set has this number.
    #[inline]
    pub fn contains(&self, at: u64) -> bool {
        self.0.range(..=at).next_back().is_some_and(|(_, end)| at < *end)
    }

    /// Returns the last range that starts below `at`.
    pub fn last_before(&self, at: u64) -> Option<Range<u64>> {
        self.0.range(..at).next_back().map(|(start, end)| *start..*end)
    }

    /// The number of ranges.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the set has no numbers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|(start, end)| *start..*end)
    }
}
