//! Snapshots with their own COW store.

use crate::metadata::vg::{Flags, NAME_BYTES_MAX, Segment, SegmentKind, Snapshot};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change, finish_change};
use crate::volume::growth::{GrowRequest, append};
use crate::volume::names::{new_name, next_numbered_name};
use crate::volume::pv_selection::PvSelection;
use crate::volume::segment_limits::ZERO_SEGMENT_TYPE;
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, display_size};

/// The default chunk size of a COW store, in sectors.
pub const CHUNK_SIZE: u32 = 8;
/// The largest chunk size, 512 KiB.
const CHUNK_SIZE_MAX: u32 = 1024;
/// The smallest store: a header, an exception table, and one chunk of data.
const CHUNKS_MIN: u64 = 3;
/// The end of the name of a sparse volume's origin.
const VIRTUAL_ORIGIN_SUFFIX: &str = "_vorigin";

/// An `lvcreate -s` request.
#[derive(Clone, Debug)]
pub struct CreateSnapshot<'a> {
    /// The name. If `None`, it is `lvol` followed by a number.
    pub name: Option<&'a str>,
    /// The name of the origin.
    pub origin: &'a str,
    /// The size of the COW store.
    pub size: SizeSpec,
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// The PVs and extents to allocate from.
    pub choice: PvSelection,
    /// Create the snapshot read-only (`-pr`).
    pub is_read_only: bool,
}

/// Whether an LV has snapshots.
pub fn has_snapshots(group: &VolumeGroup, origin: &str) -> bool {
    all(group).any(|snapshot| snapshot.origin == origin)
}

/// Returns the snapshot whose COW store is the LV `store`.
pub fn snapshot_of_cow_store<'g>(group: &'g VolumeGroup, store: &str) -> Option<&'g Snapshot> {
    all(group).find(|snapshot| snapshot.store == store)
}

/// Returns all snapshots in a VG.
pub fn all(group: &VolumeGroup) -> impl Iterator<Item = &Snapshot> {
    group.lvs.iter().flat_map(|lv| &lv.segments).filter_map(|segment| match &segment.kind {
        SegmentKind::Snapshot(snapshot) => Some(snapshot),
        _ => None,
    })
}

/// Returns the size of a store that can hold all chunks of an origin: a header, then exception tables, each followed by the
/// chunks that it describes.
pub fn store_extents_max(group: &VolumeGroup, origin_extents: u32, chunk_size: u32) -> u32 {
    let extent = u64::from(group.extent_size);
    let chunk = u64::from(chunk_size.max(1));
    let chunks = (u64::from(origin_extents) * extent).div_ceil(chunk);
    let chunks_per_table = chunk * 512 / 16;

    // A full table is followed by another one, which marks the end.
    let all = 1 + chunks + chunks / chunks_per_table + 1;
    u32::try_from((all * chunk).div_ceil(extent)).unwrap_or(u32::MAX)
}

/// Creates a snapshot.
///
/// # Errors
/// There is not enough free space, or the origin cannot have snapshots.
pub fn create_snapshot(
    group: &VolumeGroup,
    request: &CreateSnapshot<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let next = begin_change(group)?;
    let name = new_name(group, request.name)?;
    add_snapshot(next, name, check_origin(group, request.origin)?, request, context)
}

/// `lvcreate -s -V`: creates a sparse volume of `virtual_size`, which is a snapshot of a hidden origin that reads as zeroes.
/// `request.origin` is not used.
///
/// # Errors
/// There is not enough free space.
pub fn create_sparse(
    group: &VolumeGroup,
    request: &CreateSnapshot<'_>,
    virtual_size: SizeSpec,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let name = new_name(group, request.name)?;
    let origin_name = format!("{name}{VIRTUAL_ORIGIN_SUFFIX}");
    if origin_name.len() > NAME_BYTES_MAX {
        return Err(VgChangeError::NameLength(origin_name));
    }

    // Earlier releases left the origin behind when they removed a sparse volume.
    next.lvs.retain(|lv| lv.name != origin_name || !is_virtual_origin(lv) || has_snapshots(group, &lv.name));
    if next.lv(&origin_name).is_some() {
        return Err(VgChangeError::Exists(origin_name, group.name.clone()));
    }

    let extents = virtual_size.extents(group, &request.choice, context)?;
    let mut origin = context.new_lv(origin_name, Flags::READ.with(&Flags::WRITE));
    origin.segments = vec![Segment::new(0, extents, SegmentKind::Other(ZERO_SEGMENT_TYPE.to_owned()))];
    next.lvs.push(origin.clone());

    add_snapshot(next, name, &origin, request, context)
}

fn is_virtual_origin(lv: &LogicalVolume) -> bool {
    lv.name.ends_with(VIRTUAL_ORIGIN_SUFFIX)
        && !lv.flags.has(&Flags::VISIBLE)
        && lv.segments.iter().all(|segment| segment.type_name() == ZERO_SEGMENT_TYPE)
}

/// Returns the name of the hidden origin of a sparse volume.
pub(crate) fn virtual_origin<'g>(group: &'g VolumeGroup, store: &str) -> Option<&'g str> {
    let origin = group.lv(&snapshot_of_cow_store(group, store)?.origin)?;
    is_virtual_origin(origin).then_some(&origin.name)
}

