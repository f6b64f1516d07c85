//! Verifies a pool that is not open, and reads what is intact of its volumes. Nothing is written.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::rc::Rc;

use block::{Buf, IoError, IoErrorKind};
use clvm_core::thin::{
    DataIo, Inspection, LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, MappingItem, Piece, RecoveredBlock, Recovery,
    ReplayIo, Subblocks, UsedBlocks,
};
use clvm_formats::metadata::SECTOR_BYTES;
use pool_catalog::api::Damage;
use pool_catalog::{ErrorKind, PoolResult};
use pool_crypto::{DataKey, KeySlots};
use serde::Serialize;

use crate::copies::is_bad;
use crate::disk::{BLOCK_BYTES, DiskIo, io_error};
use crate::disk_set::split;
use crate::encryption::{Area, Cipher};
use crate::journal::Journal;
use crate::label::{AreaRanges, JOURNAL, Label};
use crate::labels::{find_stale, join_areas};
use crate::layout::{self, Layout};
use crate::log_access::read_area;
use crate::ranges::total_bytes;
use crate::storage::partial_chunks::PARTIAL_CHUNKS_LOST;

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
    format: u32,
    cipher: Cipher,
    /// What is wrong with the labels.
    report: CheckReport,
}

impl OfflinePool {
    /// Recognizes disks in any order. All but the first disk may be missing. `unlock` is called if the pool is encrypted.
    pub fn open(
        found: Vec<Rc<dyn DiskIo>>,
        unlock: &dyn Fn(&KeySlots) -> PoolResult<DataKey>,
    ) -> PoolResult<OfflinePool> {
        let refuse = |reason: &str| ErrorKind::Refused.error(reason);
        let found_labels =
            found.iter().map(|disk| layout::read_label(&**disk)).collect::<PoolResult<Vec<_>>>()?;
        let order = layout::member_order(&found_labels);

        let mut disks = BTreeMap::new();
        let mut labels = Vec::new();
        for (position, (disk, mut label)) in found.into_iter().zip(found_labels).enumerate() {
            // A label may be from before the last removal.
            if let Some((order, label)) = order.as_ref().zip(label.as_mut()) {
                let Some(index) = order.iter().position(|member| *member == Some(position)) else {
                    return Err(refuse(
                        "one of these disks was removed from the pool, or belongs to another one",
                    ));
                };
                label.index = index;
            }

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
                format: 1,
                cipher: Cipher::default(),
                disks,
                report: CheckReport::default(),
            });
        };
        let is_foreign =
            |label: &Label| label.uuid != first.uuid || first.members.get(label.index) != label.member();
        if order.is_none() && labels.iter().any(is_foreign) {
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
            format: first.format(),
            cipher: Cipher::new(first.encryption.as_ref().map(unlock).transpose()?),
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

    fn read_data_area(&self, range: &Range<u64>) -> Result<Buf, IoError> {
        let stored = self.read(&self.areas.data, range.start, range.end - range.start)?;

        Ok(self.cipher.decrypt(Area::Data, range.start, stored))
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

    /// The catalog's volumes and snapshots by device, including those in the trash, unless it is lost.
    fn objects(&self, report: &mut CheckReport) -> Option<BTreeMap<u32, Object>> {
        let stored = Journal::read(&*self.disks[&0], self.journal_offset, self.cipher.clone())
            .map_err(|error| report.problems.push(error.message))
            .ok()?;
        if !stored.corrupt_copies.is_empty() {
            report.repairable.push("one copy of the catalog is corrupt".to_owned());
        }

        let incomplete = stored.catalog.volumes.keys().filter(|name| stored.catalog.is_incomplete(name));
        report.problems.extend(incomplete.map(|name| {
            format!(
                "volume {name} is being imported or moved, so a part of its data is still only at its source"
            )
        }));

        let object = |name: String, size_bytes| Object { name, size_bytes: Some(size_bytes) };
        let volumes = stored
            .catalog
            .volumes
            .into_iter()
            .map(|(name, volume)| (volume.device, object(name, volume.size_bytes)));
        let snapshots = stored.catalog.snapshots.into_iter().map(|((volume, name), snapshot)| {
            (snapshot.device, object(format!("{volume}@{name}"), snapshot.size_bytes))
        });

        let trash = stored.catalog.trash.iter().flat_map(|(id, item)| item.objects(*id));
        let trash = trash.map(|(device, name, size_bytes)| (device, object(name, size_bytes)));

        Some(volumes.chain(snapshots).chain(trash).collect())
    }

    /// Reads bytes of a data chunk. Each part is an offset in the chunk, with its data unless that is lost.
    fn read_piece(&self, data: u64, bytes: Range<u64>) -> Vec<(Range<u64>, Option<Buf>)> {
        let position = data.saturating_mul(self.chunk_bytes).min(1 << 60);
        let read = |bytes: &Range<u64>| self.read_data_area(&(position + bytes.start..position + bytes.end));
        if let Ok(whole) = read(&bytes) {
            return vec![(bytes, Some(whole))];
        }

        let blocks = bytes.step_by(BLOCK_BYTES as usize).map(|offset| offset..offset + BLOCK_BYTES);
        blocks.map(|block| (block.clone(), read(&block).ok())).collect()
    }

    fn repair_hint(&self) -> &'static str {
        if self.format > 2 {
            "; save the volumes with --salvage, and restore what it lacks from a backup"
        } else {
            "; see thin_repair"
        }
    }

    /// Reads all metadata and all data that a volume or snapshot uses.
    pub fn check(&self, salvage: &mut dyn Salvage) -> PoolResult<CheckReport> {
        let mut report = self.report.clone();
        let objects = self.objects(&mut report);
        let degraded = RefCell::default();
        let read = |block| self.read_metadata(block, &degraded);

        match Inspection::open(&read) {
            Ok(Some(inspection)) if self.format > 2 && !inspection.has_partial_blocks() => {
                report.problems.push(PARTIAL_CHUNKS_LOST.to_owned());
            }
            Ok(Some(inspection)) => Walk::new(self, &inspection, &mut report, salvage).run(objects)?,
            Ok(None) if objects.is_some_and(|objects| objects.is_empty()) => {}
            Ok(None) => {
                report.problems.push(format!("the thin pool's superblock was erased{}", self.repair_hint()));
            }
            Err(error) => report
                .problems
                .push(format!("the thin pool's superblock is unusable: {error}{}", self.repair_hint())),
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
            .map(|stored| self.cipher.decrypt(Area::Log, offset, stored))
    }
}

impl DataIo for OfflinePool {
    fn read_data(&self, ranges: &[Range<u64>]) -> Vec<Result<Buf, IoError>> {
        ranges.iter().map(|range| self.read_data_area(range)).collect()
    }

    fn write_data(&self, _: &[(u64, &[u8])]) -> Result<(), IoError> {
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

            let logged = self.recover_logged(&recovery, &used, (*device, *root, name), is_wanted)?;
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
                            let offset = chunk.saturating_mul(self.pool.chunk_bytes).min(1 << 60);
                            self.check_chunk((name, offset), data, Subblocks::default(), is_wanted)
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
            self.report.problems.push(format!(
                "{unaccounted} chunks that hold data are marked as free{}",
                self.pool.repair_hint()
            ));
        }
        Ok(())
    }

    /// Reads the chunks of a volume that only the write log has mapped, and returns their numbers.
    fn recover_logged(
        &mut self,
        recovery: &Recovery,
        used: &UsedBlocks,
        (device, root, name): (u32, u64, &str),
        is_wanted: bool,
    ) -> PoolResult<BTreeSet<u64>> {
        let chunk_bytes = self.pool.chunk_bytes;
        let mut recovered = BTreeSet::new();

        for (_, chunk) in recovery.volume_blocks().into_iter().filter(|(owner, _)| *owner == device) {
            let offset = chunk.saturating_mul(chunk_bytes).min(1 << 60);

            // The walk over the mappings reports corrupt metadata.
            let Ok(committed) = self.inspection.partial_block(root, chunk) else { continue };
            let block = recovery.recover(
                (device, chunk),
                chunk_bytes,
                |data| used.is_free(data),
                committed,
                self.pool,
            );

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
                RecoveredBlock::Partial { data, added, patches } => {
                    if let Some(rest) = if used.is_free(data) { added.base } else { Some(data) } {
                        self.check_chunk((name, offset), rest, added.valid, is_wanted)?;
                    }

                    let mut in_place = added.valid;
                    for (at, patch) in patches {
                        in_place = in_place - Subblocks::touching(at..at + BLOCK_BYTES);
                        if is_wanted {
                            self.salvage.write(offset + at, &patch)?;
                        }
                    }

                    self.check_blocks((name, offset), data, in_place, is_wanted)?;
                    recovered.insert(chunk);
                }
            }
        }

        Ok(recovered)
    }

    /// Reads the chunk at an offset of a volume, except for some blocks. Returns whether it has read all of it without an error.
    fn check_chunk(
        &mut self,
        place: (&str, u64),
        data: u64,
        except: Subblocks,
        is_wanted: bool,
    ) -> PoolResult<bool> {
        let (name, offset) = place;
        let bit = 1 << (data % 64);
        if !is_wanted && self.verified.get(&(data / 64)).is_some_and(|bits| bits & bit != 0) {
            return Ok(true);
        }

        // The check of the space maps reports a corrupt tree of partial chunks.
        let pieces = self.inspection.pieces(data).ok().filter(|_| !self.lost.contains(&data));
        let Some(pieces) = pieces else {
            self.report.add_lost(name, offset..offset + self.pool.chunk_bytes);
            return Ok(false);
        };

        let mut is_intact = except.is_empty();
        for Piece { bytes, data } in pieces {
            if let Some(data) = data {
                is_intact &=
                    self.check_blocks(place, data, Subblocks::touching(bytes) - except, is_wanted)?;
            }
        }

        *self.verified.entry(data / 64).or_default() |= if is_intact { bit } else { 0 };
        self.salvage.progress(self.report.checked_bytes);
        Ok(is_intact)
    }

    /// Returns whether these blocks of a data chunk are intact.
    fn check_blocks(
        &mut self,
        (name, offset): (&str, u64),
        data: u64,
        blocks: Subblocks,
        is_wanted: bool,
    ) -> PoolResult<bool> {
        let mut is_intact = true;

        for (part, contents) in blocks.runs().flat_map(|run| self.pool.read_piece(data, run)) {
            match contents {
                Some(contents) if is_wanted => self.salvage.write(offset + part.start, &contents)?,
                Some(_) => {}
                None => {
                    self.report.add_lost(name, offset + part.start..offset + part.end);
                    is_intact = false;
                }
            }
        }

        self.report.checked_bytes += blocks.bytes();
        Ok(is_intact)
    }
}
