//! The background worker. It completes moves and merges, clears raid dirty marks, and reactivates volumes whose PVs appear late.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::lock;
use block::BlockDevice;
use clvm_metadata::assemble::targets;
use clvm_metadata::commit::text_for;
use clvm_metadata::text::LocalTime;
use clvm_metadata::vg::{CreationInfo, Flags};
use clvm_metadata::{Uuid, VolumeGroup};
use clvm_snapshot::{CowHeader, StoreValidity};
use clvm_store::{LvmConf, ScanResult, lock as group_lock};
use clvm_volume::{ChangeResult, VgChangeError, convert, pvmove, thin};
use reactor::BlockingDevice;

use crate::api::{CommitRequest, ProblemKind};
use crate::autoextend::AutoextendState;
use crate::clustered::here;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::probes::{self, PvWatch};
use crate::spec::{LegSpec, SegmentSpec, SnapshotRole, bytes_of};
use crate::table_swap::{DesiredGroup, keep};
use crate::thin_pools::find_pool_in_vg;
use crate::volumes::VolumeEngine;

/// The poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A raid region's dirty mark is cleared after this long without writes.
const DIRTY_CLEAR_DELAY: Duration = Duration::from_secs(5);
/// The thin pool commit interval, the same as in the kernel. Uncommitted mappings are lost if the process dies, and users that
/// outlive it would miss that data.
const POOL_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for failed work.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks of VG ownership. It is longer than a takeover takes, and too infrequent to keep a disk awake,
/// which is in use anyway.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the worker waits for a command to release the lock of a VG that it needs to change.
const VG_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The worker thread. Dropping this stops it and waits for it.
#[derive(Debug)]
pub struct MaintenanceWorker(Option<task::Worker>);

impl Drop for MaintenanceWorker {
    fn drop(&mut self) {
        if let Some(worker) = self.0.take() {
            worker.stop();
        }
    }
}

/// The worker's state between iterations.
#[derive(Default)]
struct MaintenanceState {
    tidied: Option<Instant>,
    committed: Option<Instant>,
    tried: Option<Instant>,
    owners: Option<Instant>,
    growth: AutoextendState,
    pvs: PvWatch,
    renewed: Option<Instant>,
    is_renewing_reservations: Arc<AtomicBool>,
    /// The registry's devices at the last poll.
    known: BTreeMap<String, Weak<dyn BlockDevice>>,
}

