//! A ring's writer thread. It performs plain writes, which the page cache usually accepts immediately, while the reactor thread
//! waits briefly.
//!
//! Most file systems have no non-blocking buffered write. io_uring passes such a write to a kernel thread, at several times the
//! cost of the copy. A plain system call costs only the copy, but blocks if the disk hangs. The reactor therefore collects the
//! writes of one loop iteration, and lets the writer thread make the calls. After [`WRITE_WAIT_TIMEOUT`] without progress, the
//! reactor continues: writes that have not started go to the workers, and the blocked write completes through the mailbox.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use rustix::thread::{CpuSet, Pid, gettid, sched_getcpu, sched_setaffinity};

use super::job::FileJob;
use super::workers::FileQueue;
use crate::MailboxSender;
use crate::offload::OffloadResult;

/// How long one write may take before the reactor thread continues.
const WRITE_WAIT_TIMEOUT: Duration = Duration::from_millis(1);

pub(crate) struct WriterThread {
    shared: Arc<WriterShared>,
    thread: Thread,
    /// The CPU to which the writer is bound.
    cpu: Cell<Option<usize>>,
}

struct WriterShared {
    state: Mutex<WriterState>,
    /// Whether the writer is idle. It changes together with the state, but is read without the lock.
    is_idle: AtomicBool,
    result_sender: Option<MailboxSender<OffloadResult>>,
    owner: Thread,
    writer_id: OnceLock<Pid>,
}

#[derive(Default)]
struct WriterState {
    jobs: VecDeque<FileJob>,
    done: Vec<OffloadResult>,
    /// The file whose write is in progress.
    current_file: Option<Arc<FileQueue>>,
    /// Whether the reactor has stopped waiting, so that the current write completes through the mailbox.
    is_unattended: bool,
    is_stopping: bool,
}

impl WriterShared {
    fn lock(&self) -> MutexGuard<'_, WriterState> {
        base::lock(&self.state)
    }

    fn run(&self) {
        self.writer_id.get_or_init(gettid);
        loop {
            let mut state = self.lock();
            while let Some(job) = state.jobs.pop_front() {
                state.current_file = Some(Arc::clone(&job.file.queue));
                drop(state);

                let done = job.run();
                state = self.lock();

                let file_queue = state.current_file.take();
                let was_unattended = std::mem::take(&mut state.is_unattended);
                if !was_unattended {
                    state.done.push(done);
                    continue;
                }

                if let Some(file_queue) = &file_queue {
                    file_queue.mark_write_finished();
                }

                // Sending fails only if the ring is gone, and then no completion handler is left to run.
                let _ = self.result_sender.as_ref().map(|sender| sender.send(done));
            }

            if state.is_stopping {
                return;
            }

            self.is_idle.store(true, Ordering::Release);
            drop(state);
            self.owner.unpark();
            std::thread::park();
        }
    }
}

impl WriterThread {
    /// Starts the writer thread for the calling thread's ring.
    pub fn start(result_sender: Option<MailboxSender<OffloadResult>>) -> io::Result<WriterThread> {
        let shared = Arc::new(WriterShared {
            state: Mutex::default(),
            is_idle: AtomicBool::new(true),
            result_sender,
            owner: std::thread::current(),
            writer_id: OnceLock::new(),
        });

        let name = format!("{}-writer", shared.owner.name().unwrap_or("ring"));
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(name).spawn(move || thread_shared.run())?;
        Ok(WriterThread { shared, thread: thread.thread().clone(), cpu: Cell::default() })
    }

    /// Whether the writer is idle. A writer that is blocked in a write is not idle.
    pub fn is_idle(&self) -> bool {
        self.shared.is_idle.load(Ordering::Acquire)
    }

    /// Binds the writer to the CPU that the reactor is about to leave idle. Waking another CPU takes several times as long as a write.
    fn follow_owner(&self) {
        let cpu = sched_getcpu();
        let mut set = CpuSet::new();

        if let Some(writer) = self.shared.writer_id.get()
            && cpu < CpuSet::MAX_CPU
            && self.cpu.replace(Some(cpu)) != Some(cpu)
        {
            set.set(cpu);
            if let Err(error) = sched_setaffinity(Some(*writer), &set) {
                tracing::debug!(%error, "cannot bind the writer thread to a CPU");
            }
        }
    }

    /// Runs `jobs`. Only the owning thread may call this, while the writer is idle. Jobs that remain in `jobs` were not started.
    pub fn run(&self, jobs: &mut VecDeque<FileJob>, done: &mut Vec<OffloadResult>) {
        self.follow_owner();

        let mut state = self.shared.lock();
        std::mem::swap(&mut state.jobs, jobs);
        self.shared.is_idle.store(false, Ordering::Release);
        drop(state);
        self.thread.unpark();

        let mut last_progress = 0;
        loop {
            let until = crate::clock::now() + WRITE_WAIT_TIMEOUT;
            while !self.is_idle() {
                let left = until.since(crate::clock::now());
                if left.is_zero() {
                    break;
                }
                std::thread::park_timeout(left);
            }

            let mut state = self.shared.lock();
            let is_idle = state.current_file.is_none() && state.jobs.is_empty();
            let progress = state.done.len();
            let is_making_progress = !is_idle && progress > last_progress;
            if is_making_progress {
                last_progress = progress;
                continue;
            }

            // Take the results, and take back the jobs that have not started.
            std::mem::swap(&mut state.done, done);
            std::mem::swap(&mut state.jobs, jobs);

            if let Some(file_queue) = &state.current_file {
                file_queue.mark_write_blocked();
                state.is_unattended = true;
            }

            return;
        }
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.shared.lock().is_stopping = true;
        self.thread.unpark();
    }
}
