//! `pvscan`

use clvm_api::store::{DiskIdentity, ScanResult};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};

use super::online::OnlineFiles;
use crate::activate;
use crate::activation_options::ActivateArg;
use crate::error::CommandResult;
use crate::session::CommandSession;

/// `pvscan`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("cache-") {
        return scan_cache(session);
    }

    let is_exported = session.args.has("exported");
    let only_orphans = session.args.has("novolumegroup");

    if is_exported {
        session.warn("WARNING: only considering physical volumes of exported volume group(s)");
    } else if only_orphans {
        session.warn("WARNING: only considering physical volumes in no volume group");
    }

    let inventory = session.scan_inventory()?;
    let mut lines: Vec<(String, String, String, u64, u64)> = Vec::new();

    for view in session.visible_vgs(&inventory) {
        let group = view.group;
        session.warn_missing_pvs(group);

        if only_orphans || (is_exported && !group.flags.has(&Flags::EXPORTED)) {
            continue;
        }

        for (index, pv) in group.pvs.iter().enumerate() {
            let size = view.sectors(pv.pe_count.into());
            let free = view.sectors(view.space.free_count(index).into());
            lines.push((pv.device.clone(), pv.uuid.to_string(), group.name.clone(), size, free));
        }
    }

    let in_use = lines.len();
    let used: u64 = lines.iter().map(|line| line.3).sum();

    for (device, found) in inventory.scan.devices.iter().zip(&inventory.scan.pvs) {
        let Some(found) = found.as_ref().filter(|_| !is_exported) else { continue };
        if inventory.scan.owner(found.label.uuid).is_none() {
            let size = found.label.device_bytes / 512;
            lines.push((device.name().to_owned(), found.label.uuid.to_string(), String::new(), size, size));
        }
    }

    if lines.is_empty() {
        session.print_message("No matching physical volumes found");
        return Ok(());
    }

    // The minimum width is the length of #orphans_lvm2, lvm2's pseudo-VG for orphan PVs.
    let names = inventory.scan.assembled.groups.iter().map(|found| found.group.name.len());
    print_pv_list(session, &lines, (in_use, used), names.max().unwrap_or(0).max(13) + 2);
    Ok(())
}

fn print_pv_list(
    session: &mut CommandSession<'_, '_>,
    lines: &[(String, String, String, u64, u64)],
    (in_use, used): (usize, u64),
    group_width: usize,
) {
    let long = |sectors: u64| session.units.long(sectors);
    let has_uuids = session.args.has("uuid-");
    let longest = lines.iter().map(|line| line.0.len()).max().unwrap_or(0);
    let name = |line: &(String, String, String, u64, u64)| {
        if has_uuids { format!("{:<longest$} with UUID {}", line.0, line.1) } else { line.0.clone() }
    };
    let width = lines.iter().map(|line| name(line).len()).max().unwrap_or(0) + if has_uuids { 3 } else { 2 };

    let mut text = Vec::new();
    for line in lines {
        let (_, _, group, size, free) = line;
        text.push(if session.args.has("short") {
            line.0.clone()
        } else if group.is_empty() {
            format!("PV {:<width$}    {:<group_width$} lvm2 [{}]", name(line), "", long(*size))
        } else {
            format!(
                "PV {:<width$} VG {group:<group_width$} lvm2 [{} / {} free]",
                name(line),
                long(*size),
                long(*free)
            )
        });
    }

    let all: u64 = lines.iter().map(|line| line.3).sum();
    let orphans = lines.len() - in_use;
    text.push(format!(
        "Total: {} [{}] / in use: {in_use} [{}] / in no VG: {orphans} [{}]",
        lines.len(),
        long(all),
        long(used),
        long(all - used)
    ));

    session.print_message(&text.join("\n"));
}

