//! `lvmdevices` and `vgimportdevices`: list, check and edit the devices file.

use std::path::PathBuf;

use clvm_api::store::devices_file::{DevicesFile, DevicesFileEntry, LabeledDevice};
use clvm_formats::metadata::Uuid;

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// `lvmdevices`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let mut named: Vec<String> = session.args.value("adddev").map(str::to_owned).into_iter().collect();
    crate::daemon::canonicalize_disk_names(&session.t.root, &mut named);

    let inventory = session.scan_inventory()?;
    let devices = inventory.scan.labeled_devices();
    if let Some(name) = named.first() {
        let index = session
            .find_device(&inventory, name)
            .ok_or_else(|| CommandError::failed(inventory.missing_device_message(name)))?;
        return add(session, &devices, &[index]).map(drop);
    }

    if let Some(pv) = pv_option(session, "addpvid")? {
        let index = inventory
            .scan
            .device_index(pv)
            .ok_or_else(|| CommandError::failed(format!("PVID {pv} not found on any devices.")))?;
        return add(session, &devices, &[index]).map(drop);
    }

    if session.args.has_any(&["deldev", "delpvid"]) {
        return remove(session, &inventory);
    }
    if session.args.has("update") || session.args.has("check") {
        return check(session, &devices);
    }

    list(session, &devices)
}

/// `vgimportdevices`
pub fn import(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("all") == (!session.args.operands.is_empty() || session.args.has("select")) {
        return Err(session.syntax_error());
    }

    let inventory = session.scan_inventory()?;
    let (groups, mut result) = crate::vg::selected_vgs(session, &inventory)?;
    let mut indices = Vec::new();

    for group in groups.iter().filter_map(|(_, uuid)| inventory.scan.group(*uuid)).map(|found| &found.group) {
        let checked = match group.pvs.iter().find(|pv| inventory.scan.device_index(pv.uuid).is_none()) {
            Some(pv) => Err(CommandError::failed(format!(
                "Not importing devices for VG {} with missing PV {}.",
                group.name, pv.uuid
            ))),
            None => session.check_duplicates(&inventory.scan, group, "import the devices of", true),
        };
        match checked {
            Ok(()) => indices.extend(group.pvs.iter().filter_map(|pv| inventory.scan.device_index(pv.uuid))),
            Err(error) => result = Err(session.print_failure(error)),
        }
    }

    if indices.is_empty() {
        session.print_message("No devices to add.");
    } else if add(session, &inventory.scan.labeled_devices(), &indices)? {
        session.print_message(&format!("Added {} devices to devices file.", indices.len()));
    }
    result
}

fn pv_option(session: &CommandSession<'_, '_>, option: &str) -> CommandResult<Option<Uuid>> {
    session
        .args
        .value(option)
        .map(str::parse)
        .transpose()
        .map_err(|e| CommandError::failed(format!("Invalid PVID: {e}.")))
}

/// Whether neither lvm.conf nor the options say if a devices file is used. Plinth then uses none, but some builds of lvm2 do.
fn is_unconfigured(session: &CommandSession<'_, '_>) -> bool {
    !session.args.has_any(&["devices", "devicesfile"])
        && !session.conf.set().iter().any(|(name, _)| name == "devices/use_devicesfile")
}

/// Returns the file to edit: the one in use, or else an existing one that lvm2 may be using.
fn edited_path(session: &mut CommandSession<'_, '_>) -> Option<PathBuf> {
    session.devices_file_path().or_else(|| {
        crate::activate::warn_of_unused_devices_file(session);
        let path = DevicesFile::path(&session.conf, &session.conf.text("devices/devicesfile"));
        (is_unconfigured(session) && path.is_file()).then_some(path)
    })
}

/// Locks and reads an existing devices file.
fn open(session: &mut CommandSession<'_, '_>) -> CommandResult<(clvm_api::store::lock::VgLock, DevicesFile)> {
    let path = edited_path(session).ok_or_else(|| CommandError::failed("Devices file not enabled."))?;
    let lock = session.lock_devices_file(&path)?;
    Ok((lock, DevicesFile::load(path)?.ok_or_else(|| CommandError::failed("Devices file does not exist."))?))
}

