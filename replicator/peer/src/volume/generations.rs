//! This node's data generations, and the superblock that records them.

use replicator_ondisk::{Superblock, SuperblockFlags};
use replicator_wire::{DiskState, ReplicaState, Role, Uuid, UuidFlags, Uuids};

use super::parts::DetachStage;
use super::{AttachedDisk, ReplicatedVolume, VolumeContext};
use crate::api::{EngineAction, VolumeEvent};
use crate::generation::RESYNC_STEP;
use crate::state_rules::{FencingPolicy, StateRules};

/// The generations in a superblock.
pub(super) fn from_superblock(superblock: &Superblock) -> Uuids {
    Uuids {
        current: Uuid(superblock.current),
        bitmap: Uuid(superblock.bitmap),
        history: superblock.history.map(Uuid),
        ..Uuids::default()
    }
}

pub(super) fn store_uuids(superblock: &mut Superblock, uuids: &Uuids) {
    superblock.current = uuids.current.0;
    superblock.bitmap = uuids.bitmap.0;
    superblock.history = uuids.history.map(|uuid| uuid.0);
}

/// Whether the disk belonged to a primary that did not shut down cleanly.
pub(super) fn is_crashed_primary(superblock: &Superblock) -> bool {
    superblock.flags.has(SuperblockFlags::CRASHED_PRIMARY) || superblock.flags.has(SuperblockFlags::PRIMARY)
}

/// The states of the local disk and the peer's disk according to a superblock.
pub(super) fn disk_states(superblock: &Superblock, rules: &StateRules) -> (DiskState, DiskState) {
    let flags = superblock.flags;
    // A connected peer may have finished its resync and continued alone, before this disk could record the end.
    let may_have_caught_up =
        flags.has(SuperblockFlags::CONNECTED) && rules.fencing != FencingPolicy::DontCare;
    let is_peer_outdated = flags.has(SuperblockFlags::PEER_OUTDATED) && !may_have_caught_up;

    let peer = if is_peer_outdated { DiskState::Outdated } else { DiskState::DUnknown };
    let local = match (flags.has(SuperblockFlags::CONSISTENT), flags.has(SuperblockFlags::WAS_UP_TO_DATE)) {
        (false, _) => DiskState::Inconsistent,
        (true, false) => DiskState::Outdated,
        // With fencing, the disk stays Consistent until the peer connects, or until it is known that the peer could not have continued
        // alone.
        (true, true) if peer == DiskState::Outdated || rules.fencing == FencingPolicy::DontCare => {
            DiskState::UpToDate
        }
        (true, true) => DiskState::Consistent,
    };
    (local, peer)
}

/// Moves a generation into the history.
fn push_history(uuids: &mut Uuids, old: Uuid) {
    uuids.history = [old, uuids.history[0]];
}

impl ReplicatedVolume {
    /// The generations that this node reports to its peer.
    pub(super) fn local_uuids(&mut self, discard: bool) -> Option<Uuids> {
        // While a resized bitmap is being recounted, report the previous count.
        let bits_set = self.out_of_sync().or(self.handshake.reported_bits())?;
        self.handshake.record_reported_bits(bits_set);
        let disk = self.disk.as_ref()?;
        let flags = UuidFlags::NONE
            .with(UuidFlags::DISCARD_MY_DATA, discard)
            .with(UuidFlags::CRASHED_PRIMARY, disk.crashed_primary)
            .with(UuidFlags::INCONSISTENT, self.local_disk_state() == DiskState::Inconsistent)
            .with(UuidFlags::FOUND_DIFFERING, disk.superblock.flags.has(SuperblockFlags::VERIFY_MISMATCH));
        Some(Uuids { bits_set, flags, ..from_superblock(&disk.superblock) })
    }

    /// Applies `change` to the generations, updates the flags from the state, and writes the superblock.
    pub(super) fn update_superblock(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        change: impl FnOnce(&mut Uuids),
    ) {
        let state = self.state;
        let Some(disk) = &mut self.disk else { return };
        let before = disk.superblock;
        let mut uuids = from_superblock(&before);
        change(&mut uuids);
        let primary = state.role == Role::Primary;
        let primary_bit = u64::from(primary && uuids.current != Uuid::JUST_CREATED);
        uuids.current = Uuid(uuids.current.0 & !1 | primary_bit);
        store_uuids(&mut disk.superblock, &uuids);
        if state.disk >= DiskState::Inconsistent {
            // A disk that is being attached or detached keeps its recorded state.
            disk.superblock.flags = flags_for_state(&state, disk, before.flags);
        } else if self.disk_lifecycle.stage() == DetachStage::Flushed {
            disk.superblock.flags = before.flags.with(SuperblockFlags::PRIMARY, primary);
        }
        let sector = Some(self.sector_size.bytes())
            .filter(|bytes| *bytes != disk.attachment.geometry.logical_block_bytes);
        disk.superblock.flags = disk.superblock.flags.with_sector_bytes(sector);
        disk.superblock.size_sectors = self.sizes.device();
        disk.superblock.is_attached = true;
        let is_unchanged = disk.superblock == before && disk.superblock_writes.has_revisions();
        self.update_staleness(env);
        if !is_unchanged {
            self.save_superblock(env);
        }
    }

