//! LV conversions: adding and removing raid1 images, and merging snapshots into their origins.

use crate::metadata::vg::{Flags, Raid, RaidLeg, Segment, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change, begin_change_allowing_missing_pvs, finish_change};
use crate::volume::extent_map::pvs;
use crate::volume::growth::{GrowRequest, append};
use crate::volume::pv_selection::PvSelection;
use crate::volume::segment_limits::{ERROR_SEGMENT_TYPE, IMAGES_MAX, metadata_extents, region_size_for};
use crate::volume::{ChangeContext, ChangeResult, VgChangeError};

/// `lvconvert -m1`: adds an image to a linear LV or a raid1, on PVs that hold no image yet. The new image is marked for rebuild.
/// If the LV is linear, the new raid1 gets regions of `region_size` sectors.
///
/// # Errors
/// No other PV has enough free space, or the LV has another type.
pub fn add_image(
    group: &VolumeGroup,
    name: &str,
    choice: &PvSelection,
    region_size: Option<u32>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    add_one_image(begin_change(group)?, group, (name, choice), region_size, context)
}

fn add_one_image(
    mut next: VolumeGroup,
    group: &VolumeGroup,
    (name, choice): (&str, &PvSelection),
    region_size: Option<u32>,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let lv = find_convertible_lv(group, name)?;
    let choice = choice.clone().without(&pvs_of_surviving_images(group, lv));
    let extents = lv.extents();

    let raid = match lv.kind() {
        Some(SegmentKind::Raid(raid)) if raid.level == "raid1" => raid.clone(),
        Some(SegmentKind::Striped(striped)) if striped.stripes.len() == 1 => {
            let region_size = region_size_for(
                group,
                extents,
                region_size.unwrap_or(crate::volume::segment_limits::REGION_SIZE),
            );
            let mut raid =
                Raid { level: "raid1".to_owned(), region_size: Some(region_size), ..Raid::default() };

            // The existing extents become the first image.
            let mut image = context.new_lv(format!("{name}_rimage_0"), Flags::READ.with(&Flags::WRITE));
            image.segments.clone_from(&lv.segments);

            let same_pvs = PvSelection::all(group).only(&pvs(group, name));
            let metadata = match allocate_rmeta(&next, name, 0, extents, region_size, &same_pvs, context) {
                Ok(metadata) => metadata,
                // The image's own PV is full, so put its metadata elsewhere.
                Err(_) => allocate_rmeta(&next, name, 0, extents, region_size, &choice, context)?,
            };

            raid.legs.push(RaidLeg { metadata: Some(metadata.name.clone()), image: image.name.clone() });

            // Remove the extents from the top-level LV, so that they never have two owners.
            if let Some(lv) = next.lv_mut(name) {
                lv.segments.clear();
            }

            next.lvs.extend([image, metadata]);
            raid
        }
        _ => return Err(wrong_type_error(lv)),
    };

    if raid.legs.len() >= IMAGES_MAX {
        return Err(VgChangeError::Images(name.to_owned(), raid.legs.len() + 1));
    }

    let number = |leg: &RaidLeg| leg.image.rsplit('_').next().and_then(|number| number.parse::<u32>().ok());
    let number = raid.legs.iter().filter_map(number).max().map_or(0, |highest| highest + 1);
    let region_size = raid.region_size.unwrap_or(crate::volume::segment_limits::REGION_SIZE);
    let metadata = allocate_rmeta(&next, name, number, extents, region_size, &choice, context)?;

    next.lvs.push(metadata.clone());
    let mut image = context.new_lv(format!("{name}_rimage_{number}"), Flags::READ.with(&Flags::WRITE));
    image.flags.set(&Flags::REBUILD, true);

    let grow = GrowRequest { lv: &image, extents, legs: 1, is_striped: true, allows_fewer: false };
    let allocated = grow.allocate(&next, &choice)?;
    append(&mut image, allocated, 0);

    let mut raid = raid;
    raid.legs.push(RaidLeg { metadata: Some(metadata.name), image: image.name.clone() });
    next.lvs.push(image);
    set_segment(&mut next, name, extents, raid);

    finish_change(next)
}

pub(crate) fn find_convertible_lv<'g>(
    group: &'g VolumeGroup,
    name: &str,
) -> Result<&'g LogicalVolume, VgChangeError> {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    crate::volume::unsupported::check(group, name, "convert")?;

    if crate::volume::pvmove::is_moving(group, name) {
        Err(VgChangeError::Locked("convert", name.to_owned()))
    } else {
        Ok(lv)
    }
}

fn wrong_type_error(lv: &LogicalVolume) -> VgChangeError {
    let kind = lv.segments.first().map_or("", Segment::type_name);
    VgChangeError::Kind(lv.name.clone(), kind.to_owned())
}