/// Adds devices to the file, which is created if necessary. Returns false if there is no need for entries.
fn add(
    session: &mut CommandSession<'_, '_>,
    devices: &[LabeledDevice<'_>],
    indices: &[usize],
) -> CommandResult<bool> {
    let id_type = session.args.value("deviceidtype").map(str::to_owned);
    let Some(path) = edited_path(session) else {
        if !is_unconfigured(session) {
            return Err(CommandError::failed("Devices file not enabled."));
        }

        session.print_message("No devices file is in use, so LVM already sees all devices.");
        return Ok(false);
    };

    let _lock = session.lock_devices_file(&path)?;
    let mut file = DevicesFile::load(path.clone())?.unwrap_or_else(|| DevicesFile::empty(path));

    for &index in indices {
        let Some(id_type) = &id_type else {
            file.record(devices, index, devices[index].1);
            continue;
        };

        let entry = DevicesFileEntry::with_id_type(devices[index], id_type).ok_or_else(|| {
            CommandError::failed(format!(
                "The specified --deviceidtype {id_type} is not available for {}.",
                devices[index].0.name()
            ))
        })?;

        file.entries.retain(|old| old.select(devices) != [index]);
        file.entries.push(entry);
    }

    if !session.is_test() {
        file.save(session.command.name)?;
    }
    Ok(true)
}

/// Implements `--deldev` and `--delpvid`.
fn remove(session: &mut CommandSession<'_, '_>, inventory: &Inventory) -> CommandResult {
    let pv = pv_option(session, "delpvid")?;
    let name = session.args.value("deldev").unwrap_or_default().to_owned();
    let id_type = session.args.value("deviceidtype").map(str::to_owned);
    let (_lock, mut file) = open(session)?;
    let devices = inventory.scan.labeled_devices();
    let index = session.find_device(inventory, &name);

    let is_named = |entry: &DevicesFileEntry| match (pv, &id_type) {
        (Some(_), _) => entry.pv == pv,
        (None, Some(id_type)) => entry.id_type == *id_type && entry.id == name,
        // The last known name counts only if the entry's disk is gone, because another disk may have that name now.
        (None, None) => match &entry.select(&devices)[..] {
            [] => entry.device == name,
            selected => index.is_some_and(|index| selected.contains(&index)),
        },
    };

    let removed: Vec<DevicesFileEntry> = file.entries.extract_if(.., |entry| is_named(entry)).collect();
    match (pv, &removed[..]) {
        (Some(_), []) => return Err(CommandError::failed("PVID not found in devices file.")),
        (None, []) => return Err(CommandError::failed(format!("No devices file entry for {name}."))),
        (Some(pv), [one, other, ..]) => {
            return Err(CommandError::failed(format!(
                "Multiple devices file entries for PVID {pv} ({} {}), remove by device name.",
                one.device, other.device
            )));
        }
        _ => {}
    }

    for entry in &removed {
        let owner = entry.pv.and_then(|pv| inventory.scan.owner(pv));
        let is_used =
            owner.is_some_and(|group| group.lvs.iter().any(|lv| inventory.states.is_active(group, lv)));
        let is_copy = inventory.scan.duplicates.iter().any(|duplicate| duplicate.ignored == entry.device);
        if is_used
            && !is_copy
            && !session.confirm(&format!(
                "Device {} is used by an active LV, continue to remove? [y/n]: ",
                entry.device
            ))
        {
            return Err(CommandError::failed("Device not removed."));
        }
    }

    if !session.is_test() {
        file.save(session.command.name)?;
    }
    Ok(())
}

/// Implements `--check` and `--update`.
fn check(session: &mut CommandSession<'_, '_>, devices: &[LabeledDevice<'_>]) -> CommandResult {
    let (_lock, mut file) = open(session)?;
    let old = file.entries.clone();

    for entry in &mut file.entries {
        let before = entry.clone();
        match entry.select(devices)[..] {
            [] => session.warn(&format!("WARNING: No device found for {before}.")),
            // A name that is left without a PV may have passed to another disk, so keep the UUID by which the PV can be found.
            [index] if devices[index].1.is_some() || entry.id_type != "devname" => {
                entry.refresh(devices[index]);
            }
            _ => {}
        }

        if *entry != before {
            session.warn(&format!("Entry {before} should be {entry}."));
        }
    }

    match (session.args.has("update"), file.entries != old) {
        (false, true) => return Err(CommandError::failed("Updates needed for devices file.")),
        (false, false) => {}
        (true, false) => session.print_message("No update for devices file is needed."),
        (true, true) if session.is_test() => {}
        (true, true) => {
            let version = file.save(session.command.name)?;
            session.print_message(&format!("Updated devices file to version {version}"));
        }
    }

    Ok(())
}

/// Prints the file's entries, or all PVs if no file is in use.
fn list(session: &mut CommandSession<'_, '_>, devices: &[LabeledDevice<'_>]) -> CommandResult {
    let entries = match session.devices_file_path().map(DevicesFile::load).transpose()?.flatten() {
        Some(file) => file.entries,
        None if session.args.value("devicesfile").is_some_and(|name| !name.is_empty()) => {
            return Err(CommandError::failed("Devices file does not exist."));
        }
        None => devices
            .iter()
            .filter(|(_, pv)| pv.is_some())
            .map(|(device, pv)| DevicesFileEntry::by_name(device.name(), *pv))
            .collect(),
    };

    for entry in entries {
        let name = entry.select(devices).first().map_or("none", |index| devices[*index].0.name());
        session.print_message(&format!("Device {name} {entry}"));
    }
    Ok(())
}
