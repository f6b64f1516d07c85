//! Builds a pool's volume group in memory.

use std::ops::Range;

use base::Entropy;
use base::random::SeededRandom;
use clvm_formats::metadata::label::{Label as PvLabel, PvLayout};
use clvm_formats::metadata::vg::{Discards, Flags, Segment, SegmentArea, SegmentKind, Striped};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group, resize_pv};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::thin::{CreatePool, PoolLayout, create_pool_with};
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec};
use pool_catalog::{BLOCK_SIZE_TAG, PoolResult};

use super::{
    AUTHOR, CATALOG_LV, CLUSTERED_TAG, DATA_LV, EXTENT_BYTES, METADATA_LV, NewPool, POOL_LV, lvm_error,
};
use crate::disk::BLOCK_BYTES;
use crate::disk_set::{disk_base, split};
use crate::journal::JOURNAL_BYTES;
use crate::label::{GAP_BASE, JOURNAL};
use crate::labels::{Labels, metadata_bytes};
use crate::ranges::{cut, subtract, total_bytes};

const RESERVED_LV: &str = "_reserved";
/// Holds two texts with the maximum number of volumes.
const LVM_METADATA_BYTES: u64 = (4 << 20) - BLOCK_BYTES;
/// A new pool has at most this many chunks, so that the largest metadata leaves space for snapshots.
const CHUNKS_MAX: u64 = 1 << 27;

fn metadata_extents(disk_bytes: u64) -> u32 {
    (metadata_bytes(disk_bytes) / EXTENT_BYTES) as u32
}

fn free_extents(group: &VolumeGroup) -> u32 {
    let used: u32 = [CATALOG_LV, METADATA_LV, DATA_LV]
        .iter()
        .filter_map(|name| group.lv(name))
        .map(LogicalVolume::extents)
        .sum();
    group.pvs.first().map_or(0, |pv| pv.pe_count.saturating_sub(used))
}

fn empty_group(name: &str, label: &PvLabel, device: &str, context: &mut ChangeContext<'_>) -> ChangeResult {
    let request = CreateGroup { extent_size: (EXTENT_BYTES / SECTOR_BYTES) as u32, ..CreateGroup::new(name) };

    create_group(&request, &[NewPv::of(label, device)], context)
}

fn create_volumes(pool: NewPool<'_>, label: &PvLabel, context: &mut ChangeContext<'_>) -> ChangeResult {
    let group = empty_group(pool.name, label, pool.name, context)?;
    let journal = CreateLv::linear(&group, SizeSpec::Sectors(JOURNAL_BYTES / SECTOR_BYTES));
    let group = create(&group, &CreateLv { name: Some(CATALOG_LV), ..journal }, context)?;

    let metadata = metadata_extents(label.device_bytes);
    let planned_bytes = label.device_bytes.saturating_mul(pool.disk_count);
    let chunk_bytes = (planned_bytes / CHUNKS_MAX).next_power_of_two().clamp(64 << 10, EXTENT_BYTES);
    let thin_pool = CreatePool {
        name: Some(POOL_LV),
        size: SizeSpec::Extents(free_extents(&group).saturating_sub(metadata)),
        metadata_size: Some(SizeSpec::Extents(metadata)),
        chunk_size: (chunk_bytes / SECTOR_BYTES) as u32,
        discards: Discards::Passdown,
        zero_new_blocks: true,
        choice: PvSelection::all(&group),
    };

    create_pool_with(&group, &thin_pool, PoolLayout { stripes: 1, stripe_size: 0, has_spare: false }, context)
}

pub(super) fn plan_pv(uuid: Uuid, bytes: u64) -> PoolResult<PvLabel> {
    Ok(PvLabel::plan(uuid, bytes, &PvLayout { metadata_bytes: LVM_METADATA_BYTES, ..PvLayout::default() })
        .map_err(lvm_error)?
        .used(true))
}

/// The group of a pool with one disk and no label.
pub(super) fn plan_group(
    pool: NewPool<'_>,
    member: Uuid,
    bytes: u64,
    now: u64,
    entropy: &mut dyn Entropy,
) -> PoolResult<VolumeGroup> {
    let context = &mut ChangeContext::new(entropy, now, AUTHOR);
    let mut group = create_volumes(pool, &plan_pv(member, bytes)?, context).map_err(lvm_error)?;

    group.uuid = pool.uuid.parse().map_err(lvm_error)?;
    group.system_id = Some(VolumeGroup::POOL_SYSTEM_ID.to_owned());
    group.tags.push(format!("{BLOCK_SIZE_TAG}{}", pool.block_bytes));
    if pool.is_clustered {
        group.tags.push(CLUSTERED_TAG.to_owned());
    }

    Ok(group)
}

