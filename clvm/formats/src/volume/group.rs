//! Operations on VGs and their PVs.

use crate::metadata::label::Label;
use crate::metadata::vg::{Allocation, Flags, PhysicalVolume, Segment, SegmentArea, SegmentKind};
use crate::metadata::{LogicalVolume, SECTOR_BYTES, Uuid, VolumeGroup};
pub use crate::volume::change_context::check_no_missing_pvs;
use crate::volume::change_context::{begin_change, begin_change_allowing_missing_pvs, finish_change};
use crate::volume::extent_map::{ExtentMap, for_each_pv};
use crate::volume::names::check_tag;
use crate::volume::remove::{dependents, remove_with_sub_lvs};
use crate::volume::{ChangeContext, ChangeResult, VgChangeError, display_size};

/// The maximum number of PVs in a VG.
pub const PVS_MAX: usize = 4096;
/// The default extent size, 4 MiB, in sectors.
pub const EXTENT_SIZE: u32 = 8192;
/// An extent size that is not a power of two must be a multiple of this many sectors.
const EXTENT_SIZE_STEP: u32 = 256;

/// A PV to add to a VG, as described by its label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPv {
    /// The PV's UUID.
    pub uuid: Uuid,
    /// The device's path.
    pub device: String,
    /// The device's size in sectors.
    pub dev_size: u64,
    /// The first sector of the data area.
    pub start: u64,
    /// The end of the data area in sectors: the start of a second metadata area, or the end of the device.
    pub end: u64,
}

impl NewPv {
    /// Describes the PV with this label on this device.
    pub fn of(label: &Label, device: &str) -> NewPv {
        let area = label.data_area();
        let device = device.to_owned();
        let start = area.offset / SECTOR_BYTES;
        let end = area.end() / SECTOR_BYTES;

        NewPv { uuid: label.uuid, device, dev_size: label.device_bytes / SECTOR_BYTES, start, end }
    }
}

/// A `vgcreate` request.
#[derive(Clone, Debug)]
pub struct CreateGroup<'a> {
    /// The VG's name.
    pub name: &'a str,
    /// The extent size in sectors.
    pub extent_size: u32,
    /// The maximum number of LVs, or 0 for no limit.
    pub max_lv: u32,
    /// The maximum number of PVs, or 0 for no limit.
    pub max_pv: u32,
    /// The allocation policy. `None` means `normal`.
    pub allocation: Option<Allocation>,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// Create a clustered VG with clvmd's locking (`-cy`).
    pub is_clustered: bool,
}

impl<'a> CreateGroup<'a> {
    /// Returns a request for a VG with this name and default settings.
    pub fn new(name: &'a str) -> CreateGroup<'a> {
        let allocation = None;
        let tags = Vec::new();
        CreateGroup {
            name,
            extent_size: EXTENT_SIZE,
            max_lv: 0,
            max_pv: 0,
            allocation,
            tags,
            is_clustered: false,
        }
    }
}

/// `vgcreate`: creates a VG.
///
/// # Errors
/// The name is invalid, or a PV cannot be added.
pub fn create_group(
    request: &CreateGroup<'_>,
    pvs: &[NewPv],
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    crate::metadata::vg::check_name(request.name)
        .map_err(|_| VgChangeError::GroupName(request.name.to_owned()))?;
    request.tags.iter().try_for_each(|tag| check_tag(tag))?;

    match request.extent_size {
        0 => return Err(VgChangeError::ExtentSizeZero),
        size if !size.is_power_of_two() && !size.is_multiple_of(EXTENT_SIZE_STEP) => {
            return Err(VgChangeError::ExtentSize);
        }
        _ => {}
    }

    if request.allocation == Some(Allocation::Inherit) {
        return Err(VgChangeError::Inherit);
    }

    let mut flags = Flags::RESIZEABLE.with(&Flags::READ).with(&Flags::WRITE);
    flags.set(&Flags::CLUSTERED, request.is_clustered);

    let mut group = VolumeGroup {
        name: request.name.to_owned(),
        uuid: Uuid::random(context.entropy),
        seqno: 1,
        format: Some("lvm2".to_owned()),
        flags,
        tags: request.tags.clone(),
        extent_size: request.extent_size,
        max_lv: request.max_lv,
        max_pv: request.max_pv,
        allocation: request.allocation.filter(|policy| *policy != Allocation::Normal),
        ..VolumeGroup::default()
    };

    pvs.iter().try_for_each(|pv| add_pv(&mut group, pv))?;
    finish_change(group)
}

/// `vgextend`: adds PVs to a VG.
///
/// # Errors
/// A PV is already in the VG, or is too small for one extent.
pub fn extend_group(group: &VolumeGroup, pvs: &[NewPv]) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    check_resizeable(group)?;
    pvs.iter().try_for_each(|pv| add_pv(&mut next, pv))?;
    finish_change(next)
}

