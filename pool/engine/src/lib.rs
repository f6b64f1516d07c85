//! Serves storage pools in `plinthd`.
//!
//! ```text
//!   control socket ─▶ PoolManager ─▶ PoolWorker: one thread per pool ─▶ pool_store::OpenPool ─▶ TargetFrontend ─▶ iSCSI target
//!                          └─▶ Router ── group "pools" ──▶ the node that serves the pool
//! ```
//!
//! The resource agent starts the worker of a replicated pool. The workers of local pools start with the daemon.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod access_requests;
mod access_store;
mod agent;
mod ceph_failover;
mod ceph_path;
pub mod claims;
mod config;
mod copies;
mod credentials;
mod disk_claim;
mod disk_names;
mod disks;
mod erasure;
mod frontend;
pub mod ha_target;
mod host;
mod import;
mod import_source;
mod in_doubt;
mod integrity;
mod keys;
mod local_checksums;
mod local_disks;
mod local_pools;
mod manager;
mod members;
mod mirrors;
mod nodes;
mod offline;
mod ownership;
mod pool_thread;
mod remote_pools;
mod router;
mod served_pool;
mod shared_pools;
mod stalls;
mod subsystems;
mod timed_disk;
mod transfers;
mod watch;
mod worker;

pub use access_store::AccessStore;
pub use host::{FenceService, PoolHost};
pub use keys::KeyStore;
pub use manager::PoolManager;
pub use offline::{open_offline, present_disks};
pub use ownership::{check_conf_change, is_own_volume};