/// Extends a group of format 1 over the first `bytes` of its disk.
pub(super) fn plan_growth(
    group: &VolumeGroup,
    bytes: u64,
    now: u64,
    entropy: &mut dyn Entropy,
) -> PoolResult<VolumeGroup> {
    let sectors = bytes / SECTOR_BYTES;
    let mut next = resize_pv(group, &group.pvs[0].device, sectors, sectors).map_err(lvm_error)?;
    let metadata =
        metadata_extents(bytes).saturating_sub(next.lv(METADATA_LV).map_or(0, LogicalVolume::extents));
    let data = free_extents(&next).saturating_sub(metadata);

    for (name, extents) in [(METADATA_LV, metadata), (POOL_LV, data)] {
        if extents > 0 {
            let size = SizeSpec::Extents(extents);
            let request = ExtendLv {
                name,
                size,
                is_added: true,
                stripes: None,
                choice: PvSelection::all(&next),
                allocation: None,
            };

            next =
                extend(&next, &request, &mut ChangeContext::new(entropy, now, AUTHOR)).map_err(lvm_error)?;
        }
    }

    Ok(next)
}

/// The parts of `ranges` that are in `holes` or on no disk become error segments, because LVM2 gives each extent to only one volume.
fn segments(ranges: &[Range<u64>], holes: &[Range<u64>]) -> PoolResult<Vec<Segment>> {
    let extents = |bytes: u64| u32::try_from(bytes / EXTENT_BYTES).map_err(lvm_error);
    let mut segments = Vec::new();
    let mut position = 0;

    for range in ranges.iter().flat_map(|range| cut(range, holes)) {
        let (index, offset) = split(range.start);
        let kind = if range.start >= GAP_BASE || holes.iter().any(|hole| hole.contains(&range.start)) {
            SegmentKind::Other("error".to_owned())
        } else {
            let area = SegmentArea::Pv { pv: index as _, extent: extents(offset - JOURNAL.start)? };
            SegmentKind::Striped(Striped { stripe_size: 0, stripes: vec![area] })
        };

        segments.push(Segment::new(extents(position)?, extents(range.end - range.start)?, kind));
        position += range.end - range.start;
    }

    // The total number of extents must fit too.
    extents(position)?;
    Ok(segments)
}

/// The group that these labels describe. The same labels always give the same group.
pub(super) fn derive_group(labels: &Labels) -> PoolResult<VolumeGroup> {
    let first = labels.first();
    let entropy = &mut SeededRandom::new(first.checksums.id);
    let member = |index: usize| first.members[index].parse::<Uuid>().map_err(lvm_error);
    let pool = NewPool {
        name: &first.name,
        uuid: &first.uuid,
        block_bytes: first.block_bytes,
        is_clustered: first.is_clustered,
        has_label: true,
        disk_count: 1,
        key: None,
    };
    let mut group = plan_group(pool, member(0)?, first.bytes, 0, entropy)?;

    let mut whole = Vec::from_iter(Some(JOURNAL.end..first.bytes));
    for label in &labels.all()[1..] {
        let pv = plan_pv(member(label.index)?, label.bytes)?;
        let device = format!("{}{}", first.name, label.index);
        let single = empty_group(&first.name, &pv, &device, &mut ChangeContext::new(entropy, 0, AUTHOR))
            .map_err(lvm_error)?;
        group.pvs.extend(single.pvs);

        whole.push(disk_base(label.index) + JOURNAL.start..disk_base(label.index) + label.bytes);
    }

    let areas = labels.ranges();
    for lv in &mut group.lvs {
        match (lv.name.as_str(), lv.segments.first_mut()) {
            (METADATA_LV, _) => lv.segments = segments(&areas.metadata, &[])?,
            (DATA_LV, _) => lv.segments = segments(&areas.data, &areas.borrowed_metadata())?,
            (_, Some(Segment { extent_count, kind: SegmentKind::ThinPool(pool), .. })) => {
                *extent_count = (total_bytes(&areas.data) / EXTENT_BYTES) as u32;
                pool.chunk_size = first.chunk_sectors;
            }
            _ => {}
        }
    }

    let reserved = subtract(whole, areas.metadata.into_iter().chain(areas.data));
    if !reserved.is_empty() {
        group.lvs.push(LogicalVolume {
            flags: Flags::READ.with(&Flags::VISIBLE),
            segments: segments(&reserved, &[])?,
            ..LogicalVolume::new(RESERVED_LV.to_owned(), Uuid::random(entropy))
        });
    }

    group.check().map_err(lvm_error)?;
    Ok(group)
}
