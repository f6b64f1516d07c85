//! The runtime state of a volume group with active LVs.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use clvm_map::MappedVolume;
use clvm_map::mirror::ImageState;
use clvm_metadata::{Uuid, VolumeGroup};
use clvm_snapshot::{CowStore, StoreValidity};
use clvm_thin::ReadOnlyCause;

use crate::api::{ActiveVolume, ProblemKind};
use crate::devices::OpenPv;
use crate::runtime_objects::{ImageSet, SnapshotLayer};
use crate::spec::{AreaLocation, LvSpec, SegmentSpec, SnapshotRole};
use crate::thin_pools::{ActivePool, find_pool_in_vg};

/// The mode in which an LV was activated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ActivationMode {
    /// PVs may be missing. Reads of the missing parts fail.
    pub partial: bool,
    /// Raid images may be missing.
    pub degraded: bool,
    /// No other node may activate the LV.
    #[serde(default)]
    pub exclusive: bool,
    /// Writes are refused on this node, whatever the volume's permission is.
    #[serde(default)]
    pub read_only: bool,
}

/// An LV that is active, either directly or because other LVs are stacked on it.
#[derive(Clone, Debug)]
pub(crate) struct ActiveLv {
    pub spec: LvSpec,
    /// The volume that maps the LV's segments. Other LVs are stacked on it.
    pub base: Arc<MappedVolume>,
    /// The volume that users open. For a plain LV, it is the same as `base`.
    pub outer: Arc<MappedVolume>,
}

impl ActiveLv {
    pub fn has_no_snapshot_role(&self) -> bool {
        self.spec.view == SnapshotRole::None
    }
}

/// The devices and runtime objects that implement a VG's active LVs.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupObjects {
    /// In dependency order: each LV follows those that it is stacked on.
    pub nodes: Vec<ActiveLv>,
    pub images: Vec<Arc<ImageSet>>,
    /// The snapshot stores, with the UUIDs of their LVs.
    pub stores: Vec<(Uuid, Arc<CowStore>)>,
    pub snapshot_layers: Vec<SnapshotLayer>,
    pub pools: Vec<Arc<ActivePool>>,
    pub thins: Vec<ThinDevice>,
}

/// A thin volume.
#[derive(Clone, Debug)]
pub(crate) struct ThinDevice {
    pub pool: Arc<ActivePool>,
    pub number: u32,
    pub bytes: u64,
    pub device: Arc<dyn BlockDevice>,
}

impl GroupObjects {
    pub fn node(&self, lv: Uuid) -> Option<&ActiveLv> {
        self.nodes.iter().find(|node| node.spec.uuid == lv)
    }
}

/// A VG with active LVs.
#[derive(Clone, Debug)]
pub(crate) struct ActiveGroup {
    /// The current metadata.
    pub text: VolumeGroup,
    /// The open PVs, by UUID.
    pub pvs: BTreeMap<Uuid, OpenPv>,
    /// The LVs that were explicitly activated.
    pub requested_lvs: BTreeMap<Uuid, ActivationMode>,
    pub objects: GroupObjects,
}

impl ActiveGroup {
    pub fn new(vg: VolumeGroup) -> ActiveGroup {
        ActiveGroup {
            text: vg,
            pvs: BTreeMap::new(),
            requested_lvs: BTreeMap::new(),
            objects: GroupObjects::default(),
        }
    }

    /// The name of an LV's device.
    pub fn device_name(&self, lv: Uuid) -> Option<String> {
        let lv = self.text.lvs.iter().find(|other| other.uuid == lv)?;
        Some(format!("/dev/{}/{}", self.text.name, lv.name))
    }
}

/// The status fields of an LV.
#[derive(Default)]
struct LvStatus {
    sync: Option<u32>,
    data: Option<u32>,
    used_bytes: Option<u64>,
    metadata: Option<u32>,
    problem: Option<(ProblemKind, String)>,
}

/// An index of a VG's runtime objects by LV, so that listing all volumes takes linear time.
#[derive(Default)]
struct ObjectIndex<'g> {
    /// The names of the LVs that are stacked on each LV.
    above: HashMap<Uuid, Vec<&'g str>>,
    images: HashMap<Uuid, Vec<&'g Arc<ImageSet>>>,
    stores: HashMap<Uuid, &'g Arc<CowStore>>,
    pools: HashMap<Uuid, &'g Arc<ActivePool>>,
    /// The mapped chunks of each thin volume, by its pool and its number.
    mapped: HashMap<(Uuid, u32), u64>,
}

