//! Volumes of lvm2's `mirror` segment type: hidden `_mimage_N` volumes with the same data, and optionally a `_mlog` volume that marks
//! the regions in which they may differ.
//!
//! The first image is the source of every resync. An image that Plinth adds has the REBUILD flag until it has all data. lvm2 sets no
//! such flag, so only a clean log shows that another image is complete.

use crate::metadata::vg::{Allocation, Flags, Mirror, Raid, RaidLeg, Segment, SegmentArea, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::allocate::AllocatedAreas;
use crate::volume::change_context::{begin_change, begin_change_allowing_missing_pvs, finish_change};
use crate::volume::convert::allocate_rmeta;
pub use crate::volume::error::MirrorError;
use crate::volume::extent_map::pvs;
use crate::volume::growth::{GrowRequest, append, round_to_stripe_boundary};
use crate::volume::mirror_parts::{IMAGES_MAX, Stripes};
pub use crate::volume::mirror_parts::{MirrorParts, is_lost};
use crate::volume::names::new_name;
use crate::volume::pv_selection::PvSelection;
use crate::volume::segment_limits::{REGION_SIZE, region_size_for};
use crate::volume::{ChangeContext, ChangeResult, VgChangeError, display_size};

/// The minimum region size, in sectors.
const REGION_SIZE_MIN: u32 = 8;
const LOG_HEADER_BYTES: u64 = 1024;

/// Where a new mirror keeps its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogPlacement {
    /// In memory.
    Core,
    /// On a PV without an image if possible, or else on any PV.
    Disk,
    /// On a PV without an image, unless the allocation policy is `anywhere`.
    SeparateDisk,
}

/// The layout of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MirrorLayout {
    /// The number of images, including the first.
    pub images: usize,
    /// The region size in sectors, or `None` for the default. An existing mirror keeps its own.
    pub region_size: Option<u32>,
    /// Where the log is.
    pub log: LogPlacement,
}

fn log_extents(group: &VolumeGroup, extents: u32, region_size: u32) -> u32 {
    let regions = (u64::from(extents) * u64::from(group.extent_size)).div_ceil(region_size.max(1).into());
    // The kernel rounds the bitmap up to whole words.
    let sectors = (LOG_HEADER_BYTES + regions.div_ceil(64) * 8).div_ceil(512);
    u32::try_from(sectors.div_ceil(group.extent_size.into())).unwrap_or(u32::MAX)
}

fn policy(group: &VolumeGroup, lv: &LogicalVolume) -> Option<Allocation> {
    lv.allocation.or(group.allocation)
}

/// Returns the fields of a mirror without images, after checking the layout.
fn empty_mirror(group: &VolumeGroup, extents: u32, layout: MirrorLayout) -> Result<Mirror, MirrorError> {
    let region_size = layout.region_size.unwrap_or(REGION_SIZE);
    if !region_size.is_power_of_two() || region_size < REGION_SIZE_MIN {
        return Err(MirrorError::RegionSize(display_size(region_size.into())));
    }

    Ok(Mirror { region_size: Some(region_size_for(group, extents, region_size)), ..Mirror::default() })
}

fn check_image_count(images: usize) -> Result<(), MirrorError> {
    if (2..=IMAGES_MAX).contains(&images) { Ok(()) } else { Err(MirrorError::ImageCount(images)) }
}

fn new_part(lv: &LogicalVolume, suffix: &str, context: &mut ChangeContext<'_>) -> LogicalVolume {
    let part = context.new_lv(format!("{}_{suffix}", lv.name), Flags::READ.with(&Flags::WRITE));
    LogicalVolume { allocation: lv.allocation, ..part }
}

