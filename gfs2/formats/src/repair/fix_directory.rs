//! Repairs directories: decides which entries are kept, and corrects them.

use std::collections::HashMap;

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{InodeType, Inum, dirents};
use crate::repair::read_directory::{RecoveredDirectory, RecoveredEntry};
use crate::repair::run::{RepairResult, RepairRun, fault};
use crate::repair::{RepairError, RepairPass};

fn quote_name(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}

impl RepairRun<'_> {
    pub fn inum(&self, addr: u64) -> Inum {
        Inum { formal: self.inodes.get(&addr).map_or(0, |summary| summary.formal), addr }
    }

    /// Rereads a directory that the reference scan found.
    pub fn directory(&mut self, at: u64) -> RepairResult<RecoveredDirectory> {
        let summary = self.inodes.get(&at).copied();
        let summary = summary.ok_or_else(|| {
            RepairError::Unrepairable(fault(at, "mh_type", 0u64, "must be the type of a directory inode"))
        })?;
        let inode = self.inode(at, summary)?;

        self.read_directory(inode)
    }

    fn directories(&self) -> Vec<u64> {
        self.inodes
            .iter()
            .filter(|(_, summary)| summary.kind == InodeType::Directory)
            .map(|(at, _)| *at)
            .collect()
    }

    /// If a block with several claims belongs to an intact directory, makes that directory its owner.
    pub fn claim_directory_blocks(&mut self) -> RepairResult {
        if self.duplicates.0.is_empty() {
            return Ok(());
        }

        for at in self.directories() {
            let directory = self.directory(at)?;
            for block in directory.blocks.iter().filter(|_| !directory.needs_rebuild) {
                if self.duplicates.0.contains(block) && !self.directory_owners.contains_key(block) {
                    self.directory_owners.insert(*block, at);
                    self.map.mark_in_use(*block, BlockState::Used);
                }
            }
        }

        Ok(())
    }

    pub fn repair_directories(&mut self) -> RepairResult {
        let all = self.directories();
        for (number, at) in all.iter().enumerate() {
            self.progress(RepairPass::Directories, number, all.len());
            let done = self.repair_directory(*at);
            self.tolerate_no_space(*at, done)?;
        }
        Ok(())
    }

    fn repair_directory(&mut self, at: u64) -> RepairResult {
        let mut directory = self.directory(at)?;
        let before = self.outcome;

        for block in directory.blocks.clone() {
            if self.owns_block(at, block) {
                self.map.mark_in_use(block, BlockState::Used);
            } else if !directory.needs_rebuild {
                directory.mark_for_rebuild(fault(
                    at,
                    "a pointer",
                    block,
                    "must not point to a block that has another owner",
                ));
            }
        }

        for problem in std::mem::take(&mut directory.faults) {
            match directory.needs_rebuild {
                true => {
                    self.offer_risky_repair(problem, "Rebuild the directory from the recoverable entries")?;
                }
                false => self.offer_required_repair(problem, "Rewrite the block's directory entries")?,
            }
        }

        let mut seen_names: HashMap<Vec<u8>, Inum> = HashMap::new();
        let mut entries = std::mem::take(&mut directory.entries);
        entries.sort_by_key(|entry| entry.is_salvaged);

        for mut entry in entries {
            let original = (entry.inum, entry.kind);
            let is_kept = match seen_names.get(&entry.name) {
                Some(first) if *first == entry.inum && entry.is_salvaged => false,
                Some(_) => {
                    let expected =
                        format!("belongs to a duplicate directory entry: {}", quote_name(&entry.name));
                    self.offer_risky_repair(
                        fault(entry.entry_block, "de_inum.no_addr", entry.inum.addr, expected),
                        "Remove the entry",
                    )?;
                    false
                }
                None => self.repair_dirent(at, &mut entry)?,
            };

            if !is_kept || original != (entry.inum, entry.kind) {
                directory.dirty.insert(entry.entry_block);
            }

            if is_kept {
                seen_names.insert(entry.name.clone(), entry.inum);
                directory.entries.push(entry);
            }
        }

        for dot_name in [&b"."[..], b".."].into_iter().filter(|dot_name| !seen_names.contains_key(*dot_name))
        {
            self.offer_required_repair(
                fault(
                    at,
                    "the directory entry count",
                    0u64,
                    format!("must be 1 for {}", quote_name(dot_name)),
                ),
                "Add the entry",
            )?;
            directory.add(
                dot_name,
                self.dot_entry_target(at, dot_name).unwrap_or(self.inum(at)),
                InodeType::Directory,
            );
        }

        let entry_count = directory.entries.len() as u64;
        let blocks = self.overhead_blocks(at) + directory.blocks.len() as u64;

        if self.outcome == before {
            for (field, found, expected) in [
                ("di_entries", directory.dinode.entries.into(), entry_count),
                ("di_blocks", directory.dinode.blocks, blocks),
            ] {
                if found != expected {
                    self.offer_required_repair(
                        fault(at, field, found, format!("must be {expected}")),
                        "Correct the value",
                    )?;
                }
            }
        }

        if self.outcome != before { self.write_directory(directory) } else { Ok(()) }
    }

    /// Returns the correct target of `.` or `..`. Returns `None` for `..` in a lost directory, whose parent is not known yet.
    fn dot_entry_target(&self, at: u64, name: &[u8]) -> Option<Inum> {
        let parent =
            if name == b"." || self.is_master_or_root(at) { at } else { self.inodes.get(&at)?.parent.0 };
        (parent != 0).then(|| self.inum(parent))
    }

    /// Corrects a directory entry. Returns whether it is kept.
    fn repair_dirent(&mut self, directory: u64, entry: &mut RecoveredEntry) -> RepairResult<bool> {
        let entry_block = entry.entry_block;
        let at = entry.inum.addr;
        let text = quote_name(&entry.name);

        let (inum, kind) = if entry.name == b"." || entry.name == b".." {
            (self.dot_entry_target(directory, &entry.name).unwrap_or(entry.inum), InodeType::Directory)
        } else {
            let summary = self.inodes.get(&at).copied();
            let reason = match summary {
                None => Some("must point to an inode"),
                Some(summary) if summary.kind == InodeType::Directory => {
                    let is_parent_link =
                        summary.parent == (directory, dirents::hash(&entry.name)) && summary.kept_links == 0;
                    (!is_parent_link)
                        .then_some("must not point to a directory that has another link or is an ancestor")
                }
                Some(summary) if summary.formal == entry.inum.formal && !entry.is_salvaged => None,
                Some(summary) => {
                    let is_missing_link = summary.trusted_links < summary.links
                        && (!entry.is_salvaged || summary.formal == entry.inum.formal);
                    (!is_missing_link)
                        .then_some("must point to an inode that has this formal number and lacks a link")
                }
            };

            let Some(summary) = summary.filter(|_| reason.is_none()) else {
                let expected =
                    format!("{} ({text} in the directory at block {directory})", reason.unwrap_or_default());
                return self
                    .offer_risky_repair(
                        fault(entry_block, "de_inum.no_addr", at, expected),
                        "Remove the entry",
                    )
                    .map(|()| false);
            };

            self.update_inode_summary(at, |summary| {
                summary.kept_links = summary.kept_links.saturating_add(1);
            });

            (self.inum(at), summary.kind)
        };

        for (field, found, expected) in [
            ("de_inum.no_addr", at, inum.addr),
            (
                "de_inum.no_formal_ino",
                if at == inum.addr { entry.inum.formal } else { inum.formal },
                inum.formal,
            ),
            ("de_type", entry.kind.into(), kind as u64),
        ] {
            if found != expected {
                let expected = format!("must be {expected} for {text} in the directory at block {directory}");
                self.offer_required_repair(fault(entry_block, field, found, expected), "Correct the value")?;
            }
        }

        entry.inum = inum;
        entry.kind = kind as u16;
        Ok(true)
    }

    /// Adds entries to a directory that has already been repaired.
    pub fn link(&mut self, at: u64, new: &[(Vec<u8>, u64)]) -> RepairResult {
        let mut directory = self.directory(at)?;
        for (name, inode) in new {
            directory.add(
                name,
                self.inum(*inode),
                self.inodes.get(inode).map_or(InodeType::File, |summary| summary.kind),
            );
        }

        self.write_directory(directory)?;
        for (name, inode) in new {
            self.update_inode_summary(*inode, |summary| {
                summary.kept_links += 1;
                summary.parent = (at, dirents::hash(name));
            });
            if self.inodes.get(inode).is_some_and(|summary| summary.kind == InodeType::Directory) {
                let mut child = self.directory(*inode)?;
                let parent = self.inum(at);
                if child.find(b"..") != Some(parent) {
                    child.remove(b"..");
                    child.add(b"..", parent, InodeType::Directory);
                    self.write_directory(child)?;
                }
            }
        }

        Ok(())
    }

    /// Removes an entry from a directory that has already been repaired.
    pub fn unlink(&mut self, at: u64, name: &[u8]) -> RepairResult {
        let mut directory = self.directory(at)?;
        let Some(inum) = directory.find(name) else { return Ok(()) };
        directory.remove(name);
        self.write_directory(directory)?;

        self.update_inode_summary(inum.addr, |summary| {
            summary.kept_links = summary.kept_links.saturating_sub(1);
            summary.parent = (0, 0);
        });
        Ok(())
    }
}
