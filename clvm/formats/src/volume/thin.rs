//! Thin pools and thin volumes.
//!
//! A pool has its own on-disk state, which includes a transaction ID. The VG metadata records that ID too. A change is first written
//! to the VG, as pool messages together with the next transaction ID. The pool then processes the messages, and finally
//! [`clear_pool_messages`] removes them from the VG. After a crash between these steps, the pool has either processed the messages
//! already, or is one ID behind and must still process them.

use std::ops::Range;

use base::SharedSort;

use crate::metadata::vg::{Discards, Flags, Segment, SegmentKind, Thin, ThinMessage, ThinPool};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change, finish_change};
use crate::volume::extent_map::{ExtentMap, for_each_pv};
use crate::volume::growth::{GrowRequest, append, check_stripes, round_to_stripe_boundary};
use crate::volume::names::new_name;
use crate::volume::pv_selection::PvSelection;
use crate::volume::remove::SPARE_LV_NAME;
pub use crate::volume::thin_relations::pending_merges;
use crate::volume::thin_relations::thin;
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, display_size};

/// The default chunk size of a pool, in sectors.
pub const CHUNK_SIZE: u32 = 128;
/// The largest chunk size, 1 GiB.
const CHUNK_SIZE_MAX: u32 = 2 << 20;
/// The largest device ID in a pool.
pub const DEVICE_ID_MAX: u32 = (1 << 24) - 1;
/// The range of metadata sizes in sectors, from 2 MiB to just below 16 GiB.
pub(crate) const METADATA_SIZES: std::ops::RangeInclusive<u64> = 4096..=33_161_216;

/// An `lvcreate --type thin-pool` request.
#[derive(Clone, Debug)]
pub struct CreatePool<'a> {
    /// The name. If `None`, it is `lvol` followed by a number.
    pub name: Option<&'a str>,
    /// The size of the data volume.
    pub size: SizeSpec,
    /// The size of the metadata volume. `None` derives it from the data size.
    pub metadata_size: Option<SizeSpec>,
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// How the pool handles [`Discards`].
    pub discards: Discards,
    /// Zero new chunks before use.
    pub zero_new_blocks: bool,
    /// The PVs and extents to allocate from.
    pub choice: PvSelection,
}

/// How the components of a new pool are laid out.
#[derive(Clone, Copy, Debug)]
pub struct PoolLayout {
    /// The number of stripes of the data volume.
    pub stripes: usize,
    /// The stripe size in sectors.
    pub stripe_size: u32,
    /// Whether the VG gets a spare metadata volume if it has none.
    pub has_spare: bool,
}

/// Creates a thin pool, and the spare LV that is needed to repair the pool's metadata.
///
/// # Errors
/// There is not enough free space.
pub fn create_pool(
    group: &VolumeGroup,
    request: &CreatePool<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    create_pool_with(group, request, PoolLayout { stripes: 1, stripe_size: 0, has_spare: true }, context)
}

