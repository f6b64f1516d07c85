//! Handles inodes without a directory entry. Unlinked inodes are freed, and the others are moved to lost+found.

use std::collections::HashSet;

use crate::ondisk::resource_group::{BlockState, Index};
use crate::ondisk::{Dinode, DinodeFlags, InodeType, MetaType, Owner, StatfsChange};
use crate::repair::inode::RINDEX_FORMAT;
use crate::repair::run::{RepairResult, RepairRun, fault};

impl RepairRun<'_> {
    /// Reports the unlinked inodes. The reference scan did not claim their blocks, so the new bitmaps will mark those as free.
    pub fn free_unlinked(&mut self) -> RepairResult {
        for number in 0..self.map.groups.len() {
            for at in self.map.unclaimed(number, &[BlockState::Dinode, BlockState::Unlinked]) {
                let block = self.disk.block(at)?;
                let dinode = Dinode::read(&block);
                if MetaType::Dinode.is(&block) && dinode.inum.addr == at {
                    let expected = "indicates that the inode was unlinked while open, and its blocks are still allocated";
                    self.offer_required_repair(
                        fault(at, "di_nlink", dinode.links, expected),
                        "Free the blocks",
                    )?;

                    self.changed_owners.extend([Owner::User(dinode.uid), Owner::Group(dinode.gid)]);
                }
            }
        }
        Ok(())
    }

    /// Inodes that should have a directory entry, but have none.
    pub fn lost_inodes(&self) -> Vec<u64> {
        self.inodes
            .iter()
            .filter(|(at, summary)| summary.kept_links == 0 && !self.is_master_or_root(**at))
            .map(|(at, _)| *at)
            .collect()
    }

    /// Frees a lost system file whose content can be recomputed. Returns whether the inode was such a file.
    fn discard_lost_system_file(&mut self, at: u64) -> RepairResult<bool> {
        let block = self.disk.block(at)?;
        let dinode = Dinode::read(&block);
        let is_index = dinode.payload_format == RINDEX_FORMAT
            || dinode.size == (self.map.groups.len() * Index::BYTES) as u64;
        let is_computed = dinode.size <= StatfsChange::BYTES as u64 || is_index;
        if !dinode.has(DinodeFlags::SYSTEM) || dinode.is_directory() || dinode.attributes != 0 || !is_computed
        {
            return Ok(false);
        }

        self.offer_required_repair(
            fault(at, "the number of links to the inode", 0u64, "must be 1 for a system file"),
            "Free the inode",
        )?;

        let walk = self.list_blocks(&dinode, &block)?;
        let content = walk.mapped_blocks.iter().map(|(_, to)| to);
        for freed in content.chain(&walk.indirect).chain([&at]) {
            self.map.mark_in_use(*freed, BlockState::Free);
        }

        self.write_inode(&Dinode { links: 0, ..dinode }, block)?;
        self.inodes.remove(&at);
        Ok(true)
    }

    pub fn link_into_lost_found(&mut self) -> RepairResult {
        let mut lost = Vec::new();
        for at in self.lost_inodes() {
            if !self.discard_lost_system_file(at)? {
                self.offer_required_repair(
                    fault(at, "the number of links to the inode", 0u64, "must be at least 1"),
                    "Link the inode into lost+found",
                )?;
                lost.push(at);
            }
        }

        let Some(first) = lost.first().copied() else { return Ok(()) };
        let done = self.link_lost_inodes(&lost);
        self.tolerate_no_space(first, done).map(drop)
    }

    /// Finds or creates lost+found in the root directory. If a non-directory has that name, uses lost+found.N instead.
    fn find_or_create_lost_found(&mut self) -> RepairResult<u64> {
        let root = self.superblock.root.addr;
        let directory = self.directory(root)?;
        let mut name = b"lost+found".to_vec();

        for number in 1u64.. {
            let Some(inum) = directory.find(&name) else { break };
            if self.inodes.get(&inum.addr).is_some_and(|summary| summary.kind == InodeType::Directory) {
                return Ok(inum.addr);
            }

            name = format!("lost+found.{number}").into_bytes();
        }

        let at = self.create(0o40_700, DinodeFlags::JDATA, root)?.addr;
        self.link(root, &[(name, at)])?;
        Ok(at)
    }

    fn link_lost_inodes(&mut self, lost: &[u64]) -> RepairResult {
        let lost_found = self.find_or_create_lost_found()?;
        let taken: HashSet<Vec<u8>> =
            self.directory(lost_found)?.entries.into_iter().map(|entry| entry.name).collect();
        let mut names = Vec::new();

        for (at, summary) in
            lost.iter().filter_map(|at| Some((*at, *self.inodes.get(at)?))).collect::<Vec<_>>()
        {
            if summary.is_system {
                self.change_dinode(at, |dinode, _| {
                    dinode.flags &= !DinodeFlags::SYSTEM;
                    dinode.payload_format = if dinode.is_directory() { dinode.payload_format } else { 0 };
                })?;
            }

            let kind = match summary.kind {
                InodeType::Directory => "dir",
                InodeType::File => "file",
                InodeType::Link => "link",
                InodeType::Block => "blkdev",
                InodeType::Character => "chrdev",
                InodeType::Fifo => "fifo",
                InodeType::Socket => "socket",
            };

            let mut name = format!("lost_{kind}_{at}").into_bytes();
            for number in 1..=taken.len() {
                if !taken.contains(&name) {
                    break;
                }
                name = format!("lost_{kind}_{at}.{number}").into_bytes();
            }

            names.push((name, at));
        }

        self.link(lost_found, &names)
    }
}