fn check_resizeable(group: &VolumeGroup) -> Result<(), VgChangeError> {
    if group.flags.has(&Flags::RESIZEABLE) {
        Ok(())
    } else {
        Err(VgChangeError::NotResizeable(group.name.clone()))
    }
}

fn extents_between(group: &VolumeGroup, start: u64, end: u64) -> u32 {
    u32::try_from(end.saturating_sub(start) / u64::from(group.extent_size)).unwrap_or(u32::MAX)
}

fn add_pv(group: &mut VolumeGroup, pv: &NewPv) -> Result<(), VgChangeError> {
    if group.pvs.iter().any(|other| other.uuid == pv.uuid || other.device == pv.device) {
        return Err(VgChangeError::PvAlreadyInGroup(pv.device.clone(), pv.uuid));
    }

    let max_pvs = if group.max_pv == 0 { PVS_MAX as u32 } else { group.max_pv };
    if group.pvs.len() >= max_pvs as usize {
        return Err(VgChangeError::MaxPv(pv.device.clone(), group.name.clone(), max_pvs));
    }

    let pe_count = extents_between(group, pv.start, pv.end.min(pv.dev_size));
    if pe_count == 0 || pe_count == u32::MAX {
        return Err(VgChangeError::PvSize(pv.device.clone(), display_size(group.extent_size.into())));
    }

    group.pvs.push(PhysicalVolume {
        uuid: pv.uuid,
        device: pv.device.clone(),
        device_id: None,
        flags: Flags::ALLOCATABLE,
        tags: Vec::new(),
        dev_size: pv.dev_size,
        pe_start: pv.start,
        pe_count,
        unknown: Vec::new(),
    });
    Ok(())
}

/// Returns the index of a PV, given its path or its UUID.
fn find(group: &VolumeGroup, pv: &str) -> Result<usize, VgChangeError> {
    let found = group.pvs.iter().position(|other| other.device == pv || other.uuid.to_string() == pv);
    found.ok_or_else(|| VgChangeError::NoPv(pv.to_owned(), group.name.clone()))
}

/// Removes PVs without allocated extents from a VG, and renumbers the references to the others.
fn remove_pvs(group: &mut VolumeGroup, removed: &[usize]) {
    let new_index = |pv: usize| pv - removed.iter().filter(|removed| **removed < pv).count();
    for area in group.lvs.iter_mut().flat_map(|lv| &mut lv.segments).flat_map(Segment::areas_mut) {
        if let SegmentArea::Pv { pv, .. } = area {
            *pv = new_index(*pv);
        }
    }

    let mut at = 0..;
    group.pvs.retain(|_| !at.next().is_some_and(|at| removed.contains(&at)));
}

/// `vgreduce VG PV`: removes a PV from a VG.
///
/// # Errors
/// The PV has allocated extents, or is the last one.
pub fn reduce_group(group: &VolumeGroup, pv: &str) -> ChangeResult {
    let mut next = begin_change(group)?;
    check_resizeable(group)?;

    let at = find(group, pv)?;
    let device = group.pvs[at].device.clone();
    if ExtentMap::of(group).used_count(at) > 0 {
        return Err(VgChangeError::PvUsed(device));
    }
    if group.pvs.len() == 1 {
        return Err(VgChangeError::LastPv(device, group.name.clone()));
    }

    check_pvs_renumberable(group)?;
    remove_pvs(&mut next, &[at]);
    finish_change(next)
}

