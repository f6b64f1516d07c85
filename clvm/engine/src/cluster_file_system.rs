//! Recognizes a volume whose contents coordinate their own use by several nodes: GFS2 with cluster locking.

use std::collections::BTreeMap;

use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::mapping::{self, AreaStart, MappedSegment, MappingTarget};

use crate::open_pv::OpenPv;
use crate::spec::bytes_of;

const SUPERBLOCK_SECTOR: u64 = 128;
/// The magic number and the block type of a superblock.
const SUPERBLOCK_HEADER: &[u8] = b"\x01\x16\x19\x70\0\0\0\x01";
const LOCK_PROTOCOL_OFFSET: usize = 96;
const CLUSTER_LOCK_PROTOCOL: &[u8] = b"lock_dlm\0";

/// Whether a linear or striped LV holds GFS2 with cluster locking. An LV that cannot be read does not.
pub(crate) fn is_on_volume(vg: &VolumeGroup, lv: &str, pvs: &BTreeMap<Uuid, OpenPv>) -> bool {
    read_superblock(vg, lv, pvs).is_some_and(|sector| {
        sector.starts_with(SUPERBLOCK_HEADER)
            && sector[LOCK_PROTOCOL_OFFSET..].starts_with(CLUSTER_LOCK_PROTOCOL)
    })
}

/// Reads from the PV, because the LV is not active yet.
fn read_superblock(vg: &VolumeGroup, lv: &str, pvs: &BTreeMap<Uuid, OpenPv>) -> Option<[u8; 512]> {
    let (pv, sector) = locate(&mapping::volume(vg, lv).ok()?.table, SUPERBLOCK_SECTOR)?;
    let mut bytes = [0; 512];

    pvs.get(&pv)?.reader().ok()?.read(bytes_of(sector), &mut bytes).ok()?;
    Some(bytes)
}

/// The PV that stores a sector of an LV, and the sector on that PV.
fn locate(table: &[MappedSegment], sector: u64) -> Option<(Uuid, u64)> {
    let segment = table.iter().find(|segment| sector < segment.start + segment.sectors)?;
    let offset = sector - segment.start;

    let (area, offset) = match &segment.target {
        MappingTarget::Linear(area) => (area, offset),
        MappingTarget::Striped(size, areas) => {
            let size = u64::from(*size);
            let stripe = offset.checked_div(size)?;
            let row = stripe.checked_div(areas.len() as u64)?;

            (&areas[stripe as usize % areas.len()], row * size + offset % size)
        }
        _ => return None,
    };

    let AreaStart::Pv { uuid, sector: start } = area else { return None };
    Some((*uuid, start + offset))
}
