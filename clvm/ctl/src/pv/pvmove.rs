//! `pvmove`

use std::ops::Range;

use clvm_engine::api::ClusterActivation;
use clvm_metadata::vg::Flags;
use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_volume::pv_selection::parse_range;
use clvm_volume::pvmove::{PvMoveRequest, abort, begin, finish, leftover_pvmove_lv, moves, tidy};

use crate::activate::{activate_as, deactivate};
use crate::daemon::DaemonState;
use crate::inventory::Inventory;
use crate::session::{CommandError, CommandResult, CommandSession};

/// `pvmove`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let operands = session.given.operands.clone();
    if session.given.has("abort") || operands.is_empty() {
        return go_on(session, &operands);
    }
    let world = session.look()?;
    let (device, _) = source(&operands[0], |name| world.looked.device(name).is_some());
    let at = world.looked.device(device);
    let at = at.ok_or_else(|| session.usage(format!("Cannot use {device}: device not found")))?;
    let owner = world.looked.found[at].as_ref().and_then(|found| world.looked.owner(found.label.uuid));
    let owner = owner
        .map(|group| group.name.clone())
        .ok_or_else(|| CommandError::failed("No extents available for allocation."))?;
    drop(world);
    let (_locks, world) = session.begin(&[&owner])?;
    let group = session.group(&world, &owner)?;
    if matches!(world.states.daemon, DaemonState::Unasked) {
        return Err(CommandError::failed(
            "Extents are not moved without a look at what is active: leave out --driverloaded n.",
        ));
    }
    if matches!(world.states.daemon, DaemonState::Absent) {
        // Without a daemon, no volume is being written, so the command can copy the extents itself.
        return alone(session, &world, group, &operands);
    }
    let next = planned(session, group, &operands)?;
    let name = next
        .lvs
        .iter()
        .rfind(|lv| group.lv(&lv.name).is_none())
        .map(|lv| lv.name.clone())
        .unwrap_or_default();
    for lv in next.lvs.iter().filter(|lv| is_newly_locked(group, lv)) {
        clvm_volume::unsupported::check(group, &lv.name, "move")?;
    }
    let users = above(&next, &name);
    if users.is_empty() {
        // Only hidden volumes without users, such as the pool metadata spare. The daemon would never start this move.
        return alone(session, &world, group, &operands);
    }
    // The daemon moves only active volumes, so activate the others temporarily.
    let idle: Vec<String> = users
        .into_iter()
        .filter(|lv| group.lv(lv).is_some_and(|lv| world.states.active(lv).is_none()))
        .collect();
    activate_as(session, &world, group, &idle, ClusterActivation::Exclusive)?;
    let committed = session.commit(&world, Some(group), Some(&next));
    if committed.is_err() {
        deactivate(session, &world, group, &idle)?;
    }
    committed?;
    drop(_locks);
    if session.given.has("background") {
        return Ok(());
    }
    watch(session, &owner, &name, device)?;
    let world = session.look()?;
    let group = session.group(&world, &owner)?;
    deactivate(session, &world, group, &idle)
}

/// Whether the planned move locks `lv`, which it does with every volume whose extents it moves.
fn is_newly_locked(before: &VolumeGroup, lv: &LogicalVolume) -> bool {
    lv.flags.has(&Flags::LOCKED) && before.lv(&lv.name).is_some_and(|old| !old.flags.has(&Flags::LOCKED))
}

/// Returns the visible volumes that are stacked on an LV.
fn above(group: &VolumeGroup, name: &str) -> Vec<String> {
    let mut all = vec![name];
    let mut seen = 0;
    while let Some(&below) = all.get(seen) {
        seen += 1;
        for lv in &group.lvs {
            let mut is_on = false;
            lv.segments
                .iter()
                .for_each(|segment| segment.for_each_underlying_lv(|part| is_on |= part == below));
            if is_on && !all.contains(&lv.name.as_str()) {
                all.push(&lv.name);
            }
        }
    }
    let visible = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
    visible.map(|(lv, _)| lv.name.clone()).filter(|lv| all.contains(&lv.as_str())).collect()
}

