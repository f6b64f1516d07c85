//! The resource groups' bitmaps, as found on disk and as they should be.

use block::IoError;
use gfs2_journal::FileReader;
use gfs2_ondisk::resource_group::{self, BlockState, Group, Index};
use gfs2_ondisk::{BlockFaults, FieldFault, MetaType};

struct GroupBitmaps {
    index: Index,
    /// The next inode generation that the group will assign.
    generation: u64,
    /// The bitmap on disk.
    on_disk: Vec<u8>,
    /// The bitmap rebuilt from the blocks that the walk reached.
    rebuilt: Vec<u8>,
}

/// The result of marking a block.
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
        let mut found = Vec::with_capacity(index.bitmap_bytes as usize);
        for part in 0..index.length {
            let (_, count) = index.bitmap_range(files.geometry, part);
            let more;
            let mut block = &first;
            if part > 0 {
                let at = index.addr + u64::from(part);
                more = files.block(at)?;
                block = &more;
                faults.join(MetaType::Bitmap.check(at, block));
            }
            found.extend(resource_group::bitmap(block, part == 0).iter().take(count.div_ceil(4) as usize));
        }
        let [free, _, unlinked, dinodes] = resource_group::count(&found, index.data);
        if MetaType::Group.is(&first) {
            faults.expect_equal("rg_free", header.free, free);
            faults.expect_equal("rg_dinodes", header.dinodes, dinodes + unlinked);
        }
        let (all, free) = (i64::from(index.data), i64::from(free));
        let inodes = i64::from(dinodes + unlinked);
        self.totals = (self.totals.0 + all, self.totals.1 + free, self.totals.2 + inodes);
        let reached = vec![0; found.len()];
        self.groups.push(GroupBitmaps {
            index,
            generation: header.generation,
            on_disk: found,
            rebuilt: reached,
        });
        Ok(faults.list())
    }

    fn locate(&self, at: u64) -> Option<(usize, u32)> {
        let number = self.groups.partition_point(|part| part.index.data0 <= at).checked_sub(1)?;
        let index = &self.groups[number].index;
        (at < index.end()).then(|| (number, (at - index.data0) as u32))
    }

    /// The on-disk state of a data block.
    pub fn state(&self, at: u64) -> Option<BlockState> {
        self.locate(at).map(|(part, slot)| resource_group::state(&self.groups[part].on_disk, slot))
    }

    /// The next inode generation of the group that contains the block.
    pub fn generation(&self, at: u64) -> u64 {
        self.locate(at).map_or(0, |(part, _)| self.groups[part].generation)
    }

    /// Marks a block as owned.
    pub fn mark(&mut self, at: u64, state: BlockState) -> MarkResult {
        let Some((part, slot)) = self.locate(at) else { return MarkResult::Outside };
        let reached = &mut self.groups[part].rebuilt;
        if resource_group::state(reached, slot) != BlockState::Free {
            return MarkResult::Duplicate;
        }
        resource_group::set_state(reached, slot, state);
        MarkResult::New
    }

    /// Blocks that the bitmaps mark as inodes, but that the walk did not reach.
    pub fn unreached(&self) -> Vec<u64> {
        let mut all = Vec::new();
        for part in &self.groups {
            let bytes = part.on_disk.iter().zip(&part.rebuilt).enumerate();
            for (byte, _) in bytes.filter(|(_, (found, reached))| **found & 0xaa != 0 && found != reached) {
                for slot in byte as u32 * 4..(byte as u32 * 4 + 4).min(part.index.data) {
                    let found = resource_group::state(&part.on_disk, slot);
                    let is_inode = matches!(found, BlockState::Dinode | BlockState::Unlinked);
                    if is_inode && resource_group::state(&part.rebuilt, slot) == BlockState::Free {
                        all.push(part.index.data0 + u64::from(slot));
                    }
                }
            }
        }
        all
    }

    /// The differences between the on-disk and rebuilt bitmaps.
    pub fn differences(&self) -> impl Iterator<Item = FieldFault> {
        let differing = |part: &'_ GroupBitmaps, slot: u32| {
            let (found, reached) =
                (resource_group::state(&part.on_disk, slot), resource_group::state(&part.rebuilt, slot));
            let mut faults = BlockFaults::of(part.index.data0 + u64::from(slot));
            faults.rule("the state in the bitmap", found as u64, found == reached, || {
                let reason = match reached {
                    BlockState::Free => "the block is unreferenced",
                    BlockState::Used => "the block is in use",
                    BlockState::Unlinked => "the block is an unlinked inode",
                    BlockState::Dinode => "the block is an inode",
                };
                format!("must be {} because {reason}", reached as u64)
            });
            faults.list()
        };
        self.groups.iter().flat_map(move |part| {
            let bytes = part.on_disk.iter().zip(&part.rebuilt).enumerate();
            let bytes =
                bytes.filter(|(_, (found, reached))| found != reached).map(|(byte, _)| byte as u32 * 4);
            bytes.flat_map(move |first| {
                (first..(first + 4).min(part.index.data)).flat_map(move |slot| differing(part, slot))
            })
        })
    }
}
