//! The LVM2 volume group that divides a pool's disk.
//!
//! The group also lists the volumes as thin LVs, so that `lvs` shows them and lvm2 can read them in an emergency. That list follows the
//! catalog with a delay, because each update rewrites the whole group.

use std::collections::HashMap;
use std::fmt::Display;
use std::ops::Range;

use base::Entropy;
use clvm_metadata::area::AreaHeader;
use clvm_metadata::assemble::AssembledGroups;
use clvm_metadata::commit::{CommitPhase, CommitTarget, MetadataCommit, text_for};
use clvm_metadata::label::{Label, PvLayout};
use clvm_metadata::scan::{DeviceScan, FoundPv};
use clvm_metadata::text::LocalTime;
use clvm_metadata::vg::{CreationInfo, Discards, Flags, Segment, SegmentKind, Thin};
use clvm_metadata::{LogicalVolume, SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_volume::create::{CreateLv, create};
use clvm_volume::group::{CreateGroup, NewPv, create_group, resize_pv};
use clvm_volume::mapping::{self, AreaStart, MappedSegment, MappingTarget};
use clvm_volume::pv_selection::PvSelection;
use clvm_volume::resize::{ExtendLv, extend};
use clvm_volume::thin::{CreatePool, PoolLayout, create_pool_with};
use clvm_volume::{ChangeContext, ChangeResult, SizeSpec};
use pool_catalog::{Catalog, ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES};

use crate::disk::{BLOCK_BYTES, DiskIo, io_error, patch, read_range};
use crate::journal::{JOURNAL_BYTES, Journal};

/// The minimum size of a pool's disk.
pub const DISK_BYTES_MIN: u64 = 64 << 20;
/// A disk counts as empty if this many bytes at its start are zero.
pub const EMPTY_CHECK_BYTES: u64 = 1 << 20;
/// The names of internal LVs start with an underscore, which a volume's name cannot.
const CATALOG_LV: &str = "_catalog";
const POOL_LV: &str = "_pool";
const METADATA_LV: &str = "_pool_tmeta";
const DATA_LV: &str = "_pool_tdata";
const EXTENT_BYTES: u64 = SIZE_STEP_BYTES;
/// Holds two texts with the maximum number of volumes.
const LVM_METADATA_BYTES: u64 = (4 << 20) - BLOCK_BYTES;
/// The thin metadata's size limits, in extents. The upper one is the kernel's.
const METADATA_EXTENTS: (u64, u64) = (4, 16_192);
/// A new pool has at most this many chunks, so that the largest metadata leaves space for snapshots.
const CHUNKS_MAX: u64 = 1 << 27;
/// Starts the first sector until a pool is completely formatted.
const CLAIM_PREFIX: &str = "PLINTH POOL CLAIM 1 ";
/// In the first sector of a single-machine pool, this precedes the stamp of its checksum file.
const STAMP_PREFIX: &[u8] = b"PLINTH CHECKSUMS 1 ";
const CLUSTERED_TAG: &str = "plinth.clustered";
const BLOCK_SIZE_TAG: &str = "plinth.block_size=";
const AUTHOR: &str = "plinth";

/// What a disk holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskContents {
    /// It starts with zeroes.
    Empty,
    /// It is claimed for the pool with this UUID, which is not completely formatted.
    Claimed(String),
    /// A pool.
    Pool {
        /// Its name.
        name: String,
        /// The UUID of its volume group.
        uuid: String,
        /// See [`NewPool::is_clustered`].
        is_clustered: bool,
    },
    /// Anything else.
    Other,
}

fn lvm_error(cause: impl Display) -> PoolError {
    ErrorKind::Storage.error(format!("the pool's LVM metadata is unusable: {cause}"))
}