/// Splits `PV[:RANGE]...` into the PV and its ranges. The names of remote disks and of target paths contain colons too.
fn source(operand: &str, is_known: impl Fn(&str) -> bool) -> (&str, &str) {
    let splits = operand.match_indices(':').map(|(at, _)| (&operand[..at], &operand[at + 1..]));
    let splits: Vec<(&str, &str)> = splits.chain([(operand, "")]).collect();
    splits.iter().rfind(|(name, _)| is_known(name)).copied().unwrap_or(splits[0])
}

/// Plans the move: which extents are moved, and where they may be allocated.
fn planned(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    operands: &[String],
) -> CommandResult<VolumeGroup> {
    let (device, ranges) = source(&operands[0], |name| group.pvs.iter().any(|pv| pv.device == name));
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
    let lv = match session.given.value("name").map(crate::operands::split).transpose()? {
        Some((other, Some(_))) if other != group.name => {
            return Err(session.usage("Named LV and old PV must be in the same VG"));
        }
        name => name.map(|(first, second)| second.unwrap_or(first)),
    };
    let wish = PvMoveRequest {
        from: (from, ranges),
        lv: lv.as_deref(),
        choice: session.choice(group, &pvs)?,
        allocation: session.policy(),
    };
    session.plan(|occasion| begin(group, &wish, occasion))
}

/// Moves the extents without the daemon. The moved extents must not be in use.
fn alone(
    session: &mut CommandSession<'_, '_>,
    world: &Inventory,
    group: &VolumeGroup,
    operands: &[String],
) -> CommandResult {
    group.lvs.iter().try_for_each(|lv| crate::vg_commit::check_dm_extents_kept(world, group, lv))?;
    let next = planned(session, group, operands)?;
    let (device, _) = source(&operands[0], |name| group.pvs.iter().any(|pv| pv.device == name));
    if session.is_test() {
        return Ok(());
    }
    // Commit the move first, which reserves the destination extents until it ends.
    session.commit(world, Some(group), Some(&next))?;
    let fresh = session.read(world.looked.devices.clone());
    let world = Inventory {
        looked: fresh,
        passed_over: Vec::new(),
        states: crate::inventory::ActivationStates::of(world.states.daemon.clone(), Vec::new(), Vec::new()),
    };
    let moving = session.group(&world, &group.name)?;
    let name = moves(moving).pop().map(|found| found.name).unwrap_or_default();
    let copied = copy(session, &world, moving, &name, device);
    let end = if copied.is_ok() { finish(moving, &name)? } else { abort(moving, &name)? };
    session.commit(&world, Some(moving), Some(&end))?;
    copied
}

/// The number of bytes copied at a time.
const PIECE_BYTES: u64 = 1 << 20;

fn copy(
    session: &mut CommandSession<'_, '_>,
    world: &Inventory,
    group: &VolumeGroup,
    name: &str,
    device: &str,
) -> CommandResult {
    use clvm_metadata::vg::SegmentArea;
    let extent_bytes = u64::from(group.extent_size) * 512;
    let lv = crate::operands::lv(group, name)?;
    let all = u64::from(lv.extents());
    let place = |part: &SegmentArea| match part {
        SegmentArea::Pv { pv, extent } => {
            let pv = group.pvs.get(*pv)?;
            let at = world.looked.place(pv.uuid)?;
            Some((at, pv.pe_start * 512 + u64::from(*extent) * extent_bytes))
        }
        SegmentArea::Lv { .. } => None,
    };
    let mut done = 0;
    for segment in &lv.segments {
        let parts: Vec<Option<(usize, u64)>> = segment.parts().iter().map(place).collect();
        let [Some((from, read_at)), Some((to, write_at))] = parts[..] else {
            return Err(CommandError::failed(format!("A PV that extents of {name} lie on is missing.")));
        };
        let (from, to) = (&world.looked.devices[from], &world.looked.devices[to]);
        let bytes = u64::from(segment.extent_count) * extent_bytes;
        let mut buffer = vec![0; PIECE_BYTES as usize];
        let mut at = 0;
        while at < bytes {
            let piece = &mut buffer[..PIECE_BYTES.min(bytes - at) as usize];
            let moved = from.read(read_at + at, piece).and_then(|()| to.write(write_at + at, piece));
            moved.map_err(|e| {
                CommandError::failed(format!("{device}: the extents could not be copied: {e}"))
            })?;
            at += piece.len() as u64;
        }
        to.flush().map_err(|e| CommandError::failed(format!("{}: {e}", to.name())))?;
        done += u64::from(segment.extent_count);
        session.say(&moved(device, base::share(done, all)));
    }
    Ok(())
}

