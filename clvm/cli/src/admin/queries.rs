//! Describes volume groups and their activation.

use std::time::Duration;

use base::{Root, SharedSort};
use clvm_api::helper::{GroupSummary, Locking, VolumeSummary, Volumes};
use clvm_api::store::device_mapper::DeviceMapperLvs;
use clvm_formats::metadata::SECTOR_BYTES;
use clvm_formats::metadata::vg::Flags;
use tool::Terminal;

use super::session::{Rules, with_session};
use crate::daemon::{self, AGENT_STATUS_TIMEOUT};
use crate::error::{CommandError, CommandResult};
use crate::inventory::{VgView, type_name};
use crate::operands::vg_not_found;
use crate::session::CommandSession;

/// udev opens a volume briefly after a program such as mkfs has closed it.
const BRIEF_USE_TIMEOUT: Duration = Duration::from_secs(5);

pub fn list_groups(t: &mut Terminal<'_>) -> CommandResult<Vec<GroupSummary>> {
    with_session(t, Rules::of("vgs").flag("readonly", true), summaries)
}

pub fn inspect_group(t: &mut Terminal<'_>, name: &str) -> CommandResult<GroupSummary> {
    with_session(t, Rules::of("vgs").flag("foreign", true), |session| {
        let mut named = summaries(session)?.into_iter().filter(|group| group.name == name);

        match (named.next(), named.next()) {
            (Some(group), None) => Ok(group),
            (None, _) => Err(vg_not_found(session, name)),
            _ => Err(CommandError::failed(format!("Multiple VGs found with the same name: {name}."))),
        }
    })
}

pub fn system_id(t: &mut Terminal<'_>) -> CommandResult<Option<String>> {
    with_session(t, Rules::of("vgs"), |session| Ok(session.system_id()))
}

pub fn is_active(root: &Root, volumes: &Volumes) -> CommandResult<bool> {
    let active = daemon::active_volumes(root, AGENT_STATUS_TIMEOUT)?;
    let mapped = if root.is_system() { DeviceMapperLvs::names() } else { Vec::new() };

    Ok(active.iter().any(|found| volumes.contains(&found.group, &found.name))
        || mapped.iter().any(|(group, volume)| volumes.contains(group, volume)))
}

pub fn is_idle_exclusive(root: &Root, volumes: &Volumes) -> CommandResult<bool> {
    let check = || -> CommandResult<Option<bool>> {
        let mut exclusive = daemon::active_volumes(root, AGENT_STATUS_TIMEOUT)?;
        exclusive.retain(|found| volumes.contains(&found.group, &found.name) && !found.is_shared);

        let is_open = exclusive.iter().any(|found| !found.users.is_empty());
        Ok((!is_open).then_some(!exclusive.is_empty()))
    };

    Ok(tool::wait_for(Some(BRIEF_USE_TIMEOUT), check)?.unwrap_or(false))
}

fn summaries(session: &mut CommandSession<'_, '_>) -> CommandResult<Vec<GroupSummary>> {
    let inventory = session.scan_inventory()?;
    let mut groups =
        Vec::from_iter(session.visible_vgs(&inventory).iter().map(|view| summary(session, view)));

    groups.shared_sort_by(|one, other| one.name.cmp(&other.name));
    Ok(groups)
}

fn summary(session: &CommandSession<'_, '_>, view: &VgView<'_>) -> GroupSummary {
    let group = view.group;
    let bytes = |extents: u64| view.sectors(extents).saturating_mul(SECTOR_BYTES);

    let visible = group.lvs.iter().zip(&view.visible).filter(|(_, is_visible)| **is_visible);
    let mut volumes = Vec::from_iter(visible.map(|(lv, _)| VolumeSummary {
        name: lv.name.clone(),
        layout: lv.segments.first().map(type_name).unwrap_or_default().to_owned(),
        size_bytes: bytes(lv.extents().into()),
        tags: lv.tags.clone(),
    }));
    volumes.shared_sort_by(|one, other| one.name.cmp(&other.name));

    let locking = match group.flags.has(&Flags::CLUSTERED) {
        true => Some(Locking::Clustered),
        false => group.is_shared().then_some(Locking::Shared),
    };
    let missing = group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING));

    GroupSummary {
        name: group.name.clone(),
        uuid: group.uuid.to_string(),
        locking,
        system_id: group.system_id.clone().filter(|id| !id.is_empty()),
        tags: group.tags.clone(),
        size_bytes: bytes(view.extents()),
        free_bytes: bytes(view.free()),
        pv_count: group.pvs.len(),
        missing_pvs: missing.map(|pv| session.describe_missing_pv(pv)).collect(),
        volumes,
    }
}
