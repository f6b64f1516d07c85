//! `lvconvert --merge`: rolls an origin back to its snapshot, now or at the origin's next activation.

use std::time::{Duration, Instant};

use base::shell_command;
use clvm_api::store::Device;
use clvm_api::store::inactive_lv::InactiveLv;
use clvm_engine::api::ProblemKind;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::volume::convert::merge_snapshot;
use clvm_formats::volume::snapshot::snapshot_of_cow_store;
use clvm_formats::volume::thin::{defer_merge, replace_origin};

use crate::activate;
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;
use crate::vg_commit::{CommitOptions, orphaned_attachment_error};

/// The interval at which a merge is polled.
const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The start of a COW store's header if the snapshot is invalid: the magic number, and a validity flag of 0.
const INVALID_STORE_HEADER: &[u8; 8] = b"SnAp\0\0\0\0";

/// Implements `--merge`.
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    super::for_each_vg(session, false, |session, name, lvs| {
        for lv in lvs {
            let (locks, inventory) = session.lock_and_scan(&[name])?;
            let group = session.find_vg(&inventory, name)?;
            let is_running = merge_one_snapshot(session, &inventory, group, lv)?;

            // The daemon needs the locks to complete the merge.
            drop(locks);
            let origin = snapshot_of_cow_store(group, lv).and_then(|snapshot| group.lv(&snapshot.origin));
            let should_wait = !session.args.has("background") && !session.is_test();
            if let Some(origin) = origin.filter(|_| should_wait && is_running) {
                wait_for_merge(session, name, lv, &origin.name)?;
            }
        }
        Ok(())
    })
}

/// Reports a merge's progress until it completes. The command waits because programs reuse the snapshot's name and extents
/// immediately afterwards.
fn wait_for_merge(
    session: &mut CommandSession<'_, '_>,
    group: &str,
    store: &str,
    origin: &str,
) -> CommandResult {
    let interval = Duration::from_secs(session.args.number("interval").unwrap_or(15).max(1).into());
    let path = format!("{group}/{origin}");
    let mut last_report: Option<Instant> = None;

    loop {
        let inventory = session.scan_inventory()?;
        let group = session.find_vg(&inventory, group)?;
        let Some(lv) = group
            .lv(store)
            .filter(|_| snapshot_of_cow_store(group, store).is_some_and(|snapshot| snapshot.is_merging))
        else {
            session.print_message(&format!("{path}: Merged: 100.00%"));
            return Ok(());
        };

        let Some(active) = inventory.states.active(lv) else {
            return Err(CommandError::failed(format!(
                "{path} is no longer active. The merge will continue when it is next activated."
            )));
        };

        if let Some(problem) = &active.problem {
            return Err(CommandError::failed(format!("Cannot complete the merge into {path}: {problem}.")));
        }

        if last_report.is_none_or(|last_report| last_report.elapsed() >= interval) {
            let hundredths = base::percent::HUNDRED_PERCENT.saturating_sub(active.data.unwrap_or(0));
            session.print_message(&format!("{path}: Merged: {}.{:02}%", hundredths / 100, hundredths % 100));
            last_report = Some(Instant::now());
        }

        drop(inventory);
        std::thread::sleep(MERGE_POLL_INTERVAL);
    }
}

