//! `vgcreate` and `vgextend`

use base::shell_command;
use clvm_api::store::autoactivation;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::group::{
    CreateGroup, EXTENT_SIZE, NewPv, create_group, extend_group, restore, set_lock, set_system_id,
};
use ha_engine::cluster::operations::GetClusterStatus;

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::metadata_areas;
use crate::operands::strip_dev_prefix;
use crate::pv::create::{self as pvcreate, PlannedPv, PvCreateOptions, UNKNOWN_GROUP, owner_name};
use crate::session::CommandSession;

/// `vgcreate`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let name = strip_dev_prefix(&session.args.operands[0].clone());
    super::check_name(session, &name)?;

    let args = &session.args;
    let extent_size = args.sectors("physicalextentsize", 'm');
    let policy = session.allocation_policy();

    if extent_size == Some(0) {
        return Err(session.usage_error("Physical extent size may not be zero"));
    }

    let max_lv = args.number("maxlogicalvolumes");
    let max_pv = args.number("maxphysicalvolumes");
    let tags = args.values("addtag").into_iter().map(|tag| tag.trim_start_matches('@').to_owned()).collect();
    let is_clustered = args.yes_no_value("clustered").unwrap_or_else(|| is_clustered_by_default(session));
    let lock_type = args.value("locktype").map(str::to_owned);
    let system_id = args.value("systemid").map(str::to_owned);

    let is_shared = args.has("shared");
    let is_automatic = args.yes_no_value("setautoactivation") != Some(false);
    let default_extent_size = session
        .conf
        .number("allocation/physical_extent_size")
        .map_or(EXTENT_SIZE, |kib| u32::try_from(kib * 2).unwrap_or(EXTENT_SIZE));

    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&name])?;
    check_unused_name(&inventory, &name)?;

    let (planned, pvs) = plan_pvs(session, &inventory)?;
    let options = CreateGroup {
        extent_size: extent_size
            .map_or(default_extent_size, |sectors| u32::try_from(sectors).unwrap_or(u32::MAX)),
        max_lv: max_lv.unwrap_or(0),
        max_pv: max_pv.unwrap_or(0),
        allocation: policy,
        tags,
        is_clustered,
        ..CreateGroup::new(&name)
    };

    let mut group = session.plan(|context| create_group(&options, &pvs, context))?;
    group.flags.set(&Flags::NOAUTOACTIVATE, !is_automatic);
    group.profile = session.args.value("metadataprofile").map(str::to_owned);

    group.metadata_copies = match metadata_areas::requested_copies(session)? {
        Some(copies) => copies,
        None => u32::try_from(session.conf.number("metadata/vgmetadatacopies")?.max(0)).unwrap_or(u32::MAX),
    };

    let lock_type = lock_type.or(is_shared.then(|| "dlm".to_owned())).filter(|kind| kind != "none");
    if let Some(kind) = lock_type {
        group = set_lock(&group, Some((&kind, &lock_args(session, &kind)?)))?;
    }

    let local_id = if group.is_shared() || system_id.is_some() { None } else { session.system_id_for_vg() };
    if let Some(id) = system_id.or(local_id).filter(|id| !id.is_empty()) {
        group = set_system_id(&group, Some(&id))?;
    }

    if !group.is_shared()
        && !session.args.has("setautoactivation")
        && autoactivation::has_lvm2_rules(&session.t.root)
    {
        autoactivation::reserve(&mut group);
        session.warn(&format!("lvm2 will not activate {name} at boot. To have Plinth activate it, run `systemctl enable plinth-volumes`."));
    }

    session.check_change(&inventory, None, Some(&group))?;
    let inventory = write_pvs(session, inventory, &planned)?;
    check_unused_name(&inventory, &name)?;
    record_bootloader_areas(&inventory, &mut group, 0);

    let inventory = metadata_areas::enable_needed(session, inventory, &group)?;
    session.warn_undersized_pvs(&inventory.scan, &group);
    session.commit(&inventory, None, Some(&group))?;
    metadata_areas::disable_surplus(session, inventory, &group)?;

    let kind = if is_clustered { "Clustered volume group" } else { "Volume group" };
    let owner = group.system_id.iter().map(|id| format!(" with system ID {id}")).collect::<String>();
    session.print_message(&format!("{kind} \"{name}\" successfully created{owner}"));
    Ok(())
}

