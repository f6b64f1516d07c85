//! `pvmove`

use std::ops::Range;

use clvm_engine::api::ClusterActivation;
use clvm_formats::metadata::vg::{Flags, Segment, SegmentArea};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::extent_map::ExtentMap;
use clvm_formats::volume::pv_selection::parse_range;
use clvm_formats::volume::pvmove::{
    ATOMIC_TAG, PvMoveRequest, abort, active_moves, finish, is_atomic, leftover_pvmove_lv,
    remove_leftover_lv, start_move,
};

use crate::activate::{activate_as, deactivate};
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// `pvmove`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.args.operands.clone();
    if session.args.has("abort") || operands.is_empty() {
        return resume_or_abort(session, &operands);
    }

    let inventory = session.scan_inventory()?;
    let (device, _) = split_source(&operands[0], |name| inventory.scan.device(name).is_some());
    let at = inventory.scan.device(device);
    let at = at.ok_or_else(|| session.usage_error(format!("Cannot use {device}: device not found")))?;
    let owner = inventory.scan.pvs[at].as_ref().and_then(|found| inventory.scan.owner(found.label.uuid));
    let owner = owner
        .map(|group| group.name.clone())
        .ok_or_else(|| CommandError::failed("No extents available for allocation."))?;

    drop(inventory);
    let (_locks, inventory) = session.lock_and_scan(&[&owner])?;
    let group = session.find_vg(&inventory, &owner)?;

    if matches!(inventory.states.daemon, DaemonState::NotQueried) {
        return Err(CommandError::failed(
            "Cannot move extents without knowing which volumes are active. Omit --driverloaded n.",
        ));
    }

    if matches!(inventory.states.daemon, DaemonState::Absent) {
        // Without a daemon, no volume is being written, so the command can copy the extents itself.
        return move_offline(session, &inventory, group, &operands);
    }

    let next = plan_move(session, group, &operands)?;
    let name = next
        .lvs
        .iter()
        .rfind(|lv| group.lv(&lv.name).is_none())
        .map(|lv| lv.name.clone())
        .unwrap_or_default();

    for lv in next.lvs.iter().filter(|lv| is_newly_locked(group, lv)) {
        clvm_formats::volume::unsupported::check(group, &lv.name, "move")?;
    }

    let users = visible_lvs_above(&next, &name);
    if users.is_empty() {
        // The move affects only hidden volumes that no visible volume uses, such as the pool metadata spare. The daemon would never
        // start such a move.
        return move_offline(session, &inventory, group, &operands);
    }

    // The daemon moves only active volumes, so activate the others temporarily.
    let inactive: Vec<String> = users
        .into_iter()
        .filter(|lv| group.lv(lv).is_some_and(|lv| inventory.states.active(lv).is_none()))
        .collect();

    activate_as(session, &inventory, group, &inactive, ClusterActivation::Exclusive)?;
    let committed = session.commit(&inventory, Some(group), Some(&next));
    if committed.is_err() {
        deactivate(session, &inventory, group, &inactive)?;
    }

    committed?;
    drop(_locks);

    if session.args.has("background") {
        return Ok(());
    }

    wait_for_move(session, &next, &name, device)?;
    let inventory = session.scan_inventory()?;
    let group = session.find_vg(&inventory, &owner)?;
    deactivate(session, &inventory, group, &inactive)
}

/// Whether the planned move locks `lv`. A move locks every volume whose extents it moves.
fn is_newly_locked(before: &VolumeGroup, lv: &LogicalVolume) -> bool {
    lv.flags.has(&Flags::LOCKED) && before.lv(&lv.name).is_some_and(|old| !old.flags.has(&Flags::LOCKED))
}

/// Returns the visible volumes that are stacked on an LV.
fn visible_lvs_above(group: &VolumeGroup, name: &str) -> Vec<String> {
    let stack = group.with_lvs_above(vec![name]);
    let visible = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
    visible.map(|(lv, _)| lv.name.clone()).filter(|lv| stack.contains(&lv.as_str())).collect()
}

