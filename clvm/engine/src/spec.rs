//! Specifications of how LVs are composed. They refer to LVs by UUID, because an active LV can be renamed.

use clvm_formats::metadata::vg::{Flags, Raid, Snapshot};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_formats::volume::convert::is_placeholder;
use clvm_formats::volume::mapping::{self, AreaStart, MappingTarget};
use clvm_formats::volume::mirror::{MirrorParts, is_lost};
use clvm_formats::volume::{VgChangeError, external_origin};

use crate::error::VolumeError;
use crate::thin_pools::PoolSpec;

/// The start of an area: a PV or LV, and a byte offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AreaLocation {
    Pv(Uuid, u64),
    Lv(Uuid, u64),
    /// The area is on a missing PV.
    Missing,
}

/// The mapping of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SegmentSpec {
    Linear(AreaLocation),
    /// The stripe size in bytes, and the start of each stripe.
    Striped(u64, Vec<AreaLocation>),
    /// Extents that pvmove is copying: the region size in bytes, and the source and destination.
    Moving(u64, [AreaLocation; 2]),
    Raid(RaidSpec),
    Mirror(MirrorSpec),
    /// A thin pool. It cannot be read itself, but thin volumes are stacked on it.
    Pool(PoolSpec),
    /// A thin volume: its pool, and its device ID in the pool.
    Thin(Uuid, u32),
    Error,
    Zero,
}

/// A raid1 or raid10.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RaidSpec {
    pub region_bytes: u64,
    pub is_synced: bool,
    /// The stripe size of a raid10.
    pub stripe_bytes: Option<u64>,
    /// The images. `None` is a missing image.
    pub legs: Vec<Option<LegSpec>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LegSpec {
    pub data: Uuid,
    pub metadata: Uuid,
    /// The image must be rebuilt.
    pub is_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CowStoreSpec {
    pub lv: Uuid,
    pub chunk_sectors: u32,
}

/// How an LV's segments are presented to users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotRole {
    None,
    /// An origin, with the stores of its snapshots and the store of a merging snapshot.
    Origin(Vec<CowStoreSpec>, Option<CowStoreSpec>),
    /// A snapshot, with the UUID of its origin. The LV's own segments hold the store.
    Snapshot(Uuid, CowStoreSpec),
}

/// The specification of an LV that must be active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LvSpec {
    pub uuid: Uuid,
    pub name: String,
    /// The segments, each with its length in bytes.
    pub segments: Vec<(u64, SegmentSpec)>,
    pub snapshot_role: SnapshotRole,
    pub read_only: bool,
    /// The LV that supplies the unwritten chunks of a thin volume.
    pub external_origin: Option<Uuid>,
}

impl LvSpec {
    pub fn bytes(&self) -> u64 {
        self.segments.iter().fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
    }
}

/// Converts sectors to bytes. The multiplication saturates, because the sizes are read from disk. A saturated size is too large for
/// every device, so a later check rejects it.
pub(crate) fn bytes_of(sectors: u64) -> u64 {
    sectors.saturating_mul(SECTOR_BYTES)
}

pub(crate) type IsPvPresentFn<'a> = dyn Fn(Uuid) -> bool + 'a;

/// Returns the specifications of the `wanted` LVs and all their dependencies. Each LV comes after the LVs that it is stacked on.
///
/// # Errors
/// One of the LVs cannot be activated here.
pub(crate) fn build_specs(
    group: &VolumeGroup,
    wanted: &[Uuid],
    is_present: &IsPvPresentFn<'_>,
) -> Result<Vec<LvSpec>, VolumeError> {
    let mut all = Vec::new();
    for uuid in wanted {
        let lv = group.lvs.iter().find(|lv| lv.uuid == *uuid);
        let lv = lv.ok_or_else(|| VgChangeError::NoLv(uuid.to_string(), group.name.clone()))?;
        add_spec(group, lv, is_present, &mut all)?;
    }
    Ok(all)
}

