//! Keeps a thin pool and the VG metadata in step when a command adds a volume to the pool. The two can differ after `vgcfgrestore`.

use clvm_api::store::volume_lists::{VOLUME_LIST, VolumeList};
use clvm_engine::api::{ActivePoolStatus, ClusterActivation};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::volume::pool_convert::thin_pool;
use clvm_formats::volume::thin::clear_pool_messages;

use crate::activate;
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

fn status<'i>(inventory: &'i Inventory, group: &VolumeGroup, pool: &str) -> Option<&'i ActivePoolStatus> {
    inventory.states.active(group.lv(pool)?)?.pool.as_ref()
}

/// Returns the VG without the messages that the pool has processed, so that the next message starts a new transaction.
///
/// # Errors
/// The pool's transaction ID does not match the VG metadata.
pub fn without_processed_messages(
    inventory: &Inventory,
    group: &VolumeGroup,
    pool: Option<&str>,
) -> CommandResult<VolumeGroup> {
    let found = pool.and_then(|name| Some((name, thin_pool(group, name)?, status(inventory, group, name)?)));
    let Some((name, pool, status)) = found else { return Ok(group.clone()) };
    if status.transaction_id == pool.transaction_id {
        return Ok(clear_pool_messages(group, name)?);
    }
    if !pool.messages.is_empty() && status.transaction_id.checked_add(1) == Some(pool.transaction_id) {
        return Ok(group.clone());
    }

    Err(CommandError::failed(format!(
        "Thin pool {}/{name} transaction_id is {}, while expected {}. Restore the VG metadata that matches the pool.",
        group.name, status.transaction_id, pool.transaction_id
    )))
}

/// Checks that a new thin volume does not get the ID of an existing device, because it would show that device's data.
///
/// # Errors
/// The pool already has a device with this ID.
pub fn check_device_id_unused(inventory: &Inventory, next: &VolumeGroup, name: &str) -> CommandResult {
    let Some(thin) = next.lv(name).and_then(|lv| lv.thin()) else { return Ok(()) };
    if status(inventory, next, &thin.pool).is_some_and(|status| status.device_ids.contains(&thin.device_id)) {
        return Err(CommandError::failed(format!(
            "Thin pool {}/{} already has a device with ID {}, which the VG metadata does not list. Restore the VG metadata that \
             matches the pool.",
            next.name, thin.pool, thin.device_id
        )));
    }

    Ok(())
}

/// If `name` is a new thin snapshot in an inactive pool, makes the pool take it. The caller has committed `next`, and holds the VG's lock.
///
/// Plinth would also process the pool's message at the next activation, but lvm2 would not, so the snapshot would include later writes.
pub fn snapshot_in_inactive_pool(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    next: &VolumeGroup,
    name: &str,
) {
    let Some(thin) = next.lv(name).and_then(|lv| lv.thin()) else { return };
    let Some(pool) = next.lv(&thin.pool).filter(|pool| inventory.states.active(pool).is_none()) else {
        return;
    };

    if thin.origin.is_none()
        || session.is_test()
        || matches!(inventory.states.daemon, DaemonState::NotQueried)
    {
        return;
    }

    let result = if !inventory.states.daemon.is_running() {
        Err(CommandError::failed("plinthd is not running."))
    } else if !VolumeList::of(&session.conf, VOLUME_LIST).admits(next, pool) {
        Err(CommandError::failed(format!("The pool is excluded by {VOLUME_LIST}.")))
    } else {
        process_messages(session, &next.name, &pool.name)
    };

    if let Err(error) = result {
        session.warn(&format!(
            "WARNING: Snapshot {0}/{name} is taken when Plinth next activates {0}/{1}, unless that pool is active on another node. Do not \
             activate the pool with lvm2 before then. {2}",
            next.name,
            pool.name,
            error.lines.join(" ")
        ));
    }
}

/// Activates a pool so that it processes its messages, deactivates it again, and removes the messages from the VG.
fn process_messages(session: &mut CommandSession<'_, '_>, vg: &str, pool: &str) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let names = [pool.to_owned()];
    let group = session.find_vg(&inventory, vg)?;
    activate::activate_as(session, &inventory, group, &names, ClusterActivation::Exclusive)?;

    let processed =
        session.scan_inventory().and_then(|active| without_processed_messages(&active, group, Some(pool)));
    activate::deactivate(session, &inventory, group, &names)?;

    match processed? {
        next if next == *group => Err(CommandError::failed("The pool has not processed its messages.")),
        next => session.commit(&inventory, Some(group), Some(&next)),
    }
}
