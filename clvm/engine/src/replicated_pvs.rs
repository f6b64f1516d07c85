//! Handles the demotion of a replicated device that is a PV.
//!
//! The peer can then change the VG and its volumes. This node's mapping tables, thin pool metadata and mounts become stale, so they must
//! not be used after a later promotion. A shared VG stays active, because its locks keep it consistent.

use base::lock;
use clvm_metadata::Uuid;

use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::persisted::PersistedGroup;
use crate::volumes::VolumeEngine;

impl VolumeEngine {
    /// The active VGs that are not shared, and have volumes on the device `pv`.
    fn local_groups_on(&self, pv: &str) -> Vec<ActiveGroup> {
        let is_affected =
            |group: &&ActiveGroup| !group.vg.is_shared() && group.pvs.values().any(|open| open.name == pv);
        lock(&self.groups).iter().filter(is_affected).cloned().collect()
    }

    /// The device names of the volumes that wait to be reactivated in a VG that includes the device `pv`.
    fn waiting_volumes_on(&self, pv: &str) -> Vec<String> {
        let pending = lock(&self.awaiting_reactivation);
        let groups = pending.iter().filter(|group| group.devices.values().any(|name| name == pv));
        groups.flat_map(PersistedGroup::device_names).collect()
    }

    /// Whether one of a VG's PVs is a replicated device that this node may not read.
    pub(crate) fn waits_for_replica(&self, group: &PersistedGroup) -> bool {
        let mut unreadable = self.host.stacked().into_iter().filter(|replica| replica.skip_reason.is_some());
        unreadable.any(|replica| group.devices.values().any(|name| *name == replica.name))
    }

    /// Removes the block devices of the volumes that [`VolumeEngine::fence_volumes_on`] would fence.
    ///
    /// # Errors
    /// One of those volumes, or any other volume on `pv`, is in use.
    pub fn release_volumes_on(&self, pv: &str) -> Result<(), VolumeError> {
        self.refuse_if_used(&self.on(pv))?;
        self.release_waiting(&self.waiting_volumes_on(pv))?;

        for group in self.local_groups_on(pv) {
            let lvs: Vec<Uuid> = group.requested_lvs.keys().copied().collect();
            self.check_unused(&group, &lvs)?;
        }

        Ok(())
    }

    /// Fences the VGs on the device `pv` until they can be read from their disks again. Returns the names of all volumes that wait for
    /// `pv`. The caller must remove their block devices, which would otherwise resume.
    pub fn fence_volumes_on(&self, pv: &str) -> Vec<String> {
        if self.local_groups_on(pv).is_empty() && self.waiting_volumes_on(pv).is_empty() {
            return Vec::new();
        }

        // The lock also waits for a reactivation that began before the demotion.
        let _guard = self.changes.lock();
        for group in self.local_groups_on(pv) {
            tracing::warn!(vg = %group.vg.name, %pv, "the PV was demoted; the volumes are inactive until it is promoted again");
            self.fence_until_reactivation(&group, &format!("{pv} was demoted"));
        }

        self.waiting_volumes_on(pv)
    }
}