/// Returns the PVs that a new image must avoid. An image that has lost one of its PVs gives no redundancy, so its other PVs may be
/// used.
fn pvs_of_surviving_images(group: &VolumeGroup, lv: &LogicalVolume) -> Vec<usize> {
    let Some(raid) = lv.raid() else { return pvs(group, &lv.name) };

    let legs = raid.legs.iter().filter(|leg| !is_on_missing_pv(group, &leg.image));
    legs.flat_map(|leg| leg.metadata.iter().chain([&leg.image])).flat_map(|part| pvs(group, part)).collect()
}

/// Whether a part of a raid has only error segments, because `vgreduce --removemissing --force` has removed its PV.
pub fn is_placeholder(part: &LogicalVolume) -> bool {
    part.segments.iter().all(|segment| segment.type_name() == ERROR_SEGMENT_TYPE)
}

/// Whether a raid has an image or a metadata volume for which [`is_placeholder`] is true.
pub fn has_placeholder(group: &VolumeGroup, lv: &LogicalVolume) -> bool {
    let Some(raid) = lv.raid() else { return false };

    let parts = raid.legs.iter().flat_map(|leg| leg.metadata.iter().chain([&leg.image]));
    parts.filter_map(|part| group.lv(part)).any(is_placeholder)
}

pub(crate) fn allocate_rmeta(
    group: &VolumeGroup,
    name: &str,
    number: u32,
    extents: u32,
    region_size: u32,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> Result<LogicalVolume, VgChangeError> {
    let mut lv = context.new_lv(format!("{name}_rmeta_{number}"), Flags::READ.with(&Flags::WRITE));
    let extents = metadata_extents(group, extents, region_size);
    let grow = GrowRequest { lv: &lv, extents, legs: 1, is_striped: true, allows_fewer: false };
    let allocated = grow.allocate(group, choice)?;

    append(&mut lv, allocated, 0);
    Ok(lv)
}

pub(crate) fn set_segment(group: &mut VolumeGroup, name: &str, extents: u32, raid: Raid) {
    if let Some(lv) = group.lv_mut(name) {
        lv.segments = vec![Segment::new(0, extents, SegmentKind::Raid(raid))];
    }
}

/// Whether all or part of an image is on a missing PV.
fn is_on_missing_pv(group: &VolumeGroup, image: &str) -> bool {
    let pvs = pvs(group, image);
    pvs.is_empty() || pvs.iter().any(|&pv| group.pvs.get(pv).is_none_or(|pv| pv.flags.has(&Flags::MISSING)))
}

/// Whether an image is in sync, according to the VG metadata.
fn is_image_complete(group: &VolumeGroup, image: &str) -> bool {
    group.lv(image).is_some_and(|lv| !lv.flags.has(&Flags::REBUILD)) && !is_on_missing_pv(group, image)
}

/// Returns the positions of a raid1's images that are not in sync.
pub fn incomplete_images(group: &VolumeGroup, name: &str) -> Vec<usize> {
    match group.lv(name).and_then(|lv| lv.kind()) {
        Some(SegmentKind::Raid(raid)) => {
            let legs = raid.legs.iter().enumerate();
            legs.filter(|(_, leg)| !is_image_complete(group, &leg.image)).map(|(at, _)| at).collect()
        }
        _ => Vec::new(),
    }
}

/// `lvconvert --repair` of a raid1: replaces the images on missing PVs with new ones. Also returns how many were replaced.
///
/// # Errors
/// No intact image is left, or no other PV has enough free space.
pub fn repair(
    group: &VolumeGroup,
    name: &str,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> Result<(VolumeGroup, usize), VgChangeError> {
    let lv = find_convertible_lv(group, name)?;
    let raid = lv.raid().ok_or_else(|| wrong_type_error(lv))?;

    let count = raid.legs.iter().filter(|leg| is_on_missing_pv(group, &leg.image)).count();
    if raid.level != "raid1" && count > 0 {
        let is_lost = |leg: &RaidLeg| is_on_missing_pv(group, &leg.image);
        return Ok((replace_legs(group, lv, is_lost, choice, context)?, count));
    }

    let mut repaired = begin_change_allowing_missing_pvs(group)?;
    for _ in 0..count {
        repaired = add_one_image(repaired.clone(), &repaired, (name, choice), None, context)?;
        repaired = remove_one_image(repaired.clone(), &repaired, name, &[])?;
    }

    Ok((repaired, count))
}

/// `lvconvert --replace`: replaces the images of a raid that have extents on the PVs `on`. The new images are marked for rebuild.
///
/// # Errors
/// The raid has no image on those PVs, its data would be lost, or no other PV has enough free space.
pub fn replace_images(
    group: &VolumeGroup,
    name: &str,
    on: &[usize],
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let is_on_pvs = |leg: &RaidLeg| {
        leg.metadata.iter().chain([&leg.image]).flat_map(|part| pvs(group, part)).any(|pv| on.contains(&pv))
    };
    replace_legs(group, find_convertible_lv(group, name)?, is_on_pvs, choice, context)
}

/// Replaces legs in their positions, which determine what a raid10 stores on them.
fn replace_legs(
    group: &VolumeGroup,
    lv: &LogicalVolume,
    is_replaced: impl Fn(&RaidLeg) -> bool,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let raid = lv.raid().ok_or_else(|| wrong_type_error(lv))?;
    if !raid.legs.iter().any(&is_replaced) {
        return Err(VgChangeError::NoImageOnPvs(lv.name.clone()));
    }

    if !raid
        .mirror_sets()
        .all(|set| set.iter().any(|leg| !is_replaced(leg) && is_image_complete(group, &leg.image)))
    {
        return Err(VgChangeError::LastImage(lv.name.clone()));
    }

    let mut next = begin_change_allowing_missing_pvs(group)?;
    let old_pvs = pvs(group, &lv.name);
    let metadata_extents = metadata_extents(
        group,
        lv.extents(),
        raid.region_size.unwrap_or(crate::volume::segment_limits::REGION_SIZE),
    );

    for leg in raid.legs.iter().filter(|leg| is_replaced(leg)) {
        let choice = choice.clone().without(&old_pvs).without(&pvs(&next, &lv.name));
        let metadata = leg.metadata.iter().map(|name| (name, metadata_extents));
        for (name, extents) in metadata.chain([(&leg.image, lv.extents() / raid.stripes() as u32)]) {
            let mut new = context.new_lv(name.clone(), Flags::READ.with(&Flags::WRITE));
            new.flags.set(&Flags::REBUILD, *name == leg.image);

            let allocated = GrowRequest { lv: &new, extents, legs: 1, is_striped: true, allows_fewer: false }
                .allocate(&next, &choice)?;
            append(&mut new, allocated, 0);
            next.lvs.retain(|old| old.name != *name);
            next.lvs.push(new);
        }
    }

    finish_change(next)
}

/// `lvconvert --splitmirrors 1`: turns an image of a raid1 into the linear LV `new`. The image is the last one on the PVs `on`, or
/// on any PV if that list is empty.
///
/// # Errors
/// The LV is not a raid1 whose images are all in sync, or the name is taken.
pub fn split_image(
    group: &VolumeGroup,
    name: &str,
    new: &str,
    on: &[usize],
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let new = crate::volume::names::new_name(group, Some(new))?;
    if !incomplete_images(group, name).is_empty() {
        return Err(VgChangeError::LastImage(name.to_owned()));
    }

    let mut next = remove_one_image(begin_change(group)?, group, name, on)?;
    let is_free = |image: &&LogicalVolume| next.lvs.iter().all(|lv| lv.segments != image.segments);
    let image = images(group, name).into_iter().filter_map(|image| group.lv(image)).find(is_free);
    let segments = image.ok_or_else(|| VgChangeError::NoImageOnPvs(name.to_owned()))?.segments.clone();
    let flags = Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE);

    next.lvs.push(LogicalVolume { segments, ..context.new_lv(new, flags) });
    finish_change(next)
}

/// `lvconvert -m0` or `-m-1`: removes one image. Unless `on` is empty, only the images on those PVs are candidates. Removes a candidate
/// that is not in sync if there is one, and otherwise the last candidate. If only one image remains, the LV becomes linear.
///
/// # Errors
/// The LV is not a raid1 or has no image on those PVs, or no in-sync image would remain.
pub fn remove_image(group: &VolumeGroup, name: &str, on: &[usize]) -> ChangeResult {
    // Allow missing PVs, because a failed disk is a common reason to remove an image.
    remove_one_image(begin_change_allowing_missing_pvs(group)?, group, name, on)
}

/// Whether any image of a raid has extents on the PV.
pub fn has_image_on(group: &VolumeGroup, name: &str, pv: usize) -> bool {
    images(group, name).iter().any(|image| pvs(group, image).contains(&pv))
}

/// The names of a raid's images, in order. Empty for other volumes.
pub fn images<'g>(group: &'g VolumeGroup, name: &str) -> Vec<&'g str> {
    match group.lv(name).and_then(|lv| lv.kind()) {
        Some(SegmentKind::Raid(raid)) => raid.legs.iter().map(|leg| leg.image.as_str()).collect(),
        _ => Vec::new(),
    }
}

