//! `pvck`: shows and checks the label and metadata on a device.

use clvm_api::store::Device;
use clvm_formats::metadata::label::{Area, LABEL_SECTORS_MAX, Label, LabelError};
use clvm_formats::metadata::scan::{FoundArea, FoundPv};

use super::dump::{self, describe_text_copy};
use crate::error::{CommandError, CommandResult};
use crate::session::CommandSession;

/// `pvck`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("repair") {
        return super::repair::run(session);
    }

    let mut result = Ok(());
    for name in session.args.operands.clone() {
        if let Err(error) = check_pv(session, &name) {
            result = Err(session.print_failure(error));
        }
    }
    result
}

fn check_pv(session: &mut CommandSession<'_, '_>, name: &str) -> CommandResult {
    let inventory = session.scan_inventory()?;
    let dump = session.args.value("dump").map(str::to_owned);

    // A dump can also be taken from an image file that is not among the scanned devices.
    let is_image = dump.is_some() && std::path::Path::new(name).is_file();
    let device = match inventory.scan.device(name) {
        Some(index) => inventory.scan.devices[index].clone(),
        None if is_image => {
            (session.open)(name.as_ref()).map_err(|e| CommandError::failed(format!("{name}: {e}")))?
        }
        None => return Err(CommandError::failed(format!("Cannot access device {name}."))),
    };

    let device: &dyn Device = &*device;
    let found =
        clvm_api::store::scanner::scan(device).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;

    if dump.as_deref() == Some("metadata_search") {
        return dump::search(session, device, found.as_ref().ok());
    }
    if let (Some("headers"), Err(error)) = (dump.as_deref(), &found) {
        return dump_damaged_label(session, device, error);
    }

    let found = found.map_err(|e| CommandError::failed(format!("{name}: {e}.")))?;
    match dump.as_deref() {
        None => print_summary(session, name, &found),
        Some("headers") => dump_headers(session, device, &found),
        Some("metadata") => dump::current_text(session, &found),
        Some("metadata_all") => dump::search(session, device, Some(&found)),
        Some("metadata_area") => dump::area(session, device, &found),
        Some(_) => Err(session.usage_error(
            "Invalid --dump value. Use headers, metadata, metadata_all, metadata_area or metadata_search.",
        )),
    }
}

/// Prints the label and the metadata areas, and reports any corruption.
fn print_summary(session: &mut CommandSession<'_, '_>, name: &str, found: &FoundPv) -> CommandResult {
    session.print_message(&format!("Found label on {name}, sector {}, type=LVM2 001", found.label.sector));
    let mut result = Ok(());

    for FoundArea { area, header, committed, .. } in &found.areas {
        session
            .print_message(&format!("Found text metadata area: offset={}, size={}", area.offset, area.bytes));

        let corruption = header.as_ref().err().or(committed.as_ref().and_then(|copy| copy.as_ref().err()));
        if let Some(corruption) = corruption {
            result = Err(session.print_failure(CommandError::failed(format!(
                "{name}: bad metadata area at offset {}: {corruption}.",
                area.offset
            ))));
        }
    }

    result
}

