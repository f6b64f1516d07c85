//! Extends and reduces LVs.

use crate::metadata::vg::{Allocation, Raid, Segment, SegmentKind, Striped};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change, finish_change};
use crate::volume::growth::{GrowRequest, append, round_to_stripe_boundary};
use crate::volume::mirror_parts::MirrorParts;
use crate::volume::pv_selection::PvSelection;
use crate::volume::pvmove::is_moving;
use crate::volume::segment_limits::{ERROR_SEGMENT_TYPE, ZERO_SEGMENT_TYPE, metadata_extents};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec, VgChangeError, display_size, mirror};

/// An `lvextend` request.
#[derive(Clone, Debug)]
pub struct ExtendLv<'a> {
    /// The name of the LV.
    pub name: &'a str,
    /// The new size, or the amount to add.
    pub size: SizeSpec,
    /// Whether `size` is an amount to add (`+`).
    pub is_added: bool,
    /// The stripe count and the stripe size in sectors (`-i` and `-I`). `None` continues the last segment's layout.
    pub stripes: Option<(usize, u32)>,
    /// The PVs and extents to allocate from.
    pub choice: PvSelection,
    /// The allocation policy, or `None` to use the LV's.
    pub allocation: Option<Allocation>,
}

/// Returns the LV that holds the extents: a thin pool's data volume, or else the LV itself.
fn extent_holding_lv<'g>(group: &'g VolumeGroup, name: &str) -> Result<&'g LogicalVolume, VgChangeError> {
    let no_lv = || VgChangeError::NoLv(name.to_owned(), group.name.clone());
    let at = group.lvs.iter().position(|lv| lv.name == name).ok_or_else(no_lv)?;
    let lv = &group.lvs[at];

    if is_moving(group, name) {
        return Err(VgChangeError::Locked("resize", name.to_owned()));
    }

    crate::volume::unsupported::check(group, name, "resize")?;
    crate::volume::thin::check_no_pending_merge(group, name, "resize")?;

    match lv.kind() {
        Some(SegmentKind::ThinPool(pool)) => group.lv(&pool.data).ok_or_else(no_lv),
        _ if !group.visible()[at] && !name.ends_with("_tmeta") => Err(VgChangeError::Hidden(name.to_owned())),
        _ => Ok(lv),
    }
}

/// Returns the number of physical extents that an LV uses, including all images and their metadata. A size that is given as a
/// percentage of the VG is compared with this number.
fn physical_extents_used(group: &VolumeGroup, lv: &LogicalVolume) -> u32 {
    if let Some(parts) = MirrorParts::of(group, lv) {
        return parts.all().map(LogicalVolume::extents).sum();
    }
    let Some(raid) = lv.raid() else { return lv.extents() };

    let parts = raid.legs.iter().flat_map(|leg| leg.metadata.iter().chain([&leg.image]));
    parts.filter_map(|name| group.lv(name)).map(LogicalVolume::extents).sum()
}

/// The error for a request whose `requested` size does not exceed the current size of `lv`.
fn nothing_to_extend(lv: &LogicalVolume, request: &ExtendLv<'_>, requested: u32) -> VgChangeError {
    let old = lv.extents();
    let requested = match lv.kind() {
        // A percentage covers all images together.
        Some(SegmentKind::Raid(raid)) if request.size.allows_fewer() => {
            (requested / (raid.legs.len() / raid.stripes()).max(1) as u32).min(old)
        }
        _ => round_up_to_stripes(lv, requested),
    };

    if requested == old {
        VgChangeError::SameSize(requested, old)
    } else {
        VgChangeError::NotLarger(requested, old)
    }
}

/// `lvextend`: extends an LV.
///
/// # Errors
/// There is not enough free space, or the new size is not larger.
pub fn extend(group: &VolumeGroup, request: &ExtendLv<'_>, context: &mut ChangeContext<'_>) -> ChangeResult {
    extend_with_type(group, request, None, context)
}

/// Returns the kind of segment that `lvextend --type` appends, if the LV may mix segment types. Only zero and error volumes may.
pub fn appendable_kind(lv: &LogicalVolume, segment_type: &str) -> Option<SegmentKind> {
    let without_storage = [ZERO_SEGMENT_TYPE, ERROR_SEGMENT_TYPE];
    match segment_type {
        _ if !without_storage.contains(&lv.segments.first()?.type_name()) => None,
        "linear" | "striped" => Some(SegmentKind::Striped(Striped::default())),
        name => without_storage.contains(&name).then(|| SegmentKind::Other(name.to_owned())),
    }
}

