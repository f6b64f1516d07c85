//! Serializes overlapping requests, so that a block's data and its checksum change atomically for lock holders.

use std::collections::VecDeque;
use std::ops::Range;

use crate::executor::Io;
use crate::format::{BlockSet, PAGE_BLOCKS};
use crate::state::Mutation;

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

pub(crate) struct BlockGuard<'a> {
    io: &'a Io,
    ticket: u64,
    pub blocks: Range<u64>,
    /// The first extent of the store that the range overlaps.
    pub reserved: Option<Range<u64>>,
}

impl BlockLocks {
    /// The blocks of a page that may be changing.
    pub fn exclusive_blocks(&self, page: u64) -> BlockSet {
        let Range { start, end } = page * PAGE_BLOCKS..(page + 1) * PAGE_BLOCKS;
        let exclusive = self.queue.iter().filter(|lock| lock.mode == LockMode::Exclusive);

        exclusive.flat_map(|lock| lock.blocks.start.max(start)..lock.blocks.end.min(end)).collect()
    }

    fn is_granted(&mut self, guard: &BlockGuard<'_>, mode: LockMode) -> bool {
        let conflicts = |lock: &&mut Lock| {
            lock.blocks.start < guard.blocks.end
                && guard.blocks.start < lock.blocks.end
                && (lock.mode, mode) != (LockMode::Shared, LockMode::Shared)
        };
        let Some(earlier) =
            self.queue.iter_mut().take_while(|lock| lock.ticket < guard.ticket).find(conflicts)
        else {
            return true;
        };

        earlier.has_waiter = true;
        false
    }
}

impl Io {
    /// Locks the blocks with checksums that a byte range touches.
    pub async fn lock(&self, offset: u64, len: u64, mode: LockMode) -> BlockGuard<'_> {
        let (guard, is_granted) = {
            let mut state = self.state();
            state.counters.requests += u64::from(self.access.is_foreground());
            state.locks.last_ticket += 1;

            let guard = BlockGuard {
                io: self,
                ticket: state.locks.last_ticket,
                blocks: state.covered(offset, len),
                reserved: state.reserved.overlap(offset, len),
            };

            let is_granted = state.locks.is_granted(&guard, mode) || state.is_mutated(Mutation::SkipLocks);
            state.locks.queue.push_back(Lock {
                ticket: guard.ticket,
                blocks: guard.blocks.clone(),
                mode,
                has_waiter: false,
            });

            (guard, is_granted)
        };

        if !is_granted {
            self.wait_for(|state| state.locks.is_granted(&guard, mode).then_some(())).await;
        }
        guard
    }
}

impl Drop for BlockGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.io.state();
        let index = state.locks.queue.binary_search_by_key(&self.ticket, |lock| lock.ticket);
        if index.ok().and_then(|index| state.locks.queue.remove(index)).is_some_and(|lock| lock.has_waiter) {
            state.wake();
        }
    }
}
