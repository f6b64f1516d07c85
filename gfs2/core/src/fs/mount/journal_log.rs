//! Commits write changes to the journal. Checkpoints then write them in place.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use gfs2_formats::journal::{JournalLocation, Transaction, needed};
use gfs2_formats::ondisk::log::{self, LogHeader};

use super::FileSystem;
use crate::fs::block_cache::{BlockClass, CommittedBlock};
use crate::fs::glock::Glock;
use crate::fs::timestamp::Timestamp;

/// The number of journal blocks that stay free, so that a header can always be written.
const RESERVED_BLOCKS: usize = 8;

/// A write of one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockWrite {
    /// The block number in the file system.
    pub block: u64,
    /// The new content.
    pub bytes: Arc<[u8]>,
}

/// The writes of a commit: the blocks, a flush, the header and another flush. Call [`FileSystem::committed`] afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalCommit {
    /// The transaction's blocks, which may be written in any order.
    pub blocks: Vec<BlockWrite>,
    /// The log header that makes the transaction valid.
    pub header: BlockWrite,
    /// The blocks that the commit frees. Between the header write and [`FileSystem::committed`], they are neither in use nor
    /// allocatable.
    pub freed: Vec<Range<u64>>,
}

/// The reason for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitReason {
    /// Changes are pending.
    Changes,
    /// Journal space must be freed, even if nothing has changed.
    FreeSpace,
    /// The file system is being unmounted. The header marks the journal as clean if nothing needs replay.
    Unmount,
}

#[derive(Clone, Debug)]
struct InFlightCommit {
    number: u64,
    first: u32,
    tail: u32,
    /// The last commit that lies before `tail`, and that a replay therefore skips.
    checkpointed: u64,
    revokes: Vec<u64>,
}

/// This node's journal.
#[derive(Debug)]
pub struct JournalLog {
    journal: JournalLocation,
    /// The newest header.
    last: LogHeader,
    /// The position of the next block to write.
    head: u32,
    /// The position at which a replay starts.
    tail: u32,
    /// The last commit that was started.
    number: u64,
    /// The last commit that is on stable storage.
    last_durable: u64,
    /// The last commit that has been written in place and lies before the tail, so that a replay skips it.
    checkpointed: u64,
    in_flight: Option<InFlightCommit>,
    /// For each commit that is not fully checkpointed: its first journal block, and the number of blocks still to write in place.
    commits: BTreeMap<u64, (u32, usize)>,
    /// The blocks of the checkpoint in flight, each with its commit.
    checkpoint: Vec<(u64, u64)>,
}

impl JournalLog {
    /// Continues a journal after its clean header `last`.
    pub fn new(journal: JournalLocation, last: LogHeader) -> Self {
        let head = journal.after(last.blkno);
        JournalLog {
            journal,
            last,
            head,
            tail: last.blkno,
            number: 0,
            last_durable: 0,
            checkpointed: 0,
            in_flight: None,
            commits: BTreeMap::new(),
            checkpoint: Vec::new(),
        }
    }

    /// The commit that will contain a change made now.
    pub fn next(&self) -> u64 {
        self.number + 1
    }

    /// The size of the journal in blocks.
    pub fn len(&self) -> usize {
        self.journal.blocks.len()
    }

    fn used(&self) -> usize {
        ((self.head + self.journal.len() - self.tail) % self.journal.len().max(1)) as usize
    }

    /// Records that one block of `commit` no longer needs to be written in place.
    fn mark_block_checkpointed(&mut self, commit: u64) {
        if let Some((_, count)) = self.commits.get_mut(&commit) {
            *count -= 1;
            if *count == 0 {
                self.commits.remove(&commit);
            }
        }
    }
}

impl FileSystem {
    /// The numbers of metadata blocks and data blocks in the next commit so far.
    pub(crate) fn pending_blocks(&self) -> (usize, usize) {
        let data_blocks = self.cache.pending_data_blocks;
        (self.cache.pending.len() - data_blocks + self.accounting.dirty_block_count(), data_blocks)
    }