/// Like [`extend`], but the new extents get `segment_type` if [`appendable_kind`] allows it.
///
/// # Errors
/// See [`extend`].
pub fn extend_with_type(
    group: &VolumeGroup,
    request: &ExtendLv<'_>,
    segment_type: Option<&str>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let lv = extent_holding_lv(group, request.name)?;
    let old = lv.extents();
    let requested = request.size.new_extents(group, &request.choice, context)?;

    let added_extents = match request.is_added {
        true => requested,
        false if request.size.allows_fewer() => requested.saturating_sub(physical_extents_used(group, lv)),
        false => requested.saturating_sub(old),
    };
    if added_extents == 0 {
        return Err(nothing_to_extend(lv, request, requested));
    }
    if old.checked_add(added_extents).is_none_or(|new| new == u32::MAX) {
        return Err(too_large(group, u64::from(old) + u64::from(added_extents)));
    }

    let added_extents = limit_store(group, lv, added_extents, context)?;
    let name = lv.name.clone();
    let mut lv = lv.clone();
    lv.allocation = request.allocation.or(lv.allocation);

    let last = lv.segments.last().map(|segment| segment.kind.clone());
    let appended = segment_type.and_then(|name| appendable_kind(&lv, name));
    let fixed_stripes = match &last {
        Some(SegmentKind::Raid(raid)) => Some(raid.stripes()),
        Some(SegmentKind::Thin(_)) => Some(1),
        Some(SegmentKind::Mirror(_)) => MirrorParts::of(group, &lv).map(|parts| parts.stripes().0),
        _ => None,
    };

    if request.stripes.zip(fixed_stripes).is_some_and(|((stripes, _), fixed)| stripes.max(1) != fixed) {
        let kind = lv.segments.last().map_or("", |segment| segment.type_name());
        return Err(VgChangeError::Kind(name, format!("{kind} with --stripes")));
    }

    let is_virtual = |kind: &SegmentKind| Segment::new(0, 1, kind.clone()).descriptor().is_virtual;
    match appended.or(last) {
        Some(kind) if is_virtual(&kind) => {
            if request.stripes.is_some_and(|(stripes, _)| stripes > 1) {
                context.add_notice("Ignoring --stripes, because the new extents use no PV.".to_owned());
            }
            match lv.segments.last_mut().filter(|last| last.kind == kind) {
                Some(last) => last.extent_count += added_extents,
                None => lv.segments.push(Segment::new(old, added_extents, kind)),
            }
        }
        Some(SegmentKind::Raid(raid)) => {
            extend_raid(&mut next, &mut lv, &raid, added_extents, request, context)?;
        }
        Some(SegmentKind::Mirror(_)) => {
            let size = (added_extents, request.size.allows_fewer());
            mirror::extend(&mut next, &mut lv, size, &request.choice, context)?;
        }
        Some(SegmentKind::Striped(striped)) => {
            let (stripes, stripe_size) = new_stripes(group, &striped, request, context)?;
            let added_extents = round_to_stripe_boundary(group, added_extents, stripes, context)?;
            let allows_fewer = request.size.allows_fewer();

            let grow = GrowRequest {
                lv: &lv,
                extents: added_extents,
                legs: stripes.max(1),
                is_striped: true,
                allows_fewer,
            };

            let allocated = grow.allocate(&next, &request.choice)?;
            append(&mut lv, allocated, stripe_size);
        }
        _ => {
            let kind = lv.segments.last().map_or("", |segment| segment.type_name());
            return Err(VgChangeError::Kind(name, kind.to_owned()));
        }
    }

    let old_policy = group.lv(&name).and_then(|lv| lv.allocation);
    replace(next, &LogicalVolume { allocation: old_policy, ..lv })
}

