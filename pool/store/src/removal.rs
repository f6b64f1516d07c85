//! Removes a disk from an open pool.
//!
//! ```text
//!   record ─▶ move its chunks ─▶ bypass their forwards ─▶ copy its metadata ─▶ pause: copy the rest, and write the first label
//! ```
//!
//! That label commits the removal. Until then, the pool is complete with the disk, so a crash only repeats work. The disk's metadata and
//! log need contiguous space, which is made by moving the last chunks of another disk too.

use std::collections::VecDeque;
use std::ops::Range;

use base::invariant::require;
use block::RangeSet;
use clvm_core::thin::PoolDevice;
use pool_catalog::api::DiskRemovalView;
use pool_catalog::{Change, DiskRemoval, ErrorKind, PoolError, PoolResult};

use crate::disk::{DiskIo, io_error};
use crate::disk_set::{disk_base, split};
use crate::label::{AreaRanges, Areas};
use crate::labels::Labels;
use crate::ranges::{locate, subtract, total_bytes, translate};
use crate::storage::Storage;

/// What one step copies, without and with I/O of hosts.
const STEP_BYTES: [u64; 2] = [32 << 20, 4 << 20];
/// First writes pause while this many metadata blocks are read.
const METADATA_STEP_BLOCKS: u64 = 64;
/// The pool must not be fuller than this afterwards.
const USED_PERCENT_MAX: u64 = 95;

/// What a removal moves.
struct Plan {
    index: usize,
    /// The chunks that the pool loses.
    vacated: Vec<Range<u64>>,
    /// Those of them that can hold data.
    movable: Vec<Range<u64>>,
}

/// The labels after the removal of a disk, and their areas with the disks' present numbers.
fn future(storage: &Storage, index: usize) -> PoolResult<(Labels, AreaRanges)> {
    let labels = require(storage.layout().labels.as_ref(), "a pool of format 3 has labels")?;
    let labels = labels.without(index).ok_or_else(|| {
        ErrorKind::NoSpace.error(format!(
            "disk {} is too small to take over the metadata of disk {index}",
            usize::from(index == 0)
        ))
    })?;
    labels.check_size()?;

    let renumber = |area: &Vec<Range<u64>>| {
        let shift = |range: &Range<u64>| {
            if (index..labels.all().len()).contains(&split(range.start).0) { disk_base(1) } else { 0 }
        };
        Vec::from_iter(area.iter().map(|range| range.start + shift(range)..range.end + shift(range)))
    };
    let [metadata, metadata_copy, data, log] = labels.ranges().each().map(renumber);

    Ok((labels, Areas { metadata, metadata_copy, data, log }))
}

impl Plan {
    fn new(storage: &Storage, index: usize) -> PoolResult<Plan> {
        let thin = storage.thin();
        let chunks = |range: &Range<u64>| {
            let start = locate(&thin.areas.data, range.start)?.start / thin.chunk_bytes;
            Some(start..start + (range.end - range.start) / thin.chunk_bytes)
        };

        // Subtracting may merge ranges that are adjacent on a disk, but not in the area.
        let (_, future) = future(storage, index)?;
        let existing = thin.areas.data.iter().filter(|range| split(range.start).0 < storage.labels().len());
        let lost =
            Vec::from_iter(existing.flat_map(|range| subtract(Some(range.clone()), future.data.clone())));

        let base = disk_base(index);
        let pinned =
            || storage.labels()[index].other_than_data().map(|range| base + range.start..base + range.end);
        let movable = lost.iter().flat_map(|range| subtract(Some(range.clone()), pinned()));

        Ok(Plan {
            index,
            movable: movable.filter_map(|range| chunks(&range)).collect(),
            vacated: lost.iter().filter_map(chunks).collect(),
        })
    }

