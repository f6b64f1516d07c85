//! `lvconvert --type snapshot`: turns an existing LV into a snapshot of another.

use clvm_formats::volume::snapshot::{CHUNK_SIZE, convert_to_snapshot};

use crate::activate;
use crate::error::{CommandError, CommandResult};
use crate::operands::find_lv;
use crate::session::CommandSession;
use crate::vg_commit::{CommitOptions, check_not_active_in_dm};

/// Implements `--snapshot`. The operands are the origin and the LV that becomes the store.
pub fn convert(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let [origin, store] = &session.args.operands.clone()[..] else { return Err(session.syntax_error()) };
    let (vg, origin) = super::parse_lv_operand(session, origin)?;
    let store = super::lv_name_in(session, &vg, store)?;
    let chunk_size = super::layout_options::chunk_size_or(session, CHUNK_SIZE);
    let (_locks, inventory) = session.lock_and_scan(&[&vg])?;
    let group = session.find_vg(&inventory, &vg)?;
    let next = session.plan(|context| convert_to_snapshot(group, (&origin, &store), chunk_size, context))?;

    check_not_active_in_dm(&inventory, group, find_lv(group, &store)?)?;
    session.check_change(&inventory, Some(group), Some(&next))?;

    let path = format!("{vg}/{store}");
    session.warn(&format!("WARNING: Converting logical volume {path} to snapshot exception store."));
    session.warn("THIS WILL DESTROY CONTENT OF LOGICAL VOLUME (filesystem etc.)");

    if !session.confirm(&format!("Do you really want to convert {path}? [y/n]: ")) {
        return Err(CommandError::failed("Conversion aborted."));
    }

    let stores = [store];
    activate::deactivate(session, &inventory, group, &stores)?;

    let options = CommitOptions { zero: stores.to_vec(), ..CommitOptions::default() };
    session.commit_with(&inventory, (Some(group), Some(&next)), options)?;
    session.print_message(&format!("Logical volume {path} converted to snapshot."));

    match inventory.states.active(find_lv(group, &origin)?) {
        Some(_) => activate::activate(session, &inventory, &next, &stores),
        None => Ok(()),
    }
}