/// Allocates `extents` extents for each of `images` images. With `allows_fewer`, `extents` is an upper limit for all images together.
/// Also returns the number of extents that each image gets.
fn allocate_images(
    (group, choice): (&VolumeGroup, &PvSelection),
    lv: &LogicalVolume,
    (extents, allows_fewer): (u32, bool),
    (images, stripes): (usize, usize),
    context: &mut ChangeContext<'_>,
) -> Result<(Vec<AllocatedAreas>, u32), VgChangeError> {
    let legs = images * stripes;
    let extents = match allows_fewer {
        true => (extents / legs as u32).max(1),
        false => round_to_stripe_boundary(group, extents, stripes, context)? / stripes as u32,
    };

    let allocated =
        GrowRequest { lv, extents, legs, is_striped: false, allows_fewer }.allocate(group, choice)?;
    let extents = allocated.iter().map(|part| part.count).sum::<u32>() * stripes as u32;
    Ok((allocated, extents))
}

/// Appends the areas of the image at position `number` to it.
fn append_areas(
    image: &mut LogicalVolume,
    allocated: &[AllocatedAreas],
    number: usize,
    (stripes, size): Stripes,
) {
    let areas = |part: &AllocatedAreas| AllocatedAreas {
        count: part.count,
        at: part.at[number * stripes..][..stripes].to_vec(),
    };
    append(image, allocated.iter().map(areas).collect(), size);
}

fn push_image(group: &mut VolumeGroup, mirror: &mut Mirror, image: LogicalVolume) {
    mirror.images.push(SegmentArea::Lv { name: image.name.clone(), extent: 0 });
    group.lvs.push(image);
}

fn image_names(mirror: &Mirror) -> impl Iterator<Item = &str> {
    mirror
        .images
        .iter()
        .filter_map(|area| if let SegmentArea::Lv { name, .. } = area { Some(&**name) } else { None })
}

