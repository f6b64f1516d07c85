//! Attaching and detaching the local disk.
//!
//! A disk that is attached while the nodes are connected is not trusted until they have compared their generations. An orderly
//! detach first persists everything. A failed disk is detached without that step, if the peer has the data.

use base::invariant::{Checked, require};
use block::{IoError, IoErrorKind};
use replicator_formats::ondisk::{AttachedMetadata, MetadataIoId, SuperblockFlags};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Uuid};

use super::dirty_metadata::DirtyMetadata;
use super::metadata_writes::{FullSyncMark, SuperblockWrites};
use super::{AttachedDisk, DiskStage, LocalDisk, growth, superblock};
use crate::peer::api::{DiskAttachment, EngineAction, VolumeEvent};
use crate::peer::effect::Effect;
use crate::peer::operation::InternalFlush;
use crate::peer::shared::context::Context;
use crate::peer::units::BLOCK_SECTORS;

/// Attaches a disk. Its state follows from its superblock and, if connected, from the peer.
pub fn attach(cx: &mut Context<'_>, attachment: DiskAttachment) -> Result<(), IoError> {
    let state = cx.state();
    let flags = attachment.superblock.flags;

    let limit = cx.config.size_sectors;
    let has_handshake_started = state.connection >= Conn::WFReportParams;
    let blocks = cx.size.disk_offered(&attachment, limit, has_handshake_started).div_ceil(BLOCK_SECTORS);
    let mut metadata =
        AttachedMetadata::new(attachment.layout, blocks, cx.config.log_extents, cx.config.cached_pages)
            .map_err(|_| IoError::new(IoErrorKind::Unsupported))?;
    metadata.bitmap().start_bit_count();
    cx.size.disk_attached(&attachment, state.role);

    let (mut recorded_state, mut peer_disk) =
        superblock::disk_states(&attachment.superblock, &cx.config.rules);
    let current = Uuid(attachment.superblock.current);
    let is_sole_copy =
        cx.disk.sole_generations.take().is_some_and(|all| all.iter().any(|uuid| uuid.is_same(current)));

    if cx.disk.has_missed_writes {
        recorded_state = recorded_state.min(DiskState::Outdated);
    } else if is_sole_copy
        && (recorded_state, state.peer_disk) == (DiskState::Consistent, DiskState::Outdated)
    {
        (recorded_state, peer_disk) = (DiskState::UpToDate, DiskState::Outdated);
    }

    cx.disk.has_lost_only_copy = false;
    cx.disk.attached = Some(AttachedDisk {
        stage: DiskStage::InUse,
        attachment,
        metadata,
        intent_period_end: None,
        superblock: attachment.superblock,
        recorded_state,
        superblock_writes: SuperblockWrites::default(),
        was_connected: flags.has(SuperblockFlags::CONNECTED),
        crashed_primary: flags.has(SuperblockFlags::CRASHED_PRIMARY) || flags.has(SuperblockFlags::PRIMARY),
        crashed_before: flags.has(SuperblockFlags::CRASHED_PRIMARY),
        dirty_metadata: DirtyMetadata::None,
        full_sync: FullSyncMark::None,
    });

    // The disk may have been the source of a resync, and missed its end.
    if !has_handshake_started && flags.has(SuperblockFlags::CONNECTED) {
        let has_bitmap_base = cx.disk.has_bitmap_base();
        cx.disk.generation.connection_lost(has_bitmap_base);
    }

    // The flag overrides the on-disk bitmap, for example after an interrupted bitmap move.
    if flags.has(SuperblockFlags::FULL_SYNC) {
        cx.mark_all_out_of_sync();
    }

    cx.emit(Effect::DiskAttached);
    cx.change_state(if has_handshake_started {
        // The peer has already been told that this node is diskless.
        ReplicaState { disk: DiskState::Attaching, ..state }
    } else {
        ReplicaState { disk: recorded_state, peer_disk, ..state }
    });
    Ok(())
}

/// Starts a detach that is forced or already approved. [`VolumeEvent::Detached`] follows once everything is persisted.
pub fn begin_detach(cx: &mut Context<'_>) {
    superblock::rewrite(cx);
    cx.disk.set_stage(DiskStage::Draining);
    cx.change_state(ReplicaState { disk: DiskState::Failed, ..cx.state() });
}

/// Takes the next step of a detach, once no request is in flight. Returns whether there was progress.
pub fn advance_detach(cx: &mut Context<'_>) -> bool {
    let is_busy = cx.disk.has_io_in_flight() || cx.disk.is_moving_metadata();
    let Some(disk) = cx.disk.attached.as_ref().filter(|_| !is_busy) else { return false };

    match disk.stage {
        DiskStage::InUse | DiskStage::Flushing => false,
        DiskStage::Draining => {
            cx.disk.set_stage(DiskStage::Flushing);
            cx.flush(InternalFlush::Final);
            true
        }
        DiskStage::Flushed => persist_metadata(cx),
        DiskStage::Failed => {
            release(cx);
            true
        }
    }
}

