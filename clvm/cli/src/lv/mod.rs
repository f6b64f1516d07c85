//! Commands for LVs.

pub mod change;
mod check_size;
pub mod convert;
pub mod create;
pub mod display;
pub mod external_origin;
mod images;
mod layout_options;
pub mod merge;
pub mod mirror;
pub mod pool;
mod pool_repair;
mod pool_state;
mod recovery_rate;
pub mod remove;
pub mod resize;
mod resize_fs;
mod resync;
mod snapshot;
pub mod surviving_images;
mod thin_notices;
pub mod wipe;

use clvm_formats::metadata::vg::{Allocation, Flags};

use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, VgView};
use crate::operands::{ResolvedOperands, resolve_lvs, split, strip_dev_prefix};
use crate::report::{self, ReportKind};
use crate::report_row;
use crate::session::{CommandSession, SelectedObjects};

/// VG names, each with the names of some of its LVs.
type LvNamesByVg = Vec<(String, Vec<String>)>;

/// Resolves the operands and `--select` to LV names, grouped by VG. The second value is an error if an operand was not found.
pub fn selected_lv_names(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    include_hidden: bool,
) -> CommandResult<(LvNamesByVg, CommandResult)> {
    let views: Vec<VgView<'_>> = session.visible_vgs(inventory);
    let ResolvedOperands { found, result } = resolve_lvs(session, &views, include_hidden);
    let mut by_vg = Vec::new();

    for (view, lvs) in found {
        let row = report_row::ReportRow::of(inventory, Some(view));
        let rows = lvs.into_iter().map(|lv| report_row::ReportRow { lv: Some(lv), ..row }).collect();
        let rows = report::select_rows(session, ReportKind::Lvs, rows)?;
        let lvs: Vec<String> =
            rows.into_iter().filter_map(|row| row.lv()).map(|lv| lv.name.clone()).collect();

        if !lvs.is_empty() {
            by_vg.push((view.group.name.clone(), lvs));
        }
    }

    Ok((by_vg, result))
}

/// Calls `change` for each VG with its selected LVs. A failure in one VG does not stop the others.
pub fn for_each_vg(
    session: &mut CommandSession<'_, '_>,
    include_hidden: bool,
    mut change: impl FnMut(&mut CommandSession<'_, '_>, &str, &[String]) -> CommandResult,
) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let (names, mut result) = selected_lv_names(session, &inventory, include_hidden)?;
    drop(inventory);

    for (group, lvs) in names {
        session.selected = Some(SelectedObjects::Lvs(group.clone(), lvs.clone()));
        if let Err(error) = change(session, &group, &lvs) {
            result = Err(session.print_failure(error));
        }
    }
    result
}

/// Parses an operand that must name one LV.
///
/// # Errors
/// The operand names only a VG.
pub fn parse_lv_operand(session: &CommandSession<'_, '_>, operand: &str) -> CommandResult<(String, String)> {
    match split(operand)? {
        (group, Some(lv)) if !lv.is_empty() => Ok((group, lv)),
        _ => Err(session.usage_error("Please specify a logical volume path.")),
    }
}

/// Parses an option's argument that names an LV of the VG `group`, with or without the VG's name.
///
/// # Errors
/// The argument names another VG.
fn lv_name_in(session: &CommandSession<'_, '_>, group: &str, argument: &str) -> CommandResult<String> {
    match split(argument)? {
        (name, None) => Ok(name),
        (other, Some(name)) if other == group => Ok(name),
        (other, _) => Err(session
            .usage_error(format!("Please use a single volume group name (\"{group}\" or \"{other}\")"))),
    }
}

/// `lvrename`
pub fn rename(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let (group, old, new) = match &operands[..] {
        [group, old, new] => (strip_dev_prefix(group), strip_dev_prefix(old), strip_dev_prefix(new)),
        [old, new] => {
            let (group, old) = parse_lv_operand(session, old)?;
            (group, old, strip_dev_prefix(new))
        }
        _ => return Err(session.syntax_error()),
    };

    let is_in_other_vg = |name: &&String| name.split_once('/').is_some_and(|(other, _)| other != group);
    if let Some(name) = [&old, &new].into_iter().find(is_in_other_vg) {
        return Err(session.usage_error(format!("Logical volume {name} is not in volume group \"{group}\".")));
    }

    let lv_name_of = |name: String| name.rsplit('/').next().unwrap_or_default().to_owned();
    let old = lv_name_of(old);
    let new = lv_name_of(new);
    if old == new {
        return Err(session.usage_error("Old and new logical volume names must differ"));
    }
    if let Err(refusal) = clvm_formats::volume::check_lv_name(&new) {
        return Err(session.usage_error(refusal.to_string()));
    }

    let (_locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.find_vg(&inventory, &group)?;
    if group.lv(&old).is_none() {
        let message =
            format!("Existing logical volume \"{old}\" not found in volume group \"{}\"", group.name);
        return Err(CommandError::failed(message));
    }

    let next = clvm_formats::volume::rename::rename(group, &old, &new)?;
    session.commit(&inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Renamed \"{old}\" to \"{new}\" in volume group \"{}\"", group.name));
    Ok(())
}

/// `vgmknodes`
pub fn make_nodes(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let result = for_each_vg(session, false, |session, name, lvs| {
        if !session.args.has("refresh") {
            return Ok(());
        }

        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        crate::activate::refresh(session, &inventory, group, lvs)
    });

    let (daemon, active, _) = DaemonState::find(&session.t.root, session.status_timeout)?;
    if let DaemonState::Unresponsive(reason) = &daemon {
        return Err(CommandError::failed(format!("Cannot recreate device nodes: {reason}.")));
    }

    if !active.is_empty() && !session.is_test() {
        daemon.request::<clvm_engine::api::AnnounceDevices>(&())?;
    }
    result
}

/// `lvscan`
pub fn scan(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let inventory = session.scan_inventory()?;
    for view in session.visible_vgs(&inventory) {
        let group = view.group;
        session.warn_missing_pvs(group);

        if group.flags.has(&Flags::EXPORTED) {
            continue;
        }

        for index in view.sort_in_lvm2_order((0..group.lvs.len()).collect()) {
            let lv = &group.lvs[index];
            let is_visible = view.visible[index];
            let is_link = lv.segments.first().is_some_and(|segment| segment.descriptor().is_link);
            if !is_visible && (is_link || !session.args.has("all")) {
                continue;
            }

            let state = if inventory.states.is_active(group, lv) { "ACTIVE  " } else { "inactive" };
            let role = if clvm_formats::volume::snapshot::has_snapshots(group, &lv.name) {
                "Original"
            } else if clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name).is_some() {
                "Snapshot"
            } else {
                "        "
            };

            let size = session.units.long(view.sectors(lv.extents().into()));
            let policy = lv.allocation.unwrap_or(Allocation::Inherit);
            session.print_message(&format!(
                "{state} {role} '/dev/{}/{}' [{size}] {policy}",
                group.name, lv.name
            ));
        }
    }

    Ok(())
}