/// Examines a disk.
pub fn probe(io: &dyn DiskIo) -> PoolResult<DiskContents> {
    let start = read_range(io, &(0..EMPTY_CHECK_BYTES))?;
    if let Some(rest) = start[..SECTOR_BYTES as usize].strip_prefix(CLAIM_PREFIX.as_bytes()) {
        return Ok(DiskContents::Claimed(String::from_utf8_lossy(rest).trim_end_matches('\0').to_owned()));
    }
    Ok(match Layout::find(io)? {
        Some(layout) => DiskContents::Pool {
            name: layout.name().to_owned(),
            uuid: layout.uuid(),
            is_clustered: layout.group.tags.iter().any(|tag| tag == CLUSTERED_TAG),
        },
        None if base::bytes::is_zero(&start) => DiskContents::Empty,
        None => DiskContents::Other,
    })
}

/// Sets [`NewPool::is_clustered`] on an existing pool.
pub fn mark_clustered(io: &dyn DiskIo, now: u64) -> PoolResult {
    let mut layout = Layout::find(io)?.ok_or_else(|| lvm_error("it is missing"))?;
    let mut next = layout.group.clone();
    next.tags.push(CLUSTERED_TAG.to_owned());
    layout.commit(io, next, now)
}

/// Identifies the checksum file that has seen every write to a single-machine pool. It is 0 if there is none.
pub fn checksum_stamp(io: &dyn DiskIo) -> PoolResult<u64> {
    let sector = read_range(io, &(0..SECTOR_BYTES))?;
    Ok(sector
        .strip_prefix(STAMP_PREFIX)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |stamp| u64::from_le_bytes(*stamp)))
}

/// Changes the [`checksum_stamp`] durably.
pub fn set_checksum_stamp(io: &dyn DiskIo, stamp: u64) -> PoolResult {
    patch(io, 0, &[STAMP_PREFIX, &stamp.to_le_bytes()].concat()).and_then(|()| io.flush().map_err(io_error))
}

/// Zeroes a range durably.
pub fn erase(io: &dyn DiskIo, range: Range<u64>) -> PoolResult {
    let zeroes = vec![0; EMPTY_CHECK_BYTES as usize];
    for offset in range.clone().step_by(zeroes.len()) {
        io.write(offset, &zeroes[..(range.end - offset).min(EMPTY_CHECK_BYTES) as usize])
            .map_err(io_error)?;
    }
    io.flush().map_err(io_error)
}

/// Destroys a disk's contents, and claims it for a new pool. Returns that pool's UUID.
pub fn claim(io: &dyn DiskIo, entropy: &mut dyn Entropy) -> PoolResult<String> {
    let uuid = Uuid::random(entropy).to_string();
    let mut block = format!("{CLAIM_PREFIX}{uuid}").into_bytes();
    block.resize(BLOCK_BYTES as usize, 0);
    io.write(0, &block).and_then(|()| io.flush()).map_err(io_error)?;
    Ok(uuid)
}

fn metadata_extents(disk_bytes: u64) -> u32 {
    (disk_bytes / 128 / EXTENT_BYTES).clamp(METADATA_EXTENTS.0, METADATA_EXTENTS.1) as u32
}

fn free_extents(group: &VolumeGroup) -> u32 {
    let used: u32 = [CATALOG_LV, METADATA_LV, DATA_LV]
        .iter()
        .filter_map(|name| group.lv(name))
        .map(LogicalVolume::extents)
        .sum();
    group.pvs.first().map_or(0, |pv| pv.pe_count.saturating_sub(used))
}

fn plan_group(name: &str, label: &Label, context: &mut ChangeContext<'_>) -> ChangeResult {
    let request = CreateGroup { extent_size: (EXTENT_BYTES / SECTOR_BYTES) as u32, ..CreateGroup::new(name) };
    let group = create_group(&request, &[NewPv::of(label, name)], context)?;
    let journal = CreateLv::linear(&group, SizeSpec::Sectors(JOURNAL_BYTES / SECTOR_BYTES));
    let group = create(&group, &CreateLv { name: Some(CATALOG_LV), ..journal }, context)?;
    let metadata = metadata_extents(label.device_bytes);
    let chunk_bytes = (label.device_bytes / CHUNKS_MAX).next_power_of_two().clamp(64 << 10, EXTENT_BYTES);
    let pool = CreatePool {
        name: Some(POOL_LV),
        size: SizeSpec::Extents(free_extents(&group).saturating_sub(metadata)),
        metadata_size: Some(SizeSpec::Extents(metadata)),
        chunk_size: (chunk_bytes / SECTOR_BYTES) as u32,
        discards: Discards::Passdown,
        zero_new_blocks: true,
        choice: PvSelection::all(&group),
    };
    create_pool_with(&group, &pool, PoolLayout { stripes: 1, stripe_size: 0, has_spare: false }, context)
}

