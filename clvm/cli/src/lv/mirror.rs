//! Commands for volumes of the `mirror` segment type: their options, `lvconvert` and `lvchange --resync`.

use std::time::Duration;

use base::percent::HUNDRED_PERCENT;
use base::{SharedSort, shell_command};
use clvm_api::store::zeroing::zero_stripe_starts;
use clvm_engine::api::{ActiveVolume, ClusterActivation};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::mirror::{
    LogPlacement, MirrorLayout, MirrorParts, convert_to_raid1, grow, is_lost, mark_rebuilt, remove_parts,
    split_image,
};
use clvm_formats::volume::{VgChangeError, mapping};

use super::layout_options::with_policy;
use super::surviving_images;
use crate::activate::{activate, activate_as, deactivate};
use crate::default_mirror_type::is_default_type;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::find_lv;
use crate::options::ValueSign;
use crate::session::CommandSession;
use crate::vg_commit::CommitOptions;

/// How often `lvconvert` checks whether new images are in sync.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn log_placement(session: &CommandSession<'_, '_>, is_on_disk: bool) -> LogPlacement {
    match is_on_disk {
        false => LogPlacement::Core,
        true if session.conf.is_on("allocation/mirror_logs_require_separate_pvs") => {
            LogPlacement::SeparateDisk
        }
        true => LogPlacement::Disk,
    }
}

/// Returns the layout that the options request. `has_disk_log` applies if they do not choose a log.
///
/// # Errors
/// The options request a mirrored log, or two kinds of log.
pub(super) fn requested_layout(
    session: &CommandSession<'_, '_>,
    images: usize,
    has_disk_log: bool,
) -> CommandResult<MirrorLayout> {
    let args = &session.args;
    let is_on_disk = match (args.value("mirrorlog"), args.has("corelog")) {
        (Some("mirrored"), _) => {
            return Err(CommandError::failed(
                "Mirrored logs are not supported. Use --mirrorlog disk, or --type raid1, which has a log on each image.",
            ));
        }
        (Some("disk"), true) => {
            return Err(session.usage_error("Please use only one of --mirrorlog or --corelog."));
        }
        (Some(log), _) => log == "disk",
        (None, is_core) => has_disk_log && !is_core,
    };

    let region_size =
        args.sectors("regionsize", 'm').map(|sectors| u32::try_from(sectors).unwrap_or(u32::MAX));
    Ok(MirrorLayout { images, region_size, log: log_placement(session, is_on_disk) })
}

/// Whether `lvconvert` changes a mirror or creates one.
pub(super) fn is_conversion(
    session: &CommandSession<'_, '_>,
    group: &VolumeGroup,
    lv: &LogicalVolume,
) -> bool {
    let is_linear = lv.segments.iter().all(|segment| crate::inventory::type_name(segment) == "linear");
    let is_visible = lv.flags.has(&Flags::VISIBLE);
    let adds_images = session.args.value("mirrors").is_some_and(|count| count != "0");
    MirrorParts::of(group, lv).is_some()
        || session.args.value("type") == Some("mirror")
        || is_linear && is_visible && adds_images && is_default_type(session)
}

fn is_in_sync(active: Option<&ActiveVolume>) -> bool {
    active.is_some_and(|active| active.sync == Some(HUNDRED_PERCENT) && active.problem.is_none())
}

fn not_in_sync(group: &VolumeGroup, name: &str, operation: &str) -> CommandError {
    CommandError::failed(format!(
        "Unable to {operation} {}/{name} while it is inactive or not in-sync: activate it, and wait until Cpy%Sync is 100.",
        group.name
    ))
}

/// Returns the names of the images that the running mirror reports as in sync.
fn current_images(inventory: &Inventory, lv: &LogicalVolume, parts: &MirrorParts<'_>) -> Vec<String> {
    let current = inventory.states.active(lv).and_then(|active| active.current_images.as_ref());
    current.into_iter().flatten().filter_map(|at| Some(parts.images.get(*at)?.name.clone())).collect()
}

