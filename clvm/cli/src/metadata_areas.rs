//! Keeps as many metadata areas in use as `--vgmetadatacopies` requests.
//!
//! Areas are enabled before a commit, which then fills them, and disabled after it. A crash therefore leaves too many copies, and
//! never too few.

use base::SharedSort;
use clvm_api::store::ScanResult;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::area::{AreaHeader, text_bytes_max};
use clvm_formats::metadata::commit::text_for;
use clvm_formats::metadata::scan::FoundArea;

use crate::error::{CommandError, CommandResult};
use crate::inventory::{Inventory, is_in_use};
use crate::session::CommandSession;

/// Returns the value of `--vgmetadatacopies` as it is stored, where 0 means unmanaged.
///
/// # Errors
/// The value is invalid.
pub fn requested_copies(session: &CommandSession<'_, '_>) -> CommandResult<Option<u32>> {
    let parse = |text: &str| match text {
        "all" | "unmanaged" => Ok(0),
        _ => text
            .parse()
            .map_err(|_| session.usage_error(format!("Invalid number of metadata copies: {text}"))),
    };
    session.args.value("vgmetadatacopies").map(parse).transpose()
}

/// Returns the VG's areas with their device indices. The first areas of all PVs come first, which spreads the copies over the disks.
pub fn areas_of<'s>(scan: &'s ScanResult, group: &VolumeGroup) -> Vec<(usize, &'s FoundArea)> {
    let devices = group.pvs.iter().filter_map(|pv| scan.device_index(pv.uuid));
    let of_device = |at: usize| {
        scan.pvs[at].iter().flat_map(|pv| &pv.areas).enumerate().map(move |(rank, area)| (rank, at, area))
    };
    let mut areas: Vec<_> = devices.flat_map(of_device).collect();

    areas.shared_sort_by_key(|(rank, ..)| *rank);
    areas.into_iter().map(|(_, at, area)| (at, area)).collect()
}

/// Writes an empty header, so that an old text in the area can never become current again.
fn reset(scan: &ScanResult, at: usize, found: &FoundArea, is_ignored: bool) -> CommandResult {
    let device = &scan.devices[at];
    let header = AreaHeader { is_ignored, ..AreaHeader::default() };
    let written = device.write(found.area.offset, &header.encode(&found.area)).and_then(|()| device.flush());
    written.map_err(|e| CommandError::failed(format!("{}: {e}", device.name())))
}

/// Enables the ignored areas that `next` needs, which is at least one. Call this before committing `next`. Areas that are too small
/// for the text stay ignored.
///
/// # Errors
/// A write failed.
pub fn enable_needed(
    session: &mut CommandSession<'_, '_>,
    inventory: Inventory,
    next: &VolumeGroup,
) -> CommandResult<Inventory> {
    let wanted = match session.args.value("vgmetadatacopies") {
        Some("all") => usize::MAX,
        _ => next.metadata_copies.max(1) as usize,
    };

    let (used, ignored): (Vec<_>, Vec<_>) =
        areas_of(&inventory.scan, next).into_iter().partition(|(_, area)| is_in_use(area));
    if session.is_test() || used.len() >= wanted || ignored.is_empty() {
        return Ok(inventory);
    }

    let text_bytes = text_for(next, &session.creation_info(), &[]).len() as u64;
    let fitting = ignored.into_iter().filter(|(_, found)| text_bytes < text_bytes_max(found.area.bytes));
    fitting.take(wanted - used.len()).try_for_each(|(at, found)| reset(&inventory.scan, at, found, false))?;

    Ok(session.rescan(inventory))
}

/// Enables all ignored areas of one device. Call this before a commit.
///
/// # Errors
/// A write failed.
pub fn enable_device(scan: &ScanResult, at: usize) -> CommandResult {
    let mut ignored = scan.pvs[at].iter().flat_map(|pv| &pv.areas).filter(|area| !is_in_use(area));
    ignored.try_for_each(|found| reset(scan, at, found, false))
}

/// Disables the areas beyond the requested number. Call this after committing `next`, under the same lock. Nothing is disabled unless
/// enough areas hold the current text.
///
/// # Errors
/// A write failed.
pub fn disable_surplus(
    session: &mut CommandSession<'_, '_>,
    inventory: Inventory,
    next: &VolumeGroup,
) -> CommandResult {
    let wanted = next.metadata_copies as usize;
    if wanted == 0 || session.is_test() {
        return Ok(());
    }

    let scan = session.rescan(inventory).scan;
    let Some(found) = scan.group(next.uuid) else { return Ok(()) };
    let is_current = |area: &FoundArea| matches!(&area.committed, Some(Ok(copy)) if copy.text == found.text);
    let current =
        areas_of(&scan, &found.group).into_iter().filter(|(_, area)| is_in_use(area) && is_current(area));

    current.skip(wanted).try_for_each(|(at, area)| reset(&scan, at, area, true))
}
