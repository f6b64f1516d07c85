//! How thin volumes relate to other LVs: pending creations and merges, and external origins.

use crate::metadata::vg::{SegmentKind, Thin, ThinMessage};
use crate::metadata::{LogicalVolume, VolumeGroup};

pub(crate) fn thin<'g>(group: &'g VolumeGroup, name: &str) -> Option<&'g Thin> {
    match &group.lv(name)?.segments.first()?.kind {
        SegmentKind::Thin(thin) => Some(thin),
        _ => None,
    }
}

/// Returns the thin volumes that a pool has not created yet.
pub(crate) fn pending_thin_volumes<'g>(group: &'g VolumeGroup, pool: &str) -> impl Iterator<Item = &'g Thin> {
    let pool = group.lv(pool).and_then(|pool| pool.segments.first()).map(|segment| &segment.kind);
    let messages = if let Some(SegmentKind::ThinPool(pool)) = pool { &pool.messages[..] } else { &[] };
    messages.iter().filter_map(|message| match message {
        ThinMessage::Create(name) => thin(group, name),
        ThinMessage::Delete(_) => None,
    })
}

/// Returns each thin snapshot that replaces its origin at the origin's next activation, followed by that origin.
pub fn pending_merges(group: &VolumeGroup) -> impl Iterator<Item = (&LogicalVolume, &LogicalVolume)> {
    group.lvs.iter().filter_map(|lv| match &lv.segments.first()?.kind {
        SegmentKind::Thin(thin) => Some((lv, group.lv(thin.merge.as_ref()?)?)),
        _ => None,
    })
}

/// Returns the name of a thin volume's external origin.
pub fn name_of(lv: &LogicalVolume) -> Option<&str> {
    match &lv.segments.first()?.kind {
        SegmentKind::Thin(thin) => thin.external_origin.as_deref(),
        _ => None,
    }
}

/// Whether an LV is the external origin of a thin volume.
pub fn is_origin(group: &VolumeGroup, name: &str) -> bool {
    group.lvs.iter().any(|lv| name_of(lv) == Some(name))
}
