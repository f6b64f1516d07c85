//! The block allocator.
//!
//! Files stay near their directory, and data stays near its inode. A directory that is created in the root or in a top directory goes
//! to a group with free space. To avoid contention, each node has its own share of the resource groups. Outside its share, a node
//! first tries groups whose glock it already holds. It then tries groups that no other node has taken from it, and finally the groups
//! that were taken from it, least recently taken first.
//!
//! A few free blocks of a group are *spare*: they are reserved for the next inodes, and hold data only if no other space is left. The
//! node can therefore prefetch the glocks of new inodes in batches. It can also read inodes that are listed together in one request.

use std::collections::BTreeSet;
use std::ops::Range;

use gfs2_formats::ondisk::resource_group::{self, BlockState, Group, Index};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, MetaType};

use crate::fs::change::{FsChange, WriteSource};
use crate::fs::error::{OpError, OpResult, UserError, corruption_error};
use crate::fs::glock::{Glock, GlockMode};
use crate::fs::resource_groups::GroupSummary;
use crate::fs::view::BlockView;

#[derive(Clone, Copy, Debug)]
enum AllocationKind {
    Inode,
    /// Up to this many contiguous blocks.
    Blocks(u32),
}

/// The size of the first batch of spare blocks. Each further batch is twice as large.
const SPARE_BATCH_MIN: u32 = 4;
const SPARE_BATCH_MAX: u32 = 128;
/// The maximum number of free runs that one trim step discards.
const TRIM_RUNS_MAX: usize = 64;

