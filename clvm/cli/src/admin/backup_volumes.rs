//! Creates, activates and removes the volumes of backups and restores.

use clvm_api::helper::{ChangeVolume, VolumeChange};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{SECTOR_BYTES, VolumeGroup};
use clvm_formats::volume::SizeSpec;
use clvm_formats::volume::create::{CreateLv, create};

use super::session::{Rules, with_session};
use crate::activation_options::ActivateArg;
use crate::error::{CommandError, CommandResult};
use crate::lv::wipe::WipeOptions;
use crate::session::CommandSession;
use crate::{activate, lv, validate};

pub fn change(t: &mut tool::Terminal<'_>, request: &ChangeVolume) -> CommandResult {
    let rules = match request.change {
        VolumeChange::Activate => {
            Rules::of("lvchange").with("activate", "y").flag("ignoreactivationskip", true)
        }
        VolumeChange::Create { is_dry_run, .. } => Rules::of("lvcreate").flag("test", is_dry_run),
        VolumeChange::CreateStore { .. } => Rules::of("lvcreate").with("autobackup", "n"),
        VolumeChange::RemoveStore => Rules::of("lvremove").with("autobackup", "n"),
    };

    with_session(t, rules, |session| {
        validate::check_command_line(session)?;
        apply(session, &request.group, &request.name, &request.change)
    })
}

fn apply(
    session: &mut CommandSession<'_, '_>,
    vg_name: &str,
    name: &str,
    change: &VolumeChange,
) -> CommandResult {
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

fn plan_linear(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    name: &str,
    bytes: u64,
) -> CommandResult<VolumeGroup> {
    clvm_formats::volume::check_lv_name(name)?;

    let size = SizeSpec::Sectors(bytes.div_ceil(SECTOR_BYTES));
    let choice = session.pv_selection(group, &[])?;
    let request = CreateLv { name: Some(name), choice, ..CreateLv::linear(group, size) };
    session.plan(|context| create(group, &request, context))
}
