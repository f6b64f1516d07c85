//! Describes the active volumes of a VG for reports: their users, usage, sync progress and health.

use std::collections::HashMap;
use std::sync::Arc;

use block::BlockDevice;
use clvm_core::map::mirror::{ImageState, LogHealth, Scrub, ScrubMode};
use clvm_core::snapshot::{CowStore, StoreValidity};
use clvm_core::thin::ReadOnlyCause;
use clvm_formats::metadata::Uuid;

use crate::api::{ActivePoolStatus, ActiveVolume, ProblemKind, ScrubStatus};
use crate::group::{ActiveGroup, ActiveLv, GroupObjects};
use crate::mirrors_and_snapshots::ImageSet;
use crate::spec::{AreaLocation, LvSpec, SegmentSpec, SnapshotRole};
use crate::thin_pools::{ActivePool, find_pool_in_vg};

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
    /// The mapped chunks of each thin volume, by its pool and its device ID.
    mapped: HashMap<(Uuid, u32), u64>,
}

impl<'g> ObjectIndex<'g> {
    fn of(objects: &'g GroupObjects) -> ObjectIndex<'g> {
        let mut index = ObjectIndex::default();
        for ActiveLv { spec, .. } in &objects.lvs {
            let mut lower: Vec<Uuid> =
                spec.segments.iter().flat_map(|(_, segment)| underlying_lvs(segment)).collect();
            lower.sort_unstable();
            lower.dedup();

            for lv in lower {
                index.above.entry(lv).or_default().push(&spec.name);
            }
        }

        for images in objects.images.iter() {
            index.images.entry(images.lv).or_default().push(images);
        }

        index.stores.extend(objects.stores.iter().map(|(lv, store)| (*lv, store)));
        for pool in &objects.pools {
            index.pools.insert(pool.lv, pool);
            // Ignore errors: if a pool's metadata cannot be read, the pool's own status reports it.
            let volumes = pool.volumes().into_iter().flatten();
            index.mapped.extend(volumes.map(|(number, details)| ((pool.lv, number), details.mapped)));
        }

        index
    }

    fn pool_status(&self, lv: Uuid) -> Option<ActivePoolStatus> {
        let pool = self.pools.get(&lv)?;
        let mut device_ids: Vec<u32> =
            self.mapped.keys().filter(|(pool, _)| *pool == lv).map(|(_, id)| *id).collect();
        device_ids.sort_unstable();

        Some(ActivePoolStatus {
            transaction_id: pool.pool.status().transaction_id,
            device_ids,
            discards: pool.effective_discards().name().to_owned(),
        })
    }

    fn scrub_status(&self, lv: Uuid) -> Option<ScrubStatus> {
        let status = self.images.get(&lv)?.first()?.mirror.progress();
        let Scrub { mode, compared, mismatches, is_running, .. } = status.scrub?;

        // 100% is reported only after the scrub has ended, so that its result is final.
        let progress =
            is_running.then(|| base::basis_points(compared.into(), status.regions.into()).min(9_999));
        Some(ScrubStatus { repair: mode == ScrubMode::Repair, progress, mismatches })
    }

    /// The positions of the images of a raid that are neither missing, failed nor rebuilding.
    fn current_images(&self, lv: Uuid) -> Option<Vec<usize>> {
        let states = self.images.get(&lv)?.first()?.mirror.progress().images;
        Some((0..states.len()).filter(|at| states[*at] == ImageState::InSync).collect())
    }
}

impl ActiveGroup {
    /// Lists the active volumes and their underlying LVs. `users` returns the users of a device.
    pub fn list(&self, users: impl Fn(&str) -> Vec<String>) -> Vec<ActiveVolume> {
        let index = ObjectIndex::of(&self.objects);
        let group_uuid = self.vg.uuid.to_string();
        let deferred = crate::merges::deferred_origins(&self.vg, &self.requested_lvs);

        let active = |active_lv: &ActiveLv| {
            let LvSpec { uuid, name, .. } = &active_lv.spec;

            // A pool has no device of its own.
            let is_pool = matches!(active_lv.spec.segments.first(), Some((_, SegmentSpec::Pool(_))));
            let has_device = self.requested_lvs.contains_key(uuid) && !is_pool;
            let upper = index.above.get(uuid).filter(|_| !has_device).into_iter().flatten();
            let upper_volumes = upper.map(ToString::to_string).collect();

            let users = match has_device {
                true => users(&format!("/dev/{}/{name}", self.vg.name)),
                false => {
                    let above = index.above.get(uuid).into_iter().flatten();
                    above.map(|name| format!("logical volume {name}")).collect()
                }
            };

            let LvStatus { sync, data, used_bytes, metadata, problem } = self.lv_status(&index, active_lv);
            let (health_problem_kind, problem) = problem.unzip();
            ActiveVolume {
                group: self.vg.name.clone(),
                group_uuid: group_uuid.clone(),
                name: name.clone(),
                uuid: uuid.to_string(),
                is_shared: crate::is_clustered(&self.vg)
                    && self.requested_lvs.get(uuid).is_some_and(|mode| !mode.exclusive),
                users,
                upper_volumes,
                sync,
                current_images: index.current_images(*uuid),
                data,
                used_bytes,
                metadata,
                problem,
                health_problem_kind,
                autoextend_summary: None,
                pool: index.pool_status(*uuid),
                scrub: index.scrub_status(*uuid),
                is_merge_deferred: deferred.contains(uuid),
                device_bytes: has_device
                    .then(|| active_lv.outer.geometry())
                    .map(|size| (size.size_bytes, size.logical_block_bytes)),
            }
        };

        self.objects.lvs.iter().map(active).collect()
    }

