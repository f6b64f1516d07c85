//! Verifies a pool that is not open, and reads what is intact of its volumes. Nothing is written.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::rc::Rc;

use block::{Buf, IoError, IoErrorKind};
use clvm_core::thin::{
    Inspection, LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, MappingItem, RecoveredBlock, Recovery, ReplayIo,
    UsedBlocks,
};
use clvm_formats::metadata::SECTOR_BYTES;
use pool_catalog::api::Damage;
use pool_catalog::{ErrorKind, PoolResult};
use serde::Serialize;

use crate::copies::is_bad;
use crate::disk::{BLOCK_BYTES, DiskIo, io_error};
use crate::disk_set::split;
use crate::journal::Journal;
use crate::label::{AreaRanges, JOURNAL, Label};
use crate::labels::{find_stale, join_areas};
use crate::layout::{self, Layout};
use crate::log_access::read_area;
use crate::ranges::total_bytes;

const LISTED_DAMAGE_MAX: usize = 100_000;

/// The result of a check.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckReport {
    /// The number of volumes and snapshots.
    pub objects: u64,
    /// The amount of data that was read.
    pub checked_bytes: u64,
    /// Damage that has an intact second copy, from which the pool repairs it when it is opened and scrubbed.
    pub repairable: Vec<String>,
    /// Damage to the pool as a whole.
    pub problems: Vec<String>,
    /// The first parts of volumes and snapshots that are lost.
    pub lost: Vec<Damage>,
}

impl CheckReport {
    /// Whether nothing is damaged.
    pub fn is_clean(&self) -> bool {
        self.repairable.is_empty() && self.problems.is_empty() && self.lost.is_empty()
    }

    fn add_lost(&mut self, name: &str, range: Range<u64>) {
        let is_full = self.lost.len() == LISTED_DAMAGE_MAX;

        match self.lost.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.volume.as_deref() == Some(name) && last.offset + last.bytes == range.start => {
                last.bytes += range.end - range.start;
            }
            _ if is_full => {}
            _ => self.lost.push(Damage {
                volume: Some(name.to_owned()),
                offset: range.start,
                bytes: range.end - range.start,
            }),
        }
    }
}

/// Receives what a check reads.
pub trait Salvage {
    /// Starts a volume or snapshot, whose size is unknown if the catalog is lost. Returns whether its data is wanted.
    fn begin(&mut self, name: &str, size_bytes: Option<u64>) -> PoolResult<bool>;
    /// Receives intact data of the wanted one.
    fn write(&mut self, offset: u64, data: &[u8]) -> PoolResult;
    /// Reports how much data has been read.
    fn progress(&mut self, bytes: u64);
}

/// A volume or snapshot.
struct Object {
    name: String,
    size_bytes: Option<u64>,
}

/// What remains of a pool's disks.
pub struct OfflinePool {
    /// The pool's name.
    pub name: String,
    disks: BTreeMap<usize, Rc<dyn DiskIo>>,
    areas: AreaRanges,
    journal_offset: u64,
    chunk_bytes: u64,
    /// What is wrong with the labels.
    report: CheckReport,
}

