//! Checks that a mirror or raid has a complete image before a command removes its images on missing PVs.
//!
//! The VG metadata cannot show that: lvm2 does not flag a new image of a mirror, and it clears the flag of a new raid image before the
//! rebuild has finished. The check therefore asks the running volume, or reads the logs of an inactive one.

use std::io;

use base::shell_command;
use clvm_api::store::Device;
use clvm_api::store::inactive_lv::InactiveLv;
use clvm_core::map::mirror::{LOG_BYTES_MAX, RaidError, count_dirty_regions, is_image_recovering};
use clvm_formats::metadata::vg::{Flags, Raid, RaidLeg, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, VolumeGroup};
use clvm_formats::volume::convert::is_placeholder;
use clvm_formats::volume::mirror::{MirrorParts, is_lost};

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// Why the remaining images may lack data.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("the resync has not finished")]
    Unfinished,
    #[error("the log marks {dirty} of {regions} regions as not in sync")]
    DirtyRegions { dirty: u32, regions: u32 },
    #[error("a core log does not record whether the resync has finished")]
    CoreLog,
    #[error("the log is on a missing PV too")]
    MissingLog,
    #[error("the log cannot be read: {0}")]
    UnreadableLog(#[from] io::Error),
    #[error("{0}")]
    InvalidLog(#[from] RaidError),
}

/// Checks that `lv` keeps its data without its images on missing PVs. With `-ff`, a failed check is only a warning.
///
/// # Errors
/// The remaining images are incomplete, or nothing shows that they are complete.
pub fn check(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
) -> CommandResult {
    let result = match (MirrorParts::of(group, lv), lv.kind()) {
        (Some(parts), _) => check_mirror(inventory, group, lv, &parts),
        (None, Some(SegmentKind::Raid(raid))) => check_raid(inventory, group, lv, raid),
        _ => Ok(()),
    };

    let Err(reason) = result else { return Ok(()) };
    let path = format!("{}/{}", group.name, lv.name);
    if session.args.count("force") >= 2 {
        session.warn(&format!(
            "WARNING: The remaining images of {path} may be incomplete, because {reason}. Check its data."
        ));
        return Ok(());
    }

    let mut error = CommandError::failed(format!(
        "Cannot remove the missing image of {path}: the remaining images may be incomplete, because {reason}."
    ));

    let salvage = match MirrorParts::of(group, lv) {
        Some(_) => format!("with `{}`", shell_command!("lvconvert -ff -m0 {}", path)),
        None => format!(
            "by deactivating {path} and running `{}`",
            shell_command!("lvchange -ay {}_rimage_N", path)
        ),
    };

    error.lines.push(format!(
        "Reconnect the missing PV. If it is lost, salvage what remains {salvage}, and then check the data."
    ));
    Err(error)
}

/// Returns the positions of the images that are in sync, if the volume is active.
fn current_images<'i>(inventory: &'i Inventory, lv: &LogicalVolume) -> Option<&'i [usize]> {
    inventory.states.active(lv)?.current_images.as_deref()
}

fn read_log(inventory: &Inventory, group: &VolumeGroup, name: &str) -> io::Result<Vec<u8>> {
    let volume = InactiveLv::new(&inventory.scan, group, name)?;
    let mut log = vec![0; volume.size_bytes().min(LOG_BYTES_MAX as u64) as usize];
    volume.read(0, &mut log)?;
    Ok(log)
}

/// Checks the image that replaces a missing first image. Any dirty region counts, because the log does not distinguish a region
/// that was never copied from one that was being written during a crash.
fn check_mirror(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    parts: &MirrorParts<'_>,
) -> Result<(), SyncError> {
    let Some(successor @ 1..) = parts.images.iter().position(|image| !is_lost(group, image)) else {
        return Ok(());
    };

    let current = current_images(inventory, lv);
    if current.is_some_and(|current| current.contains(&successor)) {
        return Ok(());
    }

    let log = parts.log.ok_or(SyncError::CoreLog)?;
    if is_lost(group, log) {
        return Err(SyncError::MissingLog);
    }
    if current.is_some() {
        return Err(SyncError::Unfinished);
    }

    let size_bytes = (u64::from(lv.extents()) * u64::from(group.extent_size)).saturating_mul(SECTOR_BYTES);
    let region_bytes = u64::from(parts.region_size) * SECTOR_BYTES;
    let log = read_log(inventory, group, &log.name)?;
    match count_dirty_regions(&log, size_bytes, region_bytes, lv.flags.has(&Flags::NOTSYNCED))? {
        (0, _) => Ok(()),
        (dirty, regions) => Err(SyncError::DirtyRegions { dirty, regions }),
    }
}

/// Checks each stripe that has both missing and remaining images.
fn check_raid(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    raid: &Raid,
) -> Result<(), SyncError> {
    let is_present =
        |name: &String| group.lv(name).is_some_and(|part| !is_lost(group, part) && !is_placeholder(part));
    let check_leg = |leg: &RaidLeg| {
        let is_complete = if let Some(current) = current_images(inventory, lv) {
            current.iter().any(|at| raid.legs.get(*at) == Some(leg))
        } else {
            let metadata = leg.metadata.as_ref().filter(|name| is_present(name));
            let log = metadata.map(|name| read_log(inventory, group, name)).transpose()?;
            let is_new = group.lv(&leg.image).is_some_and(|image| image.flags.has(&Flags::REBUILD));
            !log.as_deref().and_then(is_image_recovering).unwrap_or(is_new)
        };
        if is_complete { Ok(()) } else { Err(SyncError::Unfinished) }
    };

    for set in raid.mirror_sets().filter(|set| set.iter().any(|leg| !is_present(&leg.image))) {
        set.iter().filter(|leg| is_present(&leg.image)).map(check_leg).reduce(Result::or).transpose()?;
    }
    Ok(())
}
