//! Creates and wipes metadata.

use replicator_engine::local::disk_records;
use replicator_formats::ondisk::{
    BLOCK_BYTES, LayoutError, LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES, Superblock,
    SuperblockError, change,
};
use tool::ExitError;

use super::contents::{DeviceContents, PROBE_BYTES, detect_contents};
use super::{DrbdmetaContext, ExistingMetadata, code, convert, size};

/// The largest request size that a peer can accept.
const PEER_REQUEST_BYTES_MAX: u64 = 1 << 20;

/// The activity log stripes from the command line, with `defaults` for the values that it does not specify.
pub fn stripes(context: &DrbdmetaContext<'_, '_>, defaults: LogStripes) -> Result<LogStripes, ExitError> {
    let count = context.args.option('s').map(|text| size::parse(text, 1)).transpose()?;
    let bytes = context.args.option('z').map(|text| size::parse(text, 1024)).transpose()?;
    let number = |value: u64| u32::try_from(value).map_err(|_| layout_exit_error(&LayoutError::LogTooLarge));
    let count = count.map(number).transpose()?.unwrap_or(defaults.count());
    let blocks = bytes.map(|bytes| number(bytes / BLOCK_BYTES)).transpose()?.unwrap_or(defaults.blocks());

    LogStripes::new(count, blocks).map_err(|e| layout_exit_error(&e))
}

pub fn layout_exit_error(error: &LayoutError) -> ExitError {
    ExitError::new(code::VALUE, error.to_string())
}

/// `create-md`
pub fn create(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let stripes = stripes(context, LogStripes::default())?;
    let peer = context.args.option('p').map_or(Ok(0), |text| size::parse(text, 1))?;
    if peer > PEER_REQUEST_BYTES_MAX {
        let reason =
            format!("--peer-max-bio-size {peer} is too large; the maximum is {PEER_REQUEST_BYTES_MAX}");
        return Err(ExitError::new(code::VALUE, reason));
    }

    check_max_peers(context)?;
    let layout = context.layout(stripes)?;
    let found = context.find_in(context.device.bytes).ok();
    let moved = if found.is_none() { context.find_metadata_at_old_end() } else { None };

    if let Some(found) = &found {
        confirm_replace(context, found, stripes)?;
    } else if moved.is_some() {
        context.confirm(
            "The device has grown and has metadata at its former end, which check-resize would move.\nDo you really want to create new \
             metadata and lose the recorded state of the data?",
        )?;
    } else if convert::confirm_v09_loss(context)?.is_none() {
        confirm_unusable(context, &layout)?;
    }

    confirm_data_overwrite(context, &layout)?;
    let sectors = context.device.bytes / SECTOR_BYTES;
    let kib = layout.bitmap_bytes_of(sectors) / 1024;
    context.t.print_stderr(&format!("initializing bitmap ({}) to all zero\n", size::text(kib)));

    let superblock = Superblock { peer_request_bytes: peer as u32, ..Superblock::default() };
    let superblock =
        superblock.inherit_disk_identity(found.or(moved.map(|(found, _)| found)).map(|f| f.superblock));
    context.t.print("initializing activity log\nWriting meta data...\n");
    context.device.change(&change::create(&superblock, &layout, sectors))?;
    context.record_device_size(&superblock);
    context.t.print("New drbd meta data block successfully created.\n");
    Ok(0)
}

/// Validates DRBD 9's `--max-peers`, and reports that no space is reserved for further peers.
fn check_max_peers(context: &mut DrbdmetaContext<'_, '_>) -> Result<(), ExitError> {
    let Some(text) = context.args.option('M') else { return Ok(()) };
    match text.parse::<u8>() {
        Ok(1) => {}
        Ok(2..=31) => context.t.print_stderr(&format!(
            "--max-peers {text} has no effect: the metadata has one bitmap, because Plinth replicates between two nodes\n"
        )),
        _ => {
            let reason = format!("invalid value \"{text}\" for --max-peers: expected a number from 1 to 31");
            return Err(ExitError::new(code::VALUE, reason));
        }
    }

    Ok(())
}

/// Asks for confirmation before overwriting DRBD metadata that Plinth cannot use.
fn confirm_unusable(context: &mut DrbdmetaContext<'_, '_>, layout: &MetadataLayout) -> Result<(), ExitError> {
    let block = context.device.read(layout.superblock, BLOCK_BYTES)?;
    if matches!(
        Superblock::decode(&block, context.location, context.device.bytes),
        Ok(_) | Err(SuperblockError::Magic(_))
    ) {
        return Ok(());
    }

    let path = context.device.path.clone();
    let at = layout.superblock;
    context.confirm(&format!(
        "{path} has metadata with a different layout at byte {at}.\nDo you really want to overwrite it?"
    ))
}

