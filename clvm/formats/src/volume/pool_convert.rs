//! Turns existing LVs into a thin pool, replaces a pool's metadata LV, and maintains the spare metadata LV.

use crate::metadata::vg::{Discards, Flags, Segment, SegmentKind, ThinPool};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change, finish_change};
use crate::volume::growth::{GrowRequest, append, check_stripes, round_to_stripe_boundary};
use crate::volume::names::{new_name, next_numbered_name};
use crate::volume::pv_selection::PvSelection;
use crate::volume::remove::SPARE_LV_NAME;
use crate::volume::rename::rename_with_sub_lvs;
use crate::volume::thin::{METADATA_SIZES, check_chunk_size, default_metadata_extents, select_metadata_area};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, snapshot};

/// Where a converted pool gets its metadata LV.
#[derive(Clone, Copy, Debug)]
pub enum PoolMetadata<'a> {
    /// An existing LV.
    Existing(&'a str),
    /// A new LV.
    New {
        /// Its size, or `None` to derive it from the data size.
        size: Option<SizeSpec>,
        /// The number of stripes, and their size in sectors.
        stripes: (usize, u32),
    },
}

/// An `lvconvert --type thin-pool` request.
#[derive(Clone, Debug)]
pub struct ConvertToPool<'a> {
    /// The LV that becomes the pool. Its extents become the pool's data.
    pub name: &'a str,
    /// The metadata LV.
    pub metadata: PoolMetadata<'a>,
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// How the pool handles [`Discards`].
    pub discards: Discards,
    /// Zero new chunks before use.
    pub zero_new_blocks: bool,
    /// The PVs and extents to allocate from.
    pub choice: PvSelection,
}

/// Returns the fields of a thin pool, or `None` if the LV is not one.
pub fn thin_pool<'g>(group: &'g VolumeGroup, name: &str) -> Option<&'g ThinPool> {
    group.lv(name)?.thin_pool()
}

/// Looks up an LV that is to become a pool's data or metadata.
fn component<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g LogicalVolume, VgChangeError> {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    crate::volume::unsupported::check(group, name, "convert")?;

    let has_storage =
        |segment: &Segment| matches!(segment.kind, SegmentKind::Striped(_) | SegmentKind::Raid(_));
    let reason =
        if snapshot::has_snapshots(group, name) || snapshot::snapshot_of_cow_store(group, name).is_some() {
            "it is a snapshot or has snapshots"
        } else if !lv.flags.has(&Flags::VISIBLE) {
            "it is part of another volume"
        } else if !lv.segments.iter().all(has_storage) {
            "only linear, striped and RAID volumes can be converted"
        } else if crate::volume::pvmove::is_moving(group, name) {
            "its extents are being moved"
        } else if !lv.flags.has(&Flags::WRITE) {
            "it is read-only"
        } else {
            return Ok(lv);
        };

    Err(VgChangeError::PoolComponent(format!("{}/{name}", group.name), reason))
}

/// Checks that an existing LV can hold a pool's metadata.
fn check_metadata_lv(group: &VolumeGroup, name: &str) -> Result<(), VgChangeError> {
    if u64::from(component(group, name)?.extents()) * u64::from(group.extent_size) < *METADATA_SIZES.start() {
        return Err(VgChangeError::PoolComponent(
            format!("{}/{name}", group.name),
            "pool metadata needs at least 2 MiB",
        ));
    }
    Ok(())
}

/// Renames an LV with its sub-LVs, and sets whether it is visible.
fn repurpose(group: &mut VolumeGroup, old: &str, new: &str, is_visible: bool) -> Result<(), VgChangeError> {
    rename_with_sub_lvs(group, old, new)?;
    if let Some(lv) = group.lv_mut(new) {
        lv.flags.set(&Flags::VISIBLE, is_visible);
    }
    Ok(())
}

