//! Components: the hidden sub-LVs of raids, mirrors and thin pools, which can be activated read-only for inspection or recovery.

use crate::metadata::{LogicalVolume, VolumeGroup};

/// Returns the LV of which `name` is a component.
fn parent<'g>(group: &'g VolumeGroup, name: &str) -> Option<&'g LogicalVolume> {
    group.lvs.iter().find(|lv| {
        let mut is_parent = false;
        for segment in &lv.segments {
            segment.for_each_reference(|other, role| {
                is_parent |= other == name && role.sub_lv_labels().is_some();
            });
        }
        is_parent
    })
}

/// Returns the outermost LV that `lv` is part of, or `None` if `lv` is not a component.
pub fn owner<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> Option<&'g LogicalVolume> {
    if lv.flags.has(&crate::metadata::vg::Flags::VISIBLE) {
        return None;
    }
    std::iter::successors(parent(group, &lv.name), |lv| parent(group, &lv.name)).take(group.lvs.len()).last()
}