/// Requests a merge. Returns whether data is now being copied.
fn merge_one_snapshot(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult<bool> {
    let lv = crate::operands::find_lv(group, name)?;
    if let Some(thin) = lv.thin() {
        return merge_thin_snapshot(
            session,
            inventory,
            group,
            name,
            thin.origin.as_deref().unwrap_or_default(),
        )
        .map(|()| false);
    }

    let next = merge_snapshot(group, name)?;
    if inventory
        .states
        .active(lv)
        .is_some_and(|active| active.health_problem_kind == Some(ProblemKind::InvalidSnapshot))
        || has_failed(inventory, &next, name)
    {
        return Err(CommandError::failed(format!(
            "Unable to merge invalidated snapshot LV {}/{name}.",
            group.name
        )));
    }

    let origin =
        snapshot_of_cow_store(group, name).map(|snapshot| snapshot.origin.clone()).unwrap_or_default();
    check_not_awaiting_daemon(session, inventory, group, [&origin, name])?;
    commit_merge(session, inventory, group, &next)?;

    let states = session.scan_inventory()?.states;
    let is_active =
        group.lv(&origin).and_then(|lv| states.active(lv)).is_some_and(|active| !active.is_merge_deferred);
    let path = format!("{}/{name}", group.name);

    session.print_message(&if is_active {
        format!("Merging of volume {path} started.")
    } else {
        format!("Merging of snapshot {path} will occur on next activation of {}/{origin}.", group.name)
    });

    Ok(is_active)
}

/// Refuses a merge if a stopped daemon left one of its volumes active, because initiators may be waiting for that volume.
fn check_not_awaiting_daemon(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    [origin, snapshot]: [&str; 2],
) -> CommandResult {
    let is_absent = match &inventory.states.daemon {
        DaemonState::NotQueried => {
            matches!(DaemonState::find(&session.t.root, session.status_timeout)?.0, DaemonState::Absent)
        }
        known => matches!(known, DaemonState::Absent),
    };
    if !is_absent {
        return Ok(());
    }

    let vg = &group.name;
    let active = clvm_engine::persisted_active_lvs(&session.t.root, group).map_err(|e| {
        CommandError::failed(format!(
            "Cannot determine whether {vg}/{origin} is active: {e}. Start plinthd first."
        ))
    })?;
    let Some(name) = [origin, snapshot].into_iter().find(|name| active.iter().any(|lv| lv == name)) else {
        return Ok(());
    };
    if let Some(attachment) = group.lv(name).and_then(|lv| inventory.states.orphaned_attachment(group, lv)) {
        return Err(orphaned_attachment_error(group, name, &attachment.path));
    }

    Err(CommandError::failed(format!(
        "Cannot merge {vg}/{snapshot}: {vg}/{name} was active when the node daemon stopped, and its users may be waiting for it. Start plinthd first, or run `{}` if it has no users.",
        shell_command!("lvchange -an {}/{}", vg, name)
    )))
}

/// Commits a change that requests a merge. If the origin is in use, the daemon defers the merge or refuses it.
fn commit_merge(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    next: &VolumeGroup,
) -> CommandResult {
    session.commit_with(
        inventory,
        (Some(group), Some(next)),
        CommitOptions { may_defer_merge: true, ..CommitOptions::default() },
    )
}

/// Merges a thin snapshot by replacing its origin with it. No data is copied, so the merge is immediate unless the origin is in use.
fn merge_thin_snapshot(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
    origin: &str,
) -> CommandResult {
    let next = replace_origin(group, name)?;
    session.check_change(inventory, Some(group), Some(&next))?;
    check_not_awaiting_daemon(session, inventory, group, [origin, name])?;

    let is_active = |name: &str| group.lv(name).is_some_and(|lv| inventory.states.active(lv).is_some());
    let active: Vec<String> =
        [origin, name].into_iter().filter(|name| is_active(name)).map(str::to_owned).collect();
    if !activate::deactivate_unless_busy(session, inventory, group, &active)? {
        // A merge is never deferred in a shared VG, because the origin's users could outlive a failover.
        if group.is_shared() {
            return Err(CommandError::failed(format!(
                "Cannot merge {0}/{name} while it or {0}/{origin} is in use, because {0} is shared. Close both volumes first.",
                group.name
            )));
        }

        commit_merge(session, inventory, group, &defer_merge(group, name)?)?;
        session.print_message(&format!(
            "Merging of thin snapshot {0}/{name} will occur on next activation of {0}/{origin}.",
            group.name
        ));

        return Ok(());
    }

    let committed = session.commit(inventory, Some(group), Some(&next));
    let current = if committed.is_ok() { &next } else { group };
    let to_reactivate: Vec<String> = active.into_iter().filter(|name| current.lv(name).is_some()).collect();
    let result = activate::activate(session, inventory, current, &to_reactivate);

    committed?;
    session.print_message(&format!("Volume {0}/{name} replaced origin {0}/{origin}.", group.name));
    result
}

/// Whether an LV is a snapshot whose merge can never finish, because the snapshot became invalid after the merge was requested.
pub fn has_failed(inventory: &Inventory, group: &VolumeGroup, name: &str) -> bool {
    let mut header = [0; 512];
    snapshot_of_cow_store(group, name).is_some_and(|snapshot| snapshot.is_merging)
        && InactiveLv::new(&inventory.scan, group, name).and_then(|store| store.read(0, &mut header)).is_ok()
        && header.starts_with(INVALID_STORE_HEADER)
}
