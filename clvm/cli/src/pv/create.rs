//! `pvcreate` and `pvremove`, and the creation of PVs by `vgcreate` and `vgextend`.

use std::ops::Range;

use base::shell_command;
use clvm_api::store::signatures::{self, Signature};
use clvm_api::store::{backup, pv, scanner};
use clvm_formats::metadata::Uuid;
use clvm_formats::metadata::label::{LABEL_SECTORS_MAX, Label, LabelError, PvLayout};

use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;
use crate::units::Units;

/// The options for creating PVs.
pub struct PvCreateOptions {
    layout: PvLayout,
    /// `--setphysicalvolumesize`, in bytes.
    bytes: Option<u64>,
    /// The UUID to use instead of a random one.
    uuid: Option<Uuid>,
    /// The byte range that the PV's extents occupy according to `--restorefile`.
    restored_extents: Option<Range<u64>>,
    /// `--labelsector`
    label_sector: u64,
    /// `--metadataignore`
    ignores_metadata: bool,
}

impl PvCreateOptions {
    /// Reads the options from the command line and lvm.conf.
    ///
    /// # Errors
    /// The options are inconsistent.
    pub fn of(session: &CommandSession<'_, '_>) -> CommandResult<PvCreateOptions> {
        let args = &session.args;
        let bytes = |name: &str, default: char| args.sectors(name, default).map(|sectors| sectors * 512);
        let default = PvLayout::default();
        let copies = args.value("pvmetadatacopies").or(args.value("metadatacopies"));
        let copies = copies.map_or_else(|| session.conf.text("metadata/pvmetadatacopies"), str::to_owned);

        let mut layout = PvLayout {
            metadata_bytes: bytes("metadatasize", 'm').unwrap_or(default.metadata_bytes),
            copies: copies
                .parse()
                .map_err(|_| session.usage_error(format!("Invalid number of metadata copies: {copies}")))?,
            alignment: bytes("dataalignment", 'k').filter(|bytes| *bytes > 0).unwrap_or(default.alignment),
            alignment_offset: bytes("dataalignmentoffset", 'k').unwrap_or(0),
            bootloader_bytes: bytes("bootloaderareasize", 'm').unwrap_or(0),
        };

        layout.metadata_bytes = layout.metadata_bytes.max(clvm_formats::metadata::label::METADATA_BYTES_MIN);
        let uuid = match args.value("uuid") {
            None => None,
            Some(_) if !args.has_any(&["restorefile", "norestorefile"]) => {
                return Err(session.usage_error("--restorefile is required with --uuid"));
            }
            Some(text) => {
                Some(text.parse().map_err(|e| session.usage_error(format!("Invalid UUID {text}: {e}")))?)
            }
        };

        let mut restored_extents = None;
        if let Some((file, uuid)) = args.value("restorefile").zip(uuid) {
            let (group, _) = backup::read(file.as_ref())
                .map_err(|e| CommandError::failed(format!("Unable to read volume group from {file}: {e}")))?;
            let backed_up = group.pvs.iter().find(|pv| pv.uuid == uuid);
            let backed_up = backed_up.ok_or_else(|| {
                CommandError::failed(format!("Can't find uuid {uuid} in backup file {file}"))
            })?;

            // Keep the extents at their original offset.
            let metadata_bytes =
                backed_up.pe_start.checked_mul(512).and_then(|bytes| bytes.checked_sub(4096));
            let metadata_bytes = metadata_bytes.ok_or_else(|| {
                CommandError::failed(format!(
                    "Invalid pe_start {} in {file}: expected at least 8 sectors",
                    backed_up.pe_start
                ))
            })?;

            if let Some(start) = backed_up.bootloader_start().filter(|_| layout.bootloader_bytes == 0) {
                layout.bootloader_bytes = backed_up.pe_start.saturating_sub(start) * 512;
            }

            let metadata_bytes = metadata_bytes.saturating_sub(layout.bootloader_bytes);

            // Without a metadata area, the alignment offset must position the first extent.
            let alignment_offset = if layout.copies == 0 { metadata_bytes } else { 0 };
            layout = PvLayout { alignment: 512, alignment_offset, metadata_bytes, ..layout };

            let start = backed_up.pe_start * 512;
            let length = (u64::from(backed_up.pe_count) * u64::from(group.extent_size)).saturating_mul(512);
            restored_extents = Some(start..start.saturating_add(length));
        }

        let ignores_metadata =
            args.yes_no_value("metadataignore").unwrap_or(session.conf.is_on("metadata/pvmetadataignore"));
        let bytes = bytes("setphysicalvolumesize", 'm');
        let label_sector = label_sector(session)?;

        Ok(PvCreateOptions { layout, bytes, uuid, restored_extents, label_sector, ignores_metadata })
    }
}

