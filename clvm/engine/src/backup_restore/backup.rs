//! The coordinator of a backup, on the node that reads the volume.

use std::sync::Arc;
use std::time::Duration;

use base::Entropy;
use block::{BlockDevice, Buf};
use clvm_cluster::BackupStep;
use clvm_metadata::vg::{Flags, PhysicalVolume};
use clvm_metadata::{Uuid, VolumeGroup};
use clvm_snapshot::clustered::{SavedChunkIndex, SnapshotLayout};
use clvm_volume::extent_map::ExtentMap;
use reactor::SystemEntropy;

use super::lock::{CopyLock, RunLvmFn, STORE_TAG_PREFIX, backup_source_uuid};
use super::snapshot::{NodeArea, SnapshotHandles};
use crate::api::{self, DeactivateRequest};
use crate::error::VolumeError;
use crate::table_swap::SuspendedVolumes;
use crate::volumes::VolumeEngine;

/// By default, each node's area in the snapshot store is the volume's size divided by this.
const AREA_SIZE_DIVISOR: u64 = 10;
/// The minimum default size of a node's area.
const AREA_BYTES_MIN: u64 = 256 << 20;

/// The nodes on which the volume may have a mounted file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountScope {
    /// No node, because no file system is frozen.
    Nowhere,
    /// Only this node, whose file system is frozen.
    Here,
    /// Any node, because the file system is frozen on all nodes or the user asked for no freeze.
    Anywhere,
}

