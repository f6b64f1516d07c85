//! `lvconvert`: adds and removes raid1 images, and merges snapshots into their origins.

use std::time::{Duration, Instant};

use clvm_metadata::VolumeGroup;
use clvm_metadata::vg::{Flags, SegmentKind};
use clvm_volume::convert::{
    self, add_image, has_image_on, incomplete_images, merge_snapshot, remove_image_on, repair,
    with_current_images,
};
use clvm_volume::snapshot::snapshot_of_cow_store;
use clvm_volume::thin::replace_origin;

use super::create::with_policy;
use crate::activate;
use crate::inventory::Inventory;
use crate::options::{ValueSign, number};
use crate::session::{CommandError, CommandResult, CommandSession};

/// The interval at which a merge is polled.
const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `lvconvert`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let args = &session.args;
    if args.has_any(&["merge", "mergesnapshot", "mergethin"]) {
        return merge(session);
    }
    if args.has("repair") {
        return repair_raid(session);
    }
    let requested = match (args.value("type"), args.value("mirrors").and_then(number)) {
        (Some("linear"), None | Some((ValueSign::Absolute, 0))) => Some((ValueSign::Absolute, 0)),
        (Some("linear"), Some(_)) => {
            return Err(session.usage_error("A linear volume has no mirrors. Use --type raid1."));
        }
        (Some("raid1"), requested) | (None, requested @ Some(_)) => requested,
        (Some(kind), _) => {
            return Err(CommandError::failed(format!(
                "Conversion to type {kind} is not supported. The supported types are linear and raid1."
            )));
        }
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
    let (_locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.find_vg(&inventory, &group)?;
    let lv = crate::operands::find_lv(group, &name)?;
    let path = format!("{}/{name}", group.name);
    if lv.flags.has(&Flags::LOCKED) {
        return Err(CommandError::failed(format!(
            "Command not permitted on LV {path}: its extents are being moved."
        )));
    }
    clvm_volume::unsupported::check(group, &name, "convert")?;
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
    if let Some(kind) = other_type.filter(|_| session.args.has("type")) {
        return Err(CommandError::failed(format!("Conversion of {path} from type {kind} is not supported.")));
    }
    if new > old {
        crate::validate::check_settings(session, "lvcreate of a raid1")?;
    }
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
        if new < old { without_images(&inventory, group, &name, old - new, &pvs)? } else { group.clone() };
    for _ in old..new {
        let choice = session.pv_selection(&next, &pvs)?;
        next = with_policy(session, &next, |group, context| add_image(group, &name, &choice, context))?;
    }
    session.commit(&inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Logical volume {path} successfully converted."));
    Ok(())
}

/// Returns a copy of the VG in which the images of an active raid1 are marked as current or stale, as the node daemon reports them.
fn with_live_state(inventory: &Inventory, group: &VolumeGroup, name: &str) -> VolumeGroup {
    let Some(active) = group.lv(name).and_then(|lv| inventory.states.active(lv)) else {
        return group.clone();
    };
    let is_healthy = active.sync == Some(base::percent::HUNDRED_PERCENT) && active.problem.is_none();
    let all = || (0..convert::images(group, name).len()).collect();
    match active.current_images.clone().or_else(|| is_healthy.then(all)) {
        Some(current) => with_current_images(group, name, &current),
        None => group.clone(),
    }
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
                "{path} has no image on {operand}. See lvs -a -o+devices {}.",
                group.name
            )));
        }
        pv_indices.extend(named);
    }
    let live = with_live_state(inventory, group, name);
    let next = (0..count).try_fold(live.clone(), |next, _| remove_image_on(&next, name, &pv_indices))?;
    // The last remaining image is folded into the volume and loses its own name, so identify it by its segments.
    let remains = |image: &str| {
        next.lv(image).is_some()
            || live.lv(image).map(|lv| &lv.segments) == next.lv(name).map(|lv| &lv.segments)
    };
    let (images, incomplete) = (convert::images(&live, name), incomplete_images(&live, name));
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
        Some(active) if active.problem.is_some() && active.current_images.is_none() => {
            Err(CommandError::failed(format!(
                "Unable to extract an image of {path}: it is degraded, and this version of plinthd does not report which image failed. Restart plinthd."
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
                "Cannot repair {path}: {problem}, but no PV is missing. Drop the failed image with lvconvert -m-1 {path}, then add one with lvconvert -m+1 {path} PV."
            )));
        }
        session.print_message(&format!("Nothing to repair: {path} has no missing devices."));
        return Ok(());
    }
    session.commit(&inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Faulty devices in {path} successfully replaced."));
    Ok(())
}