fn label_sector(session: &CommandSession<'_, '_>) -> CommandResult<u64> {
    match session.args.number("labelsector").map_or(1, u64::from) {
        sector @ ..LABEL_SECTORS_MAX => Ok(sector),
        _ => Err(session.usage_error(format!("labelsector must be less than {LABEL_SECTORS_MAX}."))),
    }
}

/// `pvcreate`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let options = PvCreateOptions::of(session)?;
    let _lock = session.lock_global()?;
    let inventory = session.scan_inventory()?;
    let mut result = Ok(());
    let mut names = Vec::new();

    for name in session.args.operands.clone() {
        match check_device(session, &inventory, &name, &options) {
            Ok(()) if names.contains(&name) => {}
            Ok(()) => names.push(name),
            Err(error) => result = Err(session.print_failure(error)),
        }
    }

    // As in lvm2, create either all PVs or none.
    result?;
    let planned = plan(session, &inventory, &names, &options)?;
    write(session, &inventory, &planned)
}

fn check_device(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    name: &str,
    options: &PvCreateOptions,
) -> CommandResult {
    let scan = &inventory.scan;
    let device_index =
        scan.device(name).ok_or_else(|| CommandError::failed(inventory.missing_device_message(name)))?;

    let refused = |message: Option<String>| {
        let summary = format!("{name}: physical volume not initialized.");
        Err(CommandError { code: 5, lines: message.into_iter().chain([summary]).collect() })
    };

    if let Some(other) =
        options.uuid.and_then(|uuid| scan.device_index(uuid)).filter(|other| *other != device_index)
    {
        let uuid = options.uuid.unwrap_or(Uuid::NONE);
        return Err(CommandError::failed(format!(
            "UUID {uuid} already in use on \"{}\".",
            scan.devices[other].name()
        )));
    }

    if let Some(owner) = owner_name(inventory, device_index) {
        if session.args.count("force") < 2 {
            if owner == UNKNOWN_GROUP {
                session.warn(&missing_metadata_message(name));
            }
            return refused(Some(format!(
                "Can't initialize physical volume \"{name}\" of volume group \"{owner}\" without -ff"
            )));
        }

        check_inactive(inventory, device_index)?;
        let prompt =
            format!("Really INITIALIZE physical volume \"{name}\" of volume group \"{owner}\" [y/n]? ");
        if !session.confirm(&prompt) {
            return refused(None);
        }

        session.warn(&format!(
            "WARNING: Forcing physical volume creation on {name} of volume group \"{owner}\""
        ));
    }

    let device_bytes = scan.devices[device_index].size_bytes();
    if let Some(bytes) = options.bytes.filter(|bytes| *bytes != device_bytes) {
        let long = |bytes: u64| Units::default_units().long(bytes / 512);
        let sizes =
            format!("device size {} does not match requested size {}", long(device_bytes), long(bytes));
        if !session.confirm(&format!("WARNING: {name}: {sizes}. Proceed? [y/n]: ")) {
            return refused(None);
        }

        session.warn(&format!("WARNING: Faking size of PV {name}. Don't write outside real device."));
    }

    Ok(())
}

/// The name shown for a VG whose metadata is not visible.
pub const UNKNOWN_GROUP: &str = "[unknown]";

/// Returns lvm2's message for a PV whose label is marked as in use, although no metadata of its VG is visible.
pub fn missing_metadata_message(name: &str) -> String {
    format!("PV {name} is used by a VG but its metadata is missing.")
}

/// Returns the name of the VG that owns the PV on a device. A label may be marked as in use even if no metadata of its VG is
/// visible.
pub fn owner_name(inventory: &Inventory, device_index: usize) -> Option<String> {
    let label = inventory.scan.label(device_index)?;
    let owner = inventory.scan.owner(label.uuid).map(|group| group.name.clone());
    owner.or_else(|| (label.is_used() == Some(true)).then(|| UNKNOWN_GROUP.to_owned()))
}

