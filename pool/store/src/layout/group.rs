//! Reads and writes a pool's volume group.
//!
//! The group also lists the volumes as thin LVs, so that `lvs` shows them and lvm2 can read them in an emergency. That list follows the
//! catalog with a delay, because each update rewrites the whole group.

use std::collections::HashMap;
use std::ops::Range;

use base::Entropy;
use block::Buf;
use checksums::Placement;
use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::assemble::AssembledGroups;
use clvm_formats::metadata::commit::{CommitPhase, CommitTarget, MetadataCommit, text_for};
use clvm_formats::metadata::scan::{DeviceScan, FoundPv};
use clvm_formats::metadata::text::LocalTime;
use clvm_formats::metadata::vg::{CreationInfo, Flags, Segment, SegmentKind, Thin};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_formats::volume::mapping::{self, AreaStart, MappedSegment, MappingTarget};
use pool_catalog::{BLOCK_SIZE_TAG, Catalog, ErrorKind, PoolResult};

use super::planning::{derive_group, plan_group, plan_growth, plan_pv};
use super::{
    AUTHOR, CATALOG_LV, CLUSTERED_TAG, DATA_LV, EXTENT_BYTES, METADATA_LV, NewPool, POOL_LV, erase, lvm_error,
};
use crate::disk::{BLOCK_BYTES, DiskIo, io_error, patch, read_range};
use crate::disk_set::disk_base;
use crate::journal::JOURNAL_BYTES;
use crate::label::{AreaRanges, Areas, JOURNAL, Label, Service};
use crate::labels::{Labels, append};
use crate::ranges::subtract;

fn scan(io: &dyn DiskIo, base: u64) -> PoolResult<Option<FoundPv>> {
    scan_recording(io, base, &mut Vec::new())
}

/// Scans the disk that starts at `base`, and appends the addresses that it reads to `blocks`.
pub(crate) fn scan_recording(
    io: &dyn DiskIo,
    base: u64,
    blocks: &mut Vec<Range<u64>>,
) -> PoolResult<Option<FoundPv>> {
    let mut scan = DeviceScan::default();

    while let Some(range) = scan.next_range() {
        if range.end > Placement::DISK_BYTES_MAX {
            return Ok(None);
        }

        let range = base + range.start..base + range.end;
        blocks.push(range.start / BLOCK_BYTES * BLOCK_BYTES..range.end.next_multiple_of(BLOCK_BYTES));
        scan.read(Some(&read_range(io, &range)?));
    }

    Ok(scan.finish().ok())
}

fn group_on(pv: Option<FoundPv>) -> Option<VolumeGroup> {
    AssembledGroups::of(&[pv]).groups.pop().map(|found| found.group)
}

/// Whether a group is from before the metadata borrowed space, which changes no physical volume's size.
fn has_less_metadata(group: &VolumeGroup, current: &VolumeGroup) -> bool {
    let extents = |group: &VolumeGroup| group.lv(METADATA_LV).map(LogicalVolume::extents);

    extents(group) < extents(current)
}

/// Whether lvm2 would find a volume group on a disk.
pub(crate) fn has_lvm_metadata(io: &dyn DiskIo) -> bool {
    scan(io, 0).ok().and_then(group_on).is_some()
}

/// Whether a label belongs to the disk's current contents. It outlives `wipefs`, `mkfs`, `pvcreate` and `vgcreate`.
fn is_current(io: &dyn DiskIo, base: u64, label: &Label) -> bool {
    let start = [0, BLOCK_BYTES].map(|offset| io.read(base + offset, BLOCK_BYTES as usize));
    let [Ok(first), Ok(second)] = &start else { return true };

    match scan(io, base) {
        Ok(Some(pv)) => {
            label.members.get(label.index) == Some(&pv.label.uuid.to_string())
                && group_on(Some(pv)).is_none_or(|group| group.is_pool_owned())
        }
        _ => first[SECTOR_BYTES as usize..].starts_with(b"LABELONE") || second[4..].starts_with(b" LVM2 x"),
    }
}

pub(super) fn has_pool_group(io: &dyn DiskIo) -> PoolResult<bool> {
    Ok(group_on(scan(io, 0)?).is_some_and(|group| group.is_pool_owned()))
}

/// Reads and checks the label of the disk that starts at `base`.
pub(super) fn current_label(io: &dyn DiskIo, base: u64) -> PoolResult<Option<Label>> {
    let claim = super::read_claim(io, base);
    let is_complete = |label: &Label| claim.as_ref().is_none_or(|uuid| *uuid == label.uuid);
    let label = Label::read(io, base)?.filter(|label| is_complete(label) && is_current(io, base, label));

    if let Some(label) = &label {
        label.check()?;
    }
    Ok(label)
}

