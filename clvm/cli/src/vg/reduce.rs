//! `vgreduce` and `vgremove`

use std::collections::BTreeSet;

use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::extent_map::ExtentMap;
use clvm_formats::volume::group::{partial, reduce_group, remove_missing};
use clvm_formats::volume::remove::dependents;

use crate::activate::deactivate;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::strip_dev_prefix;
use crate::session::CommandSession;
use crate::vg_commit::check_not_active_in_dm;

/// `vgreduce`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let name = strip_dev_prefix(&session.args.operands[0].clone());
    let pvs = session.args.operands[1..].to_vec();
    let removes_missing = session.args.has("removemissing");
    if pvs.is_empty() && !removes_missing && !session.args.has("all") {
        return Err(session.syntax_error());
    }

    let (_locks, inventory) = session.lock_and_scan(&[&name])?;
    let group = session.find_vg(&inventory, &name)?;
    if removes_missing {
        return remove_missing_pvs(session, &inventory, group);
    }

    let pvs = if pvs.is_empty() {
        // Remove all empty PVs, but keep at least one PV in the VG.
        let space = ExtentMap::of(group);
        let (free, used): (Vec<usize>, Vec<usize>) =
            (0..group.pvs.len()).partition(|index| space.used_count(*index) == 0);
        for index in used.iter() {
            session.warn(&format!("Physical volume \"{}\" still in use", group.pvs[*index].device));
        }

        if free.is_empty() {
            return Err(CommandError::already_reported(5));
        }

        let min_pvs = usize::from(used.is_empty());
        free.into_iter().skip(min_pvs).map(|index| group.pvs[index].device.clone()).collect()
    } else {
        crate::operands::expand_pv_tags(&pvs, &group.pvs.iter().collect::<Vec<_>>())
    };

    let mut next = group.clone();
    let mut removed = Vec::new();
    let mut result = Ok(());

    for pv in pvs {
        if !group.pvs.iter().any(|known| known.device == pv) {
            result = Err(session
                .print_failure(CommandError::failed(format!("Failed to find physical volume \"{pv}\"."))));
            continue;
        }
        match reduce_group(&next, &pv) {
            Ok(reduced) => {
                next = reduced;
                removed.push(pv);
            }
            Err(refusal) => result = Err(session.print_failure(refusal.into())),
        }
    }

    if !removed.is_empty() {
        let old = group.clone();
        session.check_change(&inventory, Some(group), Some(&next))?;

        let inventory = crate::metadata_areas::enable_needed(session, inventory, &next)?;
        session.commit(&inventory, Some(&old), Some(&next))?;

        for pv in removed.iter() {
            session.print_message(&format!("Removed \"{pv}\" from volume group \"{name}\""));
        }
    }

    result
}

/// Implements `--removemissing`.
fn remove_missing_pvs(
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
    let removed: Vec<&LogicalVolume> = visible_lvs(group).filter(|lv| next.lv(&lv.name).is_none()).collect();
    if session.args.has("mirrorsonly") && !removed.is_empty() {
        let lines = removed.iter().map(|lv| format!("Non-mirror-image LV {} found: can't remove.", lv.name));
        return Err(CommandError { code: 5, lines: lines.collect() });
    }

    for lv in partial(group).into_iter().filter(|lv| next.lv(&lv.name).is_some()) {
        crate::lv::surviving_images::check(session, inventory, group, lv)?;
    }

    session.check_change(inventory, Some(group), Some(&next))?;
    deactivate_for_removal(session, inventory, group, &removed)?;
    session.commit(inventory, Some(group), Some(&next))?;

    for lv in removed.iter() {
        session.print_message(&format!("Logical volume \"{}\" successfully removed.", lv.name));
    }

    session.print_message(&format!("Wrote out consistent volume group {name}."));
    Ok(())
}

fn visible_lvs(group: &VolumeGroup) -> impl Iterator<Item = &LogicalVolume> {
    group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible).map(|(lv, _)| lv)
}

/// Deactivates volumes that are about to be removed.
fn deactivate_for_removal(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[&LogicalVolume],
) -> CommandResult {
    lvs.iter().try_for_each(|lv| check_not_active_in_dm(inventory, group, lv))?;
    let active: Vec<String> =
        lvs.iter().filter(|lv| inventory.states.active(lv).is_some()).map(|lv| lv.name.clone()).collect();
    deactivate(session, inventory, group, &active)
}

/// `vgremove`
pub fn remove(session: &mut CommandSession<'_, '_>) -> CommandResult {
    super::for_each_vg(session, |session, name| {
        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        if group.flags.has(&Flags::EXPORTED) {
            return Err(CommandError::failed(format!("Volume group {name} is exported")));
        }
        if !group.flags.has(&Flags::WRITE) {
            return Err(clvm_formats::volume::VgChangeError::ReadOnly(name.to_owned()).into());
        }

        let is_forced = session.args.has("force");
        if !is_forced && group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)) {
            let message = format!(
                "Volume group \"{name}\" not removed: PVs are missing. See vgreduce --removemissing, or use --force."
            );
            return Err(CommandError::failed(message));
        }

        if let Some(moving) = clvm_formats::volume::pvmove::active_moves(group).first() {
            return Err(CommandError::failed(format!(
                "Volume group \"{name}\" not removed: {} is in progress. See pvmove --abort.",
                moving.name
            )));
        }

        let visible: Vec<&LogicalVolume> = visible_lvs(group).collect();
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

        if !session.is_test() {
            // Otherwise, the VG would reappear from a PV that was removed from it while it was missing.
            clvm_api::store::commit::wipe_outdated_pvs(&inventory.scan, group.uuid).map_err(|e| {
                CommandError::failed(format!("Failed to wipe an outdated PV of VG {name}: {e}"))
            })?;
        }

        session.commit(&inventory, Some(group), None)?;
        for lv in names.iter() {
            session.print_message(&format!("Logical volume \"{lv}\" successfully removed."));
        }

        session.print_message(&format!("Volume group \"{name}\" successfully removed"));
        Ok(())
    })
}