/// Refuses a PV that holds active volumes, even with `-ff`. A duplicate that the scan ignored is accepted, because no volume uses
/// it.
fn check_inactive(inventory: &Inventory, device_index: usize) -> CommandResult {
    let Some(pv) = inventory.scan.pvs[device_index].as_ref().map(|found| found.label.uuid) else {
        return Ok(());
    };

    let Some(group) = inventory.scan.owner(pv) else { return Ok(()) };
    let name = inventory.scan.devices[device_index].name();
    if group.is_pool_owned() {
        return Err(CommandError::failed(format!(
            "Cannot use {name}: it belongs to a storage pool. Run `{}`, or `{}` if that pool is gone.",
            shell_command!("plinth pool delete {}", group.name),
            shell_command!("wipefs -a {}", name)
        )));
    }

    if let DaemonState::Unresponsive(reason) = &inventory.states.daemon {
        return Err(CommandError::failed(format!("Cannot use {name}: its volumes may be in use: {reason}")));
    }

    let lvs_on_pv =
        || group.lvs.iter().filter(|lv| clvm_formats::volume::mapping::pvs(group, &lv.name).contains(&pv));
    let vg = &group.name;
    let Some(lv) = lvs_on_pv().find(|lv| inventory.states.active(lv).is_some()) else {
        let Some(lv) = lvs_on_pv().next().filter(|_| group.is_shared()) else { return Ok(()) };
        return Err(CommandError::failed(format!(
            "Cannot use {name}: {vg}/{} may be active on another node. Run `{}`, or `{}` if that cluster is gone.",
            lv.name,
            shell_command!("vgremove {}", vg),
            shell_command!("wipefs -a {}", name)
        )));
    };

    Err(CommandError::failed(format!(
        "Cannot use {name}: {vg}/{} is active on it. Run `{}` first.",
        lv.name,
        shell_command!("vgchange -an {}", vg)
    )))
}

/// Refuses a device whose label has changed since the scan: a host that does not take the global lock may have written it.
fn check_unchanged(inventory: &Inventory, device_index: usize) -> CommandResult {
    let device = &inventory.scan.devices[device_index];
    let scanned = inventory.scan.label(device_index);
    let name = device.name();
    let current = scanner::scan(&**device).map_err(|e| CommandError::failed(format!("{name}: {e}")))?.ok();

    // The scan ignores the label on a RAID array member.
    let is_member = |label: &Label| {
        let checks = signatures::ArrayChecks { md_start: true, md_end: true, firmware: true };
        scanned.is_none()
            && signatures::array_member(&**device, label, checks).is_ok_and(|name| name.is_some())
    };

    let current = current.as_ref().map(|found| &found.label);
    if current == scanned || current.is_some_and(is_member) {
        return Ok(());
    }

    Err(CommandError::failed(format!(
        "Cannot use {name}: another command has changed it. Check `{}`, and try again.",
        shell_command!("pvs {}", name)
    )))
}

/// Checks that the device is not in use, for example by a mounted file system.
pub(super) fn check_not_in_use(name: &str) -> CommandResult {
    match clvm_api::store::is_used(name.as_ref()) {
        Ok(true) => {
            let message = format!("Can't open {name} exclusively.  Mounted filesystem?");
            Err(CommandError {
                code: 5,
                lines: vec![message, format!("Cannot use {name}: device is in use")],
            })
        }
        // The check fails for the node daemon's devices, which have no device file.
        _ => Ok(()),
    }
}

/// A PV that is about to be created.
pub struct PlannedPv {
    pub device_index: usize,
    pub label: Label,
    wipe: Vec<Signature>,
    ignores_metadata: bool,
}

/// Plans PVs on devices that have been checked, and asks before wiping signatures. Nothing is written.
///
/// # Errors
/// A device has a signature that the user wants to keep, or is too small.
pub fn plan(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    names: &[String],
    options: &PvCreateOptions,
) -> CommandResult<Vec<PlannedPv>> {
    names.iter().try_for_each(|name| check_not_in_use(name))?;
    let mut planned = Vec::new();

    for name in names {
        let device_index = inventory
            .scan
            .device(name)
            .ok_or_else(|| CommandError::failed(inventory.missing_device_message(name)))?;

        let device = &*inventory.scan.devices[device_index];
        let found = signatures::find(device).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;

        // An existing PV label needs no wiping, because the new label overwrites it.
        let found: Vec<Signature> =
            found.into_iter().filter(|signature| signature.name != "LVM2_member").collect();
        for signature in &found {
            let detected =
                format!("{} signature detected on {name} at offset {}", signature.name, signature.offset);

            // lvm2 does not accept a partitioned disk, even with --force.
            let is_forced = session.args.has("force") && !["dos", "gpt"].contains(&signature.name);
            if !is_forced && !session.confirm(&format!("WARNING: {detected}. Wipe it? [y/n]: ")) {
                let lines = [
                    format!("Aborted wiping of {}.", signature.name),
                    "1 existing signature left on the device.".to_owned(),
                ];
                return Err(CommandError {
                    code: 5,
                    lines: lines
                        .into_iter()
                        .chain([format!("{name}: physical volume not initialized.")])
                        .collect(),
                });
            }
        }

        let uuid = options.uuid.unwrap_or_else(|| Uuid::random(&mut reactor::SystemEntropy));
        let bytes = options.bytes.unwrap_or(device.size_bytes());
        let min_bytes = session.conf.number("devices/pv_min_size")?.unsigned_abs() * 1024;
        if device.size_bytes() < min_bytes {
            return Err(CommandError::failed(format!(
                "Cannot use {name}: device is too small (pv_min_size)"
            )));
        }

        let label = Label::plan(uuid, bytes, &options.layout)
            .map_err(|e| CommandError::failed(format!("{name}: {e}.")))?;
        let data = label.data_area();
        if let Some(Range { start, end }) = options.restored_extents
            && (data.offset != start || data.end() < end)
        {
            return Err(CommandError::failed(format!(
                "Cannot use {name}: the restore file has extents in bytes {start} to {end}, but the new PV would have its data in bytes \
                 {} to {}. Check the device's size, --pvmetadatacopies and --bootloaderareasize.",
                data.offset,
                data.end()
            )));
        }

        let label = Label { sector: options.label_sector, ..label };
        planned.push(PlannedPv {
            device_index,
            label,
            wipe: found,
            ignores_metadata: options.ignores_metadata,
        });
    }

    Ok(planned)
}

