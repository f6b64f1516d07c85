//! Attaching and detaching the local disk.
//!
//! A disk that is attached while the nodes are connected is not trusted until they have compared their generations. An orderly
//! detach first persists everything. A failed disk is detached without that step, if the peer has the data.

use block::{IoError, IoErrorKind, Request};
use replicator_ondisk::{AttachedMetadata, Superblock, SuperblockFlags};
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::dirty_metadata::DirtyMetadata;
use super::parts::{DetachStage, FullSyncMark, SuperblockWrites};
use super::{BLOCK_SECTORS, ReplicatedVolume, VolumeContext, VolumeOperation, generations};
use crate::api::{DiskAttachment, VolumeEvent};

/// This node's disk.
#[derive(Debug)]
pub(super) struct AttachedDisk {
    pub attachment: DiskAttachment,
    pub metadata: AttachedMetadata,
    pub superblock: Superblock,
    /// The disk state according to its superblock.
    pub recorded_state: DiskState,
    pub superblock_writes: SuperblockWrites,
    /// The peer was connected when this disk was last used, and the peer's state since then is unknown.
    pub was_connected: bool,
    /// The disk belonged to a primary that crashed, and the peer has not been fully resynced since.
    pub crashed_primary: bool,
    /// The crash flag was already set when this process attached the disk. That earlier crash may have been a crash of the whole host,
    /// not only of the daemon.
    pub crashed_before: bool,
    /// What must be persisted before the superblock's flags may be cleared.
    pub dirty_metadata_state: DirtyMetadata,
    pub full_sync: FullSyncMark,
}

impl ReplicatedVolume {
    /// Attaches a disk. Its state follows from its superblock and, if connected, from the peer.
    pub fn attach(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        attachment: DiskAttachment,
    ) -> Result<(), IoError> {
        let superblock = attachment.superblock;
        let sectors = self.sizes.attached(&attachment, self.config.size_sectors);
        let blocks = sectors.div_ceil(BLOCK_SECTORS);
        let (extents, pages) = (self.config.log_extents, self.config.cached_pages);
        let metadata = AttachedMetadata::new(attachment.layout, blocks, extents, pages);
        let mut metadata = metadata.map_err(|_| IoError::new(IoErrorKind::Unsupported))?;
        metadata.bitmap().start_bit_count();
        let (mut recorded_state, peer_disk) = generations::disk_states(&superblock, &self.config.rules);
        if self.disk_lifecycle.has_missed_writes() {
            recorded_state = recorded_state.min(DiskState::Outdated);
        }
        if self.state.connection < Conn::WFReportParams && superblock.flags.has(SuperblockFlags::CONNECTED) {
            // The disk may have been the source of a resync, and missed its end.
            self.generation.connection_lost(superblock.bitmap & !1 != 0);
        }
        self.disk_lifecycle.attached();
        self.sector_size.attached(&attachment, self.state.role);
        self.disk = Some(AttachedDisk {
            attachment,
            metadata,
            superblock,
            recorded_state,
            superblock_writes: SuperblockWrites::default(),
            was_connected: superblock.flags.has(SuperblockFlags::CONNECTED),
            crashed_primary: generations::is_crashed_primary(&superblock),
            crashed_before: superblock.flags.has(SuperblockFlags::CRASHED_PRIMARY),
            dirty_metadata_state: DirtyMetadata::None,
            full_sync: FullSyncMark::None,
        });
        if superblock.flags.has(SuperblockFlags::FULL_SYNC) {
            // The flag overrides the on-disk bitmap, for example after an interrupted bitmap move.
            self.mark_all_out_of_sync();
        }
        self.check_attached_disk(env);
        // If the handshake has started, the peer has already been told that this node is diskless.
        let new = if self.state.connection >= Conn::WFReportParams {
            ReplicaState { disk: DiskState::Attaching, ..self.state }
        } else {
            ReplicaState { disk: recorded_state, peer_disk, ..self.state }
        };
        self.change_state(env, new);
        self.advance(env);
        Ok(())
    }

    /// Announces a new disk to the connected peer, once its bits are counted.
    pub(super) fn announce_attached_disk(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let is_due = self.state.disk == DiskState::Attaching && self.state.connection >= Conn::Connected;
        if !is_due || !self.is_ready_for_handshake() {
            return false;
        }
        // The peer replies with its current generations.
        self.handshake.set_peer_uuids(None);
        self.change_state(env, ReplicaState { disk: DiskState::Negotiating, ..self.state });
        self.send_sizes(env);
        self.send_uuids(env);
        self.send_replica_state(env);
        true
    }

