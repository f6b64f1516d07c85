//! Zeroes free data blocks in advance, on the thread that has used some of them up.

use std::ops::Range;

use block::{IoError, Op, Request};

use super::{ChannelState, IoPurpose};

impl ChannelState {
    /// Zeroes more blocks if few are left. The request `split` waits for that, so that the volume's gate covers it.
    pub fn refill_zeroed_blocks(&self, split: usize) {
        let chunk = self.pool.chunk_bytes;
        let blocks = self.pool.write().begin_zeroing(chunk);

        for Range { start, end } in blocks.iter() {
            let zeroes = Request::new(Op::WriteZeroes { unmap: false }, start * chunk, (end - start) * chunk);

            self.add_pending_op(split);
            self.send(&self.data, IoPurpose::Refill { split, start, end }, zeroes);
        }
    }

    /// A failure does not concern the request that has waited.
    pub fn on_refill_completion(&self, split: usize, blocks: Range<u64>, result: Result<(), IoError>) {
        self.pool.write().zeroed.end_refill(blocks, result);
        self.pool.notify_all_waiters();
        self.part_done(split, Ok(()));
    }
}
