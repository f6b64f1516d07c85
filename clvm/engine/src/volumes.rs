//! The volume engine's state and its request handlers.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock, shell_command};
use block::{BlockDevice, Registry};
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_store::device_mapper::{self, DeviceMapperLvs};
use clvm_store::volume_lists::VolumeList;
use clvm_store::{LvmConf, ScanResult};
use clvm_volume::{component, mapping};

use crate::api::{self, ActivateRequest, ActiveVolume, ClusterActivation, DeactivateRequest, DeviceRange};
use crate::autoextend::AutoextendPolicies;
use crate::backup_restore::BackupTable;
use crate::boot_activation::BootActivatedGroups;
use crate::clustered::{PeerNodes, RemoteSuspension};
use crate::components;
use crate::devices::{OpenPv, PvDevices};
use crate::error::{HostError, JoinError, VolumeError};
use crate::group::{ActivationMode, ActiveGroup, ActiveLv};
use crate::persisted::{self, PersistedGroup};
use crate::probes::{self, ChangeLock};
use crate::resync_thread::ResyncThread;
use crate::retained_names::{VolumeNames, volume_names};
use crate::spec::{SegmentSpec, build_specs, check_pvs_present};
use crate::table_swap::{DesiredGroup, swap_tables};

/// How long to wait for a volume's users to close it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether a volume has been closed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The engine's interface to the rest of the node daemon: queries and notifications.
pub trait VolumeHost: Send + Sync {
    /// Returns the replicated devices. The engine has to ask, because a disk's contents do not show that the disk backs a replicated
    /// device.
    fn stacked(&self) -> Vec<ReplicatedDevice>;
    /// Returns the disks that are configured to back replicated devices, even if those devices do not exist yet. May read files.
    ///
    /// # Errors
    /// The disks cannot be determined. The message says why.
    fn configured_backing_disks(&self) -> Result<Vec<String>, HostError>;
    /// Checks that a file or kernel device is not the disk of a replica, which may be down.
    ///
    /// # Errors
    /// It is. The message names the replica.
    fn check_unreplicated(&self, _path: &str) -> Result<(), HostError> {
        Ok(())
    }
    /// Waits until the engine has joined the other nodes ([`VolumeEngine::set_peer_nodes`]). Waits only if the join can be expected
    /// within `timeout`. Returns false if this node is not in a cluster.
    ///
    /// # Errors
    /// The node is in a cluster, but the engine has not joined.
    fn wait_for_join(&self, timeout: Duration) -> Result<bool, JoinError>;
    /// Checks that fencing this node stops its writes to the PV `name`.
    ///
    /// # Errors
    /// A fence method would not stop them.
    fn check_fencing(&self, name: &str) -> Result<(), HostError>;
    /// Takes an exclusive cluster-wide reservation, waiting up to `timeout`. Does nothing if this node already holds it.
    ///
    /// # Errors
    /// Another node holds it. The message names the holder, for example `in use on node 2`.
    fn reserve(&self, name: &str, timeout: Duration) -> Result<(), HostError>;
    /// Releases a reservation.
    fn release_reservation(&self, name: &str);
    /// Describes the users of the device called `name`.
    fn users(&self, name: &str) -> Vec<String>;
    /// Returns the users of many volumes, by device name. The node daemon implements this in linear time.
    fn users_of_all(&self, names: &[String]) -> HashMap<String, Vec<String>> {
        names.iter().map(|name| (name.clone(), self.users(name))).collect()
    }
    /// Whether this host is not a cluster node, and the device called `name` is used only through its local block device.
    fn is_confined_to_host(&self, _name: &str) -> bool {
        false
    }
    /// Returns the attached devices by name, with their kernel block devices.
    fn attached(&self) -> Vec<(String, PathBuf)> {
        Vec::new()
    }
    /// Returns the file systems that are mounted on a device.
    fn mounts(&self, _name: &str) -> Vec<String> {
        Vec::new()
    }
    /// Writes back the data that the kernel has cached for the device called `name`.
    ///
    /// # Errors
    /// Some of the data may still be cached.
    fn write_back(&self, _name: &str) -> Result<(), VolumeError> {
        Ok(())
    }
    /// Announces that the device called `name` is about to be removed, so that idle holders release it.
    fn device_removing(&self, name: &str);
    /// Announces that the device called `name` exists, so that anything waiting for it can open it.
    fn device_added(&self, name: &str);
    /// Announces that an unused device has been removed.
    fn device_removed(&self, name: &str);
    /// Announces that a device has been renamed, so that its users adopt the new name.
    fn renamed(&self, old: &str, new: &str);
    /// Describes a LUN that has opened its device as `name`, even if no device has that name any more.
    fn lun_with_path(&self, _name: &str) -> Option<String> {
        None
    }
    /// Like `lun_with_path`, for a replicated device and its backing disks.
    fn replica_with_path(&self, _name: &str) -> Option<String> {
        None
    }
}