/// Checks that the PVs can be renumbered, which is unsafe if a segment of an unrecognized type refers to them by index.
fn check_pvs_renumberable(group: &VolumeGroup) -> Result<(), VgChangeError> {
    let has_pvs = |segment: &Segment| {
        let mut has_any = false;
        for_each_pv(segment, |_, _, _| has_any = true);
        has_any && matches!(segment.kind, SegmentKind::Other(_))
    };

    let is_safe = !group.lvs.iter().flat_map(|lv| &lv.segments).any(has_pvs);
    if is_safe { Ok(()) } else { Err(VgChangeError::Unknown(group.name.clone())) }
}

/// Returns the LVs that depend on missing PVs. Each LV follows the ones that it is stacked on.
pub fn partial(group: &VolumeGroup) -> Vec<&LogicalVolume> {
    let is_missing = |pv: usize| group.pvs.get(pv).is_some_and(|pv| pv.flags.has(&Flags::MISSING));
    let mut partial: Vec<&LogicalVolume> = Vec::new();

    loop {
        let is_partial = |segment: &Segment| {
            let mut found = false;
            for_each_pv(segment, |pv, _, _| found |= is_missing(pv));
            segment.for_each_underlying_lv(|name| found |= partial.iter().any(|lv| lv.name == name));
            found
        };

        let is_known = |lv: &LogicalVolume| partial.iter().any(|known| known.name == lv.name);
        let more = group.lvs.iter().filter(|lv| !is_known(lv) && lv.segments.iter().any(is_partial));
        let more: Vec<&LogicalVolume> = more.collect();
        if more.is_empty() {
            return partial;
        }

        partial.extend(more);
    }
}

/// `vgreduce --removemissing`: removes the PVs that have the MISSING flag. If LVs have data on these PVs, the change is refused, so
/// that the LVs are preserved in case the PVs return. With `is_forced`, those LVs are removed instead, except for raids and mirrors
/// that still have another image.
///
/// # Errors
/// LVs have data on the missing PVs, or no PV would be left.
pub fn remove_missing(group: &VolumeGroup, is_forced: bool) -> ChangeResult {
    let reduced = is_forced.then(|| crate::volume::mirror::without_lost_parts(group)).transpose()?;
    let group = reduced.as_ref().unwrap_or(group);
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let missing: Vec<usize> =
        (0..group.pvs.len()).filter(|&pv| group.pvs[pv].flags.has(&Flags::MISSING)).collect();
    if missing.len() == group.pvs.len() {
        return Err(VgChangeError::LastPv(group.pvs[0].device.clone(), group.name.clone()));
    }

    let partial_lvs = partial(group);
    if !partial_lvs.is_empty() && !is_forced {
        let visible = group.visible();
        let is_visible =
            |lv: &&&LogicalVolume| group.lvs.iter().zip(&visible).any(|(o, v)| *v && o.name == lv.name);
        let names: Vec<&str> = partial_lvs.iter().filter(is_visible).map(|lv| lv.name.as_str()).collect();

        return Err(VgChangeError::Partial(group.name.clone(), names.join(" ")));
    }

    check_pvs_renumberable(group)?;
    let unsupported = crate::volume::unsupported::affected(group);
    if let Some((lv, kind)) = partial_lvs.iter().find_map(|lv| Some((lv, unsupported.get(lv.name.as_str())?)))
    {
        return Err(crate::volume::unsupported::refusal(group, &lv.name, kind, "remove missing PVs from"));
    }

    let lost = lvs_with_lost_data(group, &partial_lvs);
    let is_lost = |name: &str| lost.contains(&name);
    for lv in partial_lvs.iter().filter(|lv| is_lost(&lv.name) && !is_sub_lv(group, &lv.name)) {
        for removed in dependents(&next, &lv.name).iter().chain([&lv.name]) {
            remove_with_sub_lvs(&mut next, removed)?;
        }
    }

    for segment in partial_lvs.iter().filter(|lv| !is_lost(&lv.name)).flat_map(|lv| &lv.segments) {
        let SegmentKind::Raid(raid) = &segment.kind else { continue };
        for leg in &raid.legs {
            let parts = leg.metadata.iter().chain([&leg.image]);
            for part in parts.filter(|part| is_lost(part) || is_lost(&leg.image)) {
                replace_with_error_segment(&mut next, part);
            }
        }
    }

    remove_pvs(&mut next, &missing);
    finish_change(next)
}

