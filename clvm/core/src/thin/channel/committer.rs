//! The asynchronous commit on a channel's thread.
//!
//! ```text
//!   write new metadata blocks ─▶ flush both devices ─▶ write the superblock (FUA) ─▶ drain I/O to freed blocks
//! ```

use std::cell::RefCell;
use std::collections::VecDeque;

use block::{Buf, Bufs, IoError, IoErrorKind, Request};

use super::ChannelState;
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::pool::Pool;
use crate::thin::state::CommitWrites;
use crate::thin::step::WaitReason;

/// The maximum number of blocks in one request.
const REQUEST_BLOCKS_MAX: usize = 256;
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
    in_flight: usize,
    result: Result<(), IoError>,
    /// The user request that is waiting for the commit.
    split: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitStep {
    Start,
    WriteBlocks,
    Flush,
    WriteSuperblock,
    Drain,
    /// The commit failed, so set `needs_check` in the superblock.
    SetNeedsCheck,
    Finished,
}

impl Committer {
    /// Starts a commit, or returns false if there is nothing to commit. The user request `split` completes when the commit does.
    pub fn start(&self, inner: &ChannelState, split: usize) -> Result<bool, WaitReason> {
        let Some(commit) = inner.pool.write().begin_commit()? else { return Ok(false) };
        *self.0.borrow_mut() = Some(CommitJob {
            commit,
            step: CommitStep::Start,
            queue: VecDeque::new(),
            in_flight: 0,
            result: Ok(()),
            split,
        });

        self.next(inner);
        Ok(true)
    }

    /// Handles the completion of one of the commit's requests.
    pub fn on_completion(&self, inner: &ChannelState, result: Result<(), IoError>) {
        let mut slot = self.0.borrow_mut();
        let Some(job) = &mut *slot else { return };
        job.in_flight -= 1;
        job.result = job.result.and(result);

        let is_step_complete = job.in_flight == 0;
        drop(slot);

        if is_step_complete {
            self.next(inner);
        }
    }

    /// Rechecks whether the requests that the commit is draining have finished.
    pub fn check_drained(&self, inner: &ChannelState) {
        if self.0.borrow().as_ref().is_some_and(|job| job.step == CommitStep::Drain) {
            self.next(inner);
        }
    }

    /// Advances the commit until it has requests in flight, must wait for the drain, or has ended.
    fn next(&self, inner: &ChannelState) {
        loop {
            let mut slot = self.0.borrow_mut();
            let Some(job) = &mut *slot else { return };
            if job.step == CommitStep::Drain && job.commit.drains {
                // Register first, so that a request that finishes after the check causes a wakeup.
                inner.register_for_wakeup();
                if !inner.pool.is_phase_drained(job.commit.old_phase) {
                    return;
                }
            }

            let has_step_ended = job.queue.is_empty() || job.result.is_err();
            if has_step_ended {
                job.step = job.next_step();
                job.queue = job.requests(&inner.pool).into();
            }

            let requests: Vec<Request> = job.queue.drain(..job.queue.len().min(IN_FLIGHT_MAX)).collect();
            let step = job.step;
            let in_flight = requests.len();
            let flushes_data = step == CommitStep::Flush && job.commit.flushes_data;
            job.in_flight = in_flight + usize::from(flushes_data);
            drop(slot);

            if step == CommitStep::Finished {
                break;
            }

            // The superblock must not refer to data blocks whose contents could still be lost.
            if flushes_data {
                inner.send_commit(&inner.data, Request::flush());
            }

            for request in requests {
                inner.send_commit(&inner.metadata, request);
            }

            if in_flight > 0 {
                return;
            }
        }

        let Some(job) = self.0.take() else { return };
        inner.pool.end_commit(job.result);
        inner.part_done(job.split, job.result);
    }

    /// Fails the commit in progress, because its thread is exiting.
    pub fn abort_on_thread_exit(&self, pool: &Pool) {
        if self.0.take().is_some() {
            pool.end_commit(Err(IoErrorKind::Gone.into()));
        }
    }
}

impl CommitJob {
    fn next_step(&self) -> CommitStep {
        match self.step {
            CommitStep::Drain | CommitStep::SetNeedsCheck | CommitStep::Finished => CommitStep::Finished,
            _ if self.result.is_err() => CommitStep::SetNeedsCheck,
            CommitStep::Start => CommitStep::WriteBlocks,
            CommitStep::WriteBlocks => CommitStep::Flush,
            CommitStep::Flush => CommitStep::WriteSuperblock,
            CommitStep::WriteSuperblock => CommitStep::Drain,
        }
    }

    fn requests(&self, pool: &Pool) -> Vec<Request> {
        let write_superblock =
            |bytes: &[u8]| vec![Request::write(0, Bufs::from_iter([Buf::copy_of(bytes)]), true)];
        match self.step {
            CommitStep::Start | CommitStep::Drain | CommitStep::Finished => Vec::new(),
            CommitStep::WriteBlocks => self.writes(),
            CommitStep::Flush => vec![Request::flush()],
            CommitStep::WriteSuperblock => write_superblock(&self.commit.superblock[..]),
            CommitStep::SetNeedsCheck if !pool.options.flag_failed_commits => Vec::new(),
            CommitStep::SetNeedsCheck => write_superblock(&pool.read().blocks.needs_check_superblock()[..]),
        }
    }

    /// Returns the writes of the new blocks. Adjacent blocks share one request.
    fn writes(&self) -> Vec<Request> {
        let blocks = &self.commit.blocks;
        let runs = blocks
            .chunk_by(|(at, _), (next, _)| at + 1 == *next)
            .flat_map(|run| run.chunks(REQUEST_BLOCKS_MAX));

        let write = |run: &[(u64, std::sync::Arc<crate::thin::block_bytes::BlockBytes>)]| {
            let mut buf = Buf::zeroed(run.len() * BLOCK_BYTES);
            for (out, (_, bytes)) in buf.chunks_exact_mut(BLOCK_BYTES).zip(run) {
                out.copy_from_slice(&bytes[..]);
            }

            Request::write(run[0].0 * BLOCK_BYTES as u64, Bufs::from_iter([buf]), false)
        };

        runs.map(write).collect()
    }
}
