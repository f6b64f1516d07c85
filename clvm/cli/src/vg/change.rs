//! `vgchange`

use clvm_api::store::autoactivation::RESERVED_TAG;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::group::{
    check_no_missing_pvs, set_allocation, set_clustered, set_lock, set_system_id, tag_group,
};

use crate::activation_options::ActivateArg;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::options::{ParsedArgs, VG_METADATA_OPTIONS, changes_vg_metadata};
use crate::session::CommandSession;
use crate::{activate, metadata_areas};

/// Options that act without changing the metadata.
const ACTION_OPTIONS: [&str; 6] = ["activate", "refresh", "poll", "monitor", "lockstart", "lockstop"];

/// `vgchange`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if !changes_vg_metadata(&session.args) && !session.args.has_any(&ACTION_OPTIONS) {
        return Err(session.syntax_error());
    }
    if session.args.has("autoactivation") && activate::is_event_activation_disabled(session) {
        return Ok(());
    }

    super::for_each_vg(session, change_vg)
}

fn change_vg(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    if session.args.has_any(&["lockstart", "lockstop"]) {
        return start_or_stop_lockspace(session, name);
    }
    if !changes_vg_metadata(&session.args) {
        return activate_all(session, name);
    }

    let _global = session.args.has("uuid-").then(|| session.lock_global()).transpose()?;
    let (_locks, inventory) = session.lock_and_scan(&[name])?;
    let group = session.find_vg(&inventory, name)?;
    let next = plan_changes(session, group)?;
    let becomes_foreign = next.system_id != group.system_id
        && next.system_id.is_some()
        && next.system_id != session.system_id();

    if becomes_foreign || clvm_engine::alters_locks_or_export(group, &next) {
        check_inactive(&inventory, group, "its system ID or locking is changed")?;
    }

    if session.args.has("uuid-") {
        [group, &next].into_iter().try_for_each(clvm_formats::volume::transfer::check_transferable)?;
        if group.lvs.iter().any(|lv| inventory.states.is_active(group, lv)) {
            return Err(CommandError::failed(format!("Volume group \"{name}\" has active logical volumes")));
        }

        super::transfer::run(session, &inventory, group, None, &super::with_new_uuids(&next))?;
    } else if session.args.has("vgmetadatacopies") {
        let old = group.clone();
        session.check_change(&inventory, Some(&old), Some(&next))?;

        let inventory = metadata_areas::enable_needed(session, inventory, &next)?;
        session.commit(&inventory, Some(&old), Some(&next))?;
        metadata_areas::disable_surplus(session, inventory, &next)?;
    } else {
        session.commit(&inventory, Some(group), Some(&next))?;
    }

    session.print_message(&format!("Volume group \"{name}\" successfully changed"));
    Ok(())
}

fn check_inactive(inventory: &Inventory, group: &VolumeGroup, operation: &str) -> CommandResult {
    let Some(lv) = group.lvs.iter().find(|lv| inventory.states.is_active(group, lv)) else { return Ok(()) };
    let name = &group.name;
    Err(CommandError::failed(format!(
        "Logical volumes in VG {name} must be deactivated before {operation}: {} is active.",
        lv.name
    )))
}

/// Implements `--lockstart` and `--lockstop`: joins or leaves the lockspace of a shared VG.
fn start_or_stop_lockspace(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let group = session.find_vg(&inventory, name)?;
    if group.lock_type.as_deref() != Some("dlm") {
        return Ok(());
    }

    if session.args.has("lockstop") {
        check_inactive(&inventory, group, "its lockspace is stopped")?;
    }

    if session.is_test() {
        return Ok(());
    }

    let query = ha_engine::locks::api::LockQuery { lockspace: format!("lvm_{name}"), name: String::new() };
    let send = match session.args.has("lockstart") {
        true => tool::request::<ha_engine::locks::api::JoinLockspace>,
        false => tool::request::<ha_engine::locks::api::LeaveLockspace>,
    };

    send(&session.t.root, &query, tool::LONG_REQUEST_TIMEOUT)?;
    let label = if session.args.has("lockstart") { "started" } else { "stopped" };
    session.print_message(&format!("VG {name} lockspace {label}"));
    Ok(())
}

