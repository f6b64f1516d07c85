//! Writes directories and files, in place if possible. Otherwise the content goes into new blocks, and one final write of the inode
//! switches to them.

use std::collections::BTreeMap;

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, DinodeFlags, HEADER_BYTES, InodeType, Inum, Leaf, MetaType, dirents};
use crate::repair::inode::DIRENT_FORMAT;
use crate::repair::inode_summary::InodeSummary;
use crate::repair::read_directory::{DEPTH_MAX, RecoveredDirectory, RecoveredEntry, prefix};
use crate::repair::run::{IO_BYTES_MAX, RepairResult, RepairRun};

/// Writes the entries from byte `start` on. Returns false if they do not fit.
fn write_entries(block: &mut [u8], start: usize, entries: &[&RecoveredEntry]) -> bool {
    dirents::clear(block, start);
    entries.iter().all(|entry| {
        let kind =
            InodeType::ALL.into_iter().find(|kind| *kind as u16 == entry.kind).unwrap_or(InodeType::File);
        dirents::insert(block, start, entry.inum, kind, &entry.name)
    })
}

fn entry_bytes(entries: &[&RecoveredEntry]) -> usize {
    entries.iter().map(|entry| dirents::needed(entry.name.len())).sum()
}

/// Splits entries into leaves, and adds one chain of leaves per hash prefix to `chains`. The entries must be sorted by hash, and their
/// hashes must share the first `bits` bits.
fn split_into_leaves<'n>(
    entries: &'n [&'n RecoveredEntry],
    bits: u16,
    capacity: usize,
    chains: &mut Vec<(u16, Vec<&'n [&'n RecoveredEntry]>)>,
) {
    if entry_bytes(entries) > capacity && bits < DEPTH_MAX {
        let (low, high) = entries
            .split_at(entries.partition_point(|entry| prefix(dirents::hash(&entry.name), bits + 1) & 1 == 0));
        split_into_leaves(low, bits + 1, capacity, chains);
        return split_into_leaves(high, bits + 1, capacity, chains);
    }

    let mut chain = Vec::new();
    let mut rest = entries;
    while chain.is_empty() || !rest.is_empty() {
        let count = (1..=rest.len()).take_while(|count| entry_bytes(&rest[..*count]) <= capacity).count();
        chain.push(&rest[..count]);
        rest = &rest[count..];
    }

    chains.push((bits, chain));
}

fn write_pointers(slot: &mut [u8], pointers: &[u64]) {
    slot.fill(0);
    for (slot, to) in slot.as_chunks_mut::<8>().0.iter_mut().zip(pointers) {
        *slot = to.to_be_bytes();
    }
}

