//! Commands for VGs.

pub mod backup;
pub mod change;
pub mod create;
pub mod display;
pub mod import_clone;
pub mod reduce;
pub mod transfer;

use clvm_formats::metadata::assemble::AreaFault;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::rename::rename_group;

use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, VgView};
use crate::operands::{ResolvedOperands, resolve_vgs, strip_dev_prefix, vg_not_found};
use crate::session::{CommandSession, SelectedObjects};
use crate::{findings, inaccessible_vgs};

/// Resolves the operands and `--select` to VG names and UUIDs, in order. The second value is an error if an operand was not
/// found.
pub fn selected_vgs(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
) -> CommandResult<(Vec<(String, Uuid)>, CommandResult)> {
    let views: Vec<VgView<'_>> = session.visible_vgs(inventory);
    let ResolvedOperands { found, mut result } = resolve_vgs(session, &views);

    if session.args.operands.is_empty()
        && !session.args.has("select")
        && inaccessible_vgs::is_deactivation_only(session)
    {
        for name in inventory.states.groups() {
            if !views.iter().any(|view| view.group.name == name) {
                result = inaccessible_vgs::deactivate(session, &name, None).unwrap_or(Ok(())).and(result);
            }
        }
    }

    let rows =
        found.into_iter().map(|view| crate::report_row::ReportRow::of(inventory, Some(view))).collect();
    let rows = crate::report::select_rows(session, crate::report::ReportKind::Vgs, rows)?;
    let groups = rows.into_iter().filter_map(|row| row.group());
    let groups: Vec<_> = groups.map(|group| (group.name.clone(), group.uuid)).collect();
    let is_ambiguous = |name: &String| groups.iter().filter(|(other, _)| other == name).count() > 1;
    if let Some(name) =
        session.args.operands.iter().map(|operand| strip_dev_prefix(operand)).find(is_ambiguous)
    {
        return Err(CommandError::failed(format!(
            "Multiple VGs found with the same name: {name}. Use --select vg_uuid=<uuid> in place of the VG name."
        )));
    }

    Ok((groups, result))
}

/// Calls `change` for each selected VG. A failure in one VG does not stop the others.
pub fn for_each_vg(
    session: &mut CommandSession<'_, '_>,
    mut change: impl FnMut(&mut CommandSession<'_, '_>, &str) -> CommandResult,
) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let (mut names, mut result) = selected_vgs(session, &inventory)?;

    if ["vgchange", "vgremove"].contains(&session.command.name) {
        // As in lvm2, an exported VG is an error only if the user names it.
        let named: Vec<String> =
            session.args.operands.iter().map(|operand| strip_dev_prefix(operand)).collect();
        let is_exported =
            |uuid| inventory.scan.group(uuid).is_some_and(|found| found.group.flags.has(&Flags::EXPORTED));
        let changes_lockspace = session.args.has_any(&["lockstart", "lockstop"]);

        names.retain(|(name, uuid)| {
            changes_lockspace
                || !is_exported(*uuid)
                || named.contains(name)
                || named.contains(&uuid.to_string())
        });
    }

    drop(inventory);
    for (name, uuid) in names {
        session.target_vg_uuid = Some(uuid);
        session.selected = Some(SelectedObjects::Group(name.clone()));

        if let Err(error) = change(session, &name) {
            result = Err(session.print_failure(error));
        }
    }

    result
}

/// `vgrename`
pub fn rename(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let [old, new] = &session.args.operands[..] else { return Err(session.syntax_error()) };
    let old = strip_dev_prefix(old);
    let new = strip_dev_prefix(new);
    check_name(session, &new).map_err(|error| CommandError { code: 5, lines: error.lines[..2].to_vec() })?;

    let old = match old.parse::<Uuid>() {
        Ok(uuid) => {
            let inventory = session.scan_inventory()?;
            session.target_vg_uuid = Some(uuid);
            inventory.scan.group(uuid).map_or(old, |found| found.group.name.clone())
        }
        Err(_) if old == new => {
            return Err(CommandError::failed("Old and new volume group names must differ"));
        }
        Err(_) => old,
    };

    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&old, &new])?;
    let group = session.find_vg(&inventory, &old)?;

    if inventory.scan.groups_named(&new).next().is_some() {
        return Err(CommandError::failed(format!("New VG name \"{new}\" already exists")));
    }

    // Other nodes and device-mapper would keep using the old name.
    let blocks_rename = |lv: &&LogicalVolume| {
        inventory.states.is_active_in_dm(group, lv)
            || clvm_engine::is_clustered(group) && inventory.states.active(lv).is_some()
    };
    if let Some(lv) = group.lvs.iter().find(blocks_rename) {
        let message = format!(
            "Volume group \"{}\" still has active LVs, such as {}: deactivate them first.",
            group.name, lv.name
        );
        return Err(CommandError::failed(message));
    }

    let next = rename_group(group, &new)?;
    session.commit(&inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Volume group \"{}\" successfully renamed to \"{new}\"", group.name));
    Ok(())
}

/// Checks that a name is valid for a new VG.
///
/// # Errors
/// The name contains invalid characters.
pub fn check_name(session: &CommandSession<'_, '_>, name: &str) -> CommandResult {
    if clvm_formats::metadata::vg::check_name(name).is_ok() {
        return Ok(());
    }

    let mut error = session.usage_error(format!("New volume group name \"{name}\" is invalid."));
    error.lines.insert(0, "Name contains invalid character, valid set includes: [a-zA-Z0-9.-_+].".to_owned());
    Err(error)
}

