//! Changes an active VG atomically for its users: suspends their I/O, writes the metadata, swaps the tables, and resumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use clvm_core::map::mirror::ResyncRates;
use clvm_core::map::{MappedVolume, MappingTable};
use clvm_core::snapshot::MergingOrigin;
use clvm_formats::metadata::vg::{Raid, SegmentKind};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use reactor::BlockingDevice;
use runtime::task;

use crate::error::VolumeError;
use crate::group::{ActivationMode, ActiveGroup, GroupObjects};
use crate::mirrors_and_snapshots::ImageSet;
use crate::open_pv::OpenPv;
use crate::resync_thread::{ResyncHandle, ResyncThread};
use crate::spec::{AreaLocation, LvSpec, SegmentSpec, build_specs};
use crate::table_builder::{GroupBuilder, mirror_identity};
use crate::thin_pools::{ActivePool, pending_snapshot_origins};

/// How long to wait for in-flight requests to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a drain checks whether requests are waiting for the removal of a failed mirror part.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether a merge has paused.
const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The desired state of a VG.
#[derive(Clone, Debug)]
pub(crate) struct DesiredGroup {
    pub vg: VolumeGroup,
    /// The PVs that are present.
    pub pvs: BTreeMap<Uuid, OpenPv>,
    pub requested_lvs: BTreeMap<Uuid, ActivationMode>,
}

/// A set of suspended volumes. Dropping it resumes them.
#[derive(Default)]
pub(crate) struct SuspendedVolumes(Vec<Arc<MappedVolume>>);

impl SuspendedVolumes {
    pub fn add(&mut self, volume: &Arc<MappedVolume>) -> Result<(), VolumeError> {
        self.add_unless_blocked(volume, &[])
    }

    /// Like `add`, but fails early if the drain may be blocked by one of these `mirrors`.
    fn add_unless_blocked(
        &mut self,
        volume: &Arc<MappedVolume>,
        mirrors: &[Arc<ImageSet>],
    ) -> Result<(), VolumeError> {
        if self.0.iter().any(|other| Arc::ptr_eq(other, volume)) {
            return Ok(());
        }

        let (sender, receiver) = sync_channel(1);
        self.0.push(Arc::clone(volume));

        // The receiver may have timed out.
        volume.suspend(move || _ = sender.send(()));
        wait_for_drain(&receiver, mirrors)?;
        flush(volume, mirrors)
    }

    /// Takes over the volumes of `other` without resuming any.
    pub fn merge(&mut self, mut other: SuspendedVolumes) {
        for volume in std::mem::take(&mut other.0) {
            if !self.0.iter().any(|held| Arc::ptr_eq(held, &volume)) {
                self.0.push(volume);
            }
        }
    }

    /// Resumes every volume except the thin volumes of `objects`.
    fn resume_all_but_thin(&mut self, objects: &GroupObjects) {
        let is_thin = |volume: &Arc<MappedVolume>| {
            objects
                .lvs
                .iter()
                .any(|active_lv| Arc::ptr_eq(&active_lv.base, volume) && pool_of(&active_lv.spec).is_some())
        };

        let (thin, non_thin) = std::mem::take(&mut self.0).into_iter().partition(is_thin);
        self.0 = thin;
        drop(SuspendedVolumes(non_thin));
    }
}

/// The pool of a thin volume.
fn pool_of(spec: &LvSpec) -> Option<Uuid> {
    match spec.segments.first() {
        Some((_, SegmentSpec::Thin(pool, _))) => Some(*pool),
        _ => None,
    }
}

fn drain_timeout_error() -> VolumeError {
    VolumeError::busy("timed out draining I/O to a volume: an underlying disk is not responding")
}

/// Waits for the result of a drain or flush. Fails early if requests to one of the `mirrors` wait for the removal of a failed part,
/// because that removal needs the `changes` lock, which the caller holds.
fn wait_for_drain<T>(receiver: &Receiver<T>, mirrors: &[Arc<ImageSet>]) -> Result<T, VolumeError> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let is_waiting = |images: &Arc<ImageSet>| {
        images.mirror.awaited_removal().is_some() && !images.mirror.progress().has_log_error
    };

    loop {
        match receiver.recv_timeout(REMOVAL_CHECK_INTERVAL) {
            Ok(result) => return Ok(result),
            Err(RecvTimeoutError::Timeout) if mirrors.iter().any(is_waiting) => {
                return Err(VolumeError::busy(
                    "cannot suspend a volume while a failed image or log is being removed from a mirror; try again",
                ));
            }
            Err(RecvTimeoutError::Timeout) if Instant::now() < deadline => {}
            Err(_) => return Err(drain_timeout_error()),
        }
    }
}

