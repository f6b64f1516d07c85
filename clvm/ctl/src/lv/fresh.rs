//! Volumes that keep notes on others: what was in their extents before must not be taken for notes.

use clvm_metadata::VolumeGroup;
use clvm_metadata::vg::{Part, SegmentKind};

use crate::session::{Done, Fail, Session};
use crate::world::World;

/// Bytes that are zeroed: every header that says where the notes begin is among them.
const ZEROES: u64 = 64 << 10;

/// Where the named volumes begin: the place of the PV, the sector there, and how many bytes.
fn starts(next: &VolumeGroup, names: &[&str]) -> Vec<(usize, u64, u64)> {
    let mut starts = Vec::new();
    for lv in names.iter().filter_map(|name| next.lv(name)) {
        let Some((segment, SegmentKind::Striped(striped))) =
            lv.segments.first().map(|segment| (segment, &segment.kind))
        else {
            continue;
        };
        let share =
            u64::from(segment.extent_count) * u64::from(next.extent_size) / striped.stripes.len() as u64;
        for part in &striped.stripes {
            if let Part::Pv { pv, extent } = part {
                let sector = next.pvs[*pv].pe_start + u64::from(*extent) * u64::from(next.extent_size);
                starts.push((*pv, sector, ZEROES.min(share * 512)));
            }
        }
    }
    starts
}

/// Zeroes the start of the named volumes, which must be inactive.
///
/// # Errors
/// A device does not take it.
pub fn clear_named(session: &Session<'_, '_>, world: &World, next: &VolumeGroup, names: &[&str]) -> Done {
    if session.is_test() {
        return Ok(());
    }
    for (pv, sector, bytes) in starts(next, names) {
        let pv = &next.pvs[pv];
        let failed = |why: &dyn std::fmt::Display| {
            Fail::failed(format!("Failed to wipe the start of new metadata on {}: {why}", pv.device))
        };
        let device = world.looked.place(pv.uuid).and_then(|at| world.looked.devices.get(at));
        let device = device.ok_or_else(|| failed(&"the PV is missing"))?;
        let zeroes = vec![0; bytes as usize];
        let written = device.write(sector * 512, &zeroes).and_then(|()| device.flush());
        written.map_err(|e| failed(&e))?;
    }
    Ok(())
}
