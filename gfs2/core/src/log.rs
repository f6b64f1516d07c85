//! Commits and checkpoints: how changes get into the journal, and from there to their places.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use gfs2_journal::{Journal, Transaction, needed};
use gfs2_ondisk::log::{self, LogHeader};

use crate::glock::Glock;
use crate::mount::FileSystem;
use crate::store::{Class, Live};
use crate::view::Time;

/// Blocks of the journal that stay free, so that a header can always follow.
const RESERVE: usize = 8;

/// A block, and what goes there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The block of the file system.
    pub block: u64,
    /// What it is to be.
    pub bytes: Arc<[u8]>,
}

/// What a commit writes: the blocks, then a flush, then the header, then another flush. [`FileSystem::committed`] ends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// In any order.
    pub blocks: Vec<Write>,
    /// Makes them count.
    pub header: Write,
    /// What it frees. Between the header and [`FileSystem::committed`] nobody needs these blocks, and nobody gets them.
    pub freed: Vec<Range<u64>>,
}

/// Why there is a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// There are changes.
    Changes,
    /// The journal has to have room, also where nothing changed.
    Room,
    /// The file system is let go of: the journal says that it is clean, if it is.
    End,
}

/// A commit that is under way.
#[derive(Clone, Debug)]
struct UnderWay {
    number: u64,
    first: u32,
    tail: u32,
    /// The last commit that a replay from that tail does not meet.
    settled: u64,
    revokes: Vec<u64>,
}

/// This node's journal.
#[derive(Debug)]
pub struct Log {
    journal: Journal,
    /// The newest header.
    last: LogHeader,
    /// Where the next block goes.
    head: u32,
    /// Where a replay begins.
    tail: u32,
    /// The last commit that began.
    number: u64,
    /// The last one that is on the medium.
    done: u64,
    /// The last one that is in its places, and that no replay meets.
    settled: u64,
    under_way: Option<UnderWay>,
    /// Of the commits that have blocks which are not in their places: the first block, and how many.
    commits: BTreeMap<u64, (u32, usize)>,
    /// What is on its way to its place, with its commit.
    checkpoint: Vec<(u64, u64)>,
}

impl Log {
    /// Goes on behind `last`, the clean header of a journal.
    pub fn new(journal: Journal, last: LogHeader) -> Self {
        let head = journal.after(last.blkno);
        Log {
            journal,
            last,
            head,
            tail: last.blkno,
            number: 0,
            done: 0,
            settled: 0,
            under_way: None,
            commits: BTreeMap::new(),
            checkpoint: Vec::new(),
        }
    }

    /// The commit that a change is part of which is made now.
    pub fn next(&self) -> u64 {
        self.number + 1
    }

    /// Blocks of the journal.
    pub fn len(&self) -> usize {
        self.journal.blocks.len()
    }

    fn used(&self) -> usize {
        ((self.head + self.journal.len() - self.tail) % self.journal.len().max(1)) as usize
    }

    /// A commit has one block less that is not in its place.
    fn settle(&mut self, commit: u64) {
        if let Some((_, count)) = self.commits.get_mut(&commit) {
            *count -= 1;
            if *count == 0 {
                self.commits.remove(&commit);
            }
        }
    }
}

impl FileSystem {
    /// Blocks that the next commit has so far: metadata, and content.
    pub(crate) fn pending_blocks(&self) -> (usize, usize) {
        let content = self.store.pending_content;
        (self.store.pending.len() - content + self.accounts.unwritten(), content)
    }

    /// Whether the journal has room for a commit of so many blocks.
    pub(crate) fn has_room(&self, metadata: usize, content: usize, revokes: usize) -> bool {
        let needed = needed(self.system.geometry, metadata + 1, content, revokes);
        self.log.used() + needed + RESERVE <= self.log.journal.len() as usize
    }

    /// Whether so much changed that a commit is due without anybody asking for it.
    pub fn wants_commit(&self) -> bool {
        self.store.pending.len() > self.log.journal.len() as usize / 8
    }

    /// Whether a checkpoint is due.
    pub fn wants_checkpoint(&self) -> bool {
        self.log.used() > self.log.journal.len() as usize / 2
    }

    /// Whether something is not in the journal yet.
    pub fn is_changed(&self) -> bool {
        !self.store.pending.is_empty() || !self.store.revokes.is_empty() || self.accounts.unwritten() > 0
    }

    /// The commit that has, or will have, all that was done so far.
    pub fn newest(&self) -> u64 {
        self.log.number + u64::from(self.is_changed())
    }

    /// The last commit that is on the medium.
    pub fn done(&self) -> u64 {
        self.log.done
    }

    /// The last commit of which the journal has nothing to replay, nor of any before it.
    pub fn settled(&self) -> u64 {
        self.log.settled
    }

    /// Whether the journal says that it has nothing to replay.
    pub fn is_clean(&self) -> bool {
        !self.is_changed() && self.log.under_way.is_none() && self.log.last.flags & log::CLEAN != 0
    }