/// Records which images of a running raid are in sync. `current` lists the positions of the in-sync images.
///
/// The metadata lags behind the running raid: it records a finished rebuild late, and never records a failed image.
pub fn with_current_images(group: &VolumeGroup, name: &str, current: &[usize]) -> VolumeGroup {
    let mut next = group.clone();
    for (at, image) in
        images(group, name).into_iter().enumerate().filter(|(_, image)| !is_on_missing_pv(group, image))
    {
        if let Some(image) = next.lv_mut(image) {
            image.flags.set(&Flags::REBUILD, !current.contains(&at));
        }
    }

    next
}

fn remove_one_image(mut next: VolumeGroup, group: &VolumeGroup, name: &str, on: &[usize]) -> ChangeResult {
    let lv = find_convertible_lv(group, name)?;
    let raid = lv.raid().ok_or_else(|| wrong_type_error(lv))?;
    if raid.level != "raid1" {
        return Err(wrong_type_error(lv));
    }

    let is_on_pvs = |leg: &RaidLeg| on.is_empty() || pvs(group, &leg.image).iter().any(|pv| on.contains(pv));
    let candidates = || raid.legs.iter().enumerate().rev().filter(|(_, leg)| is_on_pvs(leg));
    let incomplete = candidates().find(|(_, leg)| is_on_missing_pv(group, &leg.image));
    let incomplete =
        incomplete.or_else(|| candidates().find(|(_, leg)| !is_image_complete(group, &leg.image)));
    let (removed, _) = incomplete
        .or_else(|| candidates().next())
        .ok_or_else(|| VgChangeError::NoImageOnPvs(name.to_owned()))?;

    let mut raid = raid.clone();
    let removed = raid.legs.remove(removed);
    if !raid.legs.iter().any(|leg| is_image_complete(group, &leg.image)) {
        return Err(VgChangeError::LastImage(name.to_owned()));
    }

    let names = |leg: RaidLeg| leg.metadata.into_iter().chain([leg.image]);
    let removed: Vec<String> = names(removed).collect();
    next.lvs.retain(|lv| !removed.contains(&lv.name));

    if let [last] = &raid.legs[..] {
        let segments = next.lv(&last.image).map(|image| image.segments.clone()).unwrap_or_default();
        let sub_lvs: Vec<String> = names(last.clone()).collect();
        next.lvs.retain(|lv| !sub_lvs.contains(&lv.name));

        if let Some(lv) = next.lv_mut(name) {
            lv.flags.set(&Flags::NOTSYNCED, false);
            lv.segments = segments;
        }
    } else {
        set_segment(&mut next, name, lv.extents(), raid);
    }

    finish_change(next)
}

