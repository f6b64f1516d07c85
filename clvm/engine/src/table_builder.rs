//! Builds the next state of an active VG: new tables for its volumes. Existing objects are reused if they do not change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use clvm_core::map::mirror::MirrorImage;
use clvm_core::map::{DeviceOffset, MappedVolume, MappingTable, SegmentTarget, TableSegment};
use clvm_core::snapshot::{CowStore, MergingOrigin, OriginDevice, SnapshotDevice};
use clvm_core::thin::{ExternalOrigin, ThinVolume};
use clvm_formats::metadata::Uuid;

use crate::error::VolumeError;
use crate::group::{ActiveLv, GroupObjects, ThinDevice};
use crate::mirrors_and_snapshots::{ActiveMerge, ImageSet, SnapshotLayer, open_store, read_log};
use crate::open_pv::OpenPv;
use crate::resync_thread::{ResyncHandle, ResyncThread};
use crate::spec::{AreaLocation, CowStoreSpec, LegSpec, LvSpec, RaidSpec, SegmentSpec, SnapshotRole};
use crate::thin_pools::{ActivePool, PoolSpec};

/// The next state of an active VG, under construction.
pub(crate) struct GroupBuilder<'a> {
    old: &'a GroupObjects,
    pvs: &'a BTreeMap<Uuid, OpenPv>,
    resync_thread: &'a ResyncThread,
    pub objects: GroupObjects,
    /// The workers of new raids that were written during the build. They are paused, and the caller resumes them after the swap.
    pub paused_resyncs: Vec<Arc<ResyncHandle>>,
    /// The existing volumes that get a new table. Each volume comes after the volumes that it is stacked on.
    pub pending: Vec<(Arc<MappedVolume>, MappingTable)>,
    /// The next table of each LV's base volume, by LV UUID.
    tables: HashMap<Uuid, MappingTable>,
}

fn device(volume: &Arc<MappedVolume>) -> Arc<dyn BlockDevice> {
    Arc::clone(volume) as Arc<dyn BlockDevice>
}

/// Returns the identity of a mirrored segment, without the sync state that changes at runtime. Returns `None` for other segments.
pub(crate) fn mirror_identity(segment: &SegmentSpec) -> Option<SegmentSpec> {
    match segment {
        SegmentSpec::Moving(_, [AreaLocation::Missing, _] | [_, AreaLocation::Missing]) => None,
        SegmentSpec::Moving(..) => Some(segment.clone()),
        SegmentSpec::Raid(raid) => {
            let mut raid = RaidSpec { is_synced: false, ..raid.clone() };
            for leg in raid.legs.iter_mut().flatten() {
                leg.is_new = false;
            }

            Some(SegmentSpec::Raid(raid))
        }
        SegmentSpec::Mirror(mirror) => Some(SegmentSpec::Mirror(mirror.identity())),
        _ => None,
    }
}

impl<'a> GroupBuilder<'a> {
    /// Creates all new objects, without changing the active volumes yet. The volumes that get a new table must already be
    /// suspended.
    ///
    /// # Errors
    /// An LV cannot be set up as specified.
    pub fn create_objects(
        specs: Vec<LvSpec>,
        old: &'a GroupObjects,
        pvs: &'a BTreeMap<Uuid, OpenPv>,
        resync_thread: &'a ResyncThread,
    ) -> Result<GroupBuilder<'a>, VolumeError> {
        let objects = GroupObjects::default();
        let pending = Vec::new();
        let tables = HashMap::new();
        let mut next =
            GroupBuilder { old, pvs, resync_thread, objects, paused_resyncs: Vec::new(), pending, tables };

        for spec in specs {
            let with_lv_name =
                |e: VolumeError| VolumeError { message: format!("{}: {}", spec.name, e.message), ..e };
            next.build_base(&spec).map_err(with_lv_name)?;
        }