/// As in lvm2 with a running clvmd, unless an option chooses another kind of ownership.
fn is_clustered_by_default(session: &CommandSession<'_, '_>) -> bool {
    !["shared", "locktype", "systemid"].iter().any(|option| session.args.has(option))
        && session.conf.text("global/locking_type") == "3"
        && tool::request::<GetClusterStatus>(&session.t.root, &(), tool::SHORT_REQUEST_TIMEOUT).is_ok()
}

/// Copies the bootloader areas of the new PVs, which start at the index `first_new`, from their labels to the VG.
fn record_bootloader_areas(inventory: &Inventory, group: &mut VolumeGroup, first_new: usize) {
    for pv in group.pvs.iter_mut().skip(first_new) {
        let label = inventory.scan.device_index(pv.uuid).and_then(|index| inventory.scan.label(index));
        if let Some(area) = label.and_then(|label| label.extension.as_ref()?.bootloader.first()) {
            pv.add_bootloader_area(*area);
        }
    }
}

fn check_unused_name(inventory: &Inventory, name: &str) -> CommandResult {
    match inventory.scan.groups_named(name).next() {
        Some(_) => Err(CommandError::failed(format!("A volume group called {name} already exists."))),
        None => Ok(()),
    }
}

/// Returns the lock arguments for the lock manager, which contain the cluster's name.
///
/// # Errors
/// The lock type is not supported, or the cluster's name cannot be read.
pub fn lock_args(session: &CommandSession<'_, '_>, kind: &str) -> CommandResult<String> {
    if kind != "dlm" {
        return Err(CommandError::failed(format!("Lock type {kind} is not supported. Use dlm or none.")));
    }

    let text = std::fs::read(session.t.root.join("/etc/cluster/cluster.conf"));
    let text = text.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let text = text.map_err(|e| {
        CommandError::failed(format!(
            "A shared VG requires a cluster, but /etc/cluster/cluster.conf cannot be read: {e}"
        ))
    })?;

    let name = text
        .split("<cluster")
        .nth(1)
        .and_then(|rest| rest.split("name=\"").nth(1))
        .and_then(|rest| rest.split('"').next());

    let name = name
        .ok_or_else(|| CommandError::failed("Cannot find the cluster name in /etc/cluster/cluster.conf."))?;
    Ok(format!("1.0.0:{name}"))
}

/// Resolves the operands to orphan PVs. Also returns the new labels that must be written first.
fn plan_pvs(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
) -> CommandResult<(Vec<PlannedPv>, Vec<NewPv>)> {
    let mut names = session.args.operands[1..].to_vec();
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(name.clone()));

    let missing: Vec<&String> = names.iter().filter(|name| inventory.scan.device(name).is_none()).collect();
    if !missing.is_empty() {
        for name in missing.iter() {
            session.warn(&inventory.missing_device_message(name));
        }
        return Err(CommandError::failed("Command requires all devices to be found."));
    }

    let devices: Vec<usize> = names.iter().filter_map(|name| inventory.scan.device(name)).collect();
    let mut unlabeled = Vec::new();

    for (name, index) in names.iter().zip(&devices) {
        check_orphan(inventory, name, *index)?;
        if inventory.scan.pvs[*index].is_none() {
            unlabeled.push(name.clone());
        }
    }

    let options = PvCreateOptions::of(session)?;
    let planned = pvcreate::plan(session, inventory, &unlabeled, &options)?;
    let new_pv = |(name, index): (&String, &usize)| {
        let planned = planned.iter().find(|pv| pv.device_index == *index).map(|pv| &pv.label);
        Some(NewPv::of(planned.or(inventory.scan.label(*index))?, name))
    };

    let pvs = names.iter().zip(&devices).filter_map(new_pv).collect();
    Ok((planned, pvs))
}