    /// Whether the journal has space for a commit of this size.
    pub(crate) fn has_journal_space(&self, metadata: usize, data_blocks: usize, revokes: usize) -> bool {
        let needed = needed(self.system.geometry, metadata + 1, data_blocks, revokes);
        self.log.used() + needed + RESERVED_BLOCKS <= self.log.journal.len() as usize
    }

    /// Whether so many blocks are pending that a commit should start even though no caller has asked for one.
    pub fn is_commit_due(&self) -> bool {
        self.cache.pending.len() > self.log.journal.len() as usize / 8
    }

    /// Whether a checkpoint is due.
    pub fn is_checkpoint_due(&self) -> bool {
        self.log.used() > self.log.journal.len() as usize / 2
    }

    /// Whether any change has yet to be committed.
    pub fn is_changed(&self) -> bool {
        !self.cache.pending.is_empty()
            || !self.cache.revokes.is_empty()
            || self.accounting.dirty_block_count() > 0
    }

    /// The commit that contains, or will contain, all changes so far.
    pub fn newest(&self) -> u64 {
        self.log.number + u64::from(self.is_changed())
    }

    /// The last commit that is on stable storage.
    pub fn done(&self) -> u64 {
        self.log.last_durable
    }

    /// The last commit that has been written in place and no longer needs replay.
    pub fn last_checkpointed(&self) -> u64 {
        self.log.checkpointed
    }

    /// Whether the journal is marked clean and nothing is pending.
    pub fn is_clean(&self) -> bool {
        !self.is_changed() && self.log.in_flight.is_none() && self.log.last.flags & log::CLEAN != 0
    }

    /// The used and total numbers of journal blocks.
    pub fn journal_usage(&self) -> (usize, usize) {
        (self.log.used(), self.log.len())
    }

    /// Starts a commit of all changes and returns its writes. Returns `None` if there is nothing to do or a commit is in flight.
    pub fn commit(&mut self, now: Timestamp, commit_reason: CommitReason) -> Option<JournalCommit> {
        let is_needed = match commit_reason {
            CommitReason::Changes => self.is_changed(),
            CommitReason::FreeSpace => self.is_changed() || self.log.used() > 1,
            CommitReason::Unmount => true,
        };
        if !is_needed || self.log.in_flight.is_some() {
            return None;
        }

        let geometry = self.system.geometry;
        for (at, bytes) in self.accounting.take_dirty_blocks(geometry) {
            self.cache.insert_dirty(Glock::Journal(self.options.jid as u32), at, bytes, BlockClass::Metadata);
        }

        let mut transaction = Transaction::default();
        self.cache.pending_data_blocks = 0;

        for (at, class) in std::mem::take(&mut self.cache.pending) {
            let Some(bytes) = self.cache.changed(at) else { continue };
            self.cache.committing.insert(at, Arc::clone(&bytes));

            match class {
                BlockClass::Metadata => transaction.metadata.push((at, bytes)),
                BlockClass::JournaledData => transaction.data_blocks.push((at, bytes)),
            }
        }

        transaction.revokes = std::mem::take(&mut self.cache.revokes).into_iter().collect();
        let log = &mut self.log;
        let first = log.head;

        let blocks = transaction.encode(geometry).into_iter().map(|bytes| {
            let block = log.journal.blocks[log.head as usize];
            log.head = log.journal.after(log.head);
            BlockWrite { block, bytes }
        });

        let blocks = blocks.collect();
        let tail = log.commits.values().next().map_or(first, |(first, _)| *first);
        log.number += 1;

        let is_empty = log.head == first;
        let checkpointed =
            log.commits.keys().next().map_or(log.number - u64::from(!is_empty), |oldest| oldest - 1);

        // Do not mark the journal as clean while it holds blocks that have not been written in place, because a clean header prevents
        // their replay.
        let commit_reason = if commit_reason == CommitReason::Unmount && !(is_empty && log.commits.is_empty())
        {
            CommitReason::FreeSpace
        } else {
            commit_reason
        };

        let revokes = transaction.revokes;
        log.in_flight = Some(InFlightCommit { number: log.number, first, tail, checkpointed, revokes });

        let mut freed: Vec<Range<u64>> = Vec::new();
        for (at, _) in self.cache.pending_free.iter().filter(|(_, number)| **number == log.number) {
            match freed.last_mut().filter(|run| run.end == *at) {
                Some(run) => run.end += 1,
                None => freed.push(*at..at + 1),
            }
        }

        Some(JournalCommit { blocks, header: self.next_header(now, commit_reason, tail), freed })
    }

