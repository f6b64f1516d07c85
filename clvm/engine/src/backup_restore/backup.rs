//! The coordinator of a backup, on the node that reads the volume.

use std::sync::Arc;
use std::time::Duration;

use base::Entropy;
use block::{BlockDevice, Buf};
use clvm_core::cluster::BackupStep;
use clvm_core::snapshot::clustered::{SavedChunkIndex, SnapshotLayout};
use clvm_formats::metadata::vg::{Flags, PhysicalVolume};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::extent_map::ExtentMap;
use reactor::SystemEntropy;

use super::admin::{VolumeAdmin, VolumeChange};
use super::lock::CopyLock;
use crate::api;
use crate::api::DeactivateRequest;
use crate::backup_snapshots::snapshot::{NodeArea, SnapshotHandles};
use crate::backup_snapshots::{STORE_TAG_PREFIX, backup_source_uuid};
use crate::cluster_locks::CHANGE_LOCK_TIMEOUT;
use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::table_swap::SuspendedVolumes;

/// By default, each node's area in the snapshot store is the volume's size divided by this.
const AREA_SIZE_DIVISOR: u64 = 10;
/// The minimum default size of a node's area.
const AREA_BYTES_MIN: u64 = 256 << 20;

/// The nodes on which the volume may have a mounted file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountScope {
    /// The volume must not be mounted on any node, because no file system has been frozen.
    #[serde(rename = "nowhere")]
    NoNode,
    /// The volume may be mounted only on this node, where its file system has been frozen.
    #[serde(rename = "here")]
    ThisNode,
    /// The volume may be mounted on any node, because its file system is frozen on all nodes or the user disabled the freeze.
    #[serde(rename = "anywhere")]
    AnyNode,
}

/// A backup in progress. [`BackupCoordinator::finish`] must be called, even after a failure.
pub struct BackupCoordinator<'a> {
    copy_lock: CopyLock<'a>,
    admin: &'a dyn VolumeAdmin,
    vg: VolumeGroup,
    name: String,
    id: u64,
    was_active: bool,
    reader: Option<(SavedChunkIndex, SnapshotHandles)>,
}

impl<'a> BackupCoordinator<'a> {
    /// Takes the volume's copy lock. Nothing is changed yet.
    ///
    /// # Errors
    /// The volume does not exist, or another backup or restore of it is running.
    pub fn of(
        volumes: &'a VolumeEngine,
        (group, name): (&str, &str),
        admin: &'a dyn VolumeAdmin,
    ) -> Result<BackupCoordinator<'a>, VolumeError> {
        let vg = volumes.scanner.read_vg_by_name(group)?;
        let copy_lock = CopyLock::of(volumes, &vg, name)?;
        let id = SystemEntropy.next_u64();
        let was_active = volumes.groups.vg_of_active_lv(copy_lock.lv).is_some();