        for index in 0..next.objects.lvs.len() {
            if !next.objects.lvs[index].has_no_snapshot_role() {
                next.build_snapshot_layer(index)?;
            }
        }
        Ok(next)
    }

    fn table(&self, segments: &[TableSegment], read_only: bool) -> Result<MappingTable, VolumeError> {
        let sizes = |device: &Arc<dyn BlockDevice>| {
            let is_match = |(volume, _): &&(Arc<MappedVolume>, MappingTable)| {
                std::ptr::addr_eq(Arc::as_ptr(volume), Arc::as_ptr(device))
            };
            let pending = self.pending.iter().find(is_match).map(|(_, table)| table.size_bytes());

            pending.unwrap_or_else(|| device.geometry().size_bytes)
        };
        MappingTable::with_sizes(segments, read_only, &sizes).map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Returns a volume with this table. If there is an `existing` volume, its table change is queued in `pending`. Otherwise a
    /// new volume is created.
    fn prepare_volume(
        &mut self,
        existing: Option<&Arc<MappedVolume>>,
        table: MappingTable,
    ) -> Result<Arc<MappedVolume>, VolumeError> {
        let Some(volume) = existing else { return Ok(MappedVolume::new(table)) };
        if !volume.table().is_same(&table) {
            volume.check(&table).map_err(|e| VolumeError::new(e.to_string()))?;
            self.pending.push((Arc::clone(volume), table));
        }

        Ok(Arc::clone(volume))
    }

    /// Builds the base volume, which maps an LV's segments.
    fn build_base(&mut self, spec: &LvSpec) -> Result<(), VolumeError> {
        let mut segments = Vec::with_capacity(spec.segments.len());
        let mut start = 0;

        for (bytes, segment) in &spec.segments {
            segments.push(TableSegment {
                bytes: *bytes,
                kind: self.build_target(spec, (start, *bytes), segment)?,
            });
            start = bytes.saturating_add(start);
        }

        let old = self.old.active_lv(spec.uuid);
        let is_plain = spec.snapshot_role == SnapshotRole::None;
        let table = self.table(&segments, spec.read_only && is_plain)?;
        self.tables.insert(spec.uuid, table.clone());

        let existing = match old {
            Some(active_lv) if is_plain => Some(&active_lv.outer),
            Some(active_lv) if !active_lv.has_no_snapshot_role() => Some(&active_lv.base),
            _ => None,
        };

        let base = self.prepare_volume(existing, table)?;

        // For snapshots and origins, `build_snapshot_layer` sets the outer volume later.
        let outer = if is_plain {
            Arc::clone(&base)
        } else {
            old.map_or_else(|| Arc::clone(&base), |old| Arc::clone(&old.outer))
        };

        self.objects.lvs.push(ActiveLv { spec: spec.clone(), base, outer });
        Ok(())
    }

    fn resolve_area(&self, area: AreaLocation) -> Result<Option<DeviceOffset>, VolumeError> {
        let unknown = |uuid: Uuid| VolumeError::new(format!("unknown PV or LV {uuid}"));
        Ok(match area {
            AreaLocation::Missing => None,
            AreaLocation::Pv(uuid, offset) => {
                let pv = self.pvs.get(&uuid).ok_or_else(|| unknown(uuid))?;
                Some(DeviceOffset { device: Arc::clone(&pv.device), offset })
            }
            AreaLocation::Lv(uuid, offset) => {
                let active_lv = self.objects.active_lv(uuid).ok_or_else(|| unknown(uuid))?;
                Some(DeviceOffset { device: device(&active_lv.base), offset })
            }
        })
    }

    fn build_target(
        &mut self,
        &LvSpec { uuid: lv, external_origin, .. }: &LvSpec,
        range: (u64, u64),
        segment: &SegmentSpec,
    ) -> Result<SegmentTarget, VolumeError> {
        let linear =
            |location: Option<DeviceOffset>| location.map_or(SegmentTarget::Error, SegmentTarget::Linear);
        Ok(match segment {
            SegmentSpec::Error => SegmentTarget::Error,
            SegmentSpec::Zero => SegmentTarget::Zero,
            SegmentSpec::Linear(area) => linear(self.resolve_area(*area)?),
            SegmentSpec::Striped(chunk_bytes, areas) => {
                let stripes = areas
                    .iter()
                    .map(|area| self.resolve_area(*area))
                    .collect::<Result<Option<Vec<DeviceOffset>>, _>>()?;
                match stripes {
                    Some(stripes) => SegmentTarget::Striped { chunk_bytes: *chunk_bytes, stripes },
                    None => SegmentTarget::Error,
                }
            }
            SegmentSpec::Moving(_, [from, to]) => {
                match (self.resolve_area(*from)?, self.resolve_area(*to)?) {
                    (Some(from), Some(to)) => self.build_image_set(lv, range, segment, Some([from, to]))?,
                    // If the destination is missing, the data is still at the source.
                    (from, _) => linear(from),
                }
            }
            SegmentSpec::Raid(_) | SegmentSpec::Mirror(_) => {
                self.build_image_set(lv, range, segment, None)?
            }
            SegmentSpec::Pool(spec) => {
                self.build_pool(lv, spec)?;
                SegmentTarget::Error
            }
            SegmentSpec::Thin(pool, number) => {
                SegmentTarget::Linear(self.build_thin(*pool, *number, range.1, external_origin)?)
            }
        })
    }

    /// Builds a mirrored image set, or reuses the existing one if it is unchanged.
    fn build_image_set(
        &mut self,
        lv: Uuid,
        range: (u64, u64),
        segment: &SegmentSpec,
        ends: Option<[DeviceOffset; 2]>,
    ) -> Result<SegmentTarget, VolumeError> {
        let identity = mirror_identity(segment).unwrap_or_else(|| segment.clone());
        let pvs: Vec<Arc<dyn BlockDevice>> =
            ends.iter().flatten().map(|location| Arc::clone(&location.device)).collect();
        let existing =
            self.old.images.iter().find(|images| images.matches_config(lv, range, &identity, &pvs));
        let images = match (existing, ends, segment) {
            (Some(images), ..) => Arc::clone(images),
            (None, Some(ends), _) => ImageSet::for_move(lv, range, &identity, ends)?,
            (None, None, SegmentSpec::Raid(raid)) => self.build_raid(lv, range, (&identity, raid))?,
            (None, None, SegmentSpec::Mirror(mirror)) => {
                let volume =
                    |uuid| Some((device(&self.objects.active_lv(uuid)?.base), self.tables.get(&uuid)?));
                ImageSet::new(lv, range, identity, Vec::new(), mirror.open(range.1, volume)?)
            }
            _ => return Err(VolumeError::new("the segment is not mirrored")),
        };

        let start = |device: &Arc<dyn BlockDevice>| DeviceOffset { device: Arc::clone(device), offset: 0 };
        let target = match segment {
            SegmentSpec::Raid(RaidSpec { stripe_bytes: Some(bytes), .. }) => SegmentTarget::Striped {
                chunk_bytes: *bytes,
                stripes: images.stripes.iter().map(start).collect(),
            },
            _ => SegmentTarget::Linear(start(&images.stripes[0])),
        };

        self.objects.images.push(images);
        Ok(target)
    }

    fn build_raid(
        &self,
        lv: Uuid,
        range: (u64, u64),
        (identity, raid): (&SegmentSpec, &RaidSpec),
    ) -> Result<Arc<ImageSet>, VolumeError> {
        let image = |(number, leg): (usize, &Option<LegSpec>)| -> Option<(MirrorImage, Vec<u8>)> {
            let leg = leg.as_ref()?;
            let data = self.objects.active_lv(leg.data)?;
            let metadata = self.objects.active_lv(leg.metadata)?;

            match read_log(self.tables.get(&leg.metadata)?) {
                Ok(log) => {
                    let data = device(&data.base);
                    let metadata = device(&metadata.base);
                    Some((MirrorImage { data, metadata, is_new: leg.is_new }, log))
                }
                Err(e) => {
                    tracing::error!(image = number, error = %e, "skipping a raid1 image");
                    None
                }
            }
        };

        let all = raid.legs.iter().enumerate().map(image).map(Option::unzip);
        let (images, logs): (Vec<_>, Vec<_>) = all.unzip();
        ImageSet::raid(lv, range, (identity, raid), images, &logs)
    }

    /// Runs `open`, which may write to `lvs`. A raid blocks writes unless its worker runs, so this starts the workers of new raids.
    /// It pauses them afterwards, because they must have no I/O in flight if the change fails.
    fn with_writable_raids<T>(
        &mut self,
        lvs: &[Uuid],
        open: impl FnOnce() -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        let is_new = |images: &&Arc<ImageSet>| {
            lvs.contains(&images.lv) && !images.is_moving() && images.resync_handle().is_none()
        };
        let raids: Vec<&Arc<ImageSet>> = self.objects.images.iter().filter(is_new).collect();

        // The images of a raid that is being replaced may be suspended, and its old worker still owns their logs.
        if raids.iter().any(|images| self.old.active_lv(images.lv).is_some()) {
            return Err(VolumeError::new(
                "cannot reopen the volume while the raid below it changes; deactivate the volume and try again",
            ));
        }

        let result = raids.iter().try_for_each(|images| images.start_resync(self.resync_thread));
        let mut result = result.and_then(|()| open());

        for resync in raids.iter().filter_map(|images| images.resync_handle()) {
            result = resync.halt().and(result);
            self.paused_resyncs.push(resync);
        }
        result
    }

    /// Opens the pool of an LV, or reuses the open one if it is unchanged.
    fn build_pool(&mut self, lv: Uuid, spec: &PoolSpec) -> Result<(), VolumeError> {
        let existing = self.old.pools.iter().find(|pool| pool.lv == lv && pool.spec == *spec);
        let pool = match existing {
            Some(pool) => Arc::clone(pool),
            None => {
                let missing = || VolumeError::new("the pool's data or metadata volume is missing");
                let volume = |uuid: Uuid| {
                    let base = Arc::clone(&self.objects.active_lv(uuid).ok_or_else(missing)?.base);
                    let pending_volume =
                        MappedVolume::new(self.tables.get(&uuid).ok_or_else(missing)?.clone());
                    Ok::<_, VolumeError>((base, pending_volume))
                };

                let (metadata, pending_volume) = volume(spec.metadata)?;
                let (data, pending_data) = volume(spec.data)?;
                self.with_writable_raids(&[spec.metadata, spec.data], || {
                    ActivePool::open(lv, spec.clone(), [metadata, data], [pending_volume, pending_data])
                })?
            }
        };

        self.objects.pools.push(pool);
        Ok(())
    }

    fn build_thin(
        &mut self,
        pool_uuid: Uuid,
        number: u32,
        bytes: u64,
        origin: Option<Uuid>,
    ) -> Result<DeviceOffset, VolumeError> {
        let origin = origin.map(|uuid| {
            let lv = self
                .objects
                .active_lv(uuid)
                .ok_or_else(|| VolumeError::new("its external origin is missing"))?;
            Ok::<_, VolumeError>(ExternalOrigin { device: device(&lv.base), size_bytes: lv.spec.bytes() })
        });

        let origin = origin.transpose()?;
        let pool = self.objects.pools.iter().find(|pool| pool.lv == pool_uuid);
        let pool = pool.ok_or_else(|| VolumeError::new("its pool is missing"))?;

        let is_match = |thin: &&ThinDevice| {
            Arc::ptr_eq(&thin.pool, pool)
                && (thin.number, thin.bytes) == (number, bytes)
                && thin.has_origin(origin.as_ref())
        };

        let thin = self.old.thins.iter().find(is_match).cloned().unwrap_or_else(|| ThinDevice {
            pool: Arc::clone(pool),
            number,
            bytes,
            device: Arc::new(
                ThinVolume::new(Arc::clone(&pool.pool), number, bytes)
                    .with_origin(origin.clone())
                    .with_durable_mappings(),
            ),
            origin,
        });

        let device = Arc::clone(&thin.device);
        self.objects.thins.push(thin);
        Ok(DeviceOffset { device, offset: 0 })
    }

    /// Opens or reuses the snapshot store for an origin of `origin_bytes` bytes.
    fn build_store(&mut self, spec: CowStoreSpec, origin_bytes: u64) -> Result<Arc<CowStore>, VolumeError> {
        if let Some((_, store)) = self.objects.stores.iter().find(|(lv, _)| *lv == spec.lv) {
            return Ok(Arc::clone(store));
        }

        let missing = || VolumeError::new("the snapshot store is missing");
        let active_lv = self.objects.active_lv(spec.lv).ok_or_else(missing)?;
        let table = self.tables.get(&spec.lv).ok_or_else(missing)?;

        let store = match self.old.stores.iter().find(|(lv, _)| *lv == spec.lv) {
            Some((_, store)) => {
                // The store may have filled further since the command checked it.
                let used_bytes = store.usage().used_bytes;
                if used_bytes > table.size_bytes() && table.size_bytes() < active_lv.base.table().size_bytes()
                {
                    let message = format!(
                        "cannot reduce snapshot {}: it holds {used_bytes} bytes, but the new size is {} bytes",
                        active_lv.spec.name,
                        table.size_bytes()
                    );
                    return Err(VolumeError::new(message));
                }

                Arc::clone(store)
            }
            None => {
                let device = device(&active_lv.base);
                let table = table.clone();
                self.with_writable_raids(&[spec.lv], || open_store(device, &table, (origin_bytes, spec)))?
            }
        };

        self.objects.stores.push((spec.lv, Arc::clone(&store)));
        Ok(store)
    }

    /// Builds the user-visible device of an origin or a snapshot.
    fn build_snapshot_layer(&mut self, index: usize) -> Result<(), VolumeError> {
        let active_lv = self.objects.lvs[index].clone();
        let lv = active_lv.spec.uuid;
        let snapshot_role = active_lv.spec.snapshot_role.clone();
        let with_lv_name =
            |e: VolumeError| VolumeError { message: format!("{}: {}", active_lv.spec.name, e.message), ..e };

        let (origin_device, stores) = match &snapshot_role {
            SnapshotRole::None => return Ok(()),
            SnapshotRole::Origin(remaining, merging_store) => {
                let bytes = active_lv.spec.bytes();
                let stores = remaining.iter().chain(merging_store).map(|spec| self.build_store(*spec, bytes));
                (device(&active_lv.base), stores.collect::<Result<Vec<_>, _>>().map_err(with_lv_name)?)
            }
            SnapshotRole::Snapshot(origin, spec) => {
                let origin = self
                    .objects
                    .active_lv(*origin)
                    .ok_or_else(|| with_lv_name(VolumeError::new("its origin is missing")))?;

                let bytes = origin.spec.bytes();
                let origin_device = device(&origin.base);
                (origin_device, vec![self.build_store(*spec, bytes).map_err(with_lv_name)?])
            }
        };

        let existing = self
            .old
            .snapshot_layers
            .iter()
            .find(|layer| layer.matches_config(lv, &snapshot_role, &origin_device, &stores))
            .cloned();

        let layer = match existing {
            Some(layer) => layer,
            None => {
                let (device, merge) =
                    build_visible_device(&snapshot_role, &origin_device, &stores).map_err(with_lv_name)?;
                SnapshotLayer { lv, snapshot_role, origin: origin_device, stores, device, merge }
            }
        };

        let bytes = match layer.snapshot_role {
            // An origin grows with its segments, whose table may still be pending.
            SnapshotRole::Origin(..) => active_lv.spec.bytes(),
            _ => layer.device.geometry().size_bytes,
        };

        let segment = TableSegment {
            bytes,
            kind: SegmentTarget::Linear(DeviceOffset { device: Arc::clone(&layer.device), offset: 0 }),
        };

        let table = MappingTable::with_sizes(&[segment], active_lv.spec.read_only, &|_| bytes);
        let table = table.map_err(|e| with_lv_name(VolumeError::new(e.to_string())))?;
        let old = self.old.active_lv(lv).map(|active_lv| &active_lv.outer);
        self.objects.lvs[index].outer = self.prepare_volume(old, table)?;
        self.objects.snapshot_layers.push(layer);
        Ok(())
    }
}

