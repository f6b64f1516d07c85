//! Finds the VGs that an interrupted `vgsplit` or `vgmerge` still ties together.

use clvm_api::store::ScanResult;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::transfer::Transfer;

use crate::error::{CommandError, CommandResult};

/// Returns the VGs of the transfer in which `group` takes part or is about to. A commit must see the disks of both.
pub fn partners<'s>(scan: &'s ScanResult, group: &VolumeGroup) -> Vec<&'s VolumeGroup> {
    let unfinished = scan.assembled.transfer_of(group.uuid);
    let source = Transfer::of(group)
        .or(unfinished.map(|(_, transfer)| transfer))
        .and_then(|transfer| scan.group(transfer.source));

    source
        .map(|found| &found.group)
        .into_iter()
        .chain(unfinished.map(|(destination, _)| destination))
        .collect()
}

/// Refuses a VG that takes part in an unfinished transfer.
///
/// # Errors
/// The message says how to finish the transfer.
pub fn check_finished(scan: &ScanResult, group: &VolumeGroup) -> CommandResult {
    let Some((destination, _)) = scan.assembled.transfer_of(group.uuid) else { return Ok(()) };
    Err(CommandError::failed(format!(
        "A vgsplit, vgmerge or vgchange -u of VG {} was interrupted. To finish it, run: vgck --updatemetadata {}",
        group.name, destination.name
    )))
}
