//! `lvconvert`: selects the conversion, and adds, removes and repairs raid images.

use base::shell_command;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::convert::{self, add_image, incomplete_images, remove_image, repair};
use clvm_formats::volume::mirror::MirrorParts;
use clvm_formats::volume::pool_convert::thin_pool;

use super::images::{pvs_with_images, with_live_state};
use super::layout_options::with_policy;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::options::{ValueSign, converts_to_pool, number};
use crate::session::CommandSession;

/// `lvconvert`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let args = &session.args;
    let merges = args.has_any(&["merge", "mergesnapshot", "mergethin"]);
    if args.operands.is_empty() && !args.has(if merges { "select" } else { "thinpool" }) {
        return Err(session.syntax_error());
    }
    if merges {
        return super::merge::run(session);
    }
    if args.has("snapshot") || args.value("type") == Some("snapshot") {
        return super::snapshot::convert(session);
    }
    if args.has("replace") {
        return super::images::replace(session);
    }
    if args.has("splitmirrors") {
        return super::images::split(session);
    }
    if crate::options::converts_to_thin(args) {
        return super::external_origin::convert(session);
    }
    if args.has("swapmetadata") || converts_to_pool(args) {
        return super::pool::convert(session);
    }
    if args.has("repair") {
        return repair_raid(session);
    }

    let requested = match (args.value("type"), args.value("mirrors").and_then(number)) {
        (Some("linear"), None | Some((ValueSign::Absolute, 0))) => Some((ValueSign::Absolute, 0)),
        (Some("linear"), Some(_)) => {
            return Err(session.usage_error("A linear volume has no mirrors. Use --type raid1."));
        }
        (Some("raid1" | "mirror"), requested) | (None, requested @ Some(_)) => requested,
        (Some(kind), _) => {
            return Err(CommandError::failed(format!(
                "Conversion to type {kind} is not supported. The supported types are linear, mirror, raid1, snapshot and thin-pool."
            )));
        }
        (None, None) if args.has_any(&["mirrorlog", "corelog"]) => None,
        (None, None) => return Err(session.syntax_error()),
    };

    change_mirror_count(session, requested)
}

