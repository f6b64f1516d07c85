//! Serves storage pools in `plinthd`.
//!
//! ```text
//!   control socket ─▶ PoolManager ─▶ PoolWorker: one thread per pool ─▶ pool_store::OpenPool ─▶ TargetFrontend ─▶ iSCSI target
//!                          └─▶ Router ── group "pools" ──▶ the node that serves the pool
//! ```
//!
//! The resource agent starts the worker of a replicated pool. The workers of local pools start with the daemon.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agent;
mod disk_names;
mod disks;
mod frontend;
mod integrity;
mod local_pools;
mod manager;
mod mirrors;
mod ownership;
mod router;
mod served_pool;
mod shared_pools;
mod timed_disk;
mod worker;

use std::sync::Arc;

use ha_target::agents::TargetHost;
use target_daemon::ledger_driver::LedgerStore;

pub use manager::PoolManager;
pub use ownership::check_conf_change;

/// The daemon in which pools run.
pub trait PoolHost: TargetHost {
    /// The store for the reservations of clustered LUNs.
    fn ledger(self: Arc<Self>) -> Arc<LedgerStore>;
    /// Whether `path` is one of the daemon's devices, or the block device of one.
    fn provides_device(&self, path: &str) -> bool;
    /// One of the daemon's devices.
    fn device(&self, name: &str) -> Option<Arc<dyn block::BlockDevice>>;
    /// This node's incarnation in its cluster.
    fn cluster_incarnation(&self) -> Option<base::NodeIncarnation>;
}