/// Like [`create_pool`], with another layout.
///
/// # Errors
/// There is not enough free space, or there are fewer PVs than stripes.
pub fn create_pool_with(
    group: &VolumeGroup,
    request: &CreatePool<'_>,
    layout: PoolLayout,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let name = new_name(group, request.name)?;
    let stripe_size =
        check_stripes(group, &request.choice, group.allocation, layout.stripes, layout.stripe_size)?;

    let data_extents = request.size.extents(group, &request.choice, context)?;
    let data_extents = round_to_stripe_boundary(group, data_extents, layout.stripes, context)?;
    check_chunk_size(group, request.chunk_size, data_extents)?;
    let metadata_extents = match request.metadata_size {
        Some(size) => size.extents(group, &request.choice, context)?,
        None => default_metadata_extents(group, data_extents, request.chunk_size),
    };
    let hidden = Flags::READ.with(&Flags::WRITE);
    let mut create_sub_lv =
        |group: &mut VolumeGroup, name: String, (extents, legs), choice: &PvSelection, allows_fewer| {
            let mut lv = context.new_lv(name, hidden.clone());
            let grow = GrowRequest { lv: &lv, extents, legs, is_striped: true, allows_fewer };
            let allocated = grow.allocate(group, choice)?;
            append(&mut lv, allocated, stripe_size);
            group.lvs.push(lv.clone());

            Ok::<LogicalVolume, VgChangeError>(lv)
        };
    let spare = group.lv(SPARE_LV_NAME).map_or(0, LogicalVolume::extents);
    if spare == 0 && layout.has_spare {
        create_sub_lv(&mut next, SPARE_LV_NAME.to_owned(), (metadata_extents, 1), &request.choice, false)?;
    }
    // If the data may take all remaining space, allocate the metadata first.
    let allows_fewer = request.size.allows_fewer();
    let data_name = format!("{name}_tdata");
    let metadata_name = format!("{name}_tmeta");
    let (data, metadata) = if allows_fewer {
        let metadata =
            create_sub_lv(&mut next, metadata_name, (metadata_extents, 1), &request.choice, false)?;
        (
            create_sub_lv(&mut next, data_name, (data_extents, layout.stripes), &request.choice, true)?,
            metadata,
        )
    } else {
        let data =
            create_sub_lv(&mut next, data_name, (data_extents, layout.stripes), &request.choice, false)?;
        let metadata_pvs = select_metadata_area(&next, &request.choice, &data, metadata_extents);
        (data, create_sub_lv(&mut next, metadata_name, (metadata_extents, 1), &metadata_pvs, false)?)
    };
    let mut pool = context.new_lv(name, hidden.with(&Flags::VISIBLE));
    let kind = ThinPool {
        metadata: metadata.name.clone(),
        data: data.name.clone(),
        transaction_id: 0,
        chunk_size: request.chunk_size,
        discards: request.discards,
        zero_new_blocks: request.zero_new_blocks,
        crop_metadata: None,
        messages: Vec::new(),
    };
    pool.segments = vec![Segment::new(0, data.extents(), SegmentKind::ThinPool(kind))];
    next.lvs.push(pool);
    finish_change(next)
}

/// Checks that a chunk size is valid for a pool with this many data extents.
pub(crate) fn check_chunk_size(
    group: &VolumeGroup,
    chunk_size: u32,
    data_extents: u32,
) -> Result<(), VgChangeError> {
    if !(CHUNK_SIZE..=CHUNK_SIZE_MAX).contains(&chunk_size) || !chunk_size.is_multiple_of(CHUNK_SIZE) {
        return Err(VgChangeError::ChunkSize(display_size(chunk_size.into())));
    }
    if u64::from(data_extents) * u64::from(group.extent_size) < chunk_size.into() {
        return Err(VgChangeError::PoolSize("thin-pool"));
    }

    Ok(())
}

/// Returns the default size of a pool's metadata: 64 bytes for the mapping of each chunk.
pub(crate) fn default_metadata_extents(group: &VolumeGroup, data_extents: u32, chunk_size: u32) -> u32 {
    let extent = u64::from(group.extent_size);
    let sectors = (u64::from(data_extents) * extent).div_ceil(chunk_size.into()) * 64 / 512;
    let sectors = sectors.clamp(*METADATA_SIZES.start(), *METADATA_SIZES.end());
    u32::try_from(sectors.div_ceil(extent)).unwrap_or(u32::MAX)
}

/// Selects where a pool's metadata goes. Prefers a PV that holds none of the pool's data and has a large enough free area. Among such
/// PVs, picks the one with the smallest free area, because it is the least useful for data.
pub(crate) fn select_metadata_area(
    group: &VolumeGroup,
    choice: &PvSelection,
    data: &LogicalVolume,
    extents: u32,
) -> PvSelection {
    let extent_map = ExtentMap::of(group);
    let mut data_pvs = Vec::new();

    for segment in data.segments.iter() {
        for_each_pv(segment, |pv, _, _| data_pvs.push(pv));
    }

    let data_extents = data.extents() as usize;
    let best = choice.clone().without(&data_pvs).pvs.into_iter().filter_map(|(pv, ranges)| {
        let mut areas: Vec<Range<u32>> =
            ranges.into_iter().flat_map(|range| extent_map.free(pv, range)).collect();
        areas.shared_sort_by_key(|area| std::cmp::Reverse(area.len()));

        let area = areas.iter().rfind(|area| area.len() >= data_extents).or(areas.first())?.clone();
        (area.len() >= extents as usize).then_some((pv, area))
    });

    // On a tie, take the last one.
    match best.rev().min_by_key(|(_, area)| area.len().min(data_extents)) {
        Some((pv, area)) => PvSelection {
            pvs: vec![(pv, std::iter::once(area.start..area.start + extents).collect())],
            sites: Vec::new(),
        },
        None => choice.clone(),
    }
}

