//! `vgsplit`, `vgmerge` and `vgchange -u`: the commands that move PVs from one VG to another.
//!
//! Such a transfer takes effect with its first commit, which marks the destination ([`clvm_formats::metadata::transfer`]). Two more commits
//! update the source and remove the marker. If they are interrupted, `vgck --updatemetadata` repeats them, and until then neither VG
//! can be changed. lvm2 and older releases do not know the marker, so an idle destination is also exported for that time.

use clvm_api::store::ScanResult;
use clvm_api::store::backup::MetadataBackups;
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::{MetadataCommit, text_for};
use clvm_formats::metadata::transfer::Transfer;
use clvm_formats::metadata::vg::{Allocation, Flags};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::VgChangeError;
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::transfer::{empty_group, moving_lvs, pvs_of_lv, take_pvs};

use super::mark_exported;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::lv::pool::with_spare;
use crate::operands::strip_dev_prefix;
use crate::session::CommandSession;

/// The options that set a property of the VG that `vgsplit` creates.
const NEW_VG_OPTIONS: [&str; 4] = ["alloc", "maxlogicalvolumes", "maxphysicalvolumes", "vgmetadatacopies"];

/// `vgsplit`
pub fn split(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let lv = session.args.value("name").map(|name| name.rsplit('/').next().unwrap_or(name).to_owned());
    let [from, to, pv_names @ ..] = &operands[..] else { return Err(session.syntax_error()) };
    match (&lv, pv_names.is_empty()) {
        (None, true) => return Err(session.syntax_error()),
        (Some(_), false) => {
            return Err(session.usage_error("A logical volume name cannot be given with physical volumes."));
        }
        _ => {}
    }

    let (from, to) = distinct_names(from, to)?;
    super::check_name(session, &to)?;

    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&from, &to])?;
    let source = session.find_vg(&inventory, &from)?;
    let exists = inventory.scan.groups_named(&to).next().is_some();
    let old = exists.then(|| session.find_vg(&inventory, &to)).transpose()?;
    let destination = match old {
        Some(_) if session.args.has_any(&NEW_VG_OPTIONS) => {
            return Err(CommandError::failed(format!(
                "Volume group \"{to}\" exists, but new VG option specified"
            )));
        }
        Some(old) => old.clone(),
        None => new_group(session, source, &to)?,
    };

    let pvs = match &lv {
        Some(lv) => pvs_of_lv(source, lv)?,
        None => named_pvs(source, pv_names)?,
    };
    if pvs.is_empty() {
        return Err(CommandError::failed(format!("Cannot split {from}: the logical volume has no extents.")));
    }

    check_inactive(&inventory, source, &pvs)?;
    let next = session.plan(|context| take_pvs(source, &destination, &pvs, context))?;
    run(session, &inventory, source, old, &next)?;

    let kind = if exists { "Existing" } else { "New" };
    session.print_message(&format!("{kind} volume group \"{to}\" successfully split from \"{from}\""));
    Ok(())
}

/// `vgmerge`
pub fn merge(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    let [to, sources @ ..] = &operands[..] else { return Err(session.syntax_error()) };
    let _global = session.lock_global()?;

    for from in sources {
        let (from, to) = distinct_names(from, to)?;
        let (_locks, inventory) = session.lock_and_scan(&[&from, &to])?;
        let old = session.find_vg(&inventory, &to)?;
        let source = session.find_vg(&inventory, &from)?;
        let pvs: Vec<usize> = (0..source.pvs.len()).collect();

        check_inactive(&inventory, source, &pvs)?;
        let next = session.plan(|context| take_pvs(source, old, &pvs, context))?;
        run(session, &inventory, source, Some(old), &next)?;
        session.print_message(&format!("Volume group \"{from}\" successfully merged into \"{to}\""));
    }

    Ok(())
}

fn distinct_names(from: &str, to: &str) -> CommandResult<(String, String)> {
    let from = strip_dev_prefix(from);
    let to = strip_dev_prefix(to);
    if from == to {
        return Err(CommandError::failed(format!("Duplicate volume group name \"{from}\"")));
    }

    Ok((from, to))
}

/// Returns the empty VG that `vgsplit` creates.
fn new_group(
    session: &mut CommandSession<'_, '_>,
    source: &VolumeGroup,
    name: &str,
) -> CommandResult<VolumeGroup> {
    let mut group = session.plan(|context| Ok(empty_group(source, name, context)))?;
    group.max_lv = session.args.number("maxlogicalvolumes").unwrap_or(group.max_lv);
    group.max_pv = session.args.number("maxphysicalvolumes").unwrap_or(group.max_pv);

    if let Some(copies) = session.args.value("vgmetadatacopies") {
        group.metadata_copies = copies.parse().unwrap_or(0);
    }

    match session.allocation_policy() {
        Some(Allocation::Inherit) => return Err(VgChangeError::Inherit.into()),
        Some(policy) => group.allocation = Some(policy).filter(|policy| *policy != Allocation::Normal),
        None => {}
    }
    Ok(group)
}

/// Returns the sorted, distinct indices of the named PVs.
fn named_pvs(group: &VolumeGroup, names: &[String]) -> CommandResult<Vec<usize>> {
    let index = |name: &String| {
        let found = group.pvs.iter().position(|pv| pv.device == *name);
        found.ok_or_else(|| {
            CommandError::failed(format!("Physical volume {name} not in volume group {}", group.name))
        })
    };

    let mut pvs = names.iter().map(index).collect::<CommandResult<Vec<usize>>>()?;
    pvs.sort_unstable();
    pvs.dedup();
    Ok(pvs)
}