impl VolumeEngine {
    /// Starts the background worker.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start_background_worker(self: &Arc<Self>) -> std::io::Result<MaintenanceWorker> {
        let volumes = Arc::clone(self);
        let body = move |stop: &task::StopSignal| {
            let mut desk = MaintenanceState::default();
            let probe = probes::background();
            while !stop.wait(POLL_INTERVAL) {
                probe.set_oldest(Some(Instant::now()));
                desk.pvs.update(&lock(&volumes.groups), Instant::now());
                volumes.work(&mut desk);
                if desk.renewed.is_none_or(|renewed| renewed.elapsed() >= RETRY_INTERVAL) {
                    desk.renewed = Some(Instant::now());
                    volumes.renew(&desk.is_renewing_reservations);
                }
            }
        };
        Ok(MaintenanceWorker(Some(task::Worker::start("volumes-clerk", body)?)))
    }

    fn work(&self, desk: &mut MaintenanceState) {
        let is_due = |last: Option<Instant>, pause: Duration| last.is_none_or(|last| last.elapsed() >= pause);
        if is_due(desk.tidied, DIRTY_CLEAR_DELAY) {
            desk.tidied = Some(Instant::now());
            self.keepers.tidy();
        }
        if is_due(desk.committed, POOL_COMMIT_INTERVAL) {
            desk.committed = Some(Instant::now());
            let groups = lock(&self.groups).clone();
            for pool in groups.iter().flat_map(|group| &group.parts.pools) {
                if let Err(e) = pool.commit_through_gates() {
                    tracing::error!("{e}");
                }
            }
        }
        if is_due(desk.owners, OWNER_CHECK_INTERVAL) {
            desk.owners = Some(Instant::now());
            self.watch_vg_ownership();
        }
        let has_news = self.has_news(&mut desk.known);
        let is_again = is_due(desk.tried, RETRY_INTERVAL);
        if has_news || is_again {
            desk.tried = Some(Instant::now());
            self.bring_back();
            self.complete();
            let groups = lock(&self.groups).clone();
            groups.iter().for_each(persist_invalid_snapshots);
            desk.growth.tidy(&groups);
        }
        let groups = lock(&self.groups).clone();
        for group in &groups {
            keep(group, &self.keepers);
            self.merge(group);
            group.parts.pools.iter().for_each(|pool| pool.pool.tick(reactor::clock::now()));
            match due(group).filter(|_| has_news || is_again || group.commits_immediately()) {
                Some((what, next)) => self.change(group, &what, next),
                None => self.grow(group, &mut desk.growth),
            }
        }
    }

    /// Whether new devices have appeared in the registry.
    fn has_news(&self, known: &mut BTreeMap<String, Weak<dyn BlockDevice>>) -> bool {
        let registry = self.devices.registry();
        let now = registry.names().into_iter().filter_map(|name| {
            let device = Arc::downgrade(&registry.get(&name)?);
            Some((name, device))
        });
        let now: BTreeMap<String, Weak<dyn BlockDevice>> = now.collect();
        let is_new = |(name, device): (&String, &Weak<dyn BlockDevice>)| {
            known.get(name).is_none_or(|old| !std::ptr::addr_eq(old.as_ptr(), device.as_ptr()))
        };
        let has_news = now.iter().any(is_new);
        *known = now;
        has_news
    }

    /// Activates the volumes that were active when the previous daemon exited.
    pub fn restore(&self) {
        if let Ok(conf) = LvmConf::read(&self.root, None, &[])
            && !conf.idle().is_empty()
        {
            tracing::info!("lvm.conf: without an effect here: {}", conf.idle().join(", "));
        }
        match crate::persisted::load(&self.root) {
            Ok(groups) => *lock(&self.awaited) = groups,
            Err(e) => tracing::error!("{e}: `vgchange -ay` activates volumes again"),
        }
        self.devices.is_starting.store(true, Ordering::Relaxed);
        self.bring_back();
        self.devices.is_starting.store(false, Ordering::Relaxed);
    }

    fn bring_back(&self) {
        let awaited = lock(&self.awaited).clone();
        for mut kept in awaited {
            let mut back = Vec::new();
            // A PV that was missing has no saved device name, so scan for it.
            let unsought = |e: &VolumeError| tracing::debug!("VG {}: no PV is looked for: {e}", kept.name);
            if kept.lacks_pvs
                && let Ok(looked) = self.scan_all_devices().inspect_err(unsought)
            {
                let found = kept.uuid.parse().ok().and_then(|uuid| looked.group(uuid));
                let wish = found.and_then(|found| here(&looked, &found.group).inspect_err(unsought).ok());
                kept.devices.extend(wish.into_iter().flat_map(|wish| wish.devices));
            }
            let found = self.reactivation_requests(&kept);
            let found =
                found.unwrap_or_else(|e| kept.volumes.iter().map(|v| (v.clone(), Err(e.clone()))).collect());
            for (volume, wish) in &found {
                match wish.clone().and_then(|wish| self.activate(&wish)) {
                    Ok(()) => back.push(volume.uuid.clone()),
                    Err(e) => {
                        if kept.why != e.words {
                            tracing::warn!("/dev/{}/{} is waited for: {e}", kept.name, volume.name);
                        }
                        kept.why = e.words;
                    }
                }
            }
            let mut awaited = lock(&self.awaited);
            for known in awaited.iter_mut().filter(|known| known.uuid == kept.uuid) {
                known.why.clone_from(&kept.why);
                known.volumes.retain(|volume| !back.contains(&volume.uuid));
            }
            awaited.retain(|known| !known.volumes.is_empty());
        }
        self.save();
    }

    /// Scans for missing PVs. Their last known device names are included unless the VG is shared, because its metadata may then
    /// hold another host's names.
    fn scan_for_missing_pvs(&self, group: &ActiveGroup) -> ScanResult {
        if group.text.is_shared() {
            return self.look_at(group);
        }
        let mut names: Vec<String> = group.text.pvs.iter().map(|pv| pv.device.clone()).collect();
        names.extend(group.pvs.values().map(|pv| pv.name.clone()));
        names.extend(self.devices.registry().names());
        names.retain(|name| !name.starts_with(&format!("/dev/{}/", group.text.name)));
        self.devices.scan_with_rules(names.iter(), &self.known_device_rules())
    }

    /// Adds PVs that have reappeared to the volumes that were missing them.
    fn complete(&self) {
        let _alone = self.changes.lock();
        let groups = lock(&self.groups).clone();
        for group in groups.into_iter().filter(ActiveGroup::is_degraded_by_missing_pv) {
            let looked = self.scan_for_missing_pvs(&group);
            let is_new = |uuid: &Uuid| !group.pvs.contains_key(uuid) && looked.place(*uuid).is_some();
            if !group.text.pvs.iter().any(|pv| is_new(&pv.uuid)) {
                continue;
            }
            // A returning PV may have older metadata.
            let text =
                looked.group(group.text.uuid).map_or_else(|| group.text.clone(), |found| found.group.clone());
            let (name, wanted) = (text.name.clone(), group.wanted.clone());
            let turned = self
                .open((&text, Some(&group)), &looked, &wanted)
                .and_then(|pvs| self.turn(Some(group), DesiredGroup { text, pvs, wanted }, || Ok(())));
            match turned {
                Ok(()) => tracing::info!("VG {name}: a PV is back, and its volumes have it"),
                Err(e) => tracing::error!("VG {name}: a PV is back, and its volumes go on without it: {e}"),
            }
        }
    }

    /// Continues merging snapshots into their origins.
    fn merge(&self, group: &ActiveGroup) {
        for merge in group.parts.seen.iter().filter_map(|seen| seen.merge.as_ref()) {
            let went = merge.go_on(&self.keepers);
            let why = match &went {
                Ok(Some(Err(e))) => e.to_string(),
                Err(e) => e.words.clone(),
                Ok(_) => continue,
            };
            tracing::error!(
                "VG {}: a snapshot does not go back to its origin, and that is tried again: {why}",
                group.text.name
            );
        }
    }

    /// Commits the metadata change that follows from completed work.
    fn change(&self, group: &ActiveGroup, what: &str, next: ChangeResult) {
        if self.catch_up(group) {
            return;
        }
        let name = &group.text.name;
        let changed =
            next.map_err(VolumeError::from).and_then(|next| self.write_updated_vg(group, what, &next));
        match changed {
            Ok(()) => tracing::info!("VG {name}: {what}"),
            Err(e) => tracing::warn!("VG {name}: {what}, but the group cannot be changed now: {e}"),
        }
    }

    pub(crate) fn write_updated_vg(
        &self,
        group: &ActiveGroup,
        what: &str,
        next: &VolumeGroup,
    ) -> Result<(), VolumeError> {
        let wrong = |e: &dyn std::fmt::Display| VolumeError::new(e.to_string());
        // Take the VG lock as commands do, so that no other change comes between reading and writing the VG.
        let conf = LvmConf::read(&self.root, None, &[]).map_err(|e| wrong(&e))?;
        let path = group_lock::path(&conf, &group.text.name);
        let _locked =
            group_lock::take(&path, group_lock::VgLockMode::Write, VG_LOCK_TIMEOUT).map_err(|e| wrong(&e))?;
        let others = self.peers_if_clustered(&group.text)?;
        let _agreed = others.map(|others| others.lock(&group.text)).transpose()?;
        // Include PVs that no active volume uses: they get the new metadata too, and may hold the new extents.
        let looked = self.look_at(group);
        if looked.duplicates_of(next).any(|duplicate| !duplicate.is_in_use) {
            return Err(VolumeError::duplicates(next, &looked));
        }
        let place =
            |uuid: Uuid| Some((uuid.to_string(), looked.devices[looked.place(uuid)?].name().to_owned()));
        let mut devices = BTreeMap::new();
        for pv in next.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING)) {
            devices
                .extend([place(pv.uuid).ok_or_else(|| VgChangeError::Missing(next.name.clone(), pv.uuid))?]);
        }
        let text = text_for(next, &made(what), &targets(next, &looked.found));
        let wish =
            CommitRequest { group: group.text.uuid.to_string(), from: group.text.seqno, text, devices };
        self.commit(&wish)?.iter().for_each(|remark| tracing::warn!("{remark}"));
        Ok(())
    }
}