fn add_spec(
    group: &VolumeGroup,
    lv: &LogicalVolume,
    is_present: &IsPvPresentFn<'_>,
    all: &mut Vec<LvSpec>,
) -> Result<(), VolumeError> {
    if all.iter().any(|spec| spec.uuid == lv.uuid) {
        return Ok(());
    }

    let volume = mapping::volume(group, &lv.name)?;
    let find_lv = |name: &str| {
        group
            .lv(name)
            .ok_or_else(|| VolumeError::from(VgChangeError::NoLv(name.to_owned(), group.name.clone())))
    };

    let mirror = MirrorParts::of(group, lv).map(|parts| MirrorSpec::of(group, lv, &parts, is_present));
    let is_salvaged = mirror.as_ref().is_some_and(MirrorSpec::has_no_complete_image);
    let mut segments = Vec::with_capacity(volume.table.len());
    let mut underlying: Vec<&LogicalVolume> = Vec::new();

    for part in &volume.table {
        let mut area = |start: &AreaStart| match start {
            AreaStart::Pv { uuid, sector } if is_present(*uuid) => {
                Ok(AreaLocation::Pv(*uuid, bytes_of(*sector)))
            }
            AreaStart::Pv { .. } => Ok(AreaLocation::Missing),
            AreaStart::Lv { name, sector } => {
                let lv = find_lv(name)?;
                underlying.push(lv);
                Ok::<AreaLocation, VolumeError>(AreaLocation::Lv(lv.uuid, bytes_of(*sector)))
            }
        };

        let segment = match &part.target {
            MappingTarget::Linear(start) => SegmentSpec::Linear(area(start)?),
            MappingTarget::Striped(sectors, stripes) => {
                let stripes = stripes.iter().map(&mut area).collect::<Result<_, _>>()?;
                SegmentSpec::Striped(bytes_of(u64::from(*sectors)), stripes)
            }
            MappingTarget::Mirror { region_size, log, images } => {
                let segment = mirror_segment(mirror.as_ref(), (*region_size, log.is_some()), images, area)?;
                underlying.extend(mirror.iter().flat_map(|mirror| mirror.present_lvs_in(group)));
                segment.ok_or_else(|| VolumeError::unsupported_type(group, lv, "nested mirror"))?
            }
            MappingTarget::Raid(raid) => {
                let raid = build_raid_spec(group, lv, raid, is_present)?;
                let legs = raid.legs.iter().flatten().flat_map(|leg| [leg.data, leg.metadata]);
                underlying.extend(legs.filter_map(|uuid| group.lvs.iter().find(|lv| lv.uuid == uuid)));
                SegmentSpec::Raid(raid)
            }
            MappingTarget::ThinPool(pool) => {
                let metadata = find_lv(&pool.metadata)?;
                let data = find_lv(&pool.data)?;
                underlying.extend([metadata, data]);

                let errors_when_full = lv.flags.has(&Flags::ERROR_WHEN_FULL);
                SegmentSpec::Pool(PoolSpec::new(pool, [metadata.uuid, data.uuid], errors_when_full))
            }
            MappingTarget::Thin(thin) => {
                let pool = find_lv(&thin.pool)?;
                underlying.push(pool);
                SegmentSpec::Thin(pool.uuid, thin.device_id)
            }
            MappingTarget::Error => SegmentSpec::Error,
            MappingTarget::Zero => SegmentSpec::Zero,
        };

        segments.push((bytes_of(part.sectors), segment));
    }

    let origin = external_origin::name_of(lv).map(|name| external_origin::check(group, name)).transpose()?;
    underlying.iter().chain(&origin).try_for_each(|lv| add_spec(group, lv, is_present, all))?;

    let read_only = is_salvaged || !lv.flags.has(&Flags::WRITE) || !group.flags.has(&Flags::WRITE);
    let (snapshot_role, related) = snapshot_role_of(group, lv, &volume.role)?;
    let name = lv.name.clone();
    let external_origin = origin.map(|origin| origin.uuid);

    all.push(LvSpec { uuid: lv.uuid, name, segments, snapshot_role, read_only, external_origin });

    // An origin and its snapshots need each other.
    related.iter().try_for_each(|lv| add_spec(group, lv, is_present, all))
}

/// Returns the mapping of a mirror segment, or `None` if it is not supported. `mirror` is `None` for pvmove's volumes, and for
/// mirrors whose log or images are mirrors themselves.
fn mirror_segment(
    mirror: Option<&MirrorSpec>,
    (region_size, has_log): (u32, bool),
    images: &[AreaStart],
    mut area: impl FnMut(&AreaStart) -> Result<AreaLocation, VolumeError>,
) -> Result<Option<SegmentSpec>, VolumeError> {
    Ok(match (mirror, images) {
        // The remains of the first image can still be read.
        (Some(mirror), [first, ..]) if mirror.has_no_complete_image() => {
            Some(SegmentSpec::Linear(area(first)?))
        }
        (Some(mirror), _) => Some(SegmentSpec::Mirror(mirror.clone())),
        (None, [from, to]) if !has_log => {
            Some(SegmentSpec::Moving(bytes_of(region_size.into()), [area(from)?, area(to)?]))
        }
        (None, _) => None,
    })
}

