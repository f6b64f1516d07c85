//! Applies changes that were made elsewhere.
//!
//! A change on another node first makes this node suspend the volumes whose extents it moves
//! ([`VolumeEngine::suspend_for_peer`]). That node then writes the metadata, and all nodes load it before its
//! request completes ([`VolumeEngine::reload`]).

use std::collections::BTreeMap;

use clvm_formats::metadata::vg::{Flags, PhysicalVolume as Pv};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::mapping;

use super::VolumeEngine;
use crate::cluster_locks::VG_LOCK_TIMEOUT;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::table_swap::{DesiredGroup, SuspendedVolumes};

impl VolumeEngine {
    /// Suspends volumes of a VG that another node is changing, or all of its volumes if none is named. `position` is the request's
    /// position in the cluster's message order.
    ///
    /// # Errors
    /// In-flight requests do not drain, or the VG is being reloaded.
    pub fn suspend_for_peer(&self, group: Uuid, volumes: &[Uuid], position: u64) -> Result<(), VolumeError> {
        self.suspensions.accept_suspend(group, position)?;
        let Some(active_group) = self.groups.by_uuid(group) else {
            return Ok(());
        };

        self.backups.invalidate_before_suspend(&active_group, volumes);
        let mut suspended = SuspendedVolumes::default();
        let result = (active_group.objects.lvs.iter().rev())
            .filter(|active_lv| volumes.is_empty() || volumes.contains(&active_lv.spec.uuid))
            .flat_map(|active_lv| [&active_lv.outer, &active_lv.base])
            .try_for_each(|volume| suspended.add(volume));

        self.suspensions.hold(group, position, suspended, result)
    }

    /// Records that all calls of [`VolumeEngine::suspend_for_peer`] for earlier positions have returned.
    pub fn mark_suspends_processed(&self, position: u64) {
        self.suspensions.mark_processed(position);
    }

    /// Reloads a VG's volumes from the on-disk metadata, and resumes their I/O. Does nothing if a later change has begun to
    /// suspend the VG, because that change's reload follows.
    ///
    /// # Errors
    /// The disks cannot be read, in which case the volumes stay suspended. Or a volume now uses a PV that is missing on this node, in
    /// which case I/O has resumed despite the error.
    pub fn reload(&self, group: Uuid, position: u64) -> Result<(), VolumeError> {
        self.suspensions.accept_reload(group, position);

        let _guard = self.changes.lock();
        self.suspensions
            .reload_unless_superseded(group, || self.reload_and_resume(group, position))
            .unwrap_or(Ok(()))
    }

    /// Switches a VG to its on-disk metadata, and resumes the volumes that were suspended before `position`.
    fn reload_and_resume(&self, group: Uuid, position: u64) -> Result<(), VolumeError> {
        let reloaded = self.groups.by_uuid(group).map(|active_group| self.reload_from_disk(active_group));
        let warning = reloaded.transpose()?.flatten();
        self.suspensions.resume(group, position);

        warning.map_or(Ok(()), |message| Err(VolumeError::new(message)))
    }

    /// Reloads a VG if it was changed without this daemon, or if a PV has appeared or disappeared. Returns whether `polled_group`
    /// is out of date.
    pub(crate) fn reload_if_changed(&self, polled_group: &ActiveGroup) -> bool {
        let _guard = self.changes.lock();
        let current = self.groups.by_uuid(polled_group.vg.uuid);
        let Some(active_group) = current.filter(|group| group.vg.seqno == polled_group.vg.seqno) else {
            return true;
        };

        let scan = self.scanner.scan_active_vg(&active_group);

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
        let Some(result) = self.suspensions.reload_unless_superseded(polled_group.vg.uuid, reload) else {
            return true;
        };
        result
            .inspect_err(|e| {
                tracing::error!(vg = %polled_group.vg.name, error = %e, "cannot apply changed metadata to the active volumes");
            })
            .is_ok()
    }

    /// Switches a VG to its on-disk metadata. Returns a warning if a volume now uses a PV that is missing on this node.
    fn reload_from_disk(&self, active_group: ActiveGroup) -> Result<Option<String>, VolumeError> {
        let scan = self.scanner.scan_active_vg(&active_group);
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

        let pvs = self.devices.open_required_pvs((&vg, Some(&active_group)), &scan, &requested_lvs)?;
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

    /// Rescans a VG under its locks, and rebuilds its tables with the PVs that are now present.
    pub(crate) fn reload_with_returned_pvs(&self, vg: &VolumeGroup) -> Result<(), VolumeError> {
        let _change_lock = self.cluster.exclude_peer_changes(vg, VG_LOCK_TIMEOUT)?;
        let _guard = self.changes.lock();

        // The VG may have been deactivated while this thread waited for the locks.
        let Some(group) = self.groups.by_uuid(vg.uuid) else { return Ok(()) };
        let scan = self.scanner.scan_for_missing_pvs(&group);

        // A returning PV may have older metadata.
        let vg = scan.group(vg.uuid).map_or_else(|| group.vg.clone(), |found| found.group.clone());
        let requested_lvs = group.requested_lvs.clone();
        let pvs = self.devices.open_required_pvs((&vg, Some(&group)), &scan, &requested_lvs)?;
        self.apply_desired(Some(group), DesiredGroup { vg, pvs, requested_lvs }, || Ok(()))
    }
}
