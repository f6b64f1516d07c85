//! `vgreduce` and `vgremove`

use std::collections::BTreeSet;

use clvm_metadata::assemble::targets;
use clvm_metadata::vg::Flags;
use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_volume::extent_map::ExtentMap;
use clvm_volume::group::{partial, reduce_group, remove_missing};
use clvm_volume::remove::dependents;

use crate::activate::deactivate;
use crate::inventory::Inventory;
use crate::operands::strip_dev_prefix;
use crate::session::{CommandError, CommandResult, CommandSession};
use crate::vg_commit::check_dm_extents_kept;

/// `vgreduce`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let name = strip_dev_prefix(&session.args.operands[0].clone());
    let pvs = session.args.operands[1..].to_vec();
    let is_missing = session.args.has("removemissing");
    if pvs.is_empty() && !is_missing && !session.args.has("all") {
        return Err(session.syntax());
    }
    let (_locks, inventory) = session.lock_and_scan(&[&name])?;
    let group = session.group(&inventory, &name)?;
    if is_missing {
        return without_missing(session, &inventory, group);
    }
    let pvs = if pvs.is_empty() {
        // Remove all empty PVs, but keep at least one PV in the VG.
        let space = ExtentMap::of(group);
        let (free, used): (Vec<usize>, Vec<usize>) =
            (0..group.pvs.len()).partition(|at| space.used_count(*at) == 0);
        used.iter().for_each(|at| {
            session.warn(&format!("Physical volume \"{}\" still in use", group.pvs[*at].device));
        });
        if free.is_empty() {
            return Err(CommandError::already_reported(5));
        }
        let min_pvs = usize::from(used.is_empty());
        free.into_iter().skip(min_pvs).map(|at| group.pvs[at].device.clone()).collect()
    } else {
        pvs
    };
    let (mut next, mut removed, mut done) = (group.clone(), Vec::new(), Ok(()));
    for pv in pvs {
        if !group.pvs.iter().any(|known| known.device == pv) {
            done = Err(session
                .print_failure(CommandError::failed(format!("Failed to find physical volume \"{pv}\"."))));
            continue;
        }
        match reduce_group(&next, &pv) {
            Ok(reduced) => {
                next = reduced;
                removed.push(pv);
            }
            Err(refusal) => done = Err(session.print_failure(refusal.into())),
        }
    }
    if !removed.is_empty() {
        let old = group.clone();
        session.check_change(&inventory, Some(group), Some(&next))?;
        let inventory = ensure_metadata_area(session, inventory, &next)?;
        session.commit(&inventory, Some(&old), Some(&next))?;
        removed
            .iter()
            .for_each(|pv| session.print_message(&format!("Removed \"{pv}\" from volume group \"{name}\"")));
    }
    done
}

/// Implements `--removemissing`.
fn without_missing(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
) -> CommandResult {
    let name = &group.name;
    if !group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)) {
        session.print_message(&format!("Volume group \"{name}\" is already consistent."));
        return Ok(());
    }
    let is_forced = session.args.has("force");
    if !is_forced {
        for lv in partial(group) {
            session.warn(&format!("WARNING: Partial LV {} needs to be repaired or removed. ", lv.name));
        }
    }
    let next = remove_missing(group, is_forced)?;
    let removed: Vec<&LogicalVolume> = visible(group).filter(|lv| next.lv(&lv.name).is_none()).collect();
    if session.args.has("mirrorsonly") && !removed.is_empty() {
        let lines = removed.iter().map(|lv| format!("Non-mirror-image LV {} found: can't remove.", lv.name));
        return Err(CommandError { code: 5, lines: lines.collect() });
    }
    session.check_change(inventory, Some(group), Some(&next))?;
    deactivate_for_removal(session, inventory, group, &removed)?;
    session.commit(inventory, Some(group), Some(&next))?;
    removed.iter().for_each(|lv| {
        session.print_message(&format!("Logical volume \"{}\" successfully removed.", lv.name));
    });
    session.print_message(&format!("Wrote out consistent volume group {name}."));
    Ok(())
}

