//! The reactor thread that resyncs images and writes their logs.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::Mono;
use block::IoError;
use clvm_core::map::{MirrorDevice, ResyncWorker};
use clvm_core::snapshot::{Merger, MergingOrigin};
use reactor::{Event, Handler, ReactorThread, clock};

use crate::error::VolumeError;

/// The timeout for starting a worker, or for its in-flight work to finish.
const WORKER_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of passes that clear dirty marks before an image set is closed.
const DIRTY_CLEAR_PASSES: usize = 4;
/// How often a waiting caller checks whether a worker has become idle.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

thread_local! {
    static RESYNC_WORKERS: RefCell<HashMap<u64, Rc<ResyncWorker>>> = RefCell::default();
    static MERGERS: RefCell<HashMap<u64, Merger>> = RefCell::default();
}

fn next_worker_id() -> u64 {
    static NEXT_WORKER_ID: AtomicU64 = AtomicU64::new(0);
    NEXT_WORKER_ID.fetch_add(1, Ordering::Relaxed)
}

/// The owner of the resync thread, which is started on first use.
#[derive(Debug, Default)]
pub(crate) struct ResyncThread {
    reactor: Mutex<Option<ReactorThread>>,
}

/// A handle to the resync worker of an image set. Dropping it stops the worker.
pub(crate) struct ResyncHandle {
    worker_id: u64,
    reactor: ReactorThread,
}

impl fmt::Debug for ResyncHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ResyncHandle({})", self.worker_id)
    }
}

impl ResyncThread {
    fn reactor(&self) -> io::Result<ReactorThread> {
        let mut thread = base::lock(&self.reactor);
        if let Some(thread) = &*thread {
            return Ok(thread.clone());
        }

        let started = ReactorThread::start("volumes")?;
        started.install(WORKER_TIMEOUT, |_, _| Ok(ResyncTimerHandler))?;
        Ok(thread.insert(started).clone())
    }

    /// Starts a worker that keeps these images in sync.
    pub fn start_worker(&self, mirror: &MirrorDevice) -> Result<Arc<ResyncHandle>, VolumeError> {
        let to_error =
            |e: &dyn fmt::Display| VolumeError::new(format!("cannot start the resync worker: {e}"));
        let thread = self.reactor().map_err(|e| to_error(&e))?;
        let worker_id = next_worker_id();
        let mirror = mirror.clone();

        let started = thread.call(WORKER_TIMEOUT, move |context| {
            let worker = mirror.start_worker(&context.ring().channel_context(), clock::now)?;
            RESYNC_WORKERS.with_borrow_mut(|workers| workers.insert(worker_id, worker));
            Ok::<(), IoError>(())
        });

        started.map_err(|e| to_error(&e))?.map_err(|e| to_error(&e))?;
        Ok(Arc::new(ResyncHandle { worker_id, reactor: thread }))
    }

    /// Starts merging a snapshot into its origin.
    pub fn start_merge(&self, merging: &Arc<MergingOrigin>) -> Result<MergeHandle, VolumeError> {
        let to_error =
            |e: &dyn fmt::Display| VolumeError::new(format!("cannot start the snapshot merge: {e}"));
        let thread = self.reactor().map_err(|e| to_error(&e))?;
        let worker_id = next_worker_id();
        let merging = Arc::clone(merging);
        let outcome = Arc::<MergeResultSlot>::default();
        let report = Arc::clone(&outcome);

        let started = thread.call(WORKER_TIMEOUT, move |context| {
            let report = move |result| *base::lock(&report) = Some(result);
            let merger = merging.start(&context.ring().channel_context(), report)?;
            MERGERS.with_borrow_mut(|mergers| mergers.insert(worker_id, merger));
            Ok::<(), IoError>(())
        });

        started.map_err(|e| to_error(&e))?.map_err(|e| to_error(&e))?;
        Ok(MergeHandle { worker_id, reactor: thread, result: outcome })
    }

    /// Asks all workers to clear the dirty marks that are no longer needed.
    pub fn clear_dirty_marks(&self) {
        if let Some(thread) = &*base::lock(&self.reactor) {
            // If the queue is full, the thread is busy enough, and this pass can be skipped.
            let _ = thread.run(|_| {
                let all: Vec<_> = RESYNC_WORKERS.with_borrow(|workers| workers.values().cloned().collect());
                for worker in all.iter() {
                    worker.clear_dirty_marks();
                }
            });
        }
    }