/// Writes the bitmap and then the superblock of a flushed disk, and finally releases it. Returns whether there was progress.
fn persist_metadata(cx: &mut Context<'_>) -> bool {
    let is_primary = cx.state().role == Role::Primary;
    let local = &mut cx.shared.disk;
    let Some(disk) = &mut local.attached else { return false };

    // Writes that are waiting for the activity log get their extents, and continue without the disk.
    local.unflushed.release_extents(&mut disk.metadata);
    if local.log_waiters > 0 {
        return false;
    }

    disk.metadata.start_flush();
    if !disk.metadata.bitmap().is_clean() {
        return false;
    }

    if !disk.dirty_metadata.is_none() && !is_primary {
        disk.dirty_metadata = DirtyMetadata::None;
        superblock::update(cx);
    } else {
        release(cx);
    }
    true
}

fn release(cx: &mut Context<'_>) {
    cx.disk.attached = None;
    cx.disk.unflushed.discard();

    cx.emit(Effect::LogDiscarded);
    cx.change_state(ReplicaState { disk: DiskState::Diskless, ..cx.state() });
    cx.emit(Effect::Notify(VolumeEvent::Detached));

    if drop_marks(cx) {
        cx.emit(Effect::ThawRequests);
    }
}

/// Handles a failed read or write of application data. The disk is detached if the peer has the data. Otherwise, the disk holds the only
/// copy: the request fails, but the rest of the disk stays usable.
pub fn handle_data_error(cx: &mut Context<'_>) {
    let state = cx.state();
    let has_applications = state.role == Role::Primary || state.peer == Role::Primary;

    if has_applications && !cx.has_up_to_date_peer() {
        cx.notify(VolumeEvent::DiskIoError);
    } else {
        cx.emit(Effect::FailDisk);
    }
}

/// Gives up a failed disk. I/O continues with the peer's data, unless a primary waits for this disk (`is_awaited`).
pub fn fail(cx: &mut Context<'_>, is_awaited: bool) {
    let state = cx.state();
    // A diskless peer's disk may return, and would count as up to date beside this node.
    let is_peer_behind = if state.connection < Conn::Connected {
        state.peer_disk == DiskState::Outdated
    } else {
        state.peer_disk <= DiskState::Failed && cx.disk.has_bitmap_base()
    };
    // A secondary can hold the only copy too, if it was demoted after writing without its peer.
    let has_newer_data = state.role == Role::Primary || cx.disk.has_bitmap_base();

    cx.disk.has_lost_only_copy = is_awaited || is_peer_behind && has_newer_data;
    cx.disk.sole_generations =
        cx.disk.recorded_generations().filter(|_| state.connection < Conn::WFReportParams && is_peer_behind);

    if let Some(disk) = &mut cx.disk.attached {
        disk.stage = DiskStage::Failed;
        disk.metadata.fail();
    }

    if cx.has_up_to_date_peer() {
        cx.disk.record_missed_write();
        superblock::mark_outdated(cx);
    }

    cx.notify(VolumeEvent::DiskFailed);
}

/// Completes a read or write of the bitmap or the activity log. `None` means that it failed.
pub fn metadata_done(cx: &mut Context<'_>, id: MetadataIoId, bytes: Option<&[u8]>) -> Checked {
    let disk = require(cx.disk.attached.as_mut(), "a disk stays attached until its I/O has completed")?;
    disk.metadata.done(id, bytes);

    if disk.metadata.has_failed() {
        cx.emit(Effect::FailDisk);
    }

    growth::finish_if_moved(cx);
    Ok(())
}

/// Submits the reads and writes that the bitmap and the activity log need.
pub fn submit_metadata_io(cx: &mut Context<'_>) {
    // A move copies the superblock too, so it waits for a write of that.
    if cx.disk.is_moving_metadata() && cx.disk.metadata_in_flight > 0 {
        return;
    }

    while let Some(io) = cx.disk.attached.as_mut().and_then(|disk| disk.metadata.next_io()) {
        cx.submit_metadata(|volume| EngineAction::Metadata { volume, io });
    }
}

/// Applies queued bit changes, as far as the loaded pages allow. Returns whether there was progress.
pub fn apply_marks(cx: &mut Context<'_>) -> bool {
    let local = &mut cx.shared.disk;
    let Some(disk) = &mut local.attached else { return drop_marks(cx) };
    let progress = local.marks.apply(disk.metadata.bitmap());

    if progress.has_cleared {
        cx.emit(Effect::WakeRequests);
    }
    if progress.has_failed {
        cx.emit(Effect::FailDisk);
    }
    progress.made_progress
}

/// Drops the queued bit changes after the disk is gone. Returns whether there were any.
fn drop_marks(cx: &mut Context<'_>) -> bool {
    let marks = std::mem::take(&mut cx.disk.marks);

    if marks.is_clearing() {
        cx.emit(Effect::WakeRequests);
    }
    !marks.is_empty()
}

impl LocalDisk {
    fn set_stage(&mut self, stage: DiskStage) {
        if let Some(disk) = &mut self.attached {
            disk.stage = stage;
        }
    }

    pub fn final_flush_completed(&mut self) {
        // The disk may have failed in the meantime.
        if self.is(|disk| disk.stage == DiskStage::Flushing) {
            self.set_stage(DiskStage::Flushed);
        }
    }
}
