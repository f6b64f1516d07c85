//! One synchronous write after the other, and which of them waited longest.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use interop::log::now;
use interop::pair::PATIENCE;
use testkit::wait::until;

const BLOCK: usize = 4096;
/// Between two writes: the daemons need the processors.
const PAUSE: Duration = Duration::from_millis(2);

#[derive(Default)]
struct Seen {
    /// When the longest write began and ended.
    longest: (Duration, Duration),
    /// When the last one began that has ended.
    last: Duration,
    ends: bool,
}

/// See the module.
pub struct Writer {
    seen: Arc<Mutex<Seen>>,
    thread: JoinHandle<Result<()>>,
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Writer {
    pub fn start(device: &Path) -> Result<Writer> {
        let flags = (rustix::fs::OFlags::DIRECT | rustix::fs::OFlags::DSYNC).bits().cast_signed();
        let file = OpenOptions::new().write(true).custom_flags(flags).open(device)?;
        let seen = Arc::<Mutex<Seen>>::default();
        let own = Arc::clone(&seen);
        let thread = std::thread::spawn(move || {
            let room = vec![7; 2 * BLOCK];
            let block = &room[room.as_ptr().align_offset(BLOCK)..][..BLOCK];
            for number in 0_u64.. {
                let began = now();
                file.write_all_at(block, number % 256 * BLOCK as u64).context("a write")?;
                let (ended, mut seen) = (now(), lock(&own));
                if ended - began > seen.longest.1 - seen.longest.0 {
                    seen.longest = (began, ended);
                }
                seen.last = began;
                if seen.ends {
                    break;
                }
                drop(seen);
                std::thread::sleep(PAUSE);
            }
            Ok(())
        });
        Ok(Writer { seen, thread })
    }

    /// Waits until a write that begins after now has ended.
    fn goes_on(&self) -> Result<()> {
        let asked = now();
        until(PATIENCE, "a write is acknowledged", || {
            ensure!(!self.thread.is_finished(), "a write has failed");
            Ok((lock(&self.seen).last > asked).then_some(()))
        })
    }

    /// What was before does not count.
    pub fn forget(&self) -> Result<()> {
        self.goes_on()?;
        lock(&self.seen).longest = Default::default();
        Ok(())
    }

    /// When the longest write since then began and ended, once writes go on.
    pub fn longest(&self) -> Result<(Duration, Duration)> {
        self.goes_on()?;
        Ok(lock(&self.seen).longest)
    }

    pub fn end(self) -> Result<()> {
        lock(&self.seen).ends = true;
        self.thread.join().map_err(|_| anyhow!("the writer panicked"))?
    }
}