    /// Marks a failing disk as outdated, because I/O continues on the peer's disk. This is best effort: nothing waits for the
    /// superblock write.
    pub(super) fn mark_outdated(&mut self, env: &mut VolumeContext<'_, '_>) {
        if let Some(disk) = &mut self.disk {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::WAS_UP_TO_DATE, false);
            self.save_superblock(env);
        }
    }

    /// Writes the superblock although nothing in it changed, so that it gets a new revision.
    pub fn rewrite_superblock(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.has_disk() {
            self.save_superblock(env);
        }
    }

    fn save_superblock(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(disk) = &mut self.disk else { return };
        disk.superblock_writes.add_revision();
        self.write_superblock(env);
    }

    /// Writes the latest superblock, unless a write is in flight.
    pub(super) fn write_superblock(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(disk) = &mut self.disk else { return };
        let Some(number) = disk.superblock_writes.begin() else { return };
        self.disk_lifecycle.io_submitted();
        let superblock = Box::new(disk.superblock);
        env.actions.push_back(EngineAction::Superblock { volume: self.config.number, number, superblock });
    }

    /// The device UUID and snapshot ID from the metadata. Missing ones are generated, and persisted before any further data is
    /// written.
    pub fn ensure_snapshot_ids(&mut self, env: &mut VolumeContext<'_, '_>) -> Option<[u64; 2]> {
        let disk = self.disk.as_mut()?;
        let mut uuids = [disk.superblock.device_uuid, disk.superblock.snapshot_uuid];
        if uuids.contains(&0) {
            uuids = uuids.map(|uuid| if uuid == 0 { env.cx.entropy.next_u64() | 1 } else { uuid });
            [disk.superblock.device_uuid, disk.superblock.snapshot_uuid] = uuids;
            self.save_superblock(env);
        }
        Some(uuids)
    }

    /// Records that the disks were declared identical without a comparison. The flag is written with the next generation.
    pub(super) fn record_sync_skipped(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.notify(env, VolumeEvent::InitialSyncSkipped);
        if let Some(disk) = &mut self.disk {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::UNVERIFIED, true);
        }
    }

    /// Records that blocks differ although no generation shows which side is right.
    pub(super) fn record_blocks_differ(&mut self, env: &mut VolumeContext<'_, '_>) {
        if let Some(disk) =
            self.disk.as_mut().filter(|disk| !disk.superblock.flags.has(SuperblockFlags::VERIFY_MISMATCH))
        {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::VERIFY_MISMATCH, true);
            self.save_superblock(env);
        }
    }

    /// Records that both disks were fully compared, or are being fully copied.
    pub fn record_full_comparison(&mut self, env: &mut VolumeContext<'_, '_>) {
        if let Some(disk) =
            self.disk.as_mut().filter(|disk| disk.superblock.flags.has(SuperblockFlags::UNVERIFIED))
        {
            disk.superblock.flags = disk.superblock.flags.with(SuperblockFlags::UNVERIFIED, false);
            self.save_superblock(env);
        }
    }

    /// Whether the disks were declared identical and have not been compared since.
    pub fn is_uncompared(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.superblock.flags.has(SuperblockFlags::UNVERIFIED))
    }

    /// Clears the snapshot ID `uuid` from the metadata, because no such snapshot remains.
    pub fn clear_snapshot_id(&mut self, env: &mut VolumeContext<'_, '_>, uuid: u64) {
        if let Some(disk) = self.disk.as_mut().filter(|disk| disk.superblock.snapshot_uuid == uuid) {
            disk.superblock.snapshot_uuid = 0;
            self.save_superblock(env);
        }
    }

    pub fn set_checksum_stamp(&mut self, env: &mut VolumeContext<'_, '_>, stamp: u64) {
        if let Some(disk) = &mut self.disk {
            disk.superblock.checksum_stamp = stamp;
            self.save_superblock(env);
        }
    }

    /// Starts a new generation because the data changes without the peer. The bitmap becomes relative to the old one.
    pub(super) fn new_generation(&mut self, env: &mut VolumeContext<'_, '_>) {
        let new = Uuid(env.cx.entropy.next_u64() | 1 << 63);
        self.generation.clear();
        self.update_superblock(env, |uuids| {
            if uuids.bitmap.is_none() {
                uuids.bitmap = uuids.current;
            } else {
                // The bitmap stays relative to the same generation.
                push_history(uuids, uuids.current);
            }
            uuids.current = new;
        });
    }

    /// Starts a new generation, and makes the bitmap relative to the previous generation, even if the bitmap already had a base.
    pub(super) fn rotate_and_rebase_bitmap(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.update_superblock(env, retire_bitmap_uuid);
        self.new_generation(env);
    }

    /// Starts a new generation if one is due and allowed. Returns false while the caller must wait for it.
    pub(super) fn ensure_new_generation(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.is_force_demoting() || !self.generation.is_due() || self.disk.is_none() {
            return !self.is_superblock_pending();
        }
        if !self.is_frozen() {
            self.new_generation(env);
        }
        false
    }

    /// Prepares a resync from this node, and returns the generation that the target uses during the resync.
    pub(super) fn record_source_sync_start(&mut self, env: &mut VolumeContext<'_, '_>) -> Uuid {
        let random = env.cx.entropy.next_u64();
        let mut new = Uuid::NONE;
        self.update_superblock(env, |uuids| {
            let from = uuids.bitmap;
            let has_base = !from.is_none() && !from.is_same(Uuid::JUST_CREATED);
            new = Uuid(if has_base { from.0.wrapping_add(RESYNC_STEP) } else { random });
            if !from.is_none() {
                push_history(uuids, from);
            }
            uuids.bitmap = new;
        });
        new
    }

    /// Makes the bitmap relative to `peer_uuid`. The bitmap must mark every block that may differ between this disk and that
    /// generation.
    pub(super) fn rebase_bitmap(&mut self, env: &mut VolumeContext<'_, '_>, peer_uuid: Uuid) {
        self.update_superblock(env, |uuids| {
            if !uuids.bitmap.is_none() {
                push_history(uuids, uuids.bitmap);
            }
            uuids.bitmap = peer_uuid;
        });
    }

    /// Records the start of a resync to this node.
    pub(super) fn record_target_sync_start(&mut self, env: &mut VolumeContext<'_, '_>, uuid: Uuid) {
        // The source may have rebased its bitmap since the handshake. Both histories must agree in case it misses the end.
        let base = Uuid(uuid.0.wrapping_sub(RESYNC_STEP));
        if self.uuids().is_some_and(|local| local.current.is_same(base)) {
            self.handshake
                .set_peer_uuids(self.handshake.peer_uuids().map(|peer| Uuids { bitmap: base, ..peer }));
        }
        self.update_superblock(env, |uuids| (uuids.current, uuids.bitmap) = (uuid, Uuid::NONE));
    }

    /// Records the end of a resync on the source.
    pub(super) fn record_source_sync_end(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.update_superblock(env, retire_bitmap_uuid);
    }

    /// Records the end of a resync on the target, which adopts the peer's generations.
    pub(super) fn record_target_sync_end(&mut self, env: &mut VolumeContext<'_, '_>) {
        let Some(peer) = self.handshake.peer_uuids() else { return };
        self.update_superblock(env, |uuids| {
            let sync_uuid = uuids.current;
            *uuids = Uuids { current: peer.current, ..peer };
            if !uuids.bitmap.is_none() {
                push_history(uuids, uuids.bitmap);
            }
            uuids.bitmap = sync_uuid;
            retire_bitmap_uuid(uuids);
        });
    }
}