/// Allocates the log of a mirror with `extents` extents. Like lvm2, it prefers the last PV.
fn add_log(
    group: &mut VolumeGroup,
    (lv, mirror, extents): (&LogicalVolume, &mut Mirror, u32),
    placement: LogPlacement,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> Result<(), VgChangeError> {
    if placement == LogPlacement::Core {
        return Ok(());
    }

    let mut log = new_part(lv, "mlog", context);
    let extents = log_extents(group, extents, mirror.region_size.unwrap_or(REGION_SIZE));
    let used: Vec<usize> = image_names(mirror).flat_map(|image| pvs(group, image)).collect();
    let mut choice = choice.clone();

    choice.pvs.reverse();
    let grow = GrowRequest { lv: &log, extents, legs: 1, is_striped: true, allows_fewer: false };
    let may_share = placement == LogPlacement::Disk || policy(group, lv) == Some(Allocation::Anywhere);

    let allocated = match grow.allocate(group, &choice.clone().without(&used)) {
        Err(_) if may_share => grow.allocate(group, &choice),
        separate => separate,
    }?;

    append(&mut log, allocated, 0);
    mirror.log = Some(log.name.clone());
    group.lvs.push(log);
    Ok(())
}

/// Returns the VG with a new mirror. With `allows_fewer`, `extents` is an upper limit for all images together.
pub(crate) fn add_mirror(
    group: &VolumeGroup,
    mut lv: LogicalVolume,
    (extents, allows_fewer): (u32, bool),
    (layout, stripes, choice): (MirrorLayout, Stripes, &PvSelection),
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    check_image_count(layout.images)?;
    let (allocated, extents) =
        allocate_images((group, choice), &lv, (extents, allows_fewer), (layout.images, stripes.0), context)?;
    let mut next = group.clone();
    let mut mirror = empty_mirror(group, extents, layout)?;

    for leg in 0..layout.images {
        let mut image = new_part(&lv, &format!("mimage_{leg}"), context);
        append_areas(&mut image, &allocated, leg, stripes);
        push_image(&mut next, &mut mirror, image);
    }

    let for_log = log_extents(group, extents, mirror.region_size.unwrap_or(REGION_SIZE));
    match add_log(&mut next, (&lv, &mut mirror, extents), layout.log, choice, context) {
        // The images have taken all free extents, so make them smaller.
        Err(_) if allows_fewer && extents > for_log * stripes.0 as u32 => {
            return add_mirror(
                group,
                lv,
                (extents - for_log * stripes.0 as u32, false),
                (layout, stripes, choice),
                context,
            );
        }
        result => result?,
    }

    lv.segments = vec![Segment::new(0, extents, SegmentKind::Mirror(mirror))];
    next.lvs.push(lv);
    Ok(next)
}

/// Adds extents to a mirror and to each of its images. With `allows_fewer`, `extents` is an upper limit for all images together.
pub(crate) fn extend(
    next: &mut VolumeGroup,
    lv: &mut LogicalVolume,
    (extents, allows_fewer): (u32, bool),
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> Result<(), VgChangeError> {
    let parts = MirrorParts::of(next, lv).ok_or_else(|| MirrorError::WrongType(lv.name.clone()))?;
    let stripes = parts.stripes();
    let (allocated, added) = allocate_images(
        (next, choice),
        lv,
        (extents, allows_fewer),
        (parts.images.len(), stripes.0),
        context,
    )?;

    let extents = lv.extents().saturating_add(added);
    if parts.log.is_some_and(|log| log.extents() < log_extents(next, extents, parts.region_size)) {
        return Err(MirrorError::LogTooSmall(lv.name.clone()).into());
    }

    let names: Vec<String> = parts.images.iter().map(|image| image.name.clone()).collect();
    for (leg, name) in names.iter().enumerate() {
        if let Some(image) = next.lv_mut(name) {
            append_areas(image, &allocated, leg, stripes);
        }
    }

    lv.segments[0].extent_count = extents;
    Ok(())
}

fn check_linear_images(lv: &LogicalVolume, parts: &MirrorParts<'_>) -> Result<(), MirrorError> {
    let is_linear = parts.images.iter().flat_map(|image| &image.segments).all(|s| s.areas().len() == 1);
    if is_linear { Ok(()) } else { Err(MirrorError::StripedImages(lv.name.clone())) }
}

/// Looks up a mirror that may be converted.
fn find<'g>(
    group: &'g VolumeGroup,
    name: &str,
) -> Result<(&'g LogicalVolume, MirrorParts<'g>), VgChangeError> {
    let lv = crate::volume::convert::find_convertible_lv(group, name)?;
    Ok((lv, MirrorParts::of(group, lv).ok_or_else(|| MirrorError::WrongType(name.to_owned()))?))
}

/// Removes images or the log from a mirror. If one image remains, the LV becomes linear. The caller must know that the first
/// remaining image is in sync, or that no better one exists.
///
/// # Errors
/// The LV is not a mirror, or no image with its data would remain.
pub fn remove_parts(group: &VolumeGroup, name: &str, removed: &[String]) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    find(group, name)?;
    remove_from(&mut next, name, removed)?;
    finish_change(next)
}

/// Removes the parts on missing PVs from each mirror that has an image on other PVs.
pub(crate) fn without_lost_parts(group: &VolumeGroup) -> ChangeResult {
    let mut next = group.clone();
    for lv in &group.lvs {
        let Some(parts) = MirrorParts::of(group, lv) else { continue };
        let lost = parts.lost(group);
        if !lost.is_empty() && parts.images.iter().any(|image| !lost.contains(&image.name)) {
            find(group, &lv.name)?;
            remove_from(&mut next, &lv.name, &lost)?;
        }
    }

    Ok(next)
}

/// Records that these images have all data. PVs may be missing, because that is when images are replaced.
///
/// # Errors
/// The VG cannot be changed.
pub fn mark_rebuilt(group: &VolumeGroup, images: &[String]) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    for lv in next.lvs.iter_mut().filter(|lv| images.contains(&lv.name)) {
        lv.flags.set(&Flags::REBUILD, false);
    }
    Ok(next)
}