/// Returns the images that may be removed, best candidate first. If `pvs` is not empty, they are on those PVs.
fn removal_candidates(group: &VolumeGroup, parts: &MirrorParts<'_>, pvs: &[String]) -> Vec<String> {
    let is_on_named_pv = |image: &&&LogicalVolume| {
        let used = mapping::pvs(group, &image.name);
        let mut used = group.pvs.iter().filter(|pv| used.contains(&pv.uuid));
        pvs.is_empty()
            || used.any(|pv| {
                pvs.iter().any(|operand| match operand.strip_prefix('@') {
                    Some(tag) => pv.tags.iter().any(|other| other == tag),
                    None => pv.device == *operand,
                })
            })
    };

    let mut images: Vec<&&LogicalVolume> = parts.images.iter().rev().filter(is_on_named_pv).collect();
    images.shared_sort_by_key(|image| (!is_lost(group, image), !image.flags.has(&Flags::REBUILD)));
    images.into_iter().map(|image| image.name.clone()).collect()
}

/// Changes the number of images or the log, or converts to raid1. `requested` is the argument of `--mirrors`. Returns whether
/// new images must be synchronized.
pub(super) fn convert(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, lv): (&VolumeGroup, &LogicalVolume),
    requested: Option<(ValueSign, u32)>,
) -> CommandResult<bool> {
    let name = &lv.name;
    let pvs = session.args.operands[1..].to_vec();
    let path = format!("{}/{name}", group.name);
    let parts = MirrorParts::of(group, lv);
    let old = parts.as_ref().map_or(1, |parts| parts.images.len());

    let new = match requested {
        None => old.max(2),
        Some((ValueSign::Absolute, count)) => count as usize + 1,
        Some((ValueSign::Plus, count)) => old + count as usize,
        Some((ValueSign::Minus, count)) => {
            old.checked_sub(count as usize).filter(|new| *new > 0).ok_or_else(|| {
                CommandError::failed(format!(
                    "Unable to reduce images by specified amount - only {old} in {path}"
                ))
            })?
        }
    };

    if session.args.value("type") == Some("raid1") && new > 1 {
        return to_raid1(session, inventory, (group, lv), new == old).map(|()| false);
    }

    let old_log = parts.as_ref().and_then(|parts| parts.log);
    let images_change = new.cmp(&old);
    let had_log = old_log.is_some();
    let is_mixed =
        |has_log: bool| old > 1 && new > 1 && images_change.is_ne() && had_log.cmp(&has_log) == images_change;
    if !pvs.is_empty() && session.args.value("mirrorlog").is_some_and(|log| is_mixed(log != "core")) {
        return Err(CommandError::failed(
            "Cannot both allocate and free extents when specifying physical volumes to use. Please specify the operation in two steps.",
        ));
    }

    let layout = requested_layout(session, new.max(old), had_log || parts.is_none())?;
    if session.args.is_typed_any(&["regionsize"])
        && parts.as_ref().is_some_and(|p| Some(p.region_size) != layout.region_size)
    {
        return Err(CommandError::failed("Mirror log region size cannot be changed on an existing mirror."));
    }

    let changes_log = new > 1 && had_log == (layout.log == LogPlacement::Core);
    if new == old && !changes_log && (parts.is_some() || lv.segments.iter().all(|s| s.areas().len() == 1)) {
        session.print_message(&format!("Logical volume {path} already has {} mirror(s).", old - 1));
        return Ok(false);
    }

    // Allocate before freeing, because a new log is zeroed while the old images are still in use.
    let mut next = group.clone();
    if new >= old || changes_log {
        let allocates = new > old || layout.log != LogPlacement::Core;
        let named: Vec<&str> = pvs.iter().filter(|_| allocates).map(String::as_str).collect();
        let choice = session.pv_selection(group, &named)?;
        next = with_policy(session, group, |group, context| grow(group, name, layout, &choice, context))?;
    }

    if let Some(parts) = parts.filter(|_| new < old) {
        next = without_images(session, inventory, &next, (lv, &parts), old - new, &pvs)?;
    }

    commit_layout(session, inventory, (group, &next), name)?;
    if new <= old {
        session.print_message(&format!("Logical volume {path} converted."));
    }

    Ok(new > old)
}