/// Formats the progress of a move. `share` is in hundredths of a percent.
fn moved(device: &str, share: u32) -> String {
    format!("{device}: Moved: {}.{:02}%", share / 100, share % 100)
}

/// Reports the daemon's progress until the move has finished.
fn watch(session: &mut CommandSession<'_, '_>, group: &str, name: &str, device: &str) -> CommandResult {
    let seconds = session.given.number("interval").unwrap_or(15).max(1);
    let (mut last, mut waited) = (None, u64::MAX);
    loop {
        let world = session.look()?;
        let group = session.group(&world, group)?;
        let Some(found) = moves(group).into_iter().find(|found| found.name == name) else {
            session.say(&moved(device, base::percent::HUNDRED_PERCENT));
            return Ok(());
        };
        let of_daemon = group.lv(name).and_then(|lv| world.states.active(lv)).and_then(|active| active.sync);
        let percent = of_daemon.unwrap_or(base::share(found.moved.into(), found.extents.into()));
        if waited >= u64::from(seconds) && last != Some(percent) {
            session.say(&moved(device, percent));
            (last, waited) = (Some(percent), 0);
        }
        drop(world);
        std::thread::sleep(std::time::Duration::from_secs(1));
        waited = waited.saturating_add(1);
    }
}

/// Handles `pvmove` without a PV, or with `--abort`: watches existing moves until they finish, or aborts them.
fn go_on(session: &mut CommandSession<'_, '_>, operands: &[String]) -> CommandResult {
    let world = session.look()?;
    if let Some(unknown) = operands.iter().find(|name| world.looked.device(name).is_none()) {
        return Err(CommandError::failed(format!("Cannot use {unknown}: device not found")));
    }
    let all = world
        .looked
        .survey
        .groups
        .iter()
        .flat_map(|found| moves(&found.group).into_iter().map(|one| (found.group.name.clone(), one)));
    let device = |uuid| {
        world.looked.place(uuid).map(|at| world.looked.devices[at].name().to_owned()).unwrap_or_default()
    };
    let all: Vec<(String, String, String)> =
        all.map(|(group, one)| (group, one.name, device(one.from))).collect();
    let runs = world.states.daemon.runs();
    let groups = world.looked.survey.groups.iter().map(|found| &found.group);
    let untidy = groups.filter(|group| operands.is_empty() && leftover_pvmove_lv(group).is_some());
    let untidy: Vec<String> = untidy.map(|group| group.name.clone()).collect();
    drop(world);
    for name in untidy {
        let (_locks, world) = session.begin(&[&name])?;
        let group = session.group(&world, &name)?;
        if leftover_pvmove_lv(group).is_some() {
            session.commit(&world, Some(group), Some(&tidy(group)?))?;
        }
    }
    for (group, name, device) in
        all.into_iter().filter(|(_, _, device)| operands.is_empty() || operands.contains(device))
    {
        if session.given.has("abort") || !runs {
            // Without a daemon the move makes no progress. The next daemon restarts the copy.
            if session.given.has("abort") {
                let (_locks, world) = session.begin(&[&group])?;
                let group = session.group(&world, &group)?;
                let next = abort(group, &name)?;
                session.commit(&world, Some(group), Some(&next))?;
                session.say(&format!("{device}: the move was given up; what was not moved stays."));
            } else {
                session.warn(&format!("{device}: a move waits for the node daemon; --abort ends it."));
            }
            continue;
        }
        watch(session, &group, &name, &device)?;
    }
    Ok(())
}
