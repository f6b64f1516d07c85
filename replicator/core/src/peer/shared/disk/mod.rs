//! The local disk and its metadata.
//!
//! ```text
//!   diskless ─attach─▶ InUse ─detach─▶ Draining ─▶ Flushing ─▶ Flushed ─▶ diskless
//!                        └────────────────┴─── I/O error ──┴──────┴─▶ Failed ─▶ diskless
//! ```
//!
//! [`lifecycle`] has these transitions. Data writes wait while a superblock write is pending, because the data might be invalid without
//! that superblock.

pub mod dirty_metadata;
pub mod generations;
pub mod growth;
pub mod lifecycle;
pub mod log;
mod marks;
mod metadata_writes;
mod out_of_sync_list;
mod peer_writes;
mod pending_generation;
pub mod superblock;
mod unflushed;

use std::ops::Range;

use base::invariant::{Checked, ensure};
use block::Geometry;
use replicator_formats::ondisk::{AttachedMetadata, Bitmap, Superblock, SuperblockFlags};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Uuid, Uuids};

use self::dirty_metadata::DirtyMetadata;
pub use self::marks::BitmapMarks;
use self::metadata_writes::{FullSyncMark, SuperblockWrites};
pub use self::out_of_sync_list::OutOfSyncBatch;
use self::peer_writes::SharedFlushes;
use self::pending_generation::PendingGeneration;
use self::unflushed::UnflushedWrites;
use crate::peer::api::{DiskAttachment, PeerStaleness};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskStage {
    InUse,
    /// No new requests go to the disk.
    Draining,
    Flushing,
    /// The data is durable, and the bitmap is being written.
    Flushed,
    Failed,
}

#[derive(Debug)]
struct AttachedDisk {
    stage: DiskStage,
    attachment: DiskAttachment,
    metadata: AttachedMetadata,
    intent_period_end: Option<base::Mono>,
    superblock: Superblock,
    /// The disk state according to its superblock.
    recorded_state: DiskState,
    superblock_writes: SuperblockWrites,
    /// The peer was connected when this disk was last used, and the peer's state since then is unknown.
    was_connected: bool,
    /// The disk belonged to a primary that crashed, and the peer has not been fully resynced since.
    crashed_primary: bool,
    /// The crash flag was already set when this process attached the disk. That earlier crash may have been a crash of the whole host,
    /// not only of the daemon.
    crashed_before: bool,
    /// What must be persisted before the superblock's flags may be cleared.
    dirty_metadata: DirtyMetadata,
    full_sync: FullSyncMark,
}

/// The disk, if one is attached, and what outlasts a detach.
#[derive(Debug, Default)]
pub struct LocalDisk {
    attached: Option<AttachedDisk>,
    data_in_flight: usize,
    metadata_in_flight: usize,
    /// The number of writes that wait for the activity log, which queues them itself.
    log_waiters: usize,
    /// Data was written while this node was diskless, so the next disk is outdated regardless of its metadata.
    has_missed_writes: bool,
    /// The generations of a disk that failed while the peer was fenced, possibly before it could record that. A connection ends this.
    sole_generations: Option<[Uuid; 3]>,
    /// The failed disk held the only copy of the data that applications have seen.
    has_lost_only_copy: bool,
    staleness: PeerStaleness,

    pub generation: PendingGeneration,
    pub marks: BitmapMarks,
    pub unflushed: UnflushedWrites,
    pub peer_writes: SharedFlushes,
}

impl LocalDisk {
    fn is(&self, holds: impl FnOnce(&AttachedDisk) -> bool) -> bool {
        self.attached.as_ref().is_some_and(holds)
    }

    fn has_flag(&self, flag: SuperblockFlags) -> bool {
        self.is(|disk| disk.superblock.flags.has(flag))
    }

    // The device.

    /// This is also true during a detach.
    pub fn is_attached(&self) -> bool {
        self.attached.is_some()
    }

    pub fn is_in_use(&self) -> bool {
        self.is(|disk| disk.stage == DiskStage::InUse)
    }

    pub fn can_fail(&self) -> bool {
        self.is(|disk| disk.stage != DiskStage::Failed)
    }

    pub fn geometry(&self) -> Option<Geometry> {
        self.attached.as_ref().map(|disk| disk.attachment.geometry)
    }

    pub fn has_volatile_cache(&self) -> bool {
        self.is(|disk| disk.attachment.volatile_cache)
    }

    pub fn supports_discards(&self) -> bool {
        self.is(|disk| disk.attachment.discards)
    }

    pub fn has_checksums(&self) -> bool {
        self.is(|disk| disk.superblock.checksum_stamp != 0)
    }

