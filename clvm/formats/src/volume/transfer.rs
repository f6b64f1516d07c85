//! `vgsplit` and `vgmerge`: moves PVs, with the LVs on them, from one VG to another.

use crate::metadata::vg::{Flags, Segment, SegmentArea, SegmentKind, SegmentSupport};
use crate::metadata::{LogicalVolume, Uuid, VolumeGroup};
use crate::volume::change_context::{begin_change, finish_change};
pub use crate::volume::error::TransferError;
use crate::volume::extent_map::for_each_pv;
use crate::volume::group::PVS_MAX;
use crate::volume::names::next_numbered_name;
use crate::volume::remove::SPARE_LV_NAME;
use crate::volume::{ChangeContext, ChangeResult, VgChangeError};

/// Returns a VG without PVs that has the properties of `source`, as the destination of a split.
pub fn empty_group(source: &VolumeGroup, name: &str, context: &mut ChangeContext<'_>) -> VolumeGroup {
    VolumeGroup {
        name: name.to_owned(),
        uuid: Uuid::random(context.entropy),
        seqno: 0,
        flags: Flags::RESIZEABLE.with(&Flags::READ).with(&Flags::WRITE),
        tags: Vec::new(),
        profile: None,
        pvs: Vec::new(),
        lvs: Vec::new(),
        unknown: Vec::new(),
        ..source.clone()
    }
}

/// Checks that PVs may leave or join a VG.
///
/// # Errors
/// The VG is shared, exported, read-only or incomplete.
pub fn check_transferable(group: &VolumeGroup) -> Result<(), VgChangeError> {
    if group.is_shared() {
        return Err(TransferError::Shared(group.name.clone()).into());
    }
    begin_change(group).map(drop)
}

/// Returns the LVs that move with these PVs. The spare metadata LV never moves, because it holds no data.
pub fn moving_lvs<'g>(source: &'g VolumeGroup, pvs: &[usize]) -> Vec<&'g LogicalVolume> {
    let linked = source.lvs_linked_to(pvs);
    let moves = |lv: &&LogicalVolume| pvs.len() == source.pvs.len() || linked.contains(lv.name.as_str());
    source.lvs.iter().filter(moves).filter(|lv| lv.name != SPARE_LV_NAME).collect()
}

/// Returns `destination` with the PVs of `source` at the indices `pvs`, which must be distinct, and with their LVs.
///
/// # Errors
/// The VGs are incompatible, or an LV would be split.
pub fn take_pvs(
    source: &VolumeGroup,
    destination: &VolumeGroup,
    pvs: &[usize],
    context: &mut ChangeContext<'_>,
) -> ChangeResult {
    for group in [source, destination] {
        check_transferable(group)?;
        if !group.flags.has(&Flags::RESIZEABLE) {
            return Err(VgChangeError::NotResizeable(group.name.clone()));
        }
    }

    check_source(source)?;
    let to = destination.name.clone();
    let from = source.name.clone();

    if source.extent_size != destination.extent_size {
        return Err(TransferError::ExtentSize(destination.extent_size, to, source.extent_size, from).into());
    }

    let mut next = begin_change(destination)?;
    next.pvs.extend(pvs.iter().map(|pv| source.pvs[*pv].clone()));

    for lv in moving_lvs(source, pvs) {
        let mut lv = lv.clone();
        for area in lv.segments.iter_mut().flat_map(Segment::areas_mut) {
            let SegmentArea::Pv { pv, .. } = area else { continue };
            let position = pvs.iter().position(|moved| moved == pv);
            *pv = destination.pvs.len() + position.ok_or_else(|| TransferError::SplitLv(lv.name.clone()))?;
        }

        if lv.segments.iter().any(|segment| segment.descriptor().is_link) {
            lv.name = next_numbered_name(&next, "snapshot");
        }

        if next.lv(&lv.name).is_some() {
            return Err(TransferError::DuplicateLv(lv.name, to, from).into());
        }

        // The LVs of a cloned VG have the UUIDs of their originals.
        if next.lvs.iter().any(|other| other.uuid == lv.uuid) {
            lv.uuid = Uuid::random(context.entropy);
        }

        next.lvs.push(lv);
    }

    let max_pv = if next.max_pv == 0 { PVS_MAX } else { next.max_pv as usize };
    if next.pvs.len() > max_pv {
        return Err(TransferError::Limit("physical", max_pv, to, from).into());
    }

    let max_lv = next.max_lv as usize;
    if max_lv > 0 && next.visible().into_iter().filter(|is_visible| *is_visible).count() > max_lv {
        return Err(TransferError::Limit("logical", max_lv, to, from).into());
    }

    finish_change(next)
}

/// Refuses a source in which the links between LVs are unknown or about to change.
fn check_source(source: &VolumeGroup) -> Result<(), VgChangeError> {
    if source.lvs.iter().any(|lv| lv.flags.has(&Flags::PVMOVE)) {
        return Err(TransferError::Moving(source.name.clone()).into());
    }

    let is_opaque = |segment: &Segment| {
        matches!(segment.kind, SegmentKind::Other(_)) && segment.descriptor().support != SegmentSupport::Full
    };
    if source.lvs.iter().flat_map(|lv| &lv.segments).any(is_opaque) {
        return Err(VgChangeError::Unknown(source.name.clone()));
    }

    Ok(())
}

/// Returns the indices of the PVs that `vgsplit --name` moves: those under the LV and its sub-LVs.
///
/// # Errors
/// The LV does not exist.
pub fn pvs_of_lv(group: &VolumeGroup, name: &str) -> Result<Vec<usize>, VgChangeError> {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    let mut pvs = Vec::new();
    let mut to_visit = vec![lv];
    while let Some(lv) = to_visit.pop() {
        for segment in &lv.segments {
            for_each_pv(segment, |pv, _, _| pvs.push(pv));
            segment.for_each_underlying_lv(|below| to_visit.extend(group.lv(below)));
        }
    }

    pvs.sort_unstable();
    pvs.dedup();
    Ok(pvs)
}
