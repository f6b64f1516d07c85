//! Typed changes to volumes, with the same locks, settings and commit as the commands.

use clvm_engine::backup_restore::VolumeChange;
use clvm_metadata::vg::Flags;
use clvm_metadata::{SECTOR_BYTES, VolumeGroup};
use clvm_volume::SizeSpec;
use clvm_volume::create::{CreateLv, create};
use tool::Terminal;

use crate::activation_options::ActivateArg;
use crate::lv::wipe::WipeOptions;
use crate::options::ParsedArgs;
pub use crate::session::CommandError;
use crate::session::{CommandResult, CommandSession};
use crate::{activate, commands, lv, validate};

/// Changes the volume `name` in the VG `vg_name`. Notices and warnings go to `t`.
///
/// # Errors
/// The change was refused, or its outcome is unknown.
pub fn apply(t: &mut Terminal<'_>, vg_name: &str, name: &str, change: &VolumeChange) -> CommandResult {
    let session = &mut open_session(t, change)?;
    let (_locks, inventory) = session.lock_and_scan(&[vg_name])?;
    let group = session.find_vg(&inventory, vg_name)?;
    let names = [name.to_owned()];

    match change {
        VolumeChange::Activate if group.flags.has(&Flags::EXPORTED) => {
            Err(CommandError::failed(format!("Volume group {vg_name} is exported")))
        }
        VolumeChange::Activate => {
            lv::change::confirm_components(session, group, &names)?;
            activate::apply_activate_arg(session, &inventory, group, &names, ActivateArg::Active)
        }
        VolumeChange::Create { bytes, .. } => {
            let next = plan_linear(session, group, name, *bytes)?;
            session.commit(&inventory, Some(group), Some(&next))?;
            if session.is_test() {
                return Ok(());
            }

            let inventory = session.rescan(inventory);
            lv::create::activate_and_wipe(session, &inventory, vg_name, name, WipeOptions::default())
        }
        VolumeChange::CreateStore { bytes, tag } => {
            let mut next = plan_linear(session, group, name, *bytes)?;
            for store in next.lvs.iter_mut().filter(|lv| lv.name == name) {
                store.flags.set(&Flags::NOAUTOACTIVATE, true);
                store.tags.push(tag.clone());
            }

            session.commit(&inventory, Some(group), Some(&next))
        }
        VolumeChange::RemoveStore => {
            let plan = lv::remove::plan_lv_removals(session, &inventory, group, &names)?;
            session.check_change(&inventory, Some(group), Some(&plan.next))?;

            activate::deactivate(session, &inventory, group, &plan.active)?;
            session.commit(&inventory, Some(group), Some(&plan.next))
        }
    }
}

/// Opens a session with the rules of the command that makes the same kind of change.
fn open_session<'s, 't>(
    t: &'s mut Terminal<'t>,
    change: &VolumeChange,
) -> CommandResult<CommandSession<'s, 't>> {
    let (name, options): (_, &[(&'static str, &str)]) = match change {
        VolumeChange::Activate => ("lvchange", &[("activate", "y"), ("ignoreactivationskip", "")]),
        VolumeChange::Create { is_dry_run: true, .. } => ("lvcreate", &[("test", "")]),
        VolumeChange::Create { .. } => ("lvcreate", &[]),
        VolumeChange::CreateStore { .. } => ("lvcreate", &[("autobackup", "n")]),
        VolumeChange::RemoveStore => ("lvremove", &[("autobackup", "n")]),
    };
    let command =
        commands::find(name).ok_or_else(|| CommandError::failed(format!("No such command: {name}.")))?;

    let mut args = ParsedArgs::default();
    for &(option, value) in options {
        args.set_default(option, value.to_owned());
    }

    let mut session = CommandSession::new(command, args, &[name.to_owned()], t, &clvm_store::open)?;
    validate::check_command_line(&mut session)?;
    Ok(session)
}

fn plan_linear(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    name: &str,
    bytes: u64,
) -> CommandResult<VolumeGroup> {
    clvm_volume::check_lv_name(name)?;

    let size = SizeSpec::Sectors(bytes.div_ceil(SECTOR_BYTES));
    let choice = session.pv_selection(group, &[])?;
    let request = CreateLv { name: Some(name), choice, ..CreateLv::linear(group, size) };
    session.plan(|context| create(group, &request, context))
}