fn confirm_replace(
    context: &mut DrbdmetaContext<'_, '_>,
    found: &ExistingMetadata,
    stripes: LogStripes,
) -> Result<(), ExitError> {
    let path = context.device.path.clone();
    let at = found.layout.superblock;
    if context.location == MetadataLocation::Internal && found.layout.stripes != stripes {
        let reason = format!(
            "{path} has metadata with a different activity log layout at byte {at}. To change only the layout, run dump-md > FILE, \
             then restore-md FILE with the new --al-stripes and --al-stripe-size-kB. To create new metadata, run wipe-md first"
        );
        return Err(ExitError::new(code::NEEDS_OTHER_COMMAND, reason));
    }

    context.confirm(&format!(
        "{path} already has valid metadata at byte {at}. New metadata discards the recorded state of the data.\nDo you really want to \
         overwrite it?"
    ))
}

/// Asks for confirmation before overwriting what looks like data, and refuses if data would certainly be lost.
pub fn confirm_data_overwrite(
    context: &mut DrbdmetaContext<'_, '_>,
    layout: &MetadataLayout,
) -> Result<(), ExitError> {
    let contents = detect_contents(&context.device.read(0, PROBE_BYTES)?);
    let MetadataLayout { superblock, log, bitmap, .. } = *layout;

    if contents != DeviceContents::Empty {
        context.t.print(&format!("md_offset {superblock}\nal_offset {log}\nbm_offset {bitmap}\n\n"));
    }

    let refuse = |format_name, reason: &str| {
        let advice = "if you no longer need the data, zero the start of the device";
        Err(ExitError::new(
            code::DATA,
            format!("{format_name} on {}: {reason}; {advice}", context.device.path),
        ))
    };

    match contents {
        DeviceContents::Empty => Ok(()),
        DeviceContents::Data => {
            context.t.print("Found some data\n\n ==> This might destroy existing data! <==\n");
            context.confirm("Do you want to proceed?")
        }
        DeviceContents::Recognized(format_name, _) if context.location != MetadataLocation::Internal => {
            refuse(format_name, "the metadata would overwrite its data")
        }
        DeviceContents::Recognized(format_name, None) => {
            refuse(format_name, "the metadata would overwrite its end")
        }
        DeviceContents::Recognized(format_name, Some(used)) => {
            context.t.print(&format!(
                "Found {format_name}\n{:12} kB data area apparently used\n{:12} kB left usable by current configuration\n",
                used / 1024,
                bitmap / 1024
            ));

            if used > bitmap {
                return refuse(
                    format_name,
                    "the metadata would overwrite its end. Shrink it, or put the metadata on another device",
                );
            }

            context.confirm("The metadata appears to fit after the existing data, but this is only an estimate. Do you want to proceed?")
        }
    }
}

/// `wipe-md`
pub fn wipe(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let Ok(found) = context.find_in(context.device.bytes) else {
        if let Some(layout) = convert::confirm_v09_loss(context)? {
            return wipe_at(context, &layout);
        }

        context.t.print_stderr("There is no metadata to wipe out.\n");
        return release_disks(context);
    };

    let snapshot_warning = match found.superblock.snapshot_uuid {
        0 => "",
        _ => {
            "This disk has divergence snapshots (see `plinth replica snapshots`). They cannot be read without this metadata.\n"
        }
    };

    context.confirm(&format!("{snapshot_warning}Do you really want to wipe out the DRBD meta data?"))?;
    wipe_at(context, &found.layout)
}

fn wipe_at(context: &mut DrbdmetaContext<'_, '_>, layout: &MetadataLayout) -> Result<i32, ExitError> {
    context.t.print("Wiping meta data...\n");
    context.device.change(&change::wipe(layout))?;
    context.minor.remove_size_record(context.t);
    context.t.print("DRBD meta data block successfully wiped out.\n");
    release_disks(context)
}

/// Lets other writers use the disks of a volume that drbd.conf does not list.
fn release_disks(context: &DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let path = &context.device.path;

    disk_records::forget_metadata(&context.t.root, path, context.location)
        .map_err(|error| format!("cannot remove the record of {path}: {error}"))?;
    Ok(0)
}
