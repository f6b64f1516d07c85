//! `pvchange`

use clvm_formats::metadata::Uuid;
use clvm_formats::metadata::label::Label;
use clvm_formats::metadata::transfer::LabelUuid;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::group::{allow, tag_pv};

use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, VgView, is_in_use};
use crate::metadata_areas::{areas_of, enable_device};
use crate::session::{CommandSession, SelectedObjects};

/// `pvchange`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let args = &session.args;
    let has_names = !args.operands.is_empty() || args.has_any(&["all", "select"]);
    if !has_names
        || args.has("all") && !args.operands.is_empty()
        || !args.has_any(&["allocatable", "uuid-", "addtag", "deltag", "metadataignore"])
    {
        return Err(session.syntax_error());
    }

    let mut changed = 0;
    let mut unchanged = 0;
    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    let crate::operands::ResolvedOperands { found, mut result } =
        crate::operands::resolve_pvs(session, &inventory, &views, false);
    let found = crate::report::select_rows(session, crate::report::ReportKind::Pvs, found)?;

    let identify = |row: &crate::report_row::ReportRow<'_>| match row.pv() {
        Some(pv) => (pv.device.clone(), row.group().map(|group| (group.name.clone(), pv.uuid))),
        None => (
            row.device.map(|index| inventory.scan.devices[index].name().to_owned()).unwrap_or_default(),
            None,
        ),
    };

    let pvs: Vec<_> = found.iter().map(identify).collect();
    drop(found);
    drop(views);
    drop(inventory);

    for pv in pvs {
        let outcome = match pv {
            (pv, Some((group, uuid))) => {
                session.selected = Some(SelectedObjects::Pv(group.clone(), uuid));
                change_pv_in_vg(session, &pv, &group)
            }
            (pv, None) => change_orphan_pv(session, &pv),
        };
        match outcome {
            Ok(true) => changed += 1,
            Ok(false) => unchanged += 1,
            Err(error) => {
                unchanged += 1;
                result = Err(session.print_failure(error));
            }
        }
    }

    let plural = |count: usize| if count == 1 { "" } else { "s" };
    session.print_message(&format!(
        "{changed} physical volume{} changed / {unchanged} physical volume{} not changed",
        plural(changed),
        plural(unchanged)
    ));
    result
}

/// Changes an orphan PV. Only `--metadataignore` and `--uuid` apply to it.
fn change_orphan_pv(session: &mut CommandSession<'_, '_>, pv: &str) -> CommandResult<bool> {
    if session.args.has_any(&["allocatable", "addtag", "deltag"]) {
        return Err(CommandError::failed(
            "Cannot change these attributes of a PV that is not in a volume group. Add it to one first.",
        ));
    }

    let _lock = session.lock_global()?;
    let inventory = session.scan_inventory()?;
    let changes_uuid = session.args.has("uuid-");
    let owner = inventory.scan.device(pv).and_then(|index| super::create::owner_name(&inventory, index));
    if let Some(owner) = owner.filter(|_| changes_uuid) {
        if owner == super::create::UNKNOWN_GROUP {
            session.warn(&super::create::missing_metadata_message(pv));
        }
        return Err(CommandError::failed(format!(
            "Cannot change the UUID of {pv} without the metadata of its volume group {owner}."
        )));
    }

    if let Some(is_ignored) = session.args.yes_no_value("metadataignore") {
        check_metadata_ignore(session, &inventory, pv, is_ignored)?;
        set_metadata_ignore(session, &inventory, pv, is_ignored)?;
    }

    if changes_uuid && !session.is_test() {
        write_uuid(session, &inventory, pv, Uuid::random(&mut reactor::SystemEntropy))?;
    }

    session.print_message(&format!("Physical volume \"{pv}\" changed"));
    Ok(true)
}

/// Writes a new UUID to a PV's label and to the devices file.
fn write_uuid(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    pv: &str,
    uuid: Uuid,
) -> CommandResult {
    let found = inventory.scan.device(pv).and_then(|index| Some((index, inventory.scan.label(index)?)));
    let (index, label) =
        found.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{pv}\".")))?;
    let device = &*inventory.scan.devices[index];

    // Reread the label, because a commit may have set its in-use flag.
    let current =
        clvm_api::store::scanner::scan(device).map_err(|e| CommandError::failed(format!("{pv}: {e}")))?;
    let current = current.ok().filter(|current| current.label.uuid == label.uuid);
    let current = current
        .ok_or_else(|| CommandError::failed(format!("Cannot use {pv}: another command has changed it.")))?;

    clvm_api::store::pv::update(device, &Label { uuid, ..current.label })
        .map_err(|e| CommandError::failed(format!("{pv}: {e}")))?;
    session.record_devices(&inventory.scan, &[(index, Some(uuid))], false)
}

