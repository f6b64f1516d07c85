//! The resource groups' bitmaps, as found on disk and as they should be.

use block::IoError;

use crate::journal::FileReader;
use crate::ondisk::resource_group::{self, BlockState, Group, Index};
use crate::ondisk::state_map::StateMap;
use crate::ondisk::{BlockFaults, FieldFault, MetaType};

struct GroupBitmaps {
    index: Index,
    /// The next inode generation that the group will assign.
    generation: u64,
    /// The bitmap on disk.
    on_disk: StateMap,
    /// The bitmap rebuilt from the blocks that the walk reached.
    rebuilt: StateMap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkResult {
    New,
    /// The block already has an owner.
    Duplicate,
    /// The block lies outside all resource groups.
    Outside,
}

/// The on-disk and rebuilt bitmaps of all resource groups.
#[derive(Default)]
pub struct AllocationMap {
    groups: Vec<GroupBitmaps>,
    /// The numbers of data blocks, free blocks and inodes according to the bitmaps.
    pub totals: (i64, i64, i64),
}

impl AllocationMap {
    /// Reads a resource group whose rindex entry is valid, and returns its faults.
    pub fn read(
        &mut self,
        files: &mut FileReader<'_>,
        index: Index,
        next: Option<u64>,
    ) -> Result<Vec<FieldFault>, IoError> {
        let first = files.block(index.addr)?;
        let header = Group::read(&first);
        let mut faults = header.check(&first, &index, next);
        let mut on_disk = Vec::with_capacity(index.bitmap_bytes as usize);

        for block_index in 0..index.length {
            let (_, count) = index.bitmap_range(files.geometry, block_index);
            let bitmap_block;
            let mut block = &first;

            if block_index > 0 {
                let at = index.addr + u64::from(block_index);
                bitmap_block = files.block(at)?;
                block = &bitmap_block;
                faults.join(MetaType::Bitmap.check(at, block));
            }

            on_disk.extend(
                resource_group::bitmap(block, block_index == 0).iter().take(count.div_ceil(4) as usize),
            );
        }

        let on_disk = StateMap::decode(&on_disk, index.data);
        let [free, _, unlinked, dinodes] = on_disk.count();

        if MetaType::Group.is(&first) {
            faults.expect_equal("rg_free", header.free, free);
            faults.expect_equal("rg_dinodes", header.dinodes, dinodes + unlinked);
        }

        let total = i64::from(index.data);
        let free = i64::from(free);
        let inodes = i64::from(dinodes + unlinked);
        self.totals = (self.totals.0 + total, self.totals.1 + free, self.totals.2 + inodes);

        let rebuilt = StateMap::new(index.data);
        self.groups.push(GroupBitmaps { index, generation: header.generation, on_disk, rebuilt });
        Ok(faults.list())
    }

    fn locate(&self, at: u64) -> Option<(usize, u32)> {
        let number = self.groups.partition_point(|group| group.index.data0 <= at).checked_sub(1)?;
        let index = &self.groups[number].index;
        (at < index.end()).then(|| (number, (at - index.data0) as u32))
    }

    /// The on-disk state of a data block.
    pub fn state(&self, at: u64) -> Option<BlockState> {
        self.locate(at).map(|(group_index, slot)| self.groups[group_index].on_disk.get(slot))
    }

    /// The next inode generation of the group that contains the block.
    pub fn generation(&self, at: u64) -> u64 {
        self.locate(at).map_or(0, |(group_index, _)| self.groups[group_index].generation)
    }

    /// Marks a block as owned.
    pub fn mark(&mut self, at: u64, state: BlockState) -> MarkResult {
        let Some((group_index, slot)) = self.locate(at) else { return MarkResult::Outside };
        let rebuilt = &mut self.groups[group_index].rebuilt;
        if rebuilt.get(slot) != BlockState::Free {
            return MarkResult::Duplicate;
        }

        rebuilt.set(slot, state);
        MarkResult::New
    }

    /// Blocks that the bitmaps mark as inodes, but that the walk did not reach.
    pub fn unreached(&self) -> Vec<u64> {
        let mut all = Vec::new();
        for group in &self.groups {
            let inodes = group.on_disk.find(0, &[BlockState::Dinode, BlockState::Unlinked]);
            let unreached = inodes.filter(|slot| group.rebuilt.get(*slot) == BlockState::Free);
            all.extend(unreached.map(|slot| group.index.data0 + u64::from(slot)));
        }
        all
    }

    /// The differences between the on-disk and rebuilt bitmaps.
    pub fn differences(&self) -> impl Iterator<Item = FieldFault> {
        let differing = |group: &'_ GroupBitmaps, slot: u32| {
            let on_disk = group.on_disk.get(slot);
            let rebuilt = group.rebuilt.get(slot);
            let mut faults = BlockFaults::of(group.index.data0 + u64::from(slot));
            faults.rule("the state in the bitmap", on_disk as u64, on_disk == rebuilt, || {
                let reason = match rebuilt {
                    BlockState::Free => "the block is unreferenced",
                    BlockState::Used => "the block is in use",
                    BlockState::Unlinked => "the block is an unlinked inode",
                    BlockState::Dinode => "the block is an inode",
                };
                format!("must be {} because {reason}", rebuilt as u64)
            });

            faults.list()
        };
        self.groups.iter().flat_map(move |group| {
            group.on_disk.differences(&group.rebuilt).flat_map(move |slot| differing(group, slot))
        })
    }
}
