//! Cancels a snapshot merge that has not started.

use crate::metadata::VolumeGroup;
use crate::metadata::vg::{Flags, SegmentKind};
use crate::volume::ChangeResult;
use crate::volume::change_context::{begin_change_allowing_missing_pvs, finish_change};

/// Makes the snapshot that is to be merged into `origin` an ordinary snapshot again. The caller must know that the merge has not
/// started, because the origin would otherwise keep a mixture of old and new contents.
///
/// # Errors
/// The VG may not be changed.
pub fn cancel_merge(group: &VolumeGroup, origin: &str) -> ChangeResult {
    let mut next = begin_change_allowing_missing_pvs(group)?;
    for lv in &mut next.lvs {
        for segment in &mut lv.segments {
            match &mut segment.kind {
                SegmentKind::Snapshot(snapshot) if snapshot.is_merging && snapshot.origin == origin => {
                    snapshot.is_merging = false;
                }
                SegmentKind::Thin(thin) if thin.merge.as_deref() == Some(origin) => thin.merge = None,
                _ => continue,
            }
            lv.flags.set(&Flags::VISIBLE, true);
        }
    }

    finish_change(next)
}
