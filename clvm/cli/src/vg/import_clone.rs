//! `vgimportclone`: gives a copy of a VG's disks a new name and new UUIDs, so that it can be used alongside the original.
//!
//! The command writes only to the named devices, and never writes metadata with the original's UUID. If it is interrupted, the
//! copy is incomplete and exported until the command runs again.

use std::sync::Arc;

use clvm_api::store::backup::MetadataBackups;
use clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT;
use clvm_api::store::{Device, ScanResult, scan_selected};
use clvm_formats::metadata::assemble::all_targets;
use clvm_formats::metadata::commit::text_for;
use clvm_formats::metadata::label::Label;
use clvm_formats::metadata::transfer::{LabelUuid, Transfer};
use clvm_formats::metadata::vg::{Flags, PhysicalVolume};
use clvm_formats::metadata::{Uuid, VolumeGroup};

use super::{mark_exported, with_new_uuids};
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::strip_dev_prefix;
use crate::session::CommandSession;

/// `vgimportclone`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let _global = session.lock_global()?;
    let inventory = session.scan_inventory()?;
    let mut indices = Vec::new();

    for name in &session.args.operands {
        let index = inventory
            .scan
            .device(name)
            .ok_or_else(|| CommandError::failed(inventory.missing_device_message(name)))?;

        check_unused(&inventory, index)?;
        indices.push(index);
    }

    let scan = |is_clone: bool| {
        let devices = inventory
            .scan
            .devices
            .iter()
            .enumerate()
            .filter(|(index, _)| indices.contains(index) == is_clone);
        scan_selected(devices.map(|(_, device)| Arc::clone(device)).collect(), DEVICE_SCAN_TIMEOUT)
    };

    let clones = scan(true);
    let group = cloned_group(&clones)?;
    let name = free_name(session, &scan(false), group)?;

    let next = if is_interrupted(group) {
        VolumeGroup { name, ..group.clone() }
    } else {
        plan(session, group, name)?
    };

    let devices = device_of_each_pv(&clones, &next)?;

    // The lock keeps commands from using the VG if these are its only disks.
    let (_locks, inventory) = session.lock_local_and_scan(&[&group.name, &next.name])?;
    let current = scan_selected(clones.devices.clone(), DEVICE_SCAN_TIMEOUT);
    if current.pvs != clones.pvs {
        return Err(CommandError::failed(
            "Another command has changed the devices. Run vgimportclone again.",
        ));
    }

    let indices: Vec<usize> =
        devices.iter().filter_map(|at| inventory.scan.device(clones.devices[*at].name())).collect();
    indices.iter().try_for_each(|index| check_unused(&inventory, *index))?;

    let imports_devices = session.args.has("importdevices");
    if session.is_test() {
        return Ok(());
    }

    let imported = write(session, &clones, &devices, next)?;
    session.back_up(&MetadataBackups::of(&session.conf)?, &imported.name, Some(&imported));

    let pvs: Vec<_> = indices.into_iter().zip(imported.pvs.iter().map(|pv| Some(pv.uuid))).collect();
    session.record_devices(&inventory.scan, &pvs, imports_devices)
}

/// Refuses a device on which volumes may be active.
fn check_unused(inventory: &Inventory, index: usize) -> CommandResult {
    let scan = &inventory.scan;
    let device = &inventory.scan.devices[index];
    let name = device.name();
    let label = scan
        .label(index)
        .ok_or_else(|| CommandError::failed(format!("Failed to find PVID for device {name}.")))?;

    if let DaemonState::Unresponsive(reason) = &inventory.states.daemon {
        return Err(CommandError::failed(format!("Cannot use {name}: its volumes may be in use: {reason}")));
    }

    let has_active_lvs =
        |group: &VolumeGroup| group.lvs.iter().any(|lv| inventory.states.is_active(group, lv));
    let is_used = match scan.duplicates.iter().find(|duplicate| duplicate.label.uuid == label.uuid) {
        // Without a daemon, nothing shows which copy the waiting users of a volume belong to.
        Some(_) if !inventory.states.daemon.is_running() => scan.owner(label.uuid).is_some_and(|group| {
            group.lvs.iter().any(|lv| inventory.states.orphaned_attachment(group, lv).is_some())
        }),
        Some(duplicate) => duplicate.is_in_use && duplicate.chosen == name,
        None => scan.owner(label.uuid).is_some_and(has_active_lvs),
    };

    if is_used || device.is_claimed() {
        return Err(CommandError::failed(format!("Device {name} has active LVs, deactivate first.")));
    }

    Ok(())
}

/// Whether an earlier run has already written this VG.
fn is_interrupted(group: &VolumeGroup) -> bool {
    group.pvs.iter().any(|pv| LabelUuid::Previous.of(pv).is_some())
}

/// Returns the VG on the cloned devices.
fn cloned_group(clones: &ScanResult) -> CommandResult<&VolumeGroup> {
    let groups: Vec<&VolumeGroup> = clones.assembled.groups.iter().map(|found| &found.group).collect();
    match (groups.iter().find(|group| is_interrupted(group)), &groups[..]) {
        (Some(group), _) | (None, [group]) => Ok(group),
        (None, []) => Err(CommandError::failed("No VG found on devices.")),
        (None, _) => Err(CommandError::failed("Devices must be from the same VG.")),
    }
}

