//! `lvremove`

use clvm_formats::metadata::VolumeGroup;
use clvm_formats::volume::convert::snapshot_merged;
use clvm_formats::volume::remove::{dependents, remove};

use crate::activate::deactivate;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;
use crate::vg_commit::check_not_active_in_dm;

/// A planned removal of LVs.
pub struct RemovalPlan {
    /// The VG without the removed LVs.
    pub next: VolumeGroup,
    /// The LVs to remove, in order of removal.
    pub lvs_to_remove: Vec<String>,
    /// The LVs to remove that are active.
    pub active: Vec<String>,
}

/// `lvremove`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    super::for_each_vg(session, false, |session, name, lvs| {
        let (_locks, inventory) = session.lock_and_scan(&[name])?;
        let group = session.find_vg(&inventory, name)?;
        let mut result = Ok(());
        let mut confirmed = Vec::new();

        for lv in lvs {
            match confirm(session, &inventory, group, lv) {
                Ok(()) => confirmed.push(lv.clone()),
                Err(error) => result = Err(session.print_failure(error)),
            }
        }

        if confirmed.is_empty() {
            return result;
        }

        let plan = plan_lv_removals(session, &inventory, group, &confirmed)?;

        // The plan has already reported each volume that cannot be removed, but the command must still exit with an error.
        if !confirmed.iter().all(|lv| plan.lvs_to_remove.contains(lv)) {
            result = Err(CommandError::already_reported(5));
        }

        session.check_change(&inventory, Some(group), Some(&plan.next))?;
        deactivate(session, &inventory, group, &plan.active)?;
        session.commit(&inventory, Some(group), Some(&plan.next))?;

        for lv in plan.lvs_to_remove.iter() {
            session.print_message(&format!("Logical volume \"{lv}\" successfully removed."));
        }
        result
    })
}

/// Refuses an LV that is in use. Asks for confirmation if the LV is active or has dependent volumes.
fn confirm(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult {
    let lv = crate::operands::find_lv(group, name)?;
    let is_forced = session.args.has("force");
    let path = format!("{}/{name}", group.name);
    let dependents = dependents(group, name);
    let is_pool = lv.thin_pool().is_some();

    // A pool's volumes are removed with it, so check their users instead of the pool's.
    let to_check = dependents.iter().filter_map(|name| group.lv(name)).chain((!is_pool).then_some(lv));
    if let Some(active) =
        to_check.filter_map(|lv| inventory.states.active(lv)).find(|active| !active.users.is_empty())
    {
        return Err(CommandError::failed(format!(
            "Logical volume {}/{} in use: {}.",
            group.name,
            active.name,
            active.users.join(", ")
        )));
    }

    let is_snapshot = |other: &&String| {
        *other != name && clvm_formats::volume::snapshot::snapshot_of_cow_store(group, other).is_some()
    };
    let snapshots = dependents.iter().filter(is_snapshot).count();
    if !is_pool && snapshots > 0 && inventory.states.active(lv).is_none() && !is_forced {
        let prompt = format!(
            "Do you really want to remove logical volume origin {path} with {snapshots} snapshot(s)? [y/n]: "
        );
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Logical volume {path} not removed.")));
        }
    }

    let dependents = dependents.len();
    if (is_pool || clvm_formats::volume::external_origin::is_origin(group, name))
        && dependents > 0
        && !is_forced
    {
        let kind = if is_pool { "pool" } else { "external origin" };
        let prompt =
            format!("Removing {kind} {path} will remove {dependents} dependent volume(s). Proceed? [y/n]: ");
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Logical volume {path} not removed.")));
        }
    }

    if inventory.states.active(lv).is_some() && !is_forced {
        let prompt = format!("Do you really want to remove active logical volume {path}? [y/n]: ");
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Logical volume {path} not removed.")));
        }
    }
    Ok(())
}

/// Plans the removal of LVs and all their dependents. An LV that cannot be removed is reported and skipped.
///
/// # Errors
/// Another program has activated one of the LVs.
pub fn plan_lv_removals(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult<RemovalPlan> {
    let mut plan = RemovalPlan { next: group.clone(), lvs_to_remove: Vec::new(), active: Vec::new() };
    for name in lvs.iter().filter(|name| group.lv(name).is_some()) {
        if plan.lvs_to_remove.contains(name) {
            continue;
        }

        let all: Vec<String> = dependents(&plan.next, name).into_iter().chain([name.clone()]).collect();
        let existing = all.iter().filter_map(|name| group.lv(name));
        existing.clone().try_for_each(|lv| check_not_active_in_dm(inventory, group, lv))?;

        let has_failed_merge = super::merge::has_failed(inventory, &plan.next, name);
        match if has_failed_merge { snapshot_merged(&plan.next, name) } else { remove(&plan.next, name) } {
            Ok(next) => {
                plan.active.extend(
                    existing.filter(|lv| inventory.states.active(lv).is_some()).map(|lv| lv.name.clone()),
                );
                plan.next = next;
                plan.lvs_to_remove.extend(all);
            }
            Err(clvm_formats::volume::VgChangeError::Locked(action, name)) => {
                session.warn(&format!("Can't {action} locked logical volume {}/{name}.", group.name));
            }
            Err(refusal) => drop(session.print_failure(refusal.into())),
        }
    }

    if plan.lvs_to_remove.is_empty() && !lvs.is_empty() {
        Err(CommandError::already_reported(5))
    } else {
        Ok(plan)
    }
}