impl<'g> ObjectIndex<'g> {
    fn of(parts: &'g GroupObjects) -> ObjectIndex<'g> {
        let mut index = ObjectIndex::default();
        for ActiveLv { spec, .. } in &parts.nodes {
            let mut lower: Vec<Uuid> =
                spec.segments.iter().flat_map(|(_, segment)| underlying_lvs(segment)).collect();
            lower.sort_unstable();
            lower.dedup();
            lower.into_iter().for_each(|lv| index.above.entry(lv).or_default().push(&spec.name));
        }
        parts.images.iter().for_each(|images| index.images.entry(images.lv).or_default().push(images));
        index.stores.extend(parts.stores.iter().map(|(lv, store)| (*lv, store)));
        for pool in &parts.pools {
            index.pools.insert(pool.lv, pool);
            // A pool whose metadata cannot be read reports that itself.
            let volumes = pool.volumes().into_iter().flatten();
            index.mapped.extend(volumes.map(|(number, details)| ((pool.lv, number), details.mapped)));
        }
        index
    }

    /// The positions of the images of a raid that are neither missing, failed nor rebuilding.
    fn current_images(&self, lv: Uuid) -> Option<Vec<usize>> {
        let states = self.images.get(&lv)?.first()?.copies.progress().images;
        Some((0..states.len()).filter(|at| states[*at] == ImageState::InSync).collect())
    }
}

impl ActiveGroup {
    /// Lists the active volumes and their underlying LVs. `users` returns the users of a device.
    pub fn list(&self, users: impl Fn(&str) -> Vec<String>) -> Vec<ActiveVolume> {
        let (index, group_uuid) = (ObjectIndex::of(&self.objects), self.text.uuid.to_string());
        let active = |node: &ActiveLv| {
            let LvSpec { uuid, name, .. } = &node.spec;
            // A pool has no device of its own.
            let is_pool = matches!(node.spec.segments.first(), Some((_, SegmentSpec::Pool(_))));
            let has_device = self.requested_lvs.contains_key(uuid) && !is_pool;
            let upper = index.above.get(uuid).filter(|_| !has_device).into_iter().flatten();
            let upper_volumes = Some(upper.map(ToString::to_string).collect());
            let users = match has_device {
                true => users(&format!("/dev/{}/{name}", self.text.name)),
                false => {
                    let above = index.above.get(uuid).into_iter().flatten();
                    above.map(|name| format!("logical volume {name}")).collect()
                }
            };
            let LvStatus { sync, data, used_bytes: held_bytes, metadata, problem } =
                self.lv_status(&index, node);
            let (problem_kind, problem) = problem.unzip();
            ActiveVolume {
                group: self.text.name.clone(),
                group_uuid: group_uuid.clone(),
                name: name.clone(),
                uuid: uuid.to_string(),
                is_shared: crate::is_clustered(&self.text)
                    && self.requested_lvs.get(uuid).is_some_and(|mode| !mode.exclusive),
                users,
                upper_volumes,
                sync,
                current_images: index.current_images(*uuid),
                data,
                used_bytes: held_bytes,
                metadata,
                problem,
                health_problem_kind: problem_kind,
                autoextend_summary: None,
            }
        };
        self.objects.nodes.iter().map(active).collect()
    }

