//! Zeroes the start of new pool metadata, snapshot stores and raid logs, so that old data in their extents is not read as a header.
//!
//! The extents are known to be free only in the version of the VG metadata on which the change is based. Call [`zero_stripe_starts`]
//! only while holding the VG's lock, and after checking that the disks still have that version.

use std::collections::HashSet;
use std::io;

use clvm_formats::metadata::vg::{SegmentArea, SegmentKind};
use clvm_formats::metadata::{SECTOR_BYTES, VolumeGroup};

use crate::store::ScanResult;

/// The number of bytes to zero, which covers the headers of all three formats.
const ZEROED_BYTES: u64 = 64 << 10;

/// Why a volume was not zeroed.
#[derive(Debug, thiserror::Error)]
#[error("Failed to wipe the start of new metadata on {device}: {source}")]
pub struct ZeroError {
    device: String,
    source: io::Error,
}

/// Returns the names of the new volumes that need zeroing. A volume is new if it is in `next` but not in `old`.
pub fn new_metadata_volumes(old: &VolumeGroup, next: &VolumeGroup) -> Vec<String> {
    let mut names: HashSet<&str> = HashSet::new();
    for segment in next.lvs.iter().flat_map(|lv| &lv.segments) {
        segment.for_each_reference(|name, role| names.extend(role.needs_zeroing().then_some(name)));
    }

    let old_lvs = old.by_uuid();
    let new =
        next.lvs.iter().filter(|lv| names.contains(lv.name.as_str()) && !old_lvs.contains_key(&lv.uuid));
    new.map(|lv| lv.name.clone()).collect()
}

/// Durably zeroes the start of each stripe of these volumes of `next`.
///
/// # Errors
/// A PV is missing, or a write failed.
pub fn zero_stripe_starts(scan: &ScanResult, next: &VolumeGroup, names: &[String]) -> Result<(), ZeroError> {
    let extent_bytes = u64::from(next.extent_size) * SECTOR_BYTES;
    for segment in names.iter().filter_map(|name| next.lv(name)?.segments.first()) {
        if let SegmentKind::Raid(raid) = &segment.kind {
            let images: Vec<String> = raid.legs.iter().map(|leg| leg.image.clone()).collect();
            zero_stripe_starts(scan, next, &images)?;
        }

        let SegmentKind::Striped(striped) = &segment.kind else { continue };
        let stripe_bytes = u64::from(segment.extent_count) * extent_bytes / striped.stripes.len() as u64;
        let zeroes = vec![0; ZEROED_BYTES.min(stripe_bytes) as usize];

        for area in &striped.stripes {
            let SegmentArea::Pv { pv, extent } = area else { continue };
            let pv = &next.pvs[*pv];
            let offset = pv.pe_start * SECTOR_BYTES + u64::from(*extent) * extent_bytes;

            let written = match scan.device_index(pv.uuid).map(|at| &scan.devices[at]) {
                Some(device) => device.write(offset, &zeroes).and_then(|()| device.flush()),
                None => Err(io::Error::new(io::ErrorKind::NotFound, "the PV is missing")),
            };

            written.map_err(|source| ZeroError { device: pv.device.clone(), source })?;
        }
    }

    Ok(())
}