fn type_for_mirror_count(mirrors: u32) -> &'static str {
    if mirrors == 0 { "linear" } else { "raid1" }
}

/// Implements `--merge`.
fn merge(session: &mut CommandSession<'_, '_>) -> CommandResult {
    super::for_each_vg(session, false, |session, name, lvs| {
        for lv in lvs {
            let (locks, inventory) = session.lock_and_scan(&[name])?;
            let group = session.find_vg(&inventory, name)?;
            merge_one_snapshot(session, &inventory, group, lv)?;
            // The daemon needs the locks to complete the merge.
            drop(locks);
            let origin = snapshot_of_cow_store(group, lv).and_then(|snapshot| group.lv(&snapshot.origin));
            let should_wait = !session.args.has("background") && !session.is_test();
            if let Some(origin) =
                origin.filter(|origin| should_wait && inventory.states.active(origin).is_some())
            {
                wait_for_merge(session, name, lv, &origin.name)?;
            }
        }
        Ok(())
    })
}

/// Reports a merge's progress until it completes. The command waits because programs reuse the snapshot's name and extents
/// immediately afterwards.
fn wait_for_merge(
    session: &mut CommandSession<'_, '_>,
    group: &str,
    store: &str,
    origin: &str,
) -> CommandResult {
    let interval = Duration::from_secs(session.args.number("interval").unwrap_or(15).max(1).into());
    let path = format!("{group}/{origin}");
    let mut last_report: Option<Instant> = None;
    loop {
        let inventory = session.scan_inventory()?;
        let group = session.find_vg(&inventory, group)?;
        let Some(lv) = group
            .lv(store)
            .filter(|_| snapshot_of_cow_store(group, store).is_some_and(|snapshot| snapshot.is_merging))
        else {
            session.print_message(&format!("{path}: Merged: 100.00%"));
            return Ok(());
        };
        let Some(active) = inventory.states.active(lv) else {
            return Err(CommandError::failed(format!(
                "{path} is no longer active. The merge will continue when it is next activated."
            )));
        };
        if let Some(problem) = &active.problem {
            return Err(CommandError::failed(format!("Cannot complete the merge into {path}: {problem}.")));
        }
        if last_report.is_none_or(|last_report| last_report.elapsed() >= interval) {
            let hundredths = base::percent::HUNDRED_PERCENT.saturating_sub(active.data.unwrap_or(0));
            session.print_message(&format!("{path}: Merged: {}.{:02}%", hundredths / 100, hundredths % 100));
            last_report = Some(Instant::now());
        }
        drop(inventory);
        std::thread::sleep(MERGE_POLL_INTERVAL);
    }
}

fn merge_one_snapshot(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult {
    let lv = crate::operands::find_lv(group, name)?;
    if let Some(SegmentKind::Thin(thin)) = lv.segments.first().map(|segment| &segment.kind) {
        return merge_thin_snapshot(
            session,
            inventory,
            group,
            name,
            thin.origin.as_deref().unwrap_or_default(),
        );
    }
    let next = merge_snapshot(group, name)?;
    let origin =
        snapshot_of_cow_store(group, name).map(|snapshot| snapshot.origin.clone()).unwrap_or_default();
    session.commit(inventory, Some(group), Some(&next))?;
    let is_active = group.lv(&origin).is_some_and(|lv| inventory.states.active(lv).is_some());
    let path = format!("{}/{name}", group.name);
    session.print_message(&if is_active {
        format!("Merging of volume {path} started.")
    } else {
        format!("Merging of snapshot {path} will occur on next activation of {}/{origin}.", group.name)
    });
    Ok(())
}

/// Merges a thin snapshot by replacing its origin with it. No data is copied, so the merge is immediate. Neither volume may be in use.
fn merge_thin_snapshot(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
    origin: &str,
) -> CommandResult {
    let next = replace_origin(group, name)?;
    let is_active = |name: &str| group.lv(name).is_some_and(|lv| inventory.states.active(lv).is_some());
    let active: Vec<String> =
        [origin, name].into_iter().filter(|name| is_active(name)).map(str::to_owned).collect();
    activate::deactivate(session, inventory, group, &active)?;
    let committed = session.commit(inventory, Some(group), Some(&next));
    let current = if committed.is_ok() { &next } else { group };
    let to_reactivate: Vec<String> = active.into_iter().filter(|name| current.lv(name).is_some()).collect();
    let result = activate::activate(session, inventory, current, &to_reactivate);
    committed?;
    session.print_message(&format!("Volume {0}/{name} replaced origin {0}/{origin}.", group.name));
    result
}