/// Retires the bitmap's generation, because the bitmap no longer tracks any changes.
fn retire_bitmap_uuid(uuids: &mut Uuids) {
    if !uuids.bitmap.is_none() {
        push_history(uuids, uuids.bitmap);
        uuids.bitmap = Uuid::NONE;
    }
}

fn flags_for_state(state: &ReplicaState, disk: &AttachedDisk, before: SuperblockFlags) -> SuperblockFlags {
    use replicator_wire::ConnectionState as Conn;
    let diskless_primary = state.peer_disk < DiskState::Inconsistent && state.peer == Role::Primary;
    let outdated = (DiskState::Inconsistent..=DiskState::Outdated).contains(&state.peer_disk);
    before
        .with(SuperblockFlags::FULL_SYNC, disk.full_sync.overrides_bitmap())
        .with(SuperblockFlags::CRASHED_PRIMARY, disk.crashed_primary)
        .with(
            SuperblockFlags::PRIMARY,
            state.role == Role::Primary || diskless_primary || !disk.dirty_metadata_state.is_none(),
        )
        .with(SuperblockFlags::CONNECTED, state.connection > Conn::WFReportParams || disk.was_connected)
        .with(SuperblockFlags::CONSISTENT, state.disk > DiskState::Inconsistent)
        .with(SuperblockFlags::WAS_UP_TO_DATE, state.disk > DiskState::Outdated)
        .with(SuperblockFlags::PEER_OUTDATED, outdated)
        .with(SuperblockFlags::LOG_CLEAN, false)
}
