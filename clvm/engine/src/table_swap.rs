//! Changes an active VG atomically for its users: suspends their I/O, writes the metadata, swaps the tables, and resumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use clvm_map::mirror::ResyncRates;
use clvm_map::{MappedVolume, MappingTable};
use clvm_metadata::vg::{Raid, SegmentKind};
use clvm_metadata::{Uuid, VolumeGroup};
use reactor::BlockingDevice;

use crate::devices::OpenPv;
use crate::error::VolumeError;
use crate::group::{ActivationMode, ActiveGroup, GroupObjects};
use crate::resync_thread::{ResyncHandle, ResyncThread};
use crate::runtime_objects::ImageSet;
use crate::spec::{AreaLocation, LvSpec, SegmentSpec, specs};
use crate::table_builder::{GroupBuilder, mirror_identity};
use crate::thin_pools::{ActivePool, origins};

/// How long to wait for in-flight requests to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The desired state of a VG.
#[derive(Clone, Debug)]
pub(crate) struct DesiredGroup {
    pub text: VolumeGroup,
    /// The PVs that are present.
    pub pvs: BTreeMap<Uuid, OpenPv>,
    pub wanted: BTreeMap<Uuid, ActivationMode>,
}

/// A set of suspended volumes. Dropping it resumes them.
#[derive(Default)]
pub(crate) struct SuspendedVolumes(Vec<Arc<MappedVolume>>);

impl SuspendedVolumes {
    pub fn add(&mut self, volume: &Arc<MappedVolume>) -> Result<(), VolumeError> {
        if self.0.iter().any(|known| Arc::ptr_eq(known, volume)) {
            return Ok(());
        }
        let (tell, told) = sync_channel(1);
        self.0.push(Arc::clone(volume));
        // The receiver may have timed out.
        volume.suspend(move || _ = tell.send(()));
        told.recv_timeout(DRAIN_TIMEOUT).map_err(|_| late())?;
        flush(volume)
    }

    /// Resumes every volume except the thin volumes of `parts`.
    fn resume_all_but_thin(&mut self, parts: &GroupObjects) {
        let is_thin = |volume: &Arc<MappedVolume>| {
            parts.nodes.iter().any(|node| Arc::ptr_eq(&node.base, volume) && pool_of(&node.spec).is_some())
        };
        let (thin, others) = std::mem::take(&mut self.0).into_iter().partition(is_thin);
        self.0 = thin;
        drop(SuspendedVolumes(others));
    }
}

/// The pool of a thin volume.
fn pool_of(spec: &LvSpec) -> Option<Uuid> {
    match spec.parts.first() {
        Some((_, SegmentSpec::Thin(pool, _))) => Some(*pool),
        _ => None,
    }
}

fn late() -> VolumeError {
    VolumeError::busy("requests to a volume do not end: a disk below it does not answer")
}

/// Flushes a volume while its underlying devices still accept I/O, because the change may move it off them. A device whose flush
/// fails stays marked as unflushed.
fn flush(volume: &MappedVolume) -> Result<(), VolumeError> {
    // Bypass the volume's I/O gate.
    let below = MappedVolume::new((*volume.table()).clone());
    let (tell, told) = sync_channel(1);
    let body = move || {
        let flushed = BlockingDevice::open(below).map(|below| below.flush());
        // The receiver may have timed out.
        let _ = tell.send(flushed);
    };
    let thread = task::detach("volume-flush", body);
    thread.map_err(|e| VolumeError::new(format!("no thread for a flush: {e}")))?;
    match told.recv_timeout(DRAIN_TIMEOUT) {
        Ok(Ok(Ok(()))) => Ok(()),
        Ok(Ok(Err(e))) => {
            tracing::warn!("what was written to a volume cannot be flushed: {e}");
            Ok(())
        }
        Ok(Err(e)) => {
            tracing::warn!("a volume cannot be opened for a flush: {e}");
            Ok(())
        }
        Err(_) => Err(late()),
    }
}

impl Drop for SuspendedVolumes {
    fn drop(&mut self) {
        self.0.iter().rev().for_each(|volume| volume.resume());
    }
}

/// Image sets whose resync is paused. Dropping this resumes it.
#[derive(Default)]
struct PausedResyncs(Vec<Arc<ResyncHandle>>);

impl Drop for PausedResyncs {
    fn drop(&mut self) {
        self.0.iter().for_each(|kept| kept.go_on());
    }
}

fn is_on(what: &SegmentSpec, changed: &[Uuid]) -> bool {
    let has = |spot: &AreaLocation| matches!(spot, AreaLocation::Pv(uuid, _) if changed.contains(uuid));
    match what {
        SegmentSpec::Linear(spot) => has(spot),
        SegmentSpec::Striped(_, spots) => spots.iter().any(has),
        SegmentSpec::Moving(_, spots) => spots.iter().any(has),
        SegmentSpec::Raid(_)
        | SegmentSpec::Pool(_)
        | SegmentSpec::Thin(..)
        | SegmentSpec::Error
        | SegmentSpec::Zero => false,
    }
}

