//! Finds every inode, every directory entry and every claim on a block. The scan neither writes nor prompts.

use std::collections::HashMap;
use std::ops::Range;

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, InodeType, Leaf, MetaType, dirents};
use crate::repair::inode::LoadedInode;
use crate::repair::pointer_tree::{TreeWalk, WalkMode};
use crate::repair::read_directory::RecoveredEntry;
use crate::repair::run::{PREFETCH_BYTES_MAX, RepairResult, RepairRun, fault};
use crate::repair::{RepairError, RepairPass};

/// The maximum number of extra links to directories that the scan remembers as candidates for their parents. Any further links are
/// removed without being considered.
const DUPLICATE_LINKS_MAX: usize = 1 << 20;
/// Inodes that are at most this many blocks apart are prefetched in one request.
const PREFETCH_GAP_MAX: u64 = 4;

/// An entry that refers to a directory.
#[derive(Clone, Copy)]
struct DirectoryLink {
    target: u64,
    /// The directory that holds the entry, and the hash of its name.
    parent: (u64, u32),
    is_trusted: bool,
}

#[derive(Default)]
struct ReferenceScan {
    /// Directories whose entries have yet to be read.
    unread_directories: Vec<u64>,
    /// Directories that must be rebuilt.
    to_rebuild: Vec<u64>,
    /// Some directory entries may be lost.
    may_have_lost_entries: bool,
    extra_links: Vec<DirectoryLink>,
    /// The number of inodes according to the bitmaps.
    expected: usize,
}

