//! Starts and stops the replicator.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use base::{Root, lock};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::request::ReplicatorRequest;

use crate::REVISIONS_DIRECTORY;
use crate::api::ResourceStatus;
use crate::daemon::cluster::{ClusterWorkerHandle, ReplicaClusterLink};
use crate::daemon::devices::ReplicaDevices;
use crate::daemon::handlers::run_handler;
use crate::daemon::host::DaemonServices;
use crate::daemon::notify::UserNotifier;
use crate::daemon::proc;
use crate::daemon::role_worker::RoleWorkers;
use crate::daemon::running::ReplicatorSlot;
use crate::{PersistedConfig, Replicator, RestoreFailure};

/// The directory for divergence snapshots, which hold the data discarded after a split brain.
const DIVERGENCE_SNAPSHOT_DIR: &str = "/var/lib/plinth/kept";
/// The configuration files that `drbdadm` reads. Even if none exists, an earlier daemon may have left resources to restore.
const DRBD_CONF_PATHS: &[&str] =
    &["/etc/drbd-84.conf", "/etc/drbd-83.conf", "/etc/drbd-82.conf", "/etc/drbd-08.conf", "/etc/drbd.conf"];

/// A daemon that owns a replicator.
pub trait ReplicaHost: DaemonServices {
    /// The daemon's single manager.
    fn replicas(&self) -> Arc<ReplicaManager>;
}

/// A node's replicator, which may not be running.
pub struct ReplicaManager {
    pub(crate) slot: Arc<ReplicatorSlot>,
    /// Locked only while the replicator's slot is.
    cluster_worker: Mutex<Option<ClusterWorkerHandle>>,
    pub(crate) devices: Arc<ReplicaDevices>,
    pub(crate) role_workers: Arc<RoleWorkers>,
    pub(crate) notifier: UserNotifier,
}

impl Default for ReplicaManager {
    fn default() -> ReplicaManager {
        let slot = Arc::<ReplicatorSlot>::default();
        let devices = Arc::<ReplicaDevices>::default();
        let role_workers = Arc::new(RoleWorkers::new(Arc::clone(&slot), Arc::clone(&devices)));
        let notifier = UserNotifier {
            slot: Arc::clone(&slot),
            devices: Arc::clone(&devices),
            role_workers: Arc::clone(&role_workers),
        };

        ReplicaManager { slot, cluster_worker: Mutex::default(), devices, role_workers, notifier }
    }
}

impl ReplicaManager {
    /// The replicator, if it is running.
    pub fn replicator(&self) -> Option<Arc<Replicator>> {
        self.slot.replicator()
    }

    /// All resources, or `None` if the replicator does not reply. A node without a replicator has no resources.
    pub fn view(&self) -> Option<Vec<ResourceStatus>> {
        self.replicator().map_or(Some(Vec::new()), |replicator| replicator.view())
    }

    /// The replicator's configuration. Empty if it is not running.
    pub fn config(&self) -> PersistedConfig {
        self.replicator().map(|replicator| replicator.persisted_config()).unwrap_or_default()
    }

    /// The names of the replicated devices whose backing disk is `name`.
    pub fn devices_on(&self, name: &str) -> Vec<String> {
        let config = self.config();
        let volumes = config.resources().flat_map(|(resource, _)| config.volumes(resource));
        let on_disk = volumes.filter(|volume| volume.disk.is_some_and(|(disk, ..)| disk == name));
        on_disk.map(|volume| format!("/dev/drbd{}", volume.minor)).collect()
    }

    /// The disks that hold the data or metadata of one replicated device. An indexed metadata device is not listed, because `create-md`
    /// must be able to write its other slots.
    pub fn exclusive_disks(&self) -> Vec<String> {
        let disks_of = |request: &ReplicatorRequest| match request {
            ReplicatorRequest::Attach { disk, meta_disk: MetaDisk::Dedicated(meta), .. } => {
                vec![disk.clone(), meta.clone()]
            }
            ReplicatorRequest::Attach { disk, .. } => vec![disk.clone()],
            _ => Vec::new(),
        };

        let list = |config: &PersistedConfig| config.requests.iter().flat_map(disks_of).collect();
        self.replicator().map(|replicator| replicator.with_persisted_config(list)).unwrap_or_default()
    }

    /// Why devices of the previous daemon could not be restored. Forgets those that `resources` shows to be healthy again.
    pub fn restore_problems(&self, resources: &[ResourceStatus]) -> Vec<RestoreFailure> {
        let problems = &mut self.slot.lock().problems;
        for volume in
            resources.iter().filter(|resource| resource.is_healthy()).flat_map(|resource| &resource.volumes)
        {
            problems.retain(|problem| problem.devices.first() != Some(&format!("/dev/drbd{}", volume.minor)));
        }

        problems.clone()
    }

    /// Whether this node has joined the group that decides which replica continues.
    pub fn is_in_group(&self) -> bool {
        self.link().is_some_and(|link| link.is_in_group())
    }

    /// Whether a resource's peer has been identified, and is running in this node's cluster now.
    pub fn is_peer_member(&self, resource: &str) -> bool {
        self.link().is_some_and(|link| link.is_peer_member(resource))
    }