/// Whether this image set also exists in the next configuration.
fn stays(images: &ImageSet, specs: &[LvSpec]) -> bool {
    let Some(spec) = specs.iter().find(|spec| spec.uuid == images.lv) else { return false };
    let mut start = 0;
    spec.parts.iter().any(|(bytes, what)| {
        let place = (start, *bytes);
        start = bytes.saturating_add(start);
        place == images.place && mirror_identity(what).as_ref() == Some(&images.what)
    })
}

/// Suspends the affected volumes from the top down, and pauses the resyncs below them.
fn suspend(
    parts: &GroupObjects,
    specs: &[LvSpec],
    (changed, frozen): (&[Uuid], &[Uuid]),
) -> Result<(SuspendedVolumes, PausedResyncs), VolumeError> {
    // A pool is closed if it is deactivated or its options change. A chunk that it allocated after its last commit would be lost, so
    // its volumes must stop first.
    let is_closed = |pool: &&Arc<ActivePool>| {
        let next = specs.iter().find(|spec| spec.uuid == pool.lv).and_then(|spec| spec.parts.first());
        !matches!(next, Some((_, SegmentSpec::Pool(of))) if *of == pool.of)
    };
    let closed: Vec<Uuid> = parts.pools.iter().filter(is_closed).map(|pool| pool.lv).collect();
    let is_concerned = |old: &LvSpec| {
        let next = specs.iter().find(|spec| spec.uuid == old.uuid);
        next != Some(old)
            || pool_of(old).is_some_and(|pool| closed.contains(&pool))
            || frozen.contains(&old.uuid)
            || old.parts.iter().any(|(_, what)| is_on(what, changed))
    };
    let concerned = || parts.nodes.iter().rev().filter(|node| is_concerned(&node.spec));
    let (mut suspended, mut halted) = (SuspendedVolumes::default(), PausedResyncs::default());
    concerned().filter(|node| !node.is_plain()).try_for_each(|node| suspended.add(&node.outer))?;
    for node in concerned() {
        suspended.add(&node.base)?;
        let goes = |images: &&Arc<ImageSet>| {
            images.lv == node.spec.uuid && (!stays(images, specs) || is_on(&images.what, changed))
        };
        // A pool that stays open needs no commit, and must not wait for one that is queued at a volume held for another node.
        let pool = parts.pools.iter().find(|pool| pool.lv == node.spec.uuid && closed.contains(&pool.lv));
        if let Some(Err(e)) = pool.map(|pool| pool.commit()) {
            tracing::error!("{}: what changed last is not on the medium: {e}", node.spec.name);
        }
        for images in parts.images.iter().filter(goes) {
            let Some(kept) = images.kept() else { continue };
            halted.0.push(Arc::clone(&kept));
            if images.is_moving() { kept.halt()? } else { kept.put_away(&images.copies) }
        }
    }
    Ok((suspended, halted))
}

/// Refuses an LV with extents beyond the end of a device.
fn check_extents_in_bounds(wish: &DesiredGroup, spec: &LvSpec) -> Result<(), VolumeError> {
    for (bytes, what) in &spec.parts {
        let (spots, bytes) = match what {
            SegmentSpec::Linear(spot) => (std::slice::from_ref(spot), *bytes),
            SegmentSpec::Striped(_, spots) => (&spots[..], bytes / spots.len().max(1) as u64),
            SegmentSpec::Moving(_, spots) => (&spots[..], *bytes),
            SegmentSpec::Raid(_)
            | SegmentSpec::Pool(_)
            | SegmentSpec::Thin(..)
            | SegmentSpec::Error
            | SegmentSpec::Zero => continue,
        };
        for spot in spots {
            let AreaLocation::Pv(uuid, start) = spot else { continue };
            let Some(OpenPv { name, device, .. }) = wish.pvs.get(uuid) else { continue };
            let end = start.saturating_add(bytes);
            if end <= device.geometry().size_bytes {
                continue;
            }
            // The device may have grown since it was opened.
            let size = device.refresh().unwrap_or_else(|_| device.geometry()).size_bytes;
            if end > size {
                return Err(VolumeError::new(format!(
                    "Logical volume {}/{} ends at byte {end} of {name}, which has {size} bytes: that device has to be as large as its PV.",
                    wish.text.name, spec.name
                )));
            }
        }
    }
    Ok(())
}