/// Writes the label of an empty physical volume to the disk that starts at `base`. This keeps the disk's claim.
pub(crate) fn write_pv(io: &dyn DiskIo, base: u64, uuid: Uuid, bytes: u64) -> PoolResult {
    let pv = plan_pv(uuid, bytes)?;
    let write = |offset: u64, bytes: &[u8]| {
        let start = offset / BLOCK_BYTES * BLOCK_BYTES;
        let mut block =
            io.read(base + start, BLOCK_BYTES as usize).unwrap_or_else(|_| Buf::zeroed(BLOCK_BYTES as usize));
        block[(offset - start) as usize..][..bytes.len()].copy_from_slice(bytes);

        io.write(base + start, &block).and_then(|()| io.flush()).map_err(io_error)
    };

    for area in &pv.metadata {
        write(area.offset, &AreaHeader::default().encode(area))?;
    }

    write(pv.sector * SECTOR_BYTES, &pv.encode())
}

/// A pool's volume group.
pub(crate) struct Layout {
    group: VolumeGroup,
    pub labels: Option<Labels>,
    /// The LVM metadata on the disks is damaged, or older than the labels.
    pub needs_rewrite: bool,
    /// The catalog's transaction at which this process last stored the list of volumes.
    listed_sequence: Option<u64>,
}

