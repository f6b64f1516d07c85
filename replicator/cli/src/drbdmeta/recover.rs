//! `apply-al` and `check-resize`, which prepare metadata before a device is attached.

use replicator_formats::ondisk::activity_log::replay;
use replicator_formats::ondisk::change::{recover, relocate};
use replicator_formats::ondisk::{MetadataLocation, SuperblockFlags};
use tool::ExitError;

use super::{DrbdmetaContext, ExistingMetadata, code, size};

/// Applies the activity log to the bitmap. If the device has grown, also moves the metadata to its new end.
pub fn apply(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    if let Ok(found) = context.find_in(context.device.bytes) {
        let clean = apply_to(context, &found)?;
        context.record_device_size(&clean.superblock);
        return Ok(0);
    }
    match context.find_metadata_at_old_end() {
        Some((found, _)) => move_to_end(context, &found),
        None => Err(context.find().err().unwrap_or_else(|| ExitError::already_reported(code::NO))),
    }
}

fn apply_to(
    context: &mut DrbdmetaContext<'_, '_>,
    found: &ExistingMetadata,
) -> Result<ExistingMetadata, ExitError> {
    let log = context.device.read(found.layout.log, found.layout.log_bytes())?;
    let replay = replay(log.chunks(4096));
    let recovery = recover(&found.superblock, &found.layout, &replay).map_err(|e| {
        ExitError::new(
            code::NO,
            format!("{}: {e}; run invalidate to force a full resync", context.device.path),
        )
    })?;

    if replay.corrupt_blocks > 0 && found.superblock.needs_recovery() {
        context.t.print_stderr(&format!("{} corrupt AL transactions found\n", replay.corrupt_blocks));
    }

    for extent in &recovery.extents_beyond_end {
        context.t.print_stderr(&format!("extent {extent} is beyond the end of the bitmap\n"));
    }

    if recovery.steps.is_empty() {
        return Ok(*found);
    }

    let bits = context.device.change(&recovery.steps)?;
    if !replay.extents.is_empty() && found.superblock.flags.has(SuperblockFlags::PRIMARY) {
        context.t.print_stderr(&format!(
            "Marked additional {} as out-of-sync based on AL.\n",
            size::text(bits * 4)
        ));
    } else if replay.transactions > 0 && found.superblock.flags.has(SuperblockFlags::PRIMARY) {
        context.t.print_stderr("Nothing to do.\n");
    }

    Ok(ExistingMetadata { superblock: recovery.clean, layout: found.layout })
}

/// Moves the internal metadata to the new end of a device that has grown.
pub fn check_resize(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    if context.location != MetadataLocation::Internal {
        return Err(ExitError::new(
            code::NO,
            "check-resize applies only to internal metadata; external metadata does not move when the device grows",
        ));
    }

    if let Ok(found) = context.find_in(context.device.bytes) {
        context.record_device_size(&found.superblock);
        return Ok(0);
    }

    match context.find_metadata_at_old_end() {
        Some((found, _)) => move_to_end(context, &found),
        None => Err(context.find().err().unwrap_or_else(|| ExitError::already_reported(code::NO))),
    }
}

fn move_to_end(context: &mut DrbdmetaContext<'_, '_>, found: &ExistingMetadata) -> Result<i32, ExitError> {
    context.t.print_stderr("Moving the internal meta data to its proper location\n");
    let found = apply_to(context, found)?;
    let moved = relocate(&found.superblock, &found.layout, context.device.bytes);
    let (_, steps) =
        moved.map_err(|e| ExitError::new(code::DATA, format!("{}: {e}", context.device.path)))?;

    context.device.change(&steps)?;
    context.record_device_size(&found.superblock);
    context.t.print("Internal drbd meta data successfully moved.\n");
    Ok(0)
}