/// Flushes a volume before a change, which may move the volume to other devices. At this point the underlying devices still accept
/// I/O. A device whose flush fails stays marked as unflushed.
fn flush(volume: &MappedVolume, mirrors: &[Arc<ImageSet>]) -> Result<(), VolumeError> {
    // Bypass the volume's I/O gate.
    let ungated = MappedVolume::new((*volume.table()).clone());
    let (sender, receiver) = sync_channel(1);
    let body = move || {
        let flushed = BlockingDevice::open(ungated).map(|ungated| ungated.flush());
        // The receiver may have timed out.
        let _ = sender.send(flushed);
    };

    let thread = task::detach("volume-flush", body);
    thread.map_err(|e| VolumeError::new(format!("cannot start a flush thread: {e}")))?;

    match wait_for_drain(&receiver, mirrors)? {
        Ok(Ok(())) => {}
        Ok(Err(e)) => tracing::warn!(error = %e, "cannot flush a volume"),
        Err(e) => tracing::warn!(error = %e, "cannot open a volume to flush it"),
    }
    Ok(())
}

impl Drop for SuspendedVolumes {
    fn drop(&mut self) {
        for volume in self.0.iter().rev() {
            volume.resume();
        }
    }
}

/// The resyncs and merges that are paused because the change replaces their devices. Dropping this resumes them.
#[derive(Default)]
struct PausedWorkers {
    resyncs: Vec<Arc<ResyncHandle>>,
    merges: Vec<Arc<MergingOrigin>>,
}

