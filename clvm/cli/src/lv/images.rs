//! Commands for the images of an active raid: `lvconvert --splitmirrors`, `lvconvert --replace` and `lvchange --syncaction`.

use clvm_engine::api::{self, ActiveVolume, ScrubRequest};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::volume::convert::{has_image_on, images, replace_images, split_image, with_current_images};
use clvm_formats::volume::mirror::MirrorParts;

use super::layout_options::with_policy;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::find_lv;
use crate::session::CommandSession;

/// Returns the status of a raid. Only an active raid knows which of its images are up to date.
fn active_raid<'w>(
    inventory: &'w Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult<&'w ActiveVolume> {
    let lv = find_lv(group, name)?;
    let path = format!("{}/{name}", group.name);
    if images(group, name).is_empty() {
        return Err(CommandError::failed(format!(
            "Command not permitted on LV {path}: it is not a RAID volume."
        )));
    }

    inventory
        .states
        .active(lv)
        .ok_or_else(|| CommandError::failed(format!("{path} must be active to perform this operation.")))
}

/// `lvconvert --splitmirrors`
pub fn split(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let (vg, name) = super::parse_lv_operand(session, &operands[0])?;
    let new = session
        .args
        .value("name")
        .ok_or_else(|| session.usage_error("Please name the new logical volume using '--name'"))?;

    let new = super::lv_name_in(session, &vg, new)?;
    if session.args.number("splitmirrors") != Some(1) {
        return Err(CommandError::failed(format!("Unable to split more than one image from {vg}/{name}.")));
    }

    let (_locks, inventory) = session.lock_and_scan(&[&vg])?;
    let group = session.find_vg(&inventory, &vg)?;
    if let Some(parts) = MirrorParts::named(group, &name) {
        return super::mirror::split(session, &inventory, (group, &parts), (&name, new));
    }

    let active = active_raid(&inventory, group, &name)?;
    if active.sync != Some(base::percent::HUNDRED_PERCENT) || active.problem.is_some() {
        return Err(CommandError::failed(format!("Unable to split {vg}/{name} while it is not in-sync.")));
    }

    let pvs = pvs_with_images(group, &name, &operands[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
    let next = session.plan(|context| {
        split_image(&with_live_state(&inventory, group, &name), &name, &new, &pvs, context)
    })?;
    let prompt =
        format!("Are you sure you want to split raid1 LV {vg}/{name} losing all resilience? [y/n]: ");
    if images(&next, &name).is_empty() && !session.confirm(&prompt) {
        return Err(CommandError::failed(format!("Logical volume {vg}/{name} NOT split.")));
    }

    session.commit(&inventory, Some(group), Some(&next))?;
    crate::activate::activate(session, &inventory, &next, &[new])
}

/// `lvconvert --replace`
pub fn replace(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let (vg, name) = super::parse_lv_operand(session, &operands[0])?;
    let (_locks, inventory) = session.lock_and_scan(&[&vg])?;
    let group = session.find_vg(&inventory, &vg)?;

    let scanned_name = |pv: &str| {
        session
            .find_device(&inventory, pv)
            .map_or(pv, |index| inventory.scan.devices[index].name())
            .to_owned()
    };

    let replaced: Vec<String> = session.args.values("replace").into_iter().map(scanned_name).collect();
    let choice =
        session.pv_selection(group, &operands[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
    let active = active_raid(&inventory, group, &name)?;
    if active.sync != Some(base::percent::HUNDRED_PERCENT) && active.problem.is_none()
        || active.current_images.is_none()
    {
        return Err(CommandError::failed(format!(
            "Unable to replace devices in {vg}/{name} while it is not in-sync."
        )));
    }

    let pvs = pvs_with_images(group, &name, &replaced.iter().map(String::as_str).collect::<Vec<_>>())?;
    let live = with_live_state(&inventory, group, &name);
    let next =
        with_policy(session, &live, |group, context| replace_images(group, &name, &pvs, &choice, context))?;

    session.commit(&inventory, Some(group), Some(&next))
}

/// `lvchange --syncaction`
pub fn scrub(session: &mut CommandSession<'_, '_>, vg: &str, lvs: &[String]) -> CommandResult {
    let repair = session.args.value("syncaction") == Some("repair");
    let inventory = session.scan_inventory()?;
    let group = session.find_vg(&inventory, vg)?;
    let mut result = Ok(());

    for name in lvs {
        let request = ScrubRequest { group: vg.to_owned(), volume: name.clone(), repair };
        let started = active_raid(&inventory, group, name).and_then(|_| {
            if !session.is_test() {
                inventory.states.daemon.request::<api::StartScrub>(&request)?;
            }
            Ok(())
        });

        result = started.map_err(|error| session.print_failure(error)).and(result);
    }

    result
}

/// Returns a copy of the VG in which the images of an active raid1 are marked as current or stale, as the node daemon reports them.
pub(super) fn with_live_state(inventory: &Inventory, group: &VolumeGroup, name: &str) -> VolumeGroup {
    let active = group.lv(name).and_then(|lv| inventory.states.active(lv));
    match active.and_then(|active| active.current_images.as_ref()) {
        Some(current) => with_current_images(group, name, current),
        None => group.clone(),
    }
}

/// Returns the indices of the PVs that `pvs` names by path or tag, and on which the raid has an image.
pub(super) fn pvs_with_images(group: &VolumeGroup, name: &str, pvs: &[&str]) -> CommandResult<Vec<usize>> {
    let mut pv_indices = Vec::new();
    for operand in pvs {
        let is_named = |index: &usize| match operand.strip_prefix('@') {
            Some(tag) => group.pvs[*index].tags.iter().any(|other| other == tag),
            None => group.pvs[*index].device == *operand,
        };

        let named: Vec<usize> =
            (0..group.pvs.len()).filter(is_named).filter(|index| has_image_on(group, name, *index)).collect();
        if named.is_empty() {
            return Err(CommandError::failed(format!(
                "{0}/{name} has no image on {operand}. See lvs -a -o+devices {0}.",
                group.name
            )));
        }

        pv_indices.extend(named);
    }

    Ok(pv_indices)
}