/// Returns the name for the imported VG. `others` is a scan of all other devices.
fn free_name(
    session: &CommandSession<'_, '_>,
    others: &ScanResult,
    group: &VolumeGroup,
) -> CommandResult<String> {
    let requested = session.args.value("basevgname").map(strip_dev_prefix);
    let base = requested.clone().unwrap_or_else(|| group.name.clone());
    let first = (requested.is_some() || is_interrupted(group)).then(|| base.clone());
    let mut names = first.into_iter().chain((1..=u32::MAX).map(|number| format!("{base}{number}")));
    let name = names.find(|name| others.groups_named(name).next().is_none()).unwrap_or_default();

    super::check_name(session, &name).map(|()| name)
}

/// Returns the imported VG: a local VG of this host, whose PVs record the UUIDs that their labels still have.
fn plan(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    name: String,
) -> CommandResult<VolumeGroup> {
    let old_name = &group.name;
    if !session.args.has("import") && group.flags.has(&Flags::EXPORTED) {
        return Err(CommandError::failed(format!("VG {old_name} is exported, use the --import option.")));
    }

    if group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)) {
        return Err(CommandError::failed(format!(
            "VG {old_name} is partial, it must be complete. All PVs in the VG must be imported together."
        )));
    }

    let prompt =
        format!("VG {old_name} is shared. Are these devices a copy that no other node uses? [y/n]: ");
    if group.is_shared() && !session.confirm(&prompt) {
        return Err(CommandError::failed(format!("VG {old_name} not imported.")));
    }

    let system_id = session.system_id_for_vg();
    let mut next = VolumeGroup { name, system_id, lock_type: None, lock_args: None, ..with_new_uuids(group) };
    Transfer::clear(&mut next);
    next.flags.set(&Flags::CLUSTERED, false);

    for lv in next.lvs.iter_mut() {
        lv.lock_args = None;
    }

    for pv in &mut next.pvs {
        let previous = std::mem::replace(&mut pv.uuid, Uuid::random(&mut reactor::SystemEntropy));
        LabelUuid::Previous.set(pv, Some(previous));
        pv.device_id = None;
    }
    Ok(next)
}

/// Returns the index of each PV's device. The devices must be exactly the VG's PVs.
fn device_of_each_pv(clones: &ScanResult, group: &VolumeGroup) -> CommandResult<Vec<usize>> {
    let device = |pv: &PhysicalVolume| {
        let previous = LabelUuid::Previous.of(pv).unwrap_or(pv.uuid);
        clones.device_index(pv.uuid).or_else(|| clones.device_index(previous)).ok_or_else(|| CommandError {
            code: 5,
            lines: vec![
                format!(
                    "PV with UUID {previous} is part of the VG, but is not included in the devices to import."
                ),
                "All PVs in the VG must be imported together.".to_owned(),
            ],
        })
    };

    let devices = group.pvs.iter().map(device).collect::<CommandResult<Vec<usize>>>()?;
    match (0..clones.devices.len()).find(|index| !devices.contains(index)) {
        Some(index) => Err(CommandError::failed(format!(
            "Device {} was not found in the VG. The devices to import must match the devices in the VG.",
            clones.devices[index].name()
        ))),
        None => Ok(devices),
    }
}

/// Writes the marked metadata, the labels, and then the final metadata, which it returns.
fn write(
    session: &CommandSession<'_, '_>,
    clones: &ScanResult,
    devices: &[usize],
    mut next: VolumeGroup,
) -> CommandResult<VolumeGroup> {
    let failed = |e: &dyn std::fmt::Display| {
        CommandError::failed(format!("Failed to update VG on devices being imported: {e}"))
    };

    let overwrite = |group: &VolumeGroup| {
        let scan = scan_selected(clones.devices.clone(), DEVICE_SCAN_TIMEOUT);
        if let Some(warning) = scan.warnings.first() {
            return Err(failed(warning));
        }

        let text = text_for(group, &session.creation_info(), &all_targets(&scan.pvs, |_| true));
        clvm_api::store::commit::overwrite(&scan, &text).map_err(|e| failed(&e))
    };

    for (pv, index) in next.pvs.iter_mut().zip(devices) {
        pv.flags.set(&Flags::MISSING, false);
        clones.devices[*index].name().clone_into(&mut pv.device);
    }

    next.seqno = next.seqno.saturating_add(1);
    overwrite(&mark_exported(&next, true))?;

    for (pv, index) in next.pvs.iter_mut().zip(devices) {
        let Some(label) = clones.label(*index) else { continue };
        let device: &dyn Device = &*clones.devices[*index];
        clvm_api::store::pv::update(device, &Label { uuid: pv.uuid, ..label.clone() })
            .map_err(|e| failed(&e))?;
        LabelUuid::Previous.set(pv, None);
    }

    next.seqno = next.seqno.saturating_add(1);
    let imported = mark_exported(&next, false);
    overwrite(&imported).map(|()| imported)
}