/// Wipes the signatures and writes the labels. The caller holds the global lock.
///
/// # Errors
/// A device has changed since the scan, or a write failed.
pub fn write(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    planned: &[PlannedPv],
) -> CommandResult {
    planned.iter().try_for_each(|pv| check_unchanged(inventory, pv.device_index))?;
    for PlannedPv { device_index, label, wipe, ignores_metadata } in planned {
        let device = &*inventory.scan.devices[*device_index];
        let name = device.name();

        if !session.is_test() {
            for signature in wipe.iter() {
                session.print_message(&format!("Wiping {} signature on {name}.", signature.name));
            }

            let written = signatures::wipe(device, wipe)
                .and_then(|()| pv::write_with_areas(device, label, *ignores_metadata));
            written.map_err(|e| {
                CommandError::failed(format!("Failed to write physical volume \"{name}\": {e}"))
            })?;
        }

        session.print_message(&format!("Physical volume \"{name}\" successfully created."));
    }

    let pvs: Vec<_> = planned.iter().map(|pv| (pv.device_index, Some(pv.label.uuid))).collect();
    session.record_devices(&inventory.scan, &pvs, true)
}

/// `pvremove`
pub fn remove(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let _lock = session.lock_global()?;
    let inventory = session.scan_inventory()?;
    let mut result = Ok(());

    for name in session.args.operands.clone() {
        if let Err(error) = remove_pv(session, &inventory, &name) {
            result = Err(session.print_failure(error));
        }
    }
    result
}

fn remove_pv(session: &mut CommandSession<'_, '_>, inventory: &Inventory, name: &str) -> CommandResult {
    let scan = &inventory.scan;
    let device_index =
        scan.device(name).ok_or_else(|| CommandError::failed(inventory.missing_device_message(name)))?;
    if scan.label(device_index).is_none() {
        let message = format!("No PV found on device {name}.");

        // A device that could not be read may still have a label.
        let is_unlabeled = || {
            scanner::scan(&*scan.devices[device_index]).is_ok_and(|found| found == Err(LabelError::NotFound))
        };
        if !session.args.has("force") || !is_unlabeled() {
            return Err(CommandError::failed(message));
        }

        session.print_message(&message);
        return Ok(());
    }

    if let Some(owner) = owner_name(inventory, device_index) {
        let summary = format!("{name}: physical volume label not removed.");
        if session.args.count("force") < 2 {
            let lines = [
                if owner == UNKNOWN_GROUP {
                    missing_metadata_message(name)
                } else {
                    format!("PV {name} is used by VG {owner} so please use vgreduce first.")
                },
                "(If you are certain you need pvremove, then confirm by using --force twice.)".to_owned(),
            ];
            return Err(CommandError { code: 5, lines: lines.into_iter().chain([summary]).collect() });
        }

        check_inactive(inventory, device_index)?;
        session.warn(&format!("WARNING: PV {name} is used by VG {owner}."));

        let prompt =
            format!("Really WIPE LABELS from physical volume \"{name}\" of volume group \"{owner}\" [y/n]? ");
        if !session.confirm(&prompt) {
            return Err(CommandError::failed(summary));
        }

        session
            .warn(&format!("WARNING: Wiping physical volume label from {name} of volume group \"{owner}\""));
    }

    check_not_in_use(name)?;
    check_unchanged(inventory, device_index)?;

    if !session.is_test() {
        pv::remove(&*scan.devices[device_index]).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;
    }

    session.print_message(&format!("Labels on physical volume \"{name}\" successfully wiped."));
    session.record_devices(scan, &[(device_index, None)], false)
}