/// Converts an LV to a thin pool, which discards its contents. The pool keeps the LV's name and UUID.
///
/// # Errors
/// An LV has the wrong type or is too small, or there is no space for the metadata.
pub fn convert_to_pool(
    group: &VolumeGroup,
    request: &ConvertToPool<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let name = request.name;
    let lv = component(group, request.name)?;
    check_chunk_size(group, request.chunk_size, lv.extents())?;

    let data = format!("{name}_tdata");
    let metadata = format!("{name}_tmeta");
    let hidden = Flags::READ.with(&Flags::WRITE);

    match request.metadata {
        PoolMetadata::Existing(existing) if existing == name => {
            let reason = "the data and the metadata need separate volumes";
            return Err(VgChangeError::PoolComponent(format!("{}/{name}", group.name), reason));
        }
        PoolMetadata::Existing(existing) => {
            check_metadata_lv(group, existing)?;
            repurpose(&mut next, existing, &metadata, false)?;
        }
        PoolMetadata::New { size, stripes: (legs, stripe_size) } => {
            let size = size.map(|size| size.extents(group, &request.choice, context)).transpose()?;
            let extents =
                size.unwrap_or_else(|| default_metadata_extents(group, lv.extents(), request.chunk_size));
            let extents = extents.max(default_metadata_extents(group, 1, request.chunk_size));
            let extents = round_to_stripe_boundary(group, extents, legs, context)?;
            let stripe_size = check_stripes(group, &request.choice, group.allocation, legs, stripe_size)?;

            let choice = if legs == 1 {
                select_metadata_area(group, &request.choice, lv, extents)
            } else {
                request.choice.clone()
            };

            let mut new = context.new_lv(metadata.clone(), hidden.clone());
            let allocated = GrowRequest { lv: &new, extents, legs, is_striped: true, allows_fewer: false }
                .allocate(group, &choice)?;
            append(&mut new, allocated, stripe_size);
            next.lvs.push(new);
        }
    }

    rename_with_sub_lvs(&mut next, name, &data)?;
    if let Some(data_lv) = next.lv_mut(&data) {
        let mut flags = hidden;
        flags.set(&Flags::NOTSYNCED, lv.flags.has(&Flags::NOTSYNCED));

        let segments = std::mem::take(&mut data_lv.segments);
        *data_lv =
            LogicalVolume { segments, allocation: lv.allocation, ..context.new_lv(data.clone(), flags) };
    }

    let ConvertToPool { chunk_size, discards, zero_new_blocks, .. } = *request;
    let pool = ThinPool { metadata, data, chunk_size, discards, zero_new_blocks, ..ThinPool::default() };
    let mut pool_lv = LogicalVolume {
        segments: vec![Segment::new(0, lv.extents(), SegmentKind::ThinPool(pool))],
        ..lv.clone()
    };

    pool_lv.flags.set(&Flags::NOTSYNCED, false);
    next.lvs.push(pool_lv);
    finish_change(next)
}

/// Makes `incoming` the metadata LV of a pool. The old metadata LV becomes visible as `outgoing`.
fn replace_metadata(group: &VolumeGroup, pool: &str, incoming: &str, outgoing: &str) -> ChangeResult {
    /// A reserved name, which no LV has.
    const PARKED: &str = "pvmove_tmeta";

    let mut next = begin_change(group)?;
    let fields = thin_pool(group, pool).ok_or_else(|| VgChangeError::NoPool(pool.to_owned()))?;
    if crate::volume::pvmove::is_moving(group, &fields.metadata) {
        return Err(VgChangeError::Locked("replace", fields.metadata.clone()));
    }

    repurpose(&mut next, &fields.metadata, PARKED, true)?;
    repurpose(&mut next, incoming, &fields.metadata, false)?;
    repurpose(&mut next, PARKED, outgoing, true)?;

    // The renames have also changed the pool's reference.
    for segment in next.lv_mut(pool).into_iter().flat_map(|lv| &mut lv.segments) {
        segment.kind = SegmentKind::ThinPool(fields.clone());
    }

    finish_change(next)
}

/// `lvconvert --swapmetadata`: exchanges a pool's metadata LV with another LV. Neither may be active.
///
/// # Errors
/// `pool` is not a thin pool, or `other` cannot hold metadata.
pub fn swap_metadata(group: &VolumeGroup, pool: &str, other: &str) -> ChangeResult {
    check_metadata_lv(group, other)?;
    replace_metadata(group, pool, other, other)
}

/// Makes the spare LV, which holds repaired metadata, the pool's metadata LV. Also returns the new name of the old metadata LV.
///
/// # Errors
/// `pool` is not a thin pool, or the VG allows no more LVs.
pub fn adopt_spare(group: &VolumeGroup, pool: &str) -> Result<(VolumeGroup, String), VgChangeError> {
    let backup = new_name(group, Some(&next_numbered_name(group, &format!("{pool}_meta"))))?;
    let mut next = replace_metadata(group, pool, SPARE_LV_NAME, &backup)?;
    if let Some(lv) = next.lv_mut(&backup) {
        lv.flags.set(&Flags::ACTIVATION_SKIP, true);
    }

    Ok((next, backup))
}

/// Creates or extends the spare LV so that it can hold the largest metadata of the VG's thin pools. Removes the spare if the VG has
/// no pool. The seqno does not change.
///
/// # Errors
/// There is not enough free space.
pub fn fit_spare(group: &VolumeGroup, choice: &PvSelection, context: &mut ChangeContext<'_>) -> ChangeResult {
    let mut next = group.clone();
    if !group.lvs.iter().flat_map(|lv| &lv.segments).any(|segment| segment.descriptor().is_pool) {
        next.lvs.retain(|lv| lv.name != SPARE_LV_NAME);
        return Ok(next);
    }

    let metadata = group.lvs.iter().filter_map(|lv| group.lv(&thin_pool(group, &lv.name)?.metadata));
    let needed = metadata.map(LogicalVolume::extents).max().unwrap_or(0);
    let new = || context.new_lv(SPARE_LV_NAME.to_owned(), Flags::READ.with(&Flags::WRITE));
    let mut spare = group.lv(SPARE_LV_NAME).cloned().unwrap_or_else(new);
    let extents = needed.saturating_sub(spare.extents());

    if extents > 0 {
        let allocated = GrowRequest { lv: &spare, extents, legs: 1, is_striped: true, allows_fewer: false }
            .allocate(group, choice)?;
        append(&mut spare, allocated, 0);
        next.lvs.retain(|lv| lv.name != SPARE_LV_NAME);
        next.lvs.push(spare);
    }

    finish_change(next)
}
