//! The reactor thread that resyncs images and writes their logs.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::Mono;
use block::IoError;
use clvm_map::{MirrorDevice, ResyncWorker};
use clvm_snapshot::{Merger, MergingOrigin};
use reactor::{Event, Handler, ReactorThread, clock};

use crate::error::VolumeError;

/// The timeout for starting a worker, or for its in-flight work to finish.
const WORKER_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of passes that clear dirty marks before an image set is closed.
const DIRTY_CLEAR_PASSES: usize = 4;
/// The poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

thread_local! {
    static KEEPERS: RefCell<HashMap<u64, Rc<ResyncWorker>>> = RefCell::default();
    static MERGERS: RefCell<HashMap<u64, Merger>> = RefCell::default();
}

/// Returns a unique worker ID.
fn number() -> u64 {
    static NUMBERS: AtomicU64 = AtomicU64::new(0);
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}

/// The owner of the resync thread, which is started on first use.
#[derive(Debug, Default)]
pub(crate) struct ResyncThread {
    home: Mutex<Option<ReactorThread>>,
}

/// A handle to the resync worker of an image set. Dropping it stops the worker.
pub(crate) struct ResyncHandle {
    number: u64,
    home: ReactorThread,
}

impl fmt::Debug for ResyncHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kept({})", self.number)
    }
}

impl ResyncThread {
    fn home(&self) -> io::Result<ReactorThread> {
        let mut home = self.home.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(home) = &*home {
            return Ok(home.clone());
        }
        let started = ReactorThread::start("volumes")?;
        started.install(WORKER_TIMEOUT, |_, _| Ok(ResyncTimerHandler))?;
        Ok(home.insert(started).clone())
    }

    /// Starts a worker that keeps these images in sync.
    pub fn keep(&self, copies: &MirrorDevice) -> Result<Arc<ResyncHandle>, VolumeError> {
        let failed =
            |e: &dyn fmt::Display| VolumeError::new(format!("nobody keeps the images the same: {e}"));
        let home = self.home().map_err(|e| failed(&e))?;
        let (number, copies) = (number(), copies.clone());
        let begun = home.ask(WORKER_TIMEOUT, move |context| {
            let keeper = copies.keep(&context.ring().channel_context(), clock::now)?;
            KEEPERS.with_borrow_mut(|keepers| keepers.insert(number, keeper));
            Ok::<(), IoError>(())
        });
        begun.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(Arc::new(ResyncHandle { number, home }))
    }

    /// Starts merging a snapshot into its origin.
    pub fn merge(&self, merging: &Arc<MergingOrigin>) -> Result<MergeHandle, VolumeError> {
        let failed = |e: &dyn fmt::Display| VolumeError::new(format!("a snapshot is not merged: {e}"));
        let home = self.home().map_err(|e| failed(&e))?;
        let (number, merging, told) = (number(), Arc::clone(merging), Arc::<MergeResult>::default());
        let tell = Arc::clone(&told);
        let begun = home.ask(WORKER_TIMEOUT, move |context| {
            let tell = move |result| *tell.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
            let merger = merging.start(&context.ring().channel_context(), tell)?;
            MERGERS.with_borrow_mut(|mergers| mergers.insert(number, merger));
            Ok::<(), IoError>(())
        });
        begun.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(MergeHandle { number, home, told })
    }

    /// Asks all workers to clear the dirty marks that are no longer needed.
    pub fn tidy(&self) {
        if let Some(home) = &*self.home.lock().unwrap_or_else(PoisonError::into_inner) {
            // If the queue is full, the thread is busy enough, and this pass can be skipped.
            let _ = home.run(|_| {
                let all: Vec<_> = KEEPERS.with_borrow(|keepers| keepers.values().cloned().collect());
                all.iter().for_each(|keeper| keeper.tidy());
            });
        }
    }

    /// Stops the thread.
    pub fn stop(&self) {
        if let Some(home) = self.home.lock().unwrap_or_else(PoisonError::into_inner).take() {
            home.stop();
            home.join();
        }
    }
}

