//! LVs that go.

use clvm_metadata::vg::{Flags, SegmentKind, ThinMessage};
use clvm_metadata::{LogicalVolume, VolumeGroup};

use crate::occasion::{done, next_of_partial};
use crate::{Change, Refusal};

/// The LV that is kept for a repair of pool metadata.
pub(crate) const SPARE: &str = "lvol0_pmspare";

/// `lvremove`: removes an LV with all that depends on it: snapshots of an origin, thin volumes of a pool. [`dependents`] tells of these.
///
/// A pool has yet to be told of a thin volume that went: see [`crate::thin::told`].
///
/// # Errors
/// There is no such LV, it is a part of another one, or extents of it move.
pub fn remove(group: &VolumeGroup, name: &str) -> Change {
    let mut next = next_of_partial(group)?;
    let at = group.lvs.iter().position(|lv| lv.name == name);
    let at = at.ok_or_else(|| Refusal::NoLv(name.to_owned(), group.name.clone()))?;
    if !group.visible()[at] && name != SPARE {
        return Err(Refusal::Hidden(name.to_owned()));
    }
    if crate::relocate::is_moving(group, name) {
        return Err(Refusal::Locked("remove", name.to_owned()));
    }
    for gone in dependents(group, name).iter().map(String::as_str).chain([name]) {
        remove_one(&mut next, gone)?;
    }
    let has_pool = next.lvs.iter().any(is_pool);
    if !has_pool && name != SPARE {
        next.lvs.retain(|lv| lv.name != SPARE);
    }
    done(next)
}

/// Whether an LV needs the spare one.
fn is_pool(lv: &LogicalVolume) -> bool {
    lv.segments
        .iter()
        .any(|segment| segment.type_name() == "cache-pool" || segment.type_name() == "thin-pool")
}

/// LVs that cannot be without that one, those first that go first.
pub fn dependents(group: &VolumeGroup, name: &str) -> Vec<String> {
    let (mut found, mut rest) = (Vec::new(), vec![name.to_owned()]);
    while let Some(lower) = rest.pop() {
        for segment in group.lvs.iter().flat_map(|lv| lv.segments.iter().map(move |segment| (lv, segment))) {
            let upper = match (&segment.1.kind, segment.0) {
                (SegmentKind::Snapshot(snapshot), _) if snapshot.origin == lower => &snapshot.store,
                (SegmentKind::Thin(thin), lv)
                    if thin.pool == lower || thin.external_origin.as_ref() == Some(&lower) =>
                {
                    &lv.name
                }
                _ => continue,
            };
            if upper != name && !found.contains(upper) {
                found.push(upper.clone());
                rest.push(upper.clone());
            }
        }
    }
    found.reverse();
    found
}

/// Whether all that an LV is made of is understood, so that nothing of it stays behind or is lost.
pub(crate) fn is_known(lv: &LogicalVolume) -> bool {
    let is_known =
        |kind: &SegmentKind| !matches!(kind, SegmentKind::Other(name) if name != "error" && name != "zero");
    lv.segments.iter().all(|segment| is_known(&segment.kind))
}

/// Removes an LV and its parts.
pub(crate) fn remove_one(group: &mut VolumeGroup, name: &str) -> Result<(), Refusal> {
    let Some(at) = group.lvs.iter().position(|lv| lv.name == name) else { return Ok(()) };
    let lv = &group.lvs[at];
    if lv.flags.has(&Flags::LOCKED) {
        return Err(Refusal::Locked("remove", name.to_owned()));
    }
    if !is_known(lv) || crate::unsupported::is_referenced(group, name) {
        return Err(Refusal::Unknown(group.name.clone()));
    }
    let lv = group.lvs.remove(at);
    let mut parts = Vec::new();
    for segment in &lv.segments {
        match &segment.kind {
            SegmentKind::Thin(thin) => forget_thin(group, &lv.name, &thin.pool, thin.device_id)?,
            SegmentKind::Snapshot(_) => {}
            _ => segment.for_each_below(|part| parts.push(part.to_owned())),
        }
    }
    // What names the LV as a snapshot goes with it.
    let names = |other: &LogicalVolume| {
        let store =
            |kind: &SegmentKind| matches!(kind, SegmentKind::Snapshot(snapshot) if snapshot.store == name);
        other.segments.iter().any(|segment| store(&segment.kind))
    };
    group.lvs.retain(|other| !names(other));
    parts.sort_unstable();
    parts.dedup();
    parts.iter().try_for_each(|part| remove_one(group, part))
}

/// The pool is to forget the device; snapshots of the volume stay and have no origin any more.
fn forget_thin(group: &mut VolumeGroup, name: &str, pool: &str, device: u32) -> Result<(), Refusal> {
    // A snapshot that the pool has yet to make would come out empty.
    if crate::thin::awaited(group, pool).any(|thin| thin.origin.as_deref() == Some(name)) {
        return Err(Refusal::Untold(pool.to_owned(), name.to_owned()));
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
    let before = pool.messages.len();
    pool.messages.retain(|message| !matches!(message, ThinMessage::Create(created) if created == name));
    // One transaction has all of the messages that wait. Whether the pool has heard the one that is gone is not known: it is told to
    // delete a device that may not be there.
    if before == 0 {
        pool.transaction_id += 1;
    }
    pool.messages.push(ThinMessage::Delete(device));
    Ok(())
}
