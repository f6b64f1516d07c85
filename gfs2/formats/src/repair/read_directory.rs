//! Reads a directory, even a badly corrupted one, and returns its recoverable entries and its faults.

use std::collections::{BTreeSet, HashSet};

use crate::ondisk::dirents::{self, Dirent, NAME_BYTES_MAX};
use crate::ondisk::pointers;
use crate::ondisk::{
    Dinode, DinodeFlags, FieldFault, HEADER_BYTES, HEIGHT_MAX, InodeType, Inum, Leaf, MetaType,
};
use crate::repair::inode::LoadedInode;
use crate::repair::run::{RepairResult, RepairRun, fault, resembles};

/// The maximum number of hash bits that index a table.
pub const DEPTH_MAX: u16 = 17;
/// The maximum number of faults reported per directory. One repair fixes all of them.
const FAULTS_MAX: usize = 20;

#[derive(Clone, Debug)]
pub struct RecoveredEntry {
    pub name: Vec<u8>,
    pub inum: Inum,
    pub kind: u16,
    /// The block that holds the entry, or 0 for a new entry.
    pub entry_block: u64,
    /// The entry was found outside the record chains, so it may be the remnant of a removed entry.
    pub is_salvaged: bool,
}

pub struct RecoveredDirectory {
    pub dinode: Dinode,
    pub block: Vec<u8>,
    pub entries: Vec<RecoveredEntry>,
    /// The blocks of the hash table and the leaves.
    pub blocks: Vec<u64>,
    /// Each leaf with its hash prefix and the number of bits in that prefix.
    pub leaves: Vec<(u64, u32, u16)>,
    pub faults: Vec<FieldFault>,
    /// Blocks whose entries must be rewritten.
    pub dirty: BTreeSet<u64>,
    /// The directory must be rebuilt.
    pub needs_rebuild: bool,
}

pub fn prefix(hash: u32, bits: u16) -> u32 {
    hash.checked_shr(32 - u32::from(bits)).unwrap_or(0)
}

/// Returns the name in the record at byte `at`, if the name matches the record's hash. With `tries_all`, tries every name length
/// instead of trusting `de_name_len`.
fn hashed_name(block: &[u8], at: usize, tries_all: bool) -> Option<&[u8]> {
    let dirent = Dirent::read(&block[at..]);
    let rest = block.get(at + Dirent::BYTES..).filter(|_| dirent.inum.addr != 0)?;
    let lengths =
        std::iter::once(dirent.name_len.into()).chain(1..=if tries_all { NAME_BYTES_MAX } else { 0 });
    let mut candidates = lengths
        .filter(|length| (1..=NAME_BYTES_MAX).contains(length))
        .filter_map(|length| rest.get(..length));

    candidates.find(|name| dirents::hash(name) == dirent.hash)
}

/// Searches the block from byte `from` for records whose hash matches their name. With `follows_lengths`, trusts plausible record
/// lengths.
fn salvage(block: &[u8], from: usize, suspect: Option<usize>, follows_lengths: bool) -> Vec<(usize, &[u8])> {
    let mut found = Vec::new();
    let mut at = from;
    while at + Dirent::BYTES < block.len() {
        let Some(name) = hashed_name(block, at, suspect == Some(at)) else {
            at += 8;
            continue;
        };

        found.push((at, name));
        let min_len = dirents::needed(name.len());
        let record_len = usize::from(Dirent::read(&block[at..]).record_len);
        at += if follows_lengths
            && record_len.is_multiple_of(8)
            && (min_len..=block.len() - at).contains(&record_len)
        {
            record_len
        } else {
            min_len
        };
    }

    found
}

impl RecoveredDirectory {
    pub fn at(&self) -> u64 {
        self.dinode.inum.addr
    }

    pub fn find(&self, name: &[u8]) -> Option<Inum> {
        self.entries.iter().find(|found| found.name == name).map(|found| found.inum)
    }

    pub fn remove(&mut self, name: &[u8]) {
        self.dirty
            .extend(self.entries.iter().filter(|found| found.name == name).map(|found| found.entry_block));
        self.entries.retain(|found| found.name != name);
    }

    pub fn add(&mut self, name: &[u8], inum: Inum, kind: InodeType) {
        self.entries.push(RecoveredEntry {
            name: name.to_vec(),
            inum,
            kind: kind as u16,
            entry_block: 0,
            is_salvaged: false,
        });
    }

    fn record_fault(&mut self, entry_block: u64, problem: FieldFault) {
        self.dirty.insert(entry_block);
        if self.faults.len() < FAULTS_MAX {
            self.faults.push(problem);
        }
    }

    pub fn mark_for_rebuild(&mut self, problem: FieldFault) {
        self.needs_rebuild = true;
        self.record_fault(self.at(), problem);
    }

