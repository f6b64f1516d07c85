//! Removes LVs.

use crate::metadata::vg::{Flags, SegmentKind, SegmentSupport, ThinMessage};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::change_context::{begin_change_allowing_missing_pvs, finish_change};
use crate::volume::{ChangeResult, VgChangeError};

/// The name of the spare LV for repairs of pool metadata.
pub const SPARE_LV_NAME: &str = "lvol0_pmspare";

/// `lvremove`: removes an LV and all its [`dependents`], such as an origin's snapshots or a pool's thin volumes.
///
/// The removal of a thin volume leaves a pending message for its pool: see [`crate::volume::thin::clear_pool_messages`].
///
/// # Errors
/// The LV does not exist, is a sub-LV, or has extents that are being moved.
pub fn remove(group: &VolumeGroup, name: &str) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    let at = group.lvs.iter().position(|lv| lv.name == name);
    let at = at.ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    if !group.visible()[at] && name != SPARE_LV_NAME {
        return Err(VgChangeError::Hidden(name.to_owned()));
    }
    if crate::volume::pvmove::is_moving(group, name) {
        return Err(VgChangeError::Locked("remove", name.to_owned()));
    }

    for removed in dependents(group, name).iter().map(String::as_str).chain([name]) {
        remove_with_sub_lvs(&mut next, removed)?;
    }

    let has_pool = next.lvs.iter().any(is_pool);
    if !has_pool && name != SPARE_LV_NAME {
        next.lvs.retain(|lv| lv.name != SPARE_LV_NAME);
    }

    finish_change(next)
}

/// Whether an LV is a pool, and so needs the spare LV.
fn is_pool(lv: &LogicalVolume) -> bool {
    lv.segments.iter().any(|segment| segment.descriptor().is_pool)
}

/// Returns the LVs that depend on this one, in the order in which they must be removed.
pub fn dependents(group: &VolumeGroup, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut to_visit = vec![name.to_owned()];
    while let Some(lower) = to_visit.pop() {
        for segment in group.lvs.iter().flat_map(|lv| lv.segments.iter().map(move |segment| (lv, segment))) {
            let upper = match (&segment.1.kind, segment.0) {
                (SegmentKind::Snapshot(snapshot), _) if snapshot.origin == lower => &snapshot.store,
                (SegmentKind::Thin(thin), lv)
                    if thin.pool == lower
                        || [&thin.external_origin, &thin.merge].contains(&&Some(lower.clone())) =>
                {
                    &lv.name
                }
                _ => continue,
            };
            if upper != name && !found.contains(upper) {
                found.push(upper.clone());
                to_visit.push(upper.clone());
            }
        }
    }

    found.reverse();
    found
}

/// Whether all of an LV's segment types are understood, so that removing it neither leaves sub-LVs behind nor deletes unrelated
/// data.
pub(crate) fn has_known_segment_types(lv: &LogicalVolume) -> bool {
    lv.segments.iter().all(|segment| {
        !matches!(segment.kind, SegmentKind::Other(_)) || segment.descriptor().support == SegmentSupport::Full
    })
}

/// Removes an LV and its sub-LVs.
pub(crate) fn remove_with_sub_lvs(group: &mut VolumeGroup, name: &str) -> Result<(), VgChangeError> {
    let Some(at) = group.lvs.iter().position(|lv| lv.name == name) else { return Ok(()) };
    let lv = &group.lvs[at];
    if lv.flags.has(&Flags::LOCKED) {
        return Err(VgChangeError::Locked("remove", name.to_owned()));
    }
    if !has_known_segment_types(lv) || crate::volume::unsupported::is_referenced(group, name) {
        return Err(VgChangeError::Unknown(group.name.clone()));
    }

    let mut sub_lvs = Vec::from_iter(crate::volume::snapshot::virtual_origin(group, name).map(str::to_owned));
    let lv = group.lvs.remove(at);
    for segment in &lv.segments {
        match &segment.kind {
            SegmentKind::Thin(thin) => queue_thin_deletion(group, &lv.name, &thin.pool, thin.device_id)?,
            SegmentKind::Snapshot(_) => {}
            _ => segment.for_each_underlying_lv(|sub_lv| sub_lvs.push(sub_lv.to_owned())),
        }
    }

    // Also remove the internal LV that links this snapshot to its origin.
    let is_link_lv = |other: &LogicalVolume| {
        let has_this_store =
            |kind: &SegmentKind| matches!(kind, SegmentKind::Snapshot(snapshot) if snapshot.store == name);
        other.segments.iter().any(|segment| has_this_store(&segment.kind))
    };

    group.lvs.retain(|other| !is_link_lv(other));
    sub_lvs.sort_unstable();
    sub_lvs.dedup();

    sub_lvs.iter().try_for_each(|sub_lv| remove_with_sub_lvs(group, sub_lv))
}

/// Queues the deletion of a thin device in its pool. Snapshots of the volume remain, without an origin.
fn queue_thin_deletion(
    group: &mut VolumeGroup,
    name: &str,
    pool: &str,
    device: u32,
) -> Result<(), VgChangeError> {
    // Refuse if the pool has yet to create a snapshot of this volume, because that snapshot would end up empty.
    if crate::volume::thin_relations::pending_thin_volumes(group, pool)
        .any(|thin| thin.origin.as_deref() == Some(name))
    {
        return Err(VgChangeError::SnapshotPending(pool.to_owned(), name.to_owned()));
    }

    for segment in group.lvs.iter_mut().flat_map(|lv| &mut lv.segments) {
        if let SegmentKind::Thin(thin) = &mut segment.kind {
            thin.origin.take_if(|origin| origin == name);
            thin.merge.take_if(|merge| merge == name);
        }
    }

    let pool = group.lv_mut(pool).and_then(|pool| pool.segments.first_mut());
    let Some(SegmentKind::ThinPool(pool)) = pool.map(|segment| &mut segment.kind) else {
        return Ok(());
    };

    let pending_count = pool.messages.len();
    pool.messages.retain(|message| !matches!(message, ThinMessage::Create(created) if created == name));

    // All pending messages belong to one transaction. Queue the deletion even if a create message was dropped above, because the pool
    // may already have processed that message. If it has not, the deletion refers to a device that does not exist.
    if pending_count == 0 {
        pool.transaction_id += 1;
    }

    pool.messages.push(ThinMessage::Delete(device));
    Ok(())
}
