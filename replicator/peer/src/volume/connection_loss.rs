//! Loss of the connection, and its effect on writes in flight.

use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::submit::finish;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, WaitReason};
use crate::generation::ComparisonRules;
use crate::graceful_disconnect::DisconnectTerms;
use crate::link::LinkState;
use crate::sequence::SeenSequences;
use crate::state_rules::{FencingPolicy, check, sanitize_state};

impl ReplicatedVolume {
    /// Handles the loss of the connection `link`. The new connection state is `connection`.
    pub fn handle_connection_loss(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        link: &LinkState,
        connection: Conn,
        terms: DisconnectTerms,
    ) {
        // In Ahead mode, the peer has this node's generation but not all of its data.
        let was_ahead = self.state.connection == Conn::Ahead;
        let was_source = matches!(self.state.connection, Conn::SyncSource | Conn::PausedSyncS)
            || was_ahead
            || self.resync_end.has_target_report();
        self.generation
            .connection_lost(was_source && link.parameters.policies.rules != ComparisonRules::Drbd);
        let has_in_doubt_writes = self.mark_unacked_out_of_sync(link) || was_ahead;
        self.drop_peer_requests();
        if !link.received.is_empty() && self.has_disk() {
            // No barrier will follow the peer's last writes, and this may now be their only copy.
            self.submit_epoch_flush(env, true);
        }
        self.stop_bitmap_exchange();
        self.stop_resync();
        self.stop_serving();
        self.stop_verify(env);
        self.handshake.connection_lost();
        self.sizes.connection_lost();
        self.disk_loss.connection_lost();
        self.ids.connection_lost();
        self.peer_sequences = SeenSequences::default();
        let was_resync_unconfirmed = self.resync_end.connection_lost();
        if let Some(pending) = self.admin.connection_lost() {
            // A change that does not need the peer can be retried.
            let reply = if pending.needs_peer() {
                StateChangeReply::NEED_CONNECTION
            } else {
                StateChangeReply::IN_TRANSIENT_STATE
            };
            self.queue_admin_reply(env, Err(reply));
        }
        let has_all_writes = self.restore_fallback_uuids(env);
        let mut disconnected = self.state_after_disconnect(terms);
        if has_all_writes {
            disconnected.disk = DiskState::UpToDate;
        }
        let relies_on_fencing = self.config.rules.fencing != FencingPolicy::DontCare;
        if was_resync_unconfirmed && (self.state.peer == Role::Primary || relies_on_fencing) {
            // The source still considers this disk a resync target, and may continue alone without fencing this node.
            disconnected.disk = disconnected.disk.min(DiskState::Outdated);
        }
        self.change_state(env, ReplicaState { connection, ..disconnected });
        // Under DRBD's rules, blocks that a verify found are copied only from a newer generation.
        let has_untracked_differences =
            link.parameters.policies.rules == ComparisonRules::Drbd && self.out_of_sync() != Some(0);
        // A source that has missed the end of its resync would otherwise seem to have the newer data.
        if (has_in_doubt_writes || has_untracked_differences || was_resync_unconfirmed)
            && self.state.role == Role::Primary
        {
            self.schedule_new_generation();
        }
        self.fail_requested_repairs(env);
        self.thaw(env);
        self.continue_standalone(env);
        self.advance(env);
    }

    /// Updates the state while no peer is connected. `connection` says whether this node keeps trying.
    pub fn set_unconnected_state(&mut self, env: &mut VolumeContext<'_, '_>, connection: Conn) {
        if self.state.connection < Conn::WFReportParams {
            self.change_state(env, ReplicaState { connection, ..self.state });
        }
        self.advance(env);
    }

    /// The state after a disconnect on these terms.
    fn state_after_disconnect(&self, terms: DisconnectTerms) -> ReplicaState {
        let outdate_if =
            |outdated: bool, disk: DiskState| if outdated { disk.min(DiskState::Outdated) } else { disk };
        ReplicaState {
            connection: Conn::TearDown,
            disk: outdate_if(terms.outdates_local, self.local_disk_state()),
            peer_disk: outdate_if(terms.outdates_peer, self.state.peer_disk),
            ..self.state
        }
    }

    /// Whether a disconnect on these terms is allowed.
    pub(crate) fn check_disconnect_allowed(&self, terms: DisconnectTerms) -> Result<(), StateChangeReply> {
        check(&sanitize_state(self.state_after_disconnect(terms), &self.config.rules), &self.config.rules)
    }

    /// Schedules a new generation because the peer will miss the following writes, unless the bitmap already has a base
    /// generation.
    pub(super) fn schedule_new_generation(&mut self) {
        if self.is_force_demoting() {
            return;
        }
        if self.state.connection >= Conn::Connected && self.state.peer_disk >= DiskState::Inconsistent {
            // The peer is notified of each written block that is not replicated to it.
            return;
        }
        let has_bitmap_base = self.disk.as_ref().is_none_or(|d| d.superblock.bitmap & !1 != 0);
        if !self.replicates_to_peer() && self.state.disk == DiskState::UpToDate {
            self.generation.schedule(has_bitmap_base);
        }
    }