/// Refuses a device that belongs to a VG, or whose PV also appears on another disk.
fn check_orphan(inventory: &Inventory, name: &str, index: usize) -> CommandResult {
    let uuid = inventory.scan.label(index).map(|label| label.uuid);
    let duplicate = inventory.scan.duplicates.iter().find(|duplicate| Some(duplicate.label.uuid) == uuid);
    let mut lines = match (owner_name(inventory, index), duplicate) {
        (None, None) => return Ok(()),
        (_, Some(duplicate)) => {
            vec![format!("Cannot use device {name} with duplicates."), duplicate.advice()]
        }
        (Some(owner), None) if owner == UNKNOWN_GROUP => vec![
            pvcreate::missing_metadata_message(name),
            format!(
                "Connect the other disks of that VG. If it no longer exists, run `{}`.",
                shell_command!("pvremove -ff {}", name)
            ),
        ],
        (Some(owner), None) => vec![
            format!("Physical volume '{name}' is already in volume group '{owner}'"),
            format!("Unable to add physical volume '{name}' to volume group '{owner}'"),
        ],
    };

    lines.push(format!("{name}: physical volume not initialized."));
    Err(CommandError { code: 5, lines })
}

/// Writes the labels of new PVs, and rereads the devices.
fn write_pvs(
    session: &mut CommandSession<'_, '_>,
    inventory: Inventory,
    planned: &[PlannedPv],
) -> CommandResult<Inventory> {
    pvcreate::write(session, &inventory, planned)?;
    let inventory = if planned.is_empty() { inventory } else { session.rescan(inventory) };
    let listed = |name: &String| {
        inventory.scan.device(name).map(|index| (index, inventory.scan.label(index).map(|label| label.uuid)))
    };
    let pvs: Vec<_> = session.args.operands[1..].iter().filter_map(listed).collect();

    session.record_devices(&inventory.scan, &pvs, true)?;
    Ok(inventory)
}

/// `vgextend`
pub fn extend(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let name = strip_dev_prefix(&session.args.operands[0].clone());
    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&name])?;

    if session.args.has("restoremissing") {
        return restore_missing(session, &inventory, &name);
    }

    let (planned, pvs) = plan_pvs(session, &inventory)?;
    let group = session.find_vg(&inventory, &name)?.clone();
    let mut next: VolumeGroup = extend_group(&group, &pvs)?;
    session.check_change(&inventory, Some(&group), Some(&next))?;

    let inventory = write_pvs(session, inventory, &planned)?;
    record_bootloader_areas(&inventory, &mut next, group.pvs.len());

    let inventory = metadata_areas::enable_needed(session, inventory, &next)?;
    session.commit(&inventory, Some(&group), Some(&next))?;
    metadata_areas::disable_surplus(session, inventory, &next)?;
    session.print_message(&format!("Volume group \"{name}\" successfully extended"));
    Ok(())
}

/// Implements `--restoremissing`, for missing PVs that have returned with their data intact.
fn restore_missing(session: &mut CommandSession<'_, '_>, inventory: &Inventory, name: &str) -> CommandResult {
    let group = session.find_vg(inventory, name)?;
    let mut next = group.clone();
    let mut count = 0;

    for pv in &session.args.operands[1..] {
        let has_returned = |known: &clvm_formats::metadata::vg::PhysicalVolume| {
            known.device == *pv
                && known.flags.has(&Flags::MISSING)
                && inventory.scan.device_index(known.uuid).is_some()
        };
        if group.pvs.iter().any(has_returned) {
            next = restore(&next, pv)?;
            count += 1;
        }
    }

    if count == 0 {
        return Err(CommandError::failed("No PV has been restored."));
    }

    session.commit(inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Volume group \"{name}\" successfully extended"));
    Ok(())
}
