//! `vgcfgbackup` and `vgcfgrestore`

use std::path::PathBuf;

use clvm_api::store::backup::{self, ArchiveFile, BackupCreator, MetadataBackups};
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::{CreationInfo, Flags, PhysicalVolume};
use clvm_formats::volume::mirror::MirrorParts;

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::strip_dev_prefix;
use crate::session::CommandSession;

/// `vgcfgbackup`
pub fn backup(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let (names, mut result) = super::selected_vgs(session, &inventory)?;
    let file = session.args.value("file").map(str::to_owned);
    if names.len() > 1 && file.as_ref().is_some_and(|file| !file.contains("%s")) {
        return Err(CommandError::failed(
            "To back up several volume groups, include %s in the --file name. It is replaced by the VG name.",
        ));
    }

    for (name, uuid) in names {
        session.target_vg_uuid = Some(uuid);
        let group = session.find_vg(&inventory, &name)?;
        let creation = session.creation_info();
        let line = session.command_line.clone();
        let creator = BackupCreator { creation_info: &creation, local: session.local, command: &line };

        let written = match &file {
            _ if session.is_test() => Ok(()),
            Some(file) => {
                let description = format!("vgcfgbackup {name}");
                let text = group.print(
                    &CreationInfo { description, ..creation.clone() },
                    TextFormat::Backup(session.local),
                );

                std::fs::write(file.replace("%s", &name), text)
            }
            // Write the backup even if automatic backups are disabled.
            None => MetadataBackups::of(&session.conf)?.always(&session.conf).after(group, &creator),
        };

        match written {
            Ok(()) => session.print_message(&format!("Volume group \"{name}\" successfully backed up.")),
            Err(e) => {
                result = Err(session.print_failure(CommandError::failed(format!(
                    "Backup of volume group {name} failed: {e}"
                ))));
            }
        }
    }

    result
}

/// `vgcfgrestore`
pub fn restore(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if let Some(file) = session.args.value("file").filter(|_| session.args.has("list")).map(PathBuf::from) {
        return list_file(session, file);
    }

    let name = restored_name(session)?;
    if session.args.has("list") {
        return list_archives(session, &name);
    }

    let file_option = session.args.value("file").map(PathBuf::from);
    let path = file_option.unwrap_or_else(|| session.conf.path("backup/backup_dir").join(&name));
    let failed = |e: std::io::Error| CommandError {
        code: 5,
        lines: vec![
            format!("{}: {e}", path.display()),
            "WARNING: couldn't read volume group metadata from file.".to_owned(),
            format!("Failed to read VG {name} from {}", path.display()),
            "Restore failed.".to_owned(),
        ],
    };

    let (mut next, _, has_invalid_time) = backup::read_repairing_times(&path).map_err(failed)?;
    if has_invalid_time {
        session
            .warn("WARNING: Invalid creation_time found in metadata (repaired with next metadata update).");
    }

    // A backup from the middle of a transfer must not take PVs from the other VG again.
    clvm_formats::metadata::transfer::Transfer::clear(&mut next);
    if next.name != name {
        return Err(CommandError::failed(format!(
            "{} contains the metadata of volume group {}, not {name}.",
            path.display(),
            next.name
        )));
    }

    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&name])?;
    let old = match inventory.scan.group(next.uuid) {
        Some(found) => Some(&found.group),
        None => find_recreated_vg(&inventory, &next)?,
    };

    if let Some(group) = old {
        if let Some(lv) = group.lvs.iter().find(|lv| inventory.states.is_active(group, lv)) {
            session.warn(&format!(
                "WARNING: Found 1 or more active volumes in volume group \"{name}\": {}.",
                lv.name
            ));
            if !session.confirm("Restoring VG with active LVs, may cause mismatch with its metadata. Do you really want to proceed? [y/n]: ") {
                return Err(CommandError::failed("Restore aborted."));
            }
        }

        check_removed_images(session, group, &next)?;
        next.seqno = next.seqno.max(group.seqno);
    }

    let has_pool =
        next.lvs.iter().flat_map(|lv| &lv.segments).any(|segment| segment.type_name() == "thin-pool");
    if has_pool && !session.args.has("force") {
        let message =
            format!("Consider using option --force to restore Volume Group {name} with thin volumes.");
        return Err(CommandError { code: 5, lines: vec![message, "Restore failed.".to_owned()] });
    }

    let mut lines = Vec::new();
    for pv in &mut next.pvs {
        match inventory.scan.device_index(pv.uuid) {
            Some(index) => {
                pv.flags.set(&Flags::MISSING, false);
                inventory.scan.devices[index].name().clone_into(&mut pv.device);
            }
            None => lines.push(format!("Couldn't find device with uuid {}.", pv.uuid)),
        }
    }

    if !lines.is_empty() {
        let missing = lines.len();
        lines.push(format!("Cannot restore Volume Group {name} with {missing} PVs marked as missing."));
        lines.push("Restore failed.".to_owned());
        return Err(CommandError { code: 5, lines });
    }

    if let Some(old) = old {
        // Keep the existing UUID: a power failure while replacing one VG with another could leave neither.
        next.uuid = old.uuid;
    }

    session.commit(&inventory, old, Some(&next))?;
    session.print_message(&format!("Restored volume group {name}."));
    Ok(())
}

