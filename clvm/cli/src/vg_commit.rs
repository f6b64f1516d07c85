//! Commits VG changes under the VG lock, through the node daemon if one is running. The metadata is archived before a change and
//! backed up after it.

use std::collections::BTreeMap;

use clvm_api::store::backup::{BackupCreator, MetadataBackups};
use clvm_api::store::commit::{self, MetadataChange, commit_group};
use clvm_api::store::zeroing::{new_metadata_volumes, zero_stripe_starts};
use clvm_api::store::{ScanResult, device_mapper, system_id};
use clvm_engine::api;
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::text_for;
use clvm_formats::metadata::transfer::Transfer;
use clvm_formats::metadata::vg::Segment;
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::external_origin::{self, name_of};
use clvm_formats::volume::pool_convert::thin_pool;

use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, VgView};
use crate::locks::lockspace;
use crate::session::CommandSession;

/// The commands that show the VGs of storage pools. Other commands treat those VGs as foreign.
const REPORT_COMMANDS: [&str; 7] = ["pvs", "vgs", "lvs", "pvdisplay", "vgdisplay", "lvdisplay", "fullreport"];

/// What a commit does in addition to writing the metadata.
#[derive(Clone, Debug, Default)]
pub struct CommitOptions {
    /// The names of existing LVs whose start is zeroed, as is that of new metadata volumes.
    pub zero: Vec<String>,
    /// See [`api::CommitRequest::may_defer_merge`].
    pub may_defer_merge: bool,
}

