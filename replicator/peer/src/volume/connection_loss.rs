//! Loss of the connection, and its effect on writes in flight.

use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Seq};

use super::disk_loss::DiskLossNotice;
use super::submit::finish;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation};
use crate::generation::ComparisonRules;
use crate::graceful_disconnect::DisconnectTerms;
use crate::link::LinkState;
use crate::sequence::SeenSequences;
use crate::state_rules::{check, settle};

impl ReplicatedVolume {
    /// Handles the loss of the connection `line`. The new connection state is `connection`.
    pub fn lost(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        line: &LinkState,
        connection: Conn,
        parting: DisconnectTerms,
    ) {
        // In Ahead mode, the peer has this node's generation but not all of its data.
        let was_ahead = self.state.connection == Conn::Ahead;
        self.resync_may_have_finished = matches!(self.state.connection, Conn::SyncSource | Conn::PausedSyncS)
            && line.agreed.policies.rules != ComparisonRules::Drbd;
        let doubted = self.mark_unacked_out_of_sync(line) || was_ahead;
        self.drop_peer_requests();
        self.stop_bitmap_exchange();
        self.stop_resync();
        self.stop_serving();
        self.stop_verify(env);
        self.met.lost();
        (self.has_lost_disk, self.loss) = (false, DiskLossNotice::default());
        (self.seen, self.next_seq) = (SeenSequences::default(), Seq(0));
        (self.is_resync_end_reported, self.is_resync_end_confirmed, self.state_repeats) = (false, false, 0);
        self.must_confirm_resync_end = false;
        if let Some(asked) = self.asked.take() {
            // A change that does not need the peer can be retried.
            let answer = if asked.needs_peer() {
                StateChangeReply::NEED_CONNECTION
            } else {
                StateChangeReply::IN_TRANSIENT_STATE
            };
            self.queue_admin_reply(env, Err(answer));
        }
        let is_whole = self.restore_fallback_uuids(env);
        let mut parted = self.parted(parting);
        if is_whole {
            parted.disk = DiskState::UpToDate;
        }
        if std::mem::take(&mut self.is_resync_end_unconfirmed) && self.state.peer == Role::Primary {
            // The source still considers this disk a resync target, and continues without consulting it.
            parted.disk = parted.disk.min(DiskState::Outdated);
        }
        self.change(env, ReplicaState { connection, ..parted });
        // Under DRBD's rules, blocks that a verify found are copied only from a newer generation.
        let unsaid = line.agreed.policies.rules == ComparisonRules::Drbd && self.out_of_sync() != Some(0);
        if (doubted || unsaid) && self.state.role == Role::Primary {
            self.schedule_new_generation();
        }
        self.thaw(env);
        self.continue_standalone(env);
        self.advance(env);
    }

    /// Updates the state while no peer is connected. `connection` says whether this node keeps trying.
    pub fn set_unconnected_state(&mut self, env: &mut VolumeContext<'_, '_>, connection: Conn) {
        if self.state.connection < Conn::WFReportParams {
            self.change(env, ReplicaState { connection, ..self.state });
        }
        self.advance(env);
    }

    /// The state after a disconnect on these terms.
    fn parted(&self, parting: DisconnectTerms) -> ReplicaState {
        let least =
            |outdated: bool, disk: DiskState| if outdated { disk.min(DiskState::Outdated) } else { disk };
        ReplicaState {
            connection: Conn::TearDown,
            disk: least(parting.outdates_local, self.local_disk_state()),
            peer_disk: least(parting.outdates_peer, self.state.peer_disk),
            ..self.state
        }
    }

    /// Whether a disconnect on these terms is allowed.
    pub(crate) fn check_disconnect_allowed(&self, parting: DisconnectTerms) -> Result<(), StateChangeReply> {
        check(&settle(self.parted(parting), &self.config.rules), &self.config.rules)
    }

    /// Schedules a new generation because the peer will miss the following writes, unless the bitmap already has a base
    /// generation.
    pub(super) fn schedule_new_generation(&mut self) {
        if self.gives_up {
            return;
        }
        if self.state.connection >= Conn::Connected && self.state.peer_disk >= DiskState::Inconsistent {
            // The peer is told of each block that it does not receive.
            return;
        }
        let counts = self.disk.as_ref().is_none_or(|d| d.superblock.bitmap & !1 != 0);
        if !self.mirrors()
            && (!counts || self.resync_may_have_finished)
            && self.state.disk == DiskState::UpToDate
        {
            (self.needs_new_generation, self.resync_may_have_finished) = (true, false);
        }
    }