/// Records that an image's rebuild has finished.
///
/// # Errors
/// The LV does not exist.
pub fn mark_image_rebuilt(group: &VolumeGroup, image: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    let no_lv = || VgChangeError::NoLv(image.to_owned(), group.name.clone());
    next.lv_mut(image).ok_or_else(no_lv)?.flags.set(&Flags::REBUILD, false);
    Ok(next)
}

/// `lvconvert --merge`: starts merging a snapshot. From now on, the origin shows the snapshot's contents while the exceptions are
/// copied back.
///
/// # Errors
/// The LV is not a snapshot, its origin is hidden or read-only, or another snapshot of the origin is being merged.
pub fn merge_snapshot(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    let lv = find_convertible_lv(group, name)?;
    let Some(snapshot) = crate::volume::snapshot::snapshot_of_cow_store(group, name) else {
        return Err(wrong_type_error(lv));
    };

    // A snapshot with a hidden origin (a sparse volume) stays visible, so it could be written during the merge.
    if group.lv(&snapshot.origin).is_none_or(|origin| !origin.flags.has(&Flags::VISIBLE)) {
        return Err(VgChangeError::NoOrigin(name.to_owned()));
    }

    if group.lv(&snapshot.origin).is_some_and(|origin| !origin.flags.has(&Flags::WRITE)) {
        let path = |name: &str| format!("{}/{name}", group.name);
        return Err(VgChangeError::ReadOnlyOrigin(path(name), path(&snapshot.origin)));
    }

    if crate::volume::snapshot::all(group).any(|other| other.origin == snapshot.origin && other.is_merging) {
        return Err(VgChangeError::Merging(snapshot.origin.clone()));
    }

    for lv in &mut next.lvs {
        let flags = &mut lv.flags;
        for segment in &mut lv.segments {
            if let SegmentKind::Snapshot(snapshot) = &mut segment.kind
                && snapshot.store == name
            {
                snapshot.is_merging = true;
                flags.set(&Flags::VISIBLE, false);
            }
        }
    }

    finish_change(next)
}

/// Removes a snapshot whose merge has finished, or cannot finish because the snapshot is invalid.
///
/// # Errors
/// The LV is not a merging snapshot.
pub fn snapshot_merged(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    match crate::volume::snapshot::snapshot_of_cow_store(group, name) {
        Some(snapshot) if snapshot.is_merging => crate::volume::remove::remove_with_sub_lvs(&mut next, name)?,
        _ => return Err(VgChangeError::NoLv(name.to_owned(), group.name.clone())),
    }

    finish_change(next)
}