/// Allocates the store `name`, and links it to `origin`.
fn add_snapshot(
    mut next: VolumeGroup,
    name: String,
    origin: &LogicalVolume,
    request: &CreateSnapshot<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let group = &next;
    let chunk = request.chunk_size;
    check_chunk_size(chunk)?;

    let max_extents = store_extents_max(group, origin.extents(), chunk);
    let mut extents = request.size.extents(group, &request.choice, context)?;
    if extents > max_extents {
        context.add_notice(format!(
            "Reducing COW size {extents} extents down to maximum usable size {max_extents} extents."
        ));
        extents = max_extents;
    }

    check_store_size(group, extents, chunk)?;
    let mut flags = Flags::READ.with(&Flags::WRITE);
    flags.set(&Flags::WRITE, !request.is_read_only);

    let mut store = context.new_lv(name, flags);
    let allows_fewer = request.size.allows_fewer();
    let grow = GrowRequest { lv: &store, extents, legs: 1, is_striped: true, allows_fewer };
    let allocated = grow.allocate(group, &request.choice)?;

    append(&mut store, allocated, 0);
    check_store_size(group, store.extents(), chunk)?;

    let link_lv = link_lv(group, origin, &store, chunk, context);
    next.lvs.extend([store, link_lv]);
    finish_change(next)
}

/// `lvconvert --snapshot`: makes an existing LV the store of a new snapshot. The caller must zero the start of the store.
///
/// # Errors
/// The origin cannot have snapshots, or the LV cannot be a store.
pub fn convert_to_snapshot(
    group: &VolumeGroup,
    (origin, store): (&str, &str),
    chunk_size: u32,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let lv = group.lv(store).ok_or_else(|| VgChangeError::NoLv(store.to_owned(), group.name.clone()))?;
    let other_type = lv.segments.iter().map(Segment::type_name).find(|kind| *kind != "striped");

    let refusal = if origin == store {
        Some("it is also the origin".to_owned())
    } else if has_snapshots(group, store) || snapshot_of_cow_store(group, store).is_some() {
        Some("it is a snapshot or has snapshots".to_owned())
    } else if !lv.flags.has(&Flags::VISIBLE) {
        Some("it is hidden, and the command requires lv_is_visible".to_owned())
    } else if crate::volume::pvmove::is_moving(group, store) {
        Some("its extents are being moved".to_owned())
    } else {
        other_type.map(|kind| format!("the command does not accept LV type {kind}"))
    };

    if let Some(reason) = refusal {
        return Err(VgChangeError::Store(format!("{}/{store}", group.name), reason));
    }

    crate::volume::unsupported::check(group, store, "convert")?;
    let origin = check_origin(group, origin)?;
    check_chunk_size(chunk_size)?;
    check_store_size(group, lv.extents(), chunk_size)?;
    next.lvs.push(link_lv(group, origin, lv, chunk_size, context));

    if let Some(lv) = next.lv_mut(store) {
        lv.flags.set(&Flags::VISIBLE, false);
    }

    finish_change(next)
}

fn check_chunk_size(chunk: u32) -> Result<(), VgChangeError> {
    if !chunk.is_power_of_two() || !(CHUNK_SIZE..=CHUNK_SIZE_MAX).contains(&chunk) {
        return Err(VgChangeError::ChunkSize(display_size(chunk.into())));
    }
    Ok(())
}

fn check_store_size(group: &VolumeGroup, extents: u32, chunk: u32) -> Result<(), VgChangeError> {
    let min_extents = (CHUNKS_MIN * u64::from(chunk)).div_ceil(group.extent_size.into());
    if u64::from(extents) < min_extents {
        let size = display_size(CHUNKS_MIN * u64::from(chunk));
        return Err(VgChangeError::StoreSize(CHUNKS_MIN, min_extents, size));
    }

    Ok(())
}

/// Returns the internal LV that links a store to its origin.
fn link_lv(
    group: &VolumeGroup,
    origin: &LogicalVolume,
    store: &LogicalVolume,
    chunk: u32,
    context: &mut ChangeContext<'_>,
) -> LogicalVolume {
    let flags = Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE);
    let mut link_lv = context.new_lv(next_numbered_name(group, "snapshot"), flags);
    let snapshot = Snapshot {
        chunk_size: chunk,
        origin: origin.name.clone(),
        store: store.name.clone(),
        is_merging: false,
    };

    link_lv.segments = vec![Segment::new(0, origin.extents(), SegmentKind::Snapshot(snapshot))];
    link_lv
}

/// Looks up an origin, and checks that it may have snapshots.
fn check_origin<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g LogicalVolume, VgChangeError> {
    let at = group.lvs.iter().position(|lv| lv.name == name);
    let at = at.ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    let lv = &group.lvs[at];
    let first = lv.kind();

    let unsupported_kind = if snapshot_of_cow_store(group, name).is_some() {
        "snapshots"
    } else if crate::volume::pvmove::is_moving(group, name) {
        "locked volumes"
    } else if !group.visible()[at] {
        "hidden volumes"
    } else if all(group).any(|snapshot| snapshot.origin == name && snapshot.is_merging)
        || crate::volume::thin_relations::pending_merges(group).any(|(_, origin)| origin.name == name)
    {
        "an origin that has a merging snapshot"
    } else if matches!(first, Some(SegmentKind::ThinPool(_))) {
        "thin pool type volumes"
    } else {
        return Ok(lv);
    };

    Err(VgChangeError::Origin(unsupported_kind))
}
