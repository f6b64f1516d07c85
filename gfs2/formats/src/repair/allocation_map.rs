//! Three bitmaps per group: the one on disk, the blocks that the reference scan claimed, and the blocks that remain in use.

use std::ops::Range;

use crate::ondisk::resource_group::{BlockState, Index};
use crate::ondisk::state_map::StateMap;
use crate::repair::RepairError;

pub struct GroupBitmaps {
    pub index: Index,
    /// The group's location is a guess, because neither its header nor the rindex provided it.
    pub is_guessed: bool,
    /// The next generation, if the header is intact.
    pub generation: Option<u64>,
    pub allows_allocation: bool,
    /// Blocks whose bitmap block is lost. They count as free in `on_disk`.
    pub unknown: Vec<Range<u64>>,
    pub on_disk: StateMap,
    pub claimed: StateMap,
    pub in_use: StateMap,
}

#[derive(Default)]
pub struct AllocationMap {
    pub groups: Vec<GroupBitmaps>,
    /// Where the next allocation starts: the round, the group, and the index in the group. Round 0 takes only unclaimed blocks that
    /// the on-disk bitmap also marks as free. Round 1 takes any unclaimed block.
    cursor: (u8, usize, u32),
    /// A referenced block that lies where a group's header was guessed to be.
    pub misplaced: Option<u64>,
}

impl AllocationMap {
    fn locate(&self, at: u64) -> Option<(usize, u32)> {
        let number = self.groups.partition_point(|group| group.index.data0 <= at).checked_sub(1)?;
        let index = &self.groups[number].index;
        (at < index.end()).then(|| (number, (at - index.data0) as u32))
    }

    pub fn group_of(&self, at: u64) -> Option<&GroupBitmaps> {
        self.locate(at).map(|(number, _)| &self.groups[number])
    }

    /// Whether a referenced block lies in a group's data area. Sets `misplaced` if it lies in a guessed header instead.
    pub fn check_in_data_area(&mut self, at: u64) -> bool {
        let is_inside = self.locate(at).is_some();
        if !is_inside {
            let next = self.groups.get(self.groups.partition_point(|group| group.index.data0 <= at));
            if next.is_some_and(|group| group.is_guessed && group.index.addr <= at) {
                self.misplaced = Some(at);
            }
        }

        is_inside
    }

    pub fn on_disk_state(&self, at: u64) -> Option<BlockState> {
        self.locate(at).map(|(number, slot)| self.groups[number].on_disk.get(slot))
    }

    pub fn is_claimed(&self, at: u64) -> bool {
        self.locate(at)
            .is_some_and(|(number, slot)| self.groups[number].claimed.get(slot) != BlockState::Free)
    }

    pub fn is_in_use(&self, at: u64) -> bool {
        self.locate(at).is_some_and(|(number, slot)| self.groups[number].in_use.get(slot) != BlockState::Free)
    }

    /// Claims a block. Returns whether this is its first claim.
    pub fn claim(&mut self, at: u64) -> bool {
        let Some((number, slot)) = self.locate(at) else { return true };
        let claimed = &mut self.groups[number].claimed;
        let is_new = claimed.get(slot) == BlockState::Free;
        claimed.set(slot, BlockState::Used);
        is_new
    }

    pub fn mark_in_use(&mut self, at: u64, state: BlockState) {
        if let Some((number, slot)) = self.locate(at) {
            self.groups[number].in_use.set(slot, state);
        }
    }

    /// The unclaimed blocks of a group whose on-disk state is one of `states`.
    pub fn unclaimed(&self, number: usize, states: &[BlockState]) -> Vec<u64> {
        let GroupBitmaps { index, on_disk, claimed, .. } = &self.groups[number];
        on_disk
            .find(0, states)
            .filter(|slot| claimed.get(*slot) == BlockState::Free)
            .map(|slot| index.data0 + u64::from(slot))
            .collect()
    }

    /// Allocates `count` unclaimed blocks, or none at all. Prefers blocks that the on-disk bitmap marks as free.
    pub fn allocate(&mut self, count: u64) -> Result<Vec<u64>, RepairError> {
        let before = self.cursor;
        let mut taken = Vec::new();
        while (taken.len() as u64) < count {
            let (round, number, from) = self.cursor;
            let Some(group) = self.groups.get_mut(number) else {
                if round == 0 {
                    self.cursor = (1, 0, 0);
                    continue;
                }

                for (number, slot) in taken.iter().filter_map(|at| self.locate(*at)).collect::<Vec<_>>() {
                    self.groups[number].claimed.set(slot, BlockState::Free);
                }

                self.cursor = before;
                return Err(RepairError::Full(count));
            };

            let Some(slot) =
                group.claimed.find(from, &[BlockState::Free]).next().filter(|_| group.allows_allocation)
            else {
                self.cursor = (round, number + 1, 0);
                continue;
            };

            self.cursor.2 = slot + 1;
            if round > 0 || group.on_disk.get(slot) == BlockState::Free {
                group.claimed.set(slot, BlockState::Used);
                taken.push(group.index.data0 + u64::from(slot));
            }
        }

        for at in taken.iter() {
            self.mark_in_use(*at, BlockState::Used);
        }
        Ok(taken)
    }
}