    /// Records that the peer is fenced, and resumes the requests that were waiting for the fencing.
    pub fn mark_peer_fenced(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.handle_peer_fenced(env, DiskState::Outdated);
    }

    /// Records that the peer is fenced and that its disk is in the state `peer_disk`.
    pub fn handle_peer_fenced(&mut self, env: &mut VolumeContext<'_, '_>, peer_disk: DiskState) {
        if self.state.connection >= Conn::Connected {
            return;
        }
        // No newer data can exist now.
        let disk =
            if self.state.disk == DiskState::Consistent { DiskState::UpToDate } else { self.state.disk };
        let state = ReplicaState { disk, peer_disk, suspended_fencing: false, ..self.state };
        self.change_state(env, state);
        self.thaw(env);
        self.continue_standalone(env);
        self.advance(env);
    }

    /// Demotes this node because the peer may continue, or has continued, without it. All application requests fail, including those
    /// already submitted to the disk. If the peer could have newer data, an UpToDate disk drops to Consistent until the peer
    /// reconnects.
    pub fn force_demote(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state.connection >= Conn::WFReportParams {
            return;
        }
        self.generation.clear();
        let in_doubt = self.state.disk == DiskState::UpToDate && self.state.peer_disk > DiskState::Outdated;
        self.demote_and_fail_requests(env, if in_doubt { DiskState::Consistent } else { self.state.disk });
        self.continue_standalone(env);
        self.advance(env);
    }

    pub(super) fn demote_and_fail_requests(&mut self, env: &mut VolumeContext<'_, '_>, disk: DiskState) {
        self.io_policy.begin_forced_demotion();
        env.fails_requests = true;
        for request in self.waiters.take_held() {
            finish(env, request, Ok(()));
        }
        self.unflushed.request_drain();
        let state = ReplicaState {
            role: Role::Secondary,
            disk,
            suspended_fencing: false,
            suspended_no_data: false,
            ..self.state
        };
        self.change_state(env, state);
        self.thaw(env);
    }

    /// Finishes the demotion once no request is in flight. The node may then connect and be promoted again.
    pub(super) fn finish_forced_demotion(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.is_force_demoting() && self.pending().users == 0 {
            self.io_policy.end_forced_demotion();
            env.fails_requests = false;
        }
    }

    /// Marks the writes that the lost peer did not acknowledge as out of sync. Returns whether there were any.
    pub(super) fn mark_unacked_out_of_sync(&mut self, link: &LinkState) -> bool {
        let mut has_in_doubt_writes = self.mark_unflushed_out_of_sync(link);
        let peer_was_primary = self.state.peer == Role::Primary;
        let keys: Vec<usize> = self.operations.iter().map(|(key, _)| key).collect();
        for &key in &keys {
            match self.operations.get_mut(key) {
                Some(VolumeOperation::Write(write)) => {
                    if let (Some(blocks), Some(disk)) =
                        (write.record_peer_loss(peer_was_primary), &mut self.disk)
                    {
                        has_in_doubt_writes |= disk.metadata.set(blocks).is_ok();
                    }
                }
                Some(VolumeOperation::Flush(flush)) => flush.record_peer_loss(),
                _ => {}
            }
        }
        has_in_doubt_writes
    }

    /// Resumes the requests that were waiting for the peer.
    pub(super) fn continue_standalone(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.waiters.stop_waiting_for_peer();
        let reads =
            self.operations.iter().filter(|(_, operation)| matches!(operation, VolumeOperation::Read(_)));
        for key in reads.map(|(key, _)| key).collect::<Vec<usize>>() {
            if let Some(VolumeOperation::Read(read)) = self.operations.get_mut(key)
                && read.record_peer_loss()
            {
                self.start_read(env, key);
            }
        }
        let needs_recheck = |operation: &VolumeOperation| match operation {
            VolumeOperation::Write(write) => write.is_peer_lost(),
            operation => matches!(operation, VolumeOperation::Flush(_)),
        };
        let keys: Vec<usize> = self
            .operations
            .iter()
            .filter(|(_, operation)| needs_recheck(operation))
            .map(|(key, _)| key)
            .collect();
        // Dequeue these requests first, because the recheck may queue them again. A request that is queued twice could finish while
        // still in a queue, and another request could then reuse its key.
        let stays_queued = |key: &usize| keys.binary_search(key).is_err();
        self.waiters.retain(WaitReason::Superblock, stays_queued);
        self.waiters.retain(WaitReason::Resume, stays_queued);
        for key in keys {
            match self.operations.get(key) {
                Some(VolumeOperation::Write(_)) => self.try_finish(env, key),
                Some(VolumeOperation::Flush(_)) => self.try_complete_flush(env, key),
                _ => {}
            }
        }
    }
}