/// Returns the volumes among `partial` that have lost data. A raid1 with an intact image does not count, nor does a volume that
/// is stacked on such a raid1.
fn lvs_with_lost_data<'g>(group: &VolumeGroup, partial: &[&'g LogicalVolume]) -> Vec<&'g str> {
    let is_missing = |pv: usize| group.pvs.get(pv).is_some_and(|pv| pv.flags.has(&Flags::MISSING));
    let mut lost: Vec<&str> = Vec::new();

    loop {
        let has_lost_data = |segment: &Segment| {
            if let SegmentKind::Raid(raid) = &segment.kind {
                return raid
                    .mirror_sets()
                    .any(|set| set.iter().all(|leg| lost.contains(&leg.image.as_str())));
            }

            let mut found = false;
            for_each_pv(segment, |pv, _, _| found |= is_missing(pv));
            segment.for_each_underlying_lv(|name| found |= lost.contains(&name));
            found
        };

        let is_new =
            |lv: &&&LogicalVolume| !lost.contains(&lv.name.as_str()) && lv.segments.iter().any(has_lost_data);
        let more: Vec<&str> = partial.iter().filter(is_new).map(|lv| lv.name.as_str()).collect();
        if more.is_empty() {
            return lost;
        }

        lost.extend(more);
    }
}

/// Whether an LV is a sub-LV of another, and so is removed along with it.
fn is_sub_lv(group: &VolumeGroup, name: &str) -> bool {
    let mut found = false;
    for segment in group.lvs.iter().flat_map(|lv| &lv.segments) {
        let descriptor = segment.descriptor();
        if descriptor.owns_underlying_lvs && !descriptor.is_link {
            segment.for_each_underlying_lv(|below| found |= below == name);
        }
    }

    found
}

/// Replaces a lost raid image with an error segment, so that the raid still records the missing image and can be repaired.
fn replace_with_error_segment(group: &mut VolumeGroup, name: &str) {
    let Some(lv) = group.lv_mut(name) else { return };
    let extents = lv.extents();
    lv.segments = vec![Segment::new(0, extents, SegmentKind::Other("error".to_owned()))];
}

/// `vgchange --addtag` and `--deltag`: changes a VG's tags.
///
/// # Errors
/// A tag is invalid.
pub fn tag_group(group: &VolumeGroup, add: &[&str], remove: &[&str]) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    change_tags(&mut next.tags, add, remove)?;
    Ok(next)
}

/// `lvchange --addtag` and `--deltag`: changes an LV's tags.
///
/// # Errors
/// A tag is invalid, or the LV does not exist.
pub fn tag_lv(group: &VolumeGroup, name: &str, add: &[&str], remove: &[&str]) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let lv = next.lv_mut(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    change_tags(&mut lv.tags, add, remove)?;
    Ok(next)
}

/// `pvchange --addtag` and `--deltag`: changes a PV's tags.
///
/// # Errors
/// A tag is invalid, or the PV does not exist.
pub fn tag_pv(group: &VolumeGroup, pv: &str, add: &[&str], remove: &[&str]) -> ChangeResult {
    let mut next = begin_change(group)?;
    let at = find(group, pv)?;
    change_tags(&mut next.pvs[at].tags, add, remove)?;
    Ok(next)
}

fn change_tags(tags: &mut Vec<String>, add: &[&str], remove: &[&str]) -> Result<(), VgChangeError> {
    for tag in add {
        check_tag(tag)?;
        if !tags.iter().any(|other| other == tag) {
            tags.push((*tag).to_owned());
        }
    }

    tags.retain(|tag| !remove.contains(&tag.as_str()));
    Ok(())
}

