//! Finds every inode, every directory entry and every claim on a block. It writes nothing and asks nothing.

use std::collections::HashMap;

use gfs2_ondisk::resource_group::BlockState;
use gfs2_ondisk::{Dinode, InodeType, Leaf, MetaType, dirents};

use crate::inode::LoadedInode;
use crate::pointer_tree::{TreeWalk, WalkMode};
use crate::read_directory::RecoveredEntry;
use crate::run::{RepairResult, RepairRun, fault};
use crate::{RepairError, RepairPass};

/// The maximum number of extra entries for directories that are compared with their first entries. Further ones are simply
/// removed.
const DUPLICATE_LINKS_MAX: usize = 1 << 20;

/// An entry that refers to a directory.
#[derive(Clone, Copy)]
struct DirectoryLink {
    of: u64,
    /// The directory that holds the entry, and the hash of its name.
    parent: (u64, u32),
    is_trusted: bool,
}

#[derive(Default)]
struct Survey {
    /// Directories whose entries have yet to be read.
    todo: Vec<u64>,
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
        let inodes = |part: &crate::allocation_map::GroupBitmaps| {
            gfs2_ondisk::resource_group::count(&part.on_disk, part.index.data)[3] as usize
        };
        let mut survey = Survey { expected: self.map.groups.iter().map(inodes).sum(), ..Survey::default() };
        for top in [self.superblock.master, self.superblock.root] {
            let formal = if self.is_in_data_area(top.addr) {
                Dinode::read(&self.store.block(top.addr)?).inum.formal
            } else {
                0
            };
            let inode = self.inode_at(top.addr, Some((formal, InodeType::Directory as u16)))?;
            survey.may_have_lost_entries |= inode.is_none();
            self.scan_inode(&mut survey, inode)?;
        }
        for top in [&mut self.superblock.master, &mut self.superblock.root] {
            if self.inodes.get(&top.addr).is_none_or(|summary| summary.kind != InodeType::Directory) {
                top.addr = 0;
            }
        }
        self.drain(&mut survey)?;
        for number in 0..self.map.groups.len() {
            for at in self.map.unclaimed(number, &[BlockState::Dinode, BlockState::Unlinked]) {
                self.visit_unreferenced(&mut survey, at)?;
            }
        }
        if survey.may_have_lost_entries {
            self.scan_unclaimed_blocks(&mut survey)?;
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
        survey.extra_links.into_iter().for_each(|claim| self.choose_parent(claim));
        self.resolve_duplicate_inums();
        Ok(())
    }

    fn visit_unreferenced(&mut self, survey: &mut Survey, at: u64) -> RepairResult {
        if !self.inodes.contains_key(&at) {
            let inode = self.inode_at(at, None)?;
            self.scan_inode(survey, inode)?;
        }
        self.drain(survey)
    }

    fn scan_inode(&mut self, survey: &mut Survey, inode: Option<LoadedInode>) -> RepairResult {
        let Some(LoadedInode { summary, mut dinode, mut block }) = inode else { return Ok(()) };
        let at = dinode.inum.addr;
        self.progress(RepairPass::Scan, self.inodes.len(), survey.expected);
        self.inodes.insert(at, summary);
        self.claim_block(at)?;
        let mut walk = TreeWalk::new(WalkMode::Scan);
        self.attributes(&mut walk, at, &mut dinode)?;
        match summary.kind {
            InodeType::Directory => survey.todo.push(at),
            _ => self.walk_tree(&mut walk, at, dinode.height, &mut block)?,
        }
        Ok(())
    }

    fn drain(&mut self, survey: &mut Survey) -> RepairResult {
        while let Some(at) = survey.todo.pop() {
            let directory = self.directory(at)?;
            directory.blocks.iter().try_for_each(|block| self.claim_block(*block))?;
            survey.may_have_lost_entries |= !directory.faults.is_empty();
            survey.to_rebuild.extend(directory.needs_rebuild.then_some(at));
            directory.names.iter().try_for_each(|name| self.scan_entry(survey, at, name))?;
        }
        Ok(())
    }

