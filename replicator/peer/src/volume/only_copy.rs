//! Loss of the only up-to-date disk under a primary. Its applications must not continue on data that lacks their completed writes.
//!
//! If the disk had unflushed writes, no such data may exist any more, so the node is demoted at once. Otherwise, it waits for that disk
//! if the peer's data is older, and is demoted if other data appears instead.

use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Uuid};

use super::generations::from_superblock;
use super::parts::PrimaryReturn;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::api::{DisconnectReason, EngineAction, PeerStaleness, RoleRecovery, VolumeEvent};

impl ReplicatedVolume {
    pub(crate) fn lacks_only_copy(&self) -> bool {
        self.disk_lifecycle.has_lost_only_copy() || self.only_copy.is_awaited()
    }

    /// Whether a promotion would serve the peer's older data in place of a detached disk's. Forcing it gives up that disk's data.
    pub(super) fn refuses_diskless_promotion(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        forced: bool,
    ) -> bool {
        let is_stale =
            self.staleness.data && self.state.disk <= DiskState::Failed && self.has_up_to_date_peer();
        if is_stale && (forced || self.state.peer == Role::Primary) {
            self.set_staleness(env, PeerStaleness { data: false, ..self.staleness });
        }
        is_stale && self.staleness.data
    }

    pub(super) fn has_up_to_date_peer(&self) -> bool {
        self.state.connection >= Conn::Connected && self.state.peer_disk == DiskState::UpToDate
    }

    /// Whether no other data is available than the attached disk's, which may be in the middle of a detach.
    fn has_only_copy(&self) -> bool {
        let was_up_to_date = replicator_ondisk::SuperblockFlags::WAS_UP_TO_DATE;
        !self.has_up_to_date_peer()
            && (self.state.disk == DiskState::UpToDate || !self.disk_lifecycle.has_missed_writes())
            && self.disk.as_ref().is_some_and(|disk| disk.superblock.flags.has(was_up_to_date))
    }

    /// Starts to wait for the disk that is about to be detached, if the peer's data cannot replace it. Returns whether that is so.
    pub(super) fn await_only_copy(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(disk) =
            self.disk.as_ref().filter(|_| self.state.role == Role::Primary && self.has_only_copy())
        else {
            return false;
        };
        let uuids = from_superblock(&disk.superblock);
        if uuids.bitmap.is_none() && !self.generation.is_due() && self.state.peer_disk == DiskState::DUnknown
        {
            return false;
        }
        // The disk may still record the previous generation. No write has completed in the current one then.
        let generations = if disk.superblock_writes.is_pending() {
            [uuids.current, uuids.bitmap, uuids.history[0]]
        } else {
            [uuids.current; 3]
        };
        self.only_copy.await_disk();
        self.set_staleness(
            env,
            PeerStaleness { data: true, only_copy: Some(generations.map(|uuid| uuid.0)), ..self.staleness },
        );
        self.notify(env, VolumeEvent::OnlyCopyMissing);
        if self.state.connection == Conn::WFReportParams {
            env.actions.push_back(EngineAction::Disconnect(DisconnectReason::OnlyCopyLost));
        }
        true
    }

    /// Fails the applications if the failing disk takes their completed writes with it.
    pub(super) fn check_failed_disk_for_lost_writes(&mut self, env: &mut VolumeContext<'_, '_>) {
        let is_unflushed = |(_, operation): (usize, &VolumeOperation)| match operation {
            VolumeOperation::Write(write) => write.has_begun(),
            _ => false,
        };
        let has_lost_writes = self.unflushed.has_volatile_writes()
            || self.shared_flushes.has_volatile_peer_writes()
            || self.operations.iter().any(is_unflushed);
        if has_lost_writes && self.has_only_copy() {
            self.set_staleness(
                env,
                PeerStaleness { applications: self.state.peer != Role::Secondary, ..self.staleness },
            );
            if self.state.role == Role::Primary || self.is_repromoting() {
                self.fail_stale_applications(env);
            }
        }
    }

    fn set_staleness(&mut self, env: &mut VolumeContext<'_, '_>, staleness: PeerStaleness) {
        if std::mem::replace(&mut self.staleness, staleness) != staleness {
            self.notify(env, VolumeEvent::StalenessChanged(staleness));
        }
    }

