//! Commits new metadata for a VG, and opens the devices that it needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{lock, shell_command};
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_store::ScanResult;
use clvm_store::commit::{CommitError, MetadataChange, check, commit_group};
use clvm_store::zeroing::zero_stripe_starts;
use clvm_volume::mapping::{self, AreaStart, MappingTarget};

use crate::api::CommitRequest;
use crate::change_effects::{changed_pool_parts, copied_lvs};
use crate::clustered::{CHANGE_LOCK_TIMEOUT, ClusterChange, check_devices};
use crate::devices::{OpenPv, parse_device_map};
use crate::error::VolumeError;
use crate::group::{ActivationMode, ActiveGroup};
use crate::merges::{cancelled_origins, check_still_deferred};
use crate::mirror_faults::{record_removals, unblocked_mirrors};
use crate::mirrors_and_snapshots::ImageSet;
use crate::raid_changes::check_images_in_sync;
use crate::spec::{AreaLocation, SegmentSpec, bytes_of};
use crate::table_swap::DesiredGroup;
use crate::volumes::VolumeEngine;

/// A request to commit metadata, with the conditions and preparation that go with it.
#[derive(Clone, Copy)]
struct PendingCommit<'a> {
    request: &'a CommitRequest,
    /// The new LVs whose first blocks must be zeroed.
    zero: &'a [String],
    /// The pvmove segments that were in sync when the daemon planned this change. They must still be active.
    planned_moves: &'a [Arc<ImageSet>],
    /// The origins whose merge was deferred when the daemon planned to cancel it. It must still be deferred.
    cancelled_merges: &'a [Uuid],
    /// The mirrors whose writes wait for this change.
    unblocked: &'a [Arc<ImageSet>],
}