/// Like [`remove_parts`], as one step of a larger change.
fn remove_from(group: &mut VolumeGroup, name: &str, removed: &[String]) -> Result<(), VgChangeError> {
    let parts = MirrorParts::named(group, name).ok_or_else(|| MirrorError::WrongType(name.to_owned()))?;
    if !parts.survives(removed) {
        return Err(VgChangeError::LastImage(name.to_owned()));
    }

    let remaining: Vec<_> = parts.images.iter().filter(|image| !removed.contains(&image.name)).collect();
    let linear = if let [last] = remaining[..] { Some(last.segments.clone()) } else { None };
    let is_removed = |part: &String| linear.is_some() || removed.contains(part);
    let removed: Vec<String> = parts.all().map(|part| part.name.clone()).filter(is_removed).collect();

    group.lvs.retain(|lv| !removed.contains(&lv.name));
    let Some(lv) = group.lv_mut(name) else { return Ok(()) };

    if let Some(segments) = linear {
        lv.segments = segments;
        lv.flags.set(&Flags::NOTSYNCED, false);
    } else if let SegmentKind::Mirror(mirror) = &mut lv.segments[0].kind {
        mirror.images.retain(|area| !matches!(area, SegmentArea::Lv { name, .. } if removed.contains(name)));
        mirror.log.take_if(|log| removed.contains(log));
    }

    Ok(())
}

/// Gives a linear LV or a mirror this layout, by adding images and by adding or removing the log. If it adds images to a mirror that
/// keeps its log, the caller must zero the start of that log.
///
/// # Errors
/// The LV has another type, or the PVs have too little free space.
pub fn grow(
    group: &VolumeGroup,
    name: &str,
    layout: MirrorLayout,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    check_image_count(layout.images)?;
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let lv = crate::volume::convert::find_convertible_lv(group, name)?;
    let mut mirror = match (MirrorParts::of(group, lv), &lv.segments[..]) {
        (Some(parts), [Segment { kind: SegmentKind::Mirror(mirror), .. }]) => {
            if layout.images > parts.images.len() {
                check_linear_images(lv, &parts)?;
                if lv.flags.has(&Flags::NOTSYNCED) {
                    return Err(MirrorError::NotSynced(name.to_owned()).into());
                }
            }
            mirror.clone()
        }
        _ => start_mirror(&mut next, lv, layout, context)?,
    };

    if let Some(log) = mirror.log.take_if(|_| layout.log == LogPlacement::Core) {
        next.lvs.retain(|lv| lv.name != log);
    }

    while mirror.images.len() < layout.images {
        add_image(&mut next, (lv, &mut mirror), layout.log, choice, context)?;
    }

    let needs_log = mirror.log.is_none() && layout.log != LogPlacement::Core;
    if needs_log {
        add_log(&mut next, (lv, &mut mirror, lv.extents()), layout.log, choice, context)?;
    }

    if let Some(changed) = next.lv_mut(name) {
        changed.segments = vec![Segment::new(0, lv.extents(), SegmentKind::Mirror(mirror))];
        // With this flag, a new log would count as clean.
        changed.flags.set(&Flags::NOTSYNCED, lv.flags.has(&Flags::NOTSYNCED) && !needs_log);
    }

    finish_change(next)
}

/// Moves the extents of a linear LV into the first image of a new mirror.
fn start_mirror(
    next: &mut VolumeGroup,
    lv: &LogicalVolume,
    layout: MirrorLayout,
    context: &mut ChangeContext<'_>,
) -> Result<Mirror, VgChangeError> {
    let is_linear =
        |segment: &Segment| matches!(&segment.kind, SegmentKind::Striped(s) if s.stripes.len() == 1);
    let is_store = crate::volume::snapshot::snapshot_of_cow_store(next, &lv.name).is_some();
    if is_store || !lv.flags.has(&Flags::VISIBLE) || !lv.segments.iter().all(is_linear) {
        return Err(MirrorError::WrongType(lv.name.clone()).into());
    }

    let mut mirror = empty_mirror(next, lv.extents(), layout)?;
    let mut image = new_part(lv, "mimage_0", context);

    if let Some(lv) = next.lv_mut(&lv.name) {
        std::mem::swap(&mut lv.segments, &mut image.segments);
    }

    push_image(next, &mut mirror, image);
    Ok(mirror)
}

