//! The parts of the data device that are being emptied, or that no longer exist. Their blocks are never allocated and never written.

use std::ops::Range;

use block::RangeSet;

#[derive(Debug, Default)]
pub(crate) struct BlockSet {
    ranges: RangeSet,
    blocks: u64,
    /// How many of them have references.
    used: u64,
}

impl BlockSet {
    /// Adds blocks that it does not have yet.
    pub fn add(&mut self, range: Range<u64>, used: u64) {
        self.blocks += range.end - range.start;
        self.used += used;
        self.ranges.insert_range(range);
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Vacated {
    /// These have no storage. Any that are in use only forward to other blocks.
    pub removed: BlockSet,
    /// These still have their storage, so they can become ordinary blocks again.
    pub evacuating: BlockSet,
    /// The caller is writing to their storage, so a write that needs them must wait.
    pub is_pinned: bool,
}

impl Vacated {
    #[inline]
    pub fn contains(&self, data: u64) -> bool {
        self.removed.ranges.contains(data) || self.evacuating.ranges.contains(data)
    }

    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.removed.ranges.iter().chain(self.evacuating.ranges.iter())
    }

    /// Takes its blocks out of the numbers of used and of all blocks.
    pub fn deduct(&self, (used, total): (u64, u64)) -> (u64, u64) {
        let Vacated { removed, evacuating, .. } = self;

        (
            used.saturating_sub(removed.used + evacuating.used),
            total.saturating_sub(removed.blocks + evacuating.blocks),
        )
    }

    /// Records that a block has lost its last reference.
    pub fn forget(&mut self, data: u64) {
        for set in [&mut self.removed, &mut self.evacuating] {
            set.used -= u64::from(set.ranges.contains(data));
        }
    }

    /// Makes the evacuation permanent.
    pub fn finish_evacuation(&mut self) {
        let BlockSet { ranges, used, .. } = std::mem::take(&mut self.evacuating);

        self.removed.used += used;
        for range in ranges.iter() {
            self.removed.add(range, 0);
        }
    }
}