/// The reactor handler that runs workers whose timers have expired.
struct ResyncTimerHandler;

impl Handler for ResyncTimerHandler {
    fn event(&mut self, _: Mono, _: Event) {}

    fn turn(&mut self, now: Mono) -> bool {
        let is_due = |keeper: &&Rc<ResyncWorker>| keeper.due().is_some_and(|due| due <= now);
        let due: Vec<Rc<ResyncWorker>> =
            KEEPERS.with_borrow(|keepers| keepers.values().filter(is_due).cloned().collect());
        due.iter().for_each(|keeper| keeper.turn());
        false
    }

    fn deadline(&self) -> Mono {
        KEEPERS.with_borrow(|keepers| {
            keepers.values().filter_map(|keeper| keeper.due()).min().unwrap_or(Mono::NEVER)
        })
    }
}

fn of(number: u64) -> Option<Rc<ResyncWorker>> {
    KEEPERS.with_borrow(|keepers| keepers.get(&number).cloned())
}

impl ResyncHandle {
    /// Pauses the worker, and waits until it has no I/O in flight to any image.
    pub fn halt(&self) -> Result<(), VolumeError> {
        let number = self.number;
        self.until(WORKER_TIMEOUT, move || {
            of(number).is_none_or(|keeper| {
                keeper.halt();
                keeper.is_idle()
            })
        })
    }

    /// Resumes the worker after [`ResyncHandle::halt`].
    pub fn go_on(&self) {
        let number = self.number;
        let is_queued = self.home.run(move |_| {
            if let Some(keeper) = of(number) {
                keeper.go_on();
            }
        });
        if !is_queued {
            tracing::warn!("cannot resume a resync: its thread has exited, or its queue is full");
        }
    }

    /// Clears the dirty marks of images that are no longer in use, so that the next activation needs no resync.
    pub fn put_away(&self, copies: &MirrorDevice) {
        // A recently written region needs two passes.
        for _ in 0..DIRTY_CLEAR_PASSES {
            let number = self.number;
            let tidied = self.halt().and_then(|()| {
                let tidy = move |_: &_| of(number).iter().for_each(|keeper| keeper.tidy());
                self.home.ask(WORKER_TIMEOUT, tidy).map_err(|e| VolumeError::new(e.to_string()))
            });
            if let Err(e) = tidied.and_then(|()| self.halt()) {
                return tracing::warn!("{e}");
            }
            if copies.progress().marked == 0 {
                return;
            }
        }
        tracing::info!(
            "{} regions of a raid are looked at again at its next start",
            copies.progress().marked
        );
    }

    fn until(
        &self,
        limit: Duration,
        is_done: impl Fn() -> bool + Clone + Send + 'static,
    ) -> Result<(), VolumeError> {
        let end = Instant::now() + limit;
        loop {
            let is_done = is_done.clone();
            let asked = self.home.ask(limit, move |_| is_done());
            if asked.map_err(|e| VolumeError::new(format!("the thread of volumes: {e}")))? {
                return Ok(());
            }
            if Instant::now() >= end {
                return Err(VolumeError::new("a disk does not answer: what is copied to it does not end"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The result of a merge, once it has finished.
type MergeResult = Mutex<Option<Result<(), IoError>>>;

/// A handle to a running or finished merge. Dropping it stops the merge.
#[derive(Debug)]
pub(crate) struct MergeHandle {
    number: u64,
    home: ReactorThread,
    told: Arc<MergeResult>,
}

impl MergeHandle {
    pub fn told(&self) -> Option<Result<(), IoError>> {
        *self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for MergeHandle {
    fn drop(&mut self) {
        let number = self.number;
        let _ = self.home.run(move |_| drop(MERGERS.with_borrow_mut(|mergers| mergers.remove(&number))));
    }
}

impl Drop for ResyncHandle {
    fn drop(&mut self) {
        let number = self.number;
        let _ = self.home.run(move |_| drop(KEEPERS.with_borrow_mut(|keepers| keepers.remove(&number))));
    }
}
