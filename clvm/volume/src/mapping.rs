//! The mapping of an active LV.
//!
//! As in device-mapper, each LV is a table of consecutive segments. A segment maps to PVs or to other LVs, which have their own
//! tables. Snapshots are handled outside the table: see [`Volume::role`].

use clvm_metadata::vg::{Part, Raid, SegmentKind, Snapshot, Thin, ThinPool};
use clvm_metadata::{Uuid, VolumeGroup};

use crate::Refusal;

/// The description from which an LV is activated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The segments, in order and without gaps.
    pub table: Vec<Mapped>,
    /// The snapshot layer that I/O passes through in addition to the table.
    pub role: Role,
}

/// The role of a [`Volume`] in snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The volume is neither a snapshot nor an origin.
    Plain,
    /// An origin. Before a block is overwritten, its old contents are copied to each of these snapshots' stores.
    Origin(Vec<Snapshot>),
    /// A snapshot. The table maps its store, and users see the origin overlaid with the store's exceptions.
    Store(Snapshot),
}

/// A range of an LV's sectors with one mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// The first sector.
    pub start: u64,
    /// The number of sectors.
    pub sectors: u64,
    /// The mapping.
    pub target: Target,
}

/// The start of an area on a PV or LV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum On {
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

/// The mapping of a [`Mapped`] range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Contiguous on one area.
    Linear(On),
    /// Striped over several areas, with this stripe size in sectors.
    Striped(u32, Vec<On>),
    /// Mirrored on all images. Without a log, each activation restarts the copy from the first image.
    Mirror {
        /// The region size in sectors.
        region_size: u32,
        /// The name of the LV that holds the log.
        log: Option<String>,
        /// The start of each image.
        images: Vec<On>,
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
pub fn volume(group: &VolumeGroup, name: &str) -> Result<Volume, Refusal> {
    let lv = group.lv(name).ok_or_else(|| Refusal::NoLv(name.to_owned(), group.name.clone()))?;
    let sectors = |extents: u32| u64::from(extents) * u64::from(group.extent_size);
    let on = |part: &Part| match part {
        Part::Pv { pv, extent } => {
            let pv = &group.pvs[*pv];
            On::Pv { uuid: pv.uuid, sector: pv.pe_start + sectors(*extent) }
        }
        Part::Lv { name, extent } => On::Lv { name: name.clone(), sector: sectors(*extent) },
    };
    let mut table = Vec::with_capacity(lv.segments.len());
    for segment in &lv.segments {
        let target = match &segment.kind {
            SegmentKind::Striped(striped) => match &striped.stripes[..] {
                [one] => Target::Linear(on(one)),
                all => Target::Striped(striped.stripe_size, all.iter().map(on).collect()),
            },
            SegmentKind::Mirror(mirror) if crate::relocate::is_moved(segment) && mirror.images.len() == 2 => {
                Target::Linear(on(&mirror.images[1]))
            }
            SegmentKind::Mirror(mirror) => Target::Mirror {
                region_size: mirror.region_size.unwrap_or(1),
                log: mirror.log.clone(),
                images: mirror.images.iter().map(on).collect(),
            },
            SegmentKind::Raid(raid) => Target::Raid(raid.clone()),
            SegmentKind::ThinPool(pool) => Target::ThinPool(pool.clone()),
            SegmentKind::Thin(thin) => Target::Thin(thin.clone()),
            SegmentKind::Other(kind) if kind == "error" => Target::Error,
            SegmentKind::Other(kind) if kind == "zero" => Target::Zero,
            SegmentKind::Snapshot(_) => return Err(Refusal::Hidden(name.to_owned())),
            SegmentKind::Other(_) => {
                return Err(Refusal::Kind(name.to_owned(), segment.type_name().to_owned()));
            }
        };
        table.push(Mapped {
            start: sectors(segment.start_extent),
            sectors: sectors(segment.extent_count),
            target,
        });
    }
    let snapshots: Vec<Snapshot> =
        crate::snapshot::all(group).filter(|s| s.origin == name).cloned().collect();
    let role = match crate::snapshot::of_store(group, name) {
        Some(snapshot) => Role::Store(snapshot.clone()),
        None if snapshots.is_empty() => Role::Plain,
        None => Role::Origin(snapshots),
    };
    Ok(Volume { table, role })
}

/// Returns the PVs that an LV needs, directly or through its underlying LVs. A missing PV affects only the LVs that need it.
pub fn pvs(group: &VolumeGroup, name: &str) -> Vec<Uuid> {
    let (mut pvs, mut seen, mut rest) = (Vec::new(), Vec::new(), vec![name]);
    while let Some(lv) = rest.pop().and_then(|name| group.lv(name)) {
        if seen.contains(&lv.name.as_str()) {
            continue;
        }
        seen.push(&lv.name);
        for segment in &lv.segments {
            crate::space::for_each_pv(segment, |pv, _, _| pvs.extend(group.pvs.get(pv).map(|pv| pv.uuid)));
            segment.for_each_below(|below| rest.push(below));
        }
    }
    pvs.sort_unstable();
    pvs.dedup();
    pvs
}