fn visible(group: &VolumeGroup) -> impl Iterator<Item = &LogicalVolume> {
    group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible).map(|(lv, _)| lv)
}

/// Deactivates volumes that are about to be removed.
fn deactivate_for_removal(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[&LogicalVolume],
) -> CommandResult {
    lvs.iter().try_for_each(|lv| check_dm_extents_kept(inventory, group, lv))?;
    let active: Vec<String> =
        lvs.iter().filter(|lv| inventory.states.active(lv).is_some()).map(|lv| lv.name.clone()).collect();
    deactivate(session, inventory, group, &active)
}

/// Re-enables ignored metadata areas if the last areas in use are about to leave the VG.
fn ensure_metadata_area(
    session: &mut CommandSession<'_, '_>,
    inventory: Inventory,
    next: &VolumeGroup,
) -> CommandResult<Inventory> {
    let looked = &inventory.scan;
    if session.is_test() || !targets(next, &looked.pvs).is_empty() {
        return Ok(inventory);
    }
    let has_area = |at: &usize| looked.pvs[*at].as_ref().is_some_and(|found| !found.areas.is_empty());
    let Some(at) = next.pvs.iter().filter_map(|pv| looked.device_index(pv.uuid)).find(has_area) else {
        return Ok(inventory);
    };
    let name = looked.devices[at].name();
    clvm_store::commit::ignore(looked, at, false)
        .map_err(|e| CommandError::failed(format!("{name}: {e}")))?;
    Ok(session.rescan(inventory))
}

/// `vgremove`
pub fn remove(session: &mut CommandSession<'_, '_>) -> CommandResult {
    super::each(session, |session, name| {
        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.group(&inventory, name)?;
        if group.flags.has(&Flags::EXPORTED) {
            return Err(CommandError::failed(format!("Volume group {name} is exported")));
        }
        if !group.flags.has(&Flags::WRITE) {
            return Err(clvm_volume::VgChangeError::ReadOnly(name.to_owned()).into());
        }
        let is_forced = session.args.has("force");
        if !is_forced && group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)) {
            let message = format!(
                "Volume group \"{name}\" not removed: PVs are missing. See vgreduce --removemissing, or use --force."
            );
            return Err(CommandError::failed(message));
        }
        if let Some(moving) = clvm_volume::pvmove::active_moves(group).first() {
            return Err(CommandError::failed(format!(
                "Volume group \"{name}\" not removed: {} is in progress. See pvmove --abort.",
                moving.name
            )));
        }
        let visible: Vec<&LogicalVolume> = visible(group).collect();
        if !visible.is_empty() && !is_forced {
            let prompt = format!(
                "Do you really want to remove volume group \"{name}\" containing {} logical volumes? [y/n]: ",
                visible.len()
            );
            if !session.confirm(&prompt) {
                return Err(CommandError::failed(format!("Volume group \"{name}\" not removed")));
            }
        }
        // Snapshots and thin volumes are removed before what they depend on.
        let removal_order =
            visible.iter().flat_map(|lv| dependents(group, &lv.name).into_iter().chain([lv.name.clone()]));
        let mut seen = BTreeSet::new();
        let names: Vec<String> = removal_order.filter(|name| seen.insert(name.clone())).collect();
        let lvs: Vec<&LogicalVolume> = names.iter().filter_map(|name| group.lv(name)).collect();
        session.check_change(&inventory, Some(group), None)?;
        deactivate_for_removal(session, &inventory, group, &lvs)?;
        session.commit(&inventory, Some(group), None)?;
        names
            .iter()
            .for_each(|lv| session.print_message(&format!("Logical volume \"{lv}\" successfully removed.")));
        session.print_message(&format!("Volume group \"{name}\" successfully removed"));
        Ok(())
    })
}
