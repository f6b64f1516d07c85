//! [`VolumeEngine`], which handles the requests.
//!
//! The engine's parts own the state, and each has its own lock. The engine and its submodules only decide in which
//! order a request visits the parts. A change takes its locks in this order: the VG lock, the cluster's change
//! lock, and then [`VolumeEngine::changes`].

mod activation;
mod backup_steps;
mod commit;
mod fencing;
mod reactivation;
mod reload;
mod status;

use std::fmt;
use std::sync::Arc;

use base::Root;
use block::Registry;
use clvm_core::map::mirror::ScrubMode;
use clvm_formats::metadata::Uuid;

use crate::active_groups::{ActiveGroups, groups_by_pv};
use crate::api::{DeviceRange, ScrubRequest};
use crate::autoextend_policies::CurrentPolicies;
use crate::backup_snapshots::BackupTable;
use crate::cluster_locks::{CLUSTER_JOIN_TIMEOUT, ClusterLocks, PeerNodes};
use crate::decided_groups::DecidedGroups;
use crate::devices::PvDevices;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::host::VolumeHost;
use crate::open_pv::OpenPv;
use crate::probes::ChangeLock;
use crate::remote_suspensions::RemoteSuspensions;
use crate::reservations::Reservations;
use crate::resync_thread::ResyncThread;
use crate::retained_names::{RetainedNames, volume_names};
use crate::scanning::VgScanner;
use crate::table_swap::{DesiredGroup, swap_tables};
use crate::users::VolumeUsers;
use crate::waiting_volumes::WaitingVolumes;

/// The volume engine of a node.
pub struct VolumeEngine {
    pub(crate) root: Root,
    pub(crate) devices: Arc<PvDevices>,
    pub(crate) resync_thread: ResyncThread,
    pub(crate) host: Arc<dyn VolumeHost>,
    /// Serializes changes. Queries do not wait for this lock.
    pub(crate) changes: ChangeLock,
    pub(crate) groups: Arc<ActiveGroups>,
    pub(crate) waiting: Arc<WaitingVolumes>,
    pub(crate) scanner: VgScanner,
    pub(crate) users: VolumeUsers,
    pub(crate) cluster: ClusterLocks,
    pub(crate) reservations: Arc<Reservations>,
    pub(crate) policies: CurrentPolicies,
    pub(crate) decided: DecidedGroups,
    pub(crate) backups: BackupTable,
    retained_names: RetainedNames,
    suspensions: RemoteSuspensions,
}

impl fmt::Debug for VolumeEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VolumeEngine({} groups)", self.groups.view().len())
    }
}

impl VolumeEngine {
    /// Creates the engine for a node's devices. No volume is active until [`VolumeEngine::restore`] is called.
    pub fn new(root: Root, registry: Arc<Registry>, host: Arc<dyn VolumeHost>) -> VolumeEngine {
        let devices = Arc::new(PvDevices::new(registry, Arc::clone(&host)));
        let groups = Arc::<ActiveGroups>::default();
        let waiting = Arc::new(WaitingVolumes::new(root.clone()));

        VolumeEngine {
            scanner: VgScanner::new(root.clone(), host.clone(), devices.clone(), groups.clone()),
            users: VolumeUsers::new(host.clone(), devices.clone(), groups.clone()),
            cluster: ClusterLocks::new(host.clone()),
            reservations: Arc::new(Reservations::new(host.clone(), devices.clone(), groups.clone())),
            retained_names: RetainedNames::new(
                root.clone(),
                host.clone(),
                devices.clone(),
                groups.clone(),
                waiting.clone(),
            ),
            decided: DecidedGroups::load(&root),
            resync_thread: ResyncThread::default(),
            changes: ChangeLock::new(),
            policies: CurrentPolicies::default(),
            backups: BackupTable::default(),
            suspensions: RemoteSuspensions::new(),
            root,
            devices,
            host,
            groups,
            waiting,
        }
    }

    /// Writes the state file from which the next daemon reactivates the volumes.
    pub(crate) fn save(&self) {
        self.waiting.save(&self.groups);
    }

    /// Handles [`crate::api::ReadDevice`].
    ///
    /// # Errors
    /// The device does not exist, or the read fails.
    pub fn read(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        self.devices.read(range)
    }

    /// Handles [`crate::api::ReadDevice`] for read-only clients, which may read only PV labels and VG metadata.
    ///
    /// # Errors
    /// The device does not exist, the read fails, or the range holds user data.
    pub fn read_metadata(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        self.devices.read_metadata(range)
    }

    /// Handles [`crate::api::WriteDevice`].
    ///
    /// # Errors
    /// The device does not exist, or the write fails.
    pub fn write(&self, range: &DeviceRange) -> Result<(), VolumeError> {
        self.devices.write(range)
    }