fn activate_all(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    let (_locks, inventory) = session.lock_and_scan(&[name])?;
    let group = session.find_vg(&inventory, name)?;
    if group.flags.has(&Flags::EXPORTED) {
        return Err(CommandError::failed(format!("Volume group {name} is exported")));
    }

    // Another event will report the missing PV. Activating now would degrade a RAID whose disk is merely late.
    if session.args.has("autoactivation")
        && !clvm_api::store::commit::has_all_pvs(group)
        && crate::pv::online::OnlineFiles::of(&session.t.root).is_in_use()
    {
        session.print_message(&format!("VG {name} incomplete."));
        return Ok(());
    }

    let visible = group.visible();
    let all: Vec<String> =
        group.lvs.iter().zip(visible).filter(|(_, v)| *v).map(|(lv, _)| lv.name.clone()).collect();

    if session.args.has("refresh") {
        activate::refresh(session, &inventory, group, &all)?;
    }

    let activate_arg = ActivateArg::of(session);
    let result = match activate_arg {
        Some(activate_arg) => activate::apply_activate_arg(session, &inventory, group, &all, activate_arg),
        None => return Ok(()),
    };

    // Count the volumes that the daemon now reports as active. Without a daemon there are none.
    let rescanned = session.scan_inventory()?;
    let active =
        group.lvs.iter().filter(|lv| all.contains(&lv.name) && rescanned.states.active(lv).is_some()).count();
    session.print_message(&format!("{active} logical volume(s) in volume group \"{name}\" now active"));
    result
}

/// Checks that the VG's state allows the requested changes.
fn check_allowed(args: &ParsedArgs, group: &VolumeGroup) -> CommandResult {
    if args.has("majoritypvs") {
        let present = group.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING)).count();
        if 2 * present <= group.pvs.len() {
            return Err(CommandError::failed(format!(
                "Cannot change VG {}: only {present} of its {} PVs are present, which is not a majority.",
                group.name,
                group.pvs.len()
            )));
        }
    }

    let needs_all_pvs = |option: &&&str| match **option {
        "addtag" | "deltag" | "majoritypvs" => false,
        "systemid" => !args.has("majoritypvs"),
        _ => true,
    };

    if VG_METADATA_OPTIONS.iter().filter(needs_all_pvs).any(|option| args.has(option)) {
        check_no_missing_pvs(group)?;
    }

    let limits = [
        ("logicalvolume", "MaxLogicalVolume"),
        ("maxphysicalvolumes", "MaxPhysicalVolumes"),
        ("physicalextentsize", "PE size"),
    ];
    if let Some((_, label)) =
        limits.iter().find(|(option, _)| args.has(option)).filter(|_| !group.flags.has(&Flags::RESIZEABLE))
    {
        return Err(CommandError::failed(format!(
            "Volume group \"{}\" must be resizeable to change {label}",
            group.name
        )));
    }

    Ok(())
}