    // Requests in flight.

    pub fn data_submitted(&mut self) {
        self.data_in_flight += 1;
    }

    pub fn metadata_submitted(&mut self) {
        self.metadata_in_flight += 1;
    }

    pub fn data_completed(&mut self) -> Checked {
        ensure(self.data_in_flight > 0, "only a submitted request completes")?;

        self.data_in_flight -= 1;
        Ok(())
    }

    pub fn metadata_completed(&mut self) -> Checked {
        ensure(self.metadata_in_flight > 0, "only submitted metadata I/O completes")?;

        self.metadata_in_flight -= 1;
        Ok(())
    }

    /// Accounts for I/O of a volume that has stopped, whose counts may be wrong.
    pub fn abandoned_io_completed(&mut self, is_data: bool) {
        let count = if is_data { &mut self.data_in_flight } else { &mut self.metadata_in_flight };

        *count = count.saturating_sub(1);
    }

    /// Lets go of a stopped volume's disk without writing anything, once its I/O has completed. Returns whether it did.
    pub fn abandon_if_idle(&mut self) -> bool {
        let is_due = self.is_attached() && !self.has_io_in_flight();

        if is_due {
            *self = LocalDisk { staleness: self.staleness, ..LocalDisk::default() };
        }
        is_due
    }

    pub fn has_data_in_flight(&self) -> bool {
        self.data_in_flight > 0
    }

    pub fn has_io_in_flight(&self) -> bool {
        self.data_in_flight + self.metadata_in_flight > 0
    }

    // The superblock.

    pub fn recorded_state(&self) -> Option<DiskState> {
        self.attached.as_ref().map(|disk| disk.recorded_state)
    }

    pub fn uuids(&self) -> Option<Uuids> {
        self.attached.as_ref().map(|disk| superblock::uuids_of(&disk.superblock))
    }

    /// Whether the bitmap tracks the changes since some generation.
    pub fn has_bitmap_base(&self) -> bool {
        self.is(|disk| !Uuid(disk.superblock.bitmap).is_none())
    }

    /// Whether the latest superblock has yet to reach stable storage.
    pub fn is_superblock_pending(&self) -> bool {
        self.is(|disk| disk.stage != DiskStage::Failed && disk.superblock_writes.is_pending())
    }

    /// The same, also for a disk that has failed.
    pub fn has_unsaved_superblock(&self) -> bool {
        self.is(|disk| disk.superblock_writes.is_pending())
    }

    /// Whether the nodes have agreed on a size before.
    pub fn has_agreed_size(&self) -> bool {
        self.is(|disk| disk.superblock.size_sectors > 0)
    }

    pub fn is_crashed_primary(&self) -> bool {
        self.is(|disk| disk.crashed_primary)
    }

    /// Whether the disk's only crash is the one before this attach.
    pub fn has_just_crashed(&self) -> bool {
        self.is(|disk| disk.crashed_primary && !disk.crashed_before)
    }

    /// Whether the disk has been used without the peer since the nodes were last connected.
    pub fn was_used_alone(&self) -> bool {
        self.is(|disk| !disk.was_connected)
    }

    pub fn was_up_to_date(&self) -> bool {
        self.has_flag(SuperblockFlags::WAS_UP_TO_DATE)
    }

    pub fn has_verify_mismatch(&self) -> bool {
        self.has_flag(SuperblockFlags::VERIFY_MISMATCH)
    }

    /// Whether the disks were declared identical and have not been compared since.
    pub fn is_uncompared(&self) -> bool {
        self.has_flag(SuperblockFlags::UNVERIFIED)
    }

    /// Whether the on-disk metadata is up to date for a secondary, and has no stale bits.
    pub fn is_metadata_clean(&mut self) -> bool {
        let is_clean =
            |disk: &mut AttachedDisk| disk.dirty_metadata.is_none() && disk.metadata.bitmap().is_clean();

        self.attached.as_mut().is_none_or(is_clean)
            && !self.is_superblock_pending()
            && !self.is_moving_metadata()
    }

    // The bitmap.

    pub fn bitmap(&mut self) -> Option<&mut Bitmap> {
        self.attached.as_mut().map(|disk| disk.metadata.bitmap())
    }

    /// The number of out-of-sync blocks; `None` until the whole bitmap has been counted.
    pub fn out_of_sync(&mut self) -> Option<u64> {
        let (total, unknown_pages) = self.bitmap()?.total();

        (unknown_pages == 0).then_some(total)
    }

