//! Administrative actions on a volume's data and its I/O.

use std::ops::Range;

use base::Mono;
use replicator_wire::state::StateChangeReply;
use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, StateChange, Uuid, UuidFlags, Uuids,
};

use super::{ReplicatedVolume, VolumeContext, blocks};

/// An administrative action on a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAction {
    /// Copy all of the peer's data to this node.
    Invalidate,
    /// Copy all of this node's data to the peer.
    InvalidatePeer,
    /// Compare these sectors of both disks. An end of 0 means the end of the device.
    Verify(Range<u64>),
    /// Mark this node's data as outdated.
    Outdate,
    /// Pause or resume a resync.
    PauseSync(bool),
    /// Suspend or resume I/O.
    SuspendIo(bool),
    /// Start a new generation. The bitmap becomes relative to the previous one, and is optionally cleared. A copy of the disk
    /// that is taken now has the new generation.
    NewGeneration {
        /// Clear the bitmap, because nothing differs from the copy.
        clear_bitmap: bool,
    },
    /// Assume that the space by which both disks have grown is identical.
    GrowthIsClean,
    /// Assume that the absent peer has at least as much space as this disk.
    PeerHasSpace,
    /// Apply a changed `size` limit from the configuration.
    LimitSize,
    /// Promote this former primary again once it is known that the peer did not take over. Wait until the given time for the peer to
    /// connect, even if the peer was already disconnected before the restart.
    Repromote(Mono),
    /// Declare both disks identical without copying, which skips the initial resync.
    SkipInitialSync,
}

impl ReplicatedVolume {
    /// Performs an administrative action. [`VolumeEvent::AdminResult`] follows.
    pub fn run_admin_action(&mut self, env: &mut VolumeContext<'_, '_>, action: AdminAction) {
        match action {
            AdminAction::Invalidate => self.invalidate(env),
            AdminAction::InvalidatePeer => self.invalidate_peer(env),
            AdminAction::Verify(sectors) => self.verify(env, blocks(&sectors)),
            AdminAction::Outdate => {
                self.request_change(
                    env,
                    StateChange { disk: Some(DiskState::Outdated), ..StateChange::default() },
                );
            }
            AdminAction::PauseSync(paused) => {
                self.change_state_and_reply(env, ReplicaState { paused_by_user: paused, ..self.state });
            }
            AdminAction::SuspendIo(suspended) => {
                if !suspended && self.state.suspended_fencing {
                    // By resuming, the administrator asserts that the peer is fenced.
                    self.mark_peer_fenced(env);
                }
                if !suspended {
                    self.waiters.wake_if(self.io_policy.resume(&self.state));
                }
                self.rewrite_superblock_on_resume(env, suspended);
                self.change_state_and_reply(env, ReplicaState { suspended, ..self.state });
            }
            AdminAction::NewGeneration { clear_bitmap } => {
                let result = if self.disk.is_some() { Ok(()) } else { Err(StateChangeReply::IS_DISKLESS) };
                if result.is_ok() {
                    self.rotate_and_rebase_bitmap(env);
                    if clear_bitmap {
                        self.mark_all_in_sync();
                    }
                }
                self.queue_admin_reply(env, result);
                self.advance(env);
            }
            AdminAction::GrowthIsClean => {
                self.sizes.assume_growth_clean();
                self.queue_admin_reply(env, Ok(()));
            }
            AdminAction::PeerHasSpace => self.grow_without_peer(env),
            AdminAction::LimitSize => self.limit_size(env),
            AdminAction::Repromote(due) => self.schedule_repromotion(env, due),
            AdminAction::SkipInitialSync => self.declare_disks_identical(env),
        }
    }

    /// Sets or clears the user suspension. No caller waits for a reply, so no `AdminResult` event follows.
    pub fn set_user_suspended(&mut self, env: &mut VolumeContext<'_, '_>, suspended: bool) {
        self.rewrite_superblock_on_resume(env, suspended);
        self.change_state(env, ReplicaState { suspended, ..self.state });
        self.thaw(env);
        self.advance(env);
    }

    /// Writes a new superblock revision when I/O resumes, so that a snapshot taken during the suspension has an older superblock
    /// than the writes that follow.
    fn rewrite_superblock_on_resume(&mut self, env: &mut VolumeContext<'_, '_>, stays_suspended: bool) {
        if self.state.suspended && !stays_suspended {
            self.rewrite_superblock(env);
        }
    }