/// Splits `PV[:RANGE]...` into the PV and its ranges. The names of remote disks and of target paths contain colons too.
fn split_source(operand: &str, is_known: impl Fn(&str) -> bool) -> (&str, &str) {
    let splits = operand.match_indices(':').map(|(at, _)| (&operand[..at], &operand[at + 1..]));
    let splits: Vec<(&str, &str)> = splits.chain([(operand, "")]).collect();
    splits.iter().rfind(|(name, _)| is_known(name)).copied().unwrap_or(splits[0])
}

/// Plans the move: which extents are moved, and where they may be allocated.
fn plan_move(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    operands: &[String],
) -> CommandResult<VolumeGroup> {
    let (device, ranges) = split_source(&operands[0], |name| group.pvs.iter().any(|pv| pv.device == name));
    let from = group.pvs.iter().position(|pv| pv.device == device);
    let from =
        from.ok_or_else(|| CommandError::failed(format!("Failed to find physical volume \"{device}\".")))?;
    let count = group.pvs[from].pe_count;

    let ranges: Vec<Range<u32>> = if ranges.is_empty() {
        std::iter::once(0..count).collect()
    } else {
        ranges.split(':').map(|range| parse_range(range, count)).collect::<Result<_, _>>()?
    };

    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let lv = match session.args.value("name").map(crate::operands::split).transpose()? {
        Some((other, Some(_))) if other != group.name => {
            return Err(session.usage_error("Named LV and old PV must be in the same VG"));
        }
        name => name.map(|(first, second)| second.unwrap_or(first)),
    };
    if let Some(lv) = lv.as_ref().filter(|lv| group.lv(lv).is_none()) {
        return Err(CommandError::failed(format!("Logical volume {lv} not found.")));
    }

    let request = PvMoveRequest {
        from: (from, ranges),
        lv: lv.as_deref(),
        choice: session.pv_selection(group, &pvs)?,
        allocation: session.allocation_policy(),
    };

    let mut next = session.plan(|context| start_move(group, &request, context))?;
    if session.args.has("atomic") {
        let new_lvs = next.lvs.iter_mut().filter(|lv| group.lv(&lv.name).is_none());
        for lv in new_lvs {
            lv.tags.push(ATOMIC_TAG.to_owned());
        }
    }

    Ok(next)
}

/// Moves the extents without the daemon. The moved extents must not be in use.
fn move_offline(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    operands: &[String],
) -> CommandResult {
    group.lvs.iter().try_for_each(|lv| crate::vg_commit::check_not_active_in_dm(inventory, group, lv))?;
    let next = plan_move(session, group, operands)?;
    let (device, _) = split_source(&operands[0], |name| group.pvs.iter().any(|pv| pv.device == name));

    if session.is_test() {
        return Ok(());
    }

    // Commit the move first, so that the destination extents stay reserved during the copy.
    session.commit(inventory, Some(group), Some(&next))?;
    let fresh = session.scan_devices(inventory.scan.devices.clone());
    let inventory = Inventory {
        scan: fresh,
        skipped: Vec::new(),
        states: crate::inventory::ActivationStates::of(
            inventory.states.daemon.clone(),
            Vec::new(),
            Vec::new(),
        ),
    };

    let moving = session.find_vg(&inventory, &group.name)?;
    let name = active_moves(moving).pop().map(|found| found.name).unwrap_or_default();
    let copied = copy_extents(session, &inventory, moving, &name, device);
    let end = if copied.is_ok() { finish(moving, &name)? } else { abort(moving, &name)? };

    session.commit(&inventory, Some(moving), Some(&end))?;
    copied
}

/// The number of bytes copied at a time.
const COPY_CHUNK_BYTES: u64 = 1 << 20;