    /// Switches a VG to the desired state, and updates its devices in the registry. The caller must serialize changes.
    pub(crate) fn apply_desired<T>(
        &self,
        active_group: Option<ActiveGroup>,
        desired: DesiredGroup,
        write: impl FnOnce() -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        let is_namesake =
            |other: &&ActiveGroup| other.vg.name == desired.vg.name && other.vg.uuid != desired.vg.uuid;
        if let Some(other) = self.groups.view().iter().find(is_namesake) {
            return Err(VolumeError::name_in_use(&other.vg));
        }

        if active_group.is_none() {
            self.users.revoke_users_after_takeover(&desired.vg, &self.waiting)?;
        }

        let mut group = active_group.unwrap_or_else(|| ActiveGroup::new(desired.vg.clone()));
        let before = group.devices();
        let deactivated: Vec<Uuid> = group
            .requested_lvs
            .keys()
            .copied()
            .filter(|uuid| !desired.requested_lvs.contains_key(uuid))
            .collect();

        let old_names = volume_names(&group.vg, &group.requested_lvs);
        let new_names = volume_names(&desired.vg, &desired.requested_lvs);
        self.retained_names.claim_names(&desired.vg, &new_names)?;

        // A backup holds its volumes open, so it must end before their users are checked.
        self.backups.invalidate_before_change(&group, &desired, &|name| self.users.describe(name).is_empty());
        self.users.check_unused(&group, &deactivated)?;
        self.groups.check_stacked_pvs_keep_names(&group, &desired.vg)?;

        let old = group.pvs.clone();
        let vg = group.vg.clone();

        // Dropping this releases the reservations that the stored VG does not need, so it must outlive `replace`.
        let _reservations = self.reservations.reserve_new(&group, &desired)?;
        let result = swap_tables(&mut group, desired, &self.resync_thread, write)?;

        self.cluster.release(&vg, &deactivated);
        let after = group.devices();

        if group.requested_lvs.is_empty() {
            group.pvs.clear();
        }

        let open_pvs = group.pvs.clone();
        self.groups.replace(vg.uuid, group);

        self.retained_names.update(old_names, &new_names);
        self.users.update_registry(&before, &after);
        self.devices.flush_and_release(
            old.into_iter().filter(|(uuid, _)| !open_pvs.contains_key(uuid)).map(|(_, pv)| pv),
        );
        self.save();
        Ok(result)
    }

    /// Announces all devices again, because some of their users may have started after the first announcement.
    pub fn reannounce_devices(&self) {
        let groups = self.groups.all();
        for name in groups.iter().flat_map(|group| group.devices().into_keys()) {
            self.host.device_added(&name);
        }
    }

    /// Stops all work on the volumes. They stay in the state file of active volumes.
    pub fn stop(&self) {
        self.backups.invalidate_snapshots("the node daemon is shutting down", false);
        let _guard = self.changes.lock();
        let mut groups = self.groups.take_all();

        // Stop a VG before the VGs that hold its PVs, which must still accept its last writes.
        let pvs = groups_by_pv(&groups);
        groups.sort_by_cached_key(|group| group.devices().keys().any(|name| pvs.contains_key(name)));

        for group in &groups {
            group.stop_resyncs();
            for pool in &group.objects.pools {
                if let Err(e) = pool.commit() {
                    tracing::error!(vg = %group.vg.name, error = %e, "cannot commit the thin pool at shutdown");
                }
            }

            for name in group.devices().keys() {
                drop(self.devices.registry().remove(name));
            }
        }

        let pvs: Vec<OpenPv> = groups.iter().flat_map(|group| group.pvs.values().cloned()).collect();
        drop(groups);
        self.resync_thread.stop();
        self.devices.flush_and_release(pvs.into_iter());
    }

    /// Sets the interface to the other nodes when this node joins a cluster, and clears it when the node leaves.
    pub fn set_peer_nodes(&self, peers: Option<Arc<dyn PeerNodes>>) {
        self.cluster.set_peer_nodes(peers);
    }

    /// Handles [`crate::api::AwaitCluster`].
    ///
    /// # Errors
    /// The node is in a cluster, but its volume engine has not joined. The message says why.
    pub fn await_cluster_membership(&self) -> Result<bool, VolumeError> {
        self.cluster
            .wait_for_peers(CLUSTER_JOIN_TIMEOUT)
            .map(|peers| peers.is_some())
            .map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Handles [`crate::api::StartScrub`].
    ///
    /// # Errors
    /// The volume is not an active raid, is not in sync, or is already being scrubbed.
    pub fn start_scrub(&self, request: &ScrubRequest) -> Result<(), VolumeError> {
        let _guard = self.changes.lock();
        let path = format!("{}/{}", request.group, request.volume);
        let images = self.groups.by_name(&request.group).and_then(|group| {
            let lv = group.vg.lv(&request.volume)?.uuid;
            group.objects.images.into_iter().find(|images| images.lv == lv && !images.is_moving())
        });

        let images = images.ok_or_else(|| {
            VolumeError::new(format!("{path} is not a RAID volume that is active on this node."))
        })?;
        let mode = if request.repair { ScrubMode::Repair } else { ScrubMode::Check };

        images.mirror.start_scrub(mode).map_err(|e| VolumeError::busy(format!("Cannot scrub {path}: {e}.")))
    }
}