impl Layout {
    pub(super) fn plan(
        pool: NewPool<'_>,
        member: Uuid,
        bytes: u64,
        now: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult<Layout> {
        Ok(Layout {
            group: plan_group(pool, member, bytes, now, entropy)?,
            labels: None,
            needs_rewrite: false,
            listed_sequence: None,
        })
    }

    pub fn of_labels(labels: Labels) -> PoolResult<Layout> {
        Ok(Layout {
            group: derive_group(&labels)?,
            labels: Some(labels),
            needs_rewrite: true,
            listed_sequence: None,
        })
    }

    /// This layout with more metadata, from at most `bytes_max` of the `free` chunks. It is `None` if they are of no use.
    pub fn with_more_metadata(&self, free: &Range<u64>, bytes_max: u64) -> PoolResult<Option<Layout>> {
        let labels = self.labels.as_ref().and_then(|labels| labels.with_more_metadata(free, bytes_max));

        labels.map(Layout::of_labels).transpose()
    }

    /// Reads the layout of the pool on `count` disks.
    pub fn find(io: &dyn DiskIo, count: usize) -> PoolResult<Option<Layout>> {
        let Some(first) = current_label(io, 0)? else {
            let group = group_on(scan(io, 0)?)
                .filter(|group| group.is_pool_owned() && group.pvs.len() == 1 && count == 1);
            return Ok(group.map(|group| Layout {
                group,
                labels: None,
                needs_rewrite: false,
                listed_sequence: None,
            }));
        };

        let mut labels = vec![first];
        for index in 1..count {
            let missing = || {
                ErrorKind::Storage
                    .error(format!("disk {index} of the pool has no readable label; see `plinth pool check`"))
            };
            labels.push(current_label(io, disk_base(index))?.ok_or_else(missing)?);
        }
        let derived = Layout::of_labels(Labels::assemble(labels)?)?;

        // A crash during a change of the labels or of the group leaves an earlier group on some disks.
        let stored = Vec::from_iter((0..count).map(|index| group_on(scan(io, disk_base(index)).ok()?)));
        let sizes = |group: &VolumeGroup| Vec::from_iter(group.pvs.iter().map(|pv| (pv.uuid, pv.pe_count)));
        let is_usable = |group: &VolumeGroup| {
            sizes(group) == sizes(&derived.group)
                && !has_less_metadata(group, &derived.group)
                && stored.iter().all(|other| other.as_ref().is_some_and(|other| other.seqno == group.seqno))
        };

        Ok(Some(match stored[0].clone().filter(is_usable) {
            Some(group) => {
                Layout { group, labels: derived.labels, needs_rewrite: false, listed_sequence: None }
            }
            None => derived,
        }))
    }

    /// Describes a layout of format 1, with extents for the checksums, the metadata's copy and the write log.
    pub fn new_label(
        &self,
        checksums: Placement,
        metadata_copy: Vec<Range<u64>>,
        log: Vec<Range<u64>>,
    ) -> PoolResult<Label> {
        if self.journal_offset()? != JOURNAL.start {
            return Err(lvm_error(format!("{CATALOG_LV} was moved")));
        }

        let ranges = self.areas()?;
        let mut areas = Areas::default();
        append(&mut areas.metadata, 0, ranges.metadata);
        append(&mut areas.metadata_copy, 0, metadata_copy);
        append(&mut areas.data, 0, ranges.data);
        append(&mut areas.log, 0, log);

        Ok(Label {
            paired_generation: 0,
            features: Label::all_features(),
            name: self.name().to_owned(),
            uuid: self.uuid(),
            members: vec![self.group.pvs[0].uuid.to_string()],
            index: 0,
            generation: 0,
            is_clustered: self.is_clustered(),
            service: Service::default(),
            checksums,
            bytes: self.disk_bytes()[0],
            encryption: None,
            removals: 0,
            data_bytes: 0,
            block_bytes: self.block_bytes()?,
            chunk_sectors: self.chunk_sectors()?,
            areas,
        })
    }

    /// Writes the group of a new pool.
    pub(super) fn write_new(&mut self, io: &dyn DiskIo, now: u64) -> PoolResult {
        write_pv(io, 0, self.group.pvs[0].uuid, self.disk_bytes()[0])?;
        self.needs_rewrite = false;

        self.commit(io, self.group.clone(), None, now)
    }

    pub(super) fn is_clustered(&self) -> bool {
        self.group.tags.iter().any(|tag| tag == CLUSTERED_TAG)
    }

    pub(super) fn set_clustered(&mut self, io: &dyn DiskIo, is_clustered: bool, now: u64) -> PoolResult {
        if let Some(labels) = &mut self.labels {
            labels.settle(io)?;
            labels.update(|label| label.is_clustered = is_clustered);
            labels.outdate_copies(io)?;
        }

        let mut next = self.group.clone();
        next.tags.retain(|tag| tag != CLUSTERED_TAG);
        if is_clustered {
            next.tags.push(CLUSTERED_TAG.to_owned());
        }

        self.commit(io, next, None, now)
    }

    /// The end of the last area on each disk.
    pub fn disk_bytes(&self) -> Vec<u64> {
        let ends = self.group.pvs.iter().map(|pv| {
            pv.pe_start.saturating_mul(SECTOR_BYTES).saturating_add(u64::from(pv.pe_count) * EXTENT_BYTES)
        });
        ends.collect()
    }

    pub fn name(&self) -> &str {
        &self.group.name
    }

    pub fn uuid(&self) -> String {
        self.group.uuid.to_string()
    }

    pub fn block_bytes(&self) -> PoolResult<u32> {
        let size = self.group.tags.iter().find_map(|tag| tag.strip_prefix(BLOCK_SIZE_TAG)?.parse().ok());
        size.ok_or_else(|| lvm_error(format!("the tag {BLOCK_SIZE_TAG} is missing")))
    }

    fn ranges(&self, lv: &str) -> PoolResult<Vec<Range<u64>>> {
        let range = |segment: MappedSegment| match segment.target {
            MappingTarget::Linear(AreaStart::Pv { uuid, sector }) => {
                let base =
                    disk_base(self.group.pvs.iter().position(|member| member.uuid == uuid).unwrap_or(0));
                let address = |sector: u64| sector.saturating_mul(SECTOR_BYTES).saturating_add(base);
                Ok(address(sector)..address(sector.saturating_add(segment.sectors)))
            }
            _ => Err(lvm_error(format!("{lv} is not linear"))),
        };

        // The data has error segments where the metadata has borrowed its extents, and where a disk was removed.
        let is_borrowed = |segment: &MappedSegment| {
            lv == DATA_LV && self.labels.is_some() && matches!(segment.target, MappingTarget::Error)
        };
        let table = mapping::volume(&self.group, lv).map_err(lvm_error)?.table;

        table.into_iter().filter(|segment| !is_borrowed(segment)).map(range).collect()
    }

    pub fn journal_offset(&self) -> PoolResult<u64> {
        match &self.ranges(CATALOG_LV)?[..] {
            [range] if range.end - range.start == JOURNAL_BYTES => Ok(range.start),
            _ => Err(lvm_error(format!("{CATALOG_LV} was resized"))),
        }
    }

    pub fn areas(&self) -> PoolResult<AreaRanges> {
        let stored =
            Areas { metadata: self.ranges(METADATA_LV)?, data: self.ranges(DATA_LV)?, ..Areas::default() };
        let Some(labeled) = self.labels.as_ref().map(Labels::ranges) else { return Ok(stored) };

        let merged = |ranges: &[Range<u64>]| crate::ranges::merged(ranges.iter().cloned());
        let matches_labels = merged(&labeled.metadata) == merged(&stored.metadata)
            && subtract(labeled.data.clone(), labeled.gaps().chain(labeled.metadata.clone()))
                == merged(&stored.data);
        if !matches_labels {
            return Err(lvm_error(format!("another program has changed {POOL_LV}")));
        }

        Ok(labeled)
    }

    pub fn chunk_sectors(&self) -> PoolResult<u32> {
        match self.group.lv(POOL_LV).and_then(|lv| lv.kind()) {
            // Another transaction ID means that lvm2 has created or deleted devices behind the catalog's back.
            Some(SegmentKind::ThinPool(pool)) if pool.transaction_id == 0 => Ok(pool.chunk_size),
            _ => Err(lvm_error(format!("another program has changed {POOL_LV}"))),
        }
    }

    /// `sequence` is the catalog's transaction, if `next` lists its volumes. packaging/rescue/read-pool reads it from the description.
    fn commit(
        &mut self,
        io: &dyn DiskIo,
        mut next: VolumeGroup,
        sequence: Option<u64>,
        now: u64,
    ) -> PoolResult {
        let bases = Vec::from_iter((0..next.pvs.len()).map(disk_base));
        if self.needs_rewrite {
            for ((base, pv), bytes) in bases.iter().zip(&self.group.pvs).zip(self.disk_bytes()) {
                erase(io, base + 2 * BLOCK_BYTES..base + JOURNAL.start)?;
                write_pv(io, *base, pv.uuid, bytes)?;
            }
        }

        // After a failure, the next commit starts from nothing.
        self.needs_rewrite = self.labels.is_some();

        next.seqno = self.group.seqno.saturating_add(1);
        next.sort_lvs_visible_first();
        next.check().map_err(lvm_error)?;

        let scans = bases.iter().map(|base| scan(io, *base)).collect::<PoolResult<Vec<_>>>()?;
        if scans.iter().any(Option::is_none) {
            return Err(lvm_error("a label is missing"));
        }

        let targets: Vec<CommitTarget> = clvm_formats::metadata::assemble::targets(&next, &scans);
        let description =
            sequence.map(|sequence| format!("Catalog at transaction {sequence}.")).unwrap_or_default();
        let author = CreationInfo { by: AUTHOR.into(), description, ..CreationInfo::default() }
            .at(now, LocalTime::default());
        let mut commit =
            MetadataCommit::new(&text_for(&next, &author, &targets), targets).map_err(lvm_error)?;

        while commit.phase() != CommitPhase::Done {
            for write in commit.next_step() {
                patch(io, bases[write.device] + write.offset, &write.bytes)?;
            }
            io.flush().map_err(io_error)?;
        }

        self.group = next;
        self.needs_rewrite = false;
        self.listed_sequence = sequence;
        Ok(())
    }

    /// Extends a pool of format 1 over the first `bytes` of its disk. Returns whether it has grown.
    pub fn grow_unlabeled(
        &mut self,
        io: &dyn DiskIo,
        bytes: u64,
        now: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult<bool> {
        if bytes < self.disk_bytes()[0] + u64::from(self.group.extent_size) * SECTOR_BYTES {
            return Ok(false);
        }

        let next = plan_growth(&self.group, bytes, now, entropy)?;
        let found = scan(io, 0)?.ok_or_else(|| lvm_error("the label is missing"))?;
        let label = found.label.resized(bytes).map_err(lvm_error)?;
        patch(io, label.sector * SECTOR_BYTES, &label.encode())?;

        self.commit(io, next, None, now)?;
        Ok(true)
    }

    /// Makes the group's thin LVs match the catalog's volumes. With `is_final`, also stores the catalog's transaction if they do already.
    pub fn list_volumes(
        &mut self,
        io: &dyn DiskIo,
        (catalog, sequence): (&Catalog, u64),
        is_final: bool,
        now: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult {
        let uuids: HashMap<&str, Uuid> =
            self.group.lvs.iter().map(|lv| (lv.name.as_str(), lv.uuid)).collect();
        let mut next = self.group.clone();
        next.lvs.retain(|lv| lv.name.starts_with('_'));

        for (name, volume) in catalog.volumes.iter().filter(|(name, _)| !catalog.is_incomplete(name)) {
            let uuid = uuids.get(name.as_str()).copied().unwrap_or_else(|| Uuid::random(entropy));
            let pool = POOL_LV.to_owned();
            let device_id = volume.device;
            let thin =
                Thin { pool, transaction_id: 0, device_id, external_origin: None, origin: None, merge: None };

            next.lvs.push(LogicalVolume {
                flags: Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE),
                created: Some((volume.created, AUTHOR.to_owned())),
                segments: vec![Segment::new(
                    0,
                    (volume.size_bytes / EXTENT_BYTES) as u32,
                    SegmentKind::Thin(thin),
                )],
                ..LogicalVolume::new(name.clone(), uuid)
            });
        }

        next.sort_lvs_visible_first();
        let is_up_to_date = next == self.group
            && !self.needs_rewrite
            && (!is_final || self.listed_sequence == Some(sequence));
        if is_up_to_date { Ok(()) } else { self.commit(io, next, Some(sequence), now) }
    }
}
