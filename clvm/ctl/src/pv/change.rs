//! `pvchange`

use clvm_metadata::vg::Flags;
use clvm_volume::group::{allow, tag_pv};

use crate::inventory::{Inventory, VgView};
use crate::session::SelectedObjects;
use crate::session::{CommandError, CommandResult, CommandSession};

/// `pvchange`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let given = &session.given;
    let has_names = !given.operands.is_empty() || given.has_any(&["all", "select"]);
    if !has_names || !given.has_any(&["allocatable", "uuid-", "addtag", "deltag", "metadataignore"]) {
        return Err(session.syntax());
    }
    let (mut changed, mut left) = (0, 0);
    let world = session.look()?;
    let views: Vec<VgView<'_>> = session.views(&world);
    let crate::operands::ResolvedOperands { found, mut done } =
        crate::operands::pvs(session, &world, &views, false);
    let found = crate::report::chosen(session, crate::report::ReportKind::Pvs, found)?;
    let named = |row: &crate::report::row::ReportRow<'_>| match row.pv() {
        Some(pv) => (pv.device.clone(), row.group().map(|group| (group.name.clone(), pv.uuid))),
        None => (row.device.map(|at| world.looked.devices[at].name().to_owned()).unwrap_or_default(), None),
    };
    let pvs: Vec<_> = found.iter().map(named).collect();
    drop(found);
    drop(views);
    drop(world);
    for pv in pvs {
        let changed_one = match pv {
            (pv, Some((group, uuid))) => {
                session.selected = Some(SelectedObjects::Pv(group.clone(), uuid));
                one(session, &pv, &group)
            }
            (pv, None) => alone(session, &pv),
        };
        match changed_one {
            Ok(true) => changed += 1,
            Ok(false) => left += 1,
            Err(fail) => {
                left += 1;
                done = Err(session.print_failure(fail));
            }
        }
    }
    let plural = |count: usize| if count == 1 { "" } else { "s" };
    session.say(&format!(
        "{changed} physical volume{} changed / {left} physical volume{} not changed",
        plural(changed),
        plural(left)
    ));
    done
}

/// Changes an orphan PV. Only `--metadataignore` applies to it.
fn alone(session: &mut CommandSession<'_, '_>, pv: &str) -> CommandResult<bool> {
    let is_ignored = session.given.is_yes("metadataignore");
    let (Some(is_ignored), false) =
        (is_ignored, session.given.has_any(&["allocatable", "uuid-", "addtag", "deltag"]))
    else {
        return Err(CommandError::failed("A PV without a group has none of this: add it to one first."));
    };
    let _lock = session.lock_global()?;
    let world = session.look()?;
    check_ignored(session, &world, pv, is_ignored)?;
    ignore(session, &world, pv, is_ignored)?;
    session.say(&format!("Physical volume \"{pv}\" changed"));
    Ok(true)
}

/// Changes a PV in a VG. Returns whether anything changed.
fn one(session: &mut CommandSession<'_, '_>, pv: &str, group: &str) -> CommandResult<bool> {
    let (_locks, world) = session.begin(&[group])?;
    let group = session.group(&world, group)?;
    let given = session.given.clone();
    let tags = |name: &str| {
        given.values(name).into_iter().map(|tag| tag.trim_start_matches('@')).collect::<Vec<_>>()
    };
    let mut next = tag_pv(group, pv, &tags("addtag"), &tags("deltag"))?;
    if let Some(is_allocatable) = given.is_yes("allocatable") {
        let is_so = group.pvs.iter().any(|known| known.device == pv && known.flags.has(&Flags::ALLOCATABLE));
        if is_so == is_allocatable {
            let word = if is_so { "allocatable" } else { "unallocatable" };
            session.warn(&format!("Physical volume \"{pv}\" is already {word}."));
            session.say(&format!("Physical volume {pv} not changed"));
            return Ok(false);
        }
        next = allow(&next, pv, is_allocatable)?;
    }
    if given.has("uuid-") {
        return Err(CommandError::failed("A PV keeps its UUID here: pvcreate --uuid gives one to a new PV."));
    }
    let is_ignored = given.is_yes("metadataignore");
    if let Some(is_ignored) = is_ignored {
        check_ignored(session, &world, pv, is_ignored)?;
    }
    session.commit(&world, Some(group), Some(&next))?;
    if let Some(is_ignored) = is_ignored {
        ignore(session, &world, pv, is_ignored)?;
    }
    session.say(&format!("Physical volume \"{pv}\" changed"));
    Ok(true)
}

/// Checks that `--metadataignore` would change something, and would not disable the VG's last metadata areas.
fn check_ignored(
    session: &mut CommandSession<'_, '_>,
    world: &Inventory,
    pv: &str,
    is_ignored: bool,
) -> CommandResult {
    let found = world.looked.device(pv).and_then(|at| Some((at, world.looked.found[at].as_ref()?)));
    let Some((at, found)) = found else { return Ok(()) };
    let group = world.looked.owner(found.label.uuid);
    let others =
        group.into_iter().flat_map(|group| clvm_metadata::assemble::targets(group, &world.looked.found));
    let is_used = found.areas.iter().any(|area| !area.header.as_ref().is_ok_and(|header| header.is_ignored));
    let words = if found.areas.is_empty() {
        format!("Physical volume \"{pv}\" has no metadata areas.")
    } else if is_used != is_ignored {
        let state = if is_ignored { "ignored" } else { "in-use" };
        format!("Metadata areas on physical volume \"{pv}\" already marked as {state}.")
    } else if is_ignored && group.is_some() && !others.into_iter().any(|target| target.device != at) {
        format!(
            "Cannot disable all metadata areas in volume group {}.",
            group.map_or("", |group| &group.name)
        )
    } else {
        return Ok(());
    };
    session.say(&format!("Physical volume {pv} not changed"));
    Err(CommandError::failed(words))
}

/// Sets or clears the ignore flag of a PV's metadata areas.
fn ignore(session: &CommandSession<'_, '_>, world: &Inventory, pv: &str, is_ignored: bool) -> CommandResult {
    let Some(at) = world.looked.device(pv).filter(|_| !session.is_test()) else { return Ok(()) };
    let fresh = clvm_store::look(world.looked.devices.clone(), clvm_store::scanner::DEVICE_SCAN_TIMEOUT);
    clvm_store::commit::ignore(&fresh, at, is_ignored).map_err(|e| CommandError::failed(format!("{pv}: {e}")))
}
