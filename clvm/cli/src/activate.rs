//! Activation and deactivation of LVs. The node daemon creates and removes their devices.

use base::shell_command;
use clvm_api::store::autoactivation;
use clvm_api::store::devices_file::DevicesFile;
use clvm_api::store::volume_lists::{self, VolumeList};
use clvm_engine::api::{self, ActivateRequest, ClusterActivation, DeactivateRequest};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::mirror::MirrorParts;
use clvm_formats::volume::snapshot;
use clvm_formats::volume::thin::{pending_merges, replace_origin};
use runtime::control::{CallError, Failure};

use crate::activation_options::{ActivateArg, is_activated_per_node};
use crate::daemon::{DaemonState, deactivation_error};
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// Whether lvm.conf disables event activation, which udev rules trigger when a PV appears.
pub fn is_event_activation_disabled(session: &CommandSession<'_, '_>) -> bool {
    !session.conf.is_on("global/event_activation")
}

/// Activates or deactivates LVs of a VG.
///
/// # Errors
/// The daemon refuses or is not running.
pub fn apply_activate_arg(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
    activate_arg: ActivateArg,
) -> CommandResult {
    if activate_arg == ActivateArg::Inactive {
        confirm_origins(session, group, lvs)?;
        let lvs = with_snapshots(group, lvs);

        // Include inactive LVs: they may be active on another node, or the daemon may be waiting to reactivate them.
        deactivate(session, inventory, group, &lvs)?;
        let active_in_dm = lvs
            .iter()
            .filter(|name| group.lv(name).is_some_and(|lv| inventory.states.is_active_in_dm(group, lv)));
        let lines: Vec<String> =
            active_in_dm.map(|lv| clvm_api::store::device_mapper::refusal(&group.name, lv)).collect();

        return if lines.is_empty() { Ok(()) } else { Err(CommandError { code: 5, lines }) };
    }

    if activate_arg == ActivateArg::Automatic {
        warn_of_unused_devices_file(session);
    }

    let is_selected = |name: &&String| {
        group.lv(name).is_some_and(|lv| activation_applies(session, group, lv, activate_arg))
    };
    let selected: Vec<String> = lvs.iter().filter(is_selected).cloned().collect();
    let is_automatic = activate_arg == ActivateArg::Automatic;
    let lists = [volume_lists::VOLUME_LIST, volume_lists::AUTO_ACTIVATION_LIST];

    let mut listed = selected;
    if is_automatic {
        skip_lvm2_volumes(session, inventory, group, &mut listed);
    }

    for list in lists.into_iter().take(1 + usize::from(is_automatic)) {
        let entries = VolumeList::of(&session.conf, list);
        let is_listed = |name: &String| group.lv(name).is_some_and(|lv| entries.admits(group, lv));
        let (admitted, excluded): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_listed);
        listed = admitted;

        if !excluded.is_empty() {
            let message =
                format!("Not activating {} in VG {}: excluded by {list}.", excluded.join(", "), group.name);
            session.warn(&message);
        }
    }

    complete_thin_merges(session, inventory, group, &listed)?;
    activate(session, inventory, group, &with_snapshots(group, &listed))
}

/// Removes the volumes that lvm2 has activated from `lvs`. If lvm2 also autoactivates their VG, removes all volumes.
fn skip_lvm2_volumes(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &mut Vec<String>,
) {
    let is_in_dm = |lv: &LogicalVolume| inventory.states.is_active_in_dm(group, lv);
    let is_lvm2_group = group.lvs.iter().any(is_in_dm)
        && autoactivation::has_lvm2_rules(&session.t.root)
        && !is_event_activation_disabled(session)
        && !autoactivation::is_reserved(group);

    for name in lvs.extract_if(.., |name| is_lvm2_group || group.lv(name).is_some_and(is_in_dm)) {
        session.print_message(&format!("Skipping {}/{name}, which lvm2 manages.", group.name));
    }
}