impl FsChange<'_> {
    fn group(&self, at: u64) -> OpResult<Index> {
        let index = self.fs.groups.containing(at);
        index.ok_or_else(|| {
            corruption_error(at, "a pointer", at, "must point to a block within a resource group")
        })
    }

    /// Where the search for an inode's next block starts. After a wraparound, that is before the inode. Starting at the inode instead would
    /// make each allocation scan all blocks that were freed since the last commit.
    pub(crate) fn goal_of(&self, inode: &Dinode) -> u64 {
        if self.fs.groups.containing(inode.goal_data).is_some() { inode.goal_data } else { inode.inum.addr }
    }

    fn is_pending_free(&self, at: u64) -> bool {
        self.freed.contains(&at) || self.fs.cache.pending_free.contains_key(&at)
    }

    /// The order in which groups are tried if the goal's group has no space.
    fn search_order(&self, first: usize) -> Vec<usize> {
        let groups = &self.fs.groups;
        let count = self.fs.groups.len();
        let is_shared = self.fs.options.is_shared;
        let from =
            if is_shared && !groups.preferred.contains(&first) { groups.preferred.start } else { first };
        let mut all: Vec<usize> = (from..from + count).map(|number| number % count).collect();

        all.retain(|number| groups.list[*number].free != Some(0));
        if is_shared {
            all.sort_by_key(|number| (!self.is_available(*number), groups.list[*number].stolen_at));
        }
        all
    }

    /// Whether this node can allocate from a group without contending with another node, as far as it knows.
    fn is_available(&self, number: usize) -> bool {
        self.fs.groups.list.get(number).is_some_and(|summary| {
            self.fs.granted_mode(Glock::Group(summary.index.addr)) == Some(GlockMode::Exclusive)
                || summary.stolen_at == 0 && self.fs.groups.preferred.contains(&number)
        })
    }

    /// Finds free blocks as close after `goal` as possible.
    fn find_free_blocks(&mut self, goal: u64, kind: AllocationKind) -> OpResult<(Index, u64, u32)> {
        let first = self.fs.groups.group_number(goal);
        let mut needs_commit = false;
        if self.is_available(first)
            && let Some(found) = self.find_in_group(first, goal, kind, &mut needs_commit)?
        {
            return Ok(found);
        }

        for number in self.search_order(first) {
            if let Some(found) = self.find_in_group(number, goal, kind, &mut needs_commit)? {
                return Ok(found);
            }
        }

        Err(if needs_commit { OpError::Commit } else { UserError::NoSpace.into() })
    }

    fn find_in_group(
        &mut self,
        number: usize,
        goal: u64,
        kind: AllocationKind,
        needs_commit: &mut bool,
    ) -> OpResult<Option<(Index, u64, u32)>> {
        let GroupSummary { index, free, pending_free, .. } = self.fs.groups.list[number];
        if free == Some(0) {
            return Ok(None);
        }

        let header = Group::read(self.metadata(index.addr, index.addr, MetaType::Group)?);
        let is_noalloc = header.flags & resource_group::NO_ALLOCATION != 0;
        if (header.free == 0 || is_noalloc) && !self.has_modified(index.addr) {
            self.fs.groups.list[number].free = Some(0);
        }

        let pending_free = pending_free + self.freed.range(index.data0..index.end()).count() as u32;
        *needs_commit |= pending_free > 0;

        if header.free <= pending_free || is_noalloc {
            return Ok(None);
        }

        let from = if (index.data0..index.end()).contains(&goal) { goal } else { index.data0 };
        let found = match kind {
            AllocationKind::Inode => {
                self.refill_spare_blocks(number, from)?;
                None
            }
            AllocationKind::Blocks(want) => self.search_with_wraparound(number, from, want)?,
        };

        let found = match found {
            None => self.first_spare(number, from)?.map(|at| (at, 1)),
            found => found,
        };

        let expected = "must match the number of free blocks in the bitmap";
        let (at, count) =
            found.ok_or_else(|| corruption_error(index.addr, "rg_free", header.free.into(), expected))?;
        Ok(Some((index, at, count)))
    }

    /// Finds free blocks that are not spare.
    fn search_with_wraparound(&self, number: usize, from: u64, want: u32) -> OpResult<Option<(u64, u32)>> {
        let GroupSummary { index, spare, .. } = &self.fs.groups.list[number];
        match self.search(index, from..index.end(), want, spare)? {
            None => self.search(index, index.data0..from, want, spare),
            found => Ok(found),
        }
    }

    /// Reserves more spare blocks once half of the last batch is used.
    fn refill_spare_blocks(&mut self, number: usize, mut from: u64) -> OpResult<()> {
        let GroupSummary { spare, spare_batch_size, .. } = &self.fs.groups.list[number];
        if spare.len() > *spare_batch_size as usize / 2 {
            return Ok(());
        }

        let mut left = (spare_batch_size * 2).clamp(SPARE_BATCH_MIN, SPARE_BATCH_MAX);
        self.fs.groups.list[number].spare_batch_size = left;

        while left > 0
            && let Some((at, count)) = self.search_with_wraparound(number, from, left)?
        {
            from = at + u64::from(count);
            left -= count;
            self.fs.groups.list[number].spare.extend(at..from);
            self.fs.groups.glocks_to_prefetch.extend((at..from).filter(|_| self.fs.options.is_shared));
        }

        Ok(())
    }

    /// Returns the first spare block that is still free. File data or this change may already have used some of the spare blocks.
    fn first_spare(&mut self, number: usize, from: u64) -> OpResult<Option<u64>> {
        let index = self.fs.groups.list[number].index;
        while let Some(&at) = self.fs.groups.list[number].spare.first() {
            if self.search(&index, at..at + 1, 1, &BTreeSet::new())?.is_some() {
                return Ok(Some(at));
            }
            self.fs.groups.list[number].spare.remove(&at);
        }

        Ok(self.search_with_wraparound(number, from, 1)?.map(|(at, _)| at))
    }

    /// Allocates up to `want` contiguous blocks.
    pub(crate) fn allocate(&mut self, goal: u64, want: u32, state: BlockState) -> OpResult<(u64, u32)> {
        let (index, at, count) = self.find_free_blocks(goal, AllocationKind::Blocks(want))?;
        self.claim_blocks(&index, at, count, state)?;
        Ok((at, count))
    }

    fn search(
        &self,
        index: &Index,
        range: Range<u64>,
        want: u32,
        excluded: &BTreeSet<u64>,
    ) -> OpResult<Option<(u64, u32)>> {
        let geometry = self.geometry();
        let Range { start: mut at, end: to } = range;
        while let Some((block, slot)) = index.bitmap_position(geometry, at).filter(|_| at < to) {
            let part = (block - index.addr) as u32;
            let kind = if part == 0 { MetaType::Group } else { MetaType::Bitmap };
            let (first, count) = index.bitmap_range(geometry, part);
            let bitmap = resource_group::bitmap(self.metadata(index.addr, block, kind)?, part == 0);
            let end = u64::from(count).min(to - first) as u32;
            let mut slot = slot;

            while let Some(free) = resource_group::find_free(bitmap, slot, end) {
                let is_available = |slot: &u32| {
                    let at = first + u64::from(*slot);
                    resource_group::state(bitmap, *slot) == BlockState::Free
                        && !self.is_pending_free(at)
                        && !excluded.contains(&at)
                };

                let count =
                    (free..end.min(free.saturating_add(want))).take_while(is_available).count() as u32;
                if count > 0 {
                    return Ok(Some((first + u64::from(free), count)));
                }

                slot = free + 1;
            }

            at = first + u64::from(count);
        }

        Ok(None)
    }

    /// Sets the state of contiguous blocks within one group, and returns the previous state from the bitmap.
    fn set_bitmap_state(
        &mut self,
        index: &Index,
        at: u64,
        count: u32,
        state: BlockState,
    ) -> OpResult<Option<BlockState>> {
        let geometry = self.geometry();
        let mut before = None;
        let (mut at, end) = (at, at + u64::from(count));
        while let Some((block, first)) = index.bitmap_position(geometry, at).filter(|_| at < end) {
            let is_first = block == index.addr;
            let kind = if is_first { MetaType::Group } else { MetaType::Bitmap };
            let (_, slots) = index.bitmap_range(geometry, (block - index.addr) as u32);
            let last = u64::from(slots).min(u64::from(first) + end - at) as u32;
            let bitmap = resource_group::bitmap_mut(self.edit_metadata(index.addr, block, kind)?, is_first);

            before = Some(resource_group::state(bitmap, first));
            for slot in first..last {
                resource_group::set_state(bitmap, slot, state);
            }

            at += u64::from(last.saturating_sub(first).max(1));
        }

        Ok(before)
    }

    fn claim_blocks(&mut self, index: &Index, at: u64, count: u32, state: BlockState) -> OpResult<()> {
        self.set_bitmap_state(index, at, count, state)?;
        let is_inode = state == BlockState::Dinode;
        let block = self.edit_metadata(index.addr, index.addr, MetaType::Group)?;
        let mut header = Group::read(block);

        header.free = header.free.saturating_sub(count);
        header.dinodes = header.dinodes.saturating_add(is_inode.into());
        header.write_with_checksum(block);
        self.statfs_change.free -= i64::from(count);
        self.statfs_change.dinodes += i64::from(is_inode);
        Ok(())
    }

    /// Frees a block. It is not reused until this change has been committed to the journal.
    pub(crate) fn free(&mut self, at: u64) -> OpResult<()> {
        let index = self.group(at)?;
        let before = self.set_bitmap_state(&index, at, 1, BlockState::Free)?;
        let is_inode = matches!(before, Some(BlockState::Dinode | BlockState::Unlinked));

        if before == Some(BlockState::Free) {
            return Err(corruption_error(
                at,
                "the state in the bitmap",
                0,
                "must not be 0 (free), because the block is in use",
            ));
        }

        let block = self.edit_metadata(index.addr, index.addr, MetaType::Group)?;
        let mut header = Group::read(block);
        header.free = header.free.saturating_add(1);
        header.dinodes = header.dinodes.saturating_sub(is_inode.into());
        header.flags &= !resource_group::TRIMMED;
        header.write_with_checksum(block);
        self.statfs_change.free += 1;
        self.statfs_change.dinodes -= i64::from(is_inode);
        self.freed.insert(at);
        Ok(())
    }

    /// Discards runs of at least `min_blocks` free blocks between `from` and `end`, within one group. Returns the number of blocks
    /// discarded and the block at which to continue.
    pub fn trim(&mut self, from: u64, end: u64, min_blocks: u64) -> OpResult<(u64, Option<u64>)> {
        let number = self.fs.groups.group_number(from);
        let Some(index) = self.fs.groups.index(number).copied() else { return Ok((0, None)) };
        self.require_exclusive(Glock::Group(index.addr))?;

        let mut at = from.max(index.data0);
        let last = end.min(index.end());
        let bytes = self.geometry().bytes();
        let mut runs: Vec<Range<u64>> = Vec::new();
        while runs.len() < TRIM_RUNS_MAX
            && let Some((first, count)) = self.search(&index, at..last, u32::MAX, &BTreeSet::new())?
        {
            at = first + u64::from(count);
            match runs.last_mut().filter(|run| run.end == first) {
                Some(run) => run.end = at,
                None => runs.push(first..at),
            }
        }

        let next = match runs.len() {
            TRIM_RUNS_MAX => runs.pop().map(|run| run.start),
            _ => self.fs.groups.index(number + 1).map(|next| next.addr).filter(|next| *next < end),
        };

        runs.retain(|run| run.end - run.start >= min_blocks);
        for run in runs.iter() {
            self.queue_write(run.start * bytes, WriteSource::Discard((run.end - run.start) * bytes));
        }

        Ok((runs.iter().map(|run| run.end - run.start).sum(), next))
    }

    /// Marks an inode as unlinked in the bitmap.
    pub(crate) fn mark_unlinked(&mut self, at: u64) -> OpResult<()> {
        let index = self.group(at)?;
        self.set_bitmap_state(&index, at, 1, BlockState::Unlinked).map(drop)
    }

    /// Allocates a block for a new inode in `parent`. Returns the block and the inode's generation.
    pub(crate) fn allocate_inode(&mut self, parent: &Dinode, is_directory: bool) -> OpResult<(u64, u64)> {
        let root = self.fs.system.superblock.root.addr;
        let is_top_directory = parent.inum.addr == root || parent.has(DinodeFlags::TOP_DIRECTORY);
        let goal = if is_directory && is_top_directory {
            self.pick_emptiest_group(parent)?
        } else {
            self.goal_of(parent)
        };

        let (index, at, _) = self.find_free_blocks(goal, AllocationKind::Inode)?;
        self.fs.require(Glock::Inode(at), GlockMode::Exclusive, GlockMode::Exclusive)?;
        self.claim_blocks(&index, at, 1, BlockState::Dinode)?;

        let block = self.edit_metadata(index.addr, index.addr, MetaType::Group)?;
        let mut header = Group::read(block);
        let generation = header.generation.max(1);
        header.generation = generation.wrapping_add(1);
        header.write_with_checksum(block);

        Ok((at, generation))
    }

    /// Samples a few groups, and returns the first data block of the one with the most free space.
    fn pick_emptiest_group(&mut self, parent: &Dinode) -> OpResult<u64> {
        const GROUPS_SAMPLED: usize = 4;

        let count = self.fs.groups.len();
        if self.fs.options.is_shared {
            // Comparing groups would require their glocks. The choice must also stay the same when the operation is retried.
            let preferred = self.fs.groups.preferred.clone();
            let number = preferred.start + parent.entries as usize % preferred.len();
            return Ok(self.fs.groups.index(number % count.max(1)).map_or(0, |index| index.data0));
        }

        let mut best = (0, 0);
        let next = self.fs.groups.next_directory_group;
        for number in (next..next + GROUPS_SAMPLED.min(count)).map(|number| number % count) {
            let Some(index) = self.fs.groups.index(number).copied() else { continue };
            let header = Group::read(self.metadata(index.addr, index.addr, MetaType::Group)?);
            if header.free > best.0 {
                best = (header.free, index.data0);
                self.fs.groups.next_directory_group = (number + 1) % count;
            }
        }

        Ok(best.1)
    }
}
