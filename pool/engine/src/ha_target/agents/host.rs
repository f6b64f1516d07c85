//! What the agents need from the daemon's other subsystems.

use std::path::PathBuf;
use std::sync::Arc;

use replicator_engine::daemon::{HostError, ReplicaHost};
use target_engine::ServiceTargets;
use target_engine::tgtd::TargetHandle;

use super::configured::{ConfigCache, ConfiguredTargets};
use super::connection_tracker::ConnectionTracker;

/// The state that all agents of a daemon share.
#[derive(Default)]
pub struct AgentState {
    config: ConfigCache,
    pub(super) connections: Arc<ConnectionTracker>,
    /// For each replica, the volumes that it was started without. Their disks may only be late.
    pub(super) missing_disks: std::sync::Mutex<std::collections::BTreeMap<String, Vec<u16>>>,
}

/// The daemon in which the agents run. Threads hold only weak references to it.
pub trait TargetHost: ReplicaHost {
    /// Makes a resource match the drbd.conf at `file`.
    fn adjust_replica(&self, resource: &str, file: String) -> anyhow::Result<()>;
    /// Attaches the disk of one of its volumes.
    fn attach_replica_disk(&self, resource: &str, volume: u16, file: String) -> anyhow::Result<()>;
    /// Connects it to its peer.
    fn connect_replica(&self, resource: &str, file: String) -> anyhow::Result<()>;

    /// The daemon's single instance of the shared state.
    fn agent_state(&self) -> Arc<AgentState>;
    /// The text of the cluster.conf that this node uses, or will use when it joins.
    fn cluster_conf(&self) -> Option<String>;
    /// The target engine's table of the targets that are services.
    fn service_targets(&self) -> Arc<ServiceTargets>;
    /// The target engine, if it is running.
    fn target_engine(&self) -> Option<TargetHandle>;
    /// Starts the target engine unless it is running.
    fn start_target_engine(self: Arc<Self>) -> anyhow::Result<()>;
    /// Whether the daemon can attach devices to the kernel.
    fn can_attach(&self) -> bool;
    /// Attaches a device to the kernel, and returns the path of its block device.
    fn attach(&self, device: &str) -> Result<PathBuf, HostError>;
}

/// Returns the current targets, and passes their names to the target engine.
pub(super) fn refresh_targets(host: &dyn TargetHost) -> Arc<ConfiguredTargets> {
    let text = host.cluster_conf();

    host.agent_state().config.refresh(host.root(), text, &host.service_targets())
}