/// Requires `--force` to give a mirror back an image that was removed. The image may have missed writes, and nothing records that.
fn check_removed_images(
    session: &mut CommandSession<'_, '_>,
    current: &VolumeGroup,
    restored: &VolumeGroup,
) -> CommandResult {
    let existing = current.by_uuid();
    for lv in restored.lvs.iter().filter(|lv| existing.contains_key(&lv.uuid)) {
        let Some(parts) = MirrorParts::of(restored, lv) else { continue };
        if parts.images.iter().all(|image| existing.contains_key(&image.uuid)) {
            continue;
        }

        let problem = format!(
            "The backup gives mirror {}/{} an image that has since been removed. If the volume was written after that, reads can return old data.",
            restored.name, lv.name
        );

        if !session.args.has("force") {
            let advice = "Add an image with lvconvert instead, or use --force if the volume was not written.";
            return Err(CommandError {
                code: 5,
                lines: vec![problem, advice.to_owned(), "Restore failed.".to_owned()],
            });
        }

        session.warn(&format!("WARNING: {problem}"));
    }

    Ok(())
}

fn restored_name(session: &mut CommandSession<'_, '_>) -> CommandResult<String> {
    let Some(name) = session.args.operands.first().map(|operand| strip_dev_prefix(operand)) else {
        return Err(session.syntax_error());
    };
    match clvm_formats::metadata::vg::check_name(&name) {
        Ok(()) => Ok(name),
        Err(_) => Err(session.usage_error(format!("Volume group name \"{name}\" is invalid."))),
    }
}

/// Finds a VG that has the name of `next` and shares PVs with it, which means that the VG was removed and recreated.
fn find_recreated_vg<'w>(
    inventory: &'w Inventory,
    next: &VolumeGroup,
) -> CommandResult<Option<&'w VolumeGroup>> {
    let named: Vec<&'w VolumeGroup> = inventory
        .scan
        .assembled
        .groups
        .iter()
        .map(|found| &found.group)
        .filter(|group| group.name == next.name)
        .collect();

    let is_in_both = |pv: &PhysicalVolume| next.pvs.iter().any(|restored| restored.uuid == pv.uuid);
    let overlapping = named.iter().copied().find(|group| group.pvs.iter().any(is_in_both));
    if let (None, Some(other)) = (overlapping, named.first()) {
        let message = format!(
            "Another volume group named {} exists on other PVs, with UUID {}.",
            other.name, other.uuid
        );

        let advice = format!("Rename it first: vgrename {} NAME", other.uuid);
        return Err(CommandError { code: 5, lines: vec![message, advice, "Restore failed.".to_owned()] });
    }

    Ok(overlapping)
}

fn list_archives(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    let archives =
        backup::list(&session.conf, Some(name)).map_err(|e| CommandError::failed(e.to_string()))?;
    if archives.is_empty() {
        return Err(CommandError::failed(format!(
            "No archives found in {}.",
            session.conf.path("backup/archive_dir").display()
        )));
    }

    print_archives(session, archives);
    Ok(())
}

fn list_file(session: &mut CommandSession<'_, '_>, path: PathBuf) -> CommandResult {
    let (group, CreationInfo { description, time, .. }) =
        backup::read(&path).map_err(|e| CommandError::failed(format!("{}: {e}", path.display())))?;
    print_archives(session, vec![ArchiveFile { path, group: group.name, description, time }]);
    Ok(())
}

fn print_archives(session: &mut CommandSession<'_, '_>, archives: Vec<ArchiveFile>) {
    for found in archives {
        let time = session.local.long(found.time);
        session.print_message(" ");
        session.print_message(&format!("File:\t\t{}", found.path.display()));
        session.print_message(&format!("VG name:    \t{}", found.group));
        session.print_message(&format!("Description:\t{}", crate::escaping::line(&found.description)));
        session.print_message(&format!("Backup Time:\t{time}"));
        session.t.print("\n");
    }
}
