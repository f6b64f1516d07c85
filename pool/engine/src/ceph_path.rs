//! Finds out that this node has lost its path to a pool's Ceph image, and then stops the pool without waiting for its requests.
//!
//! That is safe, because the next node blocklists this one's client.

use std::time::{Duration, Instant};

use crate::worker::{PoolWorker, WorkerState};

pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start or a stop waits between checks of the path.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The offset of a request that this node cannot complete, because it does not reach Ceph.
pub(crate) fn unreachable_offset(worker: &PoolWorker) -> Option<u64> {
    let image = worker.config().definition.device;
    let overdue = remote::find(&image).and_then(|disk| disk.image()?.overdue_offset());
    let is_opening = remote::is_image(&image) && matches!(worker.state(), WorkerState::Offline(..));

    overdue
        .or(is_opening.then_some(0))
        .filter(|offset| remote::probe_image(&image, *offset, PROBE_TIMEOUT).is_err())
}

/// Makes the pool stop without waiting for Ceph.
pub(crate) fn abandon(worker: &PoolWorker) {
    // Otherwise, the pool would try to open the image again.
    worker.request_stop();

    if let Some(disk) = remote::find(&worker.config().definition.device)
        && let Some(image) = disk.image()
    {
        image.abandon();
    }
}

/// Requests a stop, and waits a part of `timeout` for the case that Ceph holds it up. Returns the remaining time.
pub(crate) fn hasten_stop(worker: &PoolWorker, timeout: Duration) -> Duration {
    let started = Instant::now();
    let is_image = remote::is_image(&worker.config().definition.device);

    while is_image
        && started.elapsed() + CHECK_INTERVAL + PROBE_TIMEOUT < timeout
        && worker.stop(CHECK_INTERVAL).is_err()
    {
        if unreachable_offset(worker).is_some() {
            abandon(worker);
        }
    }

    timeout.saturating_sub(started.elapsed())
}