/// A request for a thin volume: `lvcreate -V`, or `lvcreate -s` of a thin volume.
#[derive(Clone, Copy, Debug)]
pub struct CreateThin<'a> {
    /// The name. If `None`, it is `lvol` followed by a number.
    pub name: Option<&'a str>,
    /// The name of the pool.
    pub pool: &'a str,
    /// The initial contents.
    pub content: ThinSource<'a>,
}

/// The initial contents of the volume in a [`CreateThin`].
#[derive(Clone, Copy, Debug)]
pub enum ThinSource<'a> {
    /// An empty volume of this size.
    New(SizeSpec),
    /// A snapshot of a thin volume in the same pool. It gets the activation skip flag.
    Snapshot(&'a str),
}

fn pool_mut<'g>(group: &'g mut VolumeGroup, name: &str) -> Result<&'g mut ThinPool, VgChangeError> {
    let no_lv = VgChangeError::NoLv(name.to_owned(), group.name.clone());
    let lv = group.lv_mut(name).ok_or(no_lv)?;
    match lv.segments.first_mut().map(|segment| &mut segment.kind) {
        Some(SegmentKind::ThinPool(pool)) => Ok(pool),
        _ => Err(VgChangeError::NoPool(name.to_owned())),
    }
}

/// Creates a thin volume.
///
/// # Errors
/// The LV that `request.pool` names is not a thin pool, or the pool has no free device ID.
pub fn create_thin(
    group: &VolumeGroup,
    request: &CreateThin<'_>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let name = new_name(group, request.name)?;
    let thins = group.lvs.iter().flat_map(|lv| &lv.segments).filter_map(|segment| match &segment.kind {
        SegmentKind::Thin(thin) if thin.pool == request.pool => Some(thin.device_id),
        _ => None,
    });

    // Do not reuse a device ID whose deletion is still pending.
    let deleted = pool_mut(&mut next, request.pool)?.messages.iter().filter_map(|message| match message {
        ThinMessage::Delete(device) => Some(*device),
        ThinMessage::Create(_) => None,
    });

    let device_id = thins.chain(deleted).max().unwrap_or(0) + 1;
    if device_id > DEVICE_ID_MAX {
        return Err(VgChangeError::NoDeviceId);
    }

    let mut flags = Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE);
    let (extents, origin, external_origin) = match request.content {
        ThinSource::New(size) => (size.extents(group, &PvSelection::all(group), context)?, None, None),
        ThinSource::Snapshot(origin) => {
            let no_lv = || VgChangeError::NoLv(origin.to_owned(), group.name.clone());
            let lv = group.lv(origin).ok_or_else(no_lv)?;
            let thin = lv.thin().ok_or(VgChangeError::Origin("volumes outside the pool"))?;
            if thin.pool != request.pool || lv.flags.has(&Flags::LOCKED) {
                return Err(VgChangeError::Origin("locked volumes or volumes in another pool"));
            }

            check_no_pending_merge(group, origin, "snapshot")?;
            flags.set(&Flags::ACTIVATION_SKIP, true);
            (lv.extents(), Some(origin.to_owned()), thin.external_origin.clone())
        }
    };

    let mut lv = context.new_lv(name.clone(), flags);
    let pool = pool_mut(&mut next, request.pool)?;
    let transaction_id = pool.transaction_id;

    if pool.messages.is_empty() {
        pool.transaction_id += 1;
    }

    pool.messages.push(ThinMessage::Create(name));
    let thin = Thin {
        pool: request.pool.to_owned(),
        transaction_id,
        device_id,
        external_origin,
        origin,
        merge: None,
    };

    lv.segments = vec![Segment::new(0, extents, SegmentKind::Thin(thin))];
    next.lvs.push(lv);
    finish_change(next)
}

