//! Queries about diverged data: what this node wrote, and which snapshots exist.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use replicator_core::peer::OutOfSyncBatch;
use replicator_formats::ondisk::Superblock;

use super::Replicator;
use crate::api::{DeviceRange, DiffRequest, DivergedWrites, DivergenceSnapshots};
use crate::divergence::{DivergenceError, SnapshotCatalog};
use crate::engine::ReplicationEngine;
use crate::timeouts::ENGINE_CALL_TIMEOUT;

/// Maximum number of ranges per volume in a reply. Beyond that, a tool that compares both disks is more useful.
const RANGES_MAX: usize = 10_000;
const BITMAP_READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before polling again for a bitmap page that is being read.
const BITMAP_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Replicator {
    /// Stores divergence snapshots in `directory`. Call this before creating resources.
    pub fn set_snapshot_dir(&self, directory: PathBuf) {
        let catalog = Arc::new(SnapshotCatalog::open(directory, &self.registry));

        self.engines.configure(move |engine| engine.snapshot_catalog = Some(catalog));
    }

    fn snapshot_catalog(&self) -> Result<Arc<SnapshotCatalog>, DivergenceError> {
        let catalog = self
            .engines
            .shared
            .call(ENGINE_CALL_TIMEOUT, |engine: &mut ReplicationEngine| engine.snapshot_catalog.clone());
        catalog.map_err(|_| DivergenceError::Timeout)?.ok_or(DivergenceError::NoCatalog)
    }

    /// Checks, before a disk is attached, whether any write to it has bypassed its snapshots.
    pub(super) fn check_snapshots_on_attach(&self, disk: &str, superblock: &mut Superblock) {
        match self.snapshot_catalog() {
            Ok(catalog) => catalog.check_before_attach(disk, superblock),
            // No copy-on-write will take place.
            Err(_) => superblock.snapshot_uuid = 0,
        }
    }

    /// Lists the divergence snapshots.
    ///
    /// # Errors
    /// The engine does not reply in time.
    pub fn list_divergence_snapshots(&self) -> Result<DivergenceSnapshots, DivergenceError> {
        Ok(self.snapshot_catalog()?.list())
    }

    /// Deletes a divergence snapshot, which must not be in use.
    ///
    /// # Errors
    /// The reason why it cannot be deleted.
    pub fn delete_divergence_snapshot(&self, id: u32) -> Result<(), DivergenceError> {
        let catalog = self.snapshot_catalog()?;
        let snapshot = catalog.remove(id)?;
        let deleted = Arc::clone(&snapshot);
        let none_left =
            Some(snapshot.header.origin.snapshot_uuid).filter(|uuid| catalog.has_no_snapshot(*uuid));

        let forget = move |engine: &mut ReplicationEngine| {
            engine.each_volume(|cx| {
                if let Some(disk) = &cx.volume.disk {
                    disk.cow.remove_snapshot(&deleted);
                }
            });

            if let Some(uuid) = none_left {
                engine.clear_snapshot_id(uuid);
            }
        };

        // If this fails, copying continues into the unlinked file until the disk is detached.
        let stopped =
            self.engines.all().iter().try_for_each(|engine| engine.call(ENGINE_CALL_TIMEOUT, forget.clone()));
        catalog.delete(&snapshot).and(stopped.map_err(|_| DivergenceError::Timeout))
    }

    /// What this node has written since its data diverged from the peer's.
    ///
    /// # Errors
    /// The resource, the volume or its bitmap is not available.
    pub fn local_diverged_writes(
        &self,
        request: &DiffRequest,
    ) -> Result<Vec<DivergedWrites>, DivergenceError> {
        let all = self.view().ok_or(DivergenceError::Timeout)?;
        let name = &request.resource;
        let found = all.iter().find(|resource| resource.name == *name);
        let found = found.ok_or_else(|| DivergenceError::NoResource(name.clone()))?;
        let is_wanted = |number: u16| request.volume.is_none_or(|volume| volume == number);
        let volumes: Vec<_> = found.volumes.iter().filter(|v| is_wanted(v.number)).collect();
        if volumes.is_empty() {
            let volumes = found.volumes.iter().map(|v| v.number).collect();
            return Err(DivergenceError::NoVolume { resource: name.clone(), volumes });
        }

        volumes.into_iter().map(|v| self.diverged_writes(name, v)).collect()
    }

    fn diverged_writes(
        &self,
        name: &str,
        volume: &crate::api::VolumeStatus,
    ) -> Result<DivergedWrites, DivergenceError> {
        let deadline = Instant::now() + BITMAP_READ_TIMEOUT;
        let number = volume.number;
        let mut written = DivergedWrites {
            resource: name.to_owned(),
            volume: number,
            device: volume.device.clone(),
            generation: String::new(),
            common_generation: String::new(),
            bytes: 0,
            ranges: Vec::new(),
            listed_to: volume.size_bytes,
            size_bytes: volume.size_bytes,
        };

        let mut next = Some(0);
        while let Some(from) = next {
            let engine = self.engines.of_resource(name);
            let name = name.to_owned();
            let ranges_max = RANGES_MAX.saturating_sub(written.ranges.len());
            let batch = engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
                diverged_writes_batch(engine, &name, number, from, ranges_max)
            });
            let (batch, [generation, common_generation], blocks) =
                batch.map_err(|_| DivergenceError::Timeout)?.ok_or_else(|| DivergenceError::NoBitmap {
                    resource: written.resource.clone(),
                    volume: number,
                })?;

            written.generation = format!("{generation:016X}");
            written.common_generation = format!("{common_generation:016X}");
            written.bytes = blocks * 4096;

            for run in batch.runs {
                let start = run.start * 4096;
                let bytes = (run.end - run.start) * 4096;

                match written.ranges.last_mut().filter(|last| last.offset + last.bytes == start) {
                    Some(last) => last.bytes += bytes,
                    None => written.ranges.push(DeviceRange { offset: start, bytes }),
                }
            }

            next = batch.next;
            if let Some(at) = next.filter(|_| written.ranges.len() >= RANGES_MAX) {
                written.listed_to = at * 4096;
                break;
            }

            if next == Some(from) {
                if Instant::now() >= deadline {
                    return Err(DivergenceError::BitmapTimeout(written.device));
                }
                std::thread::sleep(BITMAP_POLL_INTERVAL);
            }
        }

        Ok(written)
    }
}

/// Returns three values for [`Replicator::local_diverged_writes`]: one batch of ranges, the current and last common generations as
/// a pair, and the total number of out-of-sync blocks.
fn diverged_writes_batch(
    engine: &mut ReplicationEngine,
    name: &str,
    number: u16,
    from: u64,
    ranges_max: usize,
) -> Option<(OutOfSyncBatch, [u64; 2], u64)> {
    engine.env.refresh_now();
    let mut cx = engine.find(name).ok()?.cx;
    let batch = cx.with_state_machine(|m, cx| m.differing(cx, number, from, ranges_max))?;

    let machine = &mut cx.resource.machine;
    let uuids = machine.uuids(number)?;
    Some((
        batch,
        [uuids.current.0 & !1, uuids.bitmap.0 & !1],
        machine.out_of_sync(number).unwrap_or_default(),
    ))
}