/// Commits a new layout. If a mirror keeps its log and gets new images, the log is zeroed first, which marks every region as dirty.
fn commit_layout(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, next): (&VolumeGroup, &VolumeGroup),
    name: &str,
) -> CommandResult {
    let has_new_image =
        |parts: &MirrorParts<'_>| parts.images.iter().any(|image| group.lv(&image.name).is_none());
    let log = MirrorParts::named(next, name).filter(has_new_image).and_then(|parts| parts.log);

    let options = CommitOptions {
        zero: log.map(|log| log.name.clone()).into_iter().collect(),
        ..CommitOptions::default()
    };

    session.commit_with(inventory, (Some(group), Some(next)), options)
}

/// Removes `count` images. The first image is removed only if the next one is known to be in sync.
fn without_images(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    (lv, parts): (&LogicalVolume, &MirrorParts<'_>),
    count: usize,
    pvs: &[String],
) -> CommandResult<VolumeGroup> {
    let candidates = removal_candidates(group, parts, pvs);
    let removed = candidates.get(..count).ok_or_else(|| VgChangeError::NoImageOnPvs(lv.name.clone()))?;
    let first = parts.images[0];
    let current = current_images(inventory, lv, parts);
    let successor = parts.images.iter().find(|image| !removed.contains(&image.name));
    if removed.contains(&first.name)
        && !is_lost(group, first)
        && successor.is_none_or(|image| !current.contains(&image.name))
    {
        return Err(not_in_sync(group, &lv.name, "remove the primary mirror image of"));
    }

    let next = remove_parts(&mark_rebuilt(group, &current)?, &lv.name, removed)?;
    if removed.contains(&first.name) {
        surviving_images::check(session, inventory, group, lv)?;
    }
    Ok(next)
}

fn to_raid1(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, lv): (&VolumeGroup, &LogicalVolume),
    keeps_image_count: bool,
) -> CommandResult {
    let path = format!("{}/{}", group.name, lv.name);
    if !keeps_image_count || session.args.operands.len() > 1 {
        return Err(CommandError::failed(format!(
            "Cannot change the images of {path} while converting it to raid1. Please specify the operation in two steps."
        )));
    }

    let parts = MirrorParts::of(group, lv).filter(|_| is_in_sync(inventory.states.active(lv)));
    let parts = parts.ok_or_else(|| not_in_sync(group, &lv.name, "convert"))?;
    crate::validate::check_settings(session, "lvcreate of a raid1")?;

    let live = mark_rebuilt(group, &current_images(inventory, lv, &parts))?;
    let next = with_policy(session, &live, |group, context| convert_to_raid1(group, &lv.name, context))?;
    if !session.confirm(&format!("Are you sure you want to convert mirror LV {path} to raid1 type? [y/n]: "))
    {
        return Err(CommandError::failed(format!("Logical volume {path} NOT converted to raid1.")));
    }

    session.commit(inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Logical volume {path} successfully converted."));
    Ok(())
}

/// Waits until the new images of an active mirror are in sync, and records that. The caller must hold no lock.
pub(super) fn finish_conversion(session: &mut CommandSession<'_, '_>, vg: &str, name: &str) -> CommandResult {
    let path = format!("{vg}/{name}");
    while !session.is_test() && !session.args.has("background") {
        let (locks, inventory) = session.lock_and_scan(&[vg])?;
        let group = session.find_vg(&inventory, vg)?;
        let lv = find_lv(group, name)?;
        let Some((active, parts)) = inventory.states.active(lv).zip(MirrorParts::of(group, lv)) else {
            break;
        };

        if let Some(problem) = &active.problem {
            return Err(CommandError::failed(format!(
                "Cannot synchronize the new images of {path}: {problem}."
            )));
        }

        let current = current_images(&inventory, lv, &parts);
        if current.len() == parts.images.len() {
            if parts.is_rebuilding() {
                session.commit(&inventory, Some(group), Some(&mark_rebuilt(group, &current)?))?;
            }

            session.print_message(&format!("{path}: Converted: 100.00%"));
            session.print_message(&format!("Logical volume {path} converted."));
            return Ok(());
        }

        drop(locks);
        std::thread::sleep(POLL_INTERVAL);
    }

    session.print_message(&format!(
        "Logical volume {path} being converted. Its new images are synchronized while it is active."
    ));
    Ok(())
}

/// Asks whether to replace lost images and a lost log, or applies lvm.conf's policies. Returns the two answers.
fn should_replace(
    session: &mut CommandSession<'_, '_>,
    has_lost_image: bool,
    has_lost_log: bool,
) -> (bool, bool) {
    if session.args.has("usepolicies") {
        let replaces = |setting: &str| session.conf.text(setting) != "remove";
        return (
            replaces("activation/mirror_image_fault_policy"),
            replaces("activation/mirror_log_fault_policy"),
        );
    }

    if session.args.has("force") {
        return (false, false);
    }

    let log = !has_lost_log || session.confirm("Attempt to replace failed mirror log? [y/n]: ");
    let prompt = "Attempt to replace failed mirror images (requires full device resync)? [y/n]: ";
    (!has_lost_image || session.confirm(prompt), log)
}

/// `lvconvert --repair`: removes the parts on missing PVs, and then replaces as many as it may and can.
pub(super) fn repair(
    session: &mut CommandSession<'_, '_>,
    inventory: Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult {
    let lv = find_lv(group, name)?;
    let path = format!("{}/{name}", group.name);
    let parts =
        MirrorParts::of(group, lv).ok_or_else(|| CommandError::failed(format!("{path} is not a mirror.")))?;
    let lost = parts.lost(group);
    if lost.is_empty() {
        if let Some(problem) = inventory.states.active(lv).and_then(|active| active.problem.as_ref()) {
            return Err(CommandError::failed(format!(
                "Cannot repair {path}: {problem}, but no PV is missing. Use `{}`, or `{}`.",
                shell_command!("lvconvert -m-1 {} PV", path),
                shell_command!("lvconvert --corelog {}", path)
            )));
        }

        session.print_message(&format!("Volume {path} is consistent. Nothing to repair."));
        return Ok(());
    }

    let images = parts.images.len();
    let has_lost_log = parts.log.is_some_and(|log| lost.contains(&log.name));
    let remaining = images + usize::from(has_lost_log) - lost.len();
    let mut reduced =
        remove_parts(&mark_rebuilt(group, &current_images(&inventory, lv, &parts))?, name, &lost)?;

    surviving_images::check(session, &inventory, group, lv)?;
    if remaining < images {
        session.print_message(&format!("Mirror status: {} of {images} images failed.", images - remaining));
        // New images need a full resync, which this flag would prevent.
        if let Some(lv) = reduced.lv_mut(name) {
            lv.flags.set(&Flags::NOTSYNCED, false);
        }
    }

    if has_lost_log {
        session.print_message("Mirror log status: 1 of 1 images failed.");
    }

    session.commit(&inventory, Some(group), Some(&reduced))?;
    let (replaces_images, replaces_log) = should_replace(session, remaining < images, has_lost_log);
    let images = if replaces_images { images } else { remaining };
    let has_log = parts.log.is_some() && (replaces_log || !has_lost_log);
    if images == 1 || images == remaining && !(has_log && has_lost_log) || session.is_test() {
        return Ok(());
    }

    let inventory = session.rescan(inventory);
    let reduced = session.find_vg(&inventory, &group.name)?;
    let layout =
        MirrorLayout { images, region_size: Some(parts.region_size), log: log_placement(session, has_log) };

    replace_parts(session, &inventory, (reduced, name), layout, remaining)
}

/// Gives a repaired LV with `remaining` images this layout. If space is short, it uses fewer images, and then a core log.
fn replace_parts(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, name): (&VolumeGroup, &str),
    wanted: MirrorLayout,
    remaining: usize,
) -> CommandResult {
    let pvs = session.args.operands[1..].to_vec();
    let choice = session.pv_selection(group, &pvs.iter().map(String::as_str).collect::<Vec<_>>())?;
    let fewer_images =
        (remaining.max(2)..=wanted.images).rev().map(|images| MirrorLayout { images, ..wanted });
    let without_log =
        (remaining == 1).then_some(MirrorLayout { images: 2, log: LogPlacement::Core, ..wanted });
    let planned = fewer_images.chain(without_log).find_map(|layout| {
        let next = with_policy(session, group, |group, context| grow(group, name, layout, &choice, context));
        Some((layout, next.ok()?))
    });

    if planned.as_ref().is_none_or(|(layout, _)| *layout != wanted) {
        session.warn(&format!(
            "WARNING: Failed to replace all failed parts of {}/{name}: the other PVs have too little free space.",
            group.name
        ));
    }

    planned.map_or(Ok(()), |(_, next)| commit_layout(session, inventory, (group, &next), name))
}

/// `lvconvert --splitmirrors 1`
pub(super) fn split(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, parts): (&VolumeGroup, &MirrorParts<'_>),
    (name, new): (&str, String),
) -> CommandResult {
    let lv = find_lv(group, name)?;
    if !is_in_sync(inventory.states.active(lv)) {
        return Err(not_in_sync(group, name, "split"));
    }

    let candidates = removal_candidates(group, parts, &session.args.operands[1..]);
    let image = candidates.first().ok_or_else(|| VgChangeError::NoImageOnPvs(name.to_owned()))?;
    let live = mark_rebuilt(group, &current_images(inventory, lv, parts))?;
    let next = session.plan(|context| split_image(&live, (name, image), &new, context))?;

    session.commit(inventory, Some(group), Some(&next))?;
    session.print_message(&format!("Logical volume {}/{name} converted.", group.name));
    activate(session, inventory, &next, &[new])
}

/// `lvchange --resync`: copies the first image over the others, now or at the next activation.
pub(super) fn resync(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, parts): (&VolumeGroup, &MirrorParts<'_>),
    name: &str,
) -> CommandResult {
    let path = format!("{}/{name}", group.name);
    clvm_formats::volume::group::check_no_missing_pvs(group)?;

    let active = inventory.states.active(find_lv(group, name)?);
    let refusal = match active {
        Some(ActiveVolume { problem: Some(problem), .. }) => Some(problem.as_str()),
        Some(_) if clvm_formats::volume::snapshot::has_snapshots(group, name) => {
            Some("it has active snapshots; deactivate it first")
        }
        None if group.is_shared() => Some("it may be active on another node; activate it here first"),
        _ => None,
    };

    if let Some(reason) = refusal {
        return Err(CommandError::failed(format!("Cannot resync {path}: {reason}.")));
    }

    crate::vg_commit::check_not_active_in_dm(inventory, group, find_lv(group, name)?)?;
    let prompt = format!("Do you really want to deactivate logical volume {path} to resync it? [y/n]: ");
    if active.is_some() && !session.confirm(&prompt) {
        return Err(CommandError::failed(format!("Logical volume {path} not resynced.")));
    }

    let mut next = clvm_formats::volume::group::tag_lv(group, name, &[], &[])?;
    if let Some(lv) = next.lv_mut(name) {
        lv.flags.set(&Flags::NOTSYNCED, false);
    }

    let names: Vec<String> = active.map(|_| name.to_owned()).into_iter().collect();
    deactivate(session, inventory, group, &names)?;

    // Clear the flag first, because with it a zeroed log counts as clean.
    let log: Vec<String> =
        parts.log.filter(|_| !session.is_test()).map(|log| log.name.clone()).into_iter().collect();
    let result = session.commit(inventory, Some(group), Some(&next)).and_then(|()| {
        zero_stripe_starts(&inventory.scan, group, &log).map_err(|e| CommandError::failed(e.to_string()))
    });

    result.and(activate_as(session, inventory, group, &names, ClusterActivation::Exclusive))
}
