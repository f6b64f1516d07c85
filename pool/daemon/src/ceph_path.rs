//! Moves a pool off a node that has lost its path to Ceph, long before the image's requests time out.
//!
//! If Ceph itself is slow or down, a move would not help, and the hosts should keep waiting. So the node tries the overdue read with a
//! new client, and leaves only if that fails here and works on another node. It need not wait for its writes, because the next node
//! blocklists it.

use std::time::{Duration, Instant};

use pool_catalog::{ErrorKind, PoolError, PoolResult};
use serde_json::Value;

use crate::manager::PoolManager;
use crate::router::Destination;
use crate::worker::{PoolWorker, WorkerState};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start or a stop waits between checks of the path.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Precedes `POOL/OFFSET` in a router's address. No pool has such a name, so earlier releases decline the request.
const PROBE_PREFIX: &str = "ceph/";

/// The offset of a request that this node cannot complete, because it does not reach Ceph.
fn unreachable_offset(worker: &PoolWorker) -> Option<u64> {
    let image = worker.config().definition.device;
    let overdue = remote::find(&image).and_then(|disk| disk.image()?.overdue_offset());
    let is_opening = remote::is_image(&image) && matches!(worker.state(), WorkerState::Offline(..));

    overdue
        .or(is_opening.then_some(0))
        .filter(|offset| remote::probe_image(&image, *offset, PROBE_TIMEOUT).is_err())
}

/// Makes the pool stop without waiting for Ceph.
fn abandon(worker: &PoolWorker) {
    // Otherwise, the pool would try to open the image again.
    worker.request_stop();

    if let Some(disk) = remote::find(&worker.config().definition.device)
        && let Some(image) = disk.image()
    {
        image.abandon();
    }
}

impl PoolManager {
    /// Answers another node's question whether this one reaches a pool's image.
    pub(crate) fn resolve_probe(&self, address: &str) -> Option<Destination> {
        let (name, offset) = address.strip_prefix(PROBE_PREFIX)?.split_once('/')?;
        let offset = offset.parse().ok().filter(|_| self.worker(name).is_none())?;
        let pool = self.clustered_pools().into_iter().find(|pool| pool.name == name)?;

        Some(Destination::Task(Box::new(move || {
            remote::probe_image(&pool.device, offset, PROBE_TIMEOUT).ok().map(|()| Value::Null)
        })))
    }

    /// Gives the pool up if only other nodes reach its image, and returns that reason.
    pub(crate) fn leave_if_cut_off(&self, worker: &PoolWorker) -> Option<PoolError> {
        let offset = unreachable_offset(worker)?;
        self.router.forward(&format!("{PROBE_PREFIX}{}/{offset}", worker.name()), Value::Null).ok()?;

        tracing::warn!(pool = %worker.name(), "this node cannot reach the pool's Ceph image, but another one can; leaving the pool to it");
        abandon(worker);
        Some(
            ErrorKind::Unavailable.error(
                "this node cannot reach the pool's Ceph image, but another one can; see `plinth doctor`",
            ),
        )
    }

    /// Waits until a pool has started, or this node has left it to another one.
    pub(crate) fn wait_for_start(&self, worker: &PoolWorker, timeout: Duration) -> PoolResult {
        let deadline = Instant::now() + timeout;

        loop {
            let rest = deadline.saturating_duration_since(Instant::now());
            match worker.wait_until_online(rest.min(CHECK_INTERVAL)) {
                Err(error)
                    if error.kind == ErrorKind::Unavailable
                        && rest > CHECK_INTERVAL
                        && !worker.is_stopping() => {}
                result => return result.map(drop),
            }

            // The probes of both nodes must fit.
            if rest > CHECK_INTERVAL + 2 * PROBE_TIMEOUT
                && let Some(reason) = self.leave_if_cut_off(worker)
            {
                return Err(reason);
            }
        }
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
