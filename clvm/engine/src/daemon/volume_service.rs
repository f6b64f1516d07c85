//! The life cycle of the node's volume engine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;

use crate::daemon::cluster::{self, ClusterHost, SharedVolumes};
use crate::daemon::maintenance::Maintenance;
use crate::{JoinError, VolumeEngine};

#[derive(Default)]
struct RunningVolumes {
    engine: Option<Arc<VolumeEngine>>,
    /// Set if this node is configured for a cluster.
    shared: Option<SharedVolumes>,
}

/// The node's volume engine, with its background worker and its connection to the cluster.
#[derive(Default)]
pub struct VolumeService {
    running: Mutex<RunningVolumes>,
    pub(crate) maintenance: Arc<Maintenance>,
}

impl VolumeService {
    /// Reactivates the previous daemon's volumes in `engine`, and makes it the running engine.
    pub fn prepare(&self, engine: VolumeEngine) {
        let engine = Arc::new(engine);
        engine.restore();
        lock(&self.running).engine = Some(engine);
    }

    /// The engine, unless the service has stopped.
    pub fn engine(&self) -> Option<Arc<VolumeEngine>> {
        lock(&self.running).engine.clone()
    }

    /// Announces the restored volumes, calls `join`, and then starts the background worker.
    ///
    /// # Errors
    /// `join` failed.
    pub fn start(&self, join: impl FnOnce() -> std::io::Result<()>) -> std::io::Result<()> {
        let Some(engine) = self.engine() else { return Ok(()) };
        engine.reannounce_devices();
        join()?;

        // Volumes on other subsystems' devices are restored when those devices appear.
        self.maintenance.update(&engine);
        Ok(())
    }

    /// Connects the volumes to the node's cluster as soon as the node is a member.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn join_cluster(&self, host: Arc<dyn ClusterHost>) -> std::io::Result<()> {
        let mut running = lock(&self.running);
        match (&running.shared, &running.engine) {
            (Some(shared), _) => shared.notify_joined(),
            (None, Some(engine)) => running.shared = Some(cluster::start(host, engine, &self.maintenance)?),
            (None, None) => {}
        }
        Ok(())
    }

    /// Implements [`crate::VolumeHost::wait_for_join`].
    ///
    /// # Errors
    /// The node is in a cluster, but the engine has not joined within `timeout`.
    pub fn wait_for_cluster(&self, timeout: Duration) -> Result<bool, JoinError> {
        let link = lock(&self.running).shared.as_ref().map(SharedVolumes::link);
        link.map_or(Ok(false), |link| link.wait_until_connected(timeout))
    }

    /// How long this node has been suspended in its cluster, if it is.
    pub(crate) fn suspended(&self) -> Option<Duration> {
        lock(&self.running).shared.as_ref().and_then(SharedVolumes::suspended)
    }

    /// Stops the background worker.
    pub fn quiesce(&self) {
        self.maintenance.stop();
    }

    /// Stops the background worker, the cluster thread and the engine, in that order.
    pub fn stop(&self) {
        let RunningVolumes { engine, shared } = std::mem::take(&mut *lock(&self.running));
        self.maintenance.stop();
        drop(shared);

        if let Some(engine) = engine {
            engine.stop();
        }
    }
}
