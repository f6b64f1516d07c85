//! Fences the volumes of a VG that another host may be writing to, and queues them for reactivation.
//!
//! That is the case when this node leaves its cluster, when another host takes the VG over, and when a
//! replicated PV is demoted. After a demotion, the peer can change the VG and its volumes. This node's mapping
//! tables, thin pool metadata and mounts become stale, so they must not be used after a later promotion. A shared
//! VG stays active through a demotion, because its locks keep it consistent.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use clvm_formats::metadata::{Uuid, VolumeGroup};

use super::VolumeEngine;
use crate::clustered::is_clustered;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::persisted::{PersistedGroup, VolumeNames};
use crate::retained_names::volume_names;

/// How long I/O to fenced volumes may take to drain before an error is logged.
const DRAIN_ERROR_DELAY: Duration = Duration::from_secs(10);

impl VolumeEngine {
    /// Fences the volumes of all clustered VGs, because other nodes may now use them without this node. Open handles fail
    /// permanently, and no I/O is in flight when this returns. The volumes are reactivated automatically after the node rejoins
    /// its cluster.
    pub fn fence_clustered_volumes(&self, reason: &str) {
        self.members_changed(reason);
        let (drained_tx, drained_rx) = channel::<()>();
        let fence = || {
            let groups: Vec<ActiveGroup> =
                self.groups.view().iter().filter(|group| is_clustered(&group.vg)).cloned().collect();
            for group in &groups {
                group.fence(&drained_tx);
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
            self.waiting.add(persisted);
        }

        self.suspensions.clear();
        self.save();
        drop(guard);

        while drained_rx.recv_timeout(DRAIN_ERROR_DELAY) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(
                "a disk under the fenced volumes is not responding; this node cannot rejoin the cluster until it does"
            );
        }
    }

    /// Stops using VGs that another host has taken over. Their volumes are reactivated if this host gets the VG back.
    pub(crate) fn watch_vg_ownership(&self) {
        let groups = self.groups.all();
        for group in groups
            .iter()
            .filter(|group| group.is_owned() && self.scanner.ownership_loss_reason(group).is_some())
        {
            let _guard = self.changes.lock();
            // Check again under the lock, because this node itself may have been changing the VG.
            self.fence_if_not_owned(|vg| vg.uuid == group.vg.uuid);
        }
    }

    /// Stops using the selected VG if another host has taken it over. A change calls this first, because it would hide the evidence. The
    /// caller holds [`VolumeEngine::changes`].
    pub(super) fn fence_if_not_owned(&self, is_selected: impl Fn(&VolumeGroup) -> bool) {
        let group =
            self.groups.view().iter().find(|group| is_selected(&group.vg) && group.is_owned()).cloned();
        if let Some((reason, group)) =
            group.and_then(|group| Some((self.scanner.ownership_loss_reason(&group)?, group)))
        {
            tracing::error!(vg = %group.vg.name, %reason, "this host no longer owns the volume group; failing all I/O to its volumes");
            self.fence_until_reactivation(&group, &reason);
        }
    }

    /// If this host no longer owns a VG, deactivates all of the VG's volumes without writing to its disks. Returns whether the volumes
    /// were deactivated.
    ///
    /// # Errors
    /// One of the volumes is in use.
    pub(super) fn deactivate_if_not_owned(&self, group: &ActiveGroup) -> Result<bool, VolumeError> {
        let Some(reason) = self.scanner.ownership_loss_reason(group) else { return Ok(false) };
        let all: Vec<Uuid> = group.requested_lvs.keys().copied().collect();
        self.users.check_unused(group, &all)?;
        tracing::info!(vg = %group.vg.name, %reason, "deactivating the volumes of a volume group that this host no longer owns");
        self.fence_vg(group);
        self.save();
        Ok(true)
    }

    /// Removes the block devices of the volumes that [`VolumeEngine::fence_volumes_on`] would fence.
    ///
    /// # Errors
    /// One of those volumes, or any other volume on `pv`, is in use.
    pub fn release_volumes_on(&self, pv: &str) -> Result<(), VolumeError> {
        self.users.refuse_if_used(&self.groups.volumes_on(pv))?;
        self.users.release_waiting(&self.waiting.volumes_on(pv))?;

        for group in self.groups.local_groups_on(pv) {
            let lvs: Vec<Uuid> = group.requested_lvs.keys().copied().collect();
            self.users.check_unused(&group, &lvs)?;
        }

        Ok(())
    }

    /// Fences the VGs on the device `pv` until they can be read from their disks again. Returns the names of all volumes that wait for
    /// `pv`. The caller must remove their block devices, which would otherwise resume.
    pub fn fence_volumes_on(&self, pv: &str) -> Vec<String> {
        if self.groups.local_groups_on(pv).is_empty() && self.waiting.volumes_on(pv).is_empty() {
            return Vec::new();
        }

        // The lock also waits for a reactivation that began before the demotion.
        let _guard = self.changes.lock();
        for group in self.groups.local_groups_on(pv) {
            tracing::warn!(vg = %group.vg.name, %pv, "the PV was demoted; the volumes are inactive until it is promoted again");
            self.fence_until_reactivation(&group, &format!("{pv} was demoted"));
        }

        self.waiting.volumes_on(pv)
    }

    /// Fences all volumes of a VG, and reactivates them when that becomes possible. The caller holds [`VolumeEngine::changes`].
    fn fence_until_reactivation(&self, group: &ActiveGroup, reason: &str) {
        let persisted =
            PersistedGroup { reason: format!("VG {}: {reason}", group.vg.name), ..PersistedGroup::of(group) };
        self.fence_vg(group);
        self.waiting.add(persisted);
        self.save();
    }

    /// Fences all volumes of a VG, so that no more I/O reaches its disks. The caller holds [`VolumeEngine::changes`].
    fn fence_vg(&self, group: &ActiveGroup) {
        let reservations = self.reservations.required_reservations(group);
        let (drained_tx, drained_rx) = channel::<()>();

        group.fence(&drained_tx);
        drop(drained_tx);
        self.remove_fenced_vg(group);

        if drained_rx.recv_timeout(DRAIN_ERROR_DELAY) == Err(RecvTimeoutError::Disconnected) {
            self.reservations.release_unneeded(&reservations);
        } else {
            let name = &group.vg.name;
            tracing::error!(vg = %name, "a disk under the fenced volumes is not responding; other hosts must not use them yet");
        }
    }

    /// Removes a VG whose volumes have been fenced.
    fn remove_fenced_vg(&self, group: &ActiveGroup) {
        self.groups.remove(group.vg.uuid);
        group.stop_resyncs();

        self.retained_names.update(volume_names(&group.vg, &group.requested_lvs), &VolumeNames::new());
        self.users.update_registry(&group.devices(), &BTreeMap::new());
        self.devices.flush_and_release(group.pvs.values().cloned());
    }
}