/// A replicated device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedDevice {
    /// The device's name.
    pub name: String,
    /// Its backing files and devices. A write to one of them would bypass replication.
    pub backing_devices: Vec<String>,
    /// Why scans must currently skip the device.
    pub skip_reason: Option<String>,
}

/// The volume engine of a node.
pub struct VolumeEngine {
    pub(crate) root: Root,
    pub(crate) devices: PvDevices,
    pub(crate) resync_thread: ResyncThread,
    pub(crate) host: Arc<dyn VolumeHost>,
    /// Serializes changes. Queries do not wait for this lock.
    pub(crate) changes: ChangeLock,
    pub(crate) groups: Mutex<Vec<ActiveGroup>>,
    /// The VGs with volumes that are waiting to be reactivated.
    pub(crate) awaiting_reactivation: Mutex<Vec<PersistedGroup>>,
    /// The former names of volumes that LUNs or replicas still refer to.
    pub(crate) retained_names: Mutex<VolumeNames>,
    /// The other nodes, while this node is a cluster member.
    pub(crate) peer_nodes: Mutex<Option<Arc<dyn PeerNodes>>>,
    pub(crate) remote_suspension: Mutex<RemoteSuspension>,
    pub(crate) remote_suspend_probe: health::Probe,
    /// The reservations that another node holds although their volumes are active here. Each reservation name maps to the volume
    /// and a message that names the holder.
    pub(crate) reservation_conflicts: Mutex<BTreeMap<String, (String, String)>>,
    /// The autoextend policies from the last read of lvm.conf.
    pub(crate) policies: Mutex<AutoextendPolicies>,
    pub(crate) boot_activated: Mutex<BootActivatedGroups>,
    pub(crate) backups: BackupTable,
    /// Serializes writes of the state file of active volumes.
    saves: Mutex<()>,
}

impl fmt::Debug for VolumeEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VolumeEngine({} groups)", lock(&self.groups).len())
    }
}

/// The refusal to activate a VG that has the same name as the active VG `active`, because their devices would have the same names.
fn name_in_use(active: &VolumeGroup) -> VolumeError {
    VolumeError::busy(format!(
        "another volume group named {} (UUID {}) has active volumes",
        active.name, active.uuid
    ))
}

impl VolumeEngine {
    /// Creates the engine for a node's devices. No volume is active until [`VolumeEngine::restore`] is called.
    pub fn new(root: Root, registry: Arc<Registry>, host: Arc<dyn VolumeHost>) -> VolumeEngine {
        VolumeEngine {
            boot_activated: Mutex::new(BootActivatedGroups::load(&root)),
            root,
            devices: PvDevices::new(registry, Arc::clone(&host)),
            resync_thread: ResyncThread::default(),
            host,
            changes: ChangeLock::new(),
            groups: Mutex::default(),
            awaiting_reactivation: Mutex::default(),
            retained_names: Mutex::default(),
            peer_nodes: Mutex::default(),
            remote_suspension: Mutex::default(),
            remote_suspend_probe: probes::suspension_probe(),
            reservation_conflicts: Mutex::default(),
            policies: Mutex::default(),
            backups: BackupTable::default(),
            saves: Mutex::default(),
        }
    }

    /// Handles [`api::ListDevices`].
    pub fn devices(&self) -> Vec<api::CandidateDevice> {
        let groups = lock(&self.groups).clone();
        let own_volumes =
            groups.iter().flat_map(|group| &group.objects.lvs).map(|active_lv| Arc::clone(&active_lv.outer));
        self.devices.list(own_volumes.map(|volume| volume as Arc<dyn BlockDevice>))
    }

    /// Handles [`api::ListOpenPvs`].
    pub fn open_pvs(&self) -> BTreeMap<Uuid, String> {
        lock(&self.groups)
            .iter()
            .flat_map(|group| &group.pvs)
            .map(|(uuid, pv)| (*uuid, pv.name.clone()))
            .collect()
    }