    pub fn stop(&self) {
        if let Some(thread) = base::lock(&self.reactor).take() {
            thread.stop();
            thread.join();
        }
    }
}

/// The reactor handler that runs workers whose timers have expired.
struct ResyncTimerHandler;

impl Handler for ResyncTimerHandler {
    fn event(&mut self, _: Mono, _: Event) {}

    fn poll(&mut self, now: Mono) -> bool {
        let is_due = |worker: &&Rc<ResyncWorker>| worker.next_deadline().is_some_and(|due| due <= now);
        let due: Vec<Rc<ResyncWorker>> =
            RESYNC_WORKERS.with_borrow(|workers| workers.values().filter(is_due).cloned().collect());
        for worker in due.iter() {
            worker.on_timer();
        }
        false
    }

    fn deadline(&self) -> Mono {
        RESYNC_WORKERS.with_borrow(|workers| {
            workers.values().filter_map(|worker| worker.next_deadline()).min().unwrap_or(Mono::NEVER)
        })
    }
}

fn find_worker(worker_id: u64) -> Option<Rc<ResyncWorker>> {
    RESYNC_WORKERS.with_borrow(|workers| workers.get(&worker_id).cloned())
}

impl ResyncHandle {
    /// Pauses the worker, and waits until it has no I/O in flight to any image.
    pub fn halt(&self) -> Result<(), VolumeError> {
        let worker_id = self.worker_id;
        self.wait_until(WORKER_TIMEOUT, move || {
            find_worker(worker_id).is_none_or(|worker| {
                worker.halt();
                worker.is_idle()
            })
        })
    }

    /// Resumes the worker after [`ResyncHandle::halt`].
    pub fn resume(&self) {
        let worker_id = self.worker_id;
        self.reactor.run_cleanup(move |_| {
            if let Some(worker) = find_worker(worker_id) {
                worker.resume();
            }
        });
    }

    /// Clears the dirty marks of images that are no longer in use, so that the next activation needs no resync.
    pub fn mark_clean(&self, mirror: &MirrorDevice) {
        // A recently written region needs two passes.
        for _ in 0..DIRTY_CLEAR_PASSES {
            let worker_id = self.worker_id;
            let cleared = self.halt().and_then(|()| {
                let clear_marks =
                    move |_: &_| find_worker(worker_id).iter().for_each(|worker| worker.clear_dirty_marks());
                self.reactor.call(WORKER_TIMEOUT, clear_marks).map_err(|e| VolumeError::new(e.to_string()))
            });
            if let Err(e) = cleared.and_then(|()| self.halt()) {
                return tracing::warn!(error = %e, "cannot clear the dirty regions of a raid");
            }
            if mirror.progress().dirty_regions == 0 {
                return;
            }
        }
        tracing::info!(
            regions = mirror.progress().dirty_regions,
            "dirty raid regions remain and will be resynced at the next activation"
        );
    }

    fn wait_until(
        &self,
        timeout: Duration,
        is_done: impl Fn() -> bool + Clone + Send + 'static,
    ) -> Result<(), VolumeError> {
        let deadline = Instant::now() + timeout;
        loop {
            let is_done = is_done.clone();
            let reply = self.reactor.call(timeout, move |_| is_done());
            if reply.map_err(|e| VolumeError::new(format!("cannot reach the resync thread: {e}")))? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(VolumeError::new("timed out waiting for resync I/O: a disk is not responding"));
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Receives the result of a merge when it finishes.
type MergeResultSlot = Mutex<Option<Result<(), IoError>>>;

/// A handle to a running or finished merge. Dropping it stops the merge.
#[derive(Debug)]
pub(crate) struct MergeHandle {
    worker_id: u64,
    reactor: ReactorThread,
    result: Arc<MergeResultSlot>,
}

impl MergeHandle {
    pub fn result(&self) -> Option<Result<(), IoError>> {
        *base::lock(&self.result)
    }
}

impl Drop for MergeHandle {
    fn drop(&mut self) {
        let worker_id = self.worker_id;
        self.reactor
            .run_cleanup(move |_| drop(MERGERS.with_borrow_mut(|mergers| mergers.remove(&worker_id))));
    }
}

impl Drop for ResyncHandle {
    fn drop(&mut self) {
        let worker_id = self.worker_id;
        self.reactor
            .run_cleanup(move |_| drop(RESYNC_WORKERS.with_borrow_mut(|workers| workers.remove(&worker_id))));
    }
}