    /// Requests the cluster's verdict before promoting a disconnected secondary, just as a primary does after losing its peer.
    pub fn claim(&self, resource: &str) {
        for link in self.link().iter() {
            link.claim(resource);
        }
    }

    pub(crate) fn link(&self) -> Option<Arc<ReplicaClusterLink>> {
        let _started = self.slot.lock();
        lock(&self.cluster_worker).as_ref().map(|cluster_worker| Arc::clone(&cluster_worker.link))
    }

    /// Stops the replicator. `timeout` bounds the wait for its peers.
    pub fn stop(&self, root: &Root, timeout: Duration) {
        let (cluster_worker, replicator) = {
            let mut running = self.slot.lock();
            if let Err(e) = running.journal.close(root) {
                tracing::error!(
                    error = %e,
                    "cannot merge the replicator's configuration journal; a daemon of an older release will not restore all \
                     replicated devices"
                );
            }

            (lock(&self.cluster_worker).take(), running.replicator.take())
        };

        // Stop the cluster worker first, because it needs the replicator to demote the clustered devices.
        cluster_worker.into_iter().for_each(ClusterWorkerHandle::stop);
        if let Some(replicator) = replicator {
            replicator.disconnect_for_shutdown(timeout / 2);
        }
    }
}

/// Whether the files below `root` require a replicator.
pub fn is_configured(root: &Root) -> bool {
    DRBD_CONF_PATHS.iter().any(|file| root.join(file).exists()) || root.join(PersistedConfig::FILE).exists()
}

/// The minor to which a request attaches a disk, if it is an attach request.
pub(crate) fn attached_minor(request: &ReplicatorRequest) -> Option<u32> {
    if let ReplicatorRequest::Attach { minor, .. } = request { Some(*minor) } else { None }
}

/// Starts the replicator unless it is running, and restores the previous daemon's devices.
pub fn start(host: &Arc<dyn ReplicaHost>) -> anyhow::Result<()> {
    let manager = host.replicas();
    let mut running = manager.slot.lock();
    if running.replicator.is_some() {
        return Ok(());
    }

    let services: Arc<dyn DaemonServices> = Arc::<dyn ReplicaHost>::clone(host);
    let mut cluster_worker = ClusterWorkerHandle::new(&services);
    let link = Arc::clone(&cluster_worker.link);
    let mut minors = Vec::new();
    let root = host.root().clone();
    let handler = Arc::new(move |name: &str, minor: u32| run_handler(&root, name, minor));
    let replicator = Replicator::start(host.reactor(), host.registry(), handler, link);
    let replicator = Arc::new(replicator.context("cannot start the replicator")?);

    cluster_worker
        .start(&services, &replicator, &manager.notifier)
        .context("cannot start the replicator's cluster worker")?;
    *lock(&manager.cluster_worker) = Some(cluster_worker);
    replicator.set_revocation_root(host.root().clone());
    replicator.set_checksum_dir(host.root().join(scrub::DIRECTORY));
    replicator.set_snapshot_dir(host.root().join(DIVERGENCE_SNAPSHOT_DIR));
    replicator
        .set_revision_dir(host.root().join(REVISIONS_DIRECTORY))
        .with_context(|| format!("cannot use {REVISIONS_DIRECTORY}"))?;

    match PersistedConfig::load(host.root()) {
        Ok(None) => {}
        Ok(Some(config)) => {
            // The workers must exist before a restored device appears. Their threads wait until the replicator is running.
            for resource in config.auto_promote.keys() {
                manager
                    .role_workers
                    .start(&services, resource, None)
                    .context("cannot start the thread for auto-promote")?;
            }

            running.problems = replicator.restore(&config);
            minors = config.requests.iter().filter_map(attached_minor).collect();
        }
        Err(e) => {
            let message =
                format!("cannot restore the replicated devices: {e}; run `drbdadm up all` to recreate them");
            running.problems = vec![RestoreFailure { message, devices: Vec::new() }];
        }
    }

    for problem in running.problems.iter() {
        tracing::error!(
            error = %problem.message,
            "replicator configuration was not fully restored"
        );
    }

    let weak_host = Arc::downgrade(host);
    let save = move || {
        if let Some(host) = weak_host.upgrade() {
            host.replicas().slot.save(host.root());
        }
    };

    if let Err(e) = replicator.follow_peer_resizes(save) {
        tracing::error!(error = %e, "cannot follow peer resizes; if a peer's disk grows, run `drbdadm resize` on this node too");
    }

    if let Err(e) = proc::publish(host.root(), &replicator) {
        tracing::error!(
            path = %proc::FILE, error = %e,
            "cannot publish the replacement for /proc/drbd; programs that read it will find no devices"
        );
    }

    running.replicator = Some(Arc::clone(&replicator));

    // The disks may have grown since the last save.
    running.save(host.root());
    drop(running);

    if let Err(error) = crate::local::migrate_disk_bindings(host.root(), &replicator.persisted_config()) {
        tracing::warn!(%error, "cannot update the identities of the replicas' disks");
    }

    let all: Vec<u32> = replicator.with_persisted_config(|config| config.minors().collect());
    for minor in all {
        manager.devices.update_aliases(&**host, &replicator, minor);
    }

    for minor in minors {
        manager.notifier.disk_appeared(&**host, &replicator, minor);
    }
    Ok(())
}