/// Extends `lvs` with their origins and all snapshots of those origins, because an origin and its snapshots are active together.
fn with_snapshots(group: &VolumeGroup, lvs: &[String]) -> Vec<String> {
    let snapshots: Vec<_> = snapshot::all(group).filter(|snapshot| !snapshot.is_merging).collect();
    let named =
        snapshots.iter().filter(|snapshot| lvs.contains(&snapshot.origin) || lvs.contains(&snapshot.store));
    let origins: Vec<&String> = named.map(|snapshot| &snapshot.origin).collect();
    let related = snapshots.iter().filter(|snapshot| origins.contains(&&snapshot.origin));
    let mut all = lvs.to_vec();

    for name in related.flat_map(|snapshot| [&snapshot.origin, &snapshot.store]) {
        // The virtual origin of a sparse volume is hidden, and has no device.
        if !all.contains(name)
            && (!origins.contains(&name) || group.lv(name).is_some_and(|lv| lv.flags.has(&Flags::VISIBLE)))
        {
            all.push(name.clone());
        }
    }

    all
}

/// Like lvm2, asks for confirmation if deactivating a snapshot also deactivates an origin that the user did not name.
fn confirm_origins(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    for snapshot in snapshot::all(group).filter(|snapshot| lvs.contains(&snapshot.store)) {
        let is_visible = group.lv(&snapshot.origin).is_some_and(|lv| lv.flags.has(&Flags::VISIBLE));
        if !is_visible || lvs.contains(&snapshot.origin) {
            continue;
        }

        let vg = &group.name;
        let store = &snapshot.store;
        let origin = &snapshot.origin;
        let others = match snapshot::all(group).filter(|other| other.origin == *origin).count() {
            ..2 => String::new(),
            count => format!(" and {} other snapshot(s)", count - 1),
        };

        let prompt = format!(
            "Change of snapshot {vg}/{store} will also change its origin {vg}/{origin}{others}. Proceed? [y/n]: "
        );
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(format!("Logical volume {vg}/{store} not changed.")));
        }
    }
    Ok(())
}

/// Warns if a devices file exists but lvm.conf does not enable it, because some builds of lvm2 would use the file by default.
pub fn warn_of_unused_devices_file(session: &mut CommandSession<'_, '_>) {
    let path = DevicesFile::path(&session.conf, &session.conf.text("devices/devicesfile"));
    let is_configured = session.conf.set().iter().any(|(name, _)| name == "devices/use_devicesfile");
    if !is_configured && !session.args.has_any(&["devicesfile", "devices"]) && path.exists() {
        let path = path.display();
        session.defer_warning(&format!(
            "WARNING: {path} is ignored. Set devices/use_devicesfile = 1 in lvm.conf to use it."
        ));
    }
}

fn activation_applies(
    session: &CommandSession<'_, '_>,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    activate_arg: ActivateArg,
) -> bool {
    let is_skipped = lv.flags.has(&Flags::ACTIVATION_SKIP) && !session.args.has("ignoreactivationskip");
    let is_automatic = !lv.flags.has(&Flags::NOAUTOACTIVATE) && autoactivation::is_enabled(group);

    // The COW store of a merging snapshot is part of its origin.
    let is_merging = clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name)
        .is_some_and(|snapshot| snapshot.is_merging);
    !is_skipped && !is_merging && (activate_arg != ActivateArg::Automatic || is_automatic)
}

/// Checks that volumes can be activated. Call this before changing anything.
///
/// # Errors
/// The daemon is not running or does not respond.
pub fn check_daemon_available(inventory: &Inventory, subject: &str) -> CommandResult {
    match &inventory.states.daemon {
        DaemonState::Absent => Err(CommandError::failed(format!(
            "Cannot activate {subject}: no node daemon with volume support is running on this host. Start `plinthd`, or use -an to skip \
             activation."
        ))),
        DaemonState::Unresponsive(reason) => {
            Err(CommandError::failed(format!("Cannot activate {subject}: {reason}.")))
        }
        DaemonState::NotQueried | DaemonState::Running(_) => Ok(()),
    }
}

