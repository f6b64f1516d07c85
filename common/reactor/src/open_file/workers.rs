//! A process-wide pool of worker threads for system calls that may block on a disk.
//!
//! ```text
//!   job  ─▶ the file's queue ─ at its thread limit? ─ no ─▶ ready ─▶ an idle or new thread ─▶ message to the ring
//!                 ▲                     └─ yes: wait                             │
//!                 └───────────────── the queue's next job ◀──────────────────────┘
//! ```
//!
//! Each file has its own queue with a thread limit, so a hung disk cannot occupy other files' threads. io_uring's kernel threads lack
//! this isolation: they are few and shared, so writes to different files could block each other.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Mono;
use base::limits::{FILE_THREADS_MAX, THREADS_PER_FILE_MAX};
use block::IoErrorKind;

use super::job::FileJob;
use crate::offload::OffloadResult;
use crate::{MailboxSender, clock};

/// How long an idle thread waits before it exits.
const WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A worker's stack size, which is small because it only makes system calls.
const STACK_BYTES: usize = 128 * 1024;

/// A job, and the mailbox for its result.
type QueuedJob = (FileJob, Option<MailboxSender<OffloadResult>>);

/// How long a file's plain writes go to the workers after a slow write.
const SLOW_WRITE_COOLDOWN: Duration = Duration::from_millis(100);

/// One file's job queue and latency state. A reference to it does not keep the file open.
#[derive(Default)]
pub(crate) struct FileQueue {
    queue: Mutex<FileQueueState>,
    /// The time until which plain writes count as slow.
    slow_until: AtomicU64,
}

#[derive(Default)]
struct FileQueueState {
    running: usize,
    waiting: VecDeque<QueuedJob>,
}

impl FileQueue {
    fn queue(&self) -> MutexGuard<'_, FileQueueState> {
        base::lock(&self.queue)
    }

    /// Whether a plain write may be slow.
    pub fn is_slow(&self) -> bool {
        let slow_until = self.slow_until.load(Ordering::Relaxed);
        slow_until > 0 && clock::now() < Mono::from_nanos(slow_until)
    }

    pub fn mark_write_blocked(&self) {
        self.slow_until.store(u64::MAX, Ordering::Relaxed);
    }

    /// Records that the blocked write has finished.
    pub fn mark_write_finished(&self) {
        self.slow_until.store((clock::now() + SLOW_WRITE_COOLDOWN).as_nanos(), Ordering::Relaxed);
    }
}

struct PoolState {
    ready: VecDeque<QueuedJob>,
    idle_threads: usize,
    threads: usize,
}

static POOL_STATE: Mutex<PoolState> =
    Mutex::new(PoolState { ready: VecDeque::new(), idle_threads: 0, threads: 0 });
static JOB_READY: Condvar = Condvar::new();

fn state() -> MutexGuard<'static, PoolState> {
    base::lock(&POOL_STATE)
}

/// Queues `job` for a worker. The result goes to `result_sender`.
pub(crate) fn submit_job(job: FileJob, result_sender: Option<MailboxSender<OffloadResult>>) {
    let file_queue = Arc::clone(&job.file.queue);
    let mut queue = file_queue.queue();

    // If many disks hang at the same time, each gets only one thread.
    let max_threads = if state().threads < FILE_THREADS_MAX / 2 { THREADS_PER_FILE_MAX } else { 1 };
    if queue.running >= max_threads {
        return queue.waiting.push_back((job, result_sender));
    }

    queue.running += 1;
    drop(queue);
    start((job, result_sender));
}

fn start(queued: QueuedJob) {
    let mut state = state();
    state.ready.push_back(queued);

    if state.ready.len() <= state.idle_threads {
        JOB_READY.notify_one();
    } else if state.threads < FILE_THREADS_MAX {
        let thread = std::thread::Builder::new().name("disk-call".into()).stack_size(STACK_BYTES);
        match thread.spawn(worker_loop) {
            Ok(_) => state.threads += 1,
            Err(error) if state.threads == 0 => {
                tracing::error!(%error, "cannot start a worker thread for disk I/O");
                let failed = std::mem::take(&mut state.ready);
                drop(state);

                for (job, result_sender) in failed {
                    let result = Err(IoErrorKind::Other.into());
                    job.file.queue.queue().running -= 1;
                    send_result(
                        result_sender,
                        OffloadResult { key: job.key, bufs: job.bufs, extents: Vec::new(), result },
                    );
                }
            }
            // An existing thread will run the job.
            Err(_) => {}
        }
    }
}

fn send_result(result_sender: Option<MailboxSender<OffloadResult>>, done: OffloadResult) {
    // Sending fails only if the ring is gone, and then no completion handler is left to run.
    let _ = result_sender.map(|sender| sender.send(done));
}

fn worker_loop() {
    while let Some((job, result_sender)) = wait_for_job() {
        let file_queue = Arc::clone(&job.file.queue);
        send_result(result_sender, job.run());

        let mut queue = file_queue.queue();
        match queue.waiting.pop_front() {
            Some(queued) => {
                drop(queue);
                // Queue it behind the earlier jobs of other files.
                state().ready.push_back(queued);
            }
            None => queue.running -= 1,
        }
    }
}

/// Waits for the next job. Returns `None` after the idle timeout, and the thread must then exit.
fn wait_for_job() -> Option<QueuedJob> {
    let mut state = state();
    loop {
        if let Some(queued) = state.ready.pop_front() {
            return Some(queued);
        }

        state.idle_threads += 1;
        let (guard, waited) =
            JOB_READY.wait_timeout(state, WORKER_IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
        state = guard;
        state.idle_threads -= 1;

        if waited.timed_out() && state.ready.is_empty() {
            state.threads -= 1;
            return None;
        }
    }
}