impl OfflinePool {
    /// Recognizes disks in any order. All but the first disk may be missing.
    pub fn open(found: Vec<Rc<dyn DiskIo>>) -> PoolResult<OfflinePool> {
        let refuse = |reason: &str| ErrorKind::Refused.error(reason);
        let mut disks = BTreeMap::new();
        let mut labels = Vec::new();
        for disk in found {
            let label = layout::read_label(&*disk)?;
            if disks.insert(label.as_ref().map_or(0, |label| label.index), disk).is_some() {
                return Err(refuse("these are not different disks of one pool"));
            }

            labels.extend(label);
        }

        let first_disk = disks.get(&0).ok_or_else(|| {
            refuse("the pool's first disk is missing, and it has the catalog and the mappings")
        })?;
        let Some(first) = labels.iter().find(|label| label.index == 0) else {
            let layout = Layout::find(&**first_disk, disks.len())?
                .ok_or_else(|| refuse("the disk holds no pool, or its label is corrupt"))?;
            return Ok(OfflinePool {
                name: layout.name().to_owned(),
                areas: layout.areas()?,
                journal_offset: layout.journal_offset()?,
                chunk_bytes: u64::from(layout.chunk_sectors()?) * SECTOR_BYTES,
                disks,
                report: CheckReport::default(),
            });
        };
        if labels.iter().any(|label| {
            label.uuid != first.uuid || first.members.get(label.index) != label.members.get(label.index)
        }) {
            return Err(refuse("these are not different disks of one pool"));
        }

        let mut report = CheckReport::default();
        let missing = (0..first.members.len()).filter(|index| !disks.contains_key(index));
        report.problems.extend(missing.map(|index| format!("disk {index} is missing")));
        report.problems.extend(find_stale(&labels).map(|stale| format!("{stale}, so its data may be wrong")));
        for (index, disk) in &disks {
            if Label::read_copies(&**disk, 0)?.contains(&None) {
                report.repairable.push(format!("one copy of the label of disk {index} is corrupt"));
            }
            if !layout::has_lvm_metadata(&**disk) {
                report.repairable.push(format!("the LVM metadata of disk {index} is corrupt or incomplete"));
            }
        }

        Ok(OfflinePool {
            name: first.name.clone(),
            areas: join_areas(&labels),
            journal_offset: JOURNAL.start,
            chunk_bytes: u64::from(first.chunk_sectors) * SECTOR_BYTES,
            disks,
            report,
        })
    }

    fn read(&self, area: &[Range<u64>], position: u64, len: u64) -> Result<Buf, IoError> {
        read_area(area, position, len, |address, len| {
            let (index, offset) = split(address);

            self.disks.get(&index).ok_or(IoErrorKind::Medium)?.read(offset, len)
        })
    }

    /// Adds the block to `degraded` if only one of its two copies is intact.
    fn read_metadata(&self, block: u64, degraded: &RefCell<BTreeSet<u64>>) -> Result<Buf, IoError> {
        let position = block.saturating_mul(BLOCK_BYTES).min(1 << 60);
        let first = self.read(&self.areas.metadata, position, BLOCK_BYTES);
        if self.areas.metadata_copy.is_empty() {
            return first;
        }

        let second = self.read(&self.areas.metadata_copy, position, BLOCK_BYTES);
        let is_bad = [&first, &second].map(|copy| copy.is_err() || is_bad(position, copy.as_deref()));
        if is_bad[0] != is_bad[1] {
            degraded.borrow_mut().insert(block);
        }

        if is_bad[0] { second } else { first }
    }

    /// The catalog's volumes and snapshots by device, unless it is lost.
    fn objects(&self, report: &mut CheckReport) -> Option<BTreeMap<u32, Object>> {
        let stored = Journal::read(&*self.disks[&0], self.journal_offset)
            .map_err(|error| report.problems.push(error.message))
            .ok()?;
        if !stored.corrupt_copies.is_empty() {
            report.repairable.push("one copy of the catalog is corrupt".to_owned());
        }

        let object = |name: String, size_bytes| Object { name, size_bytes: Some(size_bytes) };
        let volumes = stored
            .catalog
            .volumes
            .into_iter()
            .map(|(name, volume)| (volume.device, object(name, volume.size_bytes)));
        let snapshots = stored.catalog.snapshots.into_iter().map(|((volume, name), snapshot)| {
            (snapshot.device, object(format!("{volume}@{name}"), snapshot.size_bytes))
        });

        Some(volumes.chain(snapshots).collect())
    }

    /// Reads a data chunk. Each part is an offset in the chunk, with its data unless that is lost.
    fn read_chunk(&self, data: u64) -> Vec<(Range<u64>, Option<Buf>)> {
        let position = data.saturating_mul(self.chunk_bytes).min(1 << 60);
        if let Ok(whole) = self.read(&self.areas.data, position, self.chunk_bytes) {
            return vec![(0..self.chunk_bytes, Some(whole))];
        }

        let block = |offset| {
            (offset..offset + BLOCK_BYTES, self.read(&self.areas.data, position + offset, BLOCK_BYTES).ok())
        };
        (0..self.chunk_bytes).step_by(BLOCK_BYTES as usize).map(block).collect()
    }