/// Refuses `operation` on the snapshot or the origin of a pending merge.
pub(crate) fn check_no_pending_merge(
    group: &VolumeGroup,
    name: &str,
    operation: &'static str,
) -> Result<(), VgChangeError> {
    if pending_merges(group).any(|(snapshot, origin)| snapshot.name == name || origin.name == name) {
        return Err(VgChangeError::MergePending(operation, format!("{}/{name}", group.name)));
    }
    Ok(())
}

/// Returns the origin into which a thin snapshot can be merged.
fn merge_target<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g str, VgChangeError> {
    let path = |name: &str| format!("{}/{name}", group.name);
    let origin = thin(group, name).and_then(|thin| thin.merge.as_deref().or(thin.origin.as_deref()));
    let origin = origin.ok_or_else(|| VgChangeError::NoOrigin(path(name)))?;
    let is_involved = |lv: &LogicalVolume| lv.name == name || lv.name == origin;
    if pending_merges(group)
        .any(|(other, target)| other.name != name && (is_involved(other) || is_involved(target)))
    {
        return Err(VgChangeError::MergePending(
            "merge snapshot",
            format!("{} into {}", path(name), path(origin)),
        ));
    }

    if let Some(lv) =
        [name, origin].into_iter().find(|lv| crate::volume::thin_relations::is_origin(group, lv))
    {
        return Err(VgChangeError::ExternalOriginChanged(path(lv), "it cannot take part in a merge"));
    }
    if crate::volume::snapshot::has_snapshots(group, origin) {
        return Err(VgChangeError::MergeIntoOrigin(path(name), path(origin)));
    }

    Ok(origin)
}

/// Records that a thin snapshot replaces its origin at the origin's next activation, and hides the snapshot.
///
/// # Errors
/// The snapshot cannot be merged, or has snapshots with their own store.
pub fn defer_merge(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    let origin = merge_target(group, name)?;
    if crate::volume::snapshot::has_snapshots(group, name) {
        return Err(VgChangeError::Kind(
            name.to_owned(),
            "thin with snapshots, while its origin is in use".to_owned(),
        ));
    }

    if let Some(lv) = next.lv_mut(name) {
        lv.flags.set(&Flags::VISIBLE, false);
        for segment in &mut lv.segments {
            if let SegmentKind::Thin(thin) = &mut segment.kind {
                thin.merge = Some(origin.to_owned());
            }
        }
    }

    finish_change(next)
}

/// `lvconvert --merge` of a thin snapshot: the snapshot replaces its origin, and the origin's contents are discarded. Neither volume
/// may be in use.
///
/// # Errors
/// The LV is not a thin snapshot, or its origin no longer exists.
pub fn replace_origin(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    let no_origin = || VgChangeError::NoOrigin(format!("{}/{name}", group.name));
    let origin = merge_target(group, name)?;
    let origin_index = group.lvs.iter().position(|lv| lv.name == origin).ok_or_else(no_origin)?;

    crate::volume::remove::remove_with_sub_lvs(&mut next, origin)?;
    let snapshot = next.lvs.iter().position(|lv| lv.name == name).ok_or_else(no_origin)?;
    let segments = next.lvs.remove(snapshot).segments;

    for segment in next.lvs.iter_mut().flat_map(|lv| &mut lv.segments) {
        segment.for_each_lv_mut(|reference| {
            if reference == name {
                origin.clone_into(reference);
            }
        });
    }

    let at = origin_index.min(next.lvs.len());
    next.lvs.insert(at, LogicalVolume { segments, ..group.lvs[origin_index].clone() });
    finish_change(next)
}

/// Removes a pool's messages from the VG after the pool has processed them.
///
/// # Errors
/// The pool does not exist.
pub fn clear_pool_messages(group: &VolumeGroup, pool: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    pool_mut(&mut next, pool)?.messages.clear();
    Ok(next)
}
