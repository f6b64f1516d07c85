//! Compares running `mirror` volumes with the VG metadata. Writes wait until a lost image or log has been
//! removed from it.
//!
//! Unlike other changes, that removal writes the metadata before it suspends the volume, because the waiting writes could not drain.
//! The running mirror stops using the removed parts as soon as the metadata is written.

use std::sync::Arc;

use clvm_core::map::mirror::{ImageState, MirrorMembers};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::ChangeResult;
use clvm_formats::volume::mirror::mark_rebuilt;

use crate::group::ActiveGroup;
use crate::mirrors_and_snapshots::ImageSet;
use crate::spec::{MirrorSpec, SegmentSpec};

pub(crate) fn mirror_spec(images: &ImageSet) -> Option<&MirrorSpec> {
    if let SegmentSpec::Mirror(spec) = &images.spec { Some(spec) } else { None }
}

/// Returns the parts of a running mirror that `vg` does not list.
fn unlisted_parts(spec: &MirrorSpec, vg: &VolumeGroup) -> MirrorMembers {
    let is_unlisted = |uuid: Uuid| vg.lvs.iter().all(|lv| lv.uuid != uuid);
    MirrorMembers {
        images: (0..spec.images.len()).filter(|at| is_unlisted(spec.images[*at].lv)).collect(),
        log: spec.log.is_some_and(|log| is_unlisted(log.lv)),
    }
}

/// Returns the names of the images of a mirror that are in sync.
pub(crate) fn current_images(vg: &VolumeGroup, images: &ImageSet) -> Vec<String> {
    let states =
        mirror_spec(images).into_iter().flat_map(|spec| &spec.images).zip(images.mirror.progress().images);
    let current = states.filter(|(_, state)| *state == ImageState::InSync);
    current
        .filter_map(|(image, _)| Some(vg.lvs.iter().find(|lv| lv.uuid == image.lv)?.name.clone()))
        .collect()
}

/// Returns the change for mirror images whose rebuild has finished.
pub(crate) fn rebuild_done_change(group: &ActiveGroup) -> Option<(String, ChangeResult)> {
    let mut done: Vec<String> =
        group.objects.images.iter().flat_map(|images| current_images(&group.vg, images)).collect();
    done.retain(|name| group.vg.lv(name).is_some_and(|lv| lv.flags.has(&Flags::REBUILD)));
    (!done.is_empty()).then(|| (format!("{} is in sync", done.join(", ")), mark_rebuilt(&group.vg, &done)))
}

/// Returns the mirrors whose writes wait for a removal, and from which `next` removes parts.
pub(crate) fn unblocked_mirrors(group: &ActiveGroup, next: &VolumeGroup) -> Vec<Arc<ImageSet>> {
    let is_unblocked = |images: &&Arc<ImageSet>| {
        mirror_spec(images).is_some_and(|spec| {
            images.mirror.awaited_removal().is_some()
                && unlisted_parts(spec, next) != MirrorMembers::default()
        })
    };
    group.objects.images.iter().filter(is_unblocked).cloned().collect()
}

/// Notifies mirrors that `written` is on disk. Returns whether all of them accept writes again.
pub(crate) fn record_removals(mirrors: &[Arc<ImageSet>], written: &VolumeGroup) -> bool {
    for images in mirrors {
        for spec in mirror_spec(images).iter() {
            images.mirror.record_removal(&unlisted_parts(spec, written));
        }
    }
    mirrors.iter().all(|images| images.mirror.awaited_removal().is_none())
}