    /// The peer is fenced, so requests that waited for that continue without it.
    pub fn mark_peer_fenced(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.handle_peer_fenced(env, DiskState::Outdated);
    }

    /// The peer is fenced, and its disk is known to be in the state `peer_disk`.
    pub fn handle_peer_fenced(&mut self, env: &mut VolumeContext<'_, '_>, peer_disk: DiskState) {
        if self.state.connection >= Conn::Connected {
            return;
        }
        // No newer data can exist now.
        let disk =
            if self.state.disk == DiskState::Consistent { DiskState::UpToDate } else { self.state.disk };
        let state = ReplicaState { disk, peer_disk, suspended_fencing: false, ..self.state };
        self.change(env, state);
        self.thaw(env);
        self.continue_standalone(env);
        self.advance(env);
    }

    /// Demotes this node because others may continue, or have continued, without it. All application requests fail, including
    /// those already submitted to the disk. The data is only Consistent until the peer reconnects, unless the peer cannot have
    /// newer data.
    pub fn give_up(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state.connection >= Conn::WFReportParams {
            return;
        }
        (self.gives_up, self.needs_new_generation, env.refuses) = (true, false, true);
        for request in std::mem::take(&mut self.frozen) {
            finish(env, request, Ok(()));
        }
        let in_doubt = self.state.disk == DiskState::UpToDate && self.state.peer_disk > DiskState::Outdated;
        self.request_unflushed_drain();
        let state = ReplicaState {
            role: Role::Secondary,
            disk: if in_doubt { DiskState::Consistent } else { self.state.disk },
            suspended_fencing: false,
            suspended_no_data: false,
            ..self.state
        };
        self.change(env, state);
        self.thaw(env);
        self.continue_standalone(env);
        self.advance(env);
    }

    /// Finishes the demotion once no request is in flight. The node may then connect and be promoted again.
    pub(super) fn finish_forced_demotion(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.gives_up && self.pending().users == 0 {
            (self.gives_up, env.refuses) = (false, false);
        }
    }

    /// Marks the writes that the lost peer did not acknowledge as out of sync. Returns whether there were any.
    pub(super) fn mark_unacked_out_of_sync(&mut self, line: &LinkState) -> bool {
        let mut doubted = self.mark_unflushed_out_of_sync(line);
        let has_users = self.state.peer == Role::Primary;
        let keys: Vec<usize> = self.works.iter().map(|(key, _)| key).collect();
        for &key in &keys {
            match self.works.get_mut(key) {
                Some(VolumeOperation::Write(write)) => {
                    if let (Some(blocks), Some(disk)) = (write.record_peer_loss(has_users), &mut self.disk) {
                        doubted |= disk.metadata.set(blocks).is_ok();
                    }
                }
                Some(VolumeOperation::Flush(flush)) => flush.record_peer_loss(),
                _ => {}
            }
        }
        doubted
    }

    /// Resumes the requests that were waiting for the peer.
    pub(super) fn continue_standalone(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.yielded_writes.clear();
        self.flushing.clear();
        let reads = self.works.iter().filter(|(_, work)| matches!(work, VolumeOperation::Read(_)));
        for key in reads.map(|(key, _)| key).collect::<Vec<usize>>() {
            if let Some(VolumeOperation::Read(read)) = self.works.get_mut(key)
                && read.record_peer_loss()
            {
                self.start_read(env, key);
            }
        }
        let waits = |work: &VolumeOperation| match work {
            VolumeOperation::Write(write) => write.is_lost(),
            work => matches!(work, VolumeOperation::Flush(_)),
        };
        let keys: Vec<usize> =
            self.works.iter().filter(|(_, work)| waits(work)).map(|(key, _)| key).collect();
        // Dequeue them first, because they queue themselves again. A request queued twice could finish while still listed, and
        // its key could be reused.
        let stays = |key: &usize| keys.binary_search(key).is_err();
        self.unsaved.retain(stays);
        self.stalled.retain(stays);
        for key in keys {
            match self.works.get(key) {
                Some(VolumeOperation::Write(_)) => self.try_finish(env, key),
                Some(VolumeOperation::Flush(_)) => self.try_complete_flush(env, key),
                _ => {}
            }
        }
    }
}