impl CommandSession<'_, '_> {
    /// Looks up a VG by name in order to change it.
    ///
    /// # Errors
    /// No VG has this name, or several do. Foreign VGs do not count if exactly one VG with the name is local.
    pub fn find_vg<'w>(&mut self, inventory: &'w Inventory, name: &str) -> CommandResult<&'w VolumeGroup> {
        let named = inventory.scan.assembled.groups.iter().filter(|found| found.group.name == name);
        let found: Vec<_> = named.collect();
        let group = match (&found[..], self.target_vg_uuid) {
            ([], _) => return Err(crate::operands::vg_not_found(self, name)),
            ([one], _) => *one,
            (several, target_vg_uuid) => {
                let mut matching = several.iter().filter(|found| match target_vg_uuid {
                    Some(uuid) => found.group.uuid == uuid,
                    None => self.check_owner(&found.group).is_ok(),
                });

                let message = format!(
                    "Multiple VGs found with the same name: {name}. Specify the VG by its UUID instead."
                );
                matching
                    .next()
                    .filter(|_| matching.next().is_none())
                    .copied()
                    .ok_or_else(|| CommandError::failed(message))?
            }
        };

        self.warn_missing_pvs(&group.group);
        self.check_owner(&group.group)?;
        Ok(&group.group)
    }

    /// Returns the VGs that this host may view. Records why each other VG is hidden, in case the user names it.
    pub fn visible_vgs<'w>(&mut self, inventory: &'w Inventory) -> Vec<VgView<'w>> {
        let mut views = Vec::new();
        for found in &inventory.scan.assembled.groups {
            match self.check_owner(&found.group) {
                Err(_) if self.args.has("foreign") => views.push(VgView::of(&found.group)),
                Err(_) if found.group.is_pool_owned() && REPORT_COMMANDS.contains(&self.command.name) => {
                    views.push(VgView::of(&found.group));
                }
                Ok(()) => views.push(VgView::of(&found.group)),
                Err(error) => {
                    let group = &found.group;
                    self.foreign_vgs.push((group.name.clone(), error));

                    if group.lvs.iter().any(|lv| inventory.states.active(lv).is_some()) {
                        let name = &group.name;
                        let owner = group.system_id.as_deref().unwrap_or_default();
                        self.warn(&format!(
                            "WARNING: Found LVs active in VG {name} with foreign system ID {}.  Possible data corruption.", crate::escaping::line(owner)
                        ));
                    }
                }
            }
        }

        views
    }

    /// Checks that the VG's system ID allows this host to use it.
    ///
    /// # Errors
    /// The VG is foreign.
    pub fn check_owner(&self, group: &VolumeGroup) -> CommandResult {
        if group.is_pool_owned() {
            return Err(CommandError::failed(format!(
                "VG {} belongs to a storage pool. Change it with `plinth pool`, `plinth volume` or `plinth snapshot`.",
                group.name
            )));
        }

        let Some(owner) = group.system_id.as_ref().filter(|id| !id.is_empty()) else { return Ok(()) };
        if system_id::is_local_system_id(&self.conf, &self.t.root, owner) {
            return Ok(());
        }

        let local_id = self
            .system_id()
            .map_or("unknown local system ID".to_owned(), |local_id| format!("local system ID {local_id}"));
        Err(CommandError::failed(format!(
            "Cannot access VG {} with system ID {} with {local_id}.",
            group.name,
            crate::escaping::line(owner)
        )))
    }

    pub fn system_id(&self) -> Option<String> {
        system_id::system_id(&self.conf, &self.t.root)
    }

    /// Returns the system ID to store in a VG that this host will own. Warns if the ID is unreadable, because the VG then gets no
    /// system ID, and any host may use it.
    pub fn system_id_for_vg(&mut self) -> Option<String> {
        match system_id::read_system_id(&self.conf, &self.t.root) {
            Ok(id) => id,
            Err(e) => {
                self.warn(&format!(
                    "WARNING: Cannot read the local system ID: {e}. The volume group gets no system ID, so other hosts can use it."
                ));
                None
            }
        }
    }

    /// Checks that this host may change the VG now. A command that writes labels before its commit calls this first.
    ///
    /// # Errors
    /// The change is not allowed.
    pub fn check_change(
        &mut self,
        inventory: &Inventory,
        old: Option<&VolumeGroup>,
        next: Option<&VolumeGroup>,
    ) -> CommandResult {
        for group in old.into_iter().chain(next) {
            if group.is_pool_owned() {
                return self.check_owner(group);
            }

            self.check_duplicates(&inventory.scan, group, "update", false)?;
            if !self.is_transferring {
                crate::unfinished_transfers::check_finished(&inventory.scan, group)?;
            }
        }

        next.map_or(Ok(()), |next| check_not_stacked_on_itself(&inventory.scan, next))?;
        if let Some((old, next)) = old.zip(next).filter(|_| self.command.name != "vgcfgrestore") {
            check_external_origins(self, old, next)?;
        }

        if let Some(old) = old
            && let Some(lv) = inventory.states.kernel.dm_volume_outdated_by(old, next)
        {
            return Err(CommandError::failed(device_mapper::refusal(&old.name, &lv.name)));
        }

        let Some(group) = next.or(old).filter(|_| !self.is_test()) else { return Ok(()) };
        self.check_locking(group)?;
        check_daemon_responsive(&inventory.states.daemon, group)?;

        old.filter(|_| !inventory.states.daemon.is_running())
            .map_or(Ok(()), |old| check_no_waiting_users(inventory, old, next))
    }

    /// Writes a changed VG to its devices. `old` is `None` for a new VG, and `next` is `None` for a VG that is being removed.
    ///
    /// # Errors
    /// Nothing was changed, or the outcome is unknown.
    pub fn commit(
        &mut self,
        inventory: &Inventory,
        old: Option<&VolumeGroup>,
        next: Option<&VolumeGroup>,
    ) -> CommandResult {
        self.commit_with(inventory, (old, next), CommitOptions::default())
    }

    /// Like [`CommandSession::commit`], with options.
    ///
    /// # Errors
    /// Nothing was changed, or the outcome is unknown.
    pub fn commit_with(
        &mut self,
        inventory: &Inventory,
        (old, next): (Option<&VolumeGroup>, Option<&VolumeGroup>),
        options: CommitOptions,
    ) -> CommandResult {
        let Some(group) = next.or(old) else { return Ok(()) };
        self.check_change(inventory, old, next)?;

        let backups = MetadataBackups::of(&self.conf)?;

        // Do not warn about a missing backup if an empty VG is being removed, or if the VG is being restored from a backup.
        let expects_backup = next.is_some() || old.is_some_and(|old| !old.lvs.is_empty());
        let skips_backup = !backups.is_on() || self.args.yes_no_value("autobackup") == Some(false);
        if expects_backup && skips_backup && self.command.name != "vgcfgrestore" {
            self.defer_warning("WARNING: This metadata update is NOT backed up.");
        }

        if self.is_test() {
            return Ok(());
        }

        old.map_or(Ok(()), |old| self.archive(old))?;
        let creation = self.creation_info();
        let from = old.map_or(0, |old| old.seqno);

        // Increment the sequence number only once, even if the change was planned in several steps.
        let mut next = next.map(|next| VolumeGroup { seqno: from + 1, ..next.clone() });
        for next in next.iter_mut() {
            self.restore_missing_pv_names(next);
        }

        let text = next
            .as_ref()
            .map_or_else(String::new, |next| text_for(next, &creation, &targets(next, &inventory.scan.pvs)));
        let change = MetadataChange { uuid: group.uuid, from, text: &text };

        // A running daemon must be notified of the change, even if the command did not query the activation state.
        let daemon = match &inventory.states.daemon {
            DaemonState::NotQueried => DaemonState::find(&self.t.root, self.status_timeout)?.0,
            known => known.clone(),
        };

        check_daemon_responsive(&daemon, group)?;

        // Restored and transferred LVs are not new, and their metadata volumes hold data.
        let planned =
            old.zip(next.as_ref()).filter(|_| self.command.name != "vgcfgrestore" && !self.is_transferring);
        let CommitOptions { mut zero, may_defer_merge } = options;
        zero.extend(planned.into_iter().flat_map(|(old, next)| new_metadata_volumes(old, next)));

        let partners = crate::unfinished_transfers::partners(&inventory.scan, group);
        let devices = devices(&inventory.scan, old.into_iter().chain(next.as_ref()).chain(partners));
        let warnings = if daemon.is_running() {
            let commit = api::CommitRequest {
                group: group.uuid.to_string(),
                from,
                text: text.clone(),
                devices,
                may_defer_merge,
            };
            commit_in_daemon(&daemon, commit, zero)?
        } else {
            // Reread the devices: another host may have changed the VG while this command waited at a prompt.
            let is_used = |device: &&std::sync::Arc<dyn clvm_api::store::Device>| {
                devices.values().any(|name| name == device.name())
            };
            let fresh_scan = clvm_api::store::scan_selected(
                inventory.scan.devices.iter().filter(is_used).cloned().collect(),
                clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT,
            );

            let written = commit_directly(&fresh_scan, &change, next.as_ref(), &zero);
            let mut warnings = written
                .map_err(|e| CommandError::failed(format!("Failed to write VG {}: {e}", group.name)))?;

            if let Some(Err(e)) = next
                .as_ref()
                .filter(|vg| vg.system_id.is_some())
                .map(|vg| clvm_engine::record_offline_commit(&self.t.root, vg))
            {
                warnings.push(format!("The next daemon may not resume the mounts of this VG: {e}"));
            }

            warnings
        };

        for warning in warnings.iter() {
            self.warn(&format!("WARNING: {warning}"));
        }

        let next_lockspace = next.as_ref().and_then(lockspace);
        self.stale_lockspaces
            .extend(old.and_then(lockspace).filter(|old| Some(old) != next_lockspace.as_ref()));
        self.back_up(&backups, &group.name, next.as_ref());
        Ok(())
    }

    /// Archives a VG's metadata before a change.
    ///
    /// # Errors
    /// The archive cannot be written.
    pub fn archive(&self, old: &VolumeGroup) -> CommandResult {
        // With `--autobackup n`, the command works even if there is no space for the archive.
        if self.args.yes_no_value("autobackup") == Some(false)
            || self.is_test()
            || Transfer::of(old).is_some()
        {
            return Ok(());
        }

        let creator = BackupCreator {
            creation_info: &self.creation_info(),
            local: self.local,
            command: &self.command_line,
        };

        let archived = MetadataBackups::of(&self.conf)?.before(old, &creator, &mut reactor::SystemEntropy);
        archived.map(drop).map_err(|e| {
            CommandError::failed(format!("Volume group \"{}\" metadata archive failed: {e}", old.name))
        })
    }

    /// Updates the backup of the VG `name` after a change, or removes it if `next` is `None`. A failure is only a warning.
    pub fn back_up(&mut self, backups: &MetadataBackups, name: &str, next: Option<&VolumeGroup>) {
        let creator = BackupCreator {
            creation_info: &self.creation_info(),
            local: self.local,
            command: &self.command_line,
        };

        let result = match next {
            _ if self.args.yes_no_value("autobackup") == Some(false) => Ok(()),
            // Restoring a transfer marker could take PVs from another VG.
            Some(next) if Transfer::of(next).is_some() => Ok(()),
            Some(next) => backups.after(next, &creator),
            None => backups.remove_backup(name),
        };

        if let Err(e) = result {
            self.warn(&format!("WARNING: This metadata update is NOT backed up: {e}"));
        }
    }

    /// Rereads the devices before a second change by the same command.
    pub fn rescan(&mut self, inventory: Inventory) -> Inventory {
        if self.is_test() {
            return inventory;
        }
        Inventory { scan: self.scan_devices(inventory.scan.devices), ..inventory }
    }
}

