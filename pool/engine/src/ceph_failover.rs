//! Moves a pool off a node that has lost its path to Ceph, long before the image's requests time out.
//!
//! If Ceph itself is slow or down, a move would not help, and the hosts should keep waiting. So the node tries the overdue read with a
//! new client, and leaves only if that fails here and works on another node.

use std::time::{Duration, Instant};

use pool_catalog::{ErrorKind, PoolError, PoolResult};
use serde_json::Value;

use crate::ceph_path::{CHECK_INTERVAL, PROBE_TIMEOUT, abandon, unreachable_offset};
use crate::manager::PoolManager;
use crate::router::Destination;
use crate::worker::PoolWorker;

/// Precedes `POOL/OFFSET` in a router's address. No pool has such a name, so earlier releases decline the request.
const PROBE_PREFIX: &str = "ceph/";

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