/// Changes a PV in a VG. Returns whether anything changed.
fn change_pv_in_vg(session: &mut CommandSession<'_, '_>, pv: &str, group: &str) -> CommandResult<bool> {
    let (_locks, inventory) = session.lock_and_scan(&[group])?;
    let group = session.find_vg(&inventory, group)?;
    let args = session.args.clone();
    let tags =
        |name: &str| args.values(name).into_iter().map(|tag| tag.trim_start_matches('@')).collect::<Vec<_>>();
    let mut next = tag_pv(group, pv, &tags("addtag"), &tags("deltag"))?;

    if let Some(is_allocatable) = args.yes_no_value("allocatable") {
        let was_allocatable =
            group.pvs.iter().any(|known| known.device == pv && known.flags.has(&Flags::ALLOCATABLE));
        if was_allocatable == is_allocatable {
            let state = if was_allocatable { "allocatable" } else { "unallocatable" };
            session.warn(&format!("Physical volume \"{pv}\" is already {state}."));
            session.print_message(&format!("Physical volume {pv} not changed"));
            return Ok(false);
        }

        next = allow(&next, pv, is_allocatable)?;
    }

    let new_uuid = args.has("uuid-").then(|| Uuid::random(&mut reactor::SystemEntropy));
    if new_uuid.is_some() && group.lvs.iter().any(|lv| inventory.states.is_active(group, lv)) {
        return Err(CommandError::failed(format!("Volume group containing {pv} has active logical volumes")));
    }

    for known in next.pvs.iter_mut().filter(|known| known.device == pv) {
        LabelUuid::Next.set(known, new_uuid);
    }

    let is_ignored = args.yes_no_value("metadataignore");
    if let Some(is_ignored) = is_ignored {
        check_metadata_ignore(session, &inventory, pv, is_ignored)?;
        session.check_change(&inventory, Some(group), Some(&next))?;
        prepare_metadata_ignore(session, &inventory, &mut next, pv, is_ignored)?;
    }

    session.commit(&inventory, Some(group), Some(&next))?;
    if is_ignored == Some(true) {
        set_metadata_ignore(session, &inventory, pv, true)?;
    }

    if let Some(uuid) = new_uuid.filter(|_| !session.is_test()) {
        // The metadata now accepts both UUIDs, so the change takes effect with the label.
        write_uuid(session, &inventory, pv, uuid)?;
        let inventory = session.scan_inventory()?;
        let group = session.find_vg(&inventory, &next.name)?;
        session.commit(&inventory, Some(group), Some(group))?;
    }

    session.print_message(&format!("Physical volume \"{pv}\" changed"));
    Ok(true)
}

/// Makes the VG's requested number of copies follow `--metadataignore`, and enables the areas that the commit has to fill.
fn prepare_metadata_ignore(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    next: &mut clvm_formats::metadata::VolumeGroup,
    pv: &str,
    is_ignored: bool,
) -> CommandResult {
    let Some(index) = inventory.scan.device(pv) else { return Ok(()) };
    if next.metadata_copies > 0 {
        let areas = areas_of(&inventory.scan, next);
        let used = areas
            .iter()
            .filter(|(at, area)| if *at == index { !is_ignored } else { is_in_use(area) })
            .count();

        session.warn(&format!(
            "WARNING: Changing preferred number of copies of VG {} metadata from {} to {used}",
            next.name, next.metadata_copies
        ));

        next.metadata_copies = used as u32;
    }

    if is_ignored || session.is_test() { Ok(()) } else { enable_device(&inventory.scan, index) }
}

/// Checks that `--metadataignore` would change something, and would not disable the VG's last metadata areas.
fn check_metadata_ignore(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    pv: &str,
    is_ignored: bool,
) -> CommandResult {
    let found =
        inventory.scan.device(pv).and_then(|index| Some((index, inventory.scan.pvs[index].as_ref()?)));
    let Some((index, found)) = found else { return Ok(()) };
    let group = inventory.scan.owner(found.label.uuid);
    let others = group
        .into_iter()
        .flat_map(|group| clvm_formats::metadata::assemble::targets(group, &inventory.scan.pvs));

    // An area that an interrupted command has enabled is still empty.
    let is_unfilled =
        !is_ignored && group.is_some() && found.areas.iter().any(|area| area.committed.is_none());
    let message = if found.areas.is_empty() {
        format!("Physical volume \"{pv}\" has no metadata areas.")
    } else if !is_unfilled && found.areas.iter().all(|area| is_in_use(area) != is_ignored) {
        let state = if is_ignored { "ignored" } else { "in-use" };
        format!("Metadata areas on physical volume \"{pv}\" already marked as {state}.")
    } else if is_ignored && group.is_some() && !others.into_iter().any(|target| target.device != index) {
        format!(
            "Cannot disable all metadata areas in volume group {}.",
            group.map_or("", |group| &group.name)
        )
    } else {
        return Ok(());
    };

    session.print_message(&format!("Physical volume {pv} not changed"));
    Err(CommandError::failed(message))
}

/// Sets or clears the ignore flag of a PV's metadata areas.
fn set_metadata_ignore(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    pv: &str,
    is_ignored: bool,
) -> CommandResult {
    let Some(index) = inventory.scan.device(pv).filter(|_| !session.is_test()) else { return Ok(()) };
    let fresh = clvm_api::store::scan_selected(
        inventory.scan.devices.clone(),
        clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT,
    );
    clvm_api::store::commit::ignore(&fresh, index, is_ignored)
        .map_err(|e| CommandError::failed(format!("{pv}: {e}")))
}
