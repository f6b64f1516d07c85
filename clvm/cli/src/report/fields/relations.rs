//! Relationships between LVs.

use clvm_formats::metadata::vg::{Flags, SegmentArea};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::snapshot;

/// The pool of a thin volume.
pub fn pool_of<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> Option<&'g LogicalVolume> {
    group.lv(&lv.thin()?.pool)
}

pub fn origin<'g>(group: &'g VolumeGroup, lv: &'g LogicalVolume) -> Option<&'g LogicalVolume> {
    let name = match snapshot::snapshot_of_cow_store(group, &lv.name) {
        Some(snapshot) => Some(&snapshot.origin),
        None => lv.thin().and_then(|thin| thin.origin.as_ref().or(thin.external_origin.as_ref())),
    };
    group.lv(name?)
}

/// The snapshots of an LV.
pub fn snapshots<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> Vec<&'g LogicalVolume> {
    let stores = snapshot::all(group).filter(|snapshot| snapshot.origin == lv.name);
    let mut found: Vec<&LogicalVolume> = stores.filter_map(|snapshot| group.lv(&snapshot.store)).collect();
    let is_thin_snapshot =
        |other: &&LogicalVolume| other.thin().is_some_and(|thin| thin.origin.as_ref() == Some(&lv.name));

    found.extend(group.lvs.iter().filter(is_thin_snapshot));
    found
}

/// Returns the names of an LV's origin, that origin's origin, and so on.
pub fn ancestors(group: &VolumeGroup, lv: &LogicalVolume) -> Vec<String> {
    let mut names = Vec::new();
    let mut current = lv.name.clone();
    while let Some(next) = group.lv(&current).and_then(|lv| origin(group, lv)) {
        if names.contains(&next.name) {
            break;
        }

        current.clone_from(&next.name);
        names.push(current.clone());
    }

    names
}

/// Returns the names of an LV's snapshots, their snapshots, and so on.
pub fn descendants(group: &VolumeGroup, lv: &LogicalVolume) -> Vec<String> {
    let mut names: Vec<String> = snapshots(group, lv).into_iter().map(|lv| lv.name.clone()).collect();
    let mut index = 0;
    while let Some(next) = names.get(index).and_then(|name| group.lv(name)) {
        for child in snapshots(group, next) {
            if !names.contains(&child.name) {
                names.push(child.name.clone());
            }
        }
        index += 1;
    }

    names
}

/// Returns the parent of a sub-LV, and two labels: the parent's type and the sub-LV's role. The role is `image` or `metadata` in
/// a raid, and `data` or `metadata` in a pool.
pub fn parent_and_role<'g>(
    group: &'g VolumeGroup,
    lv: &LogicalVolume,
) -> Option<(&'g LogicalVolume, [&'static str; 2])> {
    group.lvs.iter().find_map(|parent| {
        let mut labels = None;
        for segment in &parent.segments {
            segment.for_each_reference(|name, role| {
                if labels.is_none() && name == lv.name {
                    labels = role.sub_lv_labels();
                }
            });
        }

        labels.map(|labels| (parent, labels))
    })
}

/// `lv_role`
pub fn roles(group: &VolumeGroup, lv: &LogicalVolume, is_visible: bool) -> Vec<String> {
    let mut roles = vec![if is_visible && lv.thin_pool().is_none() { "public" } else { "private" }];
    if let Some((_, labels)) = parent_and_role(group, lv) {
        roles.extend(labels);
    }

    if lv.flags.has(&Flags::PVMOVE) {
        roles.push("pvmove");
    }

    if lv.name.ends_with("_pmspare") {
        roles.extend(["pool", "spare"]);
    }

    let stores = snapshot::all(group).filter(|snapshot| snapshot.origin == lv.name).count();
    match (stores, snapshots(group, lv).len() - stores) {
        (0, 0) => {}
        (0, 1) => roles.extend(["origin", "thinorigin"]),
        (0, _) => roles.extend(["origin", "thinorigin", "multithinorigin"]),
        (1, _) => roles.extend(["origin", "thickorigin"]),
        _ => roles.extend(["origin", "thickorigin", "multithickorigin"]),
    }

    if snapshot::snapshot_of_cow_store(group, &lv.name).is_some() {
        roles.extend(["snapshot", "thicksnapshot"]);
    } else if lv.thin().is_some_and(|thin| thin.origin.is_some()) {
        roles.extend(["snapshot", "thinsnapshot"]);
    }

    roles.iter().flat_map(|role| role.split(',')).map(str::to_owned).collect()
}

/// `lv_layout`
pub fn layout(lv: &LogicalVolume) -> Vec<String> {
    let Some(segment) = lv.segments.first() else { return vec!["unknown".to_owned()] };
    (segment.descriptor().layout)(crate::inventory::type_name(segment))
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// `lv_modules`: the device-mapper targets that the kernel would need.
pub fn modules(group: &VolumeGroup, lv: &LogicalVolume) -> Vec<String> {
    let mut names: Vec<&str> = Vec::new();
    for segment in &lv.segments {
        let is_being_moved = segment.areas().iter().any(|area| {
            matches!(area, SegmentArea::Lv { name, .. } if group.lv(name).is_some_and(|lv| lv.flags.has(&Flags::PVMOVE)))
        });
        match segment.descriptor().modules {
            [] if is_being_moved => names.push("mirror"),
            [] if segment.descriptor().is_virtual => names.push(segment.type_name()),
            modules => names.extend(modules),
        }
    }

    if snapshot::has_snapshots(group, &lv.name) || snapshot::snapshot_of_cow_store(group, &lv.name).is_some()
    {
        names.push("snapshot");
    }

    names.dedup();
    names.into_iter().map(str::to_owned).collect()
}