/// `vgextend --restoremissing`: clears the MISSING flag of a PV that has returned with its data intact.
///
/// # Errors
/// The PV does not exist.
pub fn restore(group: &VolumeGroup, pv: &str) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let at = find(group, pv)?;
    next.pvs[at].flags.set(&Flags::MISSING, false);
    Ok(next)
}

/// `vgchange --systemid`: sets the only host that may use the VG. `None` allows any host.
///
/// # Errors
/// The VG cannot be changed, or is shared.
pub fn set_system_id(group: &VolumeGroup, system_id: Option<&str>) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    if system_id.is_some() && group.is_shared() {
        return Err(VgChangeError::Shared(group.name.clone()));
    }

    next.system_id = system_id.map(str::to_owned);
    Ok(next)
}

/// `vgchange --locktype`: sets the lock type and its arguments, or clears both. For `dlm`, the arguments are `1.0.0:` followed by
/// the cluster's name. A shared VG loses its system ID.
///
/// # Errors
/// The VG cannot be changed.
pub fn set_lock(group: &VolumeGroup, lock: Option<(&str, &str)>) -> ChangeResult {
    let mut next = begin_change(group)?;
    (next.lock_type, next.lock_args) = lock.map(|(kind, args)| (kind.to_owned(), args.to_owned())).unzip();
    Ok(clear_system_id_if_shared(next))
}

fn clear_system_id_if_shared(mut next: VolumeGroup) -> VolumeGroup {
    if next.is_shared() {
        next.system_id = None;
    }
    next
}

/// `vgchange -cy` and `-cn`: sets whether the nodes of a cluster share the VG.
///
/// # Errors
/// The VG cannot be changed.
pub fn set_clustered(group: &VolumeGroup, is_clustered: bool) -> ChangeResult {
    let mut next = begin_change(group)?;
    next.flags.set(&Flags::CLUSTERED, is_clustered);
    Ok(clear_system_id_if_shared(next))
}

/// `vgchange --alloc`: sets the VG's allocation policy.
///
/// # Errors
/// The policy is `inherit`, which is invalid for a VG, or is already set.
pub fn set_allocation(group: &VolumeGroup, policy: Allocation) -> ChangeResult {
    let mut next = begin_change(group)?;
    if policy == Allocation::Inherit {
        return Err(VgChangeError::Inherit);
    }
    if group.allocation.unwrap_or(Allocation::Normal) == policy {
        return Err(VgChangeError::SamePolicy(policy.name()));
    }

    next.allocation = Some(policy).filter(|policy| *policy != Allocation::Normal);
    Ok(next)
}

/// `pvchange -x`: sets whether new extents may be allocated on a PV.
///
/// # Errors
/// The PV does not exist.
pub fn allow(group: &VolumeGroup, pv: &str, is_allocatable: bool) -> ChangeResult {
    let mut next = begin_change(group)?;
    let at = find(group, pv)?;
    next.pvs[at].flags.set(&Flags::ALLOCATABLE, is_allocatable);
    Ok(next)
}

/// `pvresize`: sets a PV's device size and the end of its data area, both in sectors.
///
/// # Errors
/// Extents beyond the new end are in use.
pub fn resize_pv(group: &VolumeGroup, pv: &str, dev_size: u64, end: u64) -> ChangeResult {
    let mut next = begin_change(group)?;
    let at = find(group, pv)?;
    let extent_map = ExtentMap::of(group);
    let count = extents_between(group, group.pvs[at].pe_start, end.min(dev_size));
    let device = group.pvs[at].device.clone();
    let used = extent_map.used_count(at);

    if count == 0 || count == u32::MAX {
        return Err(VgChangeError::PvSize(device, display_size(group.extent_size.into())));
    }
    if count < used {
        return Err(VgChangeError::PvAllocated(device, count, used));
    }
    if extent_map.used(at).iter().any(|used| used.start + used.count > count) {
        return Err(VgChangeError::PvAllocatedPastEnd(device, count));
    }

    (next.pvs[at].dev_size, next.pvs[at].pe_count) = (dev_size, count);
    finish_change(next)
}