    /// Marks blocks immediately. That needs their page in memory, where it stays while the activity log has their extent. Returns whether
    /// it succeeded.
    pub fn mark_written_blocks(&mut self, blocks: Range<u64>) -> bool {
        self.attached.as_mut().is_some_and(|disk| disk.metadata.set(blocks).is_ok())
    }

    /// Clears the bits of blocks whose page is pinned. Only a failed disk prevents that, and its bits no longer matter.
    pub fn clear_pinned_blocks(&mut self, blocks: Range<u64>) -> Checked {
        let is_cleared = self.attached.as_mut().is_some_and(|disk| disk.metadata.clear(blocks).is_ok());

        ensure(is_cleared || !self.can_fail(), "a pinned bitmap page is in memory")
    }

    /// Use [`crate::peer::shared::context::Context::mark_all_out_of_sync`], which also tells the resync.
    pub fn mark_all_out_of_sync(&mut self) {
        if let Some(disk) = &mut self.attached {
            disk.full_sync = FullSyncMark::Unrecorded;
            self.marks.set(0..disk.metadata.bitmap().blocks());
        }
    }

    /// Marks the blocks of a growth. Until their bits are on stable storage, a crash marks all blocks.
    pub fn mark_added_blocks(&mut self, blocks: Range<u64>) {
        if let Some(disk) = &mut self.attached {
            disk.full_sync = FullSyncMark::Unrecorded;
            self.marks.set(blocks);
        }
    }

    pub fn mark_all_in_sync(&mut self) {
        if let Some(disk) = &mut self.attached {
            disk.full_sync = FullSyncMark::None;
            self.marks.clear(0..disk.metadata.bitmap().blocks());
        }
    }

    /// Starts to write all changed pages.
    pub fn flush_bitmap(&mut self) {
        if let Some(disk) = &mut self.attached {
            disk.metadata.start_flush();
        }
    }

    // What this node knows about its data, even without a disk.

    pub fn record_missed_write(&mut self) {
        self.has_missed_writes = true;
    }

    pub fn has_missed_writes(&self) -> bool {
        self.has_missed_writes
    }

    /// The generations that the attached disk may have recorded. No write has completed in a current one that is still unsaved.
    pub fn recorded_generations(&self) -> Option<[Uuid; 3]> {
        self.uuids().map(|uuids| match self.has_unsaved_superblock() {
            true => [uuids.current, uuids.bitmap, uuids.history[0]],
            false => [uuids.current; 3],
        })
    }

    pub fn has_lost_only_copy(&self) -> bool {
        self.has_lost_only_copy
    }

    pub fn staleness(&self) -> PeerStaleness {
        self.staleness
    }

    /// Restores what the previous daemon reported. [`superblock::set_staleness`] makes all other changes.
    pub fn restore_staleness(&mut self, staleness: PeerStaleness) {
        self.staleness = staleness;
    }

    /// Records what a new state implies, and forgets what it makes obsolete. Call it before the superblock is updated.
    pub fn state_changed(&mut self, new: &ReplicaState) {
        // A primary sends no writes to a node without a disk.
        self.has_missed_writes |= new.disk <= DiskState::Failed
            && new.peer == Role::Primary
            && new.peer_disk == DiskState::UpToDate;

        self.sole_generations.take_if(|_| new.connection >= Conn::WFReportParams);

        let Some(disk) = &mut self.attached else { return };

        if new.disk == DiskState::UpToDate && new.peer_disk == DiskState::UpToDate {
            disk.crashed_primary = false;
            disk.full_sync = FullSyncMark::None;
            self.has_missed_writes = false;
        }

        let is_peer_state_known = new.connection >= Conn::Connected || new.role == Role::Primary;
        if is_peer_state_known {
            disk.was_connected = false;
        }
    }

    /// Prepares for the end of the daemon. If the peer is connected, the next daemon must consult it.
    pub fn prepare_restart(&mut self, is_connected: bool) {
        if let Some(disk) = &mut self.attached {
            disk.was_connected |= is_connected;
            disk.metadata.start_flush();
        }
    }

    /// Remembers the state of a disk that goes back to Attaching.
    pub fn record_state(&mut self, state: DiskState) {
        if let Some(disk) = &mut self.attached {
            disk.recorded_state = state;
        }
    }

    pub fn check_invariants(&self, state: &ReplicaState) -> Checked {
        ensure(self.is_attached() || !self.has_io_in_flight(), "a detached disk has no I/O in flight")?;
        ensure(self.is_attached() || self.log_waiters == 0, "no write waits for the log of a detached disk")?;
        ensure(
            self.is_in_use() == (state.disk > DiskState::Failed || state.disk == DiskState::Attaching),
            "the state has a disk exactly while one is in use",
        )
    }
}
