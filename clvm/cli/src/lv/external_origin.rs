//! Thin volumes with an external origin: `lvcreate -s ORIGIN --thinpool POOL` and `lvconvert --thin`.

use base::shell_command;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::volume::external_origin::{self, name_of};
use clvm_formats::volume::pool_convert::thin_pool;

use super::pool_state::{check_device_id_unused, without_processed_messages};
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::find_lv;
use crate::session::CommandSession;
use crate::vg_commit::check_not_active_in_dm;

/// The options of `lvconvert --thin` that apply only if the pool does not exist yet.
const NEW_POOL_OPTIONS: [&str; 6] =
    ["chunksize", "discards", "poolmetadata", "poolmetadatasize", "poolmetadataspare", "zero"];

/// Whether a snapshot of `origin` in `pool` uses it as an external origin, because it is not a thin volume of that pool.
pub fn is_outside_pool(group: &VolumeGroup, origin: &str, pool: &str) -> bool {
    group.lv(origin).and_then(|lv| lv.thin()).is_none_or(|thin| thin.pool != pool)
}

/// Checks that `lvcreate` may use `origin` as an external origin.
///
/// # Errors
/// The volume is unsuitable, or may have unwritten data in a cache.
pub fn check_new_origin(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    origin: &str,
) -> CommandResult {
    if session.args.is_typed_any(&["zero", "wipesignatures"]) {
        return Err(
            session.usage_error("A snapshot starts with its origin's data, and cannot be zeroed or wiped.")
        );
    }

    let lv = external_origin::check(group, origin)?;
    if inventory.states.is_active(group, lv) && !external_origin::is_origin(group, origin) {
        return Err(CommandError::failed(format!(
            "Cannot use active LV {}/{origin} for the external origin. Run `{}` first.",
            group.name,
            shell_command!("lvchange -an {}/{}", group.name, origin)
        )));
    }

    Ok(())
}

/// `lvconvert --thin`. If `--thinpool` names a plain volume, that volume becomes a pool first.
pub fn convert(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let (Some(operand), Some(pool)) = (session.args.operands.first(), session.args.value("thinpool")) else {
        return Err(session.syntax_error());
    };

    let (vg, name) = super::parse_lv_operand(session, operand)?;
    let lv_option =
        |key: &str| session.args.value(key).map(|lv| super::lv_name_in(session, &vg, lv)).transpose();
    let origin = lv_option("originname")?;
    let metadata = lv_option("poolmetadata")?;
    let pool = super::lv_name_in(session, &vg, pool)?;

    let plan = |session: &mut CommandSession<'_, '_>, group: &VolumeGroup| {
        session.plan(|context| external_origin::convert(group, &name, (&pool, origin.as_deref()), context))
    };
    let (_locks, mut inventory) = session.lock_and_scan(&[&vg])?;
    let group = session.find_vg(&inventory, &vg)?;

    check_not_active_in_dm(&inventory, group, find_lv(group, &name)?)?;
    find_lv(group, &pool)?;

    if thin_pool(group, &pool).is_none() {
        let lvs = (pool.as_str(), metadata.as_deref());
        let choice = session.pv_selection(group, &[])?;
        let with_pool = super::pool::plan_pool(session, group, lvs, choice)?;

        // Check the whole conversion before the pool's volumes lose their contents.
        let converted = plan(session, &with_pool)?;
        session.check_change(&inventory, Some(group), Some(&converted))?;
        super::pool::commit_pool(session, &inventory, (group, &with_pool), lvs)?;

        if session.is_test() {
            return Ok(());
        }

        inventory = session.scan_inventory()?;
    } else if session.args.is_typed_any(&NEW_POOL_OPTIONS) {
        return Err(session.usage_error(format!(
            "Thin pool {vg}/{pool} already exists. Use lvchange to change its properties."
        )));
    }

    let group = session.find_vg(&inventory, &vg)?;
    let next = plan(session, &without_processed_messages(&inventory, group, Some(&pool))?)?;
    check_device_id_unused(&inventory, &next, &name)?;
    session.commit(&inventory, Some(group), Some(&next))?;
    super::thin_notices::warn_overprovisioned(session, &next, &name);

    let origin = next.lv(&name).and_then(name_of).unwrap_or_default();
    session
        .print_message(&format!("Converted {vg}/{name} to thin volume with external origin {vg}/{origin}."));
    Ok(())
}
