//! The background worker. It completes moves and merges, clears raid dirty marks, and reactivates volumes whose PVs appear late.

mod autoextend;
mod completed_work;
mod mirror_repair;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use block::{BlockDevice, Registry};
use clvm_core::snapshot::{CowHeader, StoreValidity};
use clvm_formats::metadata::Uuid;
use clvm_formats::volume::ChangeResult;
use reactor::BlockingDevice;
use runtime::task;

use self::autoextend::Autoextender;
use self::completed_work::next_metadata_change;
use self::mirror_repair::remove_lost_mirror_parts;
use crate::api::ProblemKind;
use crate::cluster_locks::VG_LOCK_TIMEOUT;
use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::probes::{self, PvWatch};
use crate::resync_thread::ResyncThread;
use crate::spec::SnapshotRole;
use crate::table_swap::start_resync_workers;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A raid region's dirty mark is cleared after this long without writes.
const DIRTY_CLEAR_DELAY: Duration = Duration::from_secs(5);
/// The thin pool commit interval, the same as in the kernel. If the process dies, uncommitted mappings are lost. Users that outlive
/// the process then lose the data in the affected chunks.
const POOL_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for failed work.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks of VG ownership. The checks only detect a takeover by another host afterwards. They cannot prevent
/// one, and read only disks that are in use anyway.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The worker threads. Dropping this stops them and waits for them.
#[derive(Debug)]
pub struct MaintenanceWorker(Vec<task::Worker>);

impl MaintenanceWorker {
    /// Starts the background worker.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(engine: &Arc<VolumeEngine>) -> std::io::Result<MaintenanceWorker> {
        let volumes = Arc::clone(engine);
        let body = move |stop: &task::StopSignal| {
            let mut state = MaintenanceState::default();
            let probe = probes::maintenance_probe();

            while !stop.wait(POLL_INTERVAL) {
                probe.set_oldest(Some(Instant::now()));
                state.pvs.update(&volumes.groups.view(), Instant::now());
                state.poll(&volumes);

                if state.last_renewal.is_none_or(|renewed| renewed.elapsed() >= RETRY_INTERVAL) {
                    state.last_renewal = Some(Instant::now());
                    volumes.reservations.renew(&state.is_renewing_reservations);
                }
            }
        };

        let mut workers = MaintenanceWorker(vec![task::Worker::start("volumes-maint", body)?]);

        // This needs its own thread, because the other one may itself be waiting for a write to a mirror.
        let volumes = Arc::clone(engine);
        let body = move |stop: &task::StopSignal| {
            let mut delay = POLL_INTERVAL;
            while !stop.wait(delay) {
                delay = if remove_lost_mirror_parts(&volumes) { POLL_INTERVAL } else { VG_LOCK_TIMEOUT };
            }
        };

        workers.0.push(task::Worker::start("mirror-faults", body)?);
        Ok(workers)
    }
}

impl Drop for MaintenanceWorker {
    fn drop(&mut self) {
        for worker in self.0.drain(..) {
            worker.stop();
        }
    }
}

/// The worker's state between iterations.
#[derive(Default)]
struct MaintenanceState {
    last_dirty_clear: Option<Instant>,
    last_pool_commit: Option<Instant>,
    last_retry: Option<Instant>,
    last_owner_check: Option<Instant>,
    autoextend: Autoextender,
    pvs: PvWatch,
    last_renewal: Option<Instant>,
    is_renewing_reservations: Arc<AtomicBool>,
    /// The registry's devices at the last poll.
    known_devices: BTreeMap<String, Weak<dyn BlockDevice>>,
}

impl MaintenanceState {
    fn poll(&mut self, engine: &VolumeEngine) {
        let is_due =
            |last: Option<Instant>, interval: Duration| last.is_none_or(|last| last.elapsed() >= interval);
        if is_due(self.last_dirty_clear, DIRTY_CLEAR_DELAY) {
            self.last_dirty_clear = Some(Instant::now());
            engine.resync_thread.clear_dirty_marks();
        }

        if is_due(self.last_pool_commit, POOL_COMMIT_INTERVAL) {
            self.last_pool_commit = Some(Instant::now());
            let groups = engine.groups.all();
            for pool in groups.iter().flat_map(|group| &group.objects.pools) {
                if let Err(e) = pool.commit_through_gates() {
                    tracing::error!(error = %e, "periodic thin pool commit failed");
                }
            }
        }

        if is_due(self.last_owner_check, OWNER_CHECK_INTERVAL) {
            self.last_owner_check = Some(Instant::now());
            engine.watch_vg_ownership();
        }

        let has_new_devices = self.detect_new_devices(engine.devices.registry());
        let is_retry_due = is_due(self.last_retry, RETRY_INTERVAL);
        if has_new_devices || is_retry_due {
            self.last_retry = Some(Instant::now());
            engine.reactivate_persisted();
            add_returned_pvs(engine);

            let groups = engine.groups.all();
            groups.iter().for_each(persist_invalid_snapshots);
            self.autoextend.prune_inactive(&groups);
        }

        let groups = engine.groups.all();
        for group in &groups {
            start_resync_workers(group, &engine.resync_thread);
            continue_merges(group, &engine.resync_thread);

            for pool in group.objects.pools.iter() {
                pool.pool.tick(reactor::clock::now());
            }

            let completed = || {
                next_metadata_change(group)
                    .filter(|_| has_new_devices || is_retry_due || group.commits_immediately())
            };
            match engine.users.merge_cancel_change(group).or_else(completed) {
                Some((description, next)) => commit_change(engine, group, &description, next),
                None => self.autoextend.poll(engine, group),
            }
        }
    }