    /// Whether no volume is active or waiting to be reactivated.
    pub fn is_idle(&self) -> bool {
        let has_groups = !lock(&self.groups).is_empty();
        !has_groups && lock(&self.awaiting_reactivation).iter().all(|persisted| persisted.volumes.is_empty())
    }

    /// Handles [`api::ReadDevice`].
    ///
    /// # Errors
    /// The device does not exist, or the read fails.
    pub fn read(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        self.devices.read(range)
    }

    /// Handles [`api::ReadDevice`] for read-only clients, which may read only PV labels and VG metadata.
    ///
    /// # Errors
    /// The device does not exist, the read fails, or the range holds user data.
    pub fn read_metadata(&self, range: &DeviceRange) -> Result<DeviceRange, VolumeError> {
        self.devices.read_metadata(range)
    }

    /// Handles [`api::WriteDevice`].
    ///
    /// # Errors
    /// The device does not exist, or the write fails.
    pub fn write(&self, range: &DeviceRange) -> Result<(), VolumeError> {
        self.devices.write(range)
    }

    /// Activates volumes on this node. The caller must hold the `changes` lock, and must exclude changes by other nodes.
    pub(crate) fn activate_under_lock(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        self.fence_if_not_owned(|vg| vg.name == request.group);
        let active_group = lock(&self.groups).iter().find(|group| group.vg.name == request.group).cloned();
        let names =
            self.pv_device_names(active_group.as_ref().map(|group| group.vg.uuid), &request.devices)?;
        let scan = self.devices.scan(names.values());
        let vg = self.current_vg_metadata(&scan, &request.group, active_group.as_ref())?;

        // The scan includes the PVs of the active VG, so it finds that VG even if the request is for another one with the same name.
        if !request.devices.is_empty()
            && !vg.pvs.iter().any(|pv| request.devices.contains_key(&pv.uuid.to_string()))
        {
            return Err(name_in_use(&vg));
        }

        scan.check_pvs_uncontested(&vg).map_err(|e| VolumeError::new(e.to_string()))?;
        crate::clustered::check_devices(&vg, &names)?;

        // A refresh belongs to a change that other nodes have applied already.
        if vg.is_shared() && request.cluster_activation != ClusterActivation::Same {
            for name in vg.pvs.iter().filter_map(|pv| names.get(&pv.uuid)) {
                self.host
                    .check_fencing(name)
                    .map_err(|e| VolumeError::new(format!("VG {}: {e}", vg.name)))?;
            }
        }

        if let Some(active_group) =
            active_group.as_ref().filter(|_| request.cluster_activation == ClusterActivation::Same)
        {
            self.check_refresh(active_group, &vg, &scan)?;
        }

        let exclusive = request.cluster_activation == ClusterActivation::Exclusive;
        let mode = ActivationMode {
            partial: request.partial,
            degraded: request.degraded,
            exclusive,
            ..ActivationMode::default()
        };

        let read_only = self.read_only_volumes(request, &vg)?;
        let visible = vg.visible();
        let mut new = Vec::new();
        let is_present = |uuid: Uuid| scan.device_index(uuid).is_some();
        let mut requested_lvs =
            active_group.as_ref().map(|group| group.requested_lvs.clone()).unwrap_or_default();

        for name in &request.volumes {
            let (uuid, is_component) = components::find_activatable(&vg, &visible, name)?;
            let is_listed = is_component || read_only.contains(name);
            if request.cluster_activation == ClusterActivation::Same {
                let is_deferred =
                    active_group.as_ref().is_some_and(|group| self.keeps_merge_deferred(group, uuid));
                requested_lvs.entry(uuid).and_modify(|mode| {
                    mode.read_only = is_listed;
                    mode.defers_merge = is_deferred;
                    mode.is_merge_cancelled = false;
                });

                continue;
            }

            // Only a refresh changes whether an active volume is read-only. If an origin is activated again together with a new
            // snapshot, the origin stays exclusive, even after the snapshot is removed.
            let mode = match requested_lvs.get(&uuid) {
                Some(before) => {
                    let exclusive = exclusive || before.exclusive && !crate::can_be_shared(&vg, name);
                    ActivationMode { partial: mode.partial, degraded: mode.degraded, exclusive, ..*before }
                }
                None => ActivationMode {
                    read_only: is_listed,
                    defers_merge: self.was_merge_deferred(uuid),
                    ..mode
                },
            };

            check_pvs_present(&vg, name, &is_present, (mode.partial, mode.degraded))?;
            if requested_lvs.insert(uuid, mode).is_none_or(|before| before.exclusive != mode.exclusive) {
                new.push(uuid);
            }
        }

        if vg.is_pool_owned() {
            return Err(VolumeError::new(format!(
                "VG {} belongs to a storage pool, which activates its volumes.",
                vg.name
            )));
        }

        components::check_owners_inactive(&vg, &requested_lvs)?;
        check_not_mapped(&vg, &new, &is_present)?;

        // Downgrade an exclusive lock only after the activation has succeeded. If the downgrade came first, a failed activation would
        // have to upgrade the lock again, and another node could block the upgrade.
        let was_active =
            |uuid: &Uuid| active_group.as_ref().is_some_and(|group| group.requested_lvs.contains_key(uuid));
        let (weakened, new): (Vec<Uuid>, Vec<Uuid>) =
            new.iter().partition(|uuid| !exclusive && was_active(uuid));
        let previous_locks = self.claim(&vg, &new, exclusive)?;
        let table_of = |name: &String| Some(mapping::volume(&vg, name).ok()?.table);
        let tables: Vec<_> = request.volumes.iter().filter_map(table_of).flatten().collect();

        let pvs = match request.cluster_activation {
            ClusterActivation::Same => {
                self.reopen_required_pvs((&vg, active_group.as_ref()), &scan, &requested_lvs)
            }
            _ => self.open_required_pvs((&vg, active_group.as_ref()), &scan, &requested_lvs),
        };

        let result = pvs.and_then(|pvs| {
            self.apply_desired(active_group, DesiredGroup { vg: vg.clone(), pvs, requested_lvs }, || Ok(()))
        });
        if result.is_err() {
            self.restore_lock_modes(&vg, &previous_locks);
        }

        result?;
        self.mark_activation_decided(&vg);
        self.claim(&vg, &weakened, false)?;

        self.ensure_thins_created(&request.group, &tables)
    }

