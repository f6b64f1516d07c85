//! Checks directories: their hash tables, their leaves and every entry.

use std::collections::HashSet;

use crate::check::walk::Checker;
use crate::journal::FsReadError;
use crate::ondisk::dirents::{self, ParsedDirent};
use crate::ondisk::pointers;
use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, DinodeFlags, InodeType, Leaf, MetaType};

/// A block of directory entries, and the hash prefix that its entries must share.
struct DirentBlock {
    at: u64,
    /// The leading bits of the hashes, and the number of those bits.
    prefix: (u32, u16),
}

#[derive(Default)]
struct FoundEntries {
    names: HashSet<Vec<u8>>,
    entries: u32,
}

impl Checker<'_> {
    /// Lists the leaves in a hashed directory's table, each with its first slot and its number of slots.
    fn hash_table_leaves(&mut self, at: u64) -> Result<Vec<(u64, u32, u32)>, FsReadError> {
        let table = self.files.read_all(at);
        let table = self.record_corruption(table)?.unwrap_or_default();
        let mut leaves: Vec<(u64, u32, u32)> = Vec::new();

        for (slot, leaf) in (0..).zip(pointers(&table)) {
            match leaves.last_mut() {
                Some((last, _, count)) if *last == leaf => *count += 1,
                _ => leaves.push((leaf, slot, 1)),
            }
        }
        Ok(leaves)
    }

    /// Claims the leaves of a hashed directory, and returns their number.
    pub fn claim_leaves(&mut self, at: u64, dinode: &Dinode) -> Result<u64, FsReadError> {
        if !dinode.has(DinodeFlags::EXHASH) {
            return Ok(0);
        }

        let mut count = 0;
        for (leaf, slot, pointers) in self.hash_table_leaves(at)? {
            let mut next = leaf;
            while next != 0 || next == leaf {
                if !self.claim(at, "a pointer to a leaf", next, BlockState::Used) {
                    break;
                }

                count += 1;
                let block = self.files.block(next)?;
                let head = Leaf::read(&block);
                self.report.add(head.check(next, &block, dinode.depth, self.blocks).list());

                if !MetaType::Leaf.is(&block) {
                    break;
                }

                let wanted = 1u32 << dinode.depth.saturating_sub(head.depth).min(17);
                if next == leaf && (pointers != wanted || slot % wanted != 0) {
                    let expected =
                        format!("must match the leaf's {pointers} hash table slots, starting at slot {slot}");
                    self.report_fault(next, "lf_depth", head.depth.into(), expected);
                }

                next = head.next;
            }
        }

        Ok(count)
    }

    /// Checks the entries of all queued directories. Subdirectories join the queue as they are found.
    pub fn check_directories(&mut self) -> Result<(), FsReadError> {
        while let Some((at, parent)) = self.directories.pop() {
            let block = self.files.block(at)?;
            let dinode = Dinode::read(&block);
            let mut found = FoundEntries::default();

            if dinode.has(DinodeFlags::EXHASH) {
                self.check_hashed_directory(at, parent, &dinode, &mut found)?;
            } else {
                self.check_entries(
                    at,
                    parent,
                    &DirentBlock { at, prefix: (0, 0) },
                    &block,
                    Dinode::BYTES,
                    &mut found,
                )?;
            }

            if found.entries != dinode.entries {
                self.report_fault(
                    at,
                    "di_entries",
                    dinode.entries.into(),
                    format!("must be {}", found.entries),
                );
            }

            for name in [&b"."[..], b".."] {
                if !found.names.contains(name) {
                    let expected = format!("must be 1 for \"{}\"", String::from_utf8_lossy(name));
                    self.report_fault(at, "the directory entry count", 0, expected);
                }
            }
        }
        Ok(())
    }

    fn check_hashed_directory(
        &mut self,
        at: u64,
        parent: u64,
        dinode: &Dinode,
        found: &mut FoundEntries,
    ) -> Result<(), FsReadError> {
        let mut visited_leaves = HashSet::new();
        for (leaf, slot, _) in self.hash_table_leaves(at)? {
            let mut next = leaf;
            while next != 0 && next < self.blocks && visited_leaves.insert(next) {
                let block = self.files.block(next)?;
                if !MetaType::Leaf.is(&block) {
                    break;
                }

                let head = Leaf::read(&block);
                let depth = head.depth.min(dinode.depth);
                let prefix = (slot >> (dinode.depth - depth), depth);
                let before = found.entries;

                self.check_entries(
                    at,
                    parent,
                    &DirentBlock { at: next, prefix },
                    &block,
                    Leaf::BYTES,
                    found,
                )?;

                let leaf_entries = found.entries - before;
                if leaf_entries != u32::from(head.entries) {
                    self.report_fault(
                        next,
                        "lf_entries",
                        head.entries.into(),
                        format!("must be {leaf_entries}"),
                    );
                }

                next = head.next;
            }
        }

        Ok(())
    }

    fn check_entries(
        &mut self,
        directory: u64,
        parent: u64,
        dirent_block: &DirentBlock,
        block: &[u8],
        start: usize,
        found: &mut FoundEntries,
    ) -> Result<(), FsReadError> {
        for entry in dirents::entries(dirent_block.at, block, start) {
            match entry {
                Ok(entry) if entry.is_used() => {
                    found.entries += 1;
                    self.check_entry(directory, parent, dirent_block, &entry)?;

                    if !found.names.insert(entry.name.to_vec()) {
                        let name = String::from_utf8_lossy(entry.name);
                        let expected =
                            format!("belongs to a duplicate directory entry: {}", name.escape_debug());
                        self.report_fault(
                            dirent_block.at,
                            "the name hash",
                            entry.dirent.hash.into(),
                            expected,
                        );
                    }
                }
                Ok(_) => {}
                Err(fault) => {
                    self.report.add([fault]);
                    break;
                }
            }
        }
        Ok(())
    }

    fn check_entry(
        &mut self,
        directory: u64,
        parent: u64,
        dirent_block: &DirentBlock,
        entry: &ParsedDirent<'_>,
    ) -> Result<(), FsReadError> {
        let dirent = entry.dirent;
        let hash = dirents::hash(entry.name);
        let (prefix, bits) = dirent_block.prefix;

        if dirent.hash != hash {
            self.report_fault(dirent_block.at, "de_hash", dirent.hash.into(), format!("must be {hash}"));
        } else if bits > 0 && hash >> (32 - u32::from(bits)) != prefix {
            let expected = format!("must start with the leaf's {bits}-bit prefix {prefix:#x}");
            self.report_fault(dirent_block.at, "de_hash", hash.into(), expected);
        }

        let dot_target = match entry.name {
            b"." => Some(directory),
            b".." => Some(parent),
            _ => None,
        };
        if let Some(expected) = dot_target.filter(|expected| *expected != dirent.inum.addr) {
            let name = String::from_utf8_lossy(entry.name);
            let expected = format!("must be {expected} for {name} in the directory at block {directory}");
            self.report_fault(dirent_block.at, "de_inum.no_addr", dirent.inum.addr, expected);
            return Ok(());
        }

        if entry.name.contains(&b'/') || entry.name.contains(&0) {
            self.report_fault(
                dirent_block.at,
                "the name hash",
                hash.into(),
                "belongs to a name that contains a slash or a NUL byte",
            );
        }

        let kind = InodeType::ALL.into_iter().find(|kind| *kind as u16 == dirent.kind);
        self.visit_entry(dirent_block.at, dirent.inum, kind, directory)?;

        if dot_target.is_none() && self.has_other_parent(directory, dirent.inum.addr, kind) {
            let expected = "must not be a second link to a directory";
            self.report_fault(dirent_block.at, "de_inum.no_addr", dirent.inum.addr, expected);
        }

        if let Some(visited) = self.inodes.get_mut(&dirent.inum.addr) {
            visited.names += 1;
        }
        Ok(())
    }

    /// Whether `at` is a directory that was first found under a parent other than `directory`.
    fn has_other_parent(&self, directory: u64, at: u64, kind: Option<InodeType>) -> bool {
        let is_queued = self.directories.iter().any(|(found, parent)| *found == at && *parent == directory);
        kind == Some(InodeType::Directory) && !is_queued
    }
}