/// Reads a little-endian integer of `count` bytes.
fn read_le(bytes: &[u8], position: usize, count: usize) -> u64 {
    bytes
        .get(position..position + count)
        .map_or(0, |field| field.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

/// Appends the lines that describe a list of areas. The list starts at byte `position`, and its entries are numbered from `first`.
/// Returns the byte position after the list, and the next entry number.
fn describe_areas(
    lines: &mut Vec<String>,
    header_name: &str,
    position: usize,
    first: usize,
    areas: &[Area],
    label: &str,
) -> (usize, usize) {
    let mut position = position;
    let mut number = first;
    let end = Area { offset: 0, bytes: 0 };
    for area in areas.iter().chain([&end]) {
        let label = if area.offset == 0 {
            "location list end".to_owned()
        } else {
            format!("location of {label} area")
        };

        lines.push(format!("{header_name}.disk_locn[{number}] at {position} # {label}"));
        lines.push(format!("{header_name}.disk_locn[{number}].offset {}", area.offset));
        lines.push(format!("{header_name}.disk_locn[{number}].size {}", area.bytes));
        position += 16;
        number += 1;
    }

    (position, number)
}

/// Implements `--dump headers` without a valid label: prints the fields of the sector that normally holds it. Unlike in lvm2, the
/// command then fails, as it did in earlier releases.
fn dump_damaged_label(
    session: &mut CommandSession<'_, '_>,
    device: &dyn Device,
    error: &LabelError,
) -> CommandResult {
    let mut bytes = [0; 512];
    device.read(512, &mut bytes).map_err(|e| CommandError::failed(format!("{}: {e}", device.name())))?;

    let lines = [
        "label_header at 512".to_owned(),
        format!("label_header.id {}", bytes[..8].escape_ascii()),
        format!("label_header.sector {}", read_le(&bytes, 8, 8)),
        format!("label_header.crc 0x{:08x}", read_le(&bytes, 16, 4)),
        format!("label_header.offset {}", read_le(&bytes, 20, 4)),
        format!("label_header.type {}", bytes[24..32].escape_ascii()),
        "pv_header at 544".to_owned(),
        format!("pv_header.pv_uuid {}", bytes[32..64].escape_ascii()),
        format!("pv_header.device_size {}", read_le(&bytes, 64, 8)),
    ];

    session.print_message(&crate::escaping::lines(&lines));
    Err(CommandError::failed(format!("{}: {error}.", device.name())))
}

/// Implements `--dump headers`.
fn dump_headers(session: &mut CommandSession<'_, '_>, device: &dyn Device, found: &FoundPv) -> CommandResult {
    let failed = |e: std::io::Error| CommandError::failed(format!("{}: {e}", device.name()));
    let Label { sector, uuid, device_bytes, data, metadata, extension } = &found.label;
    let start = (*sector).min(LABEL_SECTORS_MAX) * 512;
    let mut bytes = [0; 512];

    device.read(start, &mut bytes).map_err(failed)?;
    let uuid = String::from_utf8_lossy(uuid.as_bytes()).into_owned();
    let header = start as usize + 32;
    let mut lines = vec![
        format!("label_header at {start}"),
        "label_header.id LABELONE".to_owned(),
        format!("label_header.sector {sector}"),
        format!("label_header.crc 0x{:08x}", read_le(&bytes, 16, 4)),
        format!("label_header.offset {}", read_le(&bytes, 20, 4)),
        "label_header.type LVM2 001".to_owned(),
        format!("pv_header at {header}"),
        format!("pv_header.pv_uuid {uuid}"),
        format!("pv_header.device_size {device_bytes}"),
    ];

    let (position, next) = describe_areas(&mut lines, "pv_header", header + 40, 0, data, "data");
    let (position, _) = describe_areas(&mut lines, "pv_header", position, next, metadata, "metadata");

    if let Some(extension) = extension {
        lines.push(format!("pv_header_extension at {position}"));
        lines.push(format!("pv_header_extension.version {}", extension.version));
        lines.push(format!("pv_header_extension.flags {}", extension.flags));

        describe_areas(
            &mut lines,
            "pv_header_extension",
            position + 8,
            0,
            &extension.bootloader,
            "bootloader",
        );
    }

    let mut result = Ok(());
    for (count, found) in found.areas.iter().enumerate() {
        let header_name = format!("mda_header_{}", count + 1);
        let offset = found.area.offset;
        device.read(offset, &mut bytes).map_err(failed)?;

        let magic: String = bytes[4..20].iter().map(|byte| format!("{byte:02x}")).collect();
        lines.push(format!("{header_name} at {offset} # metadata area"));
        lines.push(format!("{header_name}.checksum 0x{:x}", read_le(&bytes, 0, 4)));
        lines.push(format!("{header_name}.magic 0x{magic}"));
        lines.push(format!("{header_name}.version {}", read_le(&bytes, 20, 4)));
        lines.push(format!("{header_name}.start {}", read_le(&bytes, 24, 8)));
        lines.push(format!("{header_name}.size {}", read_le(&bytes, 32, 8)));

        for (slot, slot_name) in ["commit", "precommit"].into_iter().enumerate() {
            let position = 40 + 24 * slot;
            let header_name = format!("{header_name}.raw_locn[{slot}]");
            lines.push(format!("{header_name} at {} # {slot_name}", offset + position as u64));
            lines.push(format!("{header_name}.offset {}", read_le(&bytes, position, 8)));
            lines.push(format!("{header_name}.size {}", read_le(&bytes, position + 8, 8)));
            lines.push(format!("{header_name}.checksum 0x{:x}", read_le(&bytes, position + 16, 4)));
            lines.push(format!("{header_name}.flags 0x{:x}", read_le(&bytes, position + 20, 4)));
        }

        match (&found.header, &found.committed) {
            (Err(corruption), _) | (_, Some(Err(corruption))) => {
                result = Err(session.print_failure(CommandError::failed(format!(
                    "CHECK: bad metadata area at offset {offset}: {corruption}"
                ))));
            }
            (Ok(_), Some(Ok(copy))) => {
                lines.push(describe_text_copy(found, copy));
            }
            (Ok(_), None) => {}
        }
    }

    session.print_message(&crate::escaping::lines(&lines));
    result
}