/// A user-visible device, and the merge in progress on it.
type VisibleDevice = (Arc<dyn BlockDevice>, Option<Arc<ActiveMerge>>);

fn build_visible_device(
    snapshot_role: &SnapshotRole,
    origin_device: &Arc<dyn BlockDevice>,
    stores: &[Arc<CowStore>],
) -> Result<VisibleDevice, VolumeError> {
    Ok(match (snapshot_role, stores) {
        (SnapshotRole::Snapshot(..), [store]) => {
            (Arc::new(SnapshotDevice::new(Arc::clone(origin_device), Arc::clone(store))), None)
        }
        (SnapshotRole::Origin(_, Some(spec)), [remaining @ .., merging_store]) => {
            let origin = Arc::new(OriginDevice::new(Arc::clone(origin_device), remaining.to_vec()));
            let merging = MergingOrigin::new(origin, Arc::clone(merging_store));
            let merging = merging.map_err(|e| {
                VolumeError::new(format!(
                    "cannot merge the snapshot: {e}; if the snapshot is invalid, remove it with lvremove"
                ))
            })?;

            let merge = ActiveMerge::new(spec.lv, Arc::new(merging));
            (Arc::clone(&merge.merging) as Arc<dyn BlockDevice>, Some(merge))
        }
        _ => (Arc::new(OriginDevice::new(Arc::clone(origin_device), stores.to_vec())), None),
    })
}
