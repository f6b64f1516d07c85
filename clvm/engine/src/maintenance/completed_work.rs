//! Derives the metadata changes that record completed background work.

use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::{ChangeResult, convert, pvmove, thin};

use crate::group::ActiveGroup;
use crate::spec::{LegSpec, SegmentSpec, bytes_of};
use crate::thin_pools::find_pool_in_vg;

impl ActiveGroup {
    /// Whether due changes are committed immediately, rather than at the retry interval.
    pub(super) fn commits_immediately(&self) -> bool {
        let is_merging = self.objects.snapshot_layers.iter().any(|layer| layer.merge.is_some());
        // Pool messages are urgent, because a command waits for a new thin snapshot to be created before it removes the origin.
        is_merging
            || crate::merges::thin_merge_change(self).is_some()
            || self.objects.images.iter().any(|images| images.is_moving())
            || pool_messages_change(self).is_some()
    }
}

/// Returns the next metadata change that records completed background work: a description, and the changed VG.
pub(super) fn next_metadata_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    move_progress_change(group)
        .or_else(|| merge_done_change(group))
        .or_else(|| crate::merges::thin_merge_change(group))
        .or_else(|| rebuild_done_change(group))
        .or_else(|| crate::mirror_faults::rebuild_done_change(group))
        .or_else(|| pool_messages_change(group))
}

/// Returns the change for extents that a move has finished copying.
fn move_progress_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let vg = &group.vg;
    for moving in pvmove::active_moves(vg) {
        let lv = vg.lv(&moving.name)?;
        let Some(active_lv) = group.objects.active_lv(lv.uuid) else { continue };

        // Returns `None` for a segment that has already been moved.
        let is_done = |segment: usize| -> Option<bool> {
            if !matches!(active_lv.spec.segments.get(segment)?, (_, SegmentSpec::Moving(..))) {
                return None;
            }

            let start = u64::from(lv.segments[segment].start_extent) * u64::from(vg.extent_size);
            let images = &group.objects.images;
            let images =
                images.iter().find(|images| images.lv == lv.uuid && images.byte_range.0 == bytes_of(start));

            // A segment whose source or destination is missing has no image set, and has not been copied.
            Some(images.is_some_and(|images| images.mirror.progress().is_done()))
        };

        let segments: Vec<Option<bool>> = (0..lv.segments.len()).map(is_done).collect();
        if segments.iter().all(|segment| *segment != Some(false)) {
            return Some((format!("{} has finished", moving.name), pvmove::finish(vg, &moving.name)));
        }

        if let Some(segment) = segments.iter().position(|segment| *segment == Some(true))
            && !pvmove::is_atomic(vg, &moving.name)
        {
            let description = format!("{}: segment {} has been moved", moving.name, segment + 1);
            return Some((description, pvmove::mark_segment_moved(vg, &moving.name, segment)));
        }
    }

    pvmove::leftover_pvmove_lv(vg)
        .map(|name| (format!("{name} had already finished"), pvmove::remove_leftover_lv(vg)))
}

/// Returns the change for a snapshot whose merge has finished.
fn merge_done_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let merge = group
        .objects
        .snapshot_layers
        .iter()
        .filter_map(|layer| layer.merge.as_ref())
        .find(|merge| merge.has_succeeded())?;

    let lv = group.vg.lvs.iter().find(|lv| lv.uuid == merge.lv)?;
    Some((format!("snapshot {} was merged", lv.name), convert::snapshot_merged(&group.vg, &lv.name)))
}

/// Returns the change that removes a pool's processed messages from the VG metadata.
fn pool_messages_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let processed = group.objects.pools.iter().filter(|pool| pool.has_processed_messages(&group.vg));
    let (lv, _) = processed
        .filter_map(|pool| find_pool_in_vg(&group.vg, pool.lv))
        .find(|(_, pool)| !pool.messages.is_empty())?;

    Some((
        format!("pool {} has processed its messages", lv.name),
        thin::clear_pool_messages(&group.vg, &lv.name),
    ))
}

/// Returns the change for a raid image whose rebuild has finished.
fn rebuild_done_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    for images in group.objects.images.iter().filter(|images| images.mirror.progress().is_done()) {
        let active_lv = group.objects.active_lv(images.lv)?;
        let legs = active_lv.spec.segments.iter().filter_map(|(_, segment)| match segment {
            SegmentSpec::Raid(raid) => Some(raid.legs.iter().flatten()),
            _ => None,
        });

        let new = legs.flatten().find(|leg: &&LegSpec| leg.is_new);
        let lv = new.and_then(|leg| group.vg.lvs.iter().find(|lv| lv.uuid == leg.data));
        if let Some(lv) = lv.filter(|lv| lv.flags.has(&Flags::REBUILD)) {
            let description = format!("{} is in sync", lv.name);
            return Some((description, convert::mark_image_rebuilt(&group.vg, &lv.name)));
        }
    }
    None
}
