//! Locates the resource groups from the rindex and their headers or, if both are lost, from their neighbours.
//!
//! A guessed location is accepted only if the reference scan finds no pointer into the group's header blocks.

use std::collections::BTreeMap;

use crate::ondisk::resource_group::{self, Group, Index, NO_ALLOCATION};
use crate::ondisk::state_map::StateMap;
use crate::ondisk::{Dinode, Geometry, MetaType, StatfsChange};
use crate::repair::allocation_map::GroupBitmaps;
use crate::repair::run::{PREFETCH_BYTES_MAX, RepairResult, RepairRun, fault, resembles};
use crate::repair::{RepairError, RepairPass};

/// A gap of fewer blocks between two groups may be just padding.
const PADDING_BLOCKS: u64 = 64;
/// The maximum size of a group in bytes, with some allowance for alignment.
const GROUP_BYTES_MAX: u64 = 4 << 30;
/// The memory needed per inode.
const INODE_BYTES: u64 = 150;

#[derive(Clone, Copy)]
struct LocatedGroup {
    index: Index,
    /// The address of the next group according to this group's header, if the header is intact. The last group has its own address
    /// here.
    next: Option<u64>,
    is_guessed: bool,
}

#[derive(Default)]
struct GroupLayout(BTreeMap<u64, LocatedGroup>);

impl GroupLayout {
    /// Adds a group unless it overlaps another one.
    fn add(&mut self, group: LocatedGroup) -> bool {
        let before = self.0.range(..group.index.end()).next_back();
        let is_free = before.is_none_or(|(_, other)| other.index.end() <= group.index.addr);
        is_free && self.0.insert(group.index.addr, group).is_none()
    }

    fn data_blocks(&self) -> u64 {
        self.0.values().map(|group| u64::from(group.index.data)).sum()
    }

    /// The median distance between consecutive groups.
    fn stride(&self, journals: &[(u64, u64)]) -> Option<u64> {
        let non_journal =
            self.0.values().filter(|group| journals.iter().all(|(at, _)| *at != group.index.data0));
        let mut all: Vec<u64> = non_journal
            .map(|LocatedGroup { index, next, .. }| {
                next.filter(|next| *next >= index.end()).unwrap_or(index.end()) - index.addr
            })
            .collect();

        all.sort_unstable();
        all.get(all.len() / 2).copied()
    }
}

fn is_header_intact(block: &[u8]) -> bool {
    MetaType::Group.is(block) && Group::read(block).crc == Group::checksum(block)
}

/// The group that an intact header in block `addr` describes. A copy of a header at another address is ignored.
fn group_from_header(geometry: Geometry, addr: u64, block: &[u8]) -> Option<LocatedGroup> {
    let header = is_header_intact(block).then(|| Group::read(block))?;
    let length = u32::try_from(header.data0.checked_sub(addr)?).ok()?;
    let index =
        Index { addr, length, data0: header.data0, data: header.data, bitmap_bytes: header.bitmap_bytes };
    let is_valid = index.check(addr, geometry, u64::MAX).first().is_ok()
        && length <= rgrp_header_blocks_for(geometry, index.data) + 1;

    is_valid.then_some(LocatedGroup { index, next: Some(addr + u64::from(header.skip)), is_guessed: false })
}

/// The number of header and bitmap blocks that `data` data blocks need.
fn rgrp_header_blocks_for(geometry: Geometry, data: u32) -> u32 {
    1 + data.saturating_sub(geometry.bitmap_blocks(true)).div_ceil(geometry.bitmap_blocks(false))
}