/// A backup in progress. [`BackupCoordinator::end`] must be called, even after a failure.
pub struct BackupCoordinator<'a> {
    turn: CopyLock<'a>,
    lvm: &'a RunLvmFn<'a>,
    text: VolumeGroup,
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
        lvm: &'a RunLvmFn<'a>,
    ) -> Result<BackupCoordinator<'a>, VolumeError> {
        let text = volumes.read_vg_by_name(group)?;
        let turn = CopyLock::of(volumes, &text, name)?;
        let (id, was_active) = (SystemEntropy.next_u64(), volumes.vg_of_active_lv(turn.lv).is_some());
        Ok(BackupCoordinator { turn, lvm, text, name: name.to_owned(), id, was_active, reader: None })
    }

    /// Returns the volume's UUID.
    pub fn uuid(&self) -> Uuid {
        self.turn.lv
    }

    /// Does all the slow work before the snapshot is taken. `room_bytes` is the size of the snapshot store for all nodes
    /// together. `None` selects the default size, limited to the VG's free space.
    ///
    /// # Errors
    /// A node cannot take part.
    pub fn prepare(
        &mut self,
        room_bytes: Option<u64>,
        mounted: MountScope,
    ) -> Result<SnapshotLayout, VolumeError> {
        let volumes = self.turn.volumes;
        if !self.was_active {
            self.turn.activate(&self.text, &self.name, api::ClusterActivation::Local, self.lvm)?;
        }
        let device = volumes.devices.registry().get(&self.turn.device_name()?);
        let size_bytes = device.map_or(0, |device| device.geometry().size_bytes);
        self.remove_snapshot_stores()?;
        let nodes = self.turn.others.as_ref().map_or_else(|| vec![0], |others| others.nodes().1);
        // Allow for the records, which take a sixteenth of the store.
        let each = (size_bytes / AREA_SIZE_DIVISOR).max(AREA_BYTES_MIN).min(size_bytes + size_bytes / 8);
        let room = self.make_room(room_bytes, each.saturating_mul(nodes.len() as u64))?;
        let step = |may_be_mounted| BackupStep::Prepare {
            id: self.id,
            room: room.clone(),
            nodes: nodes.clone(),
            may_be_mounted,
        };
        volumes.step(self.turn.lv, &step(mounted != MountScope::Nowhere))?;
        self.turn.there(step(mounted == MountScope::Anywhere))?;
        let NodeArea { volume, room, layout, .. } = self.share()?;
        let ways = SnapshotHandles::open(volume as Arc<dyn BlockDevice>, room.map(|(_, room)| room));
        let ways = ways.map_err(|e| VolumeError::new(format!("the volume cannot be opened: {e}")))?;
        self.reader = Some((SavedChunkIndex::new(layout), ways));
        Ok(layout)
    }

    fn share(&self) -> Result<NodeArea, VolumeError> {
        let snapshot = self.turn.volumes.copies.get(self.turn.lv, self.id)?;
        let share = snapshot.share();
        snapshot.check(0)?;
        share.ok_or_else(|| VolumeError::new("the volume was deactivated"))
    }

    /// Creates the snapshot store and returns its name, or `None` if it would have no extents.
    fn make_room(&self, given: Option<u64>, usual: u64) -> Result<Option<String>, VolumeError> {
        let text = self.turn.volumes.read_vg_by_name(&self.text.name)?;
        let (space, extent_bytes) = (ExtentMap::of(&text), u64::from(text.extent_size) * 512);
        let usable = text.pvs.iter().enumerate().filter(|(_, pv)| is_usable(pv));
        let free: u64 = usable.map(|(pv, _)| u64::from(space.free_count(pv))).sum();
        let extents =
            given.map_or(usual.div_ceil(extent_bytes).min(free), |bytes| bytes.div_ceil(extent_bytes));
        if extents == 0 {
            return Ok(None);
        }
        let (name, tag) =
            (format!("backup_{:08x}", self.id as u32), format!("{STORE_TAG_PREFIX}{}", self.turn.lv));
        let (extents, quiet) =
            (extents.to_string(), ["-an", "-Zn", "-Wn", "-An", "--setautoactivation", "n"]);
        let words =
            [&["lvcreate", "-l", &extents, "-n", &name, "--addtag", &tag, &text.name], &quiet[..]].concat();
        (self.lvm)(&words)
            .map_err(|e| VolumeError { words: format!("no room for the snapshot: {e}"), ..e })?;
        Ok(Some(name))
    }

    /// Removes this volume's snapshot stores, and the stores that failed nodes left behind for other volumes of the VG.
    fn remove_snapshot_stores(&self) -> Result<(), VolumeError> {
        let volumes = self.turn.volumes;
        let text = volumes.read_vg_by_name(&self.text.name)?;
        for (room, of) in text.lvs.iter().filter_map(|lv| Some((lv, backup_source_uuid(lv)?))) {
            let other = (of != self.turn.lv).then(|| CopyLock::take(volumes, &text, of, Duration::ZERO));
            // The previous holder of the copy lock may have removed the store.
            if matches!(other, Some(Err(_)))
                || other.is_some() && volumes.read_vg_by_name(&text.name)?.lv(&room.name).is_none()
            {
                continue;
            }
            let wish = DeactivateRequest {
                group: text.name.clone(),
                volumes: vec![room.name.clone()],
                ..DeactivateRequest::default()
            };
            if self.turn.others.is_some() {
                volumes.deactivate_cluster_wide(&wish)?;
            }
            (self.lvm)(&["lvremove", "-f", "-An", &format!("{}/{}", text.name, room.name)])?;
        }
        Ok(())
    }

    /// Takes the snapshot. The volume is suspended on all nodes until each of them has enabled copy-on-write. The copy therefore
    /// never contains a write without the writes that preceded it.
    ///
    /// # Errors
    /// A node cannot start the snapshot.
    pub fn take(&self) -> Result<(), VolumeError> {
        let (turn, group) = (&self.turn, self.text.uuid);
        let _agreed = turn.others.as_ref().map(|others| others.alone(&self.text)).transpose()?;
        let begin = || {
            let _alone = turn.volumes.changes.lock();
            let mut suspended = SuspendedVolumes::default();
            suspended.add(&self.share()?.volume)?;
            turn.others.as_ref().map_or(Ok(()), |others| others.suspend(group, vec![turn.lv]))?;
            turn.everywhere(BackupStep::Begin(self.id))
        };
        let begun = begin();
        let troubles = turn.others.as_ref().map(|others| others.reload(group)).unwrap_or_default();
        begun.and(troubles.first().map_or(Ok(()), |why| Err(VolumeError::new(why))))
    }

    /// Reads whole chunks of the snapshot. The data is valid only once the next [`BackupCoordinator::check`] has succeeded.
    ///
    /// # Errors
    /// The snapshot is invalid.
    pub fn read(&mut self, at: u64, len: usize) -> Result<Buf, VolumeError> {
        self.check_local_snapshot(at)?;
        let (known, ways) =
            self.reader.as_mut().ok_or_else(|| VolumeError::new("there is no snapshot yet"))?;
        let read = known.read(at, len, &mut |ask| ways.volume(ask), &mut |ask| ways.room(ask));
        read.map_err(|e| VolumeError::new(e.to_string()))
    }

    /// Checks that this node's part of the snapshot is still valid. Data before `done` will not be read again.
    ///
    /// # Errors
    /// This node's part is invalid.
    pub fn check_local_snapshot(&self, done: u64) -> Result<(), VolumeError> {
        self.turn.volumes.step(self.turn.lv, &BackupStep::Check { id: self.id, done })
    }

    /// Checks that the snapshot is still valid on all nodes.
    ///
    /// # Errors
    /// A node's part is invalid, or its state is unknown.
    pub fn check(&self, done: u64) -> Result<(), VolumeError> {
        let said = self.turn.everywhere(BackupStep::Check { id: self.id, done });
        // Check locally afterwards: a node that failed instead of replying has invalidated this node's part.
        self.check_local_snapshot(done).and(said)
    }

    /// Ends the backup and restores the previous state. Returns a warning for each step that failed.
    pub fn end(mut self) -> Vec<String> {
        self.reader = None;
        let ended = self.turn.everywhere(BackupStep::End(self.id));
        let removed = self
            .remove_snapshot_stores()
            .map_err(|e| format!("the snapshot's room stays until the next backup: {e}"));
        let left = if self.was_active { Ok(()) } else { self.turn.deactivate() };
        let left = left.map_err(|e| format!("the volume stays active on this node: {e}"));
        [ended.map_err(|e| e.words), removed, left].into_iter().filter_map(Result::err).collect()
    }
}

fn is_usable(pv: &PhysicalVolume) -> bool {
    pv.flags.has(&Flags::ALLOCATABLE) && !pv.flags.has(&Flags::MISSING)
}
