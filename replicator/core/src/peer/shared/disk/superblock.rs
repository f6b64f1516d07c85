//! The superblock: what its flags say about the data, and when it is written.

use base::invariant::{Checked, require};
use replicator_formats::ondisk::{Superblock, SuperblockFlags};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Uuid, Uuids};

use super::{AttachedDisk, DiskStage};
use crate::peer::api::{EngineAction, PeerStaleness, VolumeEvent};
use crate::peer::effect::Effect;
use crate::peer::shared::context::Context;
use crate::peer::state_rules::{FencingPolicy, StateRules};

pub(super) fn uuids_of(superblock: &Superblock) -> Uuids {
    Uuids {
        current: Uuid(superblock.current),
        bitmap: Uuid(superblock.bitmap),
        history: superblock.history.map(Uuid),
        ..Uuids::default()
    }
}

/// The states of the local disk and the peer's disk according to a superblock.
pub(super) fn disk_states(superblock: &Superblock, rules: &StateRules) -> (DiskState, DiskState) {
    let flags = superblock.flags;
    let has_fencing = rules.fencing != FencingPolicy::DontCare;

    // A connected peer may have finished its resync and continued alone, before this disk could record the end.
    let may_have_caught_up = flags.has(SuperblockFlags::CONNECTED) && has_fencing;
    let is_peer_outdated = flags.has(SuperblockFlags::PEER_OUTDATED) && !may_have_caught_up;

    let local = match (flags.has(SuperblockFlags::CONSISTENT), flags.has(SuperblockFlags::WAS_UP_TO_DATE)) {
        (false, _) => DiskState::Inconsistent,
        (true, false) => DiskState::Outdated,
        // With fencing, the disk stays Consistent until the peer connects, or until it is known that the peer could not have continued
        // alone.
        (true, true) if is_peer_outdated || !has_fencing => DiskState::UpToDate,
        (true, true) => DiskState::Consistent,
    };

    (local, if is_peer_outdated { DiskState::Outdated } else { DiskState::DUnknown })
}

impl AttachedDisk {
    fn flags_for(&self, state: &ReplicaState) -> SuperblockFlags {
        let flags = self.superblock.flags;
        let is_primary = state.role == Role::Primary;

        // A disk that is being attached or detached keeps its recorded state.
        if state.disk < DiskState::Inconsistent {
            return if self.stage == DiskStage::Flushed {
                flags.with(SuperblockFlags::PRIMARY, is_primary)
            } else {
                flags
            };
        }

        let serves_diskless_primary =
            state.peer_disk < DiskState::Inconsistent && state.peer == Role::Primary;
        let is_peer_outdated = (DiskState::Inconsistent..=DiskState::Outdated).contains(&state.peer_disk);

        flags
            .with(SuperblockFlags::FULL_SYNC, self.full_sync.overrides_bitmap())
            .with(SuperblockFlags::CRASHED_PRIMARY, self.crashed_primary)
            .with(
                SuperblockFlags::PRIMARY,
                is_primary || serves_diskless_primary || !self.dirty_metadata.is_none(),
            )
            .with(SuperblockFlags::CONNECTED, state.connection > Conn::WFReportParams || self.was_connected)
            .with(SuperblockFlags::CONSISTENT, state.disk > DiskState::Inconsistent)
            .with(SuperblockFlags::WAS_UP_TO_DATE, state.disk > DiskState::Outdated)
            .with(SuperblockFlags::PEER_OUTDATED, is_peer_outdated)
            .with(SuperblockFlags::LOG_CLEAN, false)
    }
}

/// Brings the superblock up to date with the state, and writes it if it has changed.
pub fn update(cx: &mut Context<'_>) {
    update_generations(cx, |_| ());
}

/// The same, after applying `change` to the generations.
pub fn update_generations(cx: &mut Context<'_>, change: impl FnOnce(&mut Uuids)) {
    let state = cx.state();
    let sector_bytes = cx.size.sector_bytes();
    let sectors = cx.size.sectors();
    let Some(disk) = &mut cx.disk.attached else { return };
    let before = disk.superblock;

    let mut uuids = uuids_of(&before);
    change(&mut uuids);
    let primary_bit = u64::from(state.role == Role::Primary && uuids.current != Uuid::JUST_CREATED);
    let adopted_sector_bytes =
        (sector_bytes != disk.attachment.geometry.logical_block_bytes).then_some(sector_bytes);

    disk.superblock = Superblock {
        current: uuids.current.0 & !1 | primary_bit,
        bitmap: uuids.bitmap.0,
        history: uuids.history.map(|uuid| uuid.0),
        flags: disk.flags_for(&state).with_sector_bytes(adopted_sector_bytes),
        size_sectors: sectors,
        is_attached: true,
        ..before
    };
    let is_unchanged = disk.superblock == before && disk.superblock_writes.has_revisions();

    // The staleness must be saved first, because it outlasts a disk that fails during the write.
    update_staleness(cx);
    if !is_unchanged {
        save(cx);
    }
}

