//! Replays the journals before anything is checked, and rewrites corrupt journals at the end.

use crate::journal::{FsReadError, JournalLocation, PerNodeFiles, SYSTEM_BYTES_MAX, SystemFiles};
use crate::ondisk::log::{self, LogHeader};
use crate::ondisk::{Dinode, FieldFault, InodeType, Inum, StatfsChange};
use crate::repair::RepairPass;
use crate::repair::inode::NUMBER_MAX;
use crate::repair::pointer_tree::TreeWalk;
use crate::repair::read_directory::RecoveredDirectory;
use crate::repair::run::{RepairResult, RepairRun, fault};
use crate::repair::system_files::JOURNALS_MAX;

const MIB: u64 = 1 << 20;
const BYTES_MIN: u64 = 8 * MIB;

/// Returns corruption as an inner error, so that only I/O errors end the run.
fn split_corruption<T>(at: u64, result: Result<T, FsReadError>) -> RepairResult<Result<T, FieldFault>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(FsReadError::Io(error)) => Err(error.into()),
        Err(FsReadError::Corrupt(problem)) => Ok(Err(problem)),
        Err(other) => Ok(Err(fault(at, "the directory entry count", 0u64, other.to_string()))),
    }
}

impl RepairRun<'_> {
    fn peek_master_subdirectory(&mut self, name: &[u8]) -> RepairResult<Option<RecoveredDirectory>> {
        let master = self.peek_directory(self.superblock.master.addr)?;
        master.and_then(|master| master.find(name)).map_or(Ok(None), |inum| self.peek_directory(inum.addr))
    }

    /// The journals in `jindex`, each with its ID and its inode's block.
    pub fn peek_journals(&mut self) -> RepairResult<Vec<(usize, u64)>> {
        let entries =
            self.peek_master_subdirectory(b"jindex")?.map_or_else(Vec::new, |jindex| jindex.entries);
        let number = |name: &[u8]| {
            str::from_utf8(name).ok()?.strip_prefix("journal")?.parse().ok().filter(|jid| *jid < JOURNALS_MAX)
        };
        let mut journals: Vec<_> =
            entries.iter().filter_map(|entry| Some((number(&entry.name)?, entry.inum.addr))).collect();

        journals.sort_unstable();
        Ok(journals)
    }

    /// Returns the location of the journal whose blocks `walk` lists, or `None` if those blocks have holes or an invalid total size.
    fn valid_journal_location(&self, addr: u64, walk: &TreeWalk) -> Option<JournalLocation> {
        let bytes = walk.mapped_blocks.len() as u64 * self.geometry.bytes();
        let is_whole = walk.blocks_before_first_hole() == walk.mapped_blocks.len()
            && (BYTES_MIN..=SYSTEM_BYTES_MAX).contains(&bytes);
        is_whole
            .then(|| JournalLocation { addr, blocks: walk.mapped_blocks.iter().map(|(_, at)| *at).collect() })
    }

    /// The system information that a replay needs. If a statfs file is corrupt, the replay skips the totals, which are recomputed
    /// later.
    fn system_info_for_replay(&mut self, jid: usize) -> RepairResult<SystemFiles> {
        let master = self.peek_directory(self.superblock.master.addr)?;
        let statfs = master.and_then(|master| master.find(b"statfs")).unwrap_or_default();
        let per_node = self.peek_master_subdirectory(b"per_node")?;
        let changes = per_node
            .and_then(|per_node| per_node.find(format!("statfs_change{jid}").as_bytes()))
            .unwrap_or_default();

        let mut count = jid + 1;
        for inum in [statfs, changes] {
            let is_valid = self.inode_at(inum.addr, None)?.is_some_and(|inode| {
                let dinode = Dinode::read(&inode.block);
                dinode.check_structure(inum.addr, &inode.block, self.geometry).first().is_ok()
                    && (dinode.inum, dinode.size, dinode.height) == (inum, StatfsChange::BYTES as u64, 0)
            });
            count = if is_valid { count } else { 0 };
        }

        let none = Inum::default();
        Ok(SystemFiles {
            superblock: self.superblock,
            geometry: self.geometry,
            blocks: self.blocks,
            journals: Vec::new(),
            nodes: vec![PerNodeFiles { inum_range: none, statfs_change: changes, quota_change: none }; count],
            inum: none,
            statfs,
            rindex: none,
            quota: none,
            groups: Vec::new(),
        })
    }

    pub fn replay(&mut self) -> RepairResult {
        let journals = self.peek_journals()?;
        for (number, (jid, at)) in journals.iter().copied().enumerate() {
            self.progress(RepairPass::Replay, number, journals.len());
            let Some(inode) = self.inode_at(at, None)?.filter(|inode| inode.summary.kind == InodeType::File)
            else {
                continue;
            };

            let walk = self.list_blocks(&inode.dinode, &inode.block)?;

            // A journal that cannot be replayed is reported later, when it can be rewritten.
            let Some(journal) = self.valid_journal_location(at, &walk) else { continue };
            let Ok(head) = split_corruption(at, journal.head(&mut self.disk, self.geometry))? else {
                continue;
            };

            if head.flags & log::CLEAN == 0 {
                let expected = format!(
                    "must have the clean flag (1) set: journal {jid} has transactions that may not have been written in place"
                );
                self.offer_required_repair(
                    fault(journal.blocks[head.blkno as usize], "lh_flags", head.flags, expected),
                    "Replay the journal",
                )?;

                let system = self.system_info_for_replay(jid)?;
                let result = crate::journal::replay(&mut self.disk, &system, &journal, jid, self.options.now);
                if let Err(problem) = split_corruption(at, result)? {
                    self.offer_risky_repair(problem, "Continue without the journal's contents")?;
                }
            }
        }

        Ok(())
    }

    /// Repairs a journal and returns its size. `peer_size` is the size of another journal.
    pub fn repair_journal(&mut self, at: u64, jid: usize, peer_size: Option<u64>) -> RepairResult<u64> {
        let block = self.disk.block(at)?;
        let dinode = Dinode::read(&block);
        let bytes = self.geometry.bytes();
        let walk = self.list_blocks(&dinode, &block)?;
        let valid_journal = self.valid_journal_location(at, &walk);

        let is_possible = |size: &u64| {
            (BYTES_MIN..=SYSTEM_BYTES_MAX).contains(size)
                && size.is_multiple_of(bytes)
                && *size < self.blocks * bytes / 2
        };

        // mkfs sizes the first group to fit a journal, so that group's size indicates the journal size.
        let first = self.map.groups.first().map_or(1, |group| u64::from(group.index.data) * bytes);
        let default_size = peer_size.unwrap_or((1 << first.ilog2()).clamp(BYTES_MIN, 128 * MIB));
        let size = match &valid_journal {
            Some(journal) if dinode.size == u64::from(journal.len()) * bytes => dinode.size,
            _ => [dinode.size, walk.mapped_end.saturating_mul(bytes)]
                .into_iter()
                .find(is_possible)
                .unwrap_or(default_size),
        };

        let checked = valid_journal
            .map(|journal| crate::check::check_journal_headers(&mut self.disk, self.geometry, &journal, jid));
        let (head, mut faults) = match checked.map(|checked| split_corruption(at, checked)).transpose()? {
            Some(Ok((head, faults))) => (Some(head), faults),
            Some(Err(problem)) => (None, vec![problem]),
            None => (None, Vec::new()),
        };

        let count = walk.mapped_blocks.len() as u64;
        if dinode.size != size || count * bytes != size || walk.blocks_before_first_hole() as u64 != count {
            let expected =
                format!("must be {size} for journal {jid}, without holes; the journal has {count} blocks");
            faults.insert(0, fault(at, "di_size", dinode.size, expected));
        }

        let Some(problem) = faults.into_iter().next() else { return Ok(size) };
        match head.is_some_and(|head| head.flags & log::CLEAN != 0) {
            true => self.offer_required_repair(problem, "Rewrite the journal")?,
            false => self.offer_risky_repair(
                problem,
                "Rewrite the journal, discarding any transactions that were not replayed",
            )?,
        }

        // Make every new header newer than all old ones, so that a partly rewritten journal is clean too.
        let mut newest = 0;
        for (_, block_addr) in walk.mapped_blocks.iter().filter(|_| head.is_none()) {
            let old = self.disk.block(*block_addr)?;
            let sequence =
                crate::ondisk::MetaType::LogHeader.is(&old).then(|| LogHeader::read(&old).sequence);
            newest = sequence
                .filter(|sequence| *sequence < NUMBER_MAX)
                .map_or(newest, |sequence| sequence.max(newest));
        }

        let sequence = head.map_or(newest, |head| head.sequence) % NUMBER_MAX + 1;
        let flags = log::CLEAN | log::USERSPACE;
        let seconds = self.options.now.0;
        self.rebuild_system_file(at, size, &|position, addr, block| {
            let blkno = position as u32;
            let sequence = sequence + position;
            LogHeader {
                sequence,
                flags,
                tail: blkno,
                blkno,
                seconds,
                addr,
                journal: at,
                ..LogHeader::default()
            }
            .write_with_checksums(block);
        })?;
        Ok(size)
    }
}