    /// Marks the local disk as outdated, because the `fence-peer` handler found that the peer is primary. Does nothing on a
    /// primary, whose data is in use.
    pub fn outdate_self(&mut self, env: &mut VolumeContext<'_, '_>) {
        let ReplicaState { connection, role, disk, .. } = self.state;
        if connection < Conn::WFReportParams && role == Role::Secondary && disk > DiskState::Outdated {
            self.change_state(env, ReplicaState { disk: DiskState::Outdated, ..self.state });
            self.advance(env);
        }
    }

    /// Marks all of a disconnected secondary's data for replacement by the peer's. No `AdminResult` event follows.
    pub fn discard_data(&mut self, env: &mut VolumeContext<'_, '_>) {
        let ReplicaState { connection, role, disk, .. } = self.state;

        if connection < Conn::WFReportParams && role == Role::Secondary && disk >= DiskState::Inconsistent {
            self.mark_all_out_of_sync();
            self.change_state(env, ReplicaState { disk: DiskState::Inconsistent, ..self.state });
            self.advance(env);
        }
    }

    /// Adds blocks to the next resync.
    pub fn mark_out_of_sync(&mut self, env: &mut VolumeContext<'_, '_>, ranges: Vec<Range<u64>>) {
        let Some(size) = self.disk.as_mut().map(|disk| disk.metadata.bitmap().blocks()) else { return };

        for blocks in ranges {
            self.marks.set(blocks.start..blocks.end.min(size));
        }
        self.advance(env);
    }

    /// Pauses a resync for another device's resync, or resumes it.
    pub fn set_resync_after_paused(&mut self, env: &mut VolumeContext<'_, '_>, paused: bool) {
        self.change_state(env, ReplicaState { paused_after: paused, ..self.state });
        self.advance(env);
    }

    fn change_state_and_reply(&mut self, env: &mut VolumeContext<'_, '_>, new: ReplicaState) {
        self.change_state(env, new);
        self.queue_admin_reply(env, Ok(()));
        self.thaw(env);
        self.advance(env);
    }

    fn invalidate(&mut self, env: &mut VolumeContext<'_, '_>) {
        let is_standalone = self.state.connection == Conn::StandAlone && self.state.role == Role::Secondary;
        if !is_standalone || self.disk.is_none() {
            return self.request_full_resync(env, Conn::StartingSyncT);
        }
        self.mark_all_out_of_sync();
        self.change_state_and_reply(env, ReplicaState { disk: DiskState::Inconsistent, ..self.state });
    }

    fn invalidate_peer(&mut self, env: &mut VolumeContext<'_, '_>) {
        let is_standalone = self.state.connection == Conn::StandAlone && self.state.role == Role::Primary;
        if !is_standalone || self.disk.is_none() {
            return self.request_full_resync(env, Conn::StartingSyncS);
        }
        self.mark_all_out_of_sync();
        self.change_state_and_reply(env, ReplicaState { peer_disk: DiskState::Inconsistent, ..self.state });
    }

    fn declare_disks_identical(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.disk.is_none() {
            return self.queue_admin_reply(env, Err(StateChangeReply::IS_DISKLESS));
        }
        let uuid = Uuid(env.cx.entropy.next_u64() | 1 << 63);
        self.record_sync_skipped(env);
        self.update_superblock(env, |local| *local = Uuids { current: uuid, ..Uuids::default() });
        self.mark_all_in_sync();
        self.record_shared_generations();
        let uuids = self.local_uuids(false);
        if let Some(mut uuids) = uuids {
            uuids.bitmap = Uuid::JUST_CREATED;
            uuids.flags = UuidFlags::SKIP_INITIAL_SYNC;
            self.send(env, DataPacket::Uuids(uuids));
        }
        let peer_follows =
            self.state.connection >= Conn::Connected && self.state.peer_disk >= DiskState::Inconsistent;
        self.handshake.declared_in_sync(peer_follows);
        let peer_disk = if peer_follows { DiskState::UpToDate } else { self.state.peer_disk };
        self.change_state_and_reply(env, ReplicaState { disk: DiskState::UpToDate, peer_disk, ..self.state });
    }
}