/// Switches a VG to the desired state. `write` writes the metadata while the volumes are suspended. If it or any earlier step
/// fails, nothing changes.
pub(crate) fn exchange<T>(
    group: &mut ActiveGroup,
    wish: DesiredGroup,
    keepers: &ResyncThread,
    write: impl FnOnce() -> Result<T, VolumeError>,
) -> Result<T, VolumeError> {
    let wanted: Vec<Uuid> = wish.wanted.keys().copied().collect();
    let mut specs = specs(&wish.text, &wanted, &|uuid| wish.pvs.contains_key(&uuid))?;
    for spec in &mut specs {
        spec.read_only |= wish.wanted.get(&spec.uuid).is_some_and(|mode| mode.read_only);
    }
    specs.iter().try_for_each(|spec| check_extents_in_bounds(&wish, spec))?;
    let is_other = |(uuid, old): (&Uuid, &OpenPv)| {
        let next = wish.pvs.get(uuid);
        next.is_none_or(|next| !clvm_map::is_same(&next.device, &old.device)).then_some(*uuid)
    };
    let changed: Vec<Uuid> = group.pvs.iter().filter_map(is_other).collect();
    let (mut suspended, mut halted) = suspend(&group.parts, &specs, (&changed, &origins(&wish.text)))?;
    let is_left = |uuid: Uuid| !specs.iter().any(|spec| spec.uuid == uuid);
    let gone: Vec<Arc<MappedVolume>> = (group.parts.nodes.iter())
        .filter(|node| is_left(node.spec.uuid))
        .flat_map(|node| [Arc::clone(&node.outer), Arc::clone(&node.base)])
        .collect();
    let GroupBuilder { parts, pending, .. } = GroupBuilder::make(specs, &group.parts, &wish.pvs)?;
    pending.iter().rev().try_for_each(|(volume, _)| suspended.add(volume))?;
    if pending.iter().any(|(volume, table)| !volume.leaving(table).is_empty()) {
        let words = "what was written to a device that a volume leaves cannot be flushed; see the log of the node daemon";
        return Err(VolumeError::new(words));
    }
    let nothing = MappingTable::new(&[], false).map_err(|e| VolumeError::new(e.to_string()))?;
    if gone.iter().any(|volume| !volume.leaving(&nothing).is_empty()) {
        // Do not wait for a failed disk. Writers that needed durability had to request flushes themselves.
        tracing::error!(
            "VG {}: data of a volume that goes out of use were not flushed, and may be lost",
            group.text.name
        );
    }
    let given = write()?;
    pending.into_iter().for_each(|(volume, table)| volume.exchange(table));
    // Anything that still has a removed volume open now sees an empty device.
    gone.iter().for_each(|volume| volume.exchange(nothing.clone()));
    halted.0.clear();
    (group.text, group.pvs, group.wanted, group.parts) = (wish.text, wish.pvs, wish.wanted, parts);
    // Changing a pool waits for a commit in progress, which may be queued at a suspended volume below the pool. Thin volumes stay
    // suspended, because a snapshot of one needs it idle.
    suspended.resume_all_but_thin(&group.parts);
    keep(group, keepers);
    for pool in &group.parts.pools {
        // A failure is retried, and is reported to anything that needs the result.
        if let Err(e) = pool.tell(&group.text) {
            tracing::error!("VG {}: {e}", group.text.name);
        }
    }
    drop(suspended);
    Ok(given)
}

/// Returns an LV's resync rate limits, which `lvchange --minrecoveryrate` and `--maxrecoveryrate` set in KiB/s.
fn rates(text: &VolumeGroup, lv: Uuid) -> ResyncRates {
    let lv = text.lvs.iter().find(|other| other.uuid == lv);
    let raid = lv.into_iter().flat_map(|lv| &lv.segments).find_map(|segment| match &segment.kind {
        SegmentKind::Raid(raid) => Some(raid),
        _ => None,
    });
    let bytes = |kib: u32| u64::from(kib) << 10;
    let of = |rate: fn(&Raid) -> Option<u32>| raid.and_then(rate).filter(|kib| *kib > 0).map(bytes);
    let usual = ResyncRates::default();
    ResyncRates {
        least: of(|raid| raid.min_recovery_rate).unwrap_or(usual.least),
        most: of(|raid| raid.max_recovery_rate),
    }
}

/// Starts the resync workers that are needed: for every raid, and for the first unfinished segment of each move.
pub(crate) fn keep(group: &ActiveGroup, keepers: &ResyncThread) {
    let mut moves: Vec<Uuid> = Vec::new();
    for images in &group.parts.images {
        images.copies.set_rates(rates(&group.text, images.lv));
        if images.is_moving() {
            if moves.contains(&images.lv) || images.copies.progress().is_done() {
                continue;
            }
            moves.push(images.lv);
        }
        if let Err(e) = images.keep(keepers) {
            tracing::error!("VG {}: {e}", group.text.name);
        }
    }
}