    /// Reads all metadata and all data that a volume or snapshot uses.
    pub fn check(&self, salvage: &mut dyn Salvage) -> PoolResult<CheckReport> {
        let mut report = self.report.clone();
        let objects = self.objects(&mut report);
        let degraded = RefCell::default();
        let read = |block| self.read_metadata(block, &degraded);

        match Inspection::open(&read) {
            Ok(Some(inspection)) => Walk::new(self, &inspection, &mut report, salvage).run(objects)?,
            Ok(None) if objects.is_some_and(|objects| objects.is_empty()) => {}
            Ok(None) => {
                report.problems.push("the thin pool's superblock was erased; see thin_repair".to_owned());
            }
            Err(error) => report
                .problems
                .push(format!("the thin pool's superblock is unusable: {error}; see thin_repair")),
        }

        let degraded = degraded.into_inner().into_iter();
        report.repairable.extend(
            degraded.map(|block| format!("one copy of block {block} of the thin metadata is corrupt")),
        );
        Ok(report)
    }
}

impl ReplayIo for OfflinePool {
    fn read_log(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        self.read(&self.areas.log, offset, len as u64)
    }

    fn read_block(&self, data: u64) -> Result<Buf, IoError> {
        self.read(&self.areas.data, data.saturating_mul(self.chunk_bytes).min(1 << 60), self.chunk_bytes)
    }

    fn write_blocks(&self, _: &[(u64, &[u8])]) -> Result<(), IoError> {
        Err(IoErrorKind::ReadOnly.into())
    }
}

/// The walk over all mappings.
struct Walk<'a> {
    pool: &'a OfflinePool,
    inspection: &'a Inspection<'a>,
    report: &'a mut CheckReport,
    salvage: &'a mut dyn Salvage,
    /// One bit for each data chunk that has been read without an error.
    verified: BTreeMap<u64, u64>,
    /// The data chunks that stand for lost writes.
    lost: BTreeSet<u64>,
}

