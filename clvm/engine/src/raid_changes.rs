//! Checks a change to the images of a raid or mirror against the running device. An image can fail after a
//! command has planned the change, for example while the command waits for confirmation.

use clvm_core::map::mirror::ImageState;
use clvm_formats::metadata::vg::{Flags, Segment, SegmentArea};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::mapping;
use clvm_formats::volume::mirror::MirrorParts;
use clvm_formats::volume::pvmove::abort_moves_of;

use crate::error::VolumeError;
use crate::mirrors_and_snapshots::ImageSet;

/// Returns the PV, the first extent and the length of each segment. PVs are named by UUID, because a change can renumber them.
fn extents(vg: &VolumeGroup, lv: &LogicalVolume) -> Vec<Option<(Uuid, u32, u32)>> {
    let locate = |segment: &Segment| match segment.areas().first()? {
        SegmentArea::Pv { pv, extent } => Some((vg.pvs.get(*pv)?.uuid, *extent, segment.extent_count)),
        _ => None,
    };
    lv.segments.iter().map(locate).collect()
}

/// Whether `next` turns `image` into an LV that `before` does not have.
fn is_split_off(before: &VolumeGroup, next: &VolumeGroup, image: &LogicalVolume) -> bool {
    let is_new = |lv: &LogicalVolume| before.lvs.iter().all(|old| old.uuid != lv.uuid);
    next.lvs.iter().any(|lv| lv.segments == image.segments && is_new(lv))
}

/// Fails if `next` removes the last in-sync image of a raid or of one of its stripes, or splits off an image that is not in sync.
/// The raid must be suspended, so that no image can fail before the metadata is written.
pub(crate) fn check_images_in_sync(
    before: &VolumeGroup,
    next: &VolumeGroup,
    images: &ImageSet,
) -> Result<(), VolumeError> {
    let [Some(old), Some(new)] = [before, next].map(|vg| vg.lvs.iter().find(|lv| lv.uuid == images.lv))
    else {
        return Ok(());
    };

    let refusal = || {
        VolumeError::new(format!(
            "Cannot change the images of {0}/{1}: an image that the change needs is not in sync. See lvs -a -o+devices {0}.",
            before.name, old.name
        ))
    };

    if let Some(parts) = MirrorParts::of(before, old) {
        return if has_needed_images((before, &parts), (next, new), images) {
            Ok(())
        } else {
            Err(refusal())
        };
    }

    let Some(raid) = old.raid() else { return Ok(()) };

    let remains = |image: &LogicalVolume| next.lvs.iter().any(|lv| lv.uuid == image.uuid);
    let mut states = images.mirror.progress().images.into_iter();

    for set in raid.mirror_sets() {
        let mut has_copy = false;
        let mut splits_outdated = false;

        for (leg, state) in set.iter().zip(&mut states) {
            let Some(image) = before.lv(&leg.image) else { continue };
            let is_in_sync = state == ImageState::InSync;

            // The last image of a raid1 becomes the linear LV.
            has_copy |= is_in_sync && (remains(image) || extents(next, new) == extents(before, image));
            splits_outdated |= !is_in_sync && !remains(image) && is_split_off(before, next, image);
        }

        if !has_copy || splits_outdated {
            return Err(refusal());
        }
    }

    Ok(())
}

/// Whether the images that `next` relies on have the mirror's data: the one that becomes the resync source or the linear LV, one
/// that is split off, and all images of a new raid1.
fn has_needed_images(
    (before, old): (&VolumeGroup, &MirrorParts<'_>),
    (next, new): (&VolumeGroup, &LogicalVolume),
    running: &ImageSet,
) -> bool {
    let status = running.mirror.progress();
    let remains = |image: &LogicalVolume| next.lvs.iter().any(|lv| lv.uuid == image.uuid);
    let first = MirrorParts::of(next, new).map(|parts| parts.images[0].uuid);

    if old.images.iter().all(|image| remains(image)) {
        return first == Some(old.images[0].uuid) || status.is_done();
    }

    let states = || old.images.iter().copied().zip(status.images.iter().copied());
    let is_gone =
        |pv: &Uuid| next.pvs.iter().all(|other| other.uuid != *pv || other.flags.has(&Flags::MISSING));
    let has_source = states().any(|(image, state)| {
        state == ImageState::InSync && !mapping::pvs(before, &image.name).iter().any(is_gone)
    });

    let is_first = |image: &LogicalVolume| match first {
        Some(first) => image.uuid == first,
        // The removal of a failed image also aborts a pvmove of the mirror.
        None => abort_moves_of(before, &image.name).is_ok_and(|settled| {
            settled.lv(&image.name).is_some_and(|image| extents(next, new) == extents(&settled, image))
        }),
    };

    // Without the source, the user can salvage an image that is not in sync. The commands require `-ff` for that.
    let is_usable = |image: &LogicalVolume, state: ImageState| {
        state == ImageState::InSync
            || state == ImageState::Recovering && !has_source && !image.flags.has(&Flags::REBUILD)
    };

    states().any(|(image, state)| is_first(image) && is_usable(image, state))
        && states().all(|(image, state)| state == ImageState::InSync || !is_split_off(before, next, image))
}
