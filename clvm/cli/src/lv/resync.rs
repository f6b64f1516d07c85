//! `lvchange --resync`: copies the first image of a raid1 over the other images.

use clvm_api::store::zeroing::zero_stripe_starts;
use clvm_engine::api::ClusterActivation;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::mirror::MirrorParts;

use crate::activate::{activate_as, deactivate};
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// Resyncs one LV, which must not be in use.
///
/// # Errors
/// The LV is not a raid1, is in use, or its first image may be out of date.
pub fn run(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult {
    let path = format!("{}/{name}", group.name);
    let lv = crate::operands::find_lv(group, name)?;
    if let Some(parts) = MirrorParts::of(group, lv) {
        return super::mirror::resync(session, inventory, (group, &parts), name);
    }

    let Some(raid) = lv.raid().filter(|raid| raid.level == "raid1") else {
        return Err(CommandError::failed(format!(
            "Command not permitted on LV {path}: only raid1 volumes and mirrors can be resynced."
        )));
    };

    clvm_formats::volume::group::check_no_missing_pvs(group)?;
    if !inventory
        .states
        .active(lv)
        .is_some_and(|active| active.sync == Some(base::percent::HUNDRED_PERCENT) && active.problem.is_none())
    {
        let reason = "otherwise its first image may be out of date";
        return Err(CommandError::failed(format!(
            "{path} must be active and in sync before a resync: {reason}."
        )));
    }

    if !session
        .confirm(&format!("Do you really want to deactivate logical volume {path} to resync it? [y/n]: "))
    {
        return Err(CommandError::failed(format!("Logical volume {path} not resynced.")));
    }

    let mut next = clvm_formats::volume::group::tag_lv(group, name, &[], &[])?;
    if let Some(lv) = next.lv_mut(name) {
        lv.flags.set(&Flags::NOTSYNCED, false);
    }

    let names = [name.to_owned()];
    deactivate(session, inventory, group, &names)?;

    // Zero the logs of all images but the first. An image with a zeroed log counts as new, and is fully resynced.
    let logs: Vec<String> = raid.legs.iter().skip(1).filter_map(|leg| leg.metadata.clone()).collect();
    let logs = if session.is_test() { &[] } else { &logs[..] };
    let result = session.commit(inventory, Some(group), Some(&next)).and_then(|()| {
        zero_stripe_starts(&inventory.scan, group, logs).map_err(|e| CommandError::failed(e.to_string()))
    });
    let reactivated = activate_as(session, inventory, group, &names, ClusterActivation::Exclusive);

    result.and(reactivated)
}