/// Refuses a VG that has a PV on one of its own LVs, directly or through other VGs. Such a VG could never be activated again.
fn check_not_stacked_on_itself(scan: &ScanResult, next: &VolumeGroup) -> CommandResult {
    let mut to_visit = vec![next];
    let mut seen = Vec::new();

    while let Some(group) = to_visit.pop() {
        for pv in &group.pvs {
            let Some((vg, lv)) = pv.device.strip_prefix("/dev/").and_then(|name| name.split_once('/')) else {
                continue;
            };
            for below in
                scan.groups_named(vg).map(|found| &found.group).filter(|below| below.lv(lv).is_some())
            {
                if below.uuid == next.uuid {
                    return Err(CommandError::failed(format!(
                        "Cannot use {} as a PV: VG {} would be stored on its own LV.",
                        pv.device, next.name
                    )));
                }
                if !seen.contains(&below.uuid) {
                    seen.push(below.uuid);
                    to_visit.push(below);
                }
            }
        }
    }

    Ok(())
}

fn check_daemon_responsive(daemon: &DaemonState, group: &VolumeGroup) -> CommandResult {
    let DaemonState::Unresponsive(reason) = daemon else { return Ok(()) };
    Err(CommandError::failed(format!(
        "Cannot change VG {} while its volumes may be in use: {reason}",
        group.name
    )))
}