/// Asks the daemon to activate LVs.
///
/// # Errors
/// The daemon refuses or is not running.
pub fn activate(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    let cluster_activation = match (session.args.value("activate"), is_activated_per_node(group)) {
        (Some("ey"), _) => ClusterActivation::Exclusive,
        (Some("sy"), true) => {
            if let Some(name) = lvs.iter().find(|name| !clvm_engine::can_be_shared(group, name)) {
                let reason = "only linear and striped volumes without snapshots support shared activation";
                return Err(CommandError::failed(format!(
                    "LV {}/{name} cannot be shared: {reason}.",
                    group.name
                )));
            }
            ClusterActivation::Local
        }
        (_, true) => ClusterActivation::Exclusive,
        (Some("sy"), _) => ClusterActivation::Shared,
        (Some("ly"), _) => ClusterActivation::Local,
        _ => ClusterActivation::Automatic,
    };
    activate_as(session, inventory, group, lvs, cluster_activation)
}

/// Implements `--refresh`: reloads the active LVs among `lvs` from the on-disk metadata. They stay active on the same nodes.
///
/// # Errors
/// The daemon refuses.
pub fn refresh(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    if let DaemonState::Unresponsive(reason) = &inventory.states.daemon {
        return Err(CommandError::failed(format!("Cannot refresh volumes: {reason}.")));
    }

    let is_active = |lv: &&String| group.lv(lv).is_some_and(|lv| inventory.states.active(lv).is_some());
    let allows_partial = build_request(session, inventory, group, &[], ClusterActivation::Same).partial;
    let is_refused = |lv: &String| {
        let is_partial = |parts: MirrorParts<'_>| parts.log.is_some() && !parts.lost(group).is_empty();
        !allows_partial && MirrorParts::named(group, lv).is_some_and(is_partial)
    };

    let (refused, active): (Vec<String>, Vec<String>) =
        lvs.iter().filter(is_active).cloned().partition(is_refused);
    activate_as(session, inventory, group, &active, ClusterActivation::Same)?;

    let refusal = |lv: &String| {
        format!(
            "Refusing refresh of partial LV {}/{lv}. Use '--activationmode partial' to override.",
            group.name
        )
    };

    if refused.is_empty() {
        Ok(())
    } else {
        Err(CommandError { code: 5, lines: refused.iter().map(refusal).collect() })
    }
}

/// Asks the daemon to activate LVs on the nodes that `cluster_activation` selects.
///
/// # Errors
/// The daemon refuses or is not running.
pub fn activate_as(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
    cluster_activation: ClusterActivation,
) -> CommandResult {
    if lvs.is_empty() || session.is_test() || matches!(inventory.states.daemon, DaemonState::NotQueried) {
        return Ok(());
    }

    check_daemon_available(inventory, &format!("{}/{}", group.name, lvs.join(", ")))?;
    if inventory.states.has_active_namesake(group) {
        return Err(namesake_error(group));
    }

    session.check_duplicates(&inventory.scan, group, "activate LVs in", true)?;
    let body = build_request(session, inventory, group, lvs, cluster_activation);
    let send = |body: &ActivateRequest| {
        inventory.states.daemon.request::<api::Activate>(body).map(drop).map_err(CommandError::from)
    };
    let Err(error) = send(&body) else { return Ok(()) };

    if lvs.len() == 1 {
        return Err(error);
    }

    // Retry one by one, so that an unusable LV does not block the others.
    let mut result = Ok(());
    for lv in lvs {
        if let Err(error) = send(&ActivateRequest { volumes: vec![lv.clone()], ..body.clone() }) {
            result = Err(session.print_failure(error));
        }
    }
    result
}

fn namesake_error(group: &VolumeGroup) -> CommandError {
    CommandError::failed(format!(
        "Another VG named {} has active volumes. Deactivate them, or rename this VG with `{}`.",
        group.name,
        shell_command!("vgrename {} NAME", group.uuid)
    ))
}

