//! Removes the lost images and logs of `mirror` volumes from the VG metadata, as dmeventd does. Writes to such a
//! mirror wait until then.

use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::ChangeResult;
use clvm_formats::volume::mirror::{mark_rebuilt, remove_parts};
use clvm_formats::volume::pvmove::{abort_moves_of, active_moves};

use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::mirror_faults::{current_images, mirror_spec};

/// Removes the parts that writes are waiting for. Returns false if that failed for any VG.
pub(super) fn remove_lost_mirror_parts(engine: &VolumeEngine) -> bool {
    let is_waiting = |group: &&ActiveGroup| {
        group.objects.images.iter().any(|images| images.mirror.awaited_removal().is_some())
    };
    let groups: Vec<ActiveGroup> = engine.groups.view().iter().filter(is_waiting).cloned().collect();
    let mut has_succeeded = true;

    for group in groups {
        let vg = group.vg.name.clone();
        if let Err(e) = remove_awaited_parts(engine, group) {
            tracing::error!(%vg, error = %e, "cannot remove a failed image or log from a mirror; writes to it wait and then fail");
            has_succeeded = false;
        }
    }

    has_succeeded
}

fn remove_awaited_parts(engine: &VolumeEngine, mut group: ActiveGroup) -> Result<(), VolumeError> {
    // The scan marks the PVs that are missing now, and has the result of an earlier removal whose table swap did not happen.
    let scan = engine.scanner.scan_active_vg(&group);
    let found = scan.group(group.vg.uuid).filter(|found| found.group.seqno >= group.vg.seqno);
    let mut current =
        found.ok_or_else(|| VolumeError::new("no readable PV has the current VG metadata"))?.group.clone();

    for pv in current.pvs.iter_mut().filter(|pv| scan.device_index(pv.uuid).is_none()) {
        if let Some(known) = group.vg.pvs.iter().find(|known| known.uuid == pv.uuid) {
            pv.device.clone_from(&known.device);
        }
    }

    let name_of = |uuid: Uuid| current.lvs.iter().find(|lv| lv.uuid == uuid).map(|lv| lv.name.clone());
    let mut next = current.clone();
    let mut removed = Vec::new();

    // A mirror that cannot be repaired must not block the writes to the others.
    let mut result = Ok(());
    for images in &group.objects.images {
        let (Some(spec), Some(lost), Some(name)) =
            (mirror_spec(images), images.mirror.awaited_removal(), name_of(images.lv))
        else {
            continue;
        };

        let parts = lost.images.iter().map(|at| spec.images[*at]).chain(spec.log.filter(|_| lost.log));
        let parts: Vec<String> = parts.filter_map(|part| name_of(part.lv)).collect();
        if parts.is_empty() {
            continue;
        }

        match without_parts(&next, &name, &current_images(&current, images), &parts) {
            Ok(changed) => {
                next = changed;
                removed.extend(parts);
            }
            Err(e) => result = Err(e.into()),
        }
    }

    if removed.is_empty() {
        return result;
    }

    next.seqno = current.seqno.saturating_add(1);
    group.vg = current;

    let removed = removed.join(", ");
    engine.write_updated_vg(&group, &format!("removed failed mirror parts: {removed}"), &next)?;
    tracing::error!(vg = %group.vg.name, %removed, "removed failed parts from a mirror; restore its redundancy with lvconvert");

    for aborted in active_moves(&group.vg).iter().filter(|active| next.lv(&active.name).is_none()) {
        tracing::error!(vg = %group.vg.name, lv = %aborted.name, "aborted a pvmove because a part of one of its mirrors failed; run pvmove again");
    }
    result
}

/// Removes the `lost` parts from the mirror `name`, whose `current` images are in sync. A pvmove of the mirror is aborted in the same
/// change, because it locks the mirror and cannot finish while writes wait.
fn without_parts(vg: &VolumeGroup, name: &str, current: &[String], lost: &[String]) -> ChangeResult {
    remove_parts(&mark_rebuilt(&abort_moves_of(vg, name)?, current)?, name, lost)
}