/// Marks invalid snapshots on disk if their stores failed to do so. Otherwise they would later be treated as valid.
fn persist_invalid_snapshots(group: &ActiveGroup) {
    for (lv, store) in &group.parts.stores {
        let StoreValidity::Invalid { is_noted: false, .. } = store.figures().health else { continue };
        let Some(node) = group.parts.node(*lv) else { continue };
        let SnapshotRole::Snapshot(_, of) = &node.spec.view else { continue };
        let header = CowHeader { is_valid: false, chunk_sectors: of.chunk_sectors }.encode();
        let device = Arc::clone(&node.base) as Arc<dyn BlockDevice>;
        let noted = BlockingDevice::open(device).map(|device| device.write(0, &header, true));
        if !matches!(noted, Ok(Ok(()))) {
            tracing::error!("snapshot {} is invalid, and its store cannot say so: remove it", node.spec.name);
        }
    }
}

fn made(what: &str) -> CreationInfo {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy().into_owned();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let made = CreationInfo {
        by: format!("Plinth {}", env!("CARGO_PKG_VERSION")),
        description: format!("Written by plinthd: {what}"),
        host,
        system: system.sysname().to_string_lossy().into_owned(),
        ..CreationInfo::default()
    };
    made.at(now, LocalTime::default())
}