    /// Checks a refresh that would switch a PV to another device. That is allowed only if the open device no longer holds the PV,
    /// and the metadata that was found is not older than the active metadata.
    fn check_refresh(
        &self,
        active_group: &ActiveGroup,
        vg: &VolumeGroup,
        scan: &ScanResult,
    ) -> Result<(), VolumeError> {
        let Err(refused) = self.check_same_disks(active_group, scan) else { return Ok(()) };
        let open = self.devices.scan(active_group.pvs.values().map(|pv| &pv.name));
        let is_on_same_disk = |scan: &ScanResult, uuid: Uuid, pv: &OpenPv| {
            scan.device_index(uuid).map(|index| self.devices.is_same_disk(pv, &*scan.devices[index]))
        };
        let leaves_working_disk = |(uuid, pv): (&Uuid, &OpenPv)| {
            is_on_same_disk(scan, *uuid, pv) == Some(false) && is_on_same_disk(&open, *uuid, pv) == Some(true)
        };

        if vg.seqno >= active_group.vg.seqno && !active_group.pvs.iter().any(leaves_working_disk) {
            return Ok(());
        }

        tracing::warn!("{refused}");
        Err(VolumeError::new(format!(
            "Cannot refresh VG {} from a copy of its PVs. To switch to the copy, run `{}` first.",
            vg.name,
            shell_command!("vgchange -an {}", vg.name)
        )))
    }

    /// The names of the requested volumes that are to be read-only on this node.
    fn read_only_volumes(
        &self,
        request: &ActivateRequest,
        vg: &VolumeGroup,
    ) -> Result<Vec<String>, VolumeError> {
        let mut names = match &request.read_only {
            Some(names) => names.clone(),
            None => {
                let conf =
                    LvmConf::read(&self.root, None, &[]).map_err(|e| VolumeError::new(e.to_string()))?;
                let list = VolumeList::read_only(&conf);
                vg.lvs.iter().filter(|lv| list.admits(vg, lv)).map(|lv| lv.name.clone()).collect()
            }
        };

        // The daemon itself must be able to write to a backup's snapshot store.
        names.retain(|name| {
            vg.lv(name).is_some_and(|lv| crate::backup_restore::backup_source_uuid(lv).is_none())
        });
        Ok(names)
    }