    /// The local disk's state. While the disk is Attaching or Negotiating, this is the state recorded in its superblock.
    pub(super) fn local_disk_state(&self) -> DiskState {
        match (self.state.disk, &self.disk) {
            (DiskState::Attaching | DiskState::Negotiating, Some(disk)) => disk.recorded_state,
            (state, _) => state,
        }
    }

    /// Starts a detach that is forced or already approved. The disk is released once everything is persisted.
    /// [`VolumeEvent::Detached`] follows.
    pub(super) fn begin_disk_detach(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.disk.is_some() && self.disk_lifecycle.stage() == DetachStage::None {
            self.await_only_copy(env);
            self.rewrite_superblock(env);
            self.disk_lifecycle.begin_detach();
            self.change_state(env, ReplicaState { disk: DiskState::Failed, ..self.state });
        }
    }

    /// Releases the disk as soon as all of its in-memory state has been persisted. Returns whether there was progress.
    pub(super) fn advance_detach(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if !self.disk_lifecycle.can_advance_detach() {
            return false;
        }
        if self.disk_lifecycle.stage() == DetachStage::Flushed {
            // Writes that are waiting for the activity log continue without the disk.
            if let Some(disk) = &mut self.disk {
                self.unflushed.release_extents(&mut disk.metadata);
            }
            if self.waiters.has_log_waiters() {
                return false;
            }
        }
        let Some(disk) = &mut self.disk else { return false };
        match self.disk_lifecycle.stage() {
            DetachStage::Draining => {
                self.disk_lifecycle.final_flush_started();
                let key = self.operations.insert(VolumeOperation::LastFlush);
                self.submit_disk_request(env, key, Request::flush());
                return true;
            }
            DetachStage::Flushing => return false,
            DetachStage::Flushed => {
                disk.metadata.start_flush();
                if !disk.metadata.bitmap().is_clean() {
                    return false;
                }
                if !disk.dirty_metadata_state.is_none() && self.state.role != Role::Primary {
                    disk.dirty_metadata_state = DirtyMetadata::None;
                    self.update_superblock(env, |_| ());
                    return true;
                }
            }
            DetachStage::None | DetachStage::Failed => {}
        }
        self.disk = None;
        self.disk_lifecycle.detached();
        self.unflushed.discard();
        self.detach_writes_from_log();
        self.change_state(env, ReplicaState { disk: DiskState::Diskless, ..self.state });
        self.notify(env, VolumeEvent::Detached);
        if self.drop_marks() {
            self.thaw(env);
        }
        true
    }

    pub(super) fn handle_final_flush(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        self.operations.try_remove(key);
        match result {
            Ok(()) => self.disk_lifecycle.final_flush_completed(),
            Err(_) => self.fail_disk(env),
        }
    }

    /// Handles a failed data read or write. The disk is detached if the peer has the data. Otherwise, the disk holds the only copy:
    /// the request fails, but the rest of the disk stays usable.
    pub(super) fn handle_data_io_error(&mut self, env: &mut VolumeContext<'_, '_>) {
        let state = &self.state;
        if self.has_up_to_date_peer() || state.role != Role::Primary && state.peer != Role::Primary {
            return self.fail_disk(env);
        }
        self.notify(env, VolumeEvent::DiskIoError);
    }

    /// Handles a failed read for a resync or verify. No data is lost, so a disk that is newer than the peer's stays attached and
    /// the block stays out of sync.
    pub(super) fn handle_sync_read_error(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state.peer_disk == DiskState::UpToDate {
            return self.fail_disk(env);
        }
        self.notify(env, VolumeEvent::DiskIoError);
    }

    /// Detaches a failed disk. I/O continues with the peer's data.
    pub(super) fn fail_disk(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.disk.is_none() || self.disk_lifecycle.has_failed() {
            return;
        }
        let is_peer_outdated =
            self.state.connection < Conn::Connected && self.state.peer_disk == DiskState::Outdated;
        // A secondary can hold the only copy too, if it was demoted after writing without its peer.
        let has_newer_data = self.disk.as_ref().is_some_and(|disk| disk.superblock.bitmap & !1 != 0);
        let is_awaited = self.await_only_copy(env);
        self.check_failed_disk_for_lost_writes(env);
        self.disk_lifecycle
            .fail(is_awaited || is_peer_outdated && (self.state.role == Role::Primary || has_newer_data));
        if let Some(disk) = &mut self.disk {
            disk.metadata.fail();
        }
        if self.has_up_to_date_peer() {
            // The superblock write may fail too.
            self.disk_lifecycle.record_missed_write();
            self.mark_outdated(env);
        }
        self.notify(env, VolumeEvent::DiskFailed);
        self.change_state(env, ReplicaState { disk: DiskState::Failed, ..self.state });
        self.change_state(env, ReplicaState { disk: DiskState::Diskless, ..self.state });
        self.resume_writes_without_log(env);
    }
}
