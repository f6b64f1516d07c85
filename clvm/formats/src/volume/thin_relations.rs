//! How thin volumes relate to other LVs: pending creations and merges, and external origins.

use crate::metadata::vg::{Thin, ThinMessage};
use crate::metadata::{LogicalVolume, VolumeGroup};

pub(crate) fn thin<'g>(group: &'g VolumeGroup, name: &str) -> Option<&'g Thin> {
    group.lv(name)?.thin()
}

/// Returns the thin volumes that a pool has not created yet.
pub(crate) fn pending_thin_volumes<'g>(group: &'g VolumeGroup, pool: &str) -> impl Iterator<Item = &'g Thin> {
    let messages = group.lv(pool).and_then(LogicalVolume::thin_pool).map_or(&[][..], |pool| &pool.messages);
    messages.iter().filter_map(|message| match message {
        ThinMessage::Create(name) => thin(group, name),
        ThinMessage::Delete(_) => None,
    })
}

/// Returns each thin snapshot that replaces its origin at the origin's next activation, followed by that origin.
pub fn pending_merges(group: &VolumeGroup) -> impl Iterator<Item = (&LogicalVolume, &LogicalVolume)> {
    group.lvs.iter().filter_map(|lv| Some((lv, group.lv(lv.thin()?.merge.as_ref()?)?)))
}

/// Returns the name of a thin volume's external origin.
pub fn name_of(lv: &LogicalVolume) -> Option<&str> {
    lv.thin()?.external_origin.as_deref()
}

/// Whether an LV is the external origin of a thin volume.
pub fn is_origin(group: &VolumeGroup, name: &str) -> bool {
    group.lvs.iter().any(|lv| name_of(lv) == Some(name))
}
