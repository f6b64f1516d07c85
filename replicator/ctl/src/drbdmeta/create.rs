//! Creates and wipes metadata.

use replicator_ondisk::{
    BLOCK_BYTES, LayoutError, LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES, Superblock,
    SuperblockError, change,
};
use tool::ExitError;

use super::contents::{DeviceContents, PROBE_BYTES, look};
use super::{DrbdmetaContext, ExistingMetadata, code, size};

/// The largest request size that a peer can accept.
const PEER_REQUEST_BYTES_MAX: u64 = 1 << 20;

/// The activity log stripes from the command line, with defaults from `usual`.
pub fn stripes(work: &DrbdmetaContext<'_, '_>, usual: LogStripes) -> Result<LogStripes, ExitError> {
    let count = work.given.option('s').map(|text| size::parse(text, 1)).transpose()?;
    let bytes = work.given.option('z').map(|text| size::parse(text, 1024)).transpose()?;
    let number = |value: u64| u32::try_from(value).map_err(|_| refused(&LayoutError::LogTooLarge));
    let count = count.map(number).transpose()?.unwrap_or(usual.count());
    let blocks = bytes.map(|bytes| number(bytes / BLOCK_BYTES)).transpose()?.unwrap_or(usual.blocks());
    LogStripes::new(count, blocks).map_err(|e| refused(&e))
}

pub fn refused(error: &LayoutError) -> ExitError {
    ExitError::new(code::VALUE, error.to_string())
}

/// `create-md`
pub fn create(work: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let stripes = stripes(work, LogStripes::default())?;
    let peer = work.given.option('p').map_or(Ok(0), |text| size::parse(text, 1))?;
    if peer > PEER_REQUEST_BYTES_MAX {
        let why = format!("--peer-max-bio-size {peer}: at most {PEER_REQUEST_BYTES_MAX}");
        return Err(ExitError::new(code::VALUE, why));
    }
    let layout = layout(work, stripes)?;
    let found = work.find_in(work.device.bytes).ok();
    let moved = if found.is_none() { work.find_metadata_at_old_end() } else { None };
    if let Some(found) = &found {
        replace(work, found, stripes)?;
    } else if moved.is_some() {
        work.confirm(
            "The device has grown, and has metadata at its former end, which check-resize would move.\n\
             Do you really want new ones, which forget what is known of its data?",
        )?;
    } else {
        confirm_unusable(work, &layout)?;
    }
    confirm_data_overwrite(work, &layout)?;
    let sectors = work.device.bytes / SECTOR_BYTES;
    let kib = layout.bitmap_bytes_of(sectors) / 1024;
    work.t.complain(&format!("initializing bitmap ({}) to all zero\n", size::text(kib)));
    let superblock = Superblock { peer_request_bytes: peer as u32, ..Superblock::default() };
    let superblock =
        superblock.inherit_disk_identity(found.or(moved.map(|(found, _)| found)).map(|f| f.superblock));
    work.t.print("initializing activity log\nWriting meta data...\n");
    work.device.change(&change::create(&superblock, &layout, sectors))?;
    work.remember(&superblock);
    work.t.print("New drbd meta data block successfully created.\n");
    Ok(0)
}

/// Asks for confirmation before overwriting DRBD metadata that Plinth cannot use.
fn confirm_unusable(work: &mut DrbdmetaContext<'_, '_>, layout: &MetadataLayout) -> Result<(), ExitError> {
    let block = work.device.read(layout.superblock, BLOCK_BYTES)?;
    let kind = match Superblock::decode(&block, work.place, work.device.bytes) {
        Ok(_) | Err(SuperblockError::Magic(_)) => return Ok(()),
        Err(SuperblockError::Version09) => "metadata of DRBD 9 (v09)",
        Err(_) => "metadata with another layout",
    };
    let (path, at) = (work.device.path.clone(), layout.superblock);
    work.confirm(&format!("{path} has {kind} at byte {at}.\nDo you really want to overwrite them?"))
}

pub fn layout(work: &DrbdmetaContext<'_, '_>, stripes: LogStripes) -> Result<MetadataLayout, ExitError> {
    let layout = MetadataLayout::new(work.place, work.device.bytes, stripes);
    layout.map_err(|e| ExitError::new(code::VALUE, format!("{}: {e}", work.device.path)))
}

fn replace(
    work: &mut DrbdmetaContext<'_, '_>,
    found: &ExistingMetadata,
    stripes: LogStripes,
) -> Result<(), ExitError> {
    let (path, at) = (work.device.path.clone(), found.layout.superblock);
    if work.place == MetadataLocation::Internal && found.layout.stripes != stripes {
        let why = format!(
            "{path} has metadata with another activity log at byte {at}. To change only that: dump-md > FILE, then restore-md \
             with the new --al-stripes and --al-stripe-size-kB, and FILE. For new metadata: wipe-md first"
        );
        return Err(ExitError::new(code::ELSEWHERE, why));
    }
    work.confirm(&format!(
        "{path} has valid metadata already, at byte {at}. New ones forget what is known of its data.\n\
         Do you really want to overwrite them?"
    ))
}

/// Asks for confirmation before overwriting what looks like data, and refuses if data would certainly be lost.
pub fn confirm_data_overwrite(
    work: &mut DrbdmetaContext<'_, '_>,
    layout: &MetadataLayout,
) -> Result<(), ExitError> {
    let contents = look(&work.device.read(0, PROBE_BYTES)?);
    let MetadataLayout { superblock, log, bitmap, .. } = *layout;
    if contents != DeviceContents::Nothing {
        work.t.print(&format!("md_offset {superblock}\nal_offset {log}\nbm_offset {bitmap}\n\n"));
    }
    let lost = |what, why: &str| {
        let advice = "zero its first part if they are not needed any more";
        Err(ExitError::new(code::DATA, format!("{what} on {}: {why}; {advice}", work.device.path)))
    };
    match contents {
        DeviceContents::Nothing => Ok(()),
        DeviceContents::Data => {
            work.t.print("Found some data\n\n ==> This might destroy existing data! <==\n");
            work.confirm("Do you want to proceed?")
        }
        DeviceContents::Known(what, _) if work.place != MetadataLocation::Internal => {
            lost(what, "the metadata would overwrite its data")
        }
        DeviceContents::Known(what, None) => lost(what, "the metadata would overwrite its end"),
        DeviceContents::Known(what, Some(used)) => {
            work.t.print(&format!(
                "Found {what}\n{:12} kB data area apparently used\n{:12} kB left usable by current configuration\n",
                used / 1024,
                bitmap / 1024
            ));
            if used > bitmap {
                return lost(
                    what,
                    "the metadata would overwrite its end. Shrink it, or have the metadata on another device",
                );
            }
            work.confirm("The metadata seem to fit behind it, which is a guess. Do you want to proceed?")
        }
    }
}

/// `wipe-md`
pub fn wipe(work: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let Ok(found) = work.find_in(work.device.bytes) else {
        work.t.complain("There are no metadata to wipe out.\n");
        return Ok(0);
    };
    let versions = match found.superblock.snapshot_uuid {
        0 => "",
        _ => {
            "This disk has kept versions (plinth replica kept). Without these metadata they cannot be read any more.\n"
        }
    };
    work.confirm(&format!("{versions}Do you really want to wipe out the DRBD meta data?"))?;
    work.t.print("Wiping meta data...\n");
    work.device.change(&change::wipe(&found.layout))?;
    work.minor.forget(work.t);
    work.t.print("DRBD meta data block successfully wiped out.\n");
    Ok(0)
}