/// Changes the number of mirrors. If `requested` is `None`, a raid1 keeps its mirror count, and a linear LV gets one mirror.
fn change_mirror_count(
    session: &mut CommandSession<'_, '_>,
    requested: Option<(ValueSign, u32)>,
) -> CommandResult {
    let operands = session.args.operands.clone();
    let (group, name) = super::parse_lv_operand(session, &operands[0])?;
    let (locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.find_vg(&inventory, &group)?;
    let lv = crate::operands::find_lv(group, &name)?;
    let path = format!("{}/{name}", group.name);

    if lv.flags.has(&Flags::LOCKED) {
        return Err(CommandError::failed(format!(
            "Command not permitted on LV {path}: its extents are being moved."
        )));
    }

    clvm_formats::volume::unsupported::check(group, &name, "convert")?;
    if super::mirror::is_conversion(session, group, lv) {
        let has_new_images = super::mirror::convert(session, &inventory, (group, lv), requested)?;
        drop(locks);
        return if has_new_images {
            super::mirror::finish_conversion(session, &group.name, &name)
        } else {
            Ok(())
        };
    }

    if requested.is_none() && !session.args.has("type") {
        return Err(session.usage_error(format!("Cannot change the log of {path}, which is not a mirror.")));
    }

    change_raid_images(session, &inventory, (group, lv), requested)
}

/// Changes the number of images of a linear LV or a raid1.
fn change_raid_images(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, lv): (&VolumeGroup, &LogicalVolume),
    requested: Option<(ValueSign, u32)>,
) -> CommandResult {
    let operands = session.args.operands.clone();
    let name = lv.name.clone();
    let path = format!("{}/{name}", group.name);
    let old = convert::images(group, &name).len().saturating_sub(1) as u32;

    let new = match requested {
        None => old.max(1),
        Some((ValueSign::Absolute, count)) => count,
        Some((ValueSign::Plus, count)) => old.saturating_add(count),
        Some((ValueSign::Minus, count)) => old.checked_sub(count).ok_or_else(|| {
            CommandError::failed(format!(
                "Unable to reduce images by specified amount - only {} in {path}",
                old + 1
            ))
        })?,
    };

    let other_type =
        lv.segments.iter().map(crate::inventory::type_name).find(|kind| !["linear", "raid1"].contains(kind));
    if let Some(kind) = other_type.filter(|kind| session.args.has("type") || *kind == "raid10") {
        return Err(CommandError::failed(format!("Conversion of {path} from type {kind} is not supported.")));
    }

    if new >= old && convert::has_placeholder(group, lv) {
        return Err(CommandError::failed(format!(
            "Can't change number of mirrors of degraded {path}. Run {} first.",
            base::shell_command!("lvconvert --repair {}", path)
        )));
    }

    if new > old {
        crate::validate::check_settings(session, "lvcreate of a raid1")?;
    }

    let region_size = if new > 0 { requested_region_size(session, lv)? } else { None };
    if new == old {
        session.print_message(&format!("Logical volume {path} already has {} images.", old + 1));
        return Ok(());
    }

    let prompt = format!(
        "Are you sure you want to convert {} LV {path} to raid1 with {} images? [y/n]: ",
        type_for_mirror_count(old),
        new + 1
    );

    let prompt = if new == 0 {
        format!(
            "Are you sure you want to convert raid1 LV {path} to type linear losing all resilience? [y/n]: "
        )
    } else {
        prompt
    };
    if !session.confirm(&prompt) {
        return Err(CommandError::failed(format!("Logical volume {path} NOT converted.")));
    }

    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let mut next =
        if new < old { without_images(inventory, group, &name, old - new, &pvs)? } else { group.clone() };
    super::surviving_images::check(session, inventory, group, lv)?;

    for _ in old..new {
        let choice = session.pv_selection(&next, &pvs)?;
        next = with_policy(session, &next, |group, context| {
            add_image(group, &name, &choice, region_size, context)
        })?;
    }

    session.commit(inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Logical volume {path} successfully converted."));
    Ok(())
}

/// Returns `--regionsize` in sectors. For an existing raid, only its current region size is accepted.
fn requested_region_size(session: &CommandSession<'_, '_>, lv: &LogicalVolume) -> CommandResult<Option<u32>> {
    let Some(sectors) = session.args.sectors("regionsize", 'm') else { return Ok(None) };
    let Some(sectors) =
        u32::try_from(sectors).ok().filter(|sectors| *sectors >= 8 && sectors.is_power_of_two())
    else {
        return Err(session.usage_error("Region size must be a power of 2, and at least 4 KiB."));
    };

    if let Some(raid) = lv.raid()
        && raid.region_size != Some(sectors)
        && session.args.is_typed_any(&["regionsize"])
    {
        return Err(CommandError::failed(
            "Changing the region size of an existing RAID volume is not supported.",
        ));
    }
    Ok(Some(sectors))
}

/// Removes `count` images, from the named PVs if there are any. An image that may hold the only current data is never removed.
fn without_images(
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
    count: u32,
    pvs: &[&str],
) -> CommandResult<VolumeGroup> {
    let path = format!("{}/{name}", group.name);
    let pv_indices = pvs_with_images(group, name, pvs)?;
    let live = with_live_state(inventory, group, name);
    let next = (0..count).try_fold(live.clone(), |next, _| remove_image(&next, name, &pv_indices))?;

    // The last remaining image is folded into the volume and loses its own name, so identify it by its segments.
    let remains = |image: &str| {
        next.lv(image).is_some()
            || live.lv(image).map(|lv| &lv.segments) == next.lv(name).map(|lv| &lv.segments)
    };

    let images = convert::images(&live, name);
    let incomplete = incomplete_images(&live, name);
    if (0..images.len()).all(|index| incomplete.contains(&index) || remains(images[index])) {
        return Ok(next);
    }

    match inventory.states.active(crate::operands::find_lv(group, name)?) {
        None => Err(CommandError::failed(format!(
            "Unable to extract an image of {path} while it is inactive: activate it first, so that its images can be confirmed to be \
             in sync."
        ))),
        Some(active) if active.sync.is_some_and(|sync| sync < base::percent::HUNDRED_PERCENT) => {
            Err(CommandError::failed(format!(
                "Unable to extract an image of {path} while the RAID array is not in-sync: wait until Cpy%Sync is 100."
            )))
        }
        Some(_) => Ok(next),
    }
}

/// Implements `--repair`.
fn repair_raid(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let (group, name) = super::parse_lv_operand(session, &operands[0])?;
    let (_locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.find_vg(&inventory, &group)?;
    let lv = crate::operands::find_lv(group, &name)?;
    let path = format!("{}/{name}", group.name);

    if thin_pool(group, &name).is_some() {
        return super::pool_repair::run(session, &inventory, group, &name);
    }

    if session.args.value("poolmetadataspare").is_some() {
        return Err(session.usage_error(format!(
            "--poolmetadataspare does not apply to {path}, which is not a thin pool."
        )));
    }

    if MirrorParts::of(group, lv).is_some() {
        let group = group.clone();
        return super::mirror::repair(session, inventory, &group, &name);
    }

    let prompt = "Attempt to replace failed RAID images (requires full device resync)? [y/n]: ";
    if session.args.has("usepolicies") {
        if session.conf.text("activation/raid_fault_policy") != "allocate" {
            session.warn(&format!("Use 'lvconvert --repair {path}' to replace failed device."));
            return Ok(());
        }
    } else if !session.confirm(prompt) {
        return Err(CommandError::failed(format!("Logical volume {path} NOT repaired.")));
    }

    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let choice = session.pv_selection(group, &pvs)?;
    let mut replaced = 0;

    let next = with_policy(session, &with_live_state(&inventory, group, &name), |group, context| {
        let (next, count) = repair(group, &name, &choice, context)?;
        replaced = count;
        Ok(next)
    })?;

    if replaced == 0 {
        if let Some(problem) = inventory.states.active(lv).and_then(|active| active.problem.as_ref()) {
            return Err(CommandError::failed(format!(
                "Cannot repair {path}: {problem}, but no PV is missing. Replace the failed image with `{}`.",
                shell_command!("lvconvert --replace PV {}", path)
            )));
        }

        session.print_message(&format!("Nothing to repair: {path} has no missing devices."));
        return Ok(());
    }

    super::surviving_images::check(session, &inventory, group, lv)?;
    session.commit(&inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Faulty devices in {path} successfully replaced."));
    Ok(())
}

fn type_for_mirror_count(mirrors: u32) -> &'static str {
    if mirrors == 0 { "linear" } else { "raid1" }
}