impl PausedWorkers {
    /// Pauses an origin's merge if the origin's snapshots change. Such an origin gets a new device, and the old merge could overwrite
    /// data written through that device. The volumes below the merge must not be suspended yet, because the merge has to finish its
    /// current step.
    fn pause_replaced_merges(&mut self, objects: &GroupObjects, specs: &[LvSpec]) -> Result<(), VolumeError> {
        for layer in &objects.snapshot_layers {
            let Some(merge) = &layer.merge else { continue };
            let is_replaced =
                |spec: &&LvSpec| spec.uuid == layer.lv && spec.snapshot_role != layer.snapshot_role;
            let Some(origin) = specs.iter().find(is_replaced) else { continue };

            self.merges.push(Arc::clone(&merge.merging));
            let deadline = Instant::now() + DRAIN_TIMEOUT;

            while !merge.merging.pause() {
                if Instant::now() >= deadline {
                    return Err(VolumeError::busy(format!(
                        "timed out pausing the snapshot merge into {}: a disk is failing; deactivate the volume and try again",
                        origin.name
                    )));
                }
                std::thread::sleep(MERGE_POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Leaves the workers paused for good, because their devices have been replaced.
    fn retire(&mut self) {
        self.resyncs.clear();
        self.merges.clear();
    }
}

impl Drop for PausedWorkers {
    fn drop(&mut self) {
        for resync in self.resyncs.iter() {
            resync.resume();
        }
        for merge in self.merges.iter() {
            merge.resume();
        }
    }
}

fn uses_any_pv(segment: &SegmentSpec, changed_pvs: &[Uuid]) -> bool {
    let has = |area: &AreaLocation| matches!(area, AreaLocation::Pv(uuid, _) if changed_pvs.contains(uuid));
    match segment {
        SegmentSpec::Linear(area) => has(area),
        SegmentSpec::Striped(_, areas) => areas.iter().any(has),
        SegmentSpec::Moving(_, areas) => areas.iter().any(has),
        SegmentSpec::Raid(_)
        | SegmentSpec::Mirror(_)
        | SegmentSpec::Pool(_)
        | SegmentSpec::Thin(..)
        | SegmentSpec::Error
        | SegmentSpec::Zero => false,
    }
}

/// Whether this image set also exists in the next configuration.
fn is_retained(images: &ImageSet, specs: &[LvSpec]) -> bool {
    let Some(spec) = specs.iter().find(|spec| spec.uuid == images.lv) else { return false };
    let mut start = 0;
    spec.segments.iter().any(|(bytes, segment)| {
        let range = (start, *bytes);
        start = bytes.saturating_add(start);
        range == images.byte_range && mirror_identity(segment).as_ref() == Some(&images.spec)
    })
}

/// Suspends the affected volumes from the top down, and pauses the resyncs and merges below them.
fn suspend(
    objects: &GroupObjects,
    specs: &[LvSpec],
    (changed_pvs, snapshot_origins): (&[Uuid], &[Uuid]),
) -> Result<(SuspendedVolumes, PausedWorkers), VolumeError> {
    // A pool is closed if it is deactivated or its options change. Its thin volumes must be suspended first, because any chunk
    // allocated after the pool's last commit would be lost.
    let is_closed = |pool: &&Arc<ActivePool>| {
        let next = specs.iter().find(|spec| spec.uuid == pool.lv).and_then(|spec| spec.segments.first());
        !matches!(next, Some((_, SegmentSpec::Pool(next_spec))) if *next_spec == pool.spec)
    };

    let closed: Vec<Uuid> = objects.pools.iter().filter(is_closed).map(|pool| pool.lv).collect();
    let is_affected = |old: &LvSpec| {
        let next = specs.iter().find(|spec| spec.uuid == old.uuid);
        next != Some(old)
            || pool_of(old).is_some_and(|pool| closed.contains(&pool))
            || snapshot_origins.contains(&old.uuid)
            || old.segments.iter().any(|(_, segment)| uses_any_pv(segment, changed_pvs))
    };

    let affected = || objects.lvs.iter().rev().filter(|active_lv| is_affected(&active_lv.spec));
    let mut suspended = SuspendedVolumes::default();
    let mut paused = PausedWorkers::default();
    paused.pause_replaced_merges(objects, specs)?;
    affected()
        .filter(|active_lv| !active_lv.has_no_snapshot_role())
        .try_for_each(|active_lv| suspended.add_unless_blocked(&active_lv.outer, &objects.images))?;

    for active_lv in affected() {
        suspended.add_unless_blocked(&active_lv.base, &objects.images)?;
        let is_replaced = |images: &&Arc<ImageSet>| {
            images.lv == active_lv.spec.uuid
                && (!is_retained(images, specs) || uses_any_pv(&images.spec, changed_pvs))
        };

        // Commit a pool only if it is being closed. For other pools the commit is unnecessary. It could also get stuck behind an
        // earlier commit, which may be blocked on a volume that is suspended for another node's change.
        let pool =
            objects.pools.iter().find(|pool| pool.lv == active_lv.spec.uuid && closed.contains(&pool.lv));
        if let Some(Err(e)) = pool.map(|pool| pool.commit()) {
            tracing::error!(
                pool = %active_lv.spec.name,
                error = %e,
                "cannot commit the thin pool; its latest changes are not on stable storage"
            );
        }

        for images in objects.images.iter().filter(is_replaced) {
            let Some(resync) = images.resync_handle() else { continue };
            paused.resyncs.push(Arc::clone(&resync));
            if images.is_moving() { resync.halt()? } else { resync.mark_clean(&images.mirror) }
        }
    }

    Ok((suspended, paused))
}

/// Refuses an LV with extents beyond the end of a device.
fn check_extents_in_bounds(desired: &DesiredGroup, spec: &LvSpec) -> Result<(), VolumeError> {
    for (bytes, segment) in &spec.segments {
        let (areas, bytes) = match segment {
            SegmentSpec::Linear(area) => (std::slice::from_ref(area), *bytes),
            SegmentSpec::Striped(_, areas) => (&areas[..], bytes / areas.len().max(1) as u64),
            SegmentSpec::Moving(_, areas) => (&areas[..], *bytes),
            SegmentSpec::Raid(_)
            | SegmentSpec::Mirror(_)
            | SegmentSpec::Pool(_)
            | SegmentSpec::Thin(..)
            | SegmentSpec::Error
            | SegmentSpec::Zero => continue,
        };
        for area in areas {
            let AreaLocation::Pv(uuid, start) = area else { continue };
            let Some(OpenPv { name, device, .. }) = desired.pvs.get(uuid) else { continue };
            let end = start.saturating_add(bytes);
            if end <= device.geometry().size_bytes {
                continue;
            }

            // The device may have grown since it was opened.
            let size = device.refresh().unwrap_or_else(|_| device.geometry()).size_bytes;
            if end > size {
                return Err(VolumeError::new(format!(
                    "Logical volume {}/{} ends at byte {end} of {name}, which has only {size} bytes. The device must be at least as \
                     large as its PV.",
                    desired.vg.name, spec.name
                )));
            }
        }
    }
    Ok(())
}

/// Switches a VG to the desired state. `write` writes the metadata while the volumes are suspended. If `write` or any earlier step
/// fails, nothing changes.
pub(crate) fn swap_tables<T>(
    group: &mut ActiveGroup,
    desired: DesiredGroup,
    resync_thread: &ResyncThread,
    write: impl FnOnce() -> Result<T, VolumeError>,
) -> Result<T, VolumeError> {
    let wanted: Vec<Uuid> = desired.requested_lvs.keys().copied().collect();
    let effective_vg = crate::merges::effective_vg(&desired.vg, &desired.requested_lvs);
    let mut specs = build_specs(&effective_vg, &wanted, &|uuid| desired.pvs.contains_key(&uuid))?;
    for spec in &mut specs {
        spec.read_only |= desired.requested_lvs.get(&spec.uuid).is_some_and(|mode| mode.read_only);
    }

    specs.iter().try_for_each(|spec| check_extents_in_bounds(&desired, spec))?;
    let uuid_if_replaced = |(uuid, old): (&Uuid, &OpenPv)| {
        let next = desired.pvs.get(uuid);
        next.is_none_or(|next| !clvm_core::map::is_same(&next.device, &old.device)).then_some(*uuid)
    };

    let changed_pvs: Vec<Uuid> = group.pvs.iter().filter_map(uuid_if_replaced).collect();
    let (mut suspended, mut paused) =
        suspend(&group.objects, &specs, (&changed_pvs, &pending_snapshot_origins(&desired.vg)))?;
    let is_removed = |uuid: Uuid| !specs.iter().any(|spec| spec.uuid == uuid);
    let removed_volumes: Vec<Arc<MappedVolume>> = (group.objects.lvs.iter())
        .filter(|active_lv| is_removed(active_lv.spec.uuid))
        .flat_map(|active_lv| [Arc::clone(&active_lv.outer), Arc::clone(&active_lv.base)])
        .collect();

    let GroupBuilder { objects, pending, paused_resyncs, .. } =
        GroupBuilder::create_objects(specs, &group.objects, &desired.pvs, resync_thread)?;
    pending.iter().rev().try_for_each(|(volume, _)| suspended.add(volume))?;

    if pending.iter().any(|(volume, table)| !volume.unflushed_removed_devices(table).is_empty()) {
        let message =
            "cannot flush a device that the change removes from a volume; see the node daemon's log";
        return Err(VolumeError::new(message));
    }

    let empty_table = MappingTable::new(&[], false).map_err(|e| VolumeError::new(e.to_string()))?;
    if removed_volumes.iter().any(|volume| !volume.unflushed_removed_devices(&empty_table).is_empty()) {
        // Do not wait for a failed disk. Writers that needed durability were responsible for flushing their own data.
        tracing::error!(vg = %group.vg.name, "deactivating a volume with unflushed data, which may be lost");
    }

    let result = write()?;
    for (volume, table) in pending {
        volume.exchange(table);
    }

    // Anything that still has a removed volume open now sees an empty device.
    for volume in removed_volumes.iter() {
        volume.exchange(empty_table.clone());
    }

    paused.retire();
    group.vg = desired.vg;
    group.pvs = desired.pvs;
    group.requested_lvs = desired.requested_lvs;
    group.objects = objects;

    // Resume the volumes before processing the pool messages. A message waits for any pool commit in progress, and that commit may be
    // blocked on a suspended volume below the pool. Thin volumes stay suspended, because they must be idle while they are snapshotted.
    suspended.resume_all_but_thin(&group.objects);
    start_resync_workers(group, resync_thread);

    for resync in paused_resyncs.iter() {
        resync.resume();
    }

    for pool in &group.objects.pools {
        // Only log a failure. The messages are retried later, and an activation that depends on them reports the error.
        if let Err(e) = pool.process_messages(&group.vg) {
            tracing::error!(vg = %group.vg.name, error = %e, "cannot update the thin pool");
        }
    }

    drop(suspended);
    Ok(result)
}

/// Returns an LV's resync rate limits, which `lvchange --minrecoveryrate` and `--maxrecoveryrate` set in KiB/s.
fn rates(vg: &VolumeGroup, lv: Uuid) -> ResyncRates {
    let lv = vg.lvs.iter().find(|other| other.uuid == lv);
    let raid = lv.into_iter().flat_map(|lv| &lv.segments).find_map(|segment| match &segment.kind {
        SegmentKind::Raid(raid) => Some(raid),
        _ => None,
    });

    let bytes = |kib: u32| u64::from(kib) << 10;
    let rate_bytes = |rate: fn(&Raid) -> Option<u32>| raid.and_then(rate).filter(|kib| *kib > 0).map(bytes);
    let default = ResyncRates::default();
    ResyncRates {
        min: rate_bytes(|raid| raid.min_recovery_rate).unwrap_or(default.min),
        max: rate_bytes(|raid| raid.max_recovery_rate),
    }
}

/// Starts the resync workers that are needed: for every raid, and for the first unfinished segment of each move.
pub(crate) fn start_resync_workers(group: &ActiveGroup, resync_thread: &ResyncThread) {
    let mut moves: Vec<Uuid> = Vec::new();
    for images in &group.objects.images {
        images.mirror.set_rates(rates(&group.vg, images.lv));
        if images.is_moving() {
            if moves.contains(&images.lv) || images.mirror.progress().is_done() {
                continue;
            }
            moves.push(images.lv);
        }

        if let Err(e) = images.start_resync(resync_thread) {
            tracing::error!(vg = %group.vg.name, error = %e, "cannot resync mirrored images");
        }
    }
}