    fn lv_status(&self, index: &ObjectIndex<'_>, node: &ActiveLv) -> LvStatus {
        let mut status = LvStatus::default();
        let images = index.images.get(&node.spec.uuid).map_or(&[][..], Vec::as_slice);
        if !images.is_empty() {
            // Segments that are not mirrored count as in sync.
            let mirrored_bytes: u64 = images.iter().map(|images| images.byte_range.1).sum();
            let whole = u128::from(node.spec.bytes().saturating_sub(mirrored_bytes)) * 10_000;
            let shares = images.iter().map(|images| {
                u128::from(images.byte_range.1) * u128::from(images.copies.progress().sync_progress())
            });
            let share = (whole + shares.sum::<u128>()) / u128::from(node.spec.bytes().max(1));
            status.sync = Some(share as u32);
            status.problem = images.iter().find_map(|images| image_set_problem(images));
        }
        let is_missing = |(_, segment): &(u64, SegmentSpec)| match segment {
            SegmentSpec::Linear(area) => *area == AreaLocation::Missing,
            SegmentSpec::Striped(_, areas) => areas.contains(&AreaLocation::Missing),
            _ => false,
        };
        if status.problem.is_none() && node.spec.segments.iter().any(is_missing) {
            status.problem = Some((ProblemKind::Missing, "partial: a PV is missing".to_owned()));
        }
        self.fill_thin_usage(index, node, &mut status);
        if let SnapshotRole::Snapshot(_, of) = &node.spec.view
            && let Some(store) = index.stores.get(&of.lv)
        {
            let usage = store.usage();
            status.data = Some(usage.fill());
            if usage.health == StoreValidity::Valid {
                status.used_bytes = Some(usage.used_bytes);
            } else {
                status.problem = Some((ProblemKind::InvalidSnapshot, "snapshot is invalid".to_owned()));
            }
        }
        status
    }
}

impl ActiveGroup {
    /// Fills in how full a pool is, or how much of a thin volume is allocated.
    fn fill_thin_usage(&self, index: &ObjectIndex<'_>, node: &ActiveLv, status: &mut LvStatus) {
        let share = |(used, all): (u64, u64)| (all > 0).then(|| base::basis_points(used, all));
        match node.spec.segments.first() {
            Some((_, SegmentSpec::Pool(_))) => {
                let Some(pool) = index.pools.get(&node.spec.uuid) else {
                    return;
                };
                let usage = pool.pool.status();
                (status.data, status.metadata) = (share(usage.data), share(usage.metadata));
                let full = usage.is_full.then(|| {
                    (ProblemKind::PoolFull, format!("the pool is full: {}", pool.describe_when_full()))
                });
                status.problem =
                    usage.read_only.map(|cause| (read_only_kind(&cause), cause.to_string())).or(full);
            }
            Some((bytes, SegmentSpec::Thin(of, number))) => {
                let Some(pool) = index.pools.get(of) else { return };
                if pool.pool.status().is_full {
                    let name = find_pool_in_vg(&self.text, *of).map_or("", |(lv, _)| &lv.name);
                    let message = format!("its pool {name} is full: {}", pool.describe_when_full());
                    status.problem = Some((ProblemKind::PoolFull, message));
                }
                let chunk = u64::from(pool.of.options.chunk_sectors) * 512;
                let mapped = index.mapped.get(&(*of, *number));
                status.data = mapped.and_then(|mapped| share((mapped.saturating_mul(chunk), *bytes)));
            }
            _ => {}
        }
    }
}

/// Classifies the reason why a pool is read-only.
fn read_only_kind(cause: &ReadOnlyCause) -> ProblemKind {
    if matches!(cause, ReadOnlyCause::Full) { ProblemKind::PoolFull } else { ProblemKind::Other }
}

/// Returns the LVs that a segment is stacked on.
fn underlying_lvs(segment: &SegmentSpec) -> Vec<Uuid> {
    let of = |area: &AreaLocation| if let AreaLocation::Lv(uuid, _) = area { Some(*uuid) } else { None };
    match segment {
        SegmentSpec::Linear(area) => of(area).into_iter().collect(),
        SegmentSpec::Striped(_, areas) => areas.iter().filter_map(of).collect(),
        SegmentSpec::Moving(_, areas) => areas.iter().filter_map(of).collect(),
        SegmentSpec::Raid(raid) => {
            raid.legs.iter().flatten().flat_map(|leg| [leg.data, leg.metadata]).collect()
        }
        SegmentSpec::Pool(pool) => vec![pool.metadata, pool.data],
        SegmentSpec::Thin(pool, _) => vec![*pool],
        SegmentSpec::Error | SegmentSpec::Zero => Vec::new(),
    }
}

/// Describes the health problem of an image set, if it has one.
fn image_set_problem(images: &ImageSet) -> Option<(ProblemKind, String)> {
    let progress = images.copies.progress();
    if progress.has_log_error {
        return Some((ProblemKind::Other, "cannot write the raid log, so writes fail".to_owned()));
    }
    let bad = progress.images.iter().enumerate().find_map(|(number, state)| match state {
        ImageState::Missing => Some((ProblemKind::Missing, format!("image {number} is missing"))),
        ImageState::Failed if images.is_moving() => {
            Some((ProblemKind::Other, "the pvmove destination failed".to_owned()))
        }
        ImageState::Failed => Some((ProblemKind::Other, format!("image {number} failed"))),
        ImageState::InSync | ImageState::Recovering => None,
    });
    let unreadable = (progress.unreadable > 0)
        .then(|| format!("{} regions cannot be read from any up-to-date image", progress.unreadable));
    bad.or(unreadable.map(|message| (ProblemKind::Other, message)))
}
