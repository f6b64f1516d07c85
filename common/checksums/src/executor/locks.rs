//! Takes and releases a request's lock on its blocks.

use std::ops::Range;

use super::Io;
use crate::locks::LockMode;
use crate::state::Mutation;

pub(crate) struct BlockGuard<'a> {
    io: &'a Io,
    ticket: u64,
    pub blocks: Range<u64>,
    /// The first extent of the store that the range overlaps.
    pub reserved: Option<Range<u64>>,
}

impl Io {
    /// Locks the blocks with checksums that a byte range touches.
    pub async fn lock(&self, offset: u64, len: u64, mode: LockMode) -> BlockGuard<'_> {
        let (guard, is_granted) = {
            let mut state = self.state();
            state.counters.requests += u64::from(self.access.is_foreground());

            let blocks = state.covered(offset, len);
            let (ticket, is_granted) = state.locks.request(&blocks, mode);
            let guard =
                BlockGuard { io: self, ticket, blocks, reserved: state.reserved.overlap(offset, len) };
            (guard, is_granted || state.is_mutated(Mutation::SkipLocks))
        };

        if !is_granted {
            self.wait_for(|state| state.locks.is_granted(guard.ticket, &guard.blocks, mode).then_some(()))
                .await;
        }

        guard
    }
}

impl Drop for BlockGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.io.state();
        if state.locks.release(self.ticket) {
            state.wake();
        }
    }
}
