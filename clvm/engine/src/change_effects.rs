//! Compares two versions of a VG's metadata, to find the LVs that a change must suspend or lock.

use std::collections::BTreeSet;

use clvm_formats::metadata::transfer::LabelUuid;
use clvm_formats::metadata::vg::{Flags, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::convert::images;
use clvm_formats::volume::mirror::MirrorParts;

/// Returns the pools whose metadata LV a change sets, replaces or removes, together with those metadata LVs.
pub(crate) fn changed_pool_parts(before: &VolumeGroup, next: &VolumeGroup) -> BTreeSet<Uuid> {
    let pairs = |group: &VolumeGroup| -> BTreeSet<[Uuid; 2]> {
        let pair = |lv: &LogicalVolume| Some([lv.uuid, group.lv(&lv.thin_pool()?.metadata)?.uuid]);
        group.lvs.iter().filter_map(pair).collect()
    };
    pairs(before).symmetric_difference(&pairs(next)).flatten().copied().collect()
}

/// Returns the LVs that may keep their UUID and extents, but get other contents: the [`changed_pool_parts`] with their thin
/// volumes, and both volumes of a thin merge that is requested or completed.
fn repurposed_lvs(before: &VolumeGroup, next: &VolumeGroup) -> BTreeSet<Uuid> {
    let mut changed = changed_pool_parts(before, next);
    let pools: Vec<&String> =
        before.lvs.iter().filter(|lv| changed.contains(&lv.uuid)).map(|lv| &lv.name).collect();
    let is_in_pool = |lv: &&LogicalVolume| {
        lv.segments.iter().any(|s| matches!(&s.kind, SegmentKind::Thin(thin) if pools.contains(&&thin.pool)))
    };

    changed.extend(before.lvs.iter().filter(is_in_pool).map(|lv| lv.uuid));
    let merges = |group: &VolumeGroup| -> BTreeSet<[Uuid; 2]> {
        clvm_formats::volume::thin::pending_merges(group)
            .map(|(snapshot, origin)| [snapshot.uuid, origin.uuid])
            .collect()
    };

    changed.extend(merges(before).symmetric_difference(&merges(next)).flatten());
    changed
}

/// Returns each origin for which this change starts or ends a merge, or adds or removes a snapshot during a merge. Such a change must
/// not happen while the origin is active on another node, because only the node that runs a merge can pause it.
fn changed_merge_origins(before: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    // The origin, the store and the merge flag of each snapshot whose origin has a merge.
    let snapshots = |group: &VolumeGroup| -> BTreeSet<(Uuid, Uuid, bool)> {
        let all = || clvm_formats::volume::snapshot::all(group);
        let origins: BTreeSet<_> = all().filter(|snapshot| snapshot.is_merging).map(|s| &s.origin).collect();
        all()
            .filter(|snapshot| origins.contains(&snapshot.origin))
            .filter_map(|s| Some((group.lv(&s.origin)?.uuid, group.lv(&s.store)?.uuid, s.is_merging)))
            .collect()
    };
    snapshots(before).symmetric_difference(&snapshots(next)).map(|(origin, ..)| *origin).collect()
}

/// Whether a change alters the VG's exported state or its locks, which depend on the lock type and the VG's name, or the UUID
/// of a PV. No other node may have a volume active during such a change, because that node would hold the wrong locks, use an
/// exported VG, or lose the PV.
pub fn alters_locks_or_export(before: &VolumeGroup, next: &VolumeGroup) -> bool {
    let has = |flags: &Flags| before.flags.has(flags) != next.flags.has(flags);
    has(&Flags::CLUSTERED)
        || has(&Flags::EXPORTED)
        || before.lock_type != next.lock_type
        || before.name != next.name
        || next.pvs.iter().any(|pv| LabelUuid::Next.of(pv).is_some())
}

/// Returns the visible LVs that a change removes, reduces, or gives different contents. Converted mirrors count too, because only
/// the node that runs a mirror knows which of its images are in sync.
pub fn destructively_changed_lvs(before: &VolumeGroup, next: Option<&VolumeGroup>) -> Vec<Uuid> {
    let next = next.filter(|next| !alters_locks_or_export(before, next));
    let extents = |lv: &LogicalVolume| lv.segments.iter().map(|s| u64::from(s.extent_count)).sum::<u64>();
    let after = next.map(VolumeGroup::by_uuid).unwrap_or_default();
    let is_intact =
        |lv: &LogicalVolume| after.get(&lv.uuid).is_some_and(|after| extents(after) >= extents(lv));
    let mut replaced = next.map(|next| repurposed_lvs(before, next)).unwrap_or_default();

    replaced.extend(next.into_iter().flat_map(|next| changed_merge_origins(before, next)));
    replaced.extend(next.into_iter().flat_map(|next| converted_mirrors(before, next)));

    let all = before.lvs.iter().zip(before.visible());
    all.filter(|(lv, is_visible)| *is_visible && (!is_intact(lv) || replaced.contains(&lv.uuid)))
        .map(|(lv, _)| lv.uuid)
        .collect()
}

/// Returns the names of the LVs that a change copies: the origins of new snapshots, the raids from which it splits an image, and the
/// LVs whose data becomes an external origin.
pub(crate) fn copied_lvs<'g>(before: &'g VolumeGroup, next: &'g VolumeGroup) -> BTreeSet<&'g str> {
    let old = before.by_uuid();
    let has_new_origin = |lv: &&LogicalVolume| {
        let origin = clvm_formats::volume::external_origin::name_of(lv).and_then(|name| next.lv(name));
        origin.is_some_and(|origin| !old.contains_key(&origin.uuid))
    };

    let mut copied: BTreeSet<&str> =
        next.lvs.iter().filter(has_new_origin).map(|lv| lv.name.as_str()).collect();

    for lv in next.lvs.iter().filter(|lv| !old.contains_key(&lv.uuid)) {
        match lv.kind() {
            Some(SegmentKind::Snapshot(snapshot)) => copied.extend([snapshot.origin.as_str()]),
            Some(SegmentKind::Thin(thin)) => copied.extend(thin.origin.as_deref()),
            _ => {
                let image = before.lvs.iter().find(|image| image.segments == lv.segments);
                let raid = |image: &LogicalVolume| {
                    let has_image = |raid: &&LogicalVolume| {
                        images(before, &raid.name).contains(&&*image.name)
                            || MirrorParts::of(before, raid)
                                .is_some_and(|parts| parts.images.contains(&image))
                    };
                    before.lvs.iter().find(has_image)
                };

                copied.extend(image.and_then(raid).map(|raid| raid.name.as_str()));
            }
        }
    }

    copied
}

/// Returns the LVs whose extents are moved or removed in `next`, and all LVs stacked on them.
pub fn remapped_lvs(old: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let by_uuid = next.by_uuid();
    let is_same = |lv: &LogicalVolume| {
        by_uuid.get(&lv.uuid).is_some_and(|other| {
            let has_all_segments = other.segments.len() >= lv.segments.len();
            has_all_segments && other.segments.iter().zip(&lv.segments).all(|(new, old)| new == old)
        })
    };

    let repurposed = repurposed_lvs(old, next);
    let changed = old.lvs.iter().filter(|lv| !is_same(lv) || repurposed.contains(&lv.uuid));
    let moved = old.with_lvs_above(changed.map(|lv| lv.name.as_str()).collect());

    old.lvs.iter().filter(|lv| moved.contains(&lv.name.as_str())).map(|lv| lv.uuid).collect()
}

/// Returns the mirrors whose images or log a change adds or removes, including the LVs that become or cease to be mirrors.
fn converted_mirrors(before: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let members = |group: &VolumeGroup, lv: &LogicalVolume| {
        MirrorParts::of(group, lv).map(|parts| parts.all().map(|part| part.uuid).collect::<Vec<_>>())
    };
    let after = next.by_uuid();
    let is_converted = |lv: &&LogicalVolume| {
        after.get(&lv.uuid).is_some_and(|new| members(before, lv) != members(next, new))
    };

    before.lvs.iter().filter(is_converted).map(|lv| lv.uuid).collect()
}