/// Returns how an LV is presented to users, and the other LVs that this requires.
fn snapshot_role_of<'g>(
    group: &'g VolumeGroup,
    lv: &LogicalVolume,
    role: &mapping::LvSnapshotRole,
) -> Result<(SnapshotRole, Vec<&'g LogicalVolume>), VolumeError> {
    let find_lv = |name: &str| {
        group
            .lv(name)
            .ok_or_else(|| VolumeError::from(VgChangeError::NoLv(name.to_owned(), group.name.clone())))
    };

    let store = |snapshot: &Snapshot| {
        let lv = find_lv(&snapshot.store)?;
        Ok::<_, VolumeError>((CowStoreSpec { lv: lv.uuid, chunk_sectors: snapshot.chunk_size }, lv))
    };

    Ok(match role {
        // Thin volumes use the base volume, so they do not keep the origin's own device open.
        mapping::LvSnapshotRole::None
            if !lv.flags.has(&Flags::WRITE) && external_origin::is_origin(group, &lv.name) =>
        {
            (SnapshotRole::Origin(Vec::new(), None), Vec::new())
        }
        mapping::LvSnapshotRole::None => (SnapshotRole::None, Vec::new()),
        mapping::LvSnapshotRole::Store(snapshot) => {
            let origin = find_lv(&snapshot.origin)?;
            (SnapshotRole::Snapshot(origin.uuid, store(snapshot)?.0), vec![origin])
        }
        mapping::LvSnapshotRole::Origin(snapshots) => {
            let remaining = snapshots.iter().filter(|snapshot| !snapshot.is_merging).map(store);
            let remaining: Vec<_> = remaining.collect::<Result<_, _>>()?;
            let merging = snapshots.iter().find(|snapshot| snapshot.is_merging).map(store).transpose()?;
            let lvs = remaining.iter().chain(&merging).map(|(_, lv)| *lv).collect();

            (
                SnapshotRole::Origin(
                    remaining.iter().map(|(store, _)| *store).collect(),
                    merging.map(|(store, _)| store),
                ),
                lvs,
            )
        }
    })
}

fn build_raid_spec(
    group: &VolumeGroup,
    lv: &LogicalVolume,
    raid: &Raid,
    is_present: &IsPvPresentFn<'_>,
) -> Result<RaidSpec, VolumeError> {
    if !raid.has_supported_layout() {
        return Err(VolumeError::unsupported_type(group, lv, &raid.level));
    }

    let leg = |leg: &clvm_formats::metadata::vg::RaidLeg| {
        let metadata = leg.metadata.as_ref().and_then(|name| group.lv(name));
        let metadata = metadata
            .ok_or_else(|| VolumeError::unsupported_type(group, lv, "raid1 without metadata volumes"))?;
        let data = group.lv(&leg.image);
        let data = data.ok_or_else(|| VgChangeError::NoLv(leg.image.clone(), group.name.clone()))?;
        let is_available = [data, metadata]
            .iter()
            .all(|lv| !is_placeholder(lv) && find_missing_pv(group, &lv.name, is_present).is_none());

        let is_new = data.flags.has(&Flags::REBUILD);
        Ok(is_available.then_some(LegSpec { data: data.uuid, metadata: metadata.uuid, is_new }))
    };

    Ok(RaidSpec {
        // The default region size is lvm2's.
        region_bytes: bytes_of(u64::from(raid.region_size.unwrap_or(4096))),
        is_synced: lv.flags.has(&Flags::NOTSYNCED),
        stripe_bytes: raid
            .stripe_size
            .filter(|_| raid.level == "raid10")
            .map(|sectors| bytes_of(sectors.into())),
        legs: raid.legs.iter().map(leg).collect::<Result<_, VolumeError>>()?,
    })
}

/// Returns a missing PV that an LV needs, if there is one.
fn find_missing_pv(group: &VolumeGroup, name: &str, is_present: &IsPvPresentFn<'_>) -> Option<Uuid> {
    mapping::pvs(group, name).into_iter().find(|uuid| !is_present(*uuid))
}

/// Checks that an LV may be activated with the PVs that are present. With `partial`, the check always passes, and reads of
/// missing parts fail later. With `degraded`, a raid may lack images.
///
/// # Errors
/// Too many PVs are missing.
pub(crate) fn check_pvs_present(
    group: &VolumeGroup,
    name: &str,
    is_present: &IsPvPresentFn<'_>,
    (partial, degraded): (bool, bool),
) -> Result<(), VolumeError> {
    // A snapshot activates its origin too.
    let name = clvm_formats::volume::snapshot::snapshot_of_cow_store(group, name)
        .filter(|_| find_missing_pv(group, name, is_present).is_none())
        .map_or(name, |snapshot| &snapshot.origin);
    check_own_pvs_present(group, name, is_present, (partial, degraded))
}