    fn lv_status(&self, index: &ObjectIndex<'_>, active_lv: &ActiveLv) -> LvStatus {
        let mut status = LvStatus::default();
        let images = index.images.get(&active_lv.spec.uuid).map_or(&[][..], Vec::as_slice);
        if !images.is_empty() {
            // Segments that are not mirrored count as in sync.
            let mirrored_bytes: u64 = images.iter().map(|images| images.byte_range.1).sum();
            let unmirrored_weight =
                u128::from(active_lv.spec.bytes().saturating_sub(mirrored_bytes)) * 10_000;
            let weights = images.iter().map(|images| {
                u128::from(images.byte_range.1) * u128::from(images.mirror.progress().sync_progress())
            });
            let progress =
                (unmirrored_weight + weights.sum::<u128>()) / u128::from(active_lv.spec.bytes().max(1));

            status.sync = Some(progress as u32);
            status.problem = images.iter().find_map(|images| image_set_problem(images));
        }

        let is_missing = |(_, segment): &(u64, SegmentSpec)| match segment {
            SegmentSpec::Linear(area) => *area == AreaLocation::Missing,
            SegmentSpec::Striped(_, areas) => areas.contains(&AreaLocation::Missing),
            _ => false,
        };

        if status.problem.is_none() && active_lv.spec.segments.iter().any(is_missing) {
            status.problem = Some((ProblemKind::Missing, "partial: a PV is missing".to_owned()));
        }

        self.fill_thin_usage(index, active_lv, &mut status);
        if let SnapshotRole::Snapshot(_, store_spec) = &active_lv.spec.snapshot_role
            && let Some(store) = index.stores.get(&store_spec.lv)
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

    /// Fills in how full a pool is, or how much of a thin volume is allocated.
    fn fill_thin_usage(&self, index: &ObjectIndex<'_>, active_lv: &ActiveLv, status: &mut LvStatus) {
        let to_basis_points = |(used, all): (u64, u64)| (all > 0).then(|| base::basis_points(used, all));
        match active_lv.spec.segments.first() {
            Some((_, SegmentSpec::Pool(_))) => {
                let Some(pool) = index.pools.get(&active_lv.spec.uuid) else {
                    return;
                };

                let usage = pool.pool.status();
                status.data = to_basis_points(usage.data);
                status.metadata = to_basis_points(usage.metadata);

                let full = usage.is_full.then(|| {
                    (ProblemKind::PoolFull, format!("the pool is full: {}", pool.describe_when_full()))
                });
                status.problem =
                    usage.read_only.map(|cause| (read_only_kind(&cause), cause.to_string())).or(full);
            }
            Some((bytes, SegmentSpec::Thin(pool_uuid, number))) => {
                let Some(pool) = index.pools.get(pool_uuid) else { return };
                if pool.pool.status().is_full {
                    let name = find_pool_in_vg(&self.vg, *pool_uuid).map_or("", |(lv, _)| &lv.name);
                    let message = format!("its pool {name} is full: {}", pool.describe_when_full());
                    status.problem = Some((ProblemKind::PoolFull, message));
                }

                let chunk = u64::from(pool.spec.options.chunk_sectors) * 512;
                let mapped = index.mapped.get(&(*pool_uuid, *number));
                status.data = mapped.and_then(|mapped| to_basis_points((*mapped, bytes.div_ceil(chunk))));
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
    let lv_of = |area: &AreaLocation| if let AreaLocation::Lv(uuid, _) = area { Some(*uuid) } else { None };
    match segment {
        SegmentSpec::Linear(area) => lv_of(area).into_iter().collect(),
        SegmentSpec::Striped(_, areas) => areas.iter().filter_map(lv_of).collect(),
        SegmentSpec::Moving(_, areas) => areas.iter().filter_map(lv_of).collect(),
        SegmentSpec::Raid(raid) => {
            raid.legs.iter().flatten().flat_map(|leg| [leg.data, leg.metadata]).collect()
        }
        SegmentSpec::Mirror(mirror) => mirror.present_lvs().collect(),
        SegmentSpec::Pool(pool) => vec![pool.metadata, pool.data],
        SegmentSpec::Thin(pool, _) => vec![*pool],
        SegmentSpec::Error | SegmentSpec::Zero => Vec::new(),
    }
}

/// Describes the health problem of an image set, if it has one.
fn image_set_problem(images: &ImageSet) -> Option<(ProblemKind, String)> {
    let progress = images.mirror.progress();
    if progress.has_log_error {
        let problem = match progress.log_health {
            Some(_) => "cannot remove a failed image or log from the VG metadata, so writes fail",
            None => {
                "cannot write the raid log, so writes fail; when the disks work again, reactivate the volume with `lvchange -an` \
                 and `lvchange -ay`"
            }
        };
        return Some((ProblemKind::Other, problem.to_owned()));
    }

    let image_problem = progress.images.iter().enumerate().find_map(|(number, state)| match state {
        ImageState::Missing => Some((ProblemKind::Missing, format!("image {number} is missing"))),
        ImageState::Failed if images.is_moving() => {
            Some((ProblemKind::Other, "the pvmove destination failed".to_owned()))
        }
        ImageState::Failed => Some((ProblemKind::Other, format!("image {number} failed"))),
        ImageState::InSync | ImageState::Recovering => None,
    });

    let unreadable = (progress.unreadable > 0)
        .then(|| format!("{} regions cannot be read from any up-to-date image", progress.unreadable));
    let log_problem = match progress.log_health {
        Some(LogHealth::Missing) => Some((ProblemKind::Missing, "the log is missing".to_owned())),
        Some(LogHealth::Failed) => Some((ProblemKind::Other, "the log failed".to_owned())),
        _ => None,
    };

    image_problem.or(log_problem).or(unreadable.map(|message| (ProblemKind::Other, message)))
}
