//! Changes the pointer tree of an inode: maps and unmaps its blocks.

use std::ops::Range;

use gfs2_formats::ondisk::resource_group::BlockState;
use gfs2_formats::ondisk::{Dinode, HEADER_BYTES, HEIGHT_MAX, MetaType};

use crate::fs::block_cache::BlockClass;
use crate::fs::block_map::{JournalingMode, find, pointer, pointer_offset, span};
use crate::fs::change::{FsChange, WriteSource};
use crate::fs::error::{OpResult, UserError};
use crate::fs::view::{BlockView, require_blocks};

/// The number of indirect blocks that are read together.
const INDIRECT_READ_BATCH: usize = 32;

/// A run of blocks that was found or allocated for data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappedRun {
    pub block: u64,
    pub count: u64,
    /// The blocks are newly allocated and may hold another file's old data.
    pub is_new: bool,
}

impl FsChange<'_> {
    /// Allocates blocks for an inode, near its existing blocks.
    fn allocate_for_inode(&mut self, inode: &mut Dinode, want: u32) -> OpResult<(u64, u32)> {
        let (at, count) = self.allocate(self.goal_of(inode), want, BlockState::Used)?;
        let last = at + u64::from(count) - 1;
        inode.goal_meta = last;
        inode.goal_data = last;
        inode.blocks = inode.blocks.saturating_add(count.into());
        self.charge(inode, count.into())?;

        Ok((at, count))
    }

    pub(crate) fn allocate_metadata_block(&mut self, inode: &mut Dinode, kind: MetaType) -> OpResult<u64> {
        let (at, _) = self.allocate_for_inode(inode, 1)?;
        self.init_metadata(inode.inum.addr, at, kind)?;
        Ok(at)
    }

    /// Moves stuffed data from the dinode to a block of its own.
    pub(crate) fn unstuff(&mut self, inode: &mut Dinode) -> OpResult<()> {
        let addr = inode.inum.addr;
        let size = inode.size as usize;
        let content = self.metadata(addr, addr, MetaType::Dinode)?[Dinode::BYTES..].to_vec();
        self.edit(addr, addr, BlockClass::Metadata)?[Dinode::BYTES..].fill(0);
        inode.height = 1;

        if size == 0 {
            return Ok(());
        }

        let mut bytes = vec![0; self.geometry().block_bytes];
        bytes[..size].copy_from_slice(&content[..size]);

        let (at, _) = self.allocate_for_inode(inode, 1)?;
        match JournalingMode::of(inode) {
            JournalingMode::Unjournaled => {
                self.queue_write(at * self.geometry().bytes(), WriteSource::Bytes(bytes));
            }
            JournalingMode::Journaled => self.add_block_with(addr, at, bytes, BlockClass::JournaledData)?,
            JournalingMode::Table => {
                let len = size.min(bytes.len() - HEADER_BYTES);
                self.init_metadata(addr, at, MetaType::Table)?[HEADER_BYTES..HEADER_BYTES + len]
                    .copy_from_slice(&content[..len]);
            }
        }

        set_pointer(self.edit(addr, addr, BlockClass::Metadata)?, Dinode::BYTES, at);
        Ok(())
    }

    /// Adds one level to the pointer tree.
    fn increase_height(&mut self, inode: &mut Dinode) -> OpResult<()> {
        if inode.height >= HEIGHT_MAX {
            return Err(UserError::TooLarge.into());
        }

        let addr = inode.inum.addr;
        let pointers = self.metadata(addr, addr, MetaType::Dinode)?[Dinode::BYTES..].to_vec();
        if pointers.iter().any(|byte| *byte != 0) {
            let below = self.allocate_metadata_block(inode, MetaType::Indirect)?;
            let len = self.geometry().dinode_pointers() * 8;
            self.edit_after_header(addr, below, MetaType::Indirect)?[..len].copy_from_slice(&pointers[..len]);

            let block = self.edit(addr, addr, BlockClass::Metadata)?;
            block[Dinode::BYTES..].fill(0);
            set_pointer(block, Dinode::BYTES, below);
        }

        inode.height += 1;
        Ok(())
    }

    /// Maps up to `want` data blocks from `index` on, and allocates them if `index` is in a hole. The inode must not be stuffed.
    pub(crate) fn map_or_allocate(
        &mut self,
        inode: &mut Dinode,
        index: u64,
        want: u32,
    ) -> OpResult<MappedRun> {
        let geometry = self.geometry();
        while index >= geometry.blocks_at_height(inode.height) {
            self.increase_height(inode)?;
        }

        let mut at = inode.inum.addr;
        for level in (1..inode.height).rev() {
            let offset = pointer_offset(geometry, inode, level, index);
            let next = pointer(self.block(inode.inum.addr, at)?, offset);
            if next != 0 {
                self.metadata(inode.inum.addr, next, MetaType::Indirect)?;
                at = next;
                continue;
            }

            let new = self.allocate_metadata_block(inode, MetaType::Indirect)?;
            set_pointer(self.edit(inode.inum.addr, at, BlockClass::Metadata)?, offset, new);
            at = new;
        }

        let found = find(self, inode, index)?;
        let want = found.count.min(want.into());
        if let Some(block) = found.block {
            return Ok(MappedRun { block, count: want, is_new: false });
        }

        let (block, count) = self.allocate_for_inode(inode, want as u32)?;
        let offset = pointer_offset(geometry, inode, 0, index);
        let pointers = self.edit(inode.inum.addr, at, BlockClass::Metadata)?;

        for number in 0..count as usize {
            set_pointer(pointers, offset + number * 8, block + number as u64);
        }

        Ok(MappedRun { block, count: count.into(), is_new: true })
    }

    /// Frees the data blocks in `range` and any indirect blocks that become empty, but at most `budget` blocks in total. Returns
    /// true when finished.
    pub(crate) fn prune(
        &mut self,
        inode: &mut Dinode,
        range: &Range<u64>,
        budget: &mut u32,
    ) -> OpResult<bool> {
        if inode.height > 0 && !range.is_empty() {
            self.prune_below(inode, (inode.inum.addr, inode.height - 1, 0), range, budget)?;
        }
        Ok(*budget > 0)
    }

    /// Prunes the subtree below the pointer block `at`, whose first pointer leads to data block `first`. Returns true if the pointer
    /// block is now empty.
    fn prune_below(
        &mut self,
        inode: &mut Dinode,
        (at, level, first): (u64, u16, u64),
        range: &Range<u64>,
        budget: &mut u32,
    ) -> OpResult<bool> {
        let geometry = self.geometry();
        let is_top_level = level + 1 == inode.height;
        let (kind, start) =
            if is_top_level { (MetaType::Dinode, Dinode::BYTES) } else { (MetaType::Indirect, HEADER_BYTES) };
        let span = span(geometry, level);

        let pointers: Vec<u64> = self.metadata(inode.inum.addr, at, kind)?[start..]
            .chunks_exact(8)
            .map(|p| pointer(p, 0))
            .collect();

        let from = (range.start.saturating_sub(first) / span).min(pointers.len() as u64) as usize;
        let to = range.end.saturating_sub(first).div_ceil(span).min(pointers.len() as u64) as usize;

        if level > 0 {
            let mapped = pointers[from..to.max(from)].iter().copied().filter(|to| *to != 0);
            require_blocks(self, inode.inum.addr, &mapped.take(INDIRECT_READ_BATCH).collect::<Vec<_>>())?;
        }

        let mut remaining_pointers = pointers.iter().filter(|to| **to != 0).count();
        for (slot, below) in pointers.iter().enumerate().take(to).skip(from).filter(|(_, below)| **below != 0)
        {
            if *budget == 0 || self.is_large() {
                *budget = 0;
                return Ok(false);
            }

            let next = first.saturating_add(span.saturating_mul(slot as u64));
            if level > 0 && !self.prune_below(inode, (*below, level - 1, next), range, budget)? {
                continue;
            }

            self.free_inode_block(inode, *below)?;
            set_pointer(self.edit(inode.inum.addr, at, BlockClass::Metadata)?, start + slot * 8, 0);
            *budget = budget.saturating_sub(1);
            remaining_pointers -= 1;
        }

        Ok(remaining_pointers == 0)
    }
}

fn set_pointer(block: &mut [u8], at: usize, to: u64) {
    block[at..at + 8].copy_from_slice(&to.to_be_bytes());
}