/// Asks the node daemon to write a change. Returns its warnings.
fn commit_in_daemon(
    daemon: &DaemonState,
    commit: api::CommitRequest,
    zero: Vec<String>,
) -> CommandResult<Vec<String>> {
    let reply = if zero.is_empty() {
        daemon.request::<api::Commit>(&commit)
    } else {
        daemon.request::<api::CommitZeroing>(&api::ZeroingCommit { commit, zero })
    };

    Ok(reply?)
}

/// Writes a change without a node daemon. Returns its warnings.
fn commit_directly(
    scan: &ScanResult,
    change: &MetadataChange<'_>,
    next: Option<&VolumeGroup>,
    zero: &[String],
) -> Result<Vec<String>, Box<dyn std::error::Error>> {
    if let Some(next) = next {
        next.check()?;
        commit::check(scan, change, Some(next))?;
        zero_stripe_starts(scan, next, zero)?;
    }
    Ok(commit_group(scan, change, next)?)
}

/// Maps the UUIDs of the VGs' PVs to their device names.
pub fn devices<'g>(
    scan: &ScanResult,
    groups: impl Iterator<Item = &'g VolumeGroup>,
) -> BTreeMap<String, String> {
    let pv_device = |pv: &clvm_formats::metadata::vg::PhysicalVolume| {
        let device = scan.devices.get(scan.device_index(pv.uuid)?)?;
        Some((pv.uuid.to_string(), device.name().to_owned()))
    };
    groups.flat_map(|group| &group.pvs).filter_map(pv_device).collect()
}

