//! The objects that active volumes need in addition to their tables: mirrored image sets, snapshot stores, and the origin and snapshot
//! devices on top of those stores.

use std::sync::{Arc, Mutex};

use block::{BlockDevice, Buf, IoError};
use clvm_core::map::mirror::{LOG_BYTES_MAX, MirrorImage, RaidParameters};
use clvm_core::map::{DeviceOffset, MappedVolume, MappingTable, MirrorDevice, SegmentTarget, TableSegment};
use clvm_core::snapshot::{CowStore, MergingOrigin, StoreRequest};
use clvm_formats::metadata::Uuid;
use reactor::BlockingDevice;

use crate::error::VolumeError;
use crate::resync_thread::{MergeHandle, ResyncHandle, ResyncThread};
use crate::spec::{CowStoreSpec, RaidSpec, SegmentSpec, SnapshotRole};

/// A set of images that are kept in sync. It backs one segment of an LV.
#[derive(Debug)]
pub(crate) struct ImageSet {
    pub lv: Uuid,
    /// The segment's offset and length in bytes.
    pub byte_range: (u64, u64),
    pub spec: SegmentSpec,
    /// The source and destination devices of a move.
    pvs: Vec<Arc<dyn BlockDevice>>,
    pub mirror: MirrorDevice,
    /// The stripes of `mirror` as block devices, for use in tables. Only a raid10 has more than one.
    pub stripes: Vec<Arc<dyn BlockDevice>>,
    resync: Mutex<Option<Arc<ResyncHandle>>>,
}

impl ImageSet {
    pub fn resync_handle(&self) -> Option<Arc<ResyncHandle>> {
        base::lock(&self.resync).clone()
    }

    pub fn is_moving(&self) -> bool {
        matches!(self.spec, SegmentSpec::Moving(..))
    }

    /// Starts the resync worker, unless it is running.
    pub fn start_resync(&self, resync_thread: &ResyncThread) -> Result<(), VolumeError> {
        let mut resync = base::lock(&self.resync);
        if resync.is_none() {
            *resync = Some(resync_thread.start_worker(&self.mirror)?);
        }
        Ok(())
    }

    /// Whether this image set implements the given segment on these devices, and so can be reused.
    pub fn matches_config(
        &self,
        lv: Uuid,
        range: (u64, u64),
        segment: &SegmentSpec,
        pvs: &[Arc<dyn BlockDevice>],
    ) -> bool {
        let is_same = |(one, other): (&Arc<_>, &Arc<_>)| clvm_core::map::is_same(one, other);
        (self.lv, self.byte_range) == (lv, range)
            && self.spec == *segment
            && self.pvs.len() == pvs.len()
            && self.pvs.iter().zip(pvs).all(is_same)
    }

    pub fn new(
        lv: Uuid,
        range: (u64, u64),
        segment: SegmentSpec,
        pvs: Vec<Arc<dyn BlockDevice>>,
        mirror: MirrorDevice,
    ) -> Arc<ImageSet> {
        let stripes = mirror.stripes();
        Arc::new(ImageSet {
            lv,
            byte_range: range,
            spec: segment,
            pvs,
            mirror,
            stripes,
            resync: Mutex::default(),
        })
    }

    /// Creates the image set that moves extents from `ends[0]` to `ends[1]`.
    pub fn for_move(
        lv: Uuid,
        range: (u64, u64),
        segment: &SegmentSpec,
        ends: [DeviceOffset; 2],
    ) -> Result<Arc<ImageSet>, VolumeError> {
        let SegmentSpec::Moving(region_bytes, _) = segment else {
            return Err(VolumeError::new("the segment is not a pvmove segment"));
        };

        let pvs = ends.iter().map(|at| Arc::clone(&at.device)).collect();
        let end = |at: DeviceOffset| {
            let table =
                MappingTable::new(&[TableSegment { bytes: range.1, kind: SegmentTarget::Linear(at) }], false);
            table.map(|table| MappedVolume::new(table) as Arc<dyn BlockDevice>)
        };

        let [from, to] = ends.map(end);
        let to_error =
            |e: &dyn std::fmt::Display| VolumeError::new(format!("cannot set up the pvmove mirror: {e}"));
        let from = from.map_err(|e| to_error(&e))?;
        let to = to.map_err(|e| to_error(&e))?;
        let mirror = MirrorDevice::for_move(from, to, *region_bytes).map_err(|e| to_error(&e))?;

        Ok(ImageSet::new(lv, range, segment.clone(), pvs, mirror))
    }

