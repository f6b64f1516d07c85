//! Deferred snapshot merges.
//!
//! The metadata records only that a snapshot is to be merged. A merge changes the origin's contents, so it must not start under a
//! user. If the origin is in use, its activation mode defers the merge, and the merge starts with the origin's next activation. The
//! mode is saved, because users outlive a restart of the daemon. A failover is an activation too, so a merge is refused instead of
//! deferred if the origin's users could outlive a failover. If the origin gets such users later, the daemon cancels the merge.

use std::borrow::Cow;
use std::collections::BTreeMap;

use clvm_formats::metadata::vg::SegmentKind;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::{ChangeResult, snapshot, thin};

use crate::error::VolumeError;
use crate::group::{ActivationMode, ActiveGroup};

type RequestedLvs = BTreeMap<Uuid, ActivationMode>;

/// Returns the origins into which the metadata says that a snapshot is merged.
fn merge_origins(vg: &VolumeGroup) -> Vec<Uuid> {
    let thick = snapshot::all(vg)
        .filter(|snapshot| snapshot.is_merging)
        .filter_map(|snapshot| vg.lv(&snapshot.origin));
    thick.chain(thin::pending_merges(vg).map(|(_, origin)| origin)).map(|origin| origin.uuid).collect()
}

/// Returns the active origins whose merge is deferred.
pub(crate) fn deferred_origins(vg: &VolumeGroup, requested: &RequestedLvs) -> Vec<Uuid> {
    let mut origins = merge_origins(vg);
    origins.retain(|origin| requested.get(origin).is_some_and(|mode| mode.defers_merge));
    origins
}

/// Returns the VG as its tables must map it. A snapshot whose merge is deferred is an ordinary snapshot. A thin origin whose merge
/// has started has the contents of its snapshot.
pub(crate) fn effective_vg<'g>(vg: &'g VolumeGroup, requested: &RequestedLvs) -> Cow<'g, VolumeGroup> {
    if merge_origins(vg).is_empty() {
        return Cow::Borrowed(vg);
    }

    let deferred = deferred_origins(vg, requested);
    let mut effective = vg.clone();
    for segment in effective.lvs.iter_mut().flat_map(|lv| &mut lv.segments) {
        if let SegmentKind::Snapshot(snapshot) = &mut segment.kind {
            snapshot.is_merging &=
                vg.lv(&snapshot.origin).is_none_or(|origin| !deferred.contains(&origin.uuid));
        }
    }

    for (snapshot, origin) in thin::pending_merges(vg).filter(|(_, origin)| !deferred.contains(&origin.uuid))
    {
        if let Some(origin) = effective.lv_mut(&origin.name) {
            origin.segments.clone_from(&snapshot.segments);
        }
    }

    Cow::Owned(effective)
}

/// Returns the change that completes a thin merge which has started.
pub(crate) fn thin_merge_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let has_started = |origin: Uuid| group.requested_lvs.get(&origin).is_some_and(|mode| !mode.defers_merge);
    let (snapshot, _) = thin::pending_merges(&group.vg).find(|(_, origin)| has_started(origin.uuid))?;
    Some((
        format!("thin snapshot {} was merged", snapshot.name),
        thin::replace_origin(&group.vg, &snapshot.name),
    ))
}

/// Defers the merges that appear in `next` without a request to this daemon, because their origins may be in use.
pub(crate) fn defer_new_merges(before: &VolumeGroup, next: &VolumeGroup, requested: &mut RequestedLvs) {
    for origin in new_merge_origins(before, next) {
        requested.entry(origin).and_modify(|mode| mode.defers_merge = true);
    }
}

/// Returns the origins of the snapshots whose merge this change requests.
pub(crate) fn new_merge_origins(before: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let old = merge_origins(before);
    merge_origins(next).into_iter().filter(|origin| !old.contains(origin)).collect()
}

/// Returns the origins whose deferred merge `next` no longer requests.
pub(crate) fn cancelled_origins(group: &ActiveGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let remaining = merge_origins(next);
    let mut origins = deferred_origins(&group.vg, &group.requested_lvs);
    origins.retain(|origin| !remaining.contains(origin));
    origins
}

/// Refuses to cancel the merges into `origins` if one of them may have started since the cancellation was planned.
pub(crate) fn check_still_deferred(group: Option<&ActiveGroup>, origins: &[Uuid]) -> Result<(), VolumeError> {
    let is_deferred = |origin: &Uuid| {
        group.is_some_and(|group| deferred_origins(&group.vg, &group.requested_lvs).contains(origin))
    };
    match origins.iter().find(|origin| !is_deferred(origin)) {
        Some(origin) => Err(VolumeError::new(format!("the merge into LV {origin} is no longer deferred"))),
        None => Ok(()),
    }
}