    /// Ensures that each thin volume in `tables` has been created in its pool.
    fn ensure_thins_created(
        &self,
        group: &str,
        tables: &[mapping::MappedSegment],
    ) -> Result<(), VolumeError> {
        let groups = lock(&self.groups).clone();
        let Some(group) = groups.iter().find(|active_group| active_group.vg.name == group) else {
            return Ok(());
        };

        for table in tables {
            let mapping::MappingTarget::Thin(thin) = &table.target else { continue };
            let pool = group.vg.lv(&thin.pool).map(|lv| lv.uuid);
            if let Some(pool) = group.objects.pools.iter().find(|active_pool| Some(active_pool.lv) == pool) {
                pool.process_messages(&group.vg)?;
            }
        }

        Ok(())
    }

    /// Returns the current metadata of a VG from the scanned devices.
    pub(crate) fn current_vg_metadata(
        &self,
        scan: &ScanResult,
        name: &str,
        active_group: Option<&ActiveGroup>,
    ) -> Result<VolumeGroup, VolumeError> {
        let found: Vec<_> = scan.groups_named(name).collect();
        let found = match (&found[..], active_group) {
            ([candidate], _) => *candidate,
            ([], _) => {
                let message = format!("Volume group \"{name}\" not found on the specified devices");
                return Err(VolumeError::new(message));
            }
            (all, Some(active_group))
                if all.iter().any(|candidate| candidate.group.uuid == active_group.vg.uuid) =>
            {
                scan.group(active_group.vg.uuid).unwrap_or(all[0])
            }
            _ => return Err(VolumeError::new(format!("Multiple VGs found with the same name: {name}"))),
        };

        if let Some(active_group) =
            active_group.filter(|active_group| active_group.vg.uuid != found.group.uuid)
        {
            return Err(name_in_use(&active_group.vg));
        }

        Ok(found.group.clone())
    }

    /// Handles [`api::Deactivate`] on this node.
    ///
    /// # Errors
    /// One of the volumes is in use. All of them stay active.
    pub fn deactivate(&self, request: &DeactivateRequest) -> Result<Vec<String>, VolumeError> {
        let _guard = self.changes.lock();
        let mut deactivated = self.cancel_reactivation(request)?;
        let active_group = lock(&self.groups).iter().find(|group| group.vg.name == request.group).cloned();
        let Some(group) = active_group else {
            self.save();
            return Ok(deactivated);
        };

        let before = group.requested_lvs.clone();
        if request.is_vg_inaccessible && self.deactivate_if_not_owned(&group)? {
            deactivated.extend(before.keys().filter_map(|uuid| group.device_name(*uuid)));
            return Ok(deactivated);
        }

        let mut requested_lvs = before.clone();

        // Deactivating an LV also deactivates its components.
        let is_named = |lv: &LogicalVolume| {
            std::iter::once(lv)
                .chain(component::owner(&group.vg, lv))
                .any(|lv| request.volumes.contains(&lv.name))
        };

        let is_selected = |uuid: &Uuid| {
            request.volumes.is_empty() || group.vg.lvs.iter().any(|lv| lv.uuid == *uuid && is_named(lv))
        };
        requested_lvs.retain(|uuid, _| !is_selected(uuid));

        let removed = before.keys().filter(|uuid| !requested_lvs.contains_key(*uuid));
        deactivated.extend(removed.filter_map(|uuid| group.device_name(*uuid)));

        let vg = group.vg.clone();
        let pvs = group.pvs.clone();
        self.apply_desired(Some(group), DesiredGroup { vg, pvs, requested_lvs }, || Ok(deactivated))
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
        if let Some(other) = lock(&self.groups).iter().find(is_namesake) {
            return Err(name_in_use(&other.vg));
        }

        if active_group.is_none() {
            self.revoke_users_after_takeover(&desired.vg)?;
        }

        let mut group = active_group.unwrap_or_else(|| ActiveGroup::new(desired.vg.clone()));
        let before = devices_of(&group);
        let deactivated: Vec<Uuid> = group
            .requested_lvs
            .keys()
            .copied()
            .filter(|uuid| !desired.requested_lvs.contains_key(uuid))
            .collect();

        let old_names = volume_names(&group.vg, &group.requested_lvs);
        let new_names = volume_names(&desired.vg, &desired.requested_lvs);
        self.claim_names(&desired.vg, &new_names)?;
        self.backups.invalidate_before_change(&group, &desired, &|name| self.users(name).is_empty());
        self.check_unused(&group, &deactivated)?;
        self.check_stacked_pvs_keep_names(&group, &desired.vg)?;

        let old = group.pvs.clone();
        let vg = group.vg.clone();
        let _reservations = self.reserve_new(&group, &desired)?;
        let uuid = group.vg.uuid;
        let result = swap_tables(&mut group, desired, &self.resync_thread, write)?;

        self.release(&vg, &deactivated);
        let after = devices_of(&group);

        if group.requested_lvs.is_empty() {
            group.pvs.clear();
        }

        let open_pvs = group.pvs.clone();
        {
            let mut groups = lock(&self.groups);
            groups.retain(|other| other.vg.uuid != uuid);

            if !group.requested_lvs.is_empty() {
                groups.push(group);
            }
        }

        self.update_retained_names(old_names, &new_names);
        self.update_registry(&before, &after);
        self.devices.flush_and_release(
            old.into_iter().filter(|(uuid, _)| !open_pvs.contains_key(uuid)).map(|(_, pv)| pv),
        );
        self.save();
        Ok(result)
    }