    /// Call this after the state or the generations have changed, and before the superblock is written.
    pub(super) fn update_staleness(&mut self, env: &mut VolumeContext<'_, '_>) {
        let is_newer =
            self.state.connection == Conn::Ahead || self.uuids().is_some_and(|uuids| !uuids.bitmap.is_none());
        if self.state.disk == DiskState::UpToDate {
            let data = !self.has_up_to_date_peer()
                && (self.staleness.data || is_newer && self.state.role == Role::Primary);
            self.set_staleness(env, PeerStaleness { data, ..self.staleness });
        }
    }

    /// Refuses a primary whose applications would continue on this node's data, although that data has changed.
    pub(super) fn refuse_stale_primary(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        peer: &ReplicaState,
    ) -> Option<DisconnectReason> {
        if peer.role != Role::Primary || peer.disk == DiskState::UpToDate {
            self.set_staleness(env, PeerStaleness { applications: false, ..self.staleness });
        }
        if self.state.connection == Conn::WFReportParams && self.is_stale_diskless_primary(peer) {
            return Some(DisconnectReason::StaleDisklessPrimary);
        }
        (self.staleness.applications && self.state.disk >= DiskState::Negotiating)
            .then_some(DisconnectReason::PeerWritesLost)
    }

    /// Checks the data that the applications would use after a state change.
    pub(super) fn check_data_source(&mut self, env: &mut VolumeContext<'_, '_>, old: &ReplicaState) {
        let new = self.state;
        let has_lost_remote_disk = new.role == Role::Primary
            && new.disk < DiskState::UpToDate
            && old.peer_disk == DiskState::UpToDate
            && new.peer_disk <= DiskState::Failed;
        let has_unflushed = new.peer == Role::Primary
            || env.link.as_ref().is_some_and(|link| link.sent.has_volatile_changes());
        let is_stale_source = new.role == Role::Primary
            && new.connection == Conn::WFBitMapS
            && old.disk < DiskState::UpToDate
            && self.disk_lifecycle.has_missed_writes();
        if is_stale_source
            || has_lost_remote_disk && has_unflushed
            || self.only_copy.is_awaited() && self.has_up_to_date_peer()
        {
            self.fail_stale_applications(env);
        }
        if self.only_copy.is_awaited() && new.role == Role::Secondary && !self.is_repromoting()
            || (old.role, new.role) == (Role::Secondary, Role::Primary)
        {
            self.stop_awaiting_only_copy(env);
        }
    }

    /// Checks that a newly attached disk is the one that the applications are waiting for, which they may have begun under another daemon.
    pub(super) fn check_attached_disk(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(disk), Some(generations)) = (&self.disk, self.staleness.only_copy) else { return };
        let is_same = disk.recorded_state >= DiskState::Consistent
            && generations.iter().any(|uuid| Uuid(*uuid).is_same(Uuid(disk.superblock.current)));
        if !is_same && self.only_copy.is_awaited() {
            self.fail_stale_applications(env);
        } else if !is_same && self.is_waiting_to_return() {
            self.abandon_return(env, RoleRecovery::Manual);
        }
        self.stop_awaiting_only_copy(env);
    }

    fn stop_awaiting_only_copy(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.only_copy.stop_waiting();
        self.set_staleness(env, PeerStaleness { only_copy: None, ..self.staleness });
    }

    /// Fails all requests from now on. The demotion follows at the end of the event, because the caller may be changing the state.
    fn fail_stale_applications(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.only_copy.schedule_demotion() {
            if self.is_repromoting() {
                self.primary_return = PrimaryReturn::Abandoned(RoleRecovery::Manual);
            }
            self.io_policy.begin_forced_demotion();
            env.fails_requests = true;
            self.notify(env, VolumeEvent::WritesLost);
        }
    }

    /// Returns whether there was progress.
    pub(super) fn demote_after_lost_writes(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let is_due = self.only_copy.take_demotion();
        if is_due {
            self.demote_and_fail_requests(env, self.state.disk);
        }
        is_due
    }
}