/// Adds an image that must be rebuilt, on PVs that hold no other image, and if possible not the log either.
fn add_image(
    next: &mut VolumeGroup,
    (lv, mirror): (&LogicalVolume, &mut Mirror),
    placement: LogPlacement,
    choice: &PvSelection,
    context: &mut ChangeContext<'_>,
) -> Result<(), VgChangeError> {
    let numbers = image_names(mirror).filter_map(|image| image.rsplit('_').next()?.parse::<u32>().ok());
    let number = numbers.max().map_or(0, |highest| highest.saturating_add(1));
    let mut image = new_part(lv, &format!("mimage_{number}"), context);
    image.flags.set(&Flags::REBUILD, true);

    let used: Vec<usize> = image_names(mirror).flat_map(|image| pvs(next, image)).collect();
    let without_images = choice.clone().without(&used);
    let log_pvs = mirror.log.as_ref().map(|log| pvs(next, log)).unwrap_or_default();
    let grow =
        GrowRequest { lv: &image, extents: lv.extents(), legs: 1, is_striped: true, allows_fewer: false };
    let allocated = match grow.allocate(next, &without_images.clone().without(&log_pvs)) {
        Err(_) if placement != LogPlacement::SeparateDisk => grow.allocate(next, &without_images),
        separate => separate,
    };

    let allocated = match allocated {
        Err(_) if policy(next, lv) == Some(Allocation::Anywhere) => grow.allocate(next, choice),
        other => other,
    }?;

    append(&mut image, allocated, 0);
    push_image(next, mirror, image);
    Ok(())
}

/// `lvconvert --splitmirrors 1`: turns `image` into the linear LV `new`. The caller must know that the mirror is in sync.
///
/// # Errors
/// The LV is not a mirror with that image, or the name is taken.
pub fn split_image(
    group: &VolumeGroup,
    (name, image): (&str, &str),
    new: &str,
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    let mut next = begin_change(group)?;
    let new = new_name(group, Some(new))?;
    let (_, parts) = find(group, name)?;
    let image = parts.images.iter().find(|other| other.name == image);
    let image = image.ok_or_else(|| VgChangeError::NoImageOnPvs(name.to_owned()))?;

    remove_from(&mut next, name, std::slice::from_ref(&image.name))?;
    let flags = Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE);
    next.lvs.push(LogicalVolume { segments: image.segments.clone(), ..context.new_lv(new, flags) });

    finish_change(next)
}

/// `lvconvert --type raid1`: gives each image a metadata volume, and removes the log. The caller must know that the mirror is in sync.
///
/// # Errors
/// The LV is not a mirror with linear images, or the PV of an image has no free extent.
pub fn convert_to_raid1(group: &VolumeGroup, name: &str, context: &mut ChangeContext<'_>) -> ChangeResult {
    let mut next = begin_change(group)?;
    let (lv, parts) = find(group, name)?;
    check_linear_images(lv, &parts)?;

    if parts.is_rebuilding() {
        return Err(MirrorError::Rebuilding(name.to_owned()).into());
    }

    let region_size = region_size_for(group, lv.extents(), parts.region_size);
    let mut raid = Raid { level: "raid1".to_owned(), region_size: Some(region_size), ..Raid::default() };

    for (number, image) in (0..).zip(&parts.images) {
        let choice = PvSelection::all(group).only(&pvs(group, &image.name));
        let metadata = allocate_rmeta(&next, name, number, lv.extents(), region_size, &choice, context)?;
        let renamed = format!("{name}_rimage_{number}");

        if let Some(image) = next.lv_mut(&image.name) {
            image.name.clone_from(&renamed);
        }

        raid.legs.push(RaidLeg { metadata: Some(metadata.name.clone()), image: renamed });
        next.lvs.push(metadata);
    }

    // The log is removed last, because it is still in use when the new metadata volumes are zeroed.
    next.lvs.retain(|other| parts.log.is_none_or(|log| log.uuid != other.uuid));
    crate::volume::convert::set_segment(&mut next, name, lv.extents(), raid);
    finish_change(next)
}
