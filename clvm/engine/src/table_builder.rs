//! Builds the next state of an active VG: new tables for its volumes. Existing objects are reused if they do not change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use block::BlockDevice;
use clvm_map::mirror::MirrorImage;
use clvm_map::{DeviceOffset, MappedVolume, MappingTable, SegmentTarget, TableSegment};
use clvm_metadata::Uuid;
use clvm_snapshot::{CowStore, MergingOrigin, OriginDevice, SnapshotDevice};
use clvm_thin::ThinVolume;

use crate::devices::OpenPv;
use crate::error::VolumeError;
use crate::group::{ActiveLv, GroupObjects, ThinDevice};
use crate::runtime_objects::{ActiveMerge, ImageSet, SnapshotLayer, open_store, read_log};
use crate::spec::{AreaLocation, CowStoreSpec, LegSpec, LvSpec, RaidSpec, SegmentSpec, SnapshotRole};
use crate::thin_pools::{ActivePool, PoolSpec};

/// The next state of an active VG, under construction.
pub(crate) struct GroupBuilder<'a> {
    old: &'a GroupObjects,
    pvs: &'a BTreeMap<Uuid, OpenPv>,
    pub objects: GroupObjects,
    /// The existing volumes that get a new table, in dependency order, lowest first.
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
            raid.legs.iter_mut().flatten().for_each(|leg| leg.is_new = false);
            Some(SegmentSpec::Raid(raid))
        }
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
    ) -> Result<GroupBuilder<'a>, VolumeError> {
        let (parts, pending, tables) = (GroupObjects::default(), Vec::new(), HashMap::new());
        let mut next = GroupBuilder { old, pvs, objects: parts, pending, tables };
        for spec in specs {
            let named =
                |e: VolumeError| VolumeError { message: format!("{}: {}", spec.name, e.message), ..e };
            next.base(&spec).map_err(named)?;
        }
        for at in 0..next.objects.nodes.len() {
            if !next.objects.nodes[at].has_no_snapshot_role() {
                next.view(at)?;
            }
        }
        Ok(next)
    }

    fn table(&self, parts: &[TableSegment], read_only: bool) -> Result<MappingTable, VolumeError> {
        let sizes = |device: &Arc<dyn BlockDevice>| {
            let is_it = |(volume, _): &&(Arc<MappedVolume>, MappingTable)| {
                std::ptr::addr_eq(Arc::as_ptr(volume), Arc::as_ptr(device))
            };
            let pending = self.pending.iter().find(is_it).map(|(_, table)| table.size_bytes());
            pending.unwrap_or_else(|| device.geometry().size_bytes)
        };
        MappingTable::with_sizes(parts, read_only, &sizes).map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Returns a volume with this table: `known` with a pending table change if it exists, or else a new volume.
    fn volume(
        &mut self,
        known: Option<&Arc<MappedVolume>>,
        table: MappingTable,
    ) -> Result<Arc<MappedVolume>, VolumeError> {
        let Some(volume) = known else { return Ok(MappedVolume::new(table)) };
        if !volume.table().is_same(&table) {
            volume.check(&table).map_err(|e| VolumeError::new(e.to_string()))?;
            self.pending.push((Arc::clone(volume), table));
        }
        Ok(Arc::clone(volume))
    }

    /// Builds the base volume, which maps an LV's segments.
    fn base(&mut self, spec: &LvSpec) -> Result<(), VolumeError> {
        let mut parts = Vec::with_capacity(spec.segments.len());
        let mut start = 0;
        for (bytes, segment) in &spec.segments {
            parts.push(TableSegment { bytes: *bytes, kind: self.kind(spec.uuid, (start, *bytes), segment)? });
            start = bytes.saturating_add(start);
        }
        let old = self.old.node(spec.uuid);
        let is_plain = spec.view == SnapshotRole::None;
        let table = self.table(&parts, spec.read_only && is_plain)?;
        self.tables.insert(spec.uuid, table.clone());
        let known = match old {
            Some(node) if is_plain => Some(&node.outer),
            Some(node) if !node.has_no_snapshot_role() => Some(&node.base),
            _ => None,
        };
        let base = self.volume(known, table)?;
        // For snapshots and origins, `view` sets the outer volume later.
        let outer = if is_plain {
            Arc::clone(&base)
        } else {
            old.map_or_else(|| Arc::clone(&base), |old| Arc::clone(&old.outer))
        };
        self.objects.nodes.push(ActiveLv { spec: spec.clone(), base, outer });
        Ok(())
    }

    fn at(&self, area: AreaLocation) -> Result<Option<DeviceOffset>, VolumeError> {
        let unknown = |uuid: Uuid| VolumeError::new(format!("unknown PV or LV {uuid}"));
        Ok(match area {
            AreaLocation::Missing => None,
            AreaLocation::Pv(uuid, offset) => {
                let pv = self.pvs.get(&uuid).ok_or_else(|| unknown(uuid))?;
                Some(DeviceOffset { device: Arc::clone(&pv.device), offset })
            }
            AreaLocation::Lv(uuid, offset) => {
                let node = self.objects.node(uuid).ok_or_else(|| unknown(uuid))?;
                Some(DeviceOffset { device: device(&node.base), offset })
            }
        })
    }

    fn kind(
        &mut self,
        lv: Uuid,
        range: (u64, u64),
        segment: &SegmentSpec,
    ) -> Result<SegmentTarget, VolumeError> {
        let linear = |at: Option<DeviceOffset>| at.map_or(SegmentTarget::Error, SegmentTarget::Linear);
        Ok(match segment {
            SegmentSpec::Error => SegmentTarget::Error,
            SegmentSpec::Zero => SegmentTarget::Zero,
            SegmentSpec::Linear(area) => linear(self.at(*area)?),
            SegmentSpec::Striped(chunk_bytes, areas) => {
                let stripes = areas
                    .iter()
                    .map(|area| self.at(*area))
                    .collect::<Result<Option<Vec<DeviceOffset>>, _>>()?;
                match stripes {
                    Some(stripes) => SegmentTarget::Striped { chunk_bytes: *chunk_bytes, stripes },
                    None => SegmentTarget::Error,
                }
            }
            SegmentSpec::Moving(_, [from, to]) => match (self.at(*from)?, self.at(*to)?) {
                (Some(from), Some(to)) => self.images(lv, range, segment, Some([from, to]))?,
                // If the destination is missing, the data is still at the source.
                (from, _) => linear(from),
            },
            SegmentSpec::Raid(_) => self.images(lv, range, segment, None)?,
            SegmentSpec::Pool(of) => {
                self.pool(lv, of)?;
                SegmentTarget::Error
            }
            SegmentSpec::Thin(pool, number) => SegmentTarget::Linear(self.thin(*pool, *number, range.1)?),
        })
    }

    /// Builds a mirrored image set, or reuses the existing one if it is unchanged.
    fn images(
        &mut self,
        lv: Uuid,
        range: (u64, u64),
        segment: &SegmentSpec,
        ends: Option<[DeviceOffset; 2]>,
    ) -> Result<SegmentTarget, VolumeError> {
        let identity = mirror_identity(segment).unwrap_or_else(|| segment.clone());
        let pvs: Vec<Arc<dyn BlockDevice>> = ends.iter().flatten().map(|at| Arc::clone(&at.device)).collect();
        let known = self.old.images.iter().find(|images| images.is(lv, range, &identity, &pvs));
        let images = match (known, ends, segment) {
            (Some(images), ..) => Arc::clone(images),
            (None, Some(ends), _) => ImageSet::for_move(lv, range, &identity, ends)?,
            (None, None, SegmentSpec::Raid(raid)) => self.raid(lv, range, (&identity, raid))?,
            _ => return Err(VolumeError::new("the segment is not mirrored")),
        };
        let at = DeviceOffset { device: Arc::clone(&images.device), offset: 0 };
        self.objects.images.push(images);
        Ok(SegmentTarget::Linear(at))
    }

    fn raid(
        &self,
        lv: Uuid,
        range: (u64, u64),
        (identity, raid): (&SegmentSpec, &RaidSpec),
    ) -> Result<Arc<ImageSet>, VolumeError> {
        let image = |(number, leg): (usize, &Option<LegSpec>)| -> Option<(MirrorImage, Vec<u8>)> {
            let leg = leg.as_ref()?;
            let (data, metadata) = (self.objects.node(leg.data)?, self.objects.node(leg.metadata)?);
            match read_log(self.tables.get(&leg.metadata)?) {
                Ok(log) => {
                    let (data, metadata) = (device(&data.base), device(&metadata.base));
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

    /// Opens the pool of an LV, or reuses the open one if it is unchanged.
    fn pool(&mut self, lv: Uuid, of: &PoolSpec) -> Result<(), VolumeError> {
        let known = self.old.pools.iter().find(|pool| pool.lv == lv && pool.of == *of);
        let pool = match known {
            Some(pool) => Arc::clone(pool),
            None => {
                let missing = || VolumeError::new("the pool's data or metadata volume is missing");
                let volume = |uuid: Uuid| {
                    let base = Arc::clone(&self.objects.node(uuid).ok_or_else(missing)?.base);
                    let now = MappedVolume::new(self.tables.get(&uuid).ok_or_else(missing)?.clone());
                    Ok::<_, VolumeError>((base, now))
                };
                let ((metadata, now), (data, data_now)) = (volume(of.metadata)?, volume(of.data)?);
                ActivePool::open(lv, of.clone(), [metadata, data], [now, data_now])?
            }
        };
        self.objects.pools.push(pool);
        Ok(())
    }

    fn thin(&mut self, of: Uuid, number: u32, bytes: u64) -> Result<DeviceOffset, VolumeError> {
        let pool = self.objects.pools.iter().find(|pool| pool.lv == of);
        let pool = pool.ok_or_else(|| VolumeError::new("its pool is missing"))?;
        let is_it = |thin: &&ThinDevice| {
            Arc::ptr_eq(&thin.pool, pool) && (thin.number, thin.bytes) == (number, bytes)
        };
        let thin = self.old.thins.iter().find(is_it).cloned().unwrap_or_else(|| ThinDevice {
            pool: Arc::clone(pool),
            number,
            bytes,
            device: pool.durable_thin_device(Arc::new(ThinVolume::new(
                Arc::clone(&pool.pool),
                number,
                bytes,
            ))),
        });
        let device = Arc::clone(&thin.device);
        self.objects.thins.push(thin);
        Ok(DeviceOffset { device, offset: 0 })
    }

    /// Opens or reuses the snapshot store for an origin of `origin_bytes` bytes.
    fn store(&mut self, of: CowStoreSpec, origin_bytes: u64) -> Result<Arc<CowStore>, VolumeError> {
        if let Some((_, store)) = self.objects.stores.iter().find(|(lv, _)| *lv == of.lv) {
            return Ok(Arc::clone(store));
        }
        let missing = || VolumeError::new("the snapshot store is missing");
        let node = self.objects.node(of.lv).ok_or_else(missing)?;
        let table = self.tables.get(&of.lv).ok_or_else(missing)?;
        let store = match self.old.stores.iter().find(|(lv, _)| *lv == of.lv) {
            Some((_, store)) => {
                // The store may have filled further since the command checked it.
                let held = store.usage().used_bytes;
                if held > table.size_bytes() && table.size_bytes() < node.base.table().size_bytes() {
                    let message = format!(
                        "cannot reduce snapshot {}: it holds {held} bytes, but the new size is {} bytes",
                        node.spec.name,
                        table.size_bytes()
                    );
                    return Err(VolumeError::new(message));
                }
                Arc::clone(store)
            }
            None => open_store(device(&node.base), table, (origin_bytes, of))?,
        };
        self.objects.stores.push((of.lv, Arc::clone(&store)));
        Ok(store)
    }

    /// Builds the user-visible device of an origin or a snapshot.
    fn view(&mut self, at: usize) -> Result<(), VolumeError> {
        let node = self.objects.nodes[at].clone();
        let (lv, view) = (node.spec.uuid, node.spec.view.clone());
        let named =
            |e: VolumeError| VolumeError { message: format!("{}: {}", node.spec.name, e.message), ..e };
        let (on, stores) = match &view {
            SnapshotRole::None => return Ok(()),
            SnapshotRole::Origin(remaining, merging_store) => {
                let bytes = node.spec.bytes();
                let stores = remaining.iter().chain(merging_store).map(|of| self.store(*of, bytes));
                (device(&node.base), stores.collect::<Result<Vec<_>, _>>().map_err(named)?)
            }
            SnapshotRole::Snapshot(origin, of) => {
                let origin = self
                    .objects
                    .node(*origin)
                    .ok_or_else(|| named(VolumeError::new("its origin is missing")))?;
                let (bytes, on) = (origin.spec.bytes(), device(&origin.base));
                (on, vec![self.store(*of, bytes).map_err(named)?])
            }
        };
        let known = self.old.snapshot_layers.iter().find(|seen| seen.is(lv, &view, &on, &stores)).cloned();
        let seen = match known {
            Some(seen) => seen,
            None => {
                let (device, merge) = build_visible_device(&view, &on, &stores).map_err(named)?;
                SnapshotLayer { lv, view, on, stores, device, merge }
            }
        };
        let bytes = match seen.view {
            // An origin grows with its segments, whose table may still be pending.
            SnapshotRole::Origin(..) => node.spec.bytes(),
            _ => seen.device.geometry().size_bytes,
        };
        let part = TableSegment {
            bytes,
            kind: SegmentTarget::Linear(DeviceOffset { device: Arc::clone(&seen.device), offset: 0 }),
        };
        let table = MappingTable::with_sizes(&[part], node.spec.read_only, &|_| bytes);
        let table = table.map_err(|e| named(VolumeError::new(e.to_string())))?;
        let old = self.old.node(lv).map(|node| &node.outer);
        self.objects.nodes[at].outer = self.volume(old, table)?;
        self.objects.snapshot_layers.push(seen);
        Ok(())
    }
}

/// A user-visible device, and the merge in progress on it.
type VisibleDevice = (Arc<dyn BlockDevice>, Option<Arc<ActiveMerge>>);

fn build_visible_device(
    view: &SnapshotRole,
    on: &Arc<dyn BlockDevice>,
    stores: &[Arc<CowStore>],
) -> Result<VisibleDevice, VolumeError> {
    Ok(match (view, stores) {
        (SnapshotRole::Snapshot(..), [store]) => {
            (Arc::new(SnapshotDevice::new(Arc::clone(on), Arc::clone(store))), None)
        }
        (SnapshotRole::Origin(_, Some(of)), [remaining @ .., merging_store]) => {
            let origin = Arc::new(OriginDevice::new(Arc::clone(on), remaining.to_vec()));
            let merging = MergingOrigin::new(origin, Arc::clone(merging_store));
            let merging = merging.map_err(|e| VolumeError::new(format!("cannot merge the snapshot: {e}")))?;
            let merge = ActiveMerge::new(of.lv, Arc::new(merging));
            (Arc::clone(&merge.merging) as Arc<dyn BlockDevice>, Some(merge))
        }
        _ => (Arc::new(OriginDevice::new(Arc::clone(on), stores.to_vec())), None),
    })
}