/// Protects attached volumes whose users are waiting for the node daemon to restart. Refuses a change that removes such a volume or
/// any of its extents, or that merges a snapshot into it.
///
/// # Errors
/// An affected volume has such users.
fn check_no_waiting_users(
    inventory: &Inventory,
    old: &VolumeGroup,
    next: Option<&VolumeGroup>,
) -> CommandResult {
    let remapped = next.map_or_else(Vec::new, |next| clvm_engine::remapped_lvs(old, next));
    let destroyed = clvm_engine::destructively_changed_lvs(old, next);

    // An LV that only grows keeps its existing extents.
    let grows = |lv: &LogicalVolume| {
        let new = next.and_then(|next| next.lv(&lv.name)).map_or(&[][..], |new| &new.segments);
        let is_extension_of = |(old, new): (&Segment, &Segment)| {
            let extent_count = old.extent_count.min(new.extent_count);
            Segment { extent_count, ..new.clone() } == *old
        };

        new.len() >= lv.segments.len() && lv.segments.iter().zip(new).all(is_extension_of)
    };

    let is_preserved = |lv: &LogicalVolume| {
        let is_same = |next: &VolumeGroup| {
            next.name == old.name && next.lv(&lv.name).is_some_and(|other| other.uuid == lv.uuid)
        };
        next.is_some_and(is_same)
            && !destroyed.contains(&lv.uuid)
            && (!remapped.contains(&lv.uuid) || grows(lv))
    };

    let orphaned = |lv: &LogicalVolume| {
        let orphaned = inventory.states.orphaned_attachment(old, lv).filter(|_| !is_preserved(lv))?;
        Some((lv.name.clone(), orphaned.path.clone()))
    };

    let Some((name, path)) = old.lvs.iter().find_map(orphaned) else { return Ok(()) };
    Err(orphaned_attachment_error(old, &name, &path))
}

/// The error for an LV that cannot be changed because it was attached when its daemon exited.
pub fn orphaned_attachment_error(group: &VolumeGroup, name: &str, path: &std::path::Path) -> CommandError {
    CommandError::failed(format!(
        "Logical volume {}/{name} is attached as {}, and its users are waiting for the node daemon. Start plinthd first.",
        group.name,
        path.display()
    ))
}

/// Refuses to take extents from a volume that is active in device-mapper, because the kernel would keep writing to them.
///
/// # Errors
/// Another program has activated the volume.
pub fn check_not_active_in_dm(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
) -> CommandResult {
    if inventory.states.is_active_in_dm(group, lv) {
        return Err(CommandError::failed(device_mapper::refusal(&group.name, &lv.name)));
    }
    Ok(())
}

/// Checks that a change neither corrupts thin volumes with an external origin, nor needs a kernel feature that
/// `global/thin_disabled_features` lists.
///
/// # Errors
/// The change does either.
fn check_external_origins(
    session: &CommandSession<'_, '_>,
    old: &VolumeGroup,
    next: &VolumeGroup,
) -> CommandResult {
    external_origin::check_preserved(old, next)?;
    let disabled = session.conf.list("global/thin_disabled_features");
    if disabled.is_empty() {
        return Ok(());
    }

    let old_lvs = old.by_uuid();
    for lv in &next.lvs {
        let Some(thin) = lv.thin() else { continue };

        let Some(origin) = name_of(lv).and_then(|name| next.lv(name)) else { continue };
        let chunk = thin_pool(next, &thin.pool).map_or(1, |pool| u64::from(pool.chunk_size));
        let ends_in_chunk =
            !(u64::from(origin.extents()) * u64::from(next.extent_size)).is_multiple_of(chunk);

        let needed: &[&str] = match old_lvs.get(&lv.uuid).filter(|old| name_of(old).is_some()) {
            None if ends_in_chunk => &["external_origin", "external_origin_extend"],
            None => &["external_origin"],
            Some(old) if lv.extents() > old.extents().max(origin.extents()) => &["external_origin_extend"],
            Some(_) => &[],
        };
        if let Some(feature) = needed.iter().find(|feature| disabled.iter().any(|other| other == *feature)) {
            return Err(CommandError::failed(format!(
                "Thin volume {}/{} would need the feature {feature}, which global/thin_disabled_features disables.",
                next.name, lv.name
            )));
        }
    }

    Ok(())
}