impl ActiveGroup {
    /// Whether due changes are committed immediately, rather than at the retry interval.
    fn commits_immediately(&self) -> bool {
        let is_merging = self.parts.seen.iter().any(|seen| seen.merge.is_some());
        // Commands wait for a pool's new snapshots before they remove the origin.
        is_merging || self.parts.images.iter().any(|images| images.is_moving()) || told(self).is_some()
    }

    fn is_degraded_by_missing_pv(&self) -> bool {
        self.text.pvs.iter().any(|pv| !self.pvs.contains_key(&pv.uuid))
            && self
                .list(|_| Vec::new())
                .iter()
                .any(|active| active.trouble_kind == Some(ProblemKind::Missing))
    }
}

/// Returns the next metadata change that follows from completed work: a description, and the changed VG.
fn due(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    moved(group).or_else(|| merged(group)).or_else(|| filled(group)).or_else(|| told(group))
}

/// Returns the change for extents that a move has finished copying.
fn moved(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let text = &group.text;
    for moving in pvmove::moves(text) {
        let lv = text.lv(&moving.name)?;
        let is_done = |piece: usize| -> Option<bool> {
            let start = u64::from(lv.segments[piece].start_extent) * u64::from(text.extent_size);
            let images = &group.parts.images;
            let images =
                images.iter().find(|images| images.lv == lv.uuid && images.place.0 == bytes_of(start));
            Some(images?.copies.progress().is_done())
        };
        // Segments without images have already been moved.
        let pieces: Vec<Option<bool>> = (0..lv.segments.len()).map(is_done).collect();
        if group.parts.node(lv.uuid).is_none() {
            continue;
        }
        if pieces.iter().all(|piece| *piece != Some(false)) {
            return Some((format!("{} is over", moving.name), pvmove::finish(text, &moving.name)));
        }
        if let Some(piece) = pieces.iter().position(|piece| *piece == Some(true)) {
            let what = format!("{}: piece {} is at its new place", moving.name, piece + 1);
            return Some((what, pvmove::moved(text, &moving.name, piece)));
        }
    }
    pvmove::leftover_pvmove_lv(text).map(|name| (format!("{name} was over already"), pvmove::tidy(text)))
}

/// Returns the change for a snapshot whose merge has finished.
fn merged(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let merge =
        group.parts.seen.iter().filter_map(|seen| seen.merge.as_ref()).find(|merge| merge.is_over())?;
    let lv = group.text.lvs.iter().find(|lv| lv.uuid == merge.lv)?;
    Some((format!("snapshot {} was merged", lv.name), convert::snapshot_merged(&group.text, &lv.name)))
}

/// Returns the change for a pool that has processed the messages in its metadata.
fn told(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let told = group.parts.pools.iter().filter(|pool| pool.is_told(&group.text));
    let (lv, _) = told
        .filter_map(|pool| find_pool_in_vg(&group.text, pool.lv))
        .find(|(_, pool)| !pool.messages.is_empty())?;
    Some((format!("pool {} has done what it was told", lv.name), thin::told(&group.text, &lv.name)))
}

/// Returns the change for a raid image whose rebuild has finished.
fn filled(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    for images in group.parts.images.iter().filter(|images| images.copies.progress().is_done()) {
        let node = group.parts.node(images.lv)?;
        let legs = node.spec.parts.iter().filter_map(|(_, what)| match what {
            SegmentSpec::Raid(raid) => Some(raid.legs.iter().flatten()),
            _ => None,
        });
        let new = legs.flatten().find(|leg: &&LegSpec| leg.is_new);
        let lv = new.and_then(|leg| group.text.lvs.iter().find(|lv| lv.uuid == leg.data));
        if let Some(lv) = lv.filter(|lv| lv.flags.has(&Flags::REBUILD)) {
            let what = format!("{} has all data", lv.name);
            return Some((what, convert::mark_image_rebuilt(&group.text, &lv.name)));
        }
    }
    None
}