/// Implements `pvscan --cache`. It records the PVs in the online files. With `-aay`, complete VGs are activated.
fn scan_cache(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let activate_arg = ActivateArg::of(session);
    if activate_arg.is_some() && activate::is_event_activation_disabled(session) {
        if session.args.has("verbose") {
            session.warn("  Ignoring pvscan --cache -aay because event_activation is disabled.");
        }
        return Ok(());
    }

    let operands = session.args.operands.clone();
    let inventory = session.scan_inventory()?;
    for (device, found) in inventory.scan.devices.iter().zip(&inventory.scan.pvs) {
        let Some(found) = found else { continue };
        if activate_arg.is_none()
            && (operands.is_empty() || operands.iter().any(|name| name == device.name()))
        {
            let pid = std::process::id();
            let state = if inventory.scan.owner(found.label.uuid).is_some() { "online" } else { "not used" };
            session.print_message(&format!("pvscan[{pid}] PV {} {state}.", device.name()));
        }
    }

    let online = OnlineFiles::of(&session.t.root);
    let is_recorded = record_online_pvs(session, &inventory.scan, &online);
    let Some(activate_arg) = activate_arg else { return Ok(()) };
    let mut result = Ok(());

    for view in session.visible_vgs(&inventory) {
        let group = view.group;
        let is_selected = operands.is_empty() || group.pvs.iter().any(|pv| operands.contains(&pv.device));
        let is_complete =
            !group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)) && !group.flags.has(&Flags::EXPORTED);
        if !is_selected || !is_complete {
            continue;
        }

        let kernel_pvs = kernel_pvs(session, &inventory.scan, group);
        let offline = kernel_pvs.iter().filter(|(pv, ..)| !online.has_pv(*pv)).count();
        if offline > 0 && is_recorded && !operands.is_empty() && !group.is_shared() {
            let pid = std::process::id();
            session.print_message(&format!("pvscan[{pid}] VG {} incomplete (need {offline}).", group.name));
            continue;
        }

        session.target_vg_uuid = Some(group.uuid);
        if let Err(error) = activate_group(session, &group.name, activate_arg) {
            result = Err(session.print_failure(error));
        } else if is_recorded
            && offline == 0
            && !kernel_pvs.is_empty()
            && let Err(e) = online.add_vg(&group.name)
        {
            session.warn(&format!("WARNING: Cannot create the online file of VG {}: {e}.", group.name));
        }
    }

    result
}

/// Returns the UUID, device name and device number of each PV for which udev reports events. That excludes files and the node daemon's
/// devices.
fn kernel_pvs<'g>(
    session: &CommandSession<'_, '_>,
    scan: &ScanResult,
    group: &'g VolumeGroup,
) -> Vec<(Uuid, &'g str, u64)> {
    let number = |pv: Uuid| match scan.devices[scan.device_index(pv)?].identity()? {
        identity @ DiskIdentity::Block(number) if session.attached.presents(identity).is_none() => {
            Some(number)
        }
        _ => None,
    };
    group.pvs.iter().filter_map(|pv| Some((pv.uuid, pv.device.as_str(), number(pv.uuid)?))).collect()
}

/// Creates the online files of the named PVs, or of all PVs, in the VGs that this host may activate. Returns whether it did so.
fn record_online_pvs(session: &mut CommandSession<'_, '_>, scan: &ScanResult, online: &OnlineFiles) -> bool {
    if session.is_test() || !online.is_in_use() {
        return false;
    }

    let operands = session.args.operands.clone();
    for group in scan.assembled.groups.iter().map(|found| &found.group) {
        if group.is_shared() || group.flags.has(&Flags::EXPORTED) || session.check_owner(group).is_err() {
            continue;
        }
        for (pv, name, number) in kernel_pvs(session, scan, group) {
            if (operands.is_empty() || operands.iter().any(|operand| operand == name))
                && let Err(e) = online.add_pv(pv, &group.name, name, number)
            {
                session.warn(&format!("WARNING: Cannot create the online file of PV {name}: {e}."));
                return false;
            }
        }
    }

    true
}

/// Activates a VG after rereading it under its lock, because another host may own it by now.
fn activate_group(
    session: &mut CommandSession<'_, '_>,
    name: &str,
    activate_arg: ActivateArg,
) -> CommandResult {
    let (_locks, inventory) = session.lock_and_scan(&[name])?;
    let group = session.find_vg(&inventory, name)?;
    let visible = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
    let all: Vec<String> = visible.map(|(lv, _)| lv.name.clone()).collect();

    activate::apply_activate_arg(session, &inventory, group, &all, activate_arg)
}
