//! Commands for PVs.

pub mod change;
pub mod check;
pub mod create;
pub mod display;
mod dump;
pub mod online;
pub mod pvmove;
mod repair;
pub mod scan;
mod settings;

use clvm_formats::metadata::label::Label;
use clvm_formats::volume::group::resize_pv;

use crate::error::{CommandError, CommandResult};
use crate::locks::CommandLocks;
use crate::session::CommandSession;

/// `pvresize`
pub fn resize(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let _lock = session.lock_global()?;
    let mut result = Ok(());
    let mut resized = 0;
    let mut not_resized = 0;
    let mut names = session.args.operands.clone();

    if names.iter().any(|name| name.starts_with('@')) {
        let inventory = session.scan_inventory()?;
        let pvs: Vec<_> = session.visible_vgs(&inventory).iter().flat_map(|view| &view.group.pvs).collect();
        names = crate::operands::expand_pv_tags(&names, &pvs);
    }

    for name in names {
        match resize_one_pv(session, &name) {
            Ok(ResizeOutcome::Resized) => resized += 1,
            // A device that does not exist is left out of both counts.
            Ok(ResizeOutcome::DeviceNotFound) => {
                let error = CommandError::failed(format!("Cannot use {name}: device not found"));
                result = Err(session.print_failure(error));
            }
            Err(error) => {
                not_resized += 1;
                result = Err(session.print_failure(error));
            }
        }
    }

    session.print_message(&format!(
        "{resized} physical volume(s) resized or updated / {not_resized} physical volume(s) not resized"
    ));
    result
}

/// The result of `pvresize` for one operand.
enum ResizeOutcome {
    Resized,
    DeviceNotFound,
}

fn resize_one_pv(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult<ResizeOutcome> {
    let inventory = session.scan_inventory()?;
    let label = inventory.scan.device(name).and_then(|index| inventory.scan.label(index));
    let owner = label.and_then(|label| inventory.scan.owner(label.uuid)).map(|group| group.name.clone());
    let (locks, inventory) = match &owner {
        Some(owner) => session.lock_and_scan(&[owner])?,
        None => (CommandLocks::default(), inventory),
    };

    let group = owner.as_ref().map(|owner| session.find_vg(&inventory, owner)).transpose()?;
    if group.is_some() {
        session.check_change(&inventory, group, group)?;
    }

    let Some(index) = inventory.scan.device(name) else { return Ok(ResizeOutcome::DeviceNotFound) };
    let found = inventory.scan.pvs[index].as_ref();
    let found =
        found.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{name}\".")))?;
    let device_bytes = inventory.scan.devices[index].size_bytes();
    let (metadata, beyond_end): (Vec<_>, Vec<_>) =
        found.label.metadata.iter().partition(|area| area.end() <= device_bytes);
    if !beyond_end.is_empty() && !metadata.is_empty() && !session.is_test() {
        // Drop the area beyond the device's end first, because no commit could write to it.
        write_label(session, &inventory, name, &Label { metadata, ..found.label.clone() })?;
        session
            .warn(&format!("WARNING: Removed the second metadata area of {name}, because it was beyond the end of the device."));
        drop((inventory, locks));
        return resize_one_pv(session, name);
    }

    let requested = session.args.sectors("setphysicalvolumesize", 'm').map(|sectors| sectors * 512);
    let bytes = requested.unwrap_or(device_bytes);
    if bytes != device_bytes {
        let long = |bytes: u64| crate::units::Units::default_units().long(bytes / 512);
        let comparison = if bytes < device_bytes { "less" } else { "greater" };
        let prompt = format!(
            "{name}: Requested size {} is {comparison} than real size {}. Proceed?  [y/n]: ",
            long(bytes),
            long(device_bytes)
        );
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Physical Volume {name} not resized.")));
        }

        session.warn(&format!(
            "WARNING: {name}: Pretending size is {} not {} sectors.",
            bytes / 512,
            device_bytes / 512
        ));
    }

    let label =
        found.label.resized(bytes - bytes % 512).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;
    let area_moves = label.metadata != found.label.metadata;
    let area_moves_outward = area_moves && label.data_area().end() >= found.label.data_area().end();

    if let Some(group) = group {
        let next = resize_pv(group, name, bytes / 512, label.data_area().end() / 512)?;
        // Order the writes so that extents never overlap a metadata area, even after a power failure.
        if area_moves_outward {
            write_label(session, &inventory, name, &label)?;
            let inventory = session.scan_inventory()?;
            session.commit(&inventory, Some(group), Some(&next))?;
        } else {
            session.commit(&inventory, Some(group), Some(&next))?;
            // Rescan, so that the moved area gets the new metadata.
            let fresh = area_moves.then(|| session.scan_inventory()).transpose()?;
            write_label(session, fresh.as_ref().unwrap_or(&inventory), name, &label)?;
        }
    } else {
        write_label(session, &inventory, name, &label)?;
    }

    session.print_message(&format!("Physical volume \"{name}\" changed"));
    Ok(ResizeOutcome::Resized)
}

fn write_label(
    session: &CommandSession<'_, '_>,
    inventory: &crate::inventory::Inventory,
    name: &str,
    label: &Label,
) -> CommandResult {
    let Some(index) = inventory.scan.device(name).filter(|_| !session.is_test()) else { return Ok(()) };
    let found = inventory.scan.pvs[index].as_ref();
    let found =
        found.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{name}\".")))?;

    clvm_api::store::pv::resize(&*inventory.scan.devices[index], found, label)
        .map_err(|e| CommandError::failed(format!("{name}: {e}")))
}