/// Returns the stripe count and size for extents that follow the segment `last`. A stripe is at most one extent.
fn new_stripes(
    group: &VolumeGroup,
    last: &Striped,
    request: &ExtendLv<'_>,
    context: &mut ChangeContext<'_>,
) -> Result<(usize, u32), VgChangeError> {
    let (stripes, stripe_size) = request.stripes.unwrap_or((last.stripes.len().max(1), last.stripe_size));
    if stripes > 1 && !stripe_size.is_power_of_two() {
        return Err(VgChangeError::StripeSize(display_size(stripe_size.into())));
    }

    if stripes == 1
        || request.stripes.is_none()
        || stripe_size <= group.extent_size
        || !group.extent_size.is_power_of_two()
    {
        return Ok((stripes, stripe_size));
    }

    context.add_notice(format!(
        "Reducing stripe size {} to maximum, physical extent size {}.",
        display_size(stripe_size.into()),
        display_size(group.extent_size.into())
    ));

    Ok((stripes, group.extent_size))
}

/// Adds extents to a raid and to each of its images.
fn extend_raid(
    next: &mut VolumeGroup,
    lv: &mut LogicalVolume,
    raid: &Raid,
    added_extents: u32,
    request: &ExtendLv<'_>,
    context: &mut ChangeContext<'_>,
) -> Result<(), VgChangeError> {
    let needed = |extents| metadata_extents(next, extents, raid.region_size.unwrap_or(1));
    if needed(lv.extents() + added_extents) > needed(lv.extents()) {
        return Err(VgChangeError::Kind(
            lv.name.clone(),
            format!("{} whose metadata would have to grow", raid.level),
        ));
    }

    let allows_fewer = request.size.allows_fewer();
    let legs = raid.legs.len();
    let stripes = raid.stripes();

    // A percentage of the free extents covers all images together.
    let extents = if allows_fewer {
        added_extents / legs as u32
    } else {
        round_to_stripe_boundary(next, added_extents, stripes, context)? / stripes as u32
    };

    let allocated =
        GrowRequest { lv, extents, legs, is_striped: false, allows_fewer }.allocate(next, &request.choice)?;

    for (leg, raid_leg) in raid.legs.iter().enumerate() {
        let Some(image) = next.lv_mut(&raid_leg.image) else { continue };
        let leg_areas = allocated.iter().map(|part| crate::volume::allocate::AllocatedAreas {
            count: part.count,
            at: vec![part.at[leg]],
        });

        append(image, leg_areas.collect(), 0);
    }

    if let Some(last) = lv.segments.last_mut() {
        last.extent_count += allocated.iter().map(|part| part.count).sum::<u32>() * stripes as u32;
    }
    Ok(())
}

/// Returns the error for an LV that would have too many extents.
fn too_large(group: &VolumeGroup, extents: u64) -> VgChangeError {
    let size = |extents: u64| display_size(extents.saturating_mul(u64::from(group.extent_size)));
    VgChangeError::TooLarge(size(extents), size(1), size(u64::from(u32::MAX)))
}

/// Limits the growth of a snapshot store to the size that holds all blocks of its origin.
fn limit_store(
    group: &VolumeGroup,
    lv: &LogicalVolume,
    added_extents: u32,
    context: &mut ChangeContext<'_>,
) -> Result<u32, VgChangeError> {
    let Some(snapshot) = crate::volume::snapshot::snapshot_of_cow_store(group, &lv.name) else {
        return Ok(added_extents);
    };

    let origin = group.lv(&snapshot.origin).map_or(0, LogicalVolume::extents);
    let max_extents = crate::volume::snapshot::store_extents_max(group, origin, snapshot.chunk_size);
    let old = lv.extents();
    if old + added_extents <= max_extents {
        return Ok(added_extents);
    }

    let size = display_size(u64::from(max_extents) * u64::from(group.extent_size));
    context.add_notice(format!("Reached maximum COW size {size} ({max_extents} extents)."));

    if max_extents > old { Ok(max_extents - old) } else { Err(VgChangeError::LargestStore(old)) }
}

