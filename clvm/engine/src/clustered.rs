//! Clustered VGs, which other nodes use too.
//!
//! A change on this node first makes the other nodes suspend the volumes whose extents it moves. The metadata is then written,
//! and all nodes load it before the request completes ([`PeerNodes`]). A change on another node does the same to this node's volumes
//! ([`VolumeEngine::suspend_for_peer`], [`VolumeEngine::reload`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use base::lock;
use clvm_cluster::BackupStep;
use clvm_metadata::vg::{Flags, PhysicalVolume as Pv};
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_store::volume_lists::{self, VolumeList};
use clvm_store::{LvmConf, ScanResult};
use clvm_volume::mapping::{self, LvSnapshotRole};

use crate::api::{ActivateRequest, ClusterActivation, DeactivateRequest};
use crate::change_effects::{destructively_changed_lvs, remapped_lvs};
use crate::error::{JoinError, VolumeError};
use crate::group::ActiveGroup;
use crate::persisted::PersistedGroup;
use crate::table_swap::{DesiredGroup, SuspendedVolumes};
use crate::volumes::VolumeEngine;

/// How long I/O to fenced volumes may take to drain before an error is logged.
pub(crate) const DRAIN_ERROR_DELAY: Duration = Duration::from_secs(10);

/// How long a request waits for this node to join the other nodes of a quorate cluster.
const CLUSTER_JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a request waits for another node's change, which may itself be waiting for a node to be fenced.
pub(crate) const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The engine's interface to the other nodes.
pub trait PeerNodes: Send + Sync {
    /// Suspends I/O to these volumes of a VG on the other nodes until [`PeerNodes::reload`] is called.
    ///
    /// # Errors
    /// A node cannot suspend them, or this node has no quorum or is being fenced.
    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), VolumeError>;
    /// Makes the other nodes load the on-disk metadata. Returns a message for each node that failed.
    fn reload(&self, group: Uuid) -> Vec<String>;
    /// Makes the other nodes activate the named volumes of a VG. Returns a message for each node that failed.
    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Makes the other nodes deactivate the named volumes, or all volumes of the VG. Returns a message for each node that failed.
    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String>;
    /// Makes the other nodes run a step of a volume's backup or restore. Returns a message for each node that failed.
    fn step(&self, volume: Uuid, step: BackupStep) -> Vec<String>;
    /// Returns this node's ID and the IDs of all members.
    fn nodes(&self) -> (u32, Vec<u32>);
    /// Takes a volume's activation lock in exclusive or shared mode, or converts the lock if it is already held. Returns whether
    /// it was exclusive before, or `None` if it was not held.
    ///
    /// # Errors
    /// Other nodes are using the volume, and the message names them. The lock is unchanged.
    fn claim(
        &self,
        group: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, VolumeError>;
    /// Releases a volume's activation lock.
    fn release(&self, group: Uuid, volume: Uuid);
    /// Takes the VG lock for a change that the daemon itself makes. Dropping the result releases it.
    ///
    /// # Errors
    /// A command holds the lock.
    fn lock(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError>;
    /// Takes the VG's change lock. It prevents other nodes from changing the VG until this change or activation has finished, even
    /// if the command that holds the VG lock exits.
    ///
    /// # Errors
    /// Another node's change takes longer than `timeout`.
    fn lock_for_change(&self, group: &VolumeGroup, timeout: Duration) -> Result<Box<dyn Send>, VolumeError>;
}

/// The volumes that are suspended for a change on another node.
#[derive(Default)]
pub(crate) struct RemoteSuspension {
    /// All suspend requests up to this position in the cluster's message order have been processed.
    processed_position: u64,
    /// The positions of changes after `processed_position` that have already finished, by VG.
    finished_positions: BTreeMap<Uuid, u64>,
    /// The suspended volumes by VG, with the position of the suspend request.
    volumes: BTreeMap<Uuid, (u64, SuspendedVolumes, health::InFlight)>,
    /// The position of the latest suspend request that was accepted, by VG. Its volumes may still be draining.
    suspend_positions: BTreeMap<Uuid, u64>,
    /// The position of the latest reload request, by VG.
    reload_positions: BTreeMap<Uuid, u64>,
    /// The VG that is being reloaded, or that is being activated for another node.
    reloading_group: Option<Uuid>,
}

/// The previous state of activation locks: whether each was exclusive, or `None` if it was not held.
pub(crate) type PreviousLockModes = Vec<(Uuid, Option<bool>)>;

/// The cluster locks that a change has acquired and must release.
#[derive(Default)]
pub(crate) struct ClusterChange {
    /// The other nodes, or `None` if the VG is not clustered.
    pub peers: Option<Arc<dyn PeerNodes>>,
    /// The previous lock modes of the LVs that can no longer be shared.
    exclusive_locks: PreviousLockModes,
    /// The previous lock modes of the LVs that are removed or reduced.
    destructive_locks: PreviousLockModes,
    /// The VG before the change.
    before: Option<VolumeGroup>,
}

/// Whether several nodes may use a VG.
pub fn is_clustered(group: &VolumeGroup) -> bool {
    group.is_shared()
}

/// Rejects a clustered VG if one of its PVs may be accessed by only one node. `names` holds the device names of its PVs.
pub(crate) fn check_devices(group: &VolumeGroup, names: &BTreeMap<Uuid, String>) -> Result<(), VolumeError> {
    let mut names = group.pvs.iter().filter(|_| is_clustered(group)).filter_map(|pv| names.get(&pv.uuid));
    names.try_for_each(|name| remote::check_shared(name)).map_err(|reason| {
        VolumeError::new(format!(
            "VG {}: cannot use this PV in a clustered or shared volume group: {reason}",
            group.name
        ))
    })
}

/// Whether an LV can be active on several nodes concurrently. An LV with its own on-disk state can be active on only one.
pub fn can_be_shared(group: &VolumeGroup, name: &str) -> bool {
    let is_plain = |lv: &LogicalVolume| {
        let mut is_stacked = false;
        for segment in lv.segments.iter() {
            segment.for_each_underlying_lv(|_| is_stacked = true);
        }

        !is_stacked && lv.segments.iter().all(|segment| segment.descriptor().is_shareable)
    };
    group.lv(name).is_some_and(is_plain)
        && mapping::volume(group, name).is_ok_and(|volume| volume.role == LvSnapshotRole::None)
}

/// Returns a request template for activating volumes of a clustered VG on this node in shared mode.
///
/// # Errors
/// A PV is on two disks, and nothing shows which one is the original.
pub(crate) fn local_activation_request(
    scan: &ScanResult,
    vg: &VolumeGroup,
) -> Result<ActivateRequest, VolumeError> {
    if scan.duplicates_of(vg).any(|duplicate| !duplicate.is_in_use) {
        return Err(VolumeError::duplicates(vg, scan));
    }

    let device_of =
        |pv: &Pv| Some((pv.uuid.to_string(), scan.devices[scan.device_index(pv.uuid)?].name().to_owned()));
    let devices = vg.pvs.iter().filter_map(device_of).collect();
    Ok(ActivateRequest {
        group: vg.name.clone(),
        devices,
        cluster_activation: ClusterActivation::Local,
        ..ActivateRequest::default()
    })
}

impl VolumeEngine {
    /// Sets the interface to the other nodes when this node joins a cluster, and clears it when the node leaves.
    pub fn set_peer_nodes(&self, peers: Option<Arc<dyn PeerNodes>>) {
        *lock(&self.peer_nodes) = peers;
    }

    /// Waits until the other nodes can be reached, and returns them. Returns `None` if this node is not in a cluster.
    fn wait_for_peers(&self, timeout: Duration) -> Result<Option<Arc<dyn PeerNodes>>, JoinError> {
        let current_peers = || lock(&self.peer_nodes).clone();
        if let Some(peers) = current_peers() {
            return Ok(Some(peers));
        }

        let has_joined = self.host.wait_for_join(timeout)?;
        has_joined.then(|| current_peers().ok_or(JoinError::Evicted)).transpose()
    }

    /// Handles [`crate::api::AwaitCluster`].
    ///
    /// # Errors
    /// The node is in a cluster, but its volume engine has not joined. The message says why.
    pub fn await_cluster_membership(&self) -> Result<bool, VolumeError> {
        self.wait_for_peers(CLUSTER_JOIN_TIMEOUT)
            .map(|peers| peers.is_some())
            .map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Runs a request. If the request fails because this node has not joined the other nodes yet, waits for the join and retries once.
    /// No other change is blocked during the wait.
    pub(crate) fn retry_after_join<T>(
        &self,
        request: impl Fn() -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        match request() {
            Err(e) if e.needs_cluster => {
                // If the node does not join, the second refusal says why.
                drop(self.wait_for_peers(CLUSTER_JOIN_TIMEOUT));
                request()
            }
            result => result,
        }
    }

    /// Returns the other nodes if a VG is clustered.
    ///
    /// # Errors
    /// The VG is clustered, and the other nodes cannot be reached now.
    pub(crate) fn peers_if_clustered(
        &self,
        group: &VolumeGroup,
    ) -> Result<Option<Arc<dyn PeerNodes>>, VolumeError> {
        if !is_clustered(group) {
            return Ok(None);
        }

        let peers = self.wait_for_peers(Duration::ZERO).and_then(|peers| peers.ok_or(JoinError::NoCluster));
        peers.map(Some).map_err(|reason| VolumeError {
            needs_cluster: true,
            ..VolumeError::new(format!("VG {} is clustered, but {reason}", group.name))
        })
    }

    /// Makes the other nodes suspend the volumes that a change moves.
    pub(crate) fn suspend_on_peers(
        peers: &dyn PeerNodes,
        old: &VolumeGroup,
        next: Option<&VolumeGroup>,
    ) -> Result<(), VolumeError> {
        let all = || old.lvs.iter().map(|lv| lv.uuid).collect();
        let moved = next.map_or_else(all, |next| remapped_lvs(old, next));
        if moved.is_empty() { Ok(()) } else { peers.suspend(old.uuid, moved) }
    }

    /// Suspends volumes of a VG that another node is changing, or all of its volumes if none is named. `position` is the request's
    /// position in the cluster's message order.
    ///
    /// # Errors
    /// In-flight requests do not drain, or the VG is being reloaded.
    pub fn suspend_for_peer(&self, group: Uuid, volumes: &[Uuid], position: u64) -> Result<(), VolumeError> {
        {
            let mut suspension = lock(&self.remote_suspension);

            // The reload would resume the volumes. Do not wait for it, because that would block the requests for other VGs.
            if suspension.reloading_group == Some(group) {
                return Err(VolumeError::busy(
                    "an earlier change to the volume group is still being loaded; try again",
                ));
            }

            let latest_position = suspension.suspend_positions.entry(group).or_default();
            *latest_position = position.max(*latest_position);
        }

        let Some(active_group) =
            lock(&self.groups).iter().find(|active_group| active_group.vg.uuid == group).cloned()
        else {
            return Ok(());
        };

        self.backups.invalidate_before_suspend(&active_group, volumes);
        let mut suspended = SuspendedVolumes::default();
        let result = (active_group.objects.lvs.iter().rev())
            .filter(|active_lv| volumes.is_empty() || volumes.contains(&active_lv.spec.uuid))
            .flat_map(|active_lv| [&active_lv.outer, &active_lv.base])
            .try_for_each(|volume| suspended.add(volume));

        let mut suspension = lock(&self.remote_suspension);

        // If an earlier change has not been reloaded, its volumes still have stale tables. Merge the earlier and the new set of
        // suspended volumes. The sets may overlap, so dropping either one could resume the stale volumes.
        if let Some((latest_position, earlier, _)) = suspension.volumes.get_mut(&group) {
            *latest_position = position.max(*latest_position);
            earlier.merge(suspended);
            return result;
        }

        result?;

        // The change may have finished in the meantime.
        if suspension.finished_positions.get(&group).is_none_or(|finished| *finished < position) {
            suspension
                .volumes
                .insert(group, (position, suspended, self.remote_suspend_probe.track_request()));
        }
        Ok(())
    }

    /// Records that all calls of [`VolumeEngine::suspend_for_peer`] for earlier positions have returned.
    pub fn mark_suspends_processed(&self, position: u64) {
        let mut suspension = lock(&self.remote_suspension);
        suspension.processed_position = suspension.processed_position.max(position);
        suspension.finished_positions.retain(|_, finished| *finished > position);
    }

    /// Reloads a VG's volumes from the on-disk metadata, and resumes their I/O. Does nothing if a later change has begun to
    /// suspend the VG, because that change's reload follows.
    ///
    /// # Errors
    /// The disks cannot be read, in which case the volumes stay suspended. Or a volume now uses a PV that is missing on this node, in
    /// which case I/O has resumed despite the error.
    pub fn reload(&self, group: Uuid, position: u64) -> Result<(), VolumeError> {
        {
            let mut suspension = lock(&self.remote_suspension);
            if position > suspension.processed_position {
                suspension.finished_positions.insert(group, position);
            }

            suspension.reload_positions.insert(group, position);
        }

        let _guard = self.changes.lock();
        self.reload_unless_superseded(group, || self.reload_and_resume(group, position)).unwrap_or(Ok(()))
    }

    /// Runs `reload`, and refuses suspend requests for the VG until it returns. Returns `None` instead if another node has
    /// suspended the VG and has not requested a reload yet, because a table swap would resume the volumes during that node's
    /// change. The caller must hold the `changes` lock.
    fn reload_unless_superseded<T>(&self, group: Uuid, reload: impl FnOnce() -> T) -> Option<T> {
        {
            let mut suspension = lock(&self.remote_suspension);
            if suspension.suspend_positions.get(&group) > suspension.reload_positions.get(&group) {
                return None;
            }

            suspension.reloading_group = Some(group);
        }

        let result = reload();
        lock(&self.remote_suspension).reloading_group = None;
        Some(result)
    }

    /// Switches a VG to its on-disk metadata, and resumes the volumes that were suspended before `position`.
    fn reload_and_resume(&self, group: Uuid, position: u64) -> Result<(), VolumeError> {
        let active_group =
            lock(&self.groups).iter().find(|active_group| active_group.vg.uuid == group).cloned();
        let warning =
            active_group.map(|active_group| self.reload_from_disk(active_group)).transpose()?.flatten();
        let mut suspension = lock(&self.remote_suspension);

        // Do not resume volumes that the next change has already suspended.
        let is_this_change =
            suspension.volumes.get(&group).is_some_and(|(suspend_position, ..)| *suspend_position < position);
        let volumes = if is_this_change { suspension.volumes.remove(&group) } else { None };
        drop(suspension);
        drop(volumes);

        warning.map_or(Ok(()), |message| Err(VolumeError::new(message)))
    }

    /// Reloads a VG if it was changed without this daemon, or if a PV has appeared or disappeared. Returns whether `polled_group`
    /// is out of date.
    pub(crate) fn reload_if_changed(&self, polled_group: &ActiveGroup) -> bool {
        let _guard = self.changes.lock();
        let active_group = lock(&self.groups)
            .iter()
            .find(|active_group| active_group.vg.uuid == polled_group.vg.uuid)
            .cloned();
        let Some(active_group) =
            active_group.filter(|active_group| active_group.vg.seqno == polled_group.vg.seqno)
        else {
            return true;
        };

        let scan = self.scan_active_vg(&active_group);

        // Do not load metadata with a different system ID, because the ownership check needs the old ID to detect a takeover.
        let is_changed = |found: &VolumeGroup| {
            let is_missing = |pv: &Pv| pv.flags.has(&Flags::MISSING);
            found.system_id == active_group.vg.system_id
                && (found.seqno > active_group.vg.seqno
                    || found.seqno == active_group.vg.seqno
                        && !found.pvs.iter().map(is_missing).eq(active_group.vg.pvs.iter().map(is_missing)))
        };
        if !scan.group(active_group.vg.uuid).is_some_and(|found| is_changed(&found.group)) {
            return false;
        }

        let reload = || self.reload_from_disk(active_group);
        let Some(result) = self.reload_unless_superseded(polled_group.vg.uuid, reload) else { return true };
        result
            .inspect_err(|e| {
                tracing::error!(vg = %polled_group.vg.name, error = %e, "cannot apply changed metadata to the active volumes");
            })
            .is_ok()
    }

    /// Switches a VG to its on-disk metadata. Returns a warning if a volume now uses a PV that is missing on this node.
    fn reload_from_disk(&self, active_group: ActiveGroup) -> Result<Option<String>, VolumeError> {
        let scan = self.scan_active_vg(&active_group);
        let Some(vg) = scan.group(active_group.vg.uuid).map(|found| found.group.clone()) else {
            if !active_group.pvs.is_empty()
                && active_group.pvs.keys().all(|pv| scan.device_index(*pv).is_some())
            {
                // The VG was removed.
                let desired = DesiredGroup {
                    vg: active_group.vg.clone(),
                    pvs: active_group.pvs.clone(),
                    requested_lvs: BTreeMap::new(),
                };
                return self.apply_desired(Some(active_group), desired, || Ok(None));
            }
            return Err(VolumeError::new(format!("VG {}: cannot read its devices", active_group.vg.name)));
        };

        let mut requested_lvs = active_group.requested_lvs.clone();
        crate::merges::defer_new_merges(&active_group.vg, &vg, &mut requested_lvs);
        crate::components::retain_activatable(&mut requested_lvs, &active_group.vg, &vg);

        let pvs = self.open_required_pvs((&vg, Some(&active_group)), &scan, &requested_lvs)?;
        let warning = vg.lvs.iter().filter(|lv| requested_lvs.contains_key(&lv.uuid)).find_map(|lv| {
            let is_new =
                |pv: &Uuid| !pvs.contains_key(pv) && !mapping::pvs(&active_group.vg, &lv.name).contains(pv);
            let pv = mapping::pvs(&vg, &lv.name).into_iter().find(is_new)?;
            Some(format!(
                "{}/{} now uses PV {pv}, which is missing on this node: I/O to that part fails until the PV appears",
                vg.name, lv.name
            ))
        });

        self.apply_desired(Some(active_group), DesiredGroup { vg, pvs, requested_lvs }, || Ok(warning))
    }

    /// Takes the change lock of a clustered VG before a local table swap. Without the lock, the swap could load metadata that
    /// another node is replacing, or resume volumes that are suspended for that node. The caller must not hold the `changes` lock,
    /// because the other node's change waits for this node to reload.
    pub(crate) fn exclude_peer_changes(
        &self,
        vg: &VolumeGroup,
        timeout: Duration,
    ) -> Result<Option<Box<dyn Send>>, VolumeError> {
        self.peers_if_clustered(vg)?.map(|peers| peers.lock_for_change(vg, timeout)).transpose()
    }

    /// Activates volumes on this node only.
    ///
    /// # Errors
    /// An LV cannot be activated. In that case no additional LV is activated.
    pub fn activate(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        self.lock_and_activate(request).map(drop)
    }

    /// Activates volumes on this node. Returns the VG's change lock if the VG is clustered.
    fn lock_and_activate(&self, request: &ActivateRequest) -> Result<Option<Box<dyn Send>>, VolumeError> {
        // Do not report this error as busy, because callers skip busy volumes. A change on another node only delays the activation.
        let change_lock = self
            .exclude_peer_changes(&self.requested_vg(request)?, CHANGE_LOCK_TIMEOUT)
            .map_err(|e| VolumeError { is_busy: false, ..e })?;
        let _guard = self.changes.lock();

        self.activate_under_lock(request)?;
        Ok(change_lock)
    }

    /// Activates volumes in a task from another node. Such a task must not wait for the VG's change lock, because the lock's holder
    /// may be waiting for a reload that is queued behind the task. The requesting node holds the lock instead, unless it has timed out.
    pub(crate) fn activate_in_peer_task(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        let vg = self.requested_vg(request)?;
        let _guard = self.changes.lock();
        self.reload_unless_superseded(vg.uuid, || self.activate_under_lock(request)).unwrap_or_else(|| {
            Err(VolumeError::busy(format!("VG {} is being changed by another node; try again", vg.name)))
        })
    }

    /// Returns the metadata of the VG that `request` names. It may be out of date, because no lock is held.
    pub(crate) fn requested_vg(&self, request: &ActivateRequest) -> Result<VolumeGroup, VolumeError> {
        if let Some(vg) = self.active_vg_metadata(&request.group) {
            return Ok(vg);
        }

        let names = self.pv_device_names(None, &request.devices)?;
        let vg = self.current_vg_metadata(&self.devices.scan(names.values()), &request.group, None)?;
        check_devices(&vg, &names)?;
        Ok(vg)
    }

    /// Handles [`crate::api::Activate`]. Volumes of a clustered VG are activated on all nodes, unless the request is for this
    /// node only or they cannot be shared.
    ///
    /// # Errors
    /// An LV cannot be activated on this node or on another.
    pub fn activate_cluster_wide(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        // Hold the lock until the other nodes have activated the volumes too, because they cannot take it themselves.
        let _change_lock = self.retry_after_join(|| self.lock_and_activate(request))?;
        let Some(vg) = self.active_vg_metadata(&request.group) else { return Ok(()) };
        let Some(peers) = self.peers_if_clustered(&vg)? else { return Ok(()) };
        let (shared, unshareable): (Vec<String>, Vec<String>) =
            request.volumes.iter().cloned().partition(|name| can_be_shared(&vg, name));

        match request.cluster_activation {
            ClusterActivation::Exclusive | ClusterActivation::Local | ClusterActivation::Same => {
                return Ok(());
            }
            ClusterActivation::Shared if !unshareable.is_empty() => {
                let problem = "is active only on this node: only linear and striped volumes without snapshots can be shared";
                return Err(VolumeError::new(format!("{}/{} {problem}", vg.name, unshareable[0])));
            }
            ClusterActivation::Shared | ClusterActivation::Automatic => {}
        }

        if shared.is_empty() {
            return Ok(());
        }

        peers
            .activate(&vg.name, &shared)
            .first()
            .map_or(Ok(()), |reason| Err(VolumeError::new(reason.clone())))
    }

    /// Handles [`crate::api::Deactivate`]. Volumes of a clustered VG are deactivated on all nodes, unless the request is for this
    /// node only.
    ///
    /// # Errors
    /// One of the volumes is in use, or the other nodes cannot be reached.
    pub fn deactivate_cluster_wide(&self, request: &DeactivateRequest) -> Result<Vec<String>, VolumeError> {
        let is_shared = self.active_vg_metadata(&request.group).is_none_or(|vg| is_clustered(&vg));
        let deactivated = self.deactivate(request)?;
        if !is_shared || request.is_local {
            return Ok(deactivated);
        }

        let peers_unreachable = |reason| {
            VolumeError::new(format!(
                "VG {}: cannot deactivate its volumes on the other nodes: {reason}",
                request.group
            ))
        };
        let Some(peers) = self.wait_for_peers(CLUSTER_JOIN_TIMEOUT).map_err(peers_unreachable)? else {
            return Ok(deactivated);
        };

        let errors = peers.deactivate(&request.group, &request.volumes);
        errors.first().map_or(Ok(deactivated), |reason| Err(VolumeError::busy(reason.clone())))
    }

    /// Returns the metadata of a VG that is active on this node.
    fn active_vg_metadata(&self, group: &str) -> Option<VolumeGroup> {
        lock(&self.groups)
            .iter()
            .find(|active_group| active_group.vg.name == group)
            .map(|active_group| active_group.vg.clone())
    }

    /// Handles another node's request to activate volumes of a clustered VG on all nodes. A node that does not see the clustered
    /// VG ignores the request. This is normal, because a replicated device exists on only two nodes, and other members may have a
    /// local VG of the same name. Volumes that lvm.conf excludes are skipped too.
    ///
    /// # Errors
    /// An LV cannot be activated on this node.
    pub fn activate_for_peer(&self, group: &str, volumes: &[String]) -> Result<(), VolumeError> {
        let scan = self.scan_all_devices()?;
        let Some(vg) = scan.groups_named(group).map(|found| &found.group).find(|vg| is_clustered(vg)) else {
            return Ok(());
        };

        let conf = LvmConf::read(&self.root, None, &[]).map_err(|e| VolumeError::new(e.to_string()))?;
        let list = VolumeList::of(&conf, volume_lists::VOLUME_LIST);
        let is_listed = |name: &&String| vg.lv(name).is_none_or(|lv| list.admits(vg, lv));
        let volumes: Vec<String> = volumes.iter().filter(is_listed).cloned().collect();
        if volumes.is_empty() {
            return Ok(());
        }

        self.activate_in_peer_task(&ActivateRequest { volumes, ..local_activation_request(&scan, vg)? })
    }

    /// Handles another node's request to deactivate volumes on all nodes.
    ///
    /// # Errors
    /// One of the volumes is in use.
    pub fn deactivate_for_peer(&self, group: &str, volumes: &[String]) -> Result<(), VolumeError> {
        if self.active_vg_metadata(group).is_some_and(|vg| !is_clustered(&vg)) {
            return Ok(());
        }

        let group = group.to_owned();
        let volumes = volumes.to_vec();
        self.deactivate(&DeactivateRequest { group, volumes, is_local: true, is_vg_inaccessible: false })
            .map(drop)
    }

    /// Takes the activation locks of LVs, and returns the locks' previous modes. If any lock is refused, all are restored to their
    /// previous modes.
    pub(crate) fn claim(
        &self,
        vg: &VolumeGroup,
        lvs: &[Uuid],
        is_exclusive: bool,
    ) -> Result<PreviousLockModes, VolumeError> {
        let mut before = PreviousLockModes::new();
        let Some(peers) = self.peers_if_clustered(vg)? else { return Ok(before) };

        for lv in vg.lvs.iter().filter(|lv| lvs.contains(&lv.uuid)) {
            let needs_exclusive = is_exclusive || !can_be_shared(vg, &lv.name);
            match peers.claim(vg, lv, needs_exclusive) {
                Ok(was_exclusive) => before.push((lv.uuid, was_exclusive)),
                Err(e) => {
                    self.restore_lock_modes(vg, &before);
                    return Err(e);
                }
            }
        }

        Ok(before)
    }

    /// Restores activation locks to their previous state.
    pub(crate) fn restore_lock_modes(&self, vg: &VolumeGroup, before: &PreviousLockModes) {
        let Some(peers) = lock(&self.peer_nodes).clone().filter(|_| is_clustered(vg)) else { return };
        for (uuid, was_exclusive) in before {
            let lv = vg.lvs.iter().find(|lv| lv.uuid == *uuid);
            match (was_exclusive, lv) {
                (Some(was_exclusive), Some(lv)) => {
                    if let Err(e) = peers.claim(vg, lv, *was_exclusive) {
                        tracing::warn!(vg = %vg.name, error = %e, "cannot restore the previous mode of an activation lock");
                    }
                }
                _ => peers.release(vg.uuid, *uuid),
            }
        }
    }

    /// Takes exclusive locks on the LVs that a change removes or reduces, and on those that can no longer be shared afterwards,
    /// for example because they get a snapshot.
    pub(crate) fn lock_lvs_exclusively(
        &self,
        before: &VolumeGroup,
        next: Option<&VolumeGroup>,
        change: &mut ClusterChange,
    ) -> Result<(), VolumeError> {
        change.before = Some(before.clone());
        change.destructive_locks = self.claim(before, &destructively_changed_lvs(before, next), true)?;

        let Some(next) = next else { return Ok(()) };
        let becomes_unshareable =
            |lv: &&LogicalVolume| can_be_shared(before, &lv.name) && !can_be_shared(next, &lv.name);
        let unshareable: Vec<Uuid> = next.lvs.iter().filter(becomes_unshareable).map(|lv| lv.uuid).collect();

        change.exclusive_locks = self.claim(next, &unshareable, true)?;
        Ok(())
    }

    /// Finishes a change, whether or not it was committed: restores the locks and makes the other nodes reload. Returns a message
    /// for each node that failed.
    pub(crate) fn finish_cluster_change(
        &self,
        group: Uuid,
        change: &ClusterChange,
        is_committed: bool,
    ) -> Vec<String> {
        let Some(peers) = &change.peers else { return Vec::new() };
        let active_lvs: Vec<Uuid> = lock(&self.groups)
            .iter()
            .filter(|active_group| active_group.vg.uuid == group)
            .flat_map(|active_group| active_group.requested_lvs.keys().copied())
            .collect();

        let is_retained = |(lv, _): &(Uuid, Option<bool>)| !is_committed || active_lvs.contains(lv);
        let (retained, released): (PreviousLockModes, PreviousLockModes) =
            change.destructive_locks.iter().partition(|lv_lock| is_retained(lv_lock));

        if let Some(before) = &change.before {
            if !is_committed {
                self.restore_lock_modes(before, &change.exclusive_locks);
            }
            self.restore_lock_modes(before, &retained);
        }

        let released =
            released.iter().chain(change.exclusive_locks.iter().filter(|lv_lock| !is_retained(lv_lock)));
        for (lv, _) in released {
            peers.release(group, *lv);
        }

        peers.reload(group)
    }

    /// Releases the activation locks of deactivated LVs.
    pub(crate) fn release(&self, vg: &VolumeGroup, lvs: &[Uuid]) {
        let Some(peers) = lock(&self.peer_nodes).clone().filter(|_| is_clustered(vg)) else { return };
        for lv in lvs.iter() {
            peers.release(vg.uuid, *lv);
        }
    }

    /// Fences the volumes of all clustered VGs, because other nodes may now use them without this node. Open handles fail
    /// permanently, and no I/O is in flight when this returns. The volumes are reactivated automatically after the node rejoins
    /// its cluster.
    pub fn fence_clustered_volumes(&self, reason: &str) {
        self.members_changed(reason);
        let (drained_tx, drained_rx) = channel::<()>();
        let fence = || {
            let groups: Vec<ActiveGroup> =
                lock(&self.groups).iter().filter(|group| is_clustered(&group.vg)).cloned().collect();
            for active_lv in groups.iter().flat_map(|group| &group.objects.lvs) {
                for volume in [&active_lv.outer, &active_lv.base] {
                    let sender = drained_tx.clone();
                    volume.fence(move || drop(sender));
                }
            }

            groups
        };

        // Fence the volumes before waiting for a change in progress, because that change may be waiting for other nodes. Fence again
        // afterwards, because the change may have activated more volumes.
        fence();
        let guard = self.changes.lock();
        let groups = fence();
        drop(drained_tx);

        for group in groups {
            tracing::error!(vg = %group.vg.name, %reason, "fenced the volumes of a clustered volume group");
            let persisted = PersistedGroup { reason: reason.to_owned(), ..PersistedGroup::of(&group) };
            self.remove_fenced_vg(&group);
            lock(&self.awaiting_reactivation).push(persisted);
        }

        *lock(&self.remote_suspension) = RemoteSuspension::default();
        self.save();
        drop(guard);

        while drained_rx.recv_timeout(DRAIN_ERROR_DELAY) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(
                "a disk under the fenced volumes is not responding; this node cannot rejoin the cluster until it does"
            );
        }
    }

    /// Returns the names of the VGs whose volumes are suspended for a change on another node.
    pub fn suspended_vgs(&self) -> Vec<String> {
        let suspended: Vec<Uuid> = lock(&self.remote_suspension).volumes.keys().copied().collect();
        let groups = lock(&self.groups);
        groups
            .iter()
            .filter(|group| suspended.contains(&group.vg.uuid))
            .map(|group| group.vg.name.clone())
            .collect()
    }
}