    /// Refuses to rename a volume that is an open PV, because the VG on it refers to it by name.
    fn check_stacked_pvs_keep_names(
        &self,
        group: &ActiveGroup,
        next: &VolumeGroup,
    ) -> Result<(), VolumeError> {
        let users = groups_by_pv(&lock(&self.groups));
        let next_lvs = next.by_uuid();
        let is_renamed = |lv: &&LogicalVolume| {
            next_lvs.get(&lv.uuid).is_some_and(|new| new.name != lv.name || next.name != group.vg.name)
        };

        for name in
            group.vg.lvs.iter().filter(is_renamed).map(|lv| format!("/dev/{}/{}", group.vg.name, lv.name))
        {
            if let Some(users) = users.get(&name) {
                return Err(VolumeError::busy(format!(
                    "Cannot rename {name}: it is a PV of {}. Deactivate that group first.",
                    users.join(", ")
                )));
            }
        }

        Ok(())
    }

    /// Removes a VG whose volumes have been fenced.
    pub(crate) fn remove_fenced_vg(&self, group: &ActiveGroup) {
        lock(&self.groups).retain(|other| other.vg.uuid != group.vg.uuid);
        for images in &group.objects.images {
            if let Some(resync) = images.resync_handle() {
                if images.is_moving() { drop(resync.halt()) } else { resync.mark_clean(&images.mirror) }
            }
        }

        self.update_retained_names(volume_names(&group.vg, &group.requested_lvs), &VolumeNames::new());
        self.update_registry(&devices_of(group), &BTreeMap::new());
        self.devices.flush_and_release(group.pvs.values().cloned());
    }

    fn update_registry(
        &self,
        before: &BTreeMap<String, Arc<dyn BlockDevice>>,
        after: &BTreeMap<String, Arc<dyn BlockDevice>>,
    ) {
        let registry = self.devices.registry();
        let contains =
            |all: &BTreeMap<String, Arc<dyn BlockDevice>>, name: &String, device: &Arc<dyn BlockDevice>| {
                all.get(name).is_some_and(|other| clvm_map::is_same(other, device))
            };

        let mut renames: Vec<(&String, &String)> = Vec::new();
        for (name, device) in before.iter().filter(|(name, device)| !contains(after, name, device)) {
            registry.remove(name);
            let is_renamed_device = |(new, other): &(&String, &Arc<dyn BlockDevice>)| {
                !contains(before, new, other) && clvm_map::is_same(other, device)
            };
            match after.iter().find(is_renamed_device) {
                Some((new, _)) => renames.push((name, new)),
                None => self.host.device_removed(name),
            }
        }

        for (name, device) in after.iter().filter(|(name, device)| !contains(before, name, device)) {
            if registry.insert(name, Arc::clone(device)).is_err() {
                tracing::error!(device = %name, "cannot register the volume: another device has the same name");
                continue;
            }

            if let Some((old, _)) = renames.iter().find(|(_, new)| *new == name) {
                self.host.renamed(old, name);
            }

            self.host.device_added(name);
        }
    }