/// Builds the request that activates `lvs` with the command's options and settings.
pub fn build_request(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
    cluster_activation: ClusterActivation,
) -> ActivateRequest {
    let list = VolumeList::read_only(&session.conf);
    let is_read_only = |name: &&String| group.lv(name).is_some_and(|lv| list.admits(group, lv));
    let mode = session
        .args
        .value("activationmode")
        .map_or_else(|| session.conf.text("activation/activation_mode"), str::to_owned);

    ActivateRequest {
        group: group.name.clone(),
        volumes: lvs.to_vec(),
        devices: crate::vg_commit::devices(&inventory.scan, std::iter::once(group)),
        partial: mode == "partial" || session.args.has("partial"),
        degraded: mode != "complete",
        cluster_activation,
        read_only: Some(lvs.iter().filter(is_read_only).cloned().collect()),
    }
}

/// Asks the daemon to deactivate LVs.
///
/// # Errors
/// One of the LVs is open.
pub fn deactivate(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    Ok(try_deactivate(session, inventory, group, lvs)??)
}

/// Like [`deactivate`], but returns false if one of the LVs is in use on this node or on another.
///
/// # Errors
/// The deactivation failed for another reason.
pub fn deactivate_unless_busy(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult<bool> {
    match try_deactivate(session, inventory, group, lvs)? {
        Err(CallError::Refused(failure)) if failure.kind == Failure::BUSY => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// The inner result is the daemon's reply.
fn try_deactivate(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult<Result<(), CallError>> {
    let mut named =
        group.lvs.iter().filter_map(|lv| Some((lv, inventory.states.orphaned_attachment(group, lv)?)));
    if let Some((lv, attachment)) = named.find(|(lv, _)| lvs.contains(&lv.name)) {
        return Err(crate::vg_commit::orphaned_attachment_error(group, &lv.name, &attachment.path));
    }
    if lvs.is_empty() || session.is_test() {
        return Ok(Ok(()));
    }

    match &inventory.states.daemon {
        DaemonState::Running(_) => {}
        DaemonState::NotQueried => return Ok(Ok(())),
        DaemonState::Unresponsive(reason) => return Err(deactivation_error(reason)),
        DaemonState::Absent => {
            let result = clvm_engine::deactivate_persisted(&session.t.root, group, lvs);
            return result.map(Ok).map_err(|e| {
                CommandError::failed(format!("Cannot record the deactivation, so the node daemon may reactivate the volumes when it starts: {e}"))
            });
        }
    }

    let is_local = session.args.value("activate") == Some("ln") || !group.flags.has(&Flags::CLUSTERED);

    // The daemon finds a VG by its name.
    match (inventory.states.has_active_namesake(group), is_local) {
        (false, _) => {}
        (true, true) => return Ok(Ok(())),
        (true, false) => return Err(namesake_error(group)),
    }

    let body = DeactivateRequest {
        group: group.name.clone(),
        volumes: lvs.to_vec(),
        is_local,
        is_vg_inaccessible: false,
    };

    Ok(inventory.states.daemon.request::<api::Deactivate>(&body).map(drop))
}

/// Completes the deferred thin merges into those of `lvs` that are about to be activated. The daemon would do that too, but only
/// after the command has returned.
///
/// # Errors
/// The metadata cannot be written.
fn complete_thin_merges(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lvs: &[String],
) -> CommandResult {
    if !inventory.states.daemon.is_running()
        || !clvm_api::store::commit::has_all_pvs(group)
        || session.args.has_any(&["readonly"])
    {
        return Ok(());
    }

    for (snapshot, origin) in pending_merges(group).filter(|(_, origin)| lvs.contains(&origin.name)) {
        let inventory = session.scan_inventory()?;
        let group = session.find_vg(&inventory, &group.name)?;
        if !inventory.states.is_active(group, origin) && group.lv(&snapshot.name).is_some() {
            session.commit(&inventory, Some(group), Some(&replace_origin(group, &snapshot.name)?))?;
        }
    }

    Ok(())
}