/// The permanent properties of a pool.
#[derive(Clone, Copy, Debug)]
pub struct NewPool<'a> {
    /// Its name.
    pub name: &'a str,
    /// The UUID from [`claim`].
    pub uuid: &'a str,
    /// The logical block size of its volumes, which must not change if the pool is copied to another disk.
    pub block_bytes: u32,
    /// The pool is on a replica or a shared disk, so one host alone must not serve it.
    pub is_clustered: bool,
}

/// Creates an empty pool in the first `bytes` of a claimed disk. If it is interrupted, the claim remains.
pub fn format(
    io: &dyn DiskIo,
    pool: NewPool<'_>,
    bytes: u64,
    now: u64,
    entropy: &mut dyn Entropy,
) -> PoolResult {
    let NewPool { name, uuid, block_bytes, is_clustered } = pool;
    let pv_layout = PvLayout { metadata_bytes: LVM_METADATA_BYTES, ..PvLayout::default() };
    let label = Label::plan(Uuid::random(entropy), bytes, &pv_layout).map_err(lvm_error)?.used(true);
    let mut group =
        plan_group(name, &label, &mut ChangeContext::new(entropy, now, AUTHOR)).map_err(lvm_error)?;
    (group.uuid, group.system_id) =
        (uuid.parse().map_err(lvm_error)?, Some(VolumeGroup::POOL_SYSTEM_ID.to_owned()));
    group.tags.push(format!("{BLOCK_SIZE_TAG}{block_bytes}"));
    group.tags.extend(is_clustered.then(|| CLUSTERED_TAG.to_owned()));
    erase(io, BLOCK_BYTES..EMPTY_CHECK_BYTES)?;
    label.metadata.iter().try_for_each(|area| patch(io, area.offset, &AreaHeader::default().encode(area)))?;
    patch(io, label.sector * SECTOR_BYTES, &label.encode())?;
    let mut layout = Layout { group: group.clone() };
    layout.commit(io, group, now)?;
    Journal::format(io, layout.journal_offset()?)?;
    let [metadata, _] = layout.thin_ranges()?;
    metadata.iter().try_for_each(|range| erase(io, range.start..range.start + BLOCK_BYTES))?;
    patch(io, 0, &[0; SECTOR_BYTES as usize])?;
    io.flush().map_err(io_error)
}

fn scan(io: &dyn DiskIo) -> PoolResult<Option<FoundPv>> {
    let mut scan = DeviceScan::default();
    while let Some(range) = scan.next_range() {
        scan.read(Some(&read_range(io, &range)?));
    }
    Ok(scan.finish().ok())
}

/// A pool's volume group.
pub(crate) struct Layout {
    group: VolumeGroup,
}

