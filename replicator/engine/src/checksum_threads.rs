//! The threads that work on checksums for an engine, because that work blocks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrub::Scrubber;

/// How long a command waits for a detached disk's last checkpoint.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The blocking work that a volume can start on a thread.
pub(crate) trait ChecksumWorker: Send + Sync {
    /// Puts a device's wanted settings into effect.
    fn follow_settings(&self, minor: u32);

    /// Guides a resync to a pool's disk until it ends.
    fn guide_resync(&self, minor: u32);
}

/// The scrubbers of detached disks, each with the time until which commands wait for it.
#[derive(Clone, Default)]
pub(crate) struct ClosingScrubbers(Vec<(Arc<Scrubber>, Instant)>);

impl ClosingScrubbers {
    /// Makes a disk's scrubber, if it has one, store its checksums and release the disk.
    pub fn stop(&mut self, scrubber: Option<Arc<Scrubber>>) {
        self.0.retain(|(_, until)| Instant::now() < *until);

        if let Some(scrubber) = scrubber {
            scrubber.stop();
            self.0.push((scrubber, Instant::now() + CLOSE_TIMEOUT));
        }
    }

    /// Blocks until the scrubbers have released their disks, or their time is up.
    pub fn wait(&self) {
        for (scrubber, until) in &self.0 {
            scrubber.wait(until.saturating_duration_since(Instant::now()));
        }
    }
}