fn copy_extents(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
    device: &str,
) -> CommandResult {
    let extent_bytes = u64::from(group.extent_size) * 512;
    let lv = crate::operands::find_lv(group, name)?;
    let total_extents = u64::from(lv.extents());

    let locate = |area: &SegmentArea| match area {
        SegmentArea::Pv { pv, extent } => {
            let pv = group.pvs.get(*pv)?;
            let at = inventory.scan.device_index(pv.uuid)?;
            Some((at, pv.pe_start * 512 + u64::from(*extent) * extent_bytes))
        }
        SegmentArea::Lv { .. } => None,
    };

    let mut copied_extents = 0;
    for segment in &lv.segments {
        let locations: Vec<Option<(usize, u64)>> = segment.areas().iter().map(locate).collect();
        let [Some((from, read_at)), Some((to, write_at))] = locations[..] else {
            return Err(CommandError::failed(format!(
                "Cannot move {name}: a PV that holds its extents is missing."
            )));
        };

        let from = &inventory.scan.devices[from];
        let to = &inventory.scan.devices[to];
        let bytes = u64::from(segment.extent_count) * extent_bytes;
        let mut buffer = vec![0; COPY_CHUNK_BYTES as usize];
        let mut at = 0;

        while at < bytes {
            let piece = &mut buffer[..COPY_CHUNK_BYTES.min(bytes - at) as usize];
            let moved = from.read(read_at + at, piece).and_then(|()| to.write(write_at + at, piece));
            moved.map_err(|e| {
                CommandError::failed(format!("{device}: the extents could not be copied: {e}"))
            })?;
            at += piece.len() as u64;
        }

        to.flush().map_err(|e| CommandError::failed(format!("{}: {e}", to.name())))?;
        copied_extents += u64::from(segment.extent_count);
        session.print_message(&format_progress(device, base::basis_points(copied_extents, total_extents)));
    }

    Ok(())
}

/// Formats the progress of a move, which is given in hundredths of a percent.
fn format_progress(device: &str, hundredths: u32) -> String {
    format!("{device}: Moved: {}.{:02}%", hundredths / 100, hundredths % 100)
}

/// Whether all source extents of the move `name` are free in the VG `current`. `moving` is a version of the VG that contains the move.
/// An aborted move leaves some source extents allocated.
fn is_source_free(moving: &VolumeGroup, name: &str, current: &VolumeGroup) -> bool {
    let map = ExtentMap::of(current);
    let is_allocated = |segment: &Segment| {
        let Some(SegmentArea::Pv { pv, extent }) = segment.areas().first() else { return false };
        let source = current.pvs.iter().position(|other| other.uuid == moving.pvs[*pv].uuid);
        let end = *extent + segment.extent_count;
        source.is_some_and(|source| {
            map.used(source).iter().any(|used| used.start < end && *extent < used.start + used.count)
        })
    };

    moving.lv(name).is_some_and(|lv| !lv.segments.iter().any(is_allocated))
}

/// How long a waiting command tolerates the daemon's absence. The time is long enough for a daemon restart.
const DAEMON_RESTART_SECONDS: u32 = 10;