    /// Collects the entries of block `entry_block` from byte `start` on, and returns their number. `expected` is the count that the
    /// block claims.
    pub fn collect_entries(
        &mut self,
        entry_block: u64,
        block: &[u8],
        start: usize,
        expected: usize,
    ) -> usize {
        let mut chained = Vec::new();
        let mut next = start;
        let mut suspect = None;

        for entry in dirents::entries(entry_block, block, start) {
            let entry = match entry {
                Ok(entry) => entry,
                Err(problem) => {
                    self.record_fault(entry_block, problem);
                    suspect = Some(next);
                    break;
                }
            };

            next = entry.at + usize::from(entry.dirent.record_len);
            if !entry.is_used() {
                continue;
            }

            let mut name = &entry.name[..entry.name.len().min(NAME_BYTES_MAX)];
            let hash = dirents::hash(name);
            if hash != entry.dirent.hash || name != entry.name {
                self.record_fault(
                    entry_block,
                    fault(
                        entry_block,
                        "de_hash",
                        entry.dirent.hash,
                        format!("must be {hash} (record at byte {})", entry.at),
                    ),
                );
                name = hashed_name(block, entry.at, true).unwrap_or(name);
            }

            chained.push((entry.at, name));
        }

        let mut salvaged = Vec::new();
        if suspect.is_some() || chained.len() < expected {
            salvaged = salvage(block, start, suspect, false);
            salvaged.retain(|(at, _)| chained.iter().all(|(other, _)| at != other));

            if chained.len() + salvaged.len() != expected {
                salvaged = suspect.map_or_else(Vec::new, |at| salvage(block, at, suspect, true));
            } else if let Some((at, _)) = salvaged.first().filter(|_| suspect.is_none()) {
                self.record_fault(
                    entry_block,
                    fault(
                        entry_block,
                        "the offset of an unreachable directory entry",
                        *at as u64,
                        "must be part of the record chain",
                    ),
                );
            }
        }

        let count = chained.len() + salvaged.len();
        let all = chained
            .into_iter()
            .map(|found| (found, false))
            .chain(salvaged.into_iter().map(|found| (found, true)));

        for ((at, name), is_salvaged) in all {
            let dirent = Dirent::read(&block[at..]);
            let sanitized: Vec<u8> =
                name.iter().map(|byte| if [b'/', 0].contains(byte) { b'_' } else { *byte }).collect();
            if sanitized != name {
                self.record_fault(
                    entry_block,
                    fault(entry_block, "the name hash", dirent.hash, "belongs to a name that contains a slash or a NUL byte, which will be replaced with _"),
                );
            }

            self.entries.push(RecoveredEntry {
                name: sanitized,
                inum: dirent.inum,
                kind: dirent.kind,
                entry_block,
                is_salvaged,
            });
        }

        count
    }
}

