//! `lvchange`

use clvm_formats::metadata::vg::{Discards, Flags, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::component;

use crate::activate;
use crate::activation_options::ActivateArg;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::options::{ParsedArgs, changes_lv_metadata};
use crate::session::CommandSession;

/// Options that act without changing the metadata.
const ACTION_OPTIONS: [&str; 5] = ["syncaction", "activate", "refresh", "poll", "monitor"];

/// `lvchange`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let args = &session.args;
    if !changes_lv_metadata(args) && !args.has_any(&ACTION_OPTIONS)
        || (args.operands.is_empty() && !args.has("select"))
    {
        return Err(session.syntax_error());
    }

    super::create::check_minor(session)?;
    super::for_each_vg(session, false, |session, name, lvs| {
        if session.args.has("syncaction") {
            return super::images::scrub(session, name, lvs);
        }

        if session.args.has("resync") {
            return lvs.iter().try_for_each(|lv| {
                let (_locks, inventory) = session.lock_and_scan(&[name])?;
                let group = session.find_vg(&inventory, name)?;
                super::resync::run(session, &inventory, group, lv)
            });
        }

        let (_locks, mut inventory) = session.lock_and_scan(&[name])?;
        if changes_lv_metadata(&session.args) {
            let group = session.find_vg(&inventory, name)?;
            change_lvs(session, &inventory, group, lvs)?;

            if !session.args.has_any(&["activate", "refresh"]) {
                return Ok(());
            }

            // The new flags and tags decide which LVs are activated.
            inventory = session.rescan(inventory);
        }

        let group = session.find_vg(&inventory, name)?;
        if session.args.has("refresh") {
            activate::refresh(session, &inventory, group, lvs)?;
        }

        if ActivateArg::of(session).is_some_and(|activate_arg| activate_arg != ActivateArg::Inactive) {
            confirm_components(session, group, lvs)?;
        }

        match ActivateArg::of(session) {
            Some(activate_arg) => activate::apply_activate_arg(session, &inventory, group, lvs, activate_arg),
            None => Ok(()),
        }
    })
}

/// Like lvm2, asks for confirmation before a hidden component gets its own device.
pub fn confirm_components(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    let is_component =
        |name: &&String| group.lv(name).is_some_and(|lv| component::owner(group, lv).is_some());
    for name in lvs.iter().filter(is_component) {
        let path = format!("{}/{name}", group.name);
        if !session
            .confirm(&format!("Do you want to activate component LV {path} in read-only mode? [y/n]: "))
        {
            return Err(CommandError::failed(format!("Logical volume {path} not activated.")));
        }
    }

    Ok(())
}

/// Changes all the LVs in one commit. An LV that cannot be changed is reported and skipped.
fn change_lvs(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    let mut next = group.clone();
    let mut changed = Vec::new();
    let mut result = Ok(());

    for lv in lvs {
        match change_lv(session, &next, lv) {
            Ok(updated) => {
                next = updated;
                changed.push(lv);
            }
            Err(error) => result = Err(session.print_failure(error)),
        }
    }

    if !changed.is_empty() {
        session.commit(inventory, Some(group), Some(&next))?;
        for lv in changed.iter() {
            session.print_message(&format!("Logical volume {}/{lv} changed.", group.name));
        }
    }
    result
}