/// `lvreduce`: reduces an LV to `extents`. The data beyond the new end is lost, and this function cannot tell whether that data is in
/// use. For a snapshot store, `store_used` gives the number of sectors in use.
///
/// # Errors
/// The new size is not smaller, or the LV cannot be reduced.
pub fn reduce(group: &VolumeGroup, name: &str, extents: u32, store_used: Option<u64>) -> ChangeResult {
    let mut next = begin_change(group)?;
    let lv = extent_holding_lv(group, name)?;
    let old = lv.extents();

    if lv.name != name {
        return Err(VgChangeError::ReducePool(name.to_owned()));
    }
    if name.ends_with("_tmeta") {
        return Err(VgChangeError::ReduceMetadata(format!("{}/{name}", group.name)));
    }

    match extents {
        0 => return Err(VgChangeError::SizeZero),
        _ if extents == old => return Err(VgChangeError::SameSize(extents, old)),
        _ if extents > old => {
            let stripes =
                lv.segments.last().map_or(1, |segment| segment.extent_count / segment.area_extents().max(1));
            let added_extents = (extents - old).checked_next_multiple_of(stripes.max(1)).unwrap_or(0);
            return Err(VgChangeError::NotSmaller(old.saturating_add(added_extents), old));
        }
        _ => {}
    }

    if crate::volume::snapshot::has_snapshots(group, name) {
        return Err(VgChangeError::ReduceOrigin);
    }

    let size = |extents: u32| u64::from(extents) * u64::from(group.extent_size);
    if crate::volume::snapshot::snapshot_of_cow_store(group, name).is_some() {
        // If the usage is unknown, assume that the store is full.
        let used = store_used.unwrap_or(size(old));
        if used > size(extents) {
            let min_sectors = used.div_ceil(group.extent_size.into()) * u64::from(group.extent_size);
            return Err(VgChangeError::ReduceStore(
                name.to_owned(),
                display_size(used),
                display_size(min_sectors),
            ));
        }
    }

    let mut lv = lv.clone();
    let images: Vec<String> = match lv.kind() {
        Some(SegmentKind::Raid(raid)) if raid.level == "raid1" => {
            raid.legs.iter().map(|leg| leg.image.clone()).collect()
        }
        Some(SegmentKind::Mirror(_)) => MirrorParts::of(group, &lv)
            .iter()
            .flat_map(|parts| &parts.images)
            .map(|image| image.name.clone())
            .collect(),
        Some(SegmentKind::Striped(_)) => Vec::new(),
        Some(_) if lv.segments.first().is_some_and(|segment| segment.descriptor().is_virtual) => Vec::new(),
        _ => {
            let kind = lv.segments.first().map_or("", |segment| segment.type_name());
            return Err(VgChangeError::Kind(name.to_owned(), kind.to_owned()));
        }
    };

    // Striped images end at a stripe boundary.
    let extents = images
        .iter()
        .filter_map(|image| group.lv(image))
        .map(|image| round_up_to_stripes(image, extents))
        .max()
        .unwrap_or(extents);

    for image in images {
        if let Some(image) = next.lv_mut(&image) {
            truncate_lv(image, extents);
        }
    }

    truncate_lv(&mut lv, extents);
    if lv.extents() == old {
        return Err(VgChangeError::SameSize(old, old));
    }

    replace(next, &lv)
}

/// Truncates an LV to `extents`, rounded up so that all stripes keep the same length.
fn truncate_lv(lv: &mut LogicalVolume, extents: u32) {
    let extents = round_up_to_stripes(lv, extents);
    lv.segments.retain(|segment| segment.start_extent < extents);

    if let Some(last) = lv.segments.last_mut() {
        last.extent_count = last.extent_count.min(extents - last.start_extent);
    }
}

/// Returns the size that an LV gets if it is truncated to `extents`, rounded up to whole stripes.
fn round_up_to_stripes(lv: &LogicalVolume, extents: u32) -> u32 {
    let Some(last) = lv.segments.iter().rfind(|segment| segment.start_extent < extents) else {
        return extents;
    };

    let stripes = match &last.kind {
        SegmentKind::Striped(striped) => striped.stripes.len().max(1) as u32,
        _ => 1,
    };

    last.start_extent + (extents - last.start_extent).next_multiple_of(stripes)
}

/// Replaces an LV in the VG. If the LV is a pool's data volume, also resizes the pool.
fn replace(mut group: VolumeGroup, lv: &LogicalVolume) -> ChangeResult {
    let extents = lv.extents();
    for other in &mut group.lvs {
        for segment in &mut other.segments {
            if matches!(&segment.kind, SegmentKind::ThinPool(pool) if pool.data == lv.name) {
                segment.extent_count = extents;
            }
        }
        if other.name == lv.name {
            other.clone_from(lv);
        }
    }

    finish_change(group)
}
