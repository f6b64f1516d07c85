//! Keeps the allocation in step with the vacated blocks.

use block::{IoErrorKind, RangeSet};

use super::PoolState;
use super::bases::Bases;
use crate::thin::step::{StepResult, WaitReason};

impl PoolState {
    /// Follows a change of the vacated ranges.
    pub fn follow_vacated(&mut self) {
        let vacated = &self.blocks.vacated;

        self.allocator.avoid(vacated);
        vacated.ranges().for_each(|range| self.discards.cancel_range(range));
        self.zeroed.release(|data| vacated.contains(data));
        self.bases = Bases::new(self.blocks.has_partial_blocks());
    }

    /// Returns whether there was an evacuation.
    pub fn cancel_evacuation(&mut self) -> bool {
        let was_evacuating = !std::mem::take(&mut self.blocks.vacated.evacuating).is_empty();
        if was_evacuating {
            self.follow_vacated();
        }

        was_evacuating
    }

    /// Takes a free block that no reservation needs. [`Self::release_from_evacuation`] must follow, whether or not it gets a reference.
    pub fn reserve_for_evacuation(&mut self) -> StepResult<u64> {
        let is_admitted = self.free_blocks() > self.allocator.reserved_blocks();
        let found = if is_admitted { self.find_free_block(None, &RangeSet::default())? } else { None };

        match found {
            Some(data) => {
                self.discards.cancel(data);
                self.reserved.insert(data);
                Ok(data)
            }
            None if is_admitted && self.has_freed() => Err(WaitReason::Commit),
            None => Err(WaitReason::Failed(IoErrorKind::NoSpace)),
        }
    }

    pub fn release_from_evacuation(&mut self, data: u64) {
        self.reserved.remove(&data);
    }
}
