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
use clvm_map::{Copies, Keeper};
use clvm_snapshot::{Merger, Merging};
use reactor::{Event, Home, Resident, clock};

use crate::refused::Refused;

/// The timeout for starting a worker, or for its in-flight work to finish.
const LIMIT: Duration = Duration::from_secs(20);
/// The number of passes that clear dirty marks before an image set is closed.
const TIDIED: usize = 4;
/// The poll interval.
const PAUSE: Duration = Duration::from_millis(5);

thread_local! {
    static KEEPERS: RefCell<HashMap<u64, Rc<Keeper>>> = RefCell::default();
    static MERGERS: RefCell<HashMap<u64, Merger>> = RefCell::default();
}

/// Returns a unique worker ID.
fn number() -> u64 {
    static NUMBERS: AtomicU64 = AtomicU64::new(0);
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}

/// The owner of the resync thread, which is started on first use.
#[derive(Debug, Default)]
pub(crate) struct Keepers {
    home: Mutex<Option<Home>>,
}

/// A handle to the resync worker of an image set. Dropping it stops the worker.
pub(crate) struct Kept {
    number: u64,
    home: Home,
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kept({})", self.number)
    }
}

impl Keepers {
    fn home(&self) -> io::Result<Home> {
        let mut home = self.home.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(home) = &*home {
            return Ok(home.clone());
        }
        let started = Home::start("volumes")?;
        started.install(LIMIT, |_, _| Ok(Turns))?;
        Ok(home.insert(started).clone())
    }

    /// Starts a worker that keeps these images in sync.
    pub fn keep(&self, copies: &Copies) -> Result<Arc<Kept>, Refused> {
        let failed = |e: &dyn fmt::Display| Refused::new(format!("nobody keeps the images the same: {e}"));
        let home = self.home().map_err(|e| failed(&e))?;
        let (number, copies) = (number(), copies.clone());
        let begun = home.ask(LIMIT, move |context| {
            let keeper = copies.keep(&context.ring().channel_context(), clock::now)?;
            KEEPERS.with_borrow_mut(|keepers| keepers.insert(number, keeper));
            Ok::<(), IoError>(())
        });
        begun.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(Arc::new(Kept { number, home }))
    }

    /// Starts merging a snapshot into its origin.
    pub fn merge(&self, merging: &Arc<Merging>) -> Result<Merged, Refused> {
        let failed = |e: &dyn fmt::Display| Refused::new(format!("a snapshot is not merged: {e}"));
        let home = self.home().map_err(|e| failed(&e))?;
        let (number, merging, told) = (number(), Arc::clone(merging), Arc::<Told>::default());
        let tell = Arc::clone(&told);
        let begun = home.ask(LIMIT, move |context| {
            let tell = move |result| *tell.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
            let merger = merging.start(&context.ring().channel_context(), tell)?;
            MERGERS.with_borrow_mut(|mergers| mergers.insert(number, merger));
            Ok::<(), IoError>(())
        });
        begun.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(Merged { number, home, told })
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
struct Turns;

impl Resident for Turns {
    fn event(&mut self, _: Mono, _: Event) {}

    fn turn(&mut self, now: Mono) -> bool {
        let is_due = |keeper: &&Rc<Keeper>| keeper.due().is_some_and(|due| due <= now);
        let due: Vec<Rc<Keeper>> =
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

fn of(number: u64) -> Option<Rc<Keeper>> {
    KEEPERS.with_borrow(|keepers| keepers.get(&number).cloned())
}

impl Kept {
    /// Pauses the worker, and waits until it has no I/O in flight to any image.
    pub fn halt(&self) -> Result<(), Refused> {
        let number = self.number;
        self.until(LIMIT, move || {
            of(number).is_none_or(|keeper| {
                keeper.halt();
                keeper.is_idle()
            })
        })
    }

    /// Resumes the worker after [`Kept::halt`].
    pub fn go_on(&self) {
        let number = self.number;
        // If the thread has exited, there is nothing to resume.
        let _ = self.home.run(move |_| {
            if let Some(keeper) = of(number) {
                keeper.go_on();
            }
        });
    }

    /// Clears the dirty marks of images that are no longer in use, so that the next activation needs no resync.
    pub fn put_away(&self, copies: &Copies) {
        // A recently written region needs two passes.
        for _ in 0..TIDIED {
            let number = self.number;
            let tidied = self.halt().and_then(|()| {
                let tidy = move |_: &_| of(number).iter().for_each(|keeper| keeper.tidy());
                self.home.ask(LIMIT, tidy).map_err(|e| Refused::new(e.to_string()))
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
    ) -> Result<(), Refused> {
        let end = Instant::now() + limit;
        loop {
            let is_done = is_done.clone();
            let asked = self.home.ask(limit, move |_| is_done());
            if asked.map_err(|e| Refused::new(format!("the thread of volumes: {e}")))? {
                return Ok(());
            }
            if Instant::now() >= end {
                return Err(Refused::new("a disk does not answer: what is copied to it does not end"));
            }
            std::thread::sleep(PAUSE);
        }
    }
}

/// The result of a merge, once it has finished.
type Told = Mutex<Option<Result<(), IoError>>>;

/// A handle to a running or finished merge. Dropping it stops the merge.
#[derive(Debug)]
pub(crate) struct Merged {
    number: u64,
    home: Home,
    told: Arc<Told>,
}

impl Merged {
    pub fn told(&self) -> Option<Result<(), IoError>> {
        *self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Merged {
    fn drop(&mut self) {
        let number = self.number;
        let _ = self.home.run(move |_| drop(MERGERS.with_borrow_mut(|mergers| mergers.remove(&number))));
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        let number = self.number;
        let _ = self.home.run(move |_| drop(KEEPERS.with_borrow_mut(|keepers| keepers.remove(&number))));
    }
}
