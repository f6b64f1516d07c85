//! Submits large reads a few at a time, with a reactor loop iteration between batches.
//!
//! If a read hits the page cache, the reactor thread copies the data itself. Submitting a whole resync or verify window together
//! would keep the thread away from the sockets, so the peer would idle and application requests would stall.

use std::collections::VecDeque;
use std::rc::Rc;

use base::Mono;
use block::{AbortableChannel, Channel, Op, Request};

const LARGE_READ_BYTES: u64 = 64 << 10;
/// The budget of one loop iteration. A batch of this size is still in the CPU cache when its data is sent or compared.
const ITERATION_BUDGET_BYTES: u64 = 512 << 10;

/// The queue of large reads. It is bounded by the state machines' windows and the applications' queues.
#[derive(Default)]
pub(crate) struct BulkReadQueue {
    waiting: VecDeque<(Rc<AbortableChannel>, Request)>,
    /// The last loop iteration that submitted a batch.
    last_submit_at: Option<Mono>,
}

impl BulkReadQueue {
    pub fn submit(&mut self, disk: Rc<AbortableChannel>, request: Request) {
        if request.op == Op::Read && request.len >= LARGE_READ_BYTES {
            return self.waiting.push_back((disk, request));
        }
        disk.submit(request);
    }

    /// Submits the batch for the loop iteration that started at `now`. Returns whether anything was submitted.
    pub fn submit_batch(&mut self, now: Mono) -> bool {
        if self.waiting.is_empty() || self.last_submit_at.replace(now) == Some(now) {
            return false;
        }

        let mut bytes = 0;
        while bytes < ITERATION_BUDGET_BYTES
            && let Some((disk, request)) = self.waiting.pop_front()
        {
            bytes += request.len;
            disk.submit(request);
        }

        true
    }

    pub fn deadline(&self) -> Mono {
        if self.waiting.is_empty() { Mono::NEVER } else { Mono::ZERO }
    }
}

impl Drop for BulkReadQueue {
    /// Abandons the queued reads, because their submitters end with this thread.
    fn drop(&mut self) {
        for (_, request) in self.waiting.drain(..) {
            request.abandon();
        }
    }
}
