//! Commits new metadata for a VG, whether a command or the daemon itself has planned the change.

use std::collections::BTreeMap;
use std::sync::Arc;

use clvm_api::store::commit::{CommitError, MetadataChange, check, commit_group};
use clvm_api::store::zeroing::zero_stripe_starts;
use clvm_api::store::{LvmConf, ScanResult, lock as group_lock};
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::text_for;
use clvm_formats::metadata::text::LocalTime;
use clvm_formats::metadata::vg::{CreationInfo, Flags};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::VgChangeError;
use clvm_formats::volume::mapping::{self, AreaStart, MappingTarget};

use super::VolumeEngine;
use crate::api::CommitRequest;
use crate::change_effects::changed_pool_parts;
use crate::cluster_locks::{CHANGE_LOCK_TIMEOUT, ClusterChange, VG_LOCK_TIMEOUT, suspend_on_peers};
use crate::clustered::check_devices;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::merges::{cancelled_origins, check_still_deferred, new_merge_origins};
use crate::mirror_faults::{record_removals, unblocked_mirrors};
use crate::mirrors_and_snapshots::ImageSet;
use crate::raid_changes::check_images_in_sync;
use crate::spec::{AreaLocation, SegmentSpec, bytes_of};
use crate::table_swap::DesiredGroup;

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
    fn commit_planned_change(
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
            let names = self.groups.pv_device_names(Some(uuid), &request.devices)?;
            check_devices(next, &names)?;
            self.check_added_pvs(next, &names)?;
        }

        let warnings = next.as_ref().map(|next| self.users.write_back_copied_lvs(next)).unwrap_or_default();
        let committed =
            self.cluster.retry_after_join(|| self.commit_cluster_wide(uuid, commit, next.as_ref()))?;
        Ok([warnings, committed].concat())
    }

    /// Checks that fencing reaches the PVs of an active group that a change makes shared. Activation has checked the others.
    fn check_added_pvs(&self, next: &VolumeGroup, names: &BTreeMap<Uuid, String>) -> Result<(), VolumeError> {
        let Some(active) = self.groups.by_uuid(next.uuid).filter(|_| next.is_shared()) else { return Ok(()) };

        let was_shared = |uuid| active.vg.is_shared() && active.vg.pvs.iter().any(|old| old.uuid == uuid);
        let added = next.pvs.iter().filter(|pv| !was_shared(pv.uuid));
        for name in added.filter_map(|pv| names.get(&pv.uuid)) {
            self.host.check_fencing(name).map_err(|e| VolumeError::new(format!("VG {}: {e}", next.name)))?;
        }

        Ok(())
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
        let errors =
            self.cluster.finish_cluster_change(&self.groups, uuid, &cluster_change, committed.is_ok());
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
            return self.cluster.exclude_peer_changes(next, CHANGE_LOCK_TIMEOUT);
        }

        let names = self.groups.pv_device_names(Some(uuid), &request.devices)?;
        let group = self.devices.scan(names.values()).group(uuid).map(|found| found.group.clone());

        // An unknown VG is refused later.
        group.as_ref().map_or(Ok(None), |group| self.cluster.exclude_peer_changes(group, CHANGE_LOCK_TIMEOUT))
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

        let names = self.groups.pv_device_names(Some(uuid), &request.devices)?;
        let mut scan = self.devices.scan(names.values());
        let write_reservation = self.reservations.reserve_metadata_write(&scan, uuid)?;
        if write_reservation.is_some() {
            // Rescan, because another node may have written before the reservation was granted.
            scan = self.devices.scan(names.values());
        }

        let change = MetadataChange { uuid, from: request.from, text: &request.text };
        let before = scan.group(uuid).map(|found| &found.group);
        if let Some(group) = before.or(next) {
            cluster_change.peers = self.cluster.peers_if_clustered(group)?;
        }

        // The creator of a VG decides which of its volumes are active, so exclude it from activation at startup.
        for next in next.iter().filter(|_| before.is_none()) {
            self.decided.insert(next);
        }

        let _reservations = (
            self.reservations.reserve_changed(&scan, before, next)?,
            self.reservations.reserve_transfer(&scan, next)?,
        );
        let peers = cluster_change.peers.clone();
        if let (Some(before), true) = (before, peers.is_some()) {
            self.cluster.lock_lvs_exclusively(before, next, cluster_change)?;
        }

        let active_group = self.groups.by_uuid(uuid);
        active_group
            .iter()
            .try_for_each(|active_group| self.devices.check_same_disks(active_group, &scan))?;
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
            (Some(peers), Some(before)) => suspend_on_peers(&**peers, before, next),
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
        let pvs = self.devices.open_required_pvs((vg, Some(&group)), scan, &requested_lvs)?;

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

    /// Decides for each merge that `next` requests whether it starts now, and saves the decision before the metadata is written.
    ///
    /// # Errors
    /// An origin is in use, and the merge may not be deferred.
    fn schedule_merges(
        &self,
        group: &mut ActiveGroup,
        next: &VolumeGroup,
        may_defer: bool,
    ) -> Result<(), VolumeError> {
        for origin in new_merge_origins(&group.vg, next) {
            let is_loaded = group.objects.active_lv(origin).is_some();
            let unused = if is_loaded { self.users.check_unused(group, &[origin]) } else { Ok(()) };
            let is_in_use = match unused {
                Err(error) if !may_defer => return Err(error),
                Err(error) if !self.users.can_defer_merge(group, origin) => {
                    return Err(VolumeError::busy(format!(
                        "{error} Stop its users before the merge. A merge cannot be deferred on a cluster node, in a shared or replicated VG, or under a LUN, a replica or another VG."
                    )));
                }
                result => result.is_err(),
            };

            group
                .requested_lvs
                .entry(origin)
                .and_modify(|mode| (mode.defers_merge, mode.is_merge_cancelled) = (is_in_use, false));

            self.groups.set_requested_lvs(group)?;
            self.save();
        }
        Ok(())
    }

    /// Commits `next`, which the daemon has derived from the state in `group`.
    pub(crate) fn write_updated_vg(
        &self,
        group: &ActiveGroup,
        description: &str,
        next: &VolumeGroup,
    ) -> Result<(), VolumeError> {
        let to_error = |e: &dyn std::fmt::Display| VolumeError::new(e.to_string());

        // Take the VG lock as commands do, so that no other change comes between reading and writing the VG.
        let conf = LvmConf::read(&self.root, None, &[]).map_err(|e| to_error(&e))?;
        let path = group_lock::path(&conf, &group.vg.name);
        let _locked = group_lock::acquire(&path, group_lock::VgLockMode::Write, VG_LOCK_TIMEOUT)
            .map_err(|e| to_error(&e))?;
        let peers = self.cluster.peers_if_clustered(&group.vg)?;
        let _cluster_guard = peers.map(|peers| peers.lock(&group.vg)).transpose()?;

        // Include PVs that no active volume uses: they get the new metadata too, and may hold the new extents.
        let scan = self.scanner.scan_active_vg(group);
        if scan.duplicates_of(next).any(|duplicate| !duplicate.is_in_use) {
            return Err(VolumeError::duplicates(next, &scan));
        }

        let device_of =
            |uuid: Uuid| Some((uuid.to_string(), scan.devices[scan.device_index(uuid)?].name().to_owned()));
        let mut devices = BTreeMap::new();

        for pv in next.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING)) {
            devices.extend([
                device_of(pv.uuid).ok_or_else(|| VgChangeError::Missing(next.name.clone(), pv.uuid))?
            ]);
        }

        let text = text_for(next, &daemon_creation_info(description), &targets(next, &scan.pvs));
        let request = CommitRequest {
            group: group.vg.uuid.to_string(),
            from: group.vg.seqno,
            text,
            devices,
            may_defer_merge: false,
        };

        for warning in self.commit_planned_change(&request, group, next)?.iter() {
            tracing::warn!("{warning}");
        }
        Ok(())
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
        let snapshot = clvm_formats::volume::snapshot::snapshot_of_cow_store(next, &store.name);
        if snapshot.is_none_or(|snapshot| !snapshot.is_merging) {
            return Err(VolumeError::busy(format!(
                "Cannot cancel the running merge of snapshot {}/{}. Wait until the merge has finished, or deactivate its origin first.",
                group.vg.name, store.name
            )));
        }
    }
    Ok(())
}

fn daemon_creation_info(description: &str) -> CreationInfo {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy().into_owned();
    let now = reactor::clock::unix_time().as_secs();

    let info = CreationInfo {
        by: format!("Plinth {}", env!("CARGO_PKG_VERSION")),
        description: format!("Written by plinthd: {description}"),
        host,
        system: system.sysname().to_string_lossy().into_owned(),
        ..CreationInfo::default()
    };

    info.at(now, LocalTime::default())
}
