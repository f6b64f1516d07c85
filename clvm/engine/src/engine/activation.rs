//! Activates and deactivates volumes, on this node or on all nodes of the cluster.

use clvm_api::store::LvmConf;
use clvm_api::store::device_mapper::{self, DeviceMapperLvs};
use clvm_api::store::volume_lists::{self, VolumeList};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::{component, mapping};

use super::VolumeEngine;
use crate::api::{ActivateRequest, ClusterActivation, DeactivateRequest};
use crate::cluster_locks::{CHANGE_LOCK_TIMEOUT, CLUSTER_JOIN_TIMEOUT};
use crate::clustered::{can_be_shared, is_clustered, local_activation_request};
use crate::components;
use crate::error::VolumeError;
use crate::group::ActivationMode;
use crate::scanning::current_vg_metadata;
use crate::spec::{build_specs, check_pvs_present};
use crate::table_swap::DesiredGroup;

impl VolumeEngine {
    /// Activates volumes on this node only.
    ///
    /// # Errors
    /// An LV cannot be activated. In that case no additional LV is activated.
    pub fn activate(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        self.lock_and_activate(request).map(drop)
    }

    /// Handles [`crate::api::Activate`]. Volumes of a clustered VG are activated on all nodes, unless the request is for this
    /// node only or they cannot be shared.
    ///
    /// # Errors
    /// An LV cannot be activated on this node or on another.
    pub fn activate_cluster_wide(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        // Hold the lock until the other nodes have activated the volumes too, because they cannot take it themselves.
        let _change_lock = self.cluster.retry_after_join(|| self.lock_and_activate(request))?;
        let Some(vg) = self.groups.active_vg_metadata(&request.group) else { return Ok(()) };
        let Some(peers) = self.cluster.peers_if_clustered(&vg)? else { return Ok(()) };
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

    /// Activates volumes on this node. Returns the VG's change lock if the VG is clustered.
    fn lock_and_activate(&self, request: &ActivateRequest) -> Result<Option<Box<dyn Send>>, VolumeError> {
        // Do not report this error as busy, because callers skip busy volumes. A change on another node only delays the activation.
        let change_lock = self
            .cluster
            .exclude_peer_changes(&self.scanner.requested_vg(request)?, CHANGE_LOCK_TIMEOUT)
            .map_err(|e| VolumeError { is_busy: false, ..e })?;
        let _guard = self.changes.lock();

        self.activate_under_lock(request)?;
        Ok(change_lock)
    }

    /// Activates volumes in a task from another node. Such a task must not wait for the VG's change lock, because the lock's holder
    /// may be waiting for a reload that is queued behind the task. The requesting node holds the lock instead, unless it has timed out.
    pub(crate) fn activate_in_peer_task(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        let vg = self.scanner.requested_vg(request)?;
        let _guard = self.changes.lock();
        self.suspensions
            .reload_unless_superseded(vg.uuid, || self.activate_under_lock(request))
            .unwrap_or_else(|| {
                Err(VolumeError::busy(format!("VG {} is being changed by another node; try again", vg.name)))
            })
    }

    /// Handles another node's request to activate volumes of a clustered VG on all nodes. A node that does not see the clustered
    /// VG ignores the request. This is normal, because a replicated device exists on only two nodes, and other members may have a
    /// local VG of the same name. Volumes that lvm.conf excludes are skipped too.
    ///
    /// # Errors
    /// An LV cannot be activated on this node.
    pub fn activate_for_peer(&self, group: &str, volumes: &[String]) -> Result<(), VolumeError> {
        let scan = self.scanner.scan_all_devices()?;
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

    /// Activates volumes on this node. The caller must hold the `changes` lock, and must exclude changes by other nodes.
    pub(crate) fn activate_under_lock(&self, request: &ActivateRequest) -> Result<(), VolumeError> {
        self.fence_if_not_owned(|vg| vg.name == request.group);
        let active_group = self.groups.by_name(&request.group);
        let names = self
            .groups
            .pv_device_names(active_group.as_ref().map(|group| group.vg.uuid), &request.devices)?;
        let scan = self.devices.scan(names.values());
        let vg = current_vg_metadata(&scan, &request.group, active_group.as_ref())?;

        // The scan includes the PVs of the active VG, so it finds that VG even if the request is for another one with the same name.
        if !request.devices.is_empty()
            && !vg.pvs.iter().any(|pv| request.devices.contains_key(&pv.uuid.to_string()))
        {
            return Err(VolumeError::name_in_use(&vg));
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
            self.devices.check_refresh(active_group, &vg, &scan)?;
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
                    active_group.as_ref().is_some_and(|group| self.users.keeps_merge_deferred(group, uuid));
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
                    defers_merge: self.waiting.was_merge_deferred(uuid),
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
        let previous_locks = self.cluster.claim(&vg, &new, exclusive)?;
        let table_of = |name: &String| Some(mapping::volume(&vg, name).ok()?.table);
        let tables: Vec<_> = request.volumes.iter().filter_map(table_of).flatten().collect();

        let pvs = match request.cluster_activation {
            ClusterActivation::Same => {
                self.devices.reopen_required_pvs((&vg, active_group.as_ref()), &scan, &requested_lvs)
            }
            _ => self.devices.open_required_pvs((&vg, active_group.as_ref()), &scan, &requested_lvs),
        };

        let result = pvs.and_then(|pvs| {
            self.apply_desired(active_group, DesiredGroup { vg: vg.clone(), pvs, requested_lvs }, || Ok(()))
        });
        if result.is_err() {
            self.cluster.restore_lock_modes(&vg, &previous_locks);
        }

        result?;
        self.decided.insert(&vg);
        self.cluster.claim(&vg, &weakened, false)?;

        self.ensure_thins_created(&request.group, &tables)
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
            vg.lv(name).is_some_and(|lv| crate::backup_snapshots::backup_source_uuid(lv).is_none())
        });
        Ok(names)
    }

    /// Ensures that each thin volume in `tables` has been created in its pool.
    fn ensure_thins_created(
        &self,
        group: &str,
        tables: &[mapping::MappedSegment],
    ) -> Result<(), VolumeError> {
        // A refresh activates nothing, so the VG and the pool may be inactive.
        let Some(group) = self.groups.by_name(group) else { return Ok(()) };

        for table in tables {
            let mapping::MappingTarget::Thin(thin) = &table.target else { continue };
            let pool = group.vg.lv(&thin.pool).map(|lv| lv.uuid);
            if let Some(pool) = group.objects.pools.iter().find(|active_pool| Some(active_pool.lv) == pool) {
                pool.process_messages(&group.vg)?;
            }
        }

        Ok(())
    }

    /// Handles [`crate::api::Deactivate`] on this node.
    ///
    /// # Errors
    /// One of the volumes is in use. All of them stay active.
    pub fn deactivate(&self, request: &DeactivateRequest) -> Result<Vec<String>, VolumeError> {
        let _guard = self.changes.lock();
        let mut deactivated = self.cancel_reactivation(request)?;
        let Some(group) = self.groups.by_name(&request.group) else {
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

    /// Handles [`crate::api::Deactivate`]. Volumes of a clustered VG are deactivated on all nodes, unless the request is for this
    /// node only.
    ///
    /// # Errors
    /// One of the volumes is in use, or the other nodes cannot be reached.
    pub fn deactivate_cluster_wide(&self, request: &DeactivateRequest) -> Result<Vec<String>, VolumeError> {
        let is_shared = self.groups.active_vg_metadata(&request.group).is_none_or(|vg| is_clustered(&vg));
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
        let Some(peers) = self.cluster.wait_for_peers(CLUSTER_JOIN_TIMEOUT).map_err(peers_unreachable)?
        else {
            return Ok(deactivated);
        };

        let errors = peers.deactivate(&request.group, &request.volumes);
        errors.first().map_or(Ok(deactivated), |reason| Err(VolumeError::busy(reason.clone())))
    }

    /// Handles another node's request to deactivate volumes on all nodes.
    ///
    /// # Errors
    /// One of the volumes is in use.
    pub fn deactivate_for_peer(&self, group: &str, volumes: &[String]) -> Result<(), VolumeError> {
        if self.groups.active_vg_metadata(group).is_some_and(|vg| !is_clustered(&vg)) {
            return Ok(());
        }

        let group = group.to_owned();
        let volumes = volumes.to_vec();
        self.deactivate(&DeactivateRequest { group, volumes, is_local: true, is_vg_inaccessible: false })
            .map(drop)
    }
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
