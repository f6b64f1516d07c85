//! `convert-md`, and the detection of DRBD 9 metadata that other commands would destroy.

use replicator_formats::ondisk::v09::Conversion;
use replicator_formats::ondisk::{
    BLOCK_BYTES, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockError,
};
use tool::ExitError;

use super::{DrbdmetaContext, code};

/// Converts DRBD 9 metadata to v08.
pub fn convert(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let path = context.device.path.clone();
    let bytes = context.device.bytes;
    if context.find_in(bytes).is_ok() {
        context.t.print(&format!("{path} already has v08 metadata.\n"));
        return Ok(0);
    }

    let at = context.layout(LogStripes::default())?.superblock;
    if find_v09(context)?.is_some_and(|layout| layout.superblock != at) {
        let reason = format!(
            "{path} has grown; run DRBD 9's `drbdadm check-resize` to move its metadata, then convert it"
        );
        return Err(ExitError::new(code::NEEDS_OTHER_COMMAND, reason));
    }

    let refuse = |e| ExitError::new(code::NO, format!("{path}: cannot convert the metadata: {e}"));
    let block = context.device.read(at, BLOCK_BYTES)?;
    let conversion = Conversion::plan(&block, context.location, bytes).map_err(refuse)?;
    let log = context.device.read(conversion.layout.log, conversion.layout.log_bytes())?;

    conversion.check_log(&log).map_err(refuse)?;
    context.confirm(&format!(
        "{path} has DRBD 9 (v09) metadata. The conversion keeps the data and its recorded state, but DRBD 9 must convert the metadata \
         back before it can use the disk again.\nDo you want to convert it to v08?"
    ))?;

    let device = &context.device;
    device.change(&conversion.begin())?;

    for part in conversion.moves() {
        device.change(&[conversion.extract(part, &device.read(part.from, part.len)?)])?;
    }

    device.change(&conversion.finish())?;
    context.record_device_size(&conversion.superblock);
    context
        .t
        .print(&format!("Converted the metadata of {path} to v08: {}\n", conversion.superblock.generation()));
    Ok(0)
}

/// Looks for DRBD 9 metadata, also where the device ended before it grew. Only the superblock's offset in the result is meaningful.
pub fn find_v09(context: &DrbdmetaContext<'_, '_>) -> Result<Option<MetadataLayout>, ExitError> {
    let DrbdmetaContext { device, location, .. } = context;
    let former_bytes = context.minor.known_size(context.t, &device.path);
    let former_bytes =
        former_bytes.filter(|bytes| *bytes < device.bytes && *location == MetadataLocation::Internal);
    for bytes in [Some(device.bytes), former_bytes].into_iter().flatten() {
        let Ok(layout) = MetadataLayout::new(*location, bytes, LogStripes::default()) else { continue };
        let block = device.read(layout.superblock, BLOCK_BYTES)?;
        if Superblock::decode(&block, *location, bytes) == Err(SuperblockError::Version09) {
            return Ok(Some(layout));
        }
    }

    Ok(None)
}

/// If the device has DRBD 9 metadata, asks for confirmation before it is destroyed, and returns where it is.
pub fn confirm_v09_loss(context: &mut DrbdmetaContext<'_, '_>) -> Result<Option<MetadataLayout>, ExitError> {
    let Some(layout) = find_v09(context)? else { return Ok(None) };
    let path = context.device.path.clone();
    let at = layout.superblock;
    context.confirm(&format!(
        "{path} has DRBD 9 (v09) metadata at byte {at}. To keep the recorded state of the data, run `drbdadm convert-md` instead.\n\
         Do you really want to overwrite it?"
    ))?;

    Ok(Some(layout))
}
