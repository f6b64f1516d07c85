//! Serializes overlapping requests, so that a block's data and its checksum change atomically for lock holders.

use std::collections::VecDeque;
use std::ops::Range;

use crate::format::{BlockSet, PAGE_BLOCKS};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
}

struct Lock {
    ticket: u64,
    blocks: Range<u64>,
    mode: LockMode,
    has_waiter: bool,
}

/// The held and requested locks, oldest first. The callers' queue depths bound their number.
#[derive(Default)]
pub(crate) struct BlockLocks {
    queue: VecDeque<Lock>,
    last_ticket: u64,
}

impl BlockLocks {
    /// The blocks of a page that may be changing.
    pub fn exclusive_blocks(&self, page: u64) -> BlockSet {
        let Range { start, end } = page * PAGE_BLOCKS..(page + 1) * PAGE_BLOCKS;
        let exclusive = self.queue.iter().filter(|lock| lock.mode == LockMode::Exclusive);

        exclusive.flat_map(|lock| lock.blocks.start.max(start)..lock.blocks.end.min(end)).collect()
    }

    /// Queues a lock. Returns its ticket, and whether it is granted.
    pub fn request(&mut self, blocks: &Range<u64>, mode: LockMode) -> (u64, bool) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let is_granted = self.is_granted(ticket, blocks, mode);
        self.queue.push_back(Lock { ticket, blocks: blocks.clone(), mode, has_waiter: false });

        (ticket, is_granted)
    }

    /// Returns whether another request was waiting for the lock.
    pub fn release(&mut self, ticket: u64) -> bool {
        let index = self.queue.binary_search_by_key(&ticket, |lock| lock.ticket);
        index.ok().and_then(|index| self.queue.remove(index)).is_some_and(|lock| lock.has_waiter)
    }

    pub fn is_granted(&mut self, ticket: u64, blocks: &Range<u64>, mode: LockMode) -> bool {
        let conflicts = |lock: &&mut Lock| {
            lock.blocks.start < blocks.end
                && blocks.start < lock.blocks.end
                && (lock.mode, mode) != (LockMode::Shared, LockMode::Shared)
        };
        let Some(earlier) = self.queue.iter_mut().take_while(|lock| lock.ticket < ticket).find(conflicts)
        else {
            return true;
        };

        earlier.has_waiter = true;
        false
    }
}
