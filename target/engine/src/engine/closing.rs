//! The slow part of removing LUNs and sessions, which a request performs after it has released the control plane's lock.
//!
//! ```text
//!   locked: the workers abort the tasks ─▶ unlocked: the tasks end, the disks are flushed ─▶ locked: the LUNs are released ─▶ reply
//! ```

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use block::BlockDevice;

use super::units::BackedUnit;
use super::worker_replies::{WORKER_REPLY_TIMEOUT, WorkerReplies};

/// How long to wait for unflushed writes when closing a backing store, or a series of them.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request that replaces LUNs waits for the old ones' tasks while it holds the lock.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Backing stores that are closed within this time of each other count as one series.
const CLOSE_SERIES_GAP: Duration = Duration::from_millis(500);

/// When the current series of closes began, and when its last close ended.
#[derive(Clone, Default)]
pub(super) struct CloseSeries(Arc<Mutex<Option<(Instant, Instant)>>>);

impl CloseSeries {
    /// Flushes a device before it is closed. A series shares one timeout, because its LUNs may all be on one hung disk.
    pub fn flush(&self, device: &dyn BlockDevice) {
        let current = base::lock(&self.0).filter(|(_, last)| last.elapsed() <= CLOSE_SERIES_GAP);
        let since = current.map_or_else(Instant::now, |(since, _)| since);

        device.flush_and_release(CLOSE_FLUSH_TIMEOUT.saturating_sub(since.elapsed()));
        *base::lock(&self.0) = Some((since, Instant::now()));
    }
}

/// The sessions and LUNs that one request has removed, and whose tasks may still be running.
pub(crate) struct PendingCloses {
    pub(super) sessions: Vec<WorkerReplies<()>>,
    pub(super) units: Vec<(Arc<BackedUnit>, WorkerReplies<()>)>,
    replacement_deadline: Option<Instant>,
    series: CloseSeries,
}

impl PendingCloses {
    pub(super) fn new(series: CloseSeries) -> PendingCloses {
        PendingCloses { sessions: Vec::new(), units: Vec::new(), replacement_deadline: None, series }
    }

    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.units.is_empty()
    }

    /// Splits off the LUNs whose tasks end promptly.
    pub(super) fn take_responsive(&mut self) -> PendingCloses {
        let mut responsive = PendingCloses::new(self.series.clone());

        if !self.units.is_empty() {
            let deadline = *self.replacement_deadline.get_or_insert(Instant::now() + REPLACEMENT_TIMEOUT);
            responsive.units.extend(self.units.extract_if(.., |(_, replies)| replies.wait_until(deadline)));
        }
        responsive
    }

    /// Waits for the tasks, and flushes the LUNs' disks. Returns false if a disk has not completed its requests in time.
    pub fn wait(&mut self) -> bool {
        let deadline = Instant::now() + WORKER_REPLY_TIMEOUT;
        let mut all = self.sessions.iter_mut().chain(self.units.iter_mut().map(|(_, replies)| replies));

        let is_drained = all.all(|replies| replies.wait_until(deadline));
        if !is_drained {
            tracing::error!(timeout = ?WORKER_REPLY_TIMEOUT, "timed out waiting for the commands of a closed session or LUN");
        }

        for device in self.units.iter().filter_map(|(unit, _)| unit.device()) {
            self.series.flush(&*device);
        }
        is_drained
    }
}