impl RepairRun<'_> {
    pub fn load_groups(&mut self) -> RepairResult {
        self.progress(RepairPass::Groups, 0, 1);
        let content = self.peek_system_file(
            b"rindex",
            self.blocks.saturating_mul(Index::BYTES as u64) / PADDING_BLOCKS + 4096,
        )?;

        let entries: Vec<Index> = content.chunks(Index::BYTES).map(Index::read).collect();
        let totals = self.peek_system_file(b"statfs", StatfsChange::BYTES as u64)?;
        let total = u64::try_from(StatfsChange::read(&totals).total).ok();
        self.read_groups(&entries, total.filter(|total| (1..self.blocks).contains(total)))
    }

    fn header_at(&mut self, addr: u64) -> RepairResult<Option<LocatedGroup>> {
        if addr <= self.superblock_addr() || addr >= self.blocks {
            return Ok(None);
        }
        Ok(group_from_header(self.geometry, addr, &self.disk.block(addr)?))
    }

    /// Adds a group that was found by its header, and the groups that its `rg_skip` chain leads to.
    fn follow_skip_chain(
        &mut self,
        layout: &mut GroupLayout,
        mut next: Option<LocatedGroup>,
    ) -> RepairResult {
        while let Some(group) = next.filter(|group| group.index.end() <= self.blocks && layout.add(*group)) {
            next = self.header_at(group.next.unwrap_or(0))?;
        }
        Ok(())
    }

    /// Adds the groups on which the rindex and the headers agree, and then the groups that only one of these sources describes.
    /// Returns whether the rindex lists all groups that were found.
    fn add_listed_groups(&mut self, entries: &[Index], layout: &mut GroupLayout) -> RepairResult<bool> {
        let mut candidates = Vec::new();
        for index in entries {
            let header = self.header_at(index.addr)?;
            match header {
                Some(group) if group.index == *index && index.end() > self.blocks => {
                    let expected = format!(
                        "must not be past the end of the device at block {}: the device is smaller than its file system; restore its \
                         original size",
                        self.blocks
                    );
                    return Err(RepairError::Unrepairable(fault(
                        index.addr,
                        "the end of the resource group",
                        index.end(),
                        expected,
                    )));
                }
                Some(group) if group.index == *index => _ = layout.add(group),
                _ => {
                    let is_valid = index.check(0, self.geometry, self.blocks).first().is_ok();
                    candidates.extend(is_valid.then_some(LocatedGroup {
                        index: *index,
                        next: None,
                        is_guessed: false,
                    }));

                    candidates.extend(header.filter(|group| group.index.end() <= self.blocks));
                }
            }
        }

        candidates.sort_by_key(|LocatedGroup { index, .. }| (index.data % 4, u32::MAX - index.data));
        for group in candidates {
            _ = layout.add(group);
        }

        let is_complete = !entries.is_empty() && layout.0.len() == entries.len();
        for next in layout.0.values().filter_map(|group| group.next).collect::<Vec<_>>() {
            if !layout.0.contains_key(&next) {
                let header = self.header_at(next)?;
                self.follow_skip_chain(layout, header)?;
            }
        }

        Ok(is_complete && layout.0.len() == entries.len())
    }

    /// The start and end of each gap that may contain groups. `total` is the number of data blocks in all groups, if known.
    fn gaps(&self, layout: &GroupLayout, total: Option<u64>) -> Vec<(u64, u64)> {
        let mut gaps = Vec::new();
        let mut end = self.superblock_addr() + 1;
        let mut next = None;

        for group in layout.0.values() {
            let addr = group.index.addr;
            let start = next.filter(|next| (end..=addr).contains(next)).unwrap_or(end);
            gaps.extend((addr - start >= PADDING_BLOCKS).then_some((start, addr)));
            end = group.index.end();
            next = group.next;
        }

        let is_last = next.is_some_and(|next| next < end);
        let start = next.filter(|next| (end..self.blocks).contains(next)).unwrap_or(end);
        let missing = total.map(|total| total.saturating_sub(layout.data_blocks()));
        if !is_last && missing != Some(0) && self.blocks - start >= PADDING_BLOCKS {
            // Headers take at most one block in two thousand.
            let gap_end =
                missing.map_or(self.blocks, |blocks| start + blocks + blocks / 500 + PADDING_BLOCKS);
            gaps.push((start, gap_end.min(self.blocks)));
        }

        gaps
    }

    /// Finds groups in the gaps by their headers.
    fn search_gaps(&mut self, layout: &mut GroupLayout, total: Option<u64>) -> RepairResult {
        let geometry = self.geometry;
        let mut from = 0;
        while let Some((start, end)) = self.gaps(layout, total).into_iter().find(|(_, end)| *end > from) {
            let start = start.max(from);

            // Try the median distance first, because headers of an older file system may lie in between.
            let mut found = None;
            for addr in
                layout.stride(&[]).into_iter().flat_map(|stride| start + stride - 1..=start + stride + 1)
            {
                found = found.or(self.header_at(addr)?.filter(|group| group.index.end() <= end));
            }

            let first = self.header_at(start)?.filter(|group| group.index.end() <= end);
            let found = match first.or(found) {
                Some(found) => Some(found),
                None => {
                    let until = end.min(start + 2 * GROUP_BYTES_MAX / geometry.bytes());
                    self.scan_blocks(start, until, |at, block| {
                        group_from_header(geometry, at, block).filter(|group| group.index.end() <= end)
                    })?
                }
            };

            from = if found.is_some() { start } else { end };
            self.follow_skip_chain(layout, found)?;
        }

        Ok(())
    }

    /// Guesses where groups start in a gap: around journals, before bitmap blocks, and at the median distance between groups.
    fn guess_group_starts(
        &mut self,
        (start, end): (u64, u64),
        journals: &[(u64, u64)],
        stride: Option<u64>,
    ) -> RepairResult<Vec<u64>> {
        let mut starts = Vec::new();
        for (at, blocks) in journals.iter().filter(|(at, _)| (start..end).contains(at)) {
            let data = blocks.next_multiple_of(4);
            for addr in
                [at.saturating_sub(rgrp_header_blocks_for(self.geometry, data as u32).into()), at + data]
            {
                if (start..end).contains(&addr)
                    && MetaType::of(&self.disk.block(addr)?).is_none_or(|kind| kind == MetaType::Group)
                {
                    starts.push(addr);
                }
            }
        }

        let mut before = Some(MetaType::Bitmap);
        self.scan_blocks(start, end, |at, block| {
            let is_copy = journals.iter().any(|(first, blocks)| (*first..first + blocks).contains(&at));
            let kind = MetaType::of(block);
            if kind == Some(MetaType::Bitmap) && before.is_none_or(|kind| kind == MetaType::Group) && !is_copy
            {
                starts.push(at - 1);
            }

            before = kind;
            None::<()>
        })?;

        starts.sort_unstable();
        let is_leading = start == self.superblock_addr() + 1;
        if starts.first().is_none_or(|first| !is_leading && first - start >= PADDING_BLOCKS)
            && (!is_leading || journals.is_empty())
        {
            starts.insert(0, start);
        }

        starts.push(end);
        starts.dedup_by(|next, last| *next - *last < PADDING_BLOCKS);
        starts.pop();

        let ends: Vec<u64> = starts.iter().skip(1).copied().chain([end]).collect();
        let mut all = Vec::new();

        for (start, end) in starts.into_iter().zip(ends) {
            // Split the range at the median distance only if groups are small. Larger groups have separate bitmap blocks, which were
            // searched for above.
            let small = stride.filter(|stride| rgrp_header_blocks_for(self.geometry, *stride as u32) == 1);
            let is_journal = journals.iter().any(|(at, _)| (start..start + PADDING_BLOCKS).contains(at));
            let count = small
                .filter(|_| !is_journal)
                .map_or(1, |stride| ((end - start + stride / 2) / stride).max(1));
            let each = (end - start) / count;

            let more = (end - start) % count;
            all.extend((0..count).map(|number| start + number * each + number.min(more)));
        }

        Ok(all)
    }

    fn guess_groups(&mut self, layout: &mut GroupLayout, total: Option<u64>) -> RepairResult {
        let mut journals = Vec::new();
        for (_, at) in self.peek_journals()? {
            if self.is_in_data_area(at) {
                journals.push((at, Dinode::read(&self.disk.block(at)?).blocks.min(self.blocks)));
            }
        }

        let stride = layout.stride(&journals);
        for gap in self.gaps(layout, total) {
            let is_tail = layout.0.range(gap.1..).next().is_none();
            let starts = self.guess_group_starts(gap, &journals, stride)?;
            for (number, addr) in starts.iter().enumerate() {
                let end = starts.get(number + 1).copied();
                let mut size =
                    (end.unwrap_or(gap.1) - addr).min(GROUP_BYTES_MAX / self.geometry.bytes()) as u32;

                if let Some(total) = total.filter(|_| is_tail && end.is_none()) {
                    let data = total.saturating_sub(layout.data_blocks()).min(size.into()) as u32;
                    size = size.min(data + rgrp_header_blocks_for(self.geometry, data));
                }

                if let Some(index) = Index::plan(self.geometry, *addr, size) {
                    layout.add(LocatedGroup { index, next: None, is_guessed: true });
                }
            }
        }

        Ok(())
    }

    /// Requests the headers and bitmaps of all groups together, because they lie far apart.
    fn prefetch_bitmaps(&mut self, entries: &[Index]) {
        let mut blocks_left = PREFETCH_BYTES_MAX / self.geometry.bytes();

        for index in entries.iter().filter(|index| index.check(0, self.geometry, self.blocks).first().is_ok())
        {
            let Some(left) = blocks_left.checked_sub(index.length.into()) else { return };
            blocks_left = left;
            self.disk.prefetch_blocks(index.addr..index.addr + u64::from(index.length));
        }
    }

    /// Finds the groups, and reads their bitmaps.
    pub fn read_groups(&mut self, entries: &[Index], total: Option<u64>) -> RepairResult {
        self.prefetch_bitmaps(entries);

        let mut layout = GroupLayout::default();
        let is_complete = self.add_listed_groups(entries, &mut layout)?;
        let may_continue = layout
            .0
            .values()
            .next_back()
            .is_some_and(|last| last.next.is_none_or(|next| next >= last.index.end()));

        if !is_complete
            || may_continue && total.is_some_and(|total| total >= layout.data_blocks() + PADDING_BLOCKS)
        {
            self.search_gaps(&mut layout, total)?;
            if layout.0.is_empty() && self.superblock.master.addr == 0 {
                return Err(RepairError::NoFileSystem);
            }

            self.guess_groups(&mut layout, total)?;
        }

        let count = layout.0.len();

        // About a byte for each 100 blocks, even if they are all free.
        crate::repair::run::require_memory(0, layout.data_blocks() / 100)?;
        let mut groups = Vec::with_capacity(count);

        for group in layout.0.into_values() {
            self.progress(RepairPass::Groups, groups.len(), count);
            groups.push(self.read_group(group)?);
        }

        let inodes: u64 = groups.iter().map(|bitmaps| u64::from(bitmaps.on_disk.count()[3])).sum();

        // The other two maps become like the first, and their vectors grow by doubling.
        let map_bytes: u64 = groups.iter().map(|bitmaps| bitmaps.on_disk.memory_bytes()).sum();
        crate::repair::run::require_memory(map_bytes, 4 * map_bytes + inodes * INODE_BYTES)?;
        self.map.groups = groups;

        if count == 0 { Err(RepairError::NoFileSystem) } else { Ok(()) }
    }

    fn read_group(
        &mut self,
        LocatedGroup { index, is_guessed, .. }: LocatedGroup,
    ) -> RepairResult<GroupBitmaps> {
        let geometry = self.geometry;
        let bytes = index.bitmap_bytes as usize;
        let mut on_disk = Vec::with_capacity(bytes);
        let mut unknown = Vec::new();
        let mut header = None;

        self.scan_blocks(index.addr, index.data0, |at, block| {
            let is_first = at == index.addr;
            let (first, count) = index.bitmap_range(geometry, (at - index.addr) as u32);
            let length = count.div_ceil(4) as usize;

            if resembles(if is_first { MetaType::Group } else { MetaType::Bitmap }, block) {
                on_disk.extend(resource_group::bitmap(block, is_first).iter().take(length));
            } else {
                on_disk.resize(on_disk.len() + length, 0);
                unknown.push(first..first + u64::from(count));
            }

            if is_first && is_header_intact(block) {
                header = Some(Group::read(block));
            }
            None::<()>
        })?;

        Ok(GroupBitmaps {
            index,
            is_guessed,
            generation: header.map(|header| header.generation),
            allows_allocation: header.is_none_or(|header| header.flags & NO_ALLOCATION == 0),
            unknown,
            on_disk: StateMap::decode(&on_disk, index.data),
            claimed: StateMap::new(index.data),
            in_use: StateMap::new(index.data),
        })
    }
}