        Ok(BackupCoordinator { copy_lock, admin, vg, name: name.to_owned(), id, was_active, reader: None })
    }

    /// Returns the volume's UUID.
    pub fn uuid(&self) -> Uuid {
        self.copy_lock.lv
    }

    /// Does all the slow work before the snapshot is taken. `store_bytes` is the size of the snapshot store for all nodes
    /// together. `None` selects the default size, limited to the VG's free space.
    ///
    /// # Errors
    /// A node cannot take part.
    pub fn prepare(
        &mut self,
        store_bytes: Option<u64>,
        mounted: MountScope,
    ) -> Result<SnapshotLayout, VolumeError> {
        let volumes = self.copy_lock.volumes;
        if !self.was_active {
            self.copy_lock.activate(&self.vg, &self.name, api::ClusterActivation::Local, self.admin)?;
        }

        let device = volumes.devices.registry().get(&self.copy_lock.device_name()?);
        let size_bytes = device.map_or(0, |device| device.geometry().size_bytes);
        self.remove_snapshot_stores()?;

        let nodes = self.copy_lock.peers.as_ref().map_or_else(|| vec![0], |peers| peers.nodes().1);

        // The upper limit exceeds the volume's size, because records take up a sixteenth of an area.
        let area_bytes =
            (size_bytes / AREA_SIZE_DIVISOR).max(AREA_BYTES_MIN).min(size_bytes + size_bytes / 8);
        let cow_store = self.create_store(store_bytes, area_bytes.saturating_mul(nodes.len() as u64))?;

        let step = |may_be_mounted| BackupStep::Prepare {
            id: self.id,
            cow_store: cow_store.clone(),
            nodes: nodes.clone(),
            may_be_mounted,
        };

        // This step activates the store on each node.
        let change_lock = volumes.cluster.exclude_peer_changes(&self.vg, CHANGE_LOCK_TIMEOUT)?;
        volumes.step(self.copy_lock.lv, &step(mounted != MountScope::NoNode))?;
        self.copy_lock.run_on_peers(step(mounted == MountScope::AnyNode))?;
        drop(change_lock);

        let NodeArea { volume, cow_store, layout, .. } = self.node_area()?;
        let handles =
            SnapshotHandles::open(volume as Arc<dyn BlockDevice>, cow_store.map(|(_, cow_store)| cow_store));
        let handles = handles.map_err(|e| VolumeError::new(format!("cannot open the volume: {e}")))?;

        self.reader = Some((SavedChunkIndex::new(layout), handles));
        Ok(layout)
    }

    fn node_area(&self) -> Result<NodeArea, VolumeError> {
        let snapshot = self.copy_lock.volumes.backups.get(self.copy_lock.lv, self.id)?;
        let node_area = snapshot.node_area();
        snapshot.check(0)?;
        node_area.ok_or_else(|| VolumeError::new("the volume was deactivated"))
    }

    /// Creates the snapshot store and returns its name, or `None` if it would have no extents.
    fn create_store(
        &self,
        requested_bytes: Option<u64>,
        default_bytes: u64,
    ) -> Result<Option<String>, VolumeError> {
        let vg = self.copy_lock.volumes.scanner.read_vg_by_name(&self.vg.name)?;
        let space = ExtentMap::of(&vg);
        let extent_bytes = u64::from(vg.extent_size) * 512;
        let usable = vg.pvs.iter().enumerate().filter(|(_, pv)| is_usable(pv));
        let free: u64 = usable.map(|(pv, _)| u64::from(space.free_count(pv))).sum();
        let extents = requested_bytes
            .map_or(default_bytes.div_ceil(extent_bytes).min(free), |bytes| bytes.div_ceil(extent_bytes));
        if extents == 0 {
            return Ok(None);
        }

        let name = format!("backup_{:08x}", self.id as u32);
        let tag = format!("{STORE_TAG_PREFIX}{}", self.copy_lock.lv);
        self.admin
            .apply(
                &vg.name,
                &name,
                VolumeChange::CreateStore { bytes: extents.saturating_mul(extent_bytes), tag },
            )
            .map_err(|e| VolumeError { message: format!("cannot create the snapshot store: {e}"), ..e })?;

        Ok(Some(name))
    }

    /// Removes this volume's snapshot stores, and the stores that failed nodes left behind for other volumes of the VG.
    fn remove_snapshot_stores(&self) -> Result<(), VolumeError> {
        let volumes = self.copy_lock.volumes;
        let vg = volumes.scanner.read_vg_by_name(&self.vg.name)?;
        for (cow_store, source_uuid) in vg.lvs.iter().filter_map(|lv| Some((lv, backup_source_uuid(lv)?))) {
            let other = (source_uuid != self.copy_lock.lv)
                .then(|| CopyLock::acquire(volumes, &vg, source_uuid, Duration::ZERO));

            // The previous holder of the copy lock may have removed the store.
            if matches!(other, Some(Err(_)))
                || other.is_some() && volumes.scanner.read_vg_by_name(&vg.name)?.lv(&cow_store.name).is_none()
            {
                continue;
            }

            let request = DeactivateRequest {
                group: vg.name.clone(),
                volumes: vec![cow_store.name.clone()],
                ..DeactivateRequest::default()
            };

            if self.copy_lock.peers.is_some() {
                volumes.deactivate_cluster_wide(&request)?;
            }

            self.admin.apply(&vg.name, &cow_store.name, VolumeChange::RemoveStore)?;
        }

        Ok(())
    }

    /// Takes the snapshot. The volume is suspended on all nodes until each of them has enabled copy-on-write. The copy therefore
    /// never contains a write without the writes that preceded it.
    ///
    /// # Errors
    /// A node cannot start the snapshot.
    pub fn take_snapshot(&self) -> Result<(), VolumeError> {
        let copy_lock = &self.copy_lock;
        let group = self.vg.uuid;
        let _cluster_guard = copy_lock
            .peers
            .as_ref()
            .map(|peers| peers.lock_for_change(&self.vg, CHANGE_LOCK_TIMEOUT))
            .transpose()?;

        let begin = || {
            let _guard = copy_lock.volumes.changes.lock();
            let mut suspended = SuspendedVolumes::default();
            suspended.add(&self.node_area()?.volume)?;
            copy_lock.peers.as_ref().map_or(Ok(()), |peers| peers.suspend(group, vec![copy_lock.lv]))?;

            copy_lock.run_on_all_nodes(BackupStep::Begin(self.id))
        };

        let result = begin();
        let errors = copy_lock.peers.as_ref().map(|peers| peers.reload(group)).unwrap_or_default();
        result.and(errors.first().map_or(Ok(()), |error| Err(VolumeError::new(error))))
    }

    /// Reads whole chunks of the snapshot. The data is valid only once the next [`BackupCoordinator::check`] has succeeded.
    ///
    /// # Errors
    /// The snapshot is invalid.
    pub fn read(&mut self, at: u64, len: usize) -> Result<Buf, VolumeError> {
        self.check_local_snapshot(at)?;
        let (index, handles) =
            self.reader.as_mut().ok_or_else(|| VolumeError::new("the snapshot has not been taken yet"))?;
        let read = index.read(at, len, &mut |request| handles.volume_io(request), &mut |request| {
            handles.cow_store_io(request)
        });

        read.map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Checks that this node's part of the snapshot is still valid. `done` is the byte offset up to which the backup has read the
    /// volume.
    ///
    /// # Errors
    /// This node's part is invalid.
    pub fn check_local_snapshot(&self, done: u64) -> Result<(), VolumeError> {
        self.copy_lock.volumes.step(self.copy_lock.lv, &BackupStep::Check { id: self.id, done })
    }

    /// Checks that the snapshot is still valid on all nodes.
    ///
    /// # Errors
    /// A node's part is invalid, or its state is unknown.
    pub fn check(&self, done: u64) -> Result<(), VolumeError> {
        let all_nodes = self.copy_lock.run_on_all_nodes(BackupStep::Check { id: self.id, done });
        // Check the local part last. If a node failed instead of replying, the membership change has invalidated the local part by
        // then.
        self.check_local_snapshot(done).and(all_nodes)
    }

    /// Ends the backup, removes its snapshot store, and restores the volume's activation state. Returns a warning for each step
    /// that failed.
    pub fn finish(mut self) -> Vec<String> {
        self.reader = None;
        let ended = self.copy_lock.run_on_all_nodes(BackupStep::End(self.id));
        let removed = self.remove_snapshot_stores().map_err(|e| {
            format!("cannot remove the snapshot store, so it remains until the next backup: {e}")
        });
        let deactivated = if self.was_active { Ok(()) } else { self.copy_lock.deactivate() };
        let deactivated = deactivated.map_err(|e| format!("cannot deactivate the volume on this node: {e}"));

        [ended.map_err(|e| e.message), removed, deactivated].into_iter().filter_map(Result::err).collect()
    }
}

fn is_usable(pv: &PhysicalVolume) -> bool {
    pv.flags.has(&Flags::ALLOCATABLE) && !pv.flags.has(&Flags::MISSING)
}
