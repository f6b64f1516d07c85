//! What pools need from the daemon.
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use target_engine::ledger_driver::LedgerStore;

use crate::access_store::AccessStore;
use crate::ha_target::agents::TargetHost;
use crate::keys::KeyStore;

/// A node's service at which other clusters fence their nodes.
#[derive(Serialize, Deserialize)]
pub struct FenceService {
    /// Where it listens.
    pub address: SocketAddr,
    /// The clusters whose keys it has.
    pub clusters: Vec<String>,
}

/// The daemon in which pools run.
pub trait PoolHost: TargetHost {
    /// The store for the reservations of clustered LUNs.
    fn ledger(self: Arc<Self>) -> Arc<LedgerStore>;
    /// The cluster's hosts and tokens.
    fn access_store(&self) -> Arc<AccessStore>;
    /// The keys of encrypted pools.
    fn key_store(&self) -> Arc<KeyStore>;
    /// Whether `path` is one of the daemon's devices, or the block device of one.
    fn provides_device(&self, path: &str) -> bool;
    /// One of the daemon's devices.
    fn device(&self, name: &str) -> Option<Arc<dyn block::BlockDevice>>;
    /// The TCP port for NVMe hosts.
    fn nvme_port(&self) -> u16;
    /// This node's fence service, if it is running.
    fn fence_service(&self) -> Option<FenceService>;
    /// This node's incarnation in its cluster.
    fn cluster_incarnation(&self) -> Option<base::NodeIncarnation>;
    /// The same with the epoch at which it has joined, while it is a member.
    fn member_incarnation(&self) -> Option<base::NodeIncarnation>;
}