fn change_lv(
    session: &CommandSession<'_, '_>,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult<VolumeGroup> {
    let args = &session.args;
    let tags =
        |name: &str| args.values(name).into_iter().map(|tag| tag.trim_start_matches('@')).collect::<Vec<_>>();

    // Call this even without tags, because it checks that the VG may be changed.
    let mut next = clvm_formats::volume::group::tag_lv(group, name, &tags("addtag"), &tags("deltag"))?;
    let path = format!("{}/{name}", group.name);
    let Some(lv) = next.lv_mut(name) else { return Err(CommandError::already_reported(5)) };
    check_lv_type(args, group, lv)?;

    if let Some(permission) = args.value("permission") {
        let is_writeable = permission == "rw";
        if lv.flags.has(&Flags::WRITE) == is_writeable {
            let state = if is_writeable { "writable" } else { "read only" };
            return Err(CommandError::failed(format!("Logical volume \"{path}\" is already {state}.")));
        }

        lv.flags.set(&Flags::WRITE, is_writeable);
    }

    if let Some(policy) = session.allocation_policy() {
        if lv.allocation.unwrap_or(clvm_formats::metadata::vg::Allocation::Inherit) == policy {
            return Err(CommandError::failed(format!(
                "Allocation policy of logical volume {path} is already {policy}."
            )));
        }
        lv.allocation =
            Some(policy).filter(|policy| *policy != clvm_formats::metadata::vg::Allocation::Inherit);
    }

    super::recovery_rate::set(args, lv, &path)?;
    if args.has("readahead") {
        let read_ahead = super::layout_options::parse_read_ahead(args.value("readahead"))?;
        if lv.read_ahead == read_ahead {
            let shown = match read_ahead {
                None => "auto".to_owned(),
                Some(-1) => "none".to_owned(),
                Some(sectors) => sectors.to_string(),
            };
            return Err(CommandError::failed(format!("Read ahead is already {shown} for {path}.")));
        }

        lv.read_ahead = read_ahead;
    }

    for (option, flag, is_set_by_yes) in [
        ("setactivationskip", &Flags::ACTIVATION_SKIP, true),
        ("setautoactivation", &Flags::NOAUTOACTIVATE, false),
        ("errorwhenfull", &Flags::ERROR_WHEN_FULL, true),
    ] {
        if let Some(is_yes) = args.yes_no_value(option) {
            lv.flags.set(flag, is_yes == is_set_by_yes);
        }
    }

    match args.yes_no_value("persistent") {
        // lvm2 could not activate the pool's volumes.
        Some(true) if lv.segments.iter().any(|segment| matches!(segment.kind, SegmentKind::ThinPool(_))) => {
            return Err(CommandError::failed(format!(
                "Persistent device numbers are not supported for the thin pool {path}."
            )));
        }
        Some(true) => {
            let minor = args
                .number("minor")
                .ok_or_else(|| CommandError::failed("Minor number must be specified with -My"))?;
            lv.flags.set(&Flags::FIXED_MINOR, true);
            lv.major = Some(0);
            lv.minor = i32::try_from(minor).ok();
        }
        Some(false) => {
            lv.flags.set(&Flags::FIXED_MINOR, false);
            lv.major = None;
            lv.minor = None;
        }
        None => {}
    }

    if args.has_any(&["metadataprofile"]) || args.has("detachprofile") {
        lv.profile = args.value("metadataprofile").map(str::to_owned);
    }

    change_pool_settings(args, lv, &path)?;
    Ok(next)
}

fn change_pool_settings(args: &ParsedArgs, lv: &mut LogicalVolume, path: &str) -> CommandResult {
    if let Some(SegmentKind::ThinPool(pool)) = lv.segments.first_mut().map(|segment| &mut segment.kind) {
        if let Some(is_zeroed) = args.yes_no_value("zero") {
            pool.zero_new_blocks = is_zeroed;
        }
        if let Some(discards) = args.value("discards") {
            let found = Discards::ALL.into_iter().find(|known| known.name() == discards);
            pool.discards = found.ok_or_else(|| {
                CommandError::failed("Invalid discards mode. Use passdown, nopassdown or ignore.")
            })?;
        }
    } else if args.has_any(&["zero", "discards", "errorwhenfull"]) {
        return Err(CommandError::failed(format!("Logical volume {path} is not a thin pool.")));
    }
    Ok(())
}

/// Checks that the options apply to this type of LV.
fn check_lv_type(args: &ParsedArgs, group: &VolumeGroup, lv: &LogicalVolume) -> CommandResult {
    let path = format!("{}/{}", group.name, lv.name);
    if lv.flags.has(&Flags::LOCKED) && !args.has_any(&["addtag", "deltag"]) {
        return Err(CommandError::failed(format!("Can't change locked logical volume {path}.")));
    }

    let is_pool = lv.thin_pool().is_some();
    if is_pool && args.has("permission") {
        let message = format!("Command on LV {path} uses options invalid with LV type thinpool.");
        return Err(CommandError {
            code: 5,
            lines: vec![message, format!("Command not permitted on LV {path}.")],
        });
    }

    if args.has_any(&["alloc", "contiguous", "readahead"])
        && clvm_formats::volume::snapshot::has_snapshots(group, &lv.name)
    {
        let message = format!(
            "Command on LV {path} uses options that are invalid with LV properties: lv_is_thick_origin ."
        );
        return Err(CommandError {
            code: 5,
            lines: vec![message, format!("Command not permitted on LV {path}.")],
        });
    }

    Ok(())
}