/// Records whether the peer lacks writes of this node's applications.
fn update_staleness(cx: &mut Context<'_>) {
    let state = cx.state();
    if state.disk != DiskState::UpToDate {
        return;
    }

    let staleness = cx.disk.staleness;
    let is_newer =
        state.connection == Conn::Ahead || cx.disk.uuids().is_some_and(|uuids| !uuids.bitmap.is_none());
    let data = !cx.has_up_to_date_peer() && (staleness.data || is_newer && state.role == Role::Primary);

    set_staleness(cx, PeerStaleness { data, ..staleness });
}

pub fn set_staleness(cx: &mut Context<'_>, staleness: PeerStaleness) {
    if std::mem::replace(&mut cx.disk.staleness, staleness) != staleness {
        cx.notify(VolumeEvent::StalenessChanged(staleness));
    }
}

/// Writes the superblock although nothing in it has changed, so that it gets a new revision.
pub fn rewrite(cx: &mut Context<'_>) {
    if cx.has_disk() {
        save(cx);
    }
}

fn save(cx: &mut Context<'_>) {
    if let Some(disk) = &mut cx.disk.attached {
        disk.superblock_writes.add_revision();
        write_latest(cx);
    }
}

/// Writes the revision that has waited for a move of the metadata, if there is one.
pub(super) fn resume_writes(cx: &mut Context<'_>) {
    if cx.disk.has_unsaved_superblock() {
        write_latest(cx);
    }
}

/// Writes the latest revision, unless a write is in flight or the metadata is moving.
fn write_latest(cx: &mut Context<'_>) {
    let Some(disk) = cx.disk.attached.as_mut().filter(|disk| !disk.metadata.is_moving()) else { return };
    let Some(number) = disk.superblock_writes.begin() else { return };
    let superblock = Box::new(disk.superblock);

    cx.submit_metadata(|volume| EngineAction::Superblock { volume, number, superblock });
}

/// Completes the write of a revision.
pub fn saved(cx: &mut Context<'_>, revision: u64, is_ok: bool) -> Checked {
    let disk = require(cx.disk.attached.as_mut(), "a disk stays attached until its I/O has completed")?;

    if disk.superblock_writes.completed(revision, is_ok) {
        write_latest(cx);
    }
    if !is_ok {
        cx.emit(Effect::FailDisk);
    }

    Ok(())
}

/// Changes a field that does not follow from the state, and writes the superblock.
fn edit(cx: &mut Context<'_>, change: impl FnOnce(&mut Superblock)) {
    if let Some(disk) = &mut cx.disk.attached {
        change(&mut disk.superblock);
        save(cx);
    }
}

/// Changes a flag, which is written with the next revision.
fn stage_flag(cx: &mut Context<'_>, flag: SuperblockFlags, is_set: bool) {
    if let Some(disk) = &mut cx.disk.attached {
        disk.superblock.flags = disk.superblock.flags.with(flag, is_set);
    }
}

/// Marks a failing disk as outdated, because I/O continues on the peer's disk. Nothing waits for this write, which may fail too.
pub(super) fn mark_outdated(cx: &mut Context<'_>) {
    stage_flag(cx, SuperblockFlags::WAS_UP_TO_DATE, false);
    save(cx);
}

/// Records that the disks were declared identical without a comparison. The flag is written with the next generation.
pub fn record_sync_skipped(cx: &mut Context<'_>) {
    cx.notify(VolumeEvent::InitialSyncSkipped);
    stage_flag(cx, SuperblockFlags::UNVERIFIED, true);
}

/// Records that both disks were fully compared, or are being fully copied.
pub fn record_full_comparison(cx: &mut Context<'_>) {
    if cx.disk.is_uncompared() {
        stage_flag(cx, SuperblockFlags::UNVERIFIED, false);
        save(cx);
    }
}

/// Records that blocks differ although no generation shows which side is right.
pub fn record_blocks_differ(cx: &mut Context<'_>) {
    if !cx.disk.has_verify_mismatch() {
        stage_flag(cx, SuperblockFlags::VERIFY_MISMATCH, true);
        save(cx);
    }
}

/// Records that a resync has copied those blocks. The flag is written with the resync's end.
pub fn record_blocks_equal(cx: &mut Context<'_>) {
    stage_flag(cx, SuperblockFlags::VERIFY_MISMATCH, false);
}

/// The device UUID and snapshot ID. Missing ones are generated, and persisted before any further data is written.
pub fn ensure_snapshot_ids(cx: &mut Context<'_>) -> Option<[u64; 2]> {
    let superblock = &cx.disk.attached.as_ref()?.superblock;
    let stored = [superblock.device_uuid, superblock.snapshot_uuid];
    let ids = stored.map(|id| if id == 0 { cx.entropy.next_u64() | 1 } else { id });

    if ids != stored {
        edit(cx, |superblock| [superblock.device_uuid, superblock.snapshot_uuid] = ids);
    }

    Some(ids)
}

/// Clears the snapshot ID `id`, because no such snapshot remains.
pub fn clear_snapshot_id(cx: &mut Context<'_>, id: u64) {
    if cx.disk.is(|disk| disk.superblock.snapshot_uuid == id) {
        edit(cx, |superblock| superblock.snapshot_uuid = 0);
    }
}

pub fn set_checksum_stamp(cx: &mut Context<'_>, stamp: u64) {
    edit(cx, |superblock| superblock.checksum_stamp = stamp);
}