    /// Creates the image set of a raid1. `logs` holds the contents of the images' metadata volumes.
    pub fn raid(
        lv: Uuid,
        range: (u64, u64),
        (segment, raid): (&SegmentSpec, &RaidSpec),
        images: Vec<Option<MirrorImage>>,
        logs: &[Option<Vec<u8>>],
    ) -> Result<Arc<ImageSet>, VolumeError> {
        let parameters = RaidParameters {
            size_bytes: range.1,
            region_bytes: raid.region_bytes,
            is_synced: raid.is_synced,
            stripe_bytes: raid.stripe_bytes,
        };

        let mirror = MirrorDevice::raid(images, logs, parameters).map_err(|e| {
            VolumeError::new(format!("{}: {e}", if raid.stripe_bytes.is_some() { "raid10" } else { "raid1" }))
        })?;
        Ok(ImageSet::new(lv, range, segment.clone(), Vec::new(), mirror))
    }
}

/// Reads a raid's metadata volume or a mirror's log through its current or pending table.
pub(crate) fn read_log(table: &MappingTable) -> Result<Vec<u8>, VolumeError> {
    let to_error = |e: &dyn std::fmt::Display| {
        VolumeError::new(format!("cannot read the log of a raid image or a mirror: {e}"))
    };
    let len = table.size_bytes().min(LOG_BYTES_MAX as u64) as usize;
    let volume = BlockingDevice::open(MappedVolume::new(table.clone())).map_err(|e| to_error(&e))?;
    let mut log = Vec::with_capacity(len);

    while log.len() < len {
        let chunk_len = (len - log.len()).min(1 << 20);
        log.extend_from_slice(&volume.read(log.len() as u64, chunk_len).map_err(|e| to_error(&e))?);
    }
    Ok(log)
}

/// Opens the snapshot store on `device`. `table` is the device's current or pending table.
pub(crate) fn open_store(
    device: Arc<dyn BlockDevice>,
    table: &MappingTable,
    (origin_bytes, spec): (u64, CowStoreSpec),
) -> Result<Arc<CowStore>, VolumeError> {
    let to_error =
        |e: &dyn std::fmt::Display| VolumeError::new(format!("cannot open the snapshot store: {e}"));
    let volume = BlockingDevice::open(MappedVolume::new(table.clone())).map_err(|e| to_error(&e))?;

    let mut io = |request: StoreRequest<'_>| -> Result<Buf, IoError> {
        match request {
            StoreRequest::Read(at, len) => volume.read(at, len),
            StoreRequest::Write(at, bytes) => volume.write(at, bytes, true).map(|()| Buf::zeroed(0)),
        }
    };

    CowStore::open(device, origin_bytes, spec.chunk_sectors, &mut io).map_err(|e| to_error(&e))
}

/// The user-visible device of a snapshot or an origin.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotLayer {
    pub lv: Uuid,
    pub snapshot_role: SnapshotRole,
    /// The underlying origin device.
    pub origin: Arc<dyn BlockDevice>,
    pub stores: Vec<Arc<CowStore>>,
    pub device: Arc<dyn BlockDevice>,
    /// The merge in progress, if a snapshot is being merged into this origin.
    pub merge: Option<Arc<ActiveMerge>>,
}

/// The merge of a snapshot into its origin.
#[derive(Debug)]
pub(crate) struct ActiveMerge {
    /// The UUID of the LV that holds the snapshot's store.
    pub lv: Uuid,
    pub merging: Arc<MergingOrigin>,
    worker: Mutex<Option<MergeHandle>>,
}

impl ActiveMerge {
    pub fn new(lv: Uuid, merging: Arc<MergingOrigin>) -> Arc<ActiveMerge> {
        Arc::new(ActiveMerge { lv, merging, worker: Mutex::default() })
    }

    /// Starts the merge unless it is running. Returns its result once it has finished.
    pub fn start_or_poll(
        &self,
        resync_thread: &ResyncThread,
    ) -> Result<Option<Result<(), IoError>>, VolumeError> {
        let mut worker = base::lock(&self.worker);
        let handle = match &*worker {
            Some(handle) => handle,
            None => worker.insert(resync_thread.start_merge(&self.merging)?),
        };

        let result = handle.result();
        if matches!(result, Some(Err(_))) {
            // The next call restarts the merge.
            *worker = None;
        }
        Ok(result)
    }

    /// Whether the merge has finished successfully.
    pub fn has_succeeded(&self) -> bool {
        let worker = base::lock(&self.worker);
        worker.as_ref().is_some_and(|handle| handle.result() == Some(Ok(())))
    }
}

impl SnapshotLayer {
    /// Whether this device matches the given configuration, and so can be reused.
    pub fn matches_config(
        &self,
        lv: Uuid,
        snapshot_role: &SnapshotRole,
        origin_device: &Arc<dyn BlockDevice>,
        stores: &[Arc<CowStore>],
    ) -> bool {
        self.lv == lv
            && self.snapshot_role == *snapshot_role
            && clvm_core::map::is_same(&self.origin, origin_device)
            && self.stores.len() == stores.len()
            && self.stores.iter().zip(stores).all(|(one, other)| Arc::ptr_eq(one, other))
    }
}