fn plan_changes(session: &mut CommandSession<'_, '_>, group: &VolumeGroup) -> CommandResult<VolumeGroup> {
    let args = session.args.clone();
    let mut next = group.clone();
    check_allowed(&args, group)?;
    let tags =
        |name: &str| args.values(name).into_iter().map(|tag| tag.trim_start_matches('@')).collect::<Vec<_>>();
    // Call this even without tags, because it checks that the VG may be changed.
    next = tag_group(&next, &tags("addtag"), &tags("deltag"))?;
    if let Some(limit) = args.number("logicalvolume") {
        let count = group.visible().into_iter().filter(|is_visible| *is_visible).count();
        if limit > 0 && (limit as usize) < count {
            let message =
                format!("MaxLogicalVolume is less than the current number {count} of LVs for {}", group.name);
            return Err(CommandError::failed(message));
        }

        next.max_lv = limit;
    }
    if let Some(limit) = args.number("maxphysicalvolumes") {
        let count = group.pvs.len();
        if limit > 0 && (limit as usize) < count {
            let message = format!(
                "MaxPhysicalVolumes is less than the current number {count} of PVs for \"{}\"",
                group.name
            );
            return Err(CommandError::failed(message));
        }

        next.max_pv = limit;
    }

    if let Some(sectors) = args.sectors("physicalextentsize", 'm') {
        next = resize_extents(&next, u32::try_from(sectors).unwrap_or(0))?;
    }
    if let Some(is_resizeable) = args.yes_no_value("resizeable") {
        if group.flags.has(&Flags::RESIZEABLE) == is_resizeable {
            let negation = if is_resizeable { "" } else { "not " };
            return Err(CommandError::failed(format!(
                "Volume group \"{}\" is already {negation}resizeable",
                group.name
            )));
        }
        next.flags.set(&Flags::RESIZEABLE, is_resizeable);
    }
    if let Some(policy) = args.value("alloc").and_then(|name| name.parse().ok()) {
        next = set_allocation(&next, policy)?;
    }
    if let Some(is_automatic) = args.yes_no_value("setautoactivation") {
        next.flags.set(&Flags::NOAUTOACTIVATE, !is_automatic);
        next.tags.retain(|tag| tag != RESERVED_TAG || tags("addtag").contains(&RESERVED_TAG));
    }
    next.metadata_copies = metadata_areas::requested_copies(session)?.unwrap_or(next.metadata_copies);
    if let Some(profile) = args.value("metadataprofile") {
        next.profile = Some(profile.to_owned());
    } else if args.has("detachprofile") {
        next.profile = None;
    }
    if let Some(id) = args.value("systemid") {
        next = change_system_id(session, group, &next, id)?;
    }
    if let Some(is_clustered) = args.yes_no_value("clustered") {
        next = set_clustered(&next, is_clustered)?;
    }
    if let Some(kind) = args.value("locktype") {
        let lock_args = if kind == "none" { None } else { Some(super::create::lock_args(session, kind)?) };
        next = set_lock(&next, lock_args.as_deref().map(|lock_args| (kind, lock_args)))?;
    }
    if group.is_shared() && !next.is_shared() {
        next = set_system_id(&next, session.system_id_for_vg().as_deref())?;
    }
    Ok(next)
}

fn change_system_id(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    next: &VolumeGroup,
    id: &str,
) -> CommandResult<VolumeGroup> {
    let local_id = session.system_id();
    if group.system_id.as_deref().unwrap_or_default() == id {
        return Err(CommandError::failed(format!("Volume Group system ID is already \"{id}\".")));
    }

    if local_id.is_none() {
        session.warn("WARNING: No local system ID is set.");
    }

    if local_id.as_deref() != Some(id) && !id.is_empty() {
        session.warn(&format!(
            "WARNING: Volume group {} might become inaccessible from this machine.",
            group.name
        ));
        if !session.confirm(&format!("Set foreign system ID {id} on volume group {}? [y/n]: ", group.name)) {
            return Err(CommandError::failed(format!("Volume group {} system ID not changed.", group.name)));
        }
    }

    Ok(set_system_id(next, Some(id).filter(|id| !id.is_empty()))?)
}

/// Changes the extent size. All segments and PVs must still consist of whole extents.
fn resize_extents(group: &VolumeGroup, size: u32) -> CommandResult<VolumeGroup> {
    let old = group.extent_size;
    if size == 0 || (!size.is_power_of_two() && !size.is_multiple_of(256)) {
        return Err(CommandError::failed(
            "Physical Extent size must be a multiple of 128.00 KiB when not a power of 2.",
        ));
    }

    let old = u64::from(old);
    let new = u64::from(size);
    let mut is_whole = true;

    let mut scaled = |extents: u32| {
        let sectors = u64::from(extents) * old;
        is_whole &= sectors.is_multiple_of(new);
        u32::try_from(sectors / new).unwrap_or(u32::MAX)
    };

    let mut next = group.clone();
    for segment in next.lvs.iter_mut().flat_map(|lv| &mut lv.segments) {
        segment.start_extent = scaled(segment.start_extent);
        segment.extent_count = scaled(segment.extent_count);

        for area in segment.areas_mut() {
            match area {
                clvm_formats::metadata::vg::SegmentArea::Pv { extent, .. }
                | clvm_formats::metadata::vg::SegmentArea::Lv { extent, .. } => {
                    *extent = scaled(*extent);
                }
            }
        }
    }

    for pv in &mut next.pvs {
        pv.pe_count = scaled(pv.pe_count);
    }

    if !is_whole {
        return Err(CommandError::failed("New extent size is not a perfect fit"));
    }

    next.extent_size = size;
    next.check().map_err(clvm_formats::volume::VgChangeError::from)?;
    debug_assert_ne!(next.uuid, Uuid::NONE);
    Ok(next)
}
