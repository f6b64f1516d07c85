//! The mapping of an active LV.
//!
//! As in device-mapper, each LV is a table of consecutive segments. A segment maps to PVs or to other LVs, which have their own
//! tables. Snapshots are handled outside the table: see [`LvMapping::role`].

use crate::metadata::vg::{Raid, SegmentArea, SegmentKind, Snapshot, Thin, ThinPool};
use crate::metadata::{Uuid, VolumeGroup};
use crate::volume::VgChangeError;

/// Everything that is needed to activate an LV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LvMapping {
    /// The segments, in order and without gaps.
    pub table: Vec<MappedSegment>,
    /// The snapshot layer that I/O passes through in addition to the table.
    pub role: LvSnapshotRole,
}

/// The role of an [`LvMapping`] in snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LvSnapshotRole {
    /// The volume is neither a snapshot nor an origin.
    None,
    /// An origin. Before a block is overwritten, its old contents are copied to each of these snapshots' stores.
    Origin(Vec<Snapshot>),
    /// A snapshot. The table maps its store, and users see the origin overlaid with the store's exceptions.
    Store(Snapshot),
}

/// A range of an LV's sectors with one mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedSegment {
    /// The first sector.
    pub start: u64,
    /// The number of sectors.
    pub sectors: u64,
    /// The mapping.
    pub target: MappingTarget,
}

/// The start of an area on a PV or LV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AreaStart {
    /// On a PV.
    Pv {
        /// The PV's UUID.
        uuid: Uuid,
        /// The sector on the device.
        sector: u64,
    },
    /// On another LV.
    Lv {
        /// The LV's name.
        name: String,
        /// The sector on that LV.
        sector: u64,
    },
}

/// The mapping of a [`MappedSegment`] range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MappingTarget {
    /// Contiguous on one area.
    Linear(AreaStart),
    /// Striped over several areas, with this stripe size in sectors.
    Striped(u32, Vec<AreaStart>),
    /// Mirrored on all images. Without a log, each activation restarts the copy from the first image.
    Mirror {
        /// The region size in sectors.
        region_size: u32,
        /// The name of the LV that holds the log.
        log: Option<String>,
        /// The start of each image.
        images: Vec<AreaStart>,
    },
    /// A raid of sub-LVs, which keep their own state on disk.
    Raid(Raid),
    /// A pool of chunks for thin volumes.
    ThinPool(ThinPool),
    /// A thin volume in a pool.
    Thin(Thin),
    /// Reads and writes fail.
    Error,
    /// Reads return zeroes, and writes are discarded.
    Zero,
}

/// Returns the mapping of an LV.
///
/// # Errors
/// The LV does not exist, is never active, or has an unrecognized type.
pub fn volume(group: &VolumeGroup, name: &str) -> Result<LvMapping, VgChangeError> {
    let lv = group.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), group.name.clone()))?;
    let sectors = |extents: u32| u64::from(extents) * u64::from(group.extent_size);
    let area_start = |area: &SegmentArea| match area {
        SegmentArea::Pv { pv, extent } => {
            let pv = &group.pvs[*pv];
            AreaStart::Pv { uuid: pv.uuid, sector: pv.pe_start + sectors(*extent) }
        }
        SegmentArea::Lv { name, extent } => AreaStart::Lv { name: name.clone(), sector: sectors(*extent) },
    };

    let mut table = Vec::with_capacity(lv.segments.len());
    for segment in &lv.segments {
        // lvm2 marks incompatible layouts with these flags. CROP_METADATA only limits the size of a pool's metadata device.
        if let Some(flags) = segment.type_flags.as_ref().filter(|flags| *flags != "CROP_METADATA") {
            return Err(VgChangeError::Kind(name.to_owned(), format!("{}+{flags}", segment.type_name())));
        }

        let target = match &segment.kind {
            SegmentKind::Striped(striped) => match &striped.stripes[..] {
                [one] => MappingTarget::Linear(area_start(one)),
                all => MappingTarget::Striped(striped.stripe_size, all.iter().map(area_start).collect()),
            },
            SegmentKind::Mirror(mirror)
                if crate::volume::pvmove::is_moved(segment) && mirror.images.len() == 2 =>
            {
                MappingTarget::Linear(area_start(&mirror.images[1]))
            }
            SegmentKind::Mirror(mirror) => MappingTarget::Mirror {
                region_size: mirror.region_size.unwrap_or(1),
                log: mirror.log.clone(),
                images: mirror.images.iter().map(area_start).collect(),
            },
            SegmentKind::Raid(raid) => MappingTarget::Raid(raid.clone()),
            SegmentKind::ThinPool(pool) => MappingTarget::ThinPool(pool.clone()),
            SegmentKind::Thin(thin) => MappingTarget::Thin(thin.clone()),
            SegmentKind::Other(kind) if kind == "error" => MappingTarget::Error,
            SegmentKind::Other(kind) if kind == "zero" => MappingTarget::Zero,
            SegmentKind::Snapshot(_) => return Err(VgChangeError::Hidden(name.to_owned())),
            SegmentKind::Other(_) => {
                return Err(VgChangeError::Kind(name.to_owned(), segment.type_name().to_owned()));
            }
        };

        table.push(MappedSegment {
            start: sectors(segment.start_extent),
            sectors: sectors(segment.extent_count),
            target,
        });
    }

    let snapshots: Vec<Snapshot> =
        crate::volume::snapshot::all(group).filter(|s| s.origin == name).cloned().collect();
    let role = match crate::volume::snapshot::snapshot_of_cow_store(group, name) {
        Some(snapshot) => LvSnapshotRole::Store(snapshot.clone()),
        None if snapshots.is_empty() => LvSnapshotRole::None,
        None => LvSnapshotRole::Origin(snapshots),
    };

    Ok(LvMapping { table, role })
}

/// Returns the PVs that an LV needs, directly or through its underlying LVs. A missing PV affects only the LVs that need it.
pub fn pvs(group: &VolumeGroup, name: &str) -> Vec<Uuid> {
    let mut pvs = Vec::new();
    let mut seen = Vec::new();
    let mut to_visit = vec![name];
    while let Some(lv) = to_visit.pop().and_then(|name| group.lv(name)) {
        if seen.contains(&lv.name.as_str()) {
            continue;
        }

        seen.push(&lv.name);
        for segment in &lv.segments {
            crate::volume::extent_map::for_each_pv(segment, |pv, _, _| {
                pvs.extend(group.pvs.get(pv).map(|pv| pv.uuid));
            });
            segment.for_each_underlying_lv(|underlying| to_visit.push(underlying));
        }
    }

    pvs.sort_unstable();
    pvs.dedup();
    pvs
}