impl RepairRun<'_> {
    /// The number of indirect blocks that `count` data blocks need.
    fn indirect_blocks_for(&self, mut count: usize) -> usize {
        let mut total = 0;
        while count > self.geometry.dinode_pointers() {
            count = count.div_ceil(self.geometry.pointers());
            total += count;
        }
        total
    }

    /// Builds a pointer tree over the blocks in `level`, taking indirect blocks from `spare`. The top level is stored in the inode's
    /// `block`. Returns the tree's height.
    fn build_pointer_tree(
        &mut self,
        mut level: Vec<u64>,
        spare: &mut Vec<u64>,
        block: &mut [u8],
    ) -> RepairResult<u16> {
        let mut height = 1;
        while level.len() > self.geometry.dinode_pointers() {
            let above = spare.split_off(spare.len() - level.len().div_ceil(self.geometry.pointers()));
            for (at, part) in above.iter().zip(level.chunks(self.geometry.pointers())) {
                let mut new = self.disk.zeroed_block();
                MetaType::Indirect.write_header(&mut new);
                write_pointers(&mut new[HEADER_BYTES..], part);
                self.disk.write_new_blocks(*at, &new)?;
            }

            level = above;
            height += 1;
        }

        write_pointers(&mut block[Dinode::BYTES..], &level);
        Ok(height)
    }

    /// The number of blocks that an inode's dinode and extended attributes occupy.
    pub fn overhead_blocks(&self, at: u64) -> u64 {
        1 + self.inodes.get(&at).map_or(0, |summary| u64::from(summary.attribute_blocks))
    }

    /// Whether a directory may use the block, because the block is unshared or was assigned to it.
    pub fn owns_block(&self, directory: u64, block: u64) -> bool {
        !self.duplicates.0.contains(&block) || self.directory_owners.get(&block) == Some(&directory)
    }

    pub fn write_directory(&mut self, mut directory: RecoveredDirectory) -> RepairResult {
        let at = directory.at();
        directory.entries.sort_by_key(|entry| (entry.name != b".", entry.name != b".."));
        directory.dinode.entries = directory.entries.len() as u32;

        if !directory.needs_rebuild
            && directory.dinode.has(DinodeFlags::EXHASH)
            && self.write_leaves(&mut directory)?
        {
            let blocks = self.overhead_blocks(at) + directory.blocks.len() as u64;
            return self.write_inode(&Dinode { blocks, ..directory.dinode }, directory.block);
        }

        let RecoveredDirectory { mut dinode, mut block, entries, blocks: old, .. } = directory;
        let mut entries: Vec<&RecoveredEntry> = entries.iter().collect();
        let mut blocks = self.overhead_blocks(at);

        if entry_bytes(&entries) as u64 <= self.geometry.stuffed_bytes()
            && write_entries(&mut block, Dinode::BYTES, &entries)
        {
            let flags = dinode.flags & !DinodeFlags::EXHASH;
            let size = self.geometry.stuffed_bytes();
            dinode = Dinode { flags, size, depth: 0, height: 0, payload_format: DIRENT_FORMAT, ..dinode };
        } else {
            entries.sort_by_cached_key(|entry| dirents::hash(&entry.name));
            blocks += self.write_exhash_directory(&entries, &mut dinode, &mut block)?;
        }

        for freed in old {
            if self.owns_block(at, freed) {
                self.map.mark_in_use(freed, BlockState::Free);
            }
        }

        self.orphaned_leaves.remove(&at);
        self.write_inode(&Dinode { blocks, ..dinode }, block)
    }

    /// Rewrites the changed leaves. Returns false if the new entries do not fit in them.
    fn write_leaves(&mut self, directory: &mut RecoveredDirectory) -> RepairResult<bool> {
        for entry in directory.entries.iter_mut().filter(|entry| entry.entry_block == 0) {
            let hash = dirents::hash(&entry.name);
            let slot = directory.leaves.partition_point(|(_, first, bits)| *first < prefix(hash, *bits));
            let Some((leaf, ..)) = directory.leaves.get(slot) else { return Ok(false) };
            entry.entry_block = *leaf;
            directory.dirty.insert(*leaf);
        }

        let at = directory.at();
        let mut by_block: BTreeMap<u64, Vec<&RecoveredEntry>> = directory
            .dirty
            .iter()
            .filter(|entry_block| ![0, at].contains(entry_block))
            .map(|entry_block| (*entry_block, Vec::new()))
            .collect();

        for entry in &directory.entries {
            by_block.entry(entry.entry_block).and_modify(|entries| entries.push(entry));
        }

        if by_block.values().any(|entries| entry_bytes(entries) > self.geometry.block_bytes - Leaf::BYTES) {
            return Ok(false);
        }

        for (entry_block, entries) in by_block {
            let mut block = self.disk.block(entry_block)?;
            let old = Leaf::read(&block);
            MetaType::Leaf.write_header(&mut block);

            let changed_ns = old.changed_ns % 1_000_000_000;
            Leaf { entries: entries.len() as u16, dirent_format: DIRENT_FORMAT, changed_ns, ..old }
                .write(&mut block);
            write_entries(&mut block, Leaf::BYTES, &entries);
            self.disk.write_block(entry_block, &block)?;
        }

        Ok(true)
    }

    /// Writes new leaves and a new hash table. Returns the number of blocks used.
    fn write_exhash_directory(
        &mut self,
        entries: &[&RecoveredEntry],
        dinode: &mut Dinode,
        block: &mut [u8],
    ) -> RepairResult<u64> {
        let mut chains = Vec::new();
        split_into_leaves(entries, 0, self.geometry.block_bytes - Leaf::BYTES, &mut chains);

        let min_depth = self.geometry.table_pointers().trailing_zeros() as u16;
        let depth = chains.iter().map(|(bits, _)| *bits).fold(min_depth, u16::max);
        let table_blocks =
            if depth == min_depth { 0 } else { (1usize << depth).div_ceil(self.geometry.pointers()) };
        let count = chains.iter().map(|(_, chain)| chain.len()).sum::<usize>()
            + table_blocks
            + self.indirect_blocks_for(table_blocks);
        let mut spare = self.map.allocate(count as u64)?;

        let mut table = Vec::new();
        for (bits, chain) in chains {
            let addrs = spare.split_off(spare.len() - chain.len());
            table.resize(table.len() + (1 << (depth - bits)), addrs[0]);

            for (number, entries) in chain.into_iter().enumerate() {
                let mut leaf = self.disk.zeroed_block();
                MetaType::Leaf.write_header(&mut leaf);

                let header = Leaf {
                    depth: bits,
                    entries: entries.len() as u16,
                    dirent_format: DIRENT_FORMAT,
                    next: addrs.get(number + 1).copied().unwrap_or(0),
                    inode: dinode.inum.addr,
                    distance: number as u32 + 1,
                    changed: self.options.now.0,
                    changed_ns: self.options.now.1,
                };

                header.write(&mut leaf);
                write_entries(&mut leaf, Leaf::BYTES, entries);
                self.disk.write_new_blocks(addrs[number], &leaf)?;
            }
        }

        *dinode = Dinode {
            flags: dinode.flags | DinodeFlags::EXHASH,
            size: 8 << depth,
            depth,
            height: 0,
            payload_format: 0,
            ..*dinode
        };

        if table_blocks == 0 {
            write_pointers(&mut block[Dinode::BYTES..], &table);
            return Ok(count as u64);
        }

        let addrs = spare.split_off(spare.len() - table_blocks);
        for (at, part) in addrs.iter().zip(table.chunks(self.geometry.pointers())) {
            let mut new = self.disk.zeroed_block();
            MetaType::Table.write_header(&mut new);
            write_pointers(&mut new[HEADER_BYTES..], part);
            self.disk.write_new_blocks(*at, &new)?;
        }

        dinode.height = self.build_pointer_tree(addrs, &mut spare, block)?;
        Ok(count as u64)
    }

    /// Rewrites a system file with this size and without holes. `content` fills each block, given its position in the file and
    /// its address. A dry run omits large content, which no later step reads.
    pub fn rebuild_system_file(
        &mut self,
        at: u64,
        size: u64,
        content: &dyn Fn(u64, u64, &mut [u8]),
    ) -> RepairResult {
        let mut block = self.disk.block(at)?;
        let mut dinode = Dinode::read(&block);
        let old = self.list_blocks(&dinode, &block)?;

        let count = if size <= self.geometry.stuffed_bytes() {
            0
        } else {
            size.div_ceil(self.geometry.bytes()) as usize
        };

        let mut addrs = vec![0; count];
        let (kept, dropped): (Vec<_>, Vec<_>) =
            old.mapped_blocks.iter().partition(|(slot, _)| *slot < count as u64);
        for (slot, to) in kept.iter() {
            addrs[*slot as usize] = *to;
        }

        let keeps_layout = kept.len() == count && dropped.is_empty() && count > 0;
        let indirect = if keeps_layout { old.indirect.len() } else { self.indirect_blocks_for(count) };
        let mut spare =
            self.map.allocate((count - kept.len() + if keeps_layout { 0 } else { indirect }) as u64)?;
        let mut new = spare.split_off(spare.len() - (count - kept.len())).into_iter();

        for (slot, to) in addrs.iter_mut().filter(|to| **to == 0).zip(&mut new) {
            *slot = to;
        }

        let block_bytes = self.geometry.block_bytes;
        let mut slot = 0;
        let written = if self.disk.is_dry_run && size >= 8 << 20 { &[][..] } else { &addrs };
        for run in written.chunk_by(|a, b| a + 1 == *b).flat_map(|run| run.chunks(IO_BYTES_MAX / block_bytes))
        {
            let mut piece = vec![0; run.len() * block_bytes];
            for (to, part) in run.iter().zip(piece.chunks_exact_mut(block_bytes)) {
                content(slot, *to, part);
                slot += 1;
            }

            self.disk.write_new_blocks(run[0], &piece)?;
        }

        if count == 0 {
            block[Dinode::BYTES..].fill(0);
            content(0, at, &mut block[Dinode::BYTES..]);
            dinode.height = 0;
        } else if !keeps_layout {
            dinode.height = self.build_pointer_tree(addrs, &mut spare, &mut block)?;
        }

        if !keeps_layout {
            for freed in dropped.iter().map(|(_, to)| to).chain(&old.indirect) {
                self.map.mark_in_use(*freed, BlockState::Free);
            }
        }

        let blocks = self.overhead_blocks(at) + (count + indirect) as u64;
        self.write_inode(&Dinode { size, blocks, ..dinode }, block)
    }

    /// Creates an inode without a directory entry: an empty file, or a directory in `parent`. A `parent` of 0 makes the directory
    /// its own parent.
    pub fn create(&mut self, mode: u32, flags: u32, parent: u64) -> RepairResult<Inum> {
        let at = self.map.allocate(1)?[0];
        self.map.mark_in_use(at, BlockState::Dinode);

        let index = self
            .map
            .group_of(at)
            .map(|group| (group.generation.unwrap_or(0), group.index.data0..group.index.end()));

        let (next_generation, range) = index.unwrap_or((0, 0..0));
        let generation = self
            .inodes
            .range(range)
            .map(|(_, summary)| summary.generation + 1)
            .fold(next_generation.clamp(1, 1 << 61), u64::max);

        let inum = Inum { formal: generation, addr: at };
        let kind = InodeType::of(mode).unwrap_or(InodeType::File);
        let now = self.options.now.0;
        let links = 1 + u32::from(kind == InodeType::Directory);

        let mut dinode = Dinode {
            inum,
            mode,
            links,
            blocks: 1,
            generation,
            flags,
            goal_meta: at,
            goal_data: at,
            ..Dinode::default()
        };

        dinode.atime = now;
        dinode.mtime = now;
        dinode.ctime = now;

        let mut block = self.disk.zeroed_block();
        if kind == InodeType::Directory {
            dinode = Dinode {
                size: self.geometry.stuffed_bytes(),
                entries: 2,
                payload_format: DIRENT_FORMAT,
                ..dinode
            };

            dirents::clear(&mut block, Dinode::BYTES);
            dirents::insert(&mut block, Dinode::BYTES, inum, kind, b".");
            dirents::insert(
                &mut block,
                Dinode::BYTES,
                if parent == 0 { inum } else { self.inum(parent) },
                kind,
                b"..",
            );
        }

        MetaType::Dinode.write_header(&mut block);
        dinode.write(&mut block);
        self.disk.write_new_blocks(at, &block)?;

        let summary = InodeSummary {
            formal: generation,
            generation,
            kind,
            height: 0,
            is_system: dinode.has(DinodeFlags::SYSTEM),
            owner: (0, 0),
            blocks: 1,
            attribute_blocks: 0,
            links,
            trusted_links: 0,
            kept_links: 0,
            parent: (0, 0),
            dotdot: if parent == 0 { at } else { parent },
        };

        self.inodes.insert(at, summary);
        Ok(inum)
    }
}