impl RepairRun<'_> {
    /// Reads the directory at `at`, if there is one, whether or not the reference scan has visited it.
    pub fn peek_directory(&mut self, at: u64) -> RepairResult<Option<RecoveredDirectory>> {
        let formal =
            if self.is_in_data_area(at) { Dinode::read(&self.disk.block(at)?).inum.formal } else { 0 };
        let inode = self.inode_at(at, Some((formal, InodeType::Directory as u16)))?;
        inode
            .filter(|inode| inode.summary.kind == InodeType::Directory)
            .map(|inode| self.read_directory(inode))
            .transpose()
    }

    pub fn read_directory(
        &mut self,
        LoadedInode { dinode, block, .. }: LoadedInode,
    ) -> RepairResult<RecoveredDirectory> {
        let at = dinode.inum.addr;
        let (entries, blocks, leaves, faults) = Default::default();
        let mut directory = RecoveredDirectory {
            dinode,
            block,
            entries,
            blocks,
            leaves,
            faults,
            dirty: BTreeSet::new(),
            needs_rebuild: false,
        };

        if !dinode.has(DinodeFlags::EXHASH) {
            let block = directory.block.clone();
            directory.collect_entries(at, &block, Dinode::BYTES, dinode.entries as usize);
            return Ok(directory);
        }

        let table = self.read_hash_table(&mut directory)?;
        let mut visited = HashSet::new();
        let mut slot = 0;

        for run in table.chunk_by(|a, b| a == b) {
            let mut from = at;
            let mut next = run[0];
            while next != 0 || from == at {
                let Some(header) =
                    self.read_leaf(&mut directory, from, next, (slot, run.len()), &mut visited)?
                else {
                    break;
                };

                from = next;
                next = header.next;
            }

            slot += run.len();
        }

        if directory.needs_rebuild {
            for leaf in self.orphaned_leaves.get(&at).cloned().unwrap_or_default() {
                self.salvage_orphaned_leaf(&mut directory, leaf)?;
            }
        }

        Ok(directory)
    }

    /// Collects the entries of a leaf that no hash table points to.
    pub fn salvage_orphaned_leaf(&mut self, directory: &mut RecoveredDirectory, leaf: u64) -> RepairResult {
        let block = self.disk.block(leaf)?;
        let before = directory.entries.len();
        directory.collect_entries(leaf, &block, Leaf::BYTES, Leaf::read(&block).entries.into());

        for entry in directory.entries[before..].iter_mut() {
            entry.is_salvaged = true;
        }
        Ok(())
    }

    /// The pointers of a hash table. If the table does not match its inode, returns everything that could be a pointer.
    fn read_hash_table(&mut self, directory: &mut RecoveredDirectory) -> RepairResult<Vec<u64>> {
        let at = directory.at();
        let dinode = directory.dinode;
        for problem in dinode.check_structure(at, &directory.block, self.geometry).list() {
            if problem.field.starts_with("di_") {
                directory.mark_for_rebuild(problem);
            }
        }

        let mut table: Vec<u64> = Vec::new();
        if dinode.is_stuffed() || dinode.height > HEIGHT_MAX {
            table.extend(pointers(&directory.block[Dinode::BYTES..]));
        } else {
            let walk = self.list_blocks(&dinode, &directory.block)?;
            let bytes_per_block = self.geometry.bytes_after_header();
            let count = walk.mapped_blocks.len();
            if walk.has_skipped_pointers
                || walk.blocks_before_first_hole() != count
                || count as u64 != dinode.size.div_ceil(bytes_per_block)
            {
                let expected = format!(
                    "must be {}, without holes or invalid pointers",
                    dinode.size.div_ceil(bytes_per_block)
                );
                directory.mark_for_rebuild(fault(
                    at,
                    "the number of hash table blocks",
                    count as u64,
                    expected,
                ));
            }

            directory.blocks.extend(walk.indirect);
            for (_, table_block) in
                walk.mapped_blocks.into_iter().take((8u64 << DEPTH_MAX).div_ceil(bytes_per_block) as usize)
            {
                let block = self.disk.block(table_block)?;
                for problem in MetaType::Table.check(table_block, &block).list().into_iter().take(1) {
                    directory.mark_for_rebuild(problem);
                }

                if resembles(MetaType::Table, &block) {
                    directory.blocks.push(table_block);
                    table.extend(pointers(&block[HEADER_BYTES..]));
                } else if MetaType::Leaf.is(&block) {
                    table.push(table_block);
                }
            }
        }

        if !directory.needs_rebuild {
            table.truncate(1 << dinode.depth);
        }
        Ok(table)
    }

    /// Reads the leaf at `at`. Block `from` points to it, and it covers `count` hash table slots starting at `slot`.
    fn read_leaf(
        &mut self,
        directory: &mut RecoveredDirectory,
        from: u64,
        at: u64,
        (slot, count): (usize, usize),
        visited: &mut HashSet<u64>,
    ) -> RepairResult<Option<Leaf>> {
        let is_new = self.is_in_data_area(at) && visited.insert(at);
        let block = if is_new { self.disk.block(at)? } else { self.disk.zeroed_block() };
        let header = Leaf::read(&block);
        if !resembles(MetaType::Leaf, &block) || self.is_foreign_leaf(&header, directory.at())? {
            let field = if from == directory.at() { "a pointer to a leaf" } else { "lf_next" };
            if !directory.needs_rebuild {
                directory.mark_for_rebuild(fault(
                    from,
                    field,
                    at,
                    "must point to a leaf of this directory that is not referenced elsewhere in it",
                ));
            }

            return Ok(None);
        }

        let depth = directory.dinode.depth.min(DEPTH_MAX);
        let bits = header.depth.min(depth);
        let wanted = 1 << (depth - bits);
        if !directory.needs_rebuild && (header.depth > depth || count != wanted || slot % wanted != 0) {
            directory.mark_for_rebuild(fault(
                at,
                "lf_depth",
                header.depth,
                format!("must match the leaf's {count} hash table slots, starting at slot {slot}"),
            ));
        }

        for problem in header.check(at, &block, u16::MAX, u64::MAX).list() {
            directory.record_fault(at, problem);
        }

        let before = directory.entries.len();
        let first = (slot / wanted) as u32;
        let entry_count = directory.collect_entries(at, &block, Leaf::BYTES, header.entries.into());
        if entry_count != usize::from(header.entries) {
            directory
                .record_fault(at, fault(at, "lf_entries", header.entries, format!("must be {entry_count}")));
        }

        let mut hashes = directory.entries[before..].iter().map(|entry| dirents::hash(&entry.name));
        if let Some(hash) =
            hashes.find(|hash| prefix(*hash, bits) != first).filter(|_| !directory.needs_rebuild)
        {
            directory.mark_for_rebuild(fault(
                at,
                "the name hash",
                hash,
                format!("must start with the leaf's {bits}-bit prefix {first:#x}"),
            ));
        }

        directory.blocks.push(at);
        directory.leaves.push((at, first, bits));
        Ok(Some(header))
    }
}