    fn scan_entry(&mut self, survey: &mut Survey, directory: u64, name: &RecoveredEntry) -> RepairResult {
        let at = name.inum.addr;
        match &name.name[..] {
            b"." => return Ok(()),
            b".." => {
                self.update_inode_summary(directory, |summary| summary.dots = at);
                return Ok(());
            }
            _ => {}
        }
        let is_new = !self.inodes.contains_key(&at);
        if is_new {
            let inode = self.inode_at(at, Some((name.inum.formal, name.kind)))?;
            self.scan_inode(survey, inode)?;
        }
        let Some(summary) = self.inodes.get_mut(&at) else {
            survey.may_have_lost_entries = true;
            return Ok(());
        };
        let is_same = summary.formal == name.inum.formal;
        let claim = DirectoryLink {
            of: at,
            parent: (directory, dirents::hash(&name.name)),
            is_trusted: is_same && !name.is_salvaged,
        };
        survey.may_have_lost_entries |= !is_same;
        match summary.kind {
            _ if name.is_salvaged && !is_same => {}
            InodeType::Directory if is_new => {
                (summary.parent, summary.trusted_links) = (claim.parent, claim.is_trusted.into());
            }
            InodeType::Directory => {
                survey.extra_links.extend((survey.extra_links.len() < DUPLICATE_LINKS_MAX).then_some(claim));
            }
            _ => summary.trusted_links = summary.trusted_links.saturating_add(claim.is_trusted.into()),
        }
        Ok(())
    }

    /// Examines unclaimed blocks for leaves that name their directory, and for inodes whose bitmap is lost.
    fn scan_unclaimed_blocks(&mut self, survey: &mut Survey) -> RepairResult {
        let mut leaves: HashMap<u64, Vec<u64>> = HashMap::new();
        for number in 0..self.map.groups.len() {
            let mut others = Vec::new();
            for range in self.map.groups[number].unknown.clone() {
                self.scan(range.start, range.end, |at, block| {
                    others.extend(
                        matches!(MetaType::of(block), Some(MetaType::Dinode | MetaType::Leaf)).then_some(at),
                    );
                    None::<()>
                })?;
            }
            for at in others.iter().filter(|at| !self.map.is_claimed(**at)).copied().collect::<Vec<_>>() {
                self.visit_unreferenced(survey, at)?;
            }
            if !survey.to_rebuild.is_empty() {
                others.extend(self.map.unclaimed(number, &[BlockState::Used]));
            }
            for at in others {
                let block = self.store.block(at)?;
                if MetaType::Leaf.is(&block) {
                    leaves.entry(Leaf::read(&block).inode).or_default().push(at);
                }
            }
        }
        while let Some(at) = survey.to_rebuild.pop() {
            let mut own = leaves.remove(&at).unwrap_or_default();
            own.retain(|leaf| self.map.claim(*leaf));
            let mut directory = self.directory(at)?;
            directory.names.clear();
            own.iter().try_for_each(|leaf| self.salvage_orphaned_leaf(&mut directory, *leaf))?;
            self.orphaned_leaves.insert(at, own);
            directory.names.iter().try_for_each(|name| self.scan_entry(survey, at, name))?;
            self.drain(survey)?;
        }
        Ok(())
    }

    /// Places a directory under the parent with the most credible entry, unless that parent is one of its descendants.
    fn choose_parent(&mut self, claim: DirectoryLink) {
        let Some(summary) = self.inodes.get(&claim.of) else { return };
        let weight = |parent: u64, is_trusted: bool| (parent != 0, is_trusted, parent == summary.dots);
        let is_better =
            weight(claim.parent.0, claim.is_trusted) > weight(summary.parent.0, summary.trusted_links > 0);
        let mut above = std::iter::successors(Some(claim.parent.0), |at| {
            self.inodes.get(at).map(|summary| summary.parent.0)
        });
        if is_better && !self.is_master_or_root(claim.of) && above.all(|at| at != claim.of) {
            self.update_inode_summary(claim.of, |summary| {
                (summary.parent, summary.trusted_links) = (claim.parent, claim.is_trusted.into());
            });
        }
    }

    pub fn is_master_or_root(&self, at: u64) -> bool {
        at == self.superblock.master.addr || at == self.superblock.root.addr
    }

    /// If two inodes share a formal number, makes it the generation of one of them, because numbers of that kind need not be
    /// unique.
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