impl RepairRun<'_> {
    pub fn scan_references(&mut self) -> RepairResult {
        let inodes = |group: &crate::repair::allocation_map::GroupBitmaps| group.on_disk.count()[3] as usize;
        let mut scan =
            ReferenceScan { expected: self.map.groups.iter().map(inodes).sum(), ..ReferenceScan::default() };

        self.prefetch_inodes();

        for top in [self.superblock.master, self.superblock.root] {
            let formal = if self.is_in_data_area(top.addr) {
                Dinode::read(&self.disk.block(top.addr)?).inum.formal
            } else {
                0
            };

            let inode = self.inode_at(top.addr, Some((formal, InodeType::Directory as u16)))?;
            scan.may_have_lost_entries |= inode.is_none();
            self.scan_inode(&mut scan, inode)?;
        }

        for top in [&mut self.superblock.master, &mut self.superblock.root] {
            if self.inodes.get(&top.addr).is_none_or(|summary| summary.kind != InodeType::Directory) {
                top.addr = 0;
            }
        }

        self.scan_queued_directories(&mut scan)?;
        for number in 0..self.map.groups.len() {
            for at in self.map.unclaimed(number, &[BlockState::Dinode, BlockState::Unlinked]) {
                self.visit_unreferenced(&mut scan, at)?;
            }
        }

        if scan.may_have_lost_entries {
            self.scan_unclaimed_blocks(&mut scan)?;
        }

        if let Some(at) = self.map.misplaced {
            let expected = "must be 0: a resource group has lost its index entry and its header, and the start block inferred from its \
                     neighbors is in use";
            return Err(RepairError::Unrepairable(fault(
                at,
                "the number of references to the block",
                1u64,
                expected,
            )));
        }

        for link in scan.extra_links {
            self.choose_parent(link);
        }

        self.resolve_duplicate_inums();
        Ok(())
    }

    /// Prefetches the inodes in the order of the bitmaps, because the scan visits them in the order of their names' hashes.
    fn prefetch_inodes(&mut self) {
        let inodes = self.map.groups.iter().flat_map(|group| {
            let slots = group.on_disk.find(0, &[BlockState::Dinode]);
            slots.map(|slot| group.index.data0 + u64::from(slot))
        });

        let mut runs: Vec<Range<u64>> = Vec::new();
        let mut blocks = 0;
        for at in inodes {
            if runs.last().is_none_or(|run| run.end + PREFETCH_GAP_MAX < at) {
                runs.push(at..at);
            }

            if let Some(run) = runs.last_mut() {
                blocks += at + 1 - run.end;
                run.end = at + 1;
            }

            if blocks * self.geometry.bytes() >= PREFETCH_BYTES_MAX {
                break;
            }
        }

        for run in runs {
            self.disk.prefetch_blocks(run);
        }
    }

    fn visit_unreferenced(&mut self, scan: &mut ReferenceScan, at: u64) -> RepairResult {
        if !self.inodes.contains_key(&at) {
            let inode = self.inode_at(at, None)?;
            self.scan_inode(scan, inode)?;
        }
        self.scan_queued_directories(scan)
    }

    fn scan_inode(&mut self, scan: &mut ReferenceScan, inode: Option<LoadedInode>) -> RepairResult {
        let Some(LoadedInode { summary, mut dinode, mut block }) = inode else { return Ok(()) };
        let at = dinode.inum.addr;
        self.progress(RepairPass::Scan, self.inodes.len(), scan.expected);
        self.inodes.insert(at, summary);
        self.claim_block(at)?;

        let mut walk = TreeWalk::new(WalkMode::Scan);
        self.walk_attributes(&mut walk, at, &mut dinode)?;

        match summary.kind {
            InodeType::Directory => scan.unread_directories.push(at),
            _ => self.walk_tree(&mut walk, at, dinode.height, &mut block)?,
        }
        Ok(())
    }

    fn scan_queued_directories(&mut self, scan: &mut ReferenceScan) -> RepairResult {
        while let Some(at) = scan.unread_directories.pop() {
            let directory = self.directory(at)?;
            directory.blocks.iter().try_for_each(|block| self.claim_block(*block))?;
            scan.may_have_lost_entries |= !directory.faults.is_empty();
            scan.to_rebuild.extend(directory.needs_rebuild.then_some(at));
            directory.entries.iter().try_for_each(|entry| self.scan_entry(scan, at, entry))?;
        }
        Ok(())
    }

    fn scan_entry(
        &mut self,
        scan: &mut ReferenceScan,
        directory: u64,
        entry: &RecoveredEntry,
    ) -> RepairResult {
        let at = entry.inum.addr;
        match &entry.name[..] {
            b"." => return Ok(()),
            b".." => {
                self.update_inode_summary(directory, |summary| summary.dotdot = at);
                return Ok(());
            }
            _ => {}
        }

        let is_new = !self.inodes.contains_key(&at);
        if is_new {
            let inode = self.inode_at(at, Some((entry.inum.formal, entry.kind)))?;
            self.scan_inode(scan, inode)?;
        }

        let Some(summary) = self.inodes.get_mut(&at) else {
            scan.may_have_lost_entries = true;
            return Ok(());
        };

        let formal_matches = summary.formal == entry.inum.formal;
        let link = DirectoryLink {
            target: at,
            parent: (directory, dirents::hash(&entry.name)),
            is_trusted: formal_matches && !entry.is_salvaged,
        };

        scan.may_have_lost_entries |= !formal_matches;
        match summary.kind {
            _ if entry.is_salvaged && !formal_matches => {}
            InodeType::Directory if is_new => {
                summary.parent = link.parent;
                summary.trusted_links = link.is_trusted.into();
            }
            InodeType::Directory => {
                scan.extra_links.extend((scan.extra_links.len() < DUPLICATE_LINKS_MAX).then_some(link));
            }
            _ => summary.trusted_links = summary.trusted_links.saturating_add(link.is_trusted.into()),
        }

        Ok(())
    }

    /// Searches the unclaimed blocks for leaves that record which directory they belong to, and for inodes whose bitmap block is lost.
    fn scan_unclaimed_blocks(&mut self, scan: &mut ReferenceScan) -> RepairResult {
        let mut leaves: HashMap<u64, Vec<u64>> = HashMap::new();
        for number in 0..self.map.groups.len() {
            let mut candidates = Vec::new();
            for range in self.map.groups[number].unknown.clone() {
                self.scan_blocks(range.start, range.end, |at, block| {
                    candidates.extend(
                        matches!(MetaType::of(block), Some(MetaType::Dinode | MetaType::Leaf)).then_some(at),
                    );
                    None::<()>
                })?;
            }

            for at in candidates.iter().filter(|at| !self.map.is_claimed(**at)).copied().collect::<Vec<_>>() {
                self.visit_unreferenced(scan, at)?;
            }

            if !scan.to_rebuild.is_empty() {
                candidates.extend(self.map.unclaimed(number, &[BlockState::Used]));
            }

            for at in candidates {
                let block = self.disk.block(at)?;
                if MetaType::Leaf.is(&block) {
                    leaves.entry(Leaf::read(&block).inode).or_default().push(at);
                }
            }
        }

        while let Some(at) = scan.to_rebuild.pop() {
            let mut own_leaves = leaves.remove(&at).unwrap_or_default();
            own_leaves.retain(|leaf| self.map.claim(*leaf));

            let mut directory = self.directory(at)?;
            directory.entries.clear();
            own_leaves.iter().try_for_each(|leaf| self.salvage_orphaned_leaf(&mut directory, *leaf))?;
            self.orphaned_leaves.insert(at, own_leaves);
            directory.entries.iter().try_for_each(|entry| self.scan_entry(scan, at, entry))?;
            self.scan_queued_directories(scan)?;
        }

        Ok(())
    }

    /// If `link` is more credible than the target's entry in its current parent, moves the target under the directory that holds
    /// `link`. Never places a directory under one of its own descendants.
    fn choose_parent(&mut self, link: DirectoryLink) {
        let Some(summary) = self.inodes.get(&link.target) else { return };
        let weight = |parent: u64, is_trusted: bool| (parent != 0, is_trusted, parent == summary.dotdot);
        let is_better =
            weight(link.parent.0, link.is_trusted) > weight(summary.parent.0, summary.trusted_links > 0);
        let mut ancestors = std::iter::successors(Some(link.parent.0), |at| {
            self.inodes.get(at).map(|summary| summary.parent.0)
        });

        if is_better && !self.is_master_or_root(link.target) && ancestors.all(|at| at != link.target) {
            self.update_inode_summary(link.target, |summary| {
                summary.parent = link.parent;
                summary.trusted_links = link.is_trusted.into();
            });
        }
    }

    pub fn is_master_or_root(&self, at: u64) -> bool {
        at == self.superblock.master.addr || at == self.superblock.root.addr
    }

    /// If two inodes share a formal number, sets the generation of one of them to that number. A formal number that equals the
    /// inode's generation need not be unique.
    fn resolve_duplicate_inums(&mut self) {
        let numbered = self.inodes.iter().filter(|(_, summary)| summary.formal != summary.generation);
        let mut numbered: Vec<_> =
            numbered.map(|(at, summary)| (summary.formal, summary.generation, *at)).collect();
        numbered.sort_unstable();

        for pair in numbered.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
            self.update_inode_summary(pair[1].2, |summary| summary.generation = summary.formal);
        }
    }
}