    /// Whether new devices have appeared in the registry.
    fn detect_new_devices(&mut self, registry: &Registry) -> bool {
        let now = registry.names().into_iter().filter_map(|name| {
            // A replica counts as new when it has been promoted.
            let device = registry.get(&name).filter(|device| !device.is_fenced())?;
            Some((name, Arc::downgrade(&device)))
        });

        let now: BTreeMap<String, Weak<dyn BlockDevice>> = now.collect();
        let is_new = |(name, device): (&String, &Weak<dyn BlockDevice>)| {
            self.known_devices.get(name).is_none_or(|old| !std::ptr::addr_eq(old.as_ptr(), device.as_ptr()))
        };
        let has_new_devices = now.iter().any(is_new);

        self.known_devices = now;
        has_new_devices
    }
}

/// Retries writing the header of each invalid snapshot whose invalidation has not reached the disk. Without that write, the
/// snapshot would later be treated as valid.
fn persist_invalid_snapshots(group: &ActiveGroup) {
    for (lv, store) in &group.objects.stores {
        let StoreValidity::Invalid { is_persisted: false, .. } = store.usage().health else { continue };
        let Some(active_lv) = group.objects.active_lv(*lv) else { continue };
        let SnapshotRole::Snapshot(_, store_spec) = &active_lv.spec.snapshot_role else { continue };
        let header = CowHeader { is_valid: false, chunk_sectors: store_spec.chunk_sectors }.encode();
        let device = Arc::clone(&active_lv.base) as Arc<dyn BlockDevice>;
        let result = BlockingDevice::open(device).map(|device| device.write(0, &header, true));

        if !matches!(result, Ok(Ok(()))) {
            tracing::error!(snapshot = %active_lv.spec.name, "cannot mark the invalid snapshot as invalid on disk; remove it");
        }
    }
}

impl ActiveGroup {
    fn is_degraded_by_missing_pv(&self) -> bool {
        self.vg.pvs.iter().any(|pv| !self.pvs.contains_key(&pv.uuid))
            && self
                .list(|_| Vec::new())
                .iter()
                .any(|active| active.health_problem_kind == Some(ProblemKind::Missing))
    }
}

/// Adds PVs that have reappeared to the volumes that were missing them.
fn add_returned_pvs(engine: &VolumeEngine) {
    let groups = engine.groups.all();
    for group in groups.iter().filter(|group| group.is_degraded_by_missing_pv()) {
        let scan = engine.scanner.scan_for_missing_pvs(group);
        let is_new = |uuid: &Uuid| !group.pvs.contains_key(uuid) && scan.device_index(*uuid).is_some();
        if !group.vg.pvs.iter().any(|pv| is_new(&pv.uuid)) {
            continue;
        }

        let name = &group.vg.name;
        match engine.reload_with_returned_pvs(&group.vg) {
            Ok(()) => tracing::info!(vg = %name, "a missing PV has returned and is in use again"),
            Err(e) => {
                tracing::error!(vg = %name, error = %e, "cannot use a PV that has returned; the volumes continue without it");
            }
        }
    }
}

/// Continues merging snapshots into their origins.
fn continue_merges(group: &ActiveGroup, resync_thread: &ResyncThread) {
    for merge in group.objects.snapshot_layers.iter().filter_map(|layer| layer.merge.as_ref()) {
        let result = merge.start_or_poll(resync_thread);
        let error = match &result {
            Ok(Some(Err(e))) => e.to_string(),
            Err(e) => e.message.clone(),
            Ok(_) => continue,
        };

        tracing::error!(vg = %group.vg.name, %error, "cannot merge a snapshot into its origin; retrying");
    }
}

/// Commits the metadata change that records completed background work.
fn commit_change(engine: &VolumeEngine, group: &ActiveGroup, description: &str, next: ChangeResult) {
    if engine.reload_if_changed(group) {
        return;
    }

    let name = &group.vg.name;
    let changed =
        next.map_err(VolumeError::from).and_then(|next| engine.write_updated_vg(group, description, &next));
    match changed {
        Ok(()) => tracing::info!(vg = %name, change = %description, "updated the volume group metadata"),
        Err(e) => {
            tracing::warn!(vg = %name, change = %description, error = %e, "cannot update the volume group metadata now");
        }
    }
}