fn check_own_pvs_present(
    group: &VolumeGroup,
    name: &str,
    is_present: &IsPvPresentFn<'_>,
    (partial, degraded): (bool, bool),
) -> Result<(), VolumeError> {
    if !partial && MirrorParts::named(group, name).is_some_and(|parts| !parts.lost(group).is_empty()) {
        return Err(VolumeError::partial(group, name));
    }
    if partial || find_missing_pv(group, name, is_present).is_none() {
        return Ok(());
    }

    let refused = || VolumeError::partial(group, name);
    let snapshots = clvm_formats::volume::snapshot::all(group).filter(|snapshot| snapshot.origin == name);
    for store in snapshots.map(|snapshot| &snapshot.store) {
        check_own_pvs_present(group, store, is_present, (false, degraded))?;
    }

    for segment in group.lv(name).iter().flat_map(|lv| &lv.segments) {
        if let clvm_formats::metadata::vg::SegmentKind::Raid(raid) = &segment.kind {
            let has_leg = |leg: &clvm_formats::metadata::vg::RaidLeg| {
                leg.metadata
                    .iter()
                    .chain([&leg.image])
                    .all(|name| find_missing_pv(group, name, is_present).is_none())
            };
            if !raid
                .mirror_sets()
                .all(|set| if degraded { set.iter().any(has_leg) } else { set.iter().all(has_leg) })
            {
                return Err(refused());
            }

            continue;
        }

        let mut is_missing = false;
        let is_on_missing_pv = |part: &clvm_formats::metadata::vg::SegmentArea| matches!(part, clvm_formats::metadata::vg::SegmentArea::Pv { pv, .. } if !is_present(group.pvs[*pv].uuid));
        is_missing |= segment.areas().iter().any(is_on_missing_pv);

        if is_missing {
            return Err(refused());
        }

        let mut underlying = Vec::new();
        segment.for_each_underlying_lv(|name| underlying.push(name));
        underlying
            .iter()
            .try_for_each(|name| check_own_pvs_present(group, name, is_present, (false, degraded)))?;
    }

    Ok(())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MirrorSpec {
    pub region_bytes: u64,
    pub is_synced: bool,
    pub images: Vec<PartSpec>,
    /// `None` for a core log.
    pub log: Option<PartSpec>,
}

/// An image or the log of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartSpec {
    pub lv: Uuid,
    /// All its PVs are present.
    pub is_present: bool,
    /// The VG was changed while one of its PVs was missing, so it may have missed writes by lvm2.
    pub was_missing: bool,
    /// The image must be rebuilt.
    pub is_new: bool,
}

impl MirrorSpec {
    pub fn of(
        group: &VolumeGroup,
        lv: &LogicalVolume,
        parts: &MirrorParts<'_>,
        is_present: &IsPvPresentFn<'_>,
    ) -> MirrorSpec {
        let part = |lv: &LogicalVolume| PartSpec {
            lv: lv.uuid,
            is_present: mapping::pvs(group, &lv.name).into_iter().all(is_present),
            was_missing: is_lost(group, lv),
            is_new: lv.flags.has(&Flags::REBUILD),
        };
        MirrorSpec {
            region_bytes: bytes_of(parts.region_size.into()),
            is_synced: lv.flags.has(&Flags::NOTSYNCED),
            images: parts.images.iter().copied().map(part).collect(),
            log: parts.log.map(part),
        }
    }

    /// Returns the specification without the fields that matter only when the mirror starts.
    pub fn identity(&self) -> MirrorSpec {
        let part = |part: &PartSpec| PartSpec { was_missing: false, is_new: false, ..*part };
        let images = self.images.iter().map(part).collect();
        let log = self.log.as_ref().map(part);
        MirrorSpec { is_synced: false, images, log, ..*self }
    }

    /// Returns the LVs that the mirror is stacked on.
    pub fn present_lvs(&self) -> impl Iterator<Item = Uuid> {
        self.images.iter().chain(&self.log).filter(|part| part.is_present).map(|part| part.lv)
    }

    /// Like [`MirrorSpec::present_lvs`], but looks the LVs up in `group`.
    pub fn present_lvs_in<'g>(&self, group: &'g VolumeGroup) -> impl Iterator<Item = &'g LogicalVolume> {
        self.present_lvs().filter_map(|uuid| group.lvs.iter().find(|lv| lv.uuid == uuid))
    }

    /// Whether every image has extents on a missing PV.
    pub fn has_no_complete_image(&self) -> bool {
        self.images.iter().all(|image| !image.is_present)
    }
}