impl Layout {
    pub fn find(io: &dyn DiskIo) -> PoolResult<Option<Layout>> {
        let mut groups = AssembledGroups::of(&[scan(io)?]).groups.into_iter().map(|found| found.group);
        Ok(groups.find(|group| group.is_pool_owned() && group.pvs.len() == 1).map(|group| Layout { group }))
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
            MappingTarget::Linear(AreaStart::Pv { sector, .. }) => Ok(sector.saturating_mul(SECTOR_BYTES)
                ..sector.saturating_add(segment.sectors).saturating_mul(SECTOR_BYTES)),
            _ => Err(lvm_error(format!("{lv} is not linear"))),
        };
        mapping::volume(&self.group, lv).map_err(lvm_error)?.table.into_iter().map(range).collect()
    }

    pub fn journal_offset(&self) -> PoolResult<u64> {
        match &self.ranges(CATALOG_LV)?[..] {
            [range] if range.end - range.start == JOURNAL_BYTES => Ok(range.start),
            _ => Err(lvm_error(format!("{CATALOG_LV} was resized"))),
        }
    }

    /// Where the thin pool's metadata and data are on the disk.
    pub fn thin_ranges(&self) -> PoolResult<[Vec<Range<u64>>; 2]> {
        Ok([self.ranges(METADATA_LV)?, self.ranges(DATA_LV)?])
    }

    pub fn chunk_sectors(&self) -> PoolResult<u32> {
        match self.group.lv(POOL_LV).and_then(|lv| lv.segments.first()).map(|segment| &segment.kind) {
            // Another transaction ID means that lvm2 has created or deleted devices behind the catalog's back.
            Some(SegmentKind::ThinPool(pool)) if pool.transaction_id == 0 => Ok(pool.chunk_size),
            _ => Err(lvm_error(format!("another program has changed {POOL_LV}"))),
        }
    }

    fn commit(&mut self, io: &dyn DiskIo, mut next: VolumeGroup, now: u64) -> PoolResult {
        next.seqno = self.group.seqno.saturating_add(1);
        next.sort_lvs_visible_first();
        next.check().map_err(lvm_error)?;
        let targets: Vec<CommitTarget> = clvm_metadata::assemble::targets(&next, &[scan(io)?]);
        let author =
            CreationInfo { by: AUTHOR.into(), ..CreationInfo::default() }.at(now, LocalTime::default());
        let mut commit =
            MetadataCommit::new(&text_for(&next, &author, &targets), targets).map_err(lvm_error)?;
        while commit.phase() != CommitPhase::Done {
            commit.next_step().iter().try_for_each(|write| patch(io, write.offset, &write.bytes))?;
            io.flush().map_err(io_error)?;
        }
        self.group = next;
        Ok(())
    }

    /// Extends the thin pool over the first `bytes` of the disk. Returns whether it has grown.
    pub fn grow(
        &mut self,
        io: &dyn DiskIo,
        bytes: u64,
        now: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult<bool> {
        let (pv, sectors) = (&self.group.pvs[0], bytes / SECTOR_BYTES);
        if sectors < pv.pe_start + (u64::from(pv.pe_count) + 1) * u64::from(self.group.extent_size) {
            return Ok(false);
        }
        let mut next = resize_pv(&self.group, &pv.device, sectors, sectors).map_err(lvm_error)?;
        let metadata =
            metadata_extents(bytes).saturating_sub(next.lv(METADATA_LV).map_or(0, LogicalVolume::extents));
        for (name, extents) in
            [(METADATA_LV, metadata), (POOL_LV, free_extents(&next).saturating_sub(metadata))]
        {
            if extents > 0 {
                let (size, choice) = (SizeSpec::Extents(extents), PvSelection::all(&next));
                let request =
                    ExtendLv { name, size, is_added: true, stripes: None, choice, allocation: None };
                next = extend(&next, &request, &mut ChangeContext::new(entropy, now, AUTHOR))
                    .map_err(lvm_error)?;
            }
        }
        let label = scan(io)?
            .ok_or_else(|| lvm_error("the label is missing"))?
            .label
            .resized(bytes)
            .map_err(lvm_error)?;
        patch(io, label.sector * SECTOR_BYTES, &label.encode())?;
        self.commit(io, next, now).map(|()| true)
    }

    /// Makes the group's thin LVs match the catalog's volumes.
    pub fn list_volumes(
        &mut self,
        io: &dyn DiskIo,
        catalog: &Catalog,
        now: u64,
        entropy: &mut dyn Entropy,
    ) -> PoolResult {
        let uuids: HashMap<&str, Uuid> =
            self.group.lvs.iter().map(|lv| (lv.name.as_str(), lv.uuid)).collect();
        let mut next = self.group.clone();
        next.lvs.retain(|lv| lv.name.starts_with('_'));
        for (name, volume) in &catalog.volumes {
            let uuid = uuids.get(name.as_str()).copied().unwrap_or_else(|| Uuid::random(entropy));
            let (pool, device_id) = (POOL_LV.to_owned(), volume.device);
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
        if next == self.group { Ok(()) } else { self.commit(io, next, now) }
    }
}