    /// Blocks of the journal that are in use, and all of them.
    pub fn journal_use(&self) -> (usize, usize) {
        (self.log.used(), self.log.len())
    }

    /// Begins a commit of all that changed: what is to be written. None where there is nothing to do, or one is under way.
    pub fn commit(&mut self, now: Time, why: Why) -> Option<Commit> {
        let is_needed = match why {
            Why::Changes => self.is_changed(),
            Why::Room => self.is_changed() || self.log.used() > 1,
            Why::End => true,
        };
        if !is_needed || self.log.under_way.is_some() {
            return None;
        }
        let geometry = self.system.geometry;
        for (at, bytes) in self.accounts.blocks(geometry) {
            self.store.put(Glock::Journal(self.options.jid as u32), at, bytes, Class::Metadata);
        }
        let mut transaction = Transaction::default();
        self.store.pending_content = 0;
        for (at, class) in std::mem::take(&mut self.store.pending) {
            let Some(bytes) = self.store.changed(at) else { continue };
            self.store.committing.insert(at, Arc::clone(&bytes));
            match class {
                Class::Metadata => transaction.metadata.push((at, bytes)),
                Class::Content => transaction.content.push((at, bytes)),
            }
        }
        transaction.revokes = std::mem::take(&mut self.store.revokes).into_iter().collect();
        let log = &mut self.log;
        let first = log.head;
        let blocks = transaction.encode(geometry).into_iter().map(|bytes| {
            let block = log.journal.blocks[log.head as usize];
            log.head = log.journal.after(log.head);
            Write { block, bytes }
        });
        let blocks = blocks.collect();
        let tail = log.commits.values().next().map_or(first, |(first, _)| *first);
        log.number += 1;
        let is_empty = log.head == first;
        let settled =
            log.commits.keys().next().map_or(log.number - u64::from(!is_empty), |oldest| oldest - 1);
        // A header that says "clean" before something live would keep that from its replay.
        let why = if why == Why::End && !(is_empty && log.commits.is_empty()) { Why::Room } else { why };
        let revokes = transaction.revokes;
        log.under_way = Some(UnderWay { number: log.number, first, tail, settled, revokes });
        let mut freed: Vec<Range<u64>> = Vec::new();
        for (at, _) in self.store.held.iter().filter(|(_, number)| **number == log.number) {
            match freed.last_mut().filter(|run| run.end == *at) {
                Some(run) => run.end += 1,
                None => freed.push(*at..at + 1),
            }
        }
        Some(Commit { blocks, header: self.header(now, why, tail), freed })
    }

    fn header(&mut self, now: Time, why: Why, tail: u32) -> Write {
        let local = self.accounts.local();
        let log = &mut self.log;
        let (node, block) = (self.system.nodes[self.options.jid], log.journal.blocks[log.head as usize]);
        let reason = match why {
            Why::Changes => log::NORMAL | log::SYNC,
            Why::Room => log::NORMAL,
            Why::End => log::CLEAN | log::SHUTDOWN,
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
        log.last.seal(&mut bytes);
        Write { block, bytes: bytes.into() }
    }

    /// The commit that is under way is on the medium.
    pub fn committed(&mut self) {
        let Some(UnderWay { number, first, tail, settled, revokes }) = self.log.under_way.take() else {
            return;
        };
        let committing = std::mem::take(&mut self.store.committing);
        if !committing.is_empty() {
            self.log.commits.insert(number, (first, committing.len()));
        }
        for (at, bytes) in committing {
            if let Some(old) = self.store.live.insert(at, Live { bytes, commit: number }) {
                self.log.settle(old.commit);
            }
        }
        for at in revokes {
            if let Some(old) = self.store.live.remove(&at) {
                self.log.settle(old.commit);
            }
        }
        (self.log.tail, self.log.done, self.log.settled) = (tail, number, settled);
        self.release();
    }

    /// Begins to bring all that is committed to its place: what is to be written, with a flush behind it. [`FileSystem::checkpointed`] ends it.
    pub fn checkpoint(&mut self) -> Vec<Write> {
        if !self.log.checkpoint.is_empty() {
            return Vec::new();
        }
        let live = &self.store.live;
        self.log.checkpoint = live.iter().map(|(at, live)| (*at, live.commit)).collect();
        live.iter().map(|(at, live)| Write { block: *at, bytes: Arc::clone(&live.bytes) }).collect()
    }

    /// What the checkpoint wrote is on the medium.
    pub fn checkpointed(&mut self) {
        for (at, commit) in std::mem::take(&mut self.log.checkpoint) {
            if self.store.live.get(&at).is_some_and(|live| live.commit == commit) {
                self.store.live.remove(&at);
                self.log.settle(commit);
            }
        }
        self.release();
    }

    /// Lets others have what was freed by commits that are on the medium, unless an older copy is still on its way to the same place.
    fn release(&mut self) {
        if self.log.checkpoint.is_empty() {
            let done = self.log.done;
            let groups = &mut self.groups;
            self.store.held.retain(|at, number| {
                let stays = *number > done;
                if !stays {
                    groups.release(*at);
                }
                stays
            });
        }
    }
}