/// `vgscan`
pub fn scan(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let inventory = session.scan_inventory()?;
    for view in session.visible_vgs(&inventory) {
        findings::warn(session, &inventory, view.group);
        session.warn_missing_pvs(view.group);

        let exported = if view.group.flags.has(&Flags::EXPORTED) { "exported " } else { "" };
        let name = &view.group.name;
        session.print_message(&format!("Found {exported}volume group \"{name}\" using metadata type lvm2"));
    }

    Ok(())
}

/// `vgck`
pub fn check(session: &mut CommandSession<'_, '_>) -> CommandResult {
    for_each_vg(session, |session, name| {
        let updates = session.args.has("updatemetadata") && !session.is_test();
        if updates {
            finish_transfer(session, name)?;
        }

        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        let Some(found) = inventory.scan.group(group.uuid) else { return Err(vg_not_found(session, name)) };
        crate::unfinished_transfers::check_finished(&inventory.scan, group)?;

        let is_outdated = inventory.scan.assembled.outdated.contains(&group.uuid);
        if updates && is_outdated {
            return session.commit(&inventory, Some(group), Some(group));
        }

        if updates {
            session.check_change(&inventory, Some(group), Some(group))?;
            let written = clvm_api::store::commit::repair(&inventory.scan, group.uuid);
            let written =
                written.map_err(|e| CommandError::failed(format!("Failed to write VG {name}: {e}")))?;
            for device in written.iter() {
                session.print_message(&format!("Updated the metadata of VG {name} on {device}."));
            }

            return Ok(());
        }

        for finding in &found.findings {
            let device = inventory.scan.devices[finding.at.device].name();
            session.warn(&format!(
                "WARNING: {}VG {name}: {device}, metadata area {}: {}.",
                findings::checksum_prefix(&finding.fault),
                finding.at.area + 1,
                finding.fault
            ));
        }

        let missing = group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING)).count();
        if missing > 0 {
            return Err(CommandError::failed(format!(
                "The volume group is missing {missing} physical volumes."
            )));
        }

        // A change that was interrupted before it took effect needs no repair.
        if !is_outdated
            && found.findings.iter().all(|finding| matches!(finding.fault, AreaFault::Unfinished { .. }))
        {
            return Ok(());
        }

        Err(CommandError::failed(format!(
            "The metadata of VG {name} needs repair. Run: vgck --updatemetadata {name}"
        )))
    })
}

/// Finishes the interrupted transfer in which a VG takes part, if there is one.
fn finish_transfer(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let Some(group) = inventory
        .scan
        .groups_named(name)
        .map(|found| &found.group)
        .find(|group| Some(group.uuid) == session.target_vg_uuid)
    else {
        return Ok(());
    };

    let Some((destination, _)) = inventory.scan.assembled.transfer_of(group.uuid) else { return Ok(()) };
    session.find_vg(&inventory, name)?;

    let names: Vec<&str> = crate::unfinished_transfers::partners(&inventory.scan, group)
        .into_iter()
        .map(|group| group.name.as_str())
        .collect();
    let _global = session.lock_global()?;
    let _locks = session.lock_and_scan(&names)?;

    transfer::finish(session, destination.uuid)
}

/// Returns a VG with new UUIDs for itself and its LVs. The node daemon tells active LVs apart by their own UUIDs alone.
fn with_new_uuids(group: &VolumeGroup) -> VolumeGroup {
    let mut next = VolumeGroup { uuid: Uuid::random(&mut reactor::SystemEntropy), ..group.clone() };
    for lv in next.lvs.iter_mut() {
        lv.uuid = Uuid::random(&mut reactor::SystemEntropy);
    }
    next
}

/// Sets or clears the exported flag on a VG and all its PVs.
fn mark_exported(group: &VolumeGroup, is_exported: bool) -> VolumeGroup {
    let mut next = group.clone();
    next.flags.set(&Flags::EXPORTED, is_exported);

    for pv in next.pvs.iter_mut() {
        pv.flags.set(&Flags::EXPORTED, is_exported);
    }
    next
}

/// `vgexport`
pub fn export(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.operands.is_empty() && !session.args.has_any(&["all", "select"]) {
        return Err(session.syntax_error());
    }
    for_each_vg(session, |session, name| {
        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        if group.flags.has(&Flags::EXPORTED) {
            return Err(CommandError::failed(format!("Volume group {name} is exported")));
        }
        if group.lvs.iter().any(|lv| inventory.states.is_active(group, lv)) {
            return Err(CommandError::failed(format!("Volume group \"{name}\" has active logical volumes")));
        }

        let next = VolumeGroup { system_id: None, ..mark_exported(group, true) };
        session.commit(&inventory, Some(group), Some(&next))?;
        session.print_message(&format!("Volume group \"{name}\" successfully exported"));
        Ok(())
    })
}

/// `vgimport`
pub fn import(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.operands.is_empty() && !session.args.has_any(&["all", "select"]) {
        return Err(session.syntax_error());
    }

    let imports_all = session.args.has("all");
    for_each_vg(session, |session, name| {
        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        crate::unfinished_transfers::check_finished(&inventory.scan, group)?;

        if !group.flags.has(&Flags::EXPORTED) {
            return if imports_all {
                Ok(())
            } else {
                Err(CommandError::failed(format!("Volume group \"{name}\" is not exported")))
            };
        }

        let system_id = if group.is_shared() { None } else { session.system_id_for_vg() };
        let next = VolumeGroup { system_id, ..mark_exported(group, false) };
        session.commit(&inventory, Some(group), Some(&next))?;
        session.print_message(&format!("Volume group \"{name}\" successfully imported"));
        Ok(())
    })
}