/// Reports the daemon's progress until the move has ended. `moving` is the VG at a time when it contained the move.
fn wait_for_move(
    session: &mut CommandSession<'_, '_>,
    moving: &VolumeGroup,
    name: &str,
    device: &str,
) -> CommandResult {
    let seconds = session.args.number("interval").unwrap_or(15).max(1);
    let mut last_percent = None;
    let mut waited_seconds = u64::MAX;
    let mut absent_seconds = 0;

    loop {
        let inventory = session.scan_inventory()?;
        let group = session.find_vg(&inventory, &moving.name)?;
        let Some(found) = active_moves(group).into_iter().find(|found| found.name == name) else {
            let message = if is_source_free(moving, name, group) {
                format_progress(device, base::percent::HUNDRED_PERCENT)
            } else {
                // lvm2 prints this text, and also succeeds.
                format!("{device}: No pvmove in progress - already finished or aborted.")
            };

            session.print_message(&message);
            return Ok(());
        };

        let is_daemon_absent = matches!(inventory.states.daemon, DaemonState::Absent);
        absent_seconds = if is_daemon_absent { absent_seconds + 1 } else { 0 };

        if absent_seconds > DAEMON_RESTART_SECONDS {
            return Err(CommandError::failed(format!(
                "{device}: The move is unfinished because the node daemon has stopped. Start plinthd to resume it, or run pvmove --abort."
            )));
        }

        let daemon_progress =
            group.lv(name).and_then(|lv| inventory.states.active(lv)).and_then(|active| active.sync);
        let percent =
            daemon_progress.unwrap_or(base::basis_points(found.moved_extents.into(), found.extents.into()));
        if waited_seconds >= u64::from(seconds) && last_percent != Some(percent) {
            session.print_message(&format_progress(device, percent));
            last_percent = Some(percent);
            waited_seconds = 0;
        }

        drop(inventory);
        std::thread::sleep(std::time::Duration::from_secs(1));
        waited_seconds = waited_seconds.saturating_add(1);
    }
}

/// Handles `pvmove` without a PV, or with `--abort`: watches existing moves until they finish, or aborts them.
fn resume_or_abort(session: &mut CommandSession<'_, '_>, operands: &[String]) -> CommandResult {
    let inventory = session.scan_inventory()?;
    if let Some(unknown) = operands.iter().find(|name| inventory.scan.device(name).is_none()) {
        return Err(CommandError::failed(format!("Cannot use {unknown}: device not found")));
    }

    let moves = inventory.scan.assembled.groups.iter().flat_map(|found| {
        active_moves(&found.group).into_iter().map(|active_move| (found.group.clone(), active_move))
    });

    let device = |uuid| {
        inventory
            .scan
            .device_index(uuid)
            .map(|at| inventory.scan.devices[at].name().to_owned())
            .unwrap_or_default()
    };

    let moves: Vec<(VolumeGroup, String, String)> =
        moves.map(|(group, active_move)| (group, active_move.name, device(active_move.from))).collect();
    let is_daemon_running = inventory.states.daemon.is_running();
    let groups = inventory.scan.assembled.groups.iter().map(|found| &found.group);
    let with_leftovers = groups.filter(|group| operands.is_empty() && leftover_pvmove_lv(group).is_some());
    let with_leftovers: Vec<String> = with_leftovers.map(|group| group.name.clone()).collect();

    drop(inventory);
    for name in with_leftovers {
        let (_locks, inventory) = session.lock_and_scan(&[&name])?;
        let group = session.find_vg(&inventory, &name)?;
        if leftover_pvmove_lv(group).is_some() {
            session.commit(&inventory, Some(group), Some(&remove_leftover_lv(group)?))?;
        }
    }

    for (group, name, device) in
        moves.into_iter().filter(|(_, _, device)| operands.is_empty() || operands.contains(device))
    {
        if session.args.has("abort") || !is_daemon_running {
            // Without a daemon the move makes no progress. The next daemon restarts the copy.
            if session.args.has("abort") {
                let (_locks, inventory) = session.lock_and_scan(&[&group.name])?;
                let group = session.find_vg(&inventory, &group.name)?;
                let next = abort(group, &name)?;
                session.commit(&inventory, Some(group), Some(&next))?;

                let is_partly_moved =
                    active_moves(group).iter().any(|found| found.name == name && found.moved_extents > 0);
                if is_partly_moved && is_atomic(group, &name) {
                    session.warn("WARNING: The move was not atomic, because lvm2 or an older node daemon worked on it.");
                }

                session.print_message(&format!(
                    "{device}: Move aborted. Extents that were not moved remain on this PV."
                ));
            } else {
                session.warn(&format!(
                    "{device}: The move is waiting for the node daemon. Use --abort to cancel it."
                ));
            }
            continue;
        }
        wait_for_move(session, &group, &name, &device)?;
    }

    Ok(())
}