fn check_inactive(inventory: &Inventory, source: &VolumeGroup, pvs: &[usize]) -> CommandResult {
    let Some(lv) = moving_lvs(source, pvs).into_iter().find(|lv| inventory.states.is_active(source, lv))
    else {
        return Ok(());
    };

    let lines = vec![
        format!("Logical volume {}/{} is active.", source.name, lv.name),
        format!("Logical volumes in \"{}\" must be inactive", source.name),
    ];

    Err(CommandError { code: 5, lines })
}

/// Replaces `old` with `next`, which has taken PVs from `source`. `old` is `None` for a new VG. The caller holds the locks of both VGs.
///
/// # Errors
/// Nothing was changed, or the message says how to finish the transfer.
pub fn run(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    source: &VolumeGroup,
    old: Option<&VolumeGroup>,
    next: &VolumeGroup,
) -> CommandResult {
    let rest = Some(source.without_pvs(&source.pvs_also_in(next))).filter(|rest| !rest.pvs.is_empty());
    session.check_change(inventory, Some(source), rest.as_ref())?;
    session.check_change(inventory, old, Some(next))?;

    for group in rest.iter().chain([next]) {
        let targets = targets(group, &inventory.scan.pvs);
        MetadataCommit::new(&text_for(group, &session.creation_info(), &targets), targets).map_err(|e| {
            CommandError::failed(format!("Nowhere to store metadata for volume group {}: {e}", group.name))
        })?;
    }

    let is_idle = old.is_none_or(|old| !old.lvs.iter().any(|lv| inventory.states.is_active(old, lv)));
    let mut marked = mark_exported(next, is_idle);
    let remaining_pvs = rest.as_ref().map_or(0, |rest| rest.pvs.len());
    Transfer { source: source.uuid, seqno: source.seqno, remaining_pvs }.mark(&mut marked);
    session.archive(source)?;
    session.is_transferring = true;

    let committed = session.commit(inventory, old, Some(&marked));
    session.is_transferring = false;

    if committed.is_err() || session.is_test() {
        return committed;
    }

    if rest.is_none() {
        session.back_up(&MetadataBackups::of(&session.conf)?, &source.name, None);
    }

    finish(session, next.uuid).map_err(|mut error| {
        error.lines.push(format!(
            "The PVs now belong to VG {0}. To finish the change, run: vgck --updatemetadata {0}",
            next.name
        ));
        error
    })?;

    if session.command.name == "vgchange" {
        return Ok(());
    }

    rest.iter().chain([next]).try_for_each(|group| update_spare(session, group.uuid))
}

/// Gives a VG the spare metadata LV that its pools need after a transfer.
fn update_spare(session: &mut CommandSession<'_, '_>, uuid: Uuid) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let Some(group) = inventory.scan.group(uuid).map(|found| &found.group) else { return Ok(()) };
    let next = with_spare(session, group, &PvSelection::all(group));
    if next == *group { Ok(()) } else { session.commit(&inventory, Some(group), Some(&next)) }
}

/// Writes what remains to be written of the transfer to the VG `destination`. The caller holds the locks of both VGs.
///
/// # Errors
/// A disk of either VG is missing or cannot be written. The marker then stays.
pub fn finish(session: &mut CommandSession<'_, '_>, destination: Uuid) -> CommandResult {
    session.is_transferring = true;
    let result = finish_steps(session, destination);
    session.is_transferring = false;
    result
}

fn finish_steps(session: &mut CommandSession<'_, '_>, destination: Uuid) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let Some((marked, transfer)) = inventory.scan.assembled.transfer_of(destination) else { return Ok(()) };
    let mut marked = marked.clone();
    let is_forced = session.command.name == "vgck" && session.args.has("force");
    let source = inventory.scan.group(transfer.source).map(|found| &found.group);
    let is_complete = |group: &VolumeGroup| !group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING));

    // Without the marker, a disk that returns with the source's old metadata would claim the PVs again.
    if !(is_forced || is_complete(&marked) && source.map_or(transfer.remaining_pvs == 0, is_complete)) {
        return Err(CommandError::failed(format!(
            "Cannot finish moving PVs to VG {}: disks of this VG or of VG {} are missing. Connect them, or add --force if they will never return.",
            marked.name, transfer.source
        )));
    }

    session.check_change(&inventory, Some(&marked), Some(&marked))?;

    // The marker must be on all disks before the source forgets the PVs.
    clvm_api::store::commit::repair(&inventory.scan, destination)
        .map_err(|e| CommandError::failed(format!("Failed to write VG {}: {e}", marked.name)))?;

    if let Some(source) = source.filter(|source| needs_rewrite(&inventory.scan, source.uuid)) {
        session.commit(&inventory, Some(source), Some(source))?;
    }

    let inventory = session.rescan(inventory);
    if [destination, transfer.source].into_iter().any(|uuid| needs_rewrite(&inventory.scan, uuid))
        && !is_forced
    {
        return Err(CommandError::failed(format!(
            "Cannot finish moving PVs to VG {}: a disk did not accept the new metadata.",
            marked.name
        )));
    }

    let old = marked.clone();
    Transfer::clear(&mut marked);
    session.commit(&inventory, Some(&old), Some(&mark_exported(&marked, false)))
}

/// Whether any metadata area of a VG lacks its current metadata.
fn needs_rewrite(scan: &ScanResult, uuid: Uuid) -> bool {
    scan.assembled.outdated.contains(&uuid)
        || scan.group(uuid).is_some_and(|found| !matches!(found.repair(&scan.pvs), Ok(None)))
}