impl<'a> Walk<'a> {
    fn new(
        pool: &'a OfflinePool,
        inspection: &'a Inspection<'a>,
        report: &'a mut CheckReport,
        salvage: &'a mut dyn Salvage,
    ) -> Walk<'a> {
        Walk { pool, inspection, report, salvage, verified: BTreeMap::new(), lost: BTreeSet::new() }
    }

    fn run(mut self, objects: Option<BTreeMap<u32, Object>>) -> PoolResult {
        let mut corruptions = Vec::new();
        let used = self.inspection.space_maps(&mut corruptions);
        let mut roots = self.inspection.volumes(&mut corruptions);
        let had_lost_batch = roots.remove(&LOST_BATCH_DEVICE).is_some();
        if let Some(root) = roots.remove(&LOST_BLOCKS_DEVICE) {
            self.inspection.mappings(root, &mut HashSet::new(), |item| {
                match item {
                    MappingItem::Mapped(_, data) => _ = self.lost.insert(data),
                    MappingItem::Lost(_, corruption) => corruptions.push(corruption),
                }
                true
            });
        }

        let unnamed = |device: &u32| (*device, Object { name: format!("_device{device}"), size_bytes: None });
        let objects = objects.unwrap_or_else(|| roots.keys().map(unnamed).collect());

        let recovery =
            self.inspection.recovery(total_bytes(&self.pool.areas.log), self.pool).map_err(io_error)?;
        if !recovery.unreadable_blocks.is_empty() || recovery.has_lost_batch || had_lost_batch {
            self.report.problems.push(
                "the write log is damaged; unless the pool was stopped cleanly, its last writes may be lost"
                    .to_owned(),
            );
        }

        let mut intact = HashSet::new();
        let mut unaccounted = 0_u64;
        for (device, Object { name, size_bytes }) in &objects {
            let is_wanted = self.salvage.begin(name, *size_bytes)?;
            let Some(root) = roots.get(device) else {
                self.report.add_lost(name, 0..size_bytes.unwrap_or(0));
                continue;
            };

            let logged = self.recover_logged(&recovery, &used, (*device, name), is_wanted)?;
            let bytes =
                |chunk: u64| chunk.saturating_mul(self.pool.chunk_bytes).min(size_bytes.unwrap_or(1 << 60));
            let mut result = Ok(true);
            let mut none_skipped = HashSet::new();
            self.inspection.mappings(
                *root,
                if is_wanted { &mut none_skipped } else { &mut intact },
                |item| {
                    result = result.clone().and_then(|_| match item {
                        // A snapshot may still use this chunk, so its subtree does not count as verified.
                        MappingItem::Mapped(chunk, _) if logged.contains(&chunk) => Ok(false),
                        MappingItem::Mapped(chunk, data) => {
                            unaccounted += u64::from(used.is_free(data));
                            self.check_chunk(
                                name,
                                chunk.saturating_mul(self.pool.chunk_bytes).min(1 << 60),
                                data,
                                is_wanted,
                            )
                        }
                        MappingItem::Lost(chunks, corruption) => {
                            self.report.add_lost(name, bytes(chunks.start)..bytes(chunks.end));
                            corruptions.push(corruption);
                            Ok(false)
                        }
                    });
                    result == Ok(true)
                },
            );
            result?;
        }

        self.report.objects = objects.len() as u64;
        self.report.problems.extend(BTreeSet::from_iter(corruptions.iter().map(ToString::to_string)));
        if unaccounted > 0 {
            self.report
                .problems
                .push(format!("{unaccounted} chunks that hold data are marked as free; see thin_repair"));
        }
        Ok(())
    }

    /// Reads the chunks of a volume that only the write log has mapped, and returns their numbers.
    fn recover_logged(
        &mut self,
        recovery: &Recovery,
        used: &UsedBlocks,
        (device, name): (u32, &str),
        is_wanted: bool,
    ) -> PoolResult<BTreeSet<u64>> {
        let chunk_bytes = self.pool.chunk_bytes;
        let mut recovered = BTreeSet::new();

        for (_, chunk) in recovery.volume_blocks().into_iter().filter(|(owner, _)| *owner == device) {
            let offset = chunk.saturating_mul(chunk_bytes).min(1 << 60);
            let block = recovery.recover((device, chunk), chunk_bytes, |data| used.is_free(data), self.pool);

            match block.map_err(io_error)? {
                RecoveredBlock::Unchanged => {}
                RecoveredBlock::Lost(_) => {
                    self.report.add_lost(name, offset..offset + chunk_bytes);
                    recovered.insert(chunk);
                }
                RecoveredBlock::Intact(_, contents) | RecoveredBlock::Rebuilt(_, contents) => {
                    if is_wanted {
                        self.salvage.write(offset, &contents)?;
                    }

                    self.report.checked_bytes += chunk_bytes;
                    recovered.insert(chunk);
                }
            }
        }

        Ok(recovered)
    }

    /// Returns whether the chunk is intact.
    fn check_chunk(&mut self, name: &str, offset: u64, data: u64, is_wanted: bool) -> PoolResult<bool> {
        if self.lost.contains(&data) {
            self.report.add_lost(name, offset..offset + self.pool.chunk_bytes);
            return Ok(false);
        }

        let bit = 1 << (data % 64);
        if !is_wanted && self.verified.get(&(data / 64)).is_some_and(|bits| bits & bit != 0) {
            return Ok(true);
        }

        let mut is_intact = true;
        for (part, contents) in self.pool.read_chunk(data) {
            match contents {
                Some(contents) if is_wanted => self.salvage.write(offset + part.start, &contents)?,
                Some(_) => {}
                None => {
                    self.report.add_lost(name, offset + part.start..offset + part.end);
                    is_intact = false;
                }
            }
        }

        *self.verified.entry(data / 64).or_default() |= if is_intact { bit } else { 0 };
        self.report.checked_bytes += self.pool.chunk_bytes;
        self.salvage.progress(self.report.checked_bytes);
        Ok(is_intact)
    }
}