impl VolumeEngine {
    /// Returns the device names of a VG's PVs. The names in `given` override the names under which the PVs are already open.
    pub(crate) fn pv_device_names(
        &self,
        uuid: Option<Uuid>,
        given: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<Uuid, String>, VolumeError> {
        let mut names: BTreeMap<Uuid, String> = BTreeMap::new();
        for group in lock(&self.groups).iter().filter(|group| Some(group.vg.uuid) == uuid) {
            names.extend(group.pvs.iter().map(|(uuid, pv)| (*uuid, pv.name.clone())));
        }

        names.extend(parse_device_map(given)?);
        Ok(names)
    }

    /// Fails if `scan` found an open PV on a different disk from the one that the active volumes use. The other disk may be a copy.
    pub(crate) fn check_same_disks(&self, group: &ActiveGroup, scan: &ScanResult) -> Result<(), VolumeError> {
        for (uuid, pv) in &group.pvs {
            let Some(found) = scan.device_index(*uuid).map(|at| &*scan.devices[at]) else { continue };
            if !self.devices.is_same_disk(pv, found) {
                let name = &group.vg.name;
                return Err(VolumeError::new(format!(
                    "VG {name}: active volumes use PV {uuid} on the disk that was opened as {}, but {} is another disk with that UUID. \
                     If it is a copy, disconnect it. If it is the same disk after a reconnect, run `{}`.",
                    pv.name,
                    found.name(),
                    shell_command!("vgchange --refresh {}", name)
                )));
            }
        }
        Ok(())
    }

    /// Opens the PVs that these LVs need, if they are present. PVs that are already open stay on their disks.
    pub(crate) fn open_required_pvs(
        &self,
        (vg, old): (&VolumeGroup, Option<&ActiveGroup>),
        scan: &ScanResult,
        requested_lvs: &BTreeMap<Uuid, ActivationMode>,
    ) -> Result<BTreeMap<Uuid, OpenPv>, VolumeError> {
        old.map_or(Ok(()), |old| self.check_same_disks(old, scan))?;
        self.reopen_required_pvs((vg, old), scan, requested_lvs)
    }

    /// Like `open_required_pvs`, but switches a PV to the disk on which `scan` found it.
    pub(crate) fn reopen_required_pvs(
        &self,
        (vg, old): (&VolumeGroup, Option<&ActiveGroup>),
        scan: &ScanResult,
        requested_lvs: &BTreeMap<Uuid, ActivationMode>,
    ) -> Result<BTreeMap<Uuid, OpenPv>, VolumeError> {
        let mut needed: Vec<Uuid> = Vec::new();
        for lv in vg.lvs.iter().filter(|lv| requested_lvs.contains_key(&lv.uuid)) {
            needed.extend(
                clvm_volume::external_origin::chain(vg, lv).flat_map(|lv| required_pvs(vg, &lv.name)),
            );
        }

        needed.sort_unstable();
        needed.dedup();

        let mut pvs = BTreeMap::new();
        for uuid in needed {
            let open_pv = old.and_then(|old| old.pvs.get(&uuid));
            let found = scan.device_index(uuid).map(|at| &*scan.devices[at]);
            let is_duplicate =
                scan.duplicates.iter().any(|other| other.label.uuid == uuid && !other.is_in_use);

            let pv = match (open_pv, found) {
                (Some(open_pv), Some(found)) if !self.devices.is_same_disk(open_pv, found) => {
                    self.devices.open(found.name())?
                }
                // Keep an open PV even if it was too slow to respond to the scan.
                (Some(open_pv), _) => match self.devices.registry().get(&open_pv.name) {
                    Some(now) if !clvm_map::is_same(&now, &open_pv.device) => {
                        self.devices.open(&open_pv.name)?
                    }
                    _ => open_pv.clone(),
                },
                (None, Some(_)) if is_duplicate => return Err(VolumeError::duplicates(vg, scan)),
                (None, Some(found)) => self.devices.open(found.name())?,
                (None, None) => continue,
            };

            pvs.insert(uuid, pv);
        }

        Ok(pvs)
    }

    /// Handles a [`crate::api::Commit`]: writes the change and returns the warnings.
    ///
    /// # Errors
    /// Nothing was changed.
    pub fn commit(&self, request: &CommitRequest) -> Result<Vec<String>, VolumeError> {
        self.commit_zeroing(request, &[])
    }

    /// Handles [`crate::api::CommitZeroing`].
    ///
    /// # Errors
    /// The VG was not changed.
    pub fn commit_zeroing(
        &self,
        request: &CommitRequest,
        zero: &[String],
    ) -> Result<Vec<String>, VolumeError> {
        self.parse_and_commit(PendingCommit {
            request,
            zero,
            planned_moves: &[],
            cancelled_merges: &[],
            unblocked: &[],
        })
    }

    /// Commits a change that the daemon planned from the state in `group`. `next` is the metadata in `request`.
    pub(crate) fn commit_planned_change(
        &self,
        request: &CommitRequest,
        group: &ActiveGroup,
        next: &VolumeGroup,
    ) -> Result<Vec<String>, VolumeError> {
        let planned_moves = &moves_switched_to_destination(group, next);
        let cancelled_merges = &cancelled_origins(group, next);
        let unblocked = &unblocked_mirrors(group, next);
        self.parse_and_commit(PendingCommit {
            request,
            zero: &[],
            planned_moves,
            cancelled_merges,
            unblocked,
        })
    }

    fn parse_and_commit(&self, commit: PendingCommit<'_>) -> Result<Vec<String>, VolumeError> {
        let request = commit.request;
        let uuid: Uuid =
            request.group.parse().map_err(|e| VolumeError::new(format!("{}: {e}", request.group)))?;
        let next = (!request.text.is_empty()).then(|| VolumeGroup::parse(&request.text)).transpose();
        let next =
            next.map_err(|e| VolumeError::new(format!("invalid metadata text: {e}")))?.map(|(next, _)| next);

        if let Some(next) = &next {
            let names = self.pv_device_names(Some(uuid), &request.devices)?;
            check_devices(next, &names)?;
            self.check_added_pvs(next, &names)?;
        }

        let warnings = next.as_ref().map(|next| self.write_back_copied_lvs(next)).unwrap_or_default();
        let committed = self.retry_after_join(|| self.commit_cluster_wide(uuid, commit, next.as_ref()))?;
        Ok([warnings, committed].concat())
    }

    /// Checks that fencing reaches the PVs of an active group that a change makes shared. Activation has checked the others.
    fn check_added_pvs(&self, next: &VolumeGroup, names: &BTreeMap<Uuid, String>) -> Result<(), VolumeError> {
        let active = lock(&self.groups).iter().find(|group| group.vg.uuid == next.uuid).cloned();
        let Some(active) = active.filter(|_| next.is_shared()) else { return Ok(()) };

        let was_shared = |uuid| active.vg.is_shared() && active.vg.pvs.iter().any(|old| old.uuid == uuid);
        let added = next.pvs.iter().filter(|pv| !was_shared(pv.uuid));
        for name in added.filter_map(|pv| names.get(&pv.uuid)) {
            self.host.check_fencing(name).map_err(|e| VolumeError::new(format!("VG {}: {e}", next.name)))?;
        }

        Ok(())
    }

    /// Makes a new snapshot or split image include what applications have written so far, and returns warnings. The caller must hold
    /// no lock, because the writes may have to wait for the extension of a thin pool.
    fn write_back_copied_lvs(&self, next: &VolumeGroup) -> Vec<String> {
        let device_name = |lv: &str| format!("/dev/{}/{lv}", next.name);
        let names: Vec<String> = (lock(&self.groups).iter().filter(|group| group.vg.uuid == next.uuid))
            .flat_map(|group| copied_lvs(&group.vg, next).into_iter().map(device_name).collect::<Vec<_>>())
            .collect();

        let warning = |name: &String| {
            let error = self.host.write_back(name).err()?;
            Some(format!("the copy of {name} may lack data that the kernel has cached: {error}"))
        };

        names.iter().filter_map(warning).collect()
    }

    fn commit_cluster_wide(
        &self,
        uuid: Uuid,
        commit: PendingCommit<'_>,
        next: Option<&VolumeGroup>,
    ) -> Result<Vec<String>, VolumeError> {
        let _cluster_guard = self.lock_vg_for_change(uuid, commit.request, next)?;
        let mut cluster_change = ClusterChange::default();

        let committed = {
            let _guard = self.changes.lock();
            self.commit_under_lock(uuid, commit, next, &mut cluster_change)
        };

        // Notify the other nodes even after a failure, because they may have suspended volumes. Do so without the `changes` lock:
        // another node may be changing a different VG, and this node needs the lock to reload that VG.
        let errors = self.finish_cluster_change(uuid, &cluster_change, committed.is_ok());
        committed.map(|warnings| warnings.into_iter().chain(errors).collect())
    }

    /// Prevents other nodes from changing the VG concurrently, if it is clustered.
    fn lock_vg_for_change(
        &self,
        uuid: Uuid,
        request: &CommitRequest,
        next: Option<&VolumeGroup>,
    ) -> Result<Option<Box<dyn Send>>, VolumeError> {
        if let Some(next) = next {
            return self.exclude_peer_changes(next, CHANGE_LOCK_TIMEOUT);
        }

        let names = self.pv_device_names(Some(uuid), &request.devices)?;
        let group = self.devices.scan(names.values()).group(uuid).map(|found| found.group.clone());

        // An unknown VG is refused later.
        group.as_ref().map_or(Ok(None), |group| self.exclude_peer_changes(group, CHANGE_LOCK_TIMEOUT))
    }

    fn commit_under_lock(
        &self,
        uuid: Uuid,
        commit: PendingCommit<'_>,
        next: Option<&VolumeGroup>,
        cluster_change: &mut ClusterChange,
    ) -> Result<Vec<String>, VolumeError> {
        let PendingCommit { request, zero, planned_moves, cancelled_merges, .. } = commit;
        self.fence_if_not_owned(|vg| vg.uuid == uuid && vg.seqno != request.from);

        let names = self.pv_device_names(Some(uuid), &request.devices)?;
        let mut scan = self.devices.scan(names.values());
        let write_reservation = self.reserve_metadata_write(&scan, uuid)?;
        if write_reservation.is_some() {
            // Rescan, because another node may have written before the reservation was granted.
            scan = self.devices.scan(names.values());
        }

        let change = MetadataChange { uuid, from: request.from, text: &request.text };
        let before = scan.group(uuid).map(|found| &found.group);
        if let Some(group) = before.or(next) {
            cluster_change.peers = self.peers_if_clustered(group)?;
        }

        // The creator of a VG decides which of its volumes are active, so exclude it from activation at startup.
        for next in next.iter().filter(|_| before.is_none()) {
            self.mark_activation_decided(next);
        }

        let _reservations = (self.reserve_changed(&scan, before, next)?, self.reserve_transfer(&scan, next)?);
        let peers = cluster_change.peers.clone();
        if let (Some(before), true) = (before, peers.is_some()) {
            self.lock_lvs_exclusively(before, next, cluster_change)?;
        }

        let active_group = lock(&self.groups).iter().find(|group| group.vg.uuid == uuid).cloned();
        active_group.iter().try_for_each(|active_group| self.check_same_disks(active_group, &scan))?;
        check_moves_still_active(active_group.as_ref(), planned_moves)?;
        check_still_deferred(active_group.as_ref(), cancelled_merges)?;

        if let (Some(active_group), Some(next)) = (&active_group, next) {
            check_no_merge_cancelled(active_group, next)?;
            check_pool_parts_inactive(active_group, next)?;
        }

        let refused = |e: CommitError| {
            let name = before.or(next).map_or(&*request.group, |group| &group.name);
            VolumeError::new(format!("VG {name}: {e}"))
        };

        if let Some(next) = next.filter(|_| !zero.is_empty()) {
            check(&scan, &change, Some(next)).map_err(refused)?;
            zero_stripe_starts(&scan, next, zero).map_err(|e| VolumeError::new(e.to_string()))?;
        }

        let suspend = || match (&peers, before) {
            (Some(peers), Some(before)) => VolumeEngine::suspend_on_peers(&**peers, before, next),
            _ => Ok(()),
        };

        let write = || match suspend().map(|()| commit_group(&scan, &change, next))? {
            // The last write may have succeeded despite the error.
            Err(CommitError::InDoubt { device, source }) => {
                let now = self.devices.scan(names.values());
                let is_written = now.group(uuid).is_some_and(|now| now.group.seqno > request.from);
                if is_written { Ok(Vec::new()) } else { Err(VolumeError::new(format!("{device}: {source}"))) }
            }
            written => written.map_err(refused),
        };

        let Some(group) = active_group else { return write() };
        if group.vg.seqno != request.from
            && scan.group(uuid).is_none_or(|now| now.group.seqno != request.from)
        {
            let message = format!(
                "the volume group is at seqno {}, but the change is based on seqno {}",
                group.vg.seqno, request.from
            );
            return Err(VolumeError::new(format!("{message}; reread the metadata")));
        }

        let Some(vg) = next else {
            let desired =
                DesiredGroup { vg: group.vg.clone(), pvs: group.pvs.clone(), requested_lvs: BTreeMap::new() };
            return self.apply_desired(Some(group), desired, write);
        };

        self.commit_active(group, vg, &scan, commit, write)
    }

    /// Switches an active VG to the metadata `vg`, which `write` writes.
    fn commit_active(
        &self,
        mut group: ActiveGroup,
        vg: &VolumeGroup,
        scan: &ScanResult,
        PendingCommit { request, cancelled_merges, unblocked, .. }: PendingCommit<'_>,
        write: impl FnOnce() -> Result<Vec<String>, VolumeError>,
    ) -> Result<Vec<String>, VolumeError> {
        self.schedule_merges(&mut group, vg, request.may_defer_merge)?;
        let mut requested_lvs = group.requested_lvs.clone();

        for origin in cancelled_merges {
            requested_lvs
                .entry(*origin)
                .and_modify(|mode| (mode.defers_merge, mode.is_merge_cancelled) = (false, true));
        }

        // A merging snapshot is hidden, and no longer has its own device.
        crate::components::retain_activatable(&mut requested_lvs, &group.vg, vg);
        let pvs = self.open_required_pvs((vg, Some(&group)), scan, &requested_lvs)?;

        // A destination or a raid image can miss a write until the volumes are suspended, so check it immediately before the metadata write.
        let switched = moves_switched_to_destination(&group, vg);
        let images = group.objects.images.clone();
        let old = group.vg.clone();

        let checked_write = || {
            check_destinations_in_sync(&switched)?;
            images.iter().try_for_each(|images| check_images_in_sync(&old, vg, images))?;
            write()
        };

        let desired = DesiredGroup { vg: vg.clone(), pvs, requested_lvs };
        if unblocked.is_empty() {
            return self.apply_desired(Some(group), desired, checked_write);
        }

        // Waiting writes prevent a suspend, so write the metadata first.
        if !unblocked.iter().all(|planned| images.iter().any(|images| Arc::ptr_eq(images, planned))) {
            return Err(VolumeError::new("the mirror was deactivated or refreshed in the meantime"));
        }

        let warnings = checked_write()?;

        // If another part has failed in the meantime, its removal swaps the tables.
        if record_removals(unblocked, vg) {
            self.apply_desired(Some(group), desired, || Ok(warnings))
        } else {
            Ok(warnings)
        }
    }
}

/// Returns the image sets of the moving segments that `next` maps to their destination alone.
fn moves_switched_to_destination(group: &ActiveGroup, next: &VolumeGroup) -> Vec<Arc<ImageSet>> {
    if !group.objects.images.iter().any(|images| images.is_moving()) {
        return Vec::new();
    }

    let mut unmirrored: Vec<(Uuid, std::ops::Range<u64>)> = Vec::new();
    let volumes = next.lvs.iter().filter_map(|lv| mapping::volume(next, &lv.name).ok());
    for segment in volumes.flat_map(|volume| volume.table) {
        let areas = match &segment.target {
            MappingTarget::Linear(area) => std::slice::from_ref(area),
            MappingTarget::Striped(_, areas) => &areas[..],
            _ => continue,
        };

        let bytes = bytes_of(segment.sectors) / areas.len().max(1) as u64;
        for area in areas {
            let AreaStart::Pv { uuid, sector } = area else { continue };
            let start = bytes_of(*sector);
            unmirrored.push((*uuid, start..start.saturating_add(bytes)));
        }
    }

    let is_switched = |images: &&Arc<ImageSet>| {
        let SegmentSpec::Moving(_, [_, AreaLocation::Pv(pv, offset)]) = &images.spec else { return false };
        unmirrored.iter().any(|(uuid, range)| uuid == pv && range.contains(offset))
    };

    group.objects.images.iter().filter(is_switched).cloned().collect()
}

/// Fails if one of these moving segments has been deactivated or rebuilt. Whether its destination missed a write is then unknown,
/// because only the segment's old image set tracked missed writes.
fn check_moves_still_active(group: Option<&ActiveGroup>, moves: &[Arc<ImageSet>]) -> Result<(), VolumeError> {
    let active = group.map_or(&[][..], |group| &group.objects.images);
    if moves.iter().all(|planned| active.iter().any(|images| Arc::ptr_eq(images, planned))) {
        return Ok(());
    }

    Err(VolumeError::new(
        "a volume was deactivated or refreshed during pvmove, so its segment must be copied again",
    ))
}

/// Fails unless the destination of each of these moving segments has all of its data.
fn check_destinations_in_sync(moves: &[Arc<ImageSet>]) -> Result<(), VolumeError> {
    let Some(images) = moves.iter().find(|images| !images.mirror.progress().is_done()) else { return Ok(()) };
    Err(VolumeError::new(format!(
        "cannot switch the pvmove segment at byte {} to its destination, which is not in sync; if the destination has failed, run \
         `pvmove --abort`",
        images.byte_range.0
    )))
}

/// Refuses to turn an active LV into a part of a thin pool, or to replace the metadata LV of an active pool.
fn check_pool_parts_inactive(group: &ActiveGroup, next: &VolumeGroup) -> Result<(), VolumeError> {
    let changed = changed_pool_parts(&group.vg, next);
    let is_affected =
        |lv: &&LogicalVolume| changed.contains(&lv.uuid) && group.objects.active_lv(lv.uuid).is_some();
    let Some(lv) = next.lvs.iter().find(is_affected) else { return Ok(()) };

    Err(VolumeError::busy(format!("Logical volume {}/{} must be inactive.", next.name, lv.name)))
}

/// Refuses a change that keeps a snapshot but cancels its merge on this node. Users of the origin would see a mixture of its old
/// contents and the snapshot's.
fn check_no_merge_cancelled(group: &ActiveGroup, next: &VolumeGroup) -> Result<(), VolumeError> {
    for layer in &group.objects.snapshot_layers {
        let Some(merge) = &layer.merge else { continue };
        let Some(store) = next.lvs.iter().find(|lv| lv.uuid == merge.lv) else { continue };
        let snapshot = clvm_volume::snapshot::snapshot_of_cow_store(next, &store.name);
        if snapshot.is_none_or(|snapshot| !snapshot.is_merging) {
            return Err(VolumeError::busy(format!(
                "Cannot cancel the running merge of snapshot {}/{}. Wait until the merge has finished, or deactivate its origin first.",
                group.vg.name, store.name
            )));
        }
    }
    Ok(())
}

/// Returns the PVs that an LV needs, including those of its origin and snapshots.
fn required_pvs(vg: &VolumeGroup, name: &str) -> Vec<Uuid> {
    let mut pvs = mapping::pvs(vg, name);
    let origin =
        clvm_volume::snapshot::snapshot_of_cow_store(vg, name).map(|snapshot| snapshot.origin.as_str());
    let origin = origin.unwrap_or(name);

    pvs.extend(mapping::pvs(vg, origin));
    let snapshots = clvm_volume::snapshot::all(vg).filter(|snapshot| snapshot.origin == origin);
    pvs.extend(snapshots.flat_map(|snapshot| mapping::pvs(vg, &snapshot.store)));
    pvs
}