    fn next_header(&mut self, now: Timestamp, commit_reason: CommitReason, tail: u32) -> BlockWrite {
        let local = self.accounting.local();
        let log = &mut self.log;
        let node = self.system.nodes[self.options.jid];
        let block = log.journal.blocks[log.head as usize];

        let reason_flags = match commit_reason {
            CommitReason::Changes => log::NORMAL | log::SYNC,
            CommitReason::FreeSpace => log::NORMAL,
            CommitReason::Unmount => log::CLEAN | log::SHUTDOWN,
        };

        log.last = LogHeader {
            sequence: log.last.sequence.wrapping_add(1),
            flags: log::USERSPACE | reason_flags,
            tail,
            blkno: log.head,
            seconds: now.0,
            nanoseconds: now.1,
            addr: block,
            journal: log.journal.addr,
            statfs: node.statfs_change.addr,
            quota: node.quota_change.addr,
            local_total: local.total,
            local_free: local.free,
            local_dinodes: local.dinodes,
            ..LogHeader::default()
        };

        log.head = log.journal.after(log.head);
        let mut bytes = vec![0; self.system.geometry.block_bytes];
        log.last.write_with_checksums(&mut bytes);

        BlockWrite { block, bytes: bytes.into() }
    }

    /// Records that the commit in flight has reached stable storage.
    pub fn committed(&mut self) {
        let Some(InFlightCommit { number, first, tail, checkpointed, revokes }) = self.log.in_flight.take()
        else {
            return;
        };

        let committing = std::mem::take(&mut self.cache.committing);
        if !committing.is_empty() {
            self.log.commits.insert(number, (first, committing.len()));
        }

        for (at, bytes) in committing {
            if let Some(old) = self.cache.live.insert(at, CommittedBlock { bytes, commit: number }) {
                self.log.mark_block_checkpointed(old.commit);
            }
        }

        for at in revokes {
            if let Some(old) = self.cache.live.remove(&at) {
                self.log.mark_block_checkpointed(old.commit);
            }
        }

        self.log.tail = tail;
        self.log.last_durable = number;
        self.log.checkpointed = checkpointed;
        self.release_freed_blocks();
    }

    /// Starts a checkpoint of all committed blocks and returns the in-place writes. Flush after them, then call
    /// [`FileSystem::checkpointed`].
    pub fn checkpoint(&mut self) -> Vec<BlockWrite> {
        if !self.log.checkpoint.is_empty() {
            return Vec::new();
        }

        let live = &self.cache.live;
        self.log.checkpoint = live.iter().map(|(at, live)| (*at, live.commit)).collect();
        live.iter().map(|(at, live)| BlockWrite { block: *at, bytes: Arc::clone(&live.bytes) }).collect()
    }

    /// Records that the checkpoint's writes have reached stable storage.
    pub fn checkpointed(&mut self) {
        for (at, commit) in std::mem::take(&mut self.log.checkpoint) {
            if self.cache.live.get(&at).is_some_and(|live| live.commit == commit) {
                self.cache.live.remove(&at);
                self.log.mark_block_checkpointed(commit);
            }
        }
        self.release_freed_blocks();
    }

    /// Makes the blocks that durable commits have freed available for allocation. Does nothing while a checkpoint is in flight,
    /// because the checkpoint could still overwrite them with an older copy.
    fn release_freed_blocks(&mut self) {
        if self.log.checkpoint.is_empty() {
            let done = self.log.last_durable;
            let groups = &mut self.groups;
            self.cache.pending_free.retain(|at, number| {
                let is_pending = *number > done;
                if !is_pending {
                    groups.remove_pending_free(*at);
                }
                is_pending
            });
        }
    }
}