    /// The trash counts as free, because the pool purges it as the other disks fill up.
    fn check_space(&self, storage: &Storage, now: u64) -> PoolResult {
        let thin = storage.thin();
        let (used, total) = thin.status().data;
        let pinned = total_bytes(&self.vacated) - total_bytes(&self.movable);

        // Until a chunk has been moved, the reservation of its volume covers overwriting it elsewhere.
        let catalog = storage.catalog();
        let reserving = catalog.reservations.iter().filter_map(|name| catalog.volumes.get(name));
        let reserving_bytes =
            reserving.map(|volume| thin.used_bytes(volume.device)).sum::<PoolResult<u64>>()?;
        let doubled = (reserving_bytes / thin.chunk_bytes).min(total_bytes(&self.movable));

        let needed =
            (used + doubled + thin.reserved_chunks()).saturating_sub(pinned + storage.trash_chunks(now)?);
        let usable = (total - total_bytes(&self.vacated)) * USED_PERCENT_MAX / 100;

        if needed <= usable {
            return Ok(());
        }

        let mib = |chunks: u64| (chunks * thin.chunk_bytes).div_ceil(1 << 20);
        Err(ErrorKind::NoSpace.error(format!(
            "the other disks are too small: the pool uses and reserves {} MiB, but {USED_PERCENT_MAX}% of them is {} MiB; delete volumes or snapshots, or add a disk first",
            mib(needed),
            mib(usable)
        )))
    }
}

enum Stage {
    /// These chunks remain.
    Data(VecDeque<Range<u64>>),
    /// The forwards of these volumes remain, those of the first one from a position on. `None` stands for the bases.
    Bypass(VecDeque<Option<u32>>, u64),
    /// The used metadata blocks from this one on remain.
    Metadata(u64),
    /// These have been written again since.
    Changes(RangeSet),
}

struct Run {
    plan: Plan,
    stage: Stage,
    /// The addresses that have a copy of the metadata already.
    written: RangeSet,
}

impl Run {
    fn start(storage: &Storage, plan: Plan) -> PoolResult<Run> {
        storage.paused(|| storage.thin().run(|pool, io| pool.begin_evacuation(&plan.vacated, io)))?;

        Ok(Run {
            stage: Stage::Data(plan.movable.iter().cloned().collect()),
            plan,
            written: RangeSet::default(),
        })
    }

    fn copy_metadata(&mut self, storage: &Storage, blocks: &[Range<u64>]) -> PoolResult {
        let (_, areas) = future(storage, self.plan.index)?;
        let thin = storage.thin();

        for range in
            thin.pool.with_evacuated_blocks(|| thin.copy_metadata(blocks, &areas)).ok_or_else(no_space)??
        {
            self.written.insert_range(range);
        }
        Ok(())
    }

    /// Returns whether only the commit remains.
    fn step(&mut self, storage: &Storage) -> PoolResult<bool> {
        let thin = storage.thin();

        match &mut self.stage {
            Stage::Data(ranges) => match ranges.front_mut() {
                Some(range) => {
                    let bytes = STEP_BYTES[usize::from(thin.scheduler.has_clients())];
                    range.start =
                        thin.run(|pool, io| pool.evacuate_step(range.clone(), bytes, &thin.data_io(), io))?;
                    ranges.retain(|range| !range.is_empty());
                }
                None => {
                    let volumes = storage.catalog().volumes.values().map(|volume| Some(volume.device));
                    self.stage = Stage::Bypass([None].into_iter().chain(volumes).collect(), 0);
                }
            },
            Stage::Bypass(volumes, next) => match volumes.front() {
                Some(volume) => {
                    *next = thin.run(|pool, io| pool.bypass_step(*volume, *next, io))?;
                    if *next == u64::MAX {
                        *next = 0;
                        volumes.pop_front();
                    }
                }
                None => self.stage = Stage::Metadata(0),
            },
            Stage::Metadata(next) => {
                let from = *next;
                self.step_metadata(storage, from)?;
            }
            Stage::Changes(changed) => {
                let batch = Vec::from_iter(changed.pop_first(METADATA_STEP_BLOCKS));
                let is_done = changed.is_empty();

                self.copy_metadata(storage, &batch)?;
                return Ok(is_done);
            }
        }

        Ok(false)
    }

