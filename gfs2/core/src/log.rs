//! Commits write changes to the journal. Checkpoints then write them in place.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use gfs2_journal::{JournalLocation, Transaction, needed};
use gfs2_ondisk::log::{self, LogHeader};

use crate::block_cache::{BlockClass, CommittedBlock};
use crate::glock::Glock;
use crate::mount::FileSystem;
use crate::view::Timestamp;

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

/// A commit in flight.
#[derive(Clone, Debug)]
struct InFlightCommit {
    number: u64,
    first: u32,
    tail: u32,
    /// The last commit that a replay from `tail` would not include.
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
    done: u64,
    /// The last commit that has been written in place and that no replay would include.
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
            done: 0,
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
        let content = self.store.pending_data_blocks;
        (self.store.pending.len() - content + self.accounts.unwritten(), content)
    }

    /// Whether the journal has space for a commit of this size.
    pub(crate) fn has_journal_space(&self, metadata: usize, content: usize, revokes: usize) -> bool {
        let needed = needed(self.system.geometry, metadata + 1, content, revokes);
        self.log.used() + needed + RESERVED_BLOCKS <= self.log.journal.len() as usize
    }

    /// Whether enough has changed to start a commit without a request.
    pub fn is_commit_due(&self) -> bool {
        self.store.pending.len() > self.log.journal.len() as usize / 8
    }

    /// Whether a checkpoint is due.
    pub fn is_checkpoint_due(&self) -> bool {
        self.log.used() > self.log.journal.len() as usize / 2
    }

    /// Whether any change has yet to be committed.
    pub fn is_changed(&self) -> bool {
        !self.store.pending.is_empty() || !self.store.revokes.is_empty() || self.accounts.unwritten() > 0
    }

    /// The commit that contains, or will contain, all changes so far.
    pub fn newest(&self) -> u64 {
        self.log.number + u64::from(self.is_changed())
    }

    /// The last commit that is on stable storage.
    pub fn done(&self) -> u64 {
        self.log.done
    }

    /// The last commit up to which the journal has nothing to replay.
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
        for (at, bytes) in self.accounts.blocks(geometry) {
            self.store.insert_dirty(Glock::Journal(self.options.jid as u32), at, bytes, BlockClass::Metadata);
        }
        let mut transaction = Transaction::default();
        self.store.pending_data_blocks = 0;
        for (at, class) in std::mem::take(&mut self.store.pending) {
            let Some(bytes) = self.store.changed(at) else { continue };
            self.store.committing.insert(at, Arc::clone(&bytes));
            match class {
                BlockClass::Metadata => transaction.metadata.push((at, bytes)),
                BlockClass::JournaledData => transaction.data_blocks.push((at, bytes)),
            }
        }
        transaction.revokes = std::mem::take(&mut self.store.revokes).into_iter().collect();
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
        let settled =
            log.commits.keys().next().map_or(log.number - u64::from(!is_empty), |oldest| oldest - 1);
        // A clean header would prevent the replay of blocks that are still live.
        let commit_reason = if commit_reason == CommitReason::Unmount && !(is_empty && log.commits.is_empty())
        {
            CommitReason::FreeSpace
        } else {
            commit_reason
        };
        let revokes = transaction.revokes;
        log.in_flight =
            Some(InFlightCommit { number: log.number, first, tail, checkpointed: settled, revokes });
        let mut freed: Vec<Range<u64>> = Vec::new();
        for (at, _) in self.store.pending_free.iter().filter(|(_, number)| **number == log.number) {
            match freed.last_mut().filter(|run| run.end == *at) {
                Some(run) => run.end += 1,
                None => freed.push(*at..at + 1),
            }
        }
        Some(JournalCommit { blocks, header: self.header(now, commit_reason, tail), freed })
    }

    fn header(&mut self, now: Timestamp, commit_reason: CommitReason, tail: u32) -> BlockWrite {
        let local = self.accounts.local();
        let log = &mut self.log;
        let (node, block) = (self.system.nodes[self.options.jid], log.journal.blocks[log.head as usize]);
        let reason = match commit_reason {
            CommitReason::Changes => log::NORMAL | log::SYNC,
            CommitReason::FreeSpace => log::NORMAL,
            CommitReason::Unmount => log::CLEAN | log::SHUTDOWN,
        };
        log.last = LogHeader {
            sequence: log.last.sequence.wrapping_add(1),
            flags: log::USERSPACE | reason,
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
        let Some(InFlightCommit { number, first, tail, checkpointed: settled, revokes }) =
            self.log.in_flight.take()
        else {
            return;
        };
        let committing = std::mem::take(&mut self.store.committing);
        if !committing.is_empty() {
            self.log.commits.insert(number, (first, committing.len()));
        }
        for (at, bytes) in committing {
            if let Some(old) = self.store.live.insert(at, CommittedBlock { bytes, commit: number }) {
                self.log.mark_block_checkpointed(old.commit);
            }
        }
        for at in revokes {
            if let Some(old) = self.store.live.remove(&at) {
                self.log.mark_block_checkpointed(old.commit);
            }
        }
        (self.log.tail, self.log.done, self.log.checkpointed) = (tail, number, settled);
        self.release();
    }

    /// Starts a checkpoint of all committed blocks and returns the in-place writes. Flush after them, then call
    /// [`FileSystem::checkpointed`].
    pub fn checkpoint(&mut self) -> Vec<BlockWrite> {
        if !self.log.checkpoint.is_empty() {
            return Vec::new();
        }
        let live = &self.store.live;
        self.log.checkpoint = live.iter().map(|(at, live)| (*at, live.commit)).collect();
        live.iter().map(|(at, live)| BlockWrite { block: *at, bytes: Arc::clone(&live.bytes) }).collect()
    }

    /// Records that the checkpoint's writes have reached stable storage.
    pub fn checkpointed(&mut self) {
        for (at, commit) in std::mem::take(&mut self.log.checkpoint) {
            if self.store.live.get(&at).is_some_and(|live| live.commit == commit) {
                self.store.live.remove(&at);
                self.log.mark_block_checkpointed(commit);
            }
        }
        self.release();
    }

    /// Makes blocks freed by durable commits allocatable, unless a checkpoint in flight could still overwrite them with an older
    /// copy.
    fn release(&mut self) {
        if self.log.checkpoint.is_empty() {
            let done = self.log.done;
            let groups = &mut self.groups;
            self.store.pending_free.retain(|at, number| {
                let stays = *number > done;
                if !stays {
                    groups.release(*at);
                }
                stays
            });
        }
    }
}
