//! The asynchronous commit on a channel's thread.
//!
//! ```text
//!   flush data ─▶ write new metadata blocks ─▶ flush ─▶ write the first block (FUA) ─▶ drain I/O to freed blocks ─▶ discard them
//! ```

use std::cell::RefCell;
use std::collections::VecDeque;

use block::{Buf, Bufs, IoError, IoErrorKind, Op, Request};

use crate::channel::Inner;
use crate::layout::BLOCK_BYTES;
use crate::pool::Pool;
use crate::state::{CommitWrites, WaitReason};

/// The maximum number of blocks in one request.
const RUN_MAX: usize = 256;
/// The maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 32;

/// The state machine of one thread's commit.
#[derive(Default)]
pub(crate) struct Committer(RefCell<Option<CommitJob>>);

struct CommitJob {
    commit: CommitWrites,
    step: CommitStep,
    /// The requests of this step that have not been submitted yet.
    queue: VecDeque<Request>,
    open: usize,
    result: Result<(), IoError>,
    /// The user request that is waiting for the commit.
    split: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitStep {
    Data,
    Blocks,
    Metadata,
    WriteSuperblock,
    Drain,
    Discards,
    /// The commit failed, so set `needs_check` in the superblock.
    SetNeedsCheck,
    Finished,
}

impl Committer {
    /// Starts a commit, or returns false if there is nothing to commit. The request `split` completes with the commit.
    pub fn start(&self, inner: &Inner, split: usize) -> Result<bool, WaitReason> {
        let Some(commit) = inner.pool.write().begin_commit()? else { return Ok(false) };
        *self.0.borrow_mut() = Some(CommitJob {
            commit,
            step: CommitStep::Data,
            queue: VecDeque::new(),
            open: 1,
            result: Ok(()),
            split,
        });
        inner.send_commit(&inner.data, Request::flush());
        Ok(true)
    }

    /// Handles the completion of one of the commit's requests.
    pub fn on_completion(&self, inner: &Inner, result: Result<(), IoError>) {
        let mut slot = self.0.borrow_mut();
        let Some(work) = &mut *slot else { return };
        work.open -= 1;
        // Ignore failures of discards, which leave the data as it is, and of the `needs_check` write.
        if work.step != CommitStep::Discards && work.step != CommitStep::SetNeedsCheck {
            work.result = work.result.and(result);
        }
        let is_step_done = work.open == 0;
        drop(slot);
        if is_step_done {
            self.next(inner);
        }
    }

    /// Rechecks whether the requests that the commit is draining have finished.
    pub fn check_drained(&self, inner: &Inner) {
        if self.0.borrow().as_ref().is_some_and(|work| work.step == CommitStep::Drain) {
            self.next(inner);
        }
    }

    fn next(&self, inner: &Inner) {
        loop {
            let mut slot = self.0.borrow_mut();
            let Some(work) = &mut *slot else { return };
            if work.step == CommitStep::Drain && !work.commit.freed.is_empty() {
                // Register first, so that a request that finishes after the check causes a wakeup.
                inner.listen();
                if !inner.pool.is_phase_drained(work.commit.old_phase) {
                    return;
                }
            }
            if work.queue.is_empty() || work.result.is_err() {
                work.step = work.after();
                work.queue = work.requests(&inner.pool).into();
            }
            let requests: Vec<Request> = work.queue.drain(..work.queue.len().min(IN_FLIGHT_MAX)).collect();
            let (step, open) = (work.step, requests.len());
            work.open = open;
            drop(slot);
            if step == CommitStep::Finished {
                break;
            }
            let to = if step == CommitStep::Discards { &inner.data } else { &inner.metadata };
            requests.into_iter().for_each(|request| inner.send_commit(to, request));
            if open > 0 {
                return;
            }
        }
        let Some(work) = self.0.take() else { return };
        inner.pool.write().end_commit(work.result);
        inner.pool.notify_all_waiters();
        inner.part_done(work.split, work.result);
    }

    /// Fails the commit in progress, because its thread is exiting.
    pub fn abort_on_thread_exit(&self, pool: &Pool) {
        if self.0.take().is_some() {
            pool.write().end_commit(Err(IoErrorKind::Gone.into()));
        }
    }
}

impl CommitJob {
    fn after(&self) -> CommitStep {
        match self.step {
            CommitStep::Discards | CommitStep::SetNeedsCheck | CommitStep::Finished => CommitStep::Finished,
            _ if self.result.is_err() => CommitStep::SetNeedsCheck,
            CommitStep::Data => CommitStep::Blocks,
            CommitStep::Blocks => CommitStep::Metadata,
            CommitStep::Metadata => CommitStep::WriteSuperblock,
            CommitStep::WriteSuperblock => CommitStep::Drain,
            CommitStep::Drain => CommitStep::Discards,
        }
    }

    fn requests(&self, pool: &Pool) -> Vec<Request> {
        let first = |bytes: &[u8]| vec![Request::write(0, Bufs::from_iter([Buf::copy_of(bytes)]), true)];
        match self.step {
            CommitStep::Data | CommitStep::Drain | CommitStep::Finished => Vec::new(),
            CommitStep::Blocks => self.writes(),
            CommitStep::Metadata => vec![Request::flush()],
            CommitStep::WriteSuperblock => first(&self.commit.first[..]),
            CommitStep::SetNeedsCheck => first(&pool.read().blocks.needs_check_superblock()[..]),
            CommitStep::Discards => pool
                .discards(&self.commit)
                .into_iter()
                .map(|(at, len)| Request::new(Op::Discard, at, len))
                .collect(),
        }
    }

    /// Returns the writes of the new blocks. Adjacent blocks share one request.
    fn writes(&self) -> Vec<Request> {
        let blocks = &self.commit.blocks;
        let runs = blocks.chunk_by(|(at, _), (next, _)| at + 1 == *next).flat_map(|run| run.chunks(RUN_MAX));
        let write = |run: &[(u64, std::sync::Arc<crate::layout::BlockBytes>)]| {
            let mut buf = Buf::zeroed(run.len() * BLOCK_BYTES);
            for (out, (_, bytes)) in buf.chunks_exact_mut(BLOCK_BYTES).zip(run) {
                out.copy_from_slice(&bytes[..]);
            }
            Request::write(run[0].0 * BLOCK_BYTES as u64, Bufs::from_iter([buf]), false)
        };
        runs.map(write).collect()
    }
}