    fn step_metadata(&mut self, storage: &Storage, from: u64) -> PoolResult {
        let thin = storage.thin();
        let total = thin.status().metadata.1;

        // The metadata's new space held chunks, which reads in flight may still use.
        if from == 0 {
            storage.paused(|| thin.pool.take_rewritten_metadata(true));
        }

        let (mut used, mut end) =
            thin.run(|pool, io| pool.used_blocks(PoolDevice::Metadata, from..total, io))?;
        if let Some(last) = used.iter().cloned().flatten().nth(16 * METADATA_STEP_BLOCKS as usize) {
            used = subtract(used, Some(last..u64::MAX));
            end = last;
        }

        let blocks = Vec::from_iter(used.into_iter().flatten().map(|block| block..block + 1));
        for batch in blocks.chunks(METADATA_STEP_BLOCKS as usize) {
            self.copy_metadata(storage, batch)?;
        }

        self.stage = if end < total {
            Stage::Metadata(end)
        } else {
            Stage::Changes(thin.pool.take_rewritten_metadata(true))
        };
        Ok(())
    }

    /// Copies whatever has changed, while the volumes are paused.
    fn copy_rest(&mut self, storage: &Storage, areas: &AreaRanges) -> PoolResult {
        storage.flush()?;
        check_evacuating(storage)?;

        let mut changed = storage.thin().pool.take_rewritten_metadata(false);
        changed.insert(0);
        self.copy_metadata(storage, &Vec::from_iter(changed.iter()))?;

        // The first disk also has the log and the journal. Both are encrypted by their positions, so their bytes can be copied.
        if self.plan.index == 0 {
            let old = &storage.thin().areas.log;
            for range in &areas.log {
                let position = require(locate(&areas.log, range.start), "an area has its own ranges")?.start;
                let mut to = range.start;

                for from in translate(old, position, range.end - range.start) {
                    to += copy_range(storage.disks(), &from, to)?;
                }
            }

            for range in storage.journal_ranges() {
                copy_range(storage.disks(), &range, disk_base(1) + range.start)?;
            }
        }

        storage.disks().flush().map_err(io_error)
    }
}

/// Returns the number of bytes.
fn copy_range(io: &dyn DiskIo, from: &Range<u64>, to: u64) -> PoolResult<u64> {
    let bytes = from.end - from.start;

    io.read(from.start, bytes as usize)
        .and_then(|contents| io.write(to, &contents))
        .map_err(io_error)
        .map(|()| bytes)
}

fn no_space() -> PoolError {
    ErrorKind::NoSpace
        .error("the other disks have filled up; free space or add a disk, and repeat the command")
}

fn check_evacuating(storage: &Storage) -> PoolResult {
    if storage.thin().pool.is_evacuating() { Ok(()) } else { Err(no_space()) }
}

/// The number of the disk that the catalog's removal concerns, while the pool still has it.
fn removed_index(storage: &Storage) -> Option<usize> {
    let member = &storage.catalog().disk_removal.as_ref()?.member;

    storage.labels().first()?.members.iter().position(|other| other == member)
}

/// The progress of the catalog's [`DiskRemoval`] since the pool was opened.
#[derive(Default)]
pub(crate) struct DiskRemover(Option<Run>);

impl DiskRemover {
    /// Fails unless a disk can be removed. Returns false if it is being removed already.
    pub fn check(&self, storage: &Storage, index: usize, now: u64) -> PoolResult<bool> {
        let refuse = |reason: String| Err(ErrorKind::Refused.error(reason));
        let name = storage.layout().name();
        storage.check()?;

        match &storage.catalog().disk_removal {
            Some(removal) if removal.error.is_none() && removed_index(storage) == Some(index) => {
                return Ok(false);
            }
            Some(DiskRemoval { device, error: None, .. }) => {
                return Err(ErrorKind::InUse
                    .error(format!("the removal of {device} is unfinished; repeat that command first")));
            }
            _ => {}
        }

        if storage.disks().count() == 1 {
            return refuse(format!(
                "pool {name} has no other disk; use `plinth pool replace-disk` or `plinth volume move`"
            ));
        }
        if !storage.has_format_3() {
            return refuse(format!(
                "this needs format 3; run `{}` first",
                base::shell_command!("plinth pool upgrade {}", name)
            ));
        }
        if storage.thin().pool.is_lost(0..u64::MAX) {
            let accept = base::shell_command!("plinth pool integrity accept {}", name);
            return refuse(format!(
                "the pool has lost writes; restore the affected volumes, and run `{accept}` first"
            ));
        }

        Plan::new(storage, index)?.check_space(storage, now).map(|()| true)
    }

