//! Commands for PVs.

pub mod change;
pub mod check;
pub mod create;
pub mod display;
pub mod pvmove;
pub mod scan;

use clvm_metadata::label::Label;
use clvm_volume::group::resize_pv;

use crate::locks::CommandLocks;
use crate::session::{CommandError, CommandResult, CommandSession};

/// `pvresize`
pub fn resize(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let _lock = session.lock_global()?;
    let (mut done, mut resized, mut not_resized) = (Ok(()), 0, 0);
    for name in session.args.operands.clone() {
        match resize_one_pv(session, &name) {
            Ok(ResizeOutcome::Resized) => resized += 1,
            // A device that does not exist counts as neither resized nor not resized.
            Ok(ResizeOutcome::DeviceNotFound) => {
                let error = CommandError::failed(format!("Cannot use {name}: device not found"));
                done = Err(session.print_failure(error));
            }
            Err(error) => {
                not_resized += 1;
                done = Err(session.print_failure(error));
            }
        }
    }
    session.print_message(&format!(
        "{resized} physical volume(s) resized or updated / {not_resized} physical volume(s) not resized"
    ));
    done
}

/// The result of `pvresize` for one operand.
enum ResizeOutcome {
    Resized,
    DeviceNotFound,
}

fn resize_one_pv(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult<ResizeOutcome> {
    let inventory = session.scan_inventory()?;
    let label = inventory.scan.device(name).and_then(|at| inventory.scan.label(at));
    let owner = label.and_then(|label| inventory.scan.owner(label.uuid)).map(|group| group.name.clone());
    let (locks, inventory) = match &owner {
        Some(owner) => session.lock_and_scan(&[owner])?,
        None => (CommandLocks::default(), inventory),
    };
    let group = owner.as_ref().map(|owner| session.group(&inventory, owner)).transpose()?;
    if group.is_some() {
        session.check_change(&inventory, group, group)?;
    }
    let Some(at) = inventory.scan.device(name) else { return Ok(ResizeOutcome::DeviceNotFound) };
    let found = inventory.scan.pvs[at].as_ref();
    let found =
        found.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{name}\".")))?;
    let real = inventory.scan.devices[at].size_bytes();
    let (metadata, lost): (Vec<_>, Vec<_>) = found.label.metadata.iter().partition(|area| area.end() <= real);
    if !lost.is_empty() && !metadata.is_empty() && !session.is_test() {
        // Drop the area beyond the device's end first, because no commit could write to it.
        write(session, &inventory, name, &Label { metadata, ..found.label.clone() })?;
        session
            .warn(&format!("WARNING: Removed the second metadata area of {name}, because it was beyond the end of the device."));
        drop((inventory, locks));
        return resize_one_pv(session, name);
    }
    let requested = session.args.sectors("setphysicalvolumesize", 'm').map(|sectors| sectors * 512);
    let bytes = requested.unwrap_or(real);
    if bytes != real {
        let long = |bytes: u64| crate::units::Units::default_units().long(bytes / 512);
        let comparison = if bytes < real { "less" } else { "greater" };
        let prompt = format!(
            "{name}: Requested size {} is {comparison} than real size {}. Proceed?  [y/n]: ",
            long(bytes),
            long(real)
        );
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Physical Volume {name} not resized.")));
        }
        session.warn(&format!(
            "WARNING: {name}: Pretending size is {} not {} sectors.",
            bytes / 512,
            real / 512
        ));
    }
    let label =
        found.label.resized(bytes - bytes % 512).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;
    let moves = label.metadata != found.label.metadata;
    let moves_away = moves && label.data_area().end() >= found.label.data_area().end();
    if let Some(group) = group {
        let next = resize_pv(group, name, bytes / 512, label.data_area().end() / 512)?;
        // Order the writes so that extents never overlap a metadata area, even after a power failure.
        if moves_away {
            write(session, &inventory, name, &label)?;
            let inventory = session.scan_inventory()?;
            session.commit(&inventory, Some(group), Some(&next))?;
        } else {
            session.commit(&inventory, Some(group), Some(&next))?;
            // Rescan, so that the moved area gets the new metadata.
            let fresh = moves.then(|| session.scan_inventory()).transpose()?;
            write(session, fresh.as_ref().unwrap_or(&inventory), name, &label)?;
        }
    } else {
        write(session, &inventory, name, &label)?;
    }
    session.print_message(&format!("Physical volume \"{name}\" changed"));
    Ok(ResizeOutcome::Resized)
}

fn write(
    session: &CommandSession<'_, '_>,
    inventory: &crate::inventory::Inventory,
    name: &str,
    label: &Label,
) -> CommandResult {
    let Some(at) = inventory.scan.device(name).filter(|_| !session.is_test()) else { return Ok(()) };
    let found = inventory.scan.pvs[at].as_ref();
    let found =
        found.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{name}\".")))?;
    clvm_store::pv::resize(&*inventory.scan.devices[at], found, label)
        .map_err(|e| CommandError::failed(format!("{name}: {e}")))
}