    /// Refuses to remove volumes that are in use. Waits briefly, so that short-lived readers can close them.
    pub(crate) fn check_unused(&self, group: &ActiveGroup, deactivated: &[Uuid]) -> Result<(), VolumeError> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        loop {
            let used = deactivated.iter().find_map(|uuid| {
                let name = group.device_name(*uuid)?;
                let active_lv = group.objects.active_lv(*uuid)?;
                let user = self.users(&name).into_iter().next();
                if user.is_none() {
                    self.host.device_removing(&name);
                }

                let open = active_lv.outer.is_open().then(|| "an open handle".to_owned());
                Some((name, user.or(open)?))
            });

            let Some((name, user)) = used else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(VolumeError::busy(format!("Logical volume {name} is used by {user}.")));
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Describes the users of the device called `name`.
    pub(crate) fn users(&self, name: &str) -> Vec<String> {
        let above = groups_by_pv(&lock(&self.groups)).remove(name).unwrap_or_default();
        [above, self.host.users(name)].concat()
    }

    /// The device names of the PVs of the active group that contains the volume `/dev/VG/LV`.
    pub fn pvs_of_group_with(&self, volume: &str) -> Vec<String> {
        let groups = lock(&self.groups);
        let matching = groups.iter().filter(|group| volume.starts_with(&format!("/dev/{}/", group.vg.name)));

        matching.flat_map(|group| group.pvs.values().map(|pv| pv.name.clone())).collect()
    }

    /// Returns the device names of the PVs of all active shared groups.
    pub fn shared_pvs(&self) -> Vec<String> {
        let groups = lock(&self.groups);
        let shared = groups.iter().filter(|group| group.vg.is_shared());

        shared.flat_map(|group| group.pvs.values().map(|pv| pv.name.clone())).collect()
    }

    /// Returns the device names of the active volumes that are stacked on the device called `name`.
    pub fn on(&self, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        for group in lock(&self.groups).iter() {
            let Some((pv, _)) = group.pvs.iter().find(|(_, pv)| pv.name == name) else { continue };
            let names = group.objects.lvs.iter().map(|active_lv| &active_lv.spec.name);
            let lvs_on_pv = names.filter(|lv| mapping::pvs(&group.vg, lv).contains(pv));
            found.extend(lvs_on_pv.map(|lv| format!("/dev/{}/{lv}", group.vg.name)));
        }

        found
    }

    /// Handles [`api::ListVolumes`].
    pub fn list(&self) -> Vec<ActiveVolume> {
        let groups = lock(&self.groups).clone();
        let policy = lock(&self.policies).pools;
        let autoextend_summary = match policy.is_on() {
            true => format!("autoextends by {}% when it is {}% full", policy.percent, policy.threshold),
            false => "autoextend is off".to_owned(),
        };

        let names: Vec<String> = groups.iter().flat_map(|group| devices_of(group).into_keys()).collect();
        let users = [groups_by_pv(&groups), self.host.users_of_all(&names)];
        let users =
            |name: &str| users.iter().filter_map(|users| users.get(name)).flatten().cloned().collect();
        let mut all: Vec<ActiveVolume> = groups.iter().flat_map(|group| group.list(users)).collect();
        let conflicts: HashMap<String, String> =
            lock(&self.reservation_conflicts).values().cloned().collect();

        for volume in &mut all {
            if let Some(message) = conflicts.get(&format!("{}/{}", volume.group, volume.name)) {
                volume.problem = Some(message.clone());
                volume.health_problem_kind = Some(api::ProblemKind::ReservationConflict);
            }
        }

        // Only pools report metadata usage.
        for pool in all.iter_mut().filter(|volume| volume.metadata.is_some()) {
            pool.autoextend_summary = Some(autoextend_summary.clone());
        }
        all
    }

    /// Handles [`api::ListUnderlyingDevices`].
    pub fn underlying_devices(&self, group: &str, volume: &str) -> Option<Vec<String>> {
        let groups = lock(&self.groups);
        let group = groups.iter().find(|active_group| active_group.vg.name == group)?;
        group.objects.active_lv(group.vg.lv(volume)?.uuid)?;

        let pvs = mapping::pvs(&group.vg, volume);
        let mut names: Vec<String> =
            pvs.iter().filter_map(|pv| Some(group.pvs.get(pv)?.name.clone())).collect();
        names.sort_unstable();
        Some(names)
    }

    /// Announces all devices again, because some of their users may have started after the first announcement.
    pub fn reannounce_devices(&self) {
        let groups = lock(&self.groups).clone();
        for name in groups.iter().flat_map(|group| devices_of(group).into_keys()) {
            self.host.device_added(&name);
        }
    }

    /// Returns the device name of each volume that was active under the previous daemon and is not active yet, with the reason for the
    /// delay. Omits the VGs on a secondary replica, because they are expected to be inactive.
    pub fn awaiting_reactivation(&self) -> Vec<(String, String)> {
        let mut pending = lock(&self.awaiting_reactivation).clone();
        pending.retain(|persisted| !self.waits_for_replica(persisted));

        let volumes = pending
            .iter()
            .flat_map(|persisted| persisted.volumes.iter().map(move |volume| (persisted, volume)));
        volumes
            .map(|(persisted, volume)| {
                (format!("/dev/{}/{}", persisted.name, volume.name), persisted.reason_for(volume).to_owned())
            })
            .filter(|(name, _)| self.devices.registry().get(name).is_none())
            .collect()
    }

    pub(crate) fn save(&self) {
        // Read the state under this lock, so that an older state never overwrites a newer one.
        let _guard = lock(&self.saves);
        let groups: Vec<PersistedGroup> = lock(&self.groups).iter().map(PersistedGroup::of).collect();
        let pending = lock(&self.awaiting_reactivation).clone();
        if let Err(e) = persisted::save(&self.root, groups, &pending) {
            tracing::error!(error = %e, "cannot save the list of active volumes; a restarted daemon will not reactivate them");
        }
    }

    /// Stops all work on the volumes. They stay in the state file of active volumes.
    pub fn stop(&self) {
        self.backups.invalidate_snapshots("the node daemon is shutting down", false);
        let _guard = self.changes.lock();
        let mut groups = std::mem::take(&mut *lock(&self.groups));

        // Stop a VG before the VGs that hold its PVs, which must still accept its last writes.
        let pvs = groups_by_pv(&groups);
        groups.sort_by_cached_key(|group| devices_of(group).keys().any(|name| pvs.contains_key(name)));

        for group in &groups {
            for images in &group.objects.images {
                if let Some(resync) = images.resync_handle() {
                    if images.is_moving() { drop(resync.halt()) } else { resync.mark_clean(&images.mirror) }
                }
            }

            for pool in &group.objects.pools {
                if let Err(e) = pool.commit() {
                    tracing::error!(vg = %group.vg.name, error = %e, "cannot commit the thin pool at shutdown");
                }
            }

            for name in devices_of(group).keys() {
                drop(self.devices.registry().remove(name));
            }
        }

        let pvs: Vec<OpenPv> = groups.iter().flat_map(|group| group.pvs.values().cloned()).collect();
        drop(groups);
        self.resync_thread.stop();
        self.devices.flush_and_release(pvs.into_iter());
    }
}

/// Returns a VG's user-visible devices, by name.
fn devices_of(group: &ActiveGroup) -> BTreeMap<String, Arc<dyn BlockDevice>> {
    let has_device = |active_lv: &&ActiveLv| {
        group.requested_lvs.contains_key(&active_lv.spec.uuid)
            && !matches!(active_lv.spec.segments.first(), Some((_, SegmentSpec::Pool(_))))
    };

    let device = |active_lv: &ActiveLv| {
        (
            format!("/dev/{}/{}", group.vg.name, active_lv.spec.name),
            Arc::clone(&active_lv.outer) as Arc<dyn BlockDevice>,
        )
    };

    group.objects.lvs.iter().filter(has_device).map(device).collect()
}

/// Maps the device name of each open PV to descriptions of the VGs that use it.
fn groups_by_pv(groups: &[ActiveGroup]) -> HashMap<String, Vec<String>> {
    let mut users: HashMap<String, Vec<String>> = HashMap::new();
    for group in groups {
        for pv in group.pvs.values() {
            users.entry(pv.name.clone()).or_default().push(format!("volume group {}", group.vg.name));
        }
    }
    users
}

/// Refuses to activate a volume if the volume, its pool, its origin or one of its snapshots is active in device-mapper.
fn check_not_mapped(
    vg: &VolumeGroup,
    lvs: &[Uuid],
    is_present: &dyn Fn(Uuid) -> bool,
) -> Result<(), VolumeError> {
    let mapped = DeviceMapperLvs::read();
    if !vg.lvs.iter().any(|lv| mapped.has(vg.uuid, lv.uuid)) {
        return Ok(());
    }

    match build_specs(vg, lvs, is_present)?.iter().find(|spec| mapped.has(vg.uuid, spec.uuid)) {
        Some(spec) => Err(VolumeError::busy(device_mapper::refusal(&vg.name, &spec.name))),
        None => Ok(()),
    }
}