    /// Starts the catalog's removal, unless it is running or over. This waits for the volumes' requests.
    pub fn resume(&mut self, storage: &mut Storage) -> PoolResult {
        let is_wanted =
            storage.catalog().disk_removal.as_ref().is_some_and(|removal| removal.error.is_none());
        let Some(index) = removed_index(storage).filter(|_| is_wanted && self.0.is_none()) else {
            return Ok(());
        };

        match Plan::new(storage, index).and_then(|plan| Run::start(storage, plan)) {
            Ok(run) => self.0 = Some(run),
            Err(error) => self.fail(storage, &error)?,
        }
        storage.recount_reservations();
        Ok(())
    }

    pub fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// Makes the pool use the disk again.
    pub fn stop(&mut self, storage: &Storage) {
        self.0 = None;
        storage.thin().pool.take_rewritten_metadata(false);
        storage.thin().pool.cancel_evacuation();
    }

    fn fail(&mut self, storage: &mut Storage, error: &PoolError) -> PoolResult {
        // After a failure of the pool, its next owner continues.
        storage.check()?;
        self.stop(storage);

        let failed = |removal| DiskRemoval { error: Some(error.message.clone()), ..removal };
        storage.commit(&[Change::DiskRemoval(storage.catalog().disk_removal.clone().map(failed))]).map(drop)
    }

    /// Does a bounded part of the work, and waits for the volumes' requests meanwhile. Returns the disk's number once it is removed.
    pub fn step(&mut self, storage: &mut Storage, now: u64) -> PoolResult<Option<usize>> {
        let Some(run) = &mut self.0 else { return Ok(None) };
        let index = run.plan.index;

        let result = check_evacuating(storage).and_then(|()| run.step(storage)).and_then(|is_ready| {
            if is_ready {
                let (labels, areas) = future(storage, index)?;
                storage.remove_disk(index, labels, now, |storage| run.copy_rest(storage, &areas))?;
            }
            Ok(is_ready)
        });

        match result {
            Ok(false) => Ok(None),
            Ok(true) => Ok(self.0.take().map(|_| index)),
            Err(error) => {
                let (used, total) = storage.thin().status().data;
                let is_full =
                    used + storage.thin().reserved_chunks() + STEP_BYTES[0] / storage.thin().chunk_bytes
                        >= total;
                let has_trash = !storage.catalog().trash.is_empty();

                match check_evacuating(storage) {
                    Ok(()) if is_full && storage.is_freeing() => Ok(()),
                    Ok(()) if is_full && has_trash => storage.purge_oldest(now).map(drop),
                    Ok(()) if !is_full => self.fail(storage, &error),
                    _ => self.fail(storage, &no_space()),
                }
                .map(|()| None)
            }
        }
    }

    /// The addresses that are in use although the labels do not say so yet.
    pub fn written(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().flat_map(|run| run.written.iter())
    }

    pub fn view(&self, storage: &Storage) -> Option<DiskRemovalView> {
        let DiskRemoval { device, error, .. } = storage.catalog().disk_removal.clone()?;
        let chunks = self.0.as_ref().map_or(0, |run| total_bytes(&run.plan.movable));
        let remaining = match self.0.as_ref().map(|run| &run.stage) {
            Some(Stage::Data(ranges)) => ranges.iter().map(|range| range.end - range.start).sum(),
            _ => 0,
        };

        let chunk_bytes = storage.thin().chunk_bytes;
        Some(DiskRemovalView {
            device,
            index: removed_index(storage),
            position: (chunks - remaining) * chunk_bytes,
            size_bytes: chunks * chunk_bytes,
            error,
        })
    }
}
