//! Requested state changes. A change that affects both nodes needs the peer's consent first.
//!
//! Neither node grants a request while its own is unanswered, because the peer may have granted that already: requests travel on the
//! data socket, and can overtake replies. The node that resolves conflicts refuses such a request, and the other node defers it.
//! Earlier releases grant it instead, so a node also makes no request that conflicts with what it has granted.

use std::ops::Range;

use replicator_wire::state::StateChangeReply;
use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, MetaPacket, ReplicaState, Role, StateChange,
};

use super::parts::PendingStateChange;
use super::{ReplicatedVolume, VolumeContext};
use crate::api::VolumeEvent;
use crate::state_rules::{check, check_state_transition, sanitize_state};

pub(super) fn with_change(state: &ReplicaState, change: StateChange) -> ReplicaState {
    ReplicaState {
        role: change.role.unwrap_or(state.role),
        peer: change.peer.unwrap_or(state.peer),
        connection: change.connection.unwrap_or(state.connection),
        disk: change.disk.unwrap_or(state.disk),
        peer_disk: change.peer_disk.unwrap_or(state.peer_disk),
        ..*state
    }
}

impl ReplicatedVolume {
    /// Promotes this node. `forced` does so regardless of the state of its data. [`VolumeEvent::AdminResult`] follows.
    pub fn promote(&mut self, env: &mut VolumeContext<'_, '_>, forced: bool) {
        if self.refuses_diskless_promotion(env, forced) {
            return self.queue_admin_reply(env, Err(StateChangeReply::NO_UP_TO_DATE_DISK));
        }
        let forces_up_to_date = forced && self.state.disk < DiskState::UpToDate && self.has_disk();
        let disk = forces_up_to_date.then_some(DiskState::UpToDate);
        let change = StateChange { role: Some(Role::Primary), disk, ..StateChange::default() };
        self.negotiate_change(
            env,
            PendingStateChange { change, forced: forces_up_to_date, ..Default::default() },
        );
    }

    /// Demotes this node. Applications must have finished using the device.
    pub fn demote(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.request_change(env, StateChange { role: Some(Role::Secondary), ..StateChange::default() });
    }

    /// Detaches the disk if the data stays accessible without it, or in any case if `forced` is set. [`VolumeEvent::Detached`]
    /// follows.
    pub fn detach(&mut self, env: &mut VolumeContext<'_, '_>, forced: bool) {
        if forced {
            self.begin_disk_detach(env);
            return self.advance(env);
        }
        self.request_change(env, StateChange { disk: Some(DiskState::Failed), ..StateChange::default() });
    }

    /// Requests a full resync to or from this node.
    pub(super) fn request_full_resync(&mut self, env: &mut VolumeContext<'_, '_>, connection: Conn) {
        self.request_change(env, StateChange { connection: Some(connection), ..StateChange::default() });
    }

    /// Compares both disks.
    pub fn verify(&mut self, env: &mut VolumeContext<'_, '_>, range: Range<u64>) {
        let change = StateChange { connection: Some(Conn::VerifyS), ..StateChange::default() };
        self.negotiate_change(env, PendingStateChange { change, range, ..Default::default() });
    }

    pub(crate) fn awaits_consent(&self) -> bool {
        self.admin.pending_change().is_some()
    }

    /// Whether a state change is being negotiated with the peer.
    pub(crate) fn is_state_change_pending(&self) -> bool {
        self.awaits_consent()
            || self.is_force_demoting()
            || self.state.connection == Conn::WFReportParams
            || matches!(self.state.disk, DiskState::Attaching | DiskState::Negotiating)
    }

    /// Whether `change` must be retried later. A disk cannot become the only up-to-date one while it may not be read yet.
    fn is_refused_for_now(&self, env: &VolumeContext<'_, '_>, change: StateChange) -> bool {
        env.link.as_ref().is_some_and(|link| link.is_disconnecting)
            || (change.connection == Some(Conn::StartingSyncS) || change.peer_disk == Some(DiskState::Failed))
                && self.has_unconfirmed_data()
    }

    /// Whether `request` relies on a state of the peer's disk that a granted change may be about to replace.
    fn conflicts_with_grant(&self, request: &PendingStateChange) -> bool {
        let grants = self.admin.unreported_grants();
        grants.detach && (request.needs_peer() || request.change.disk == Some(DiskState::Failed))
            || grants.promotion && request.forced
    }

    pub(super) fn request_change(&mut self, env: &mut VolumeContext<'_, '_>, change: StateChange) {
        self.negotiate_change(env, PendingStateChange { change, ..PendingStateChange::default() });
    }

    fn negotiate_change(&mut self, env: &mut VolumeContext<'_, '_>, request: PendingStateChange) {
        if self.is_state_change_pending()
            || self.is_refused_for_now(env, request.change)
            || self.conflicts_with_grant(&request)
        {
            return self.queue_admin_reply(env, Err(StateChangeReply::IN_TRANSIENT_STATE));
        }
        if self.would_refuse_writes(env, request.change) {
            self.notify(env, VolumeEvent::WriteAcksUnsupported);
            return self.queue_admin_reply(env, Err(StateChangeReply::NO_UP_TO_DATE_DISK));
        }
        if request.change.connection == Some(self.state.connection) {
            return self.queue_admin_reply(env, Err(StateChangeReply::RESYNC_RUNNING));
        }
        let wanted = with_change(&self.state, request.change);
        let new = sanitize_state(wanted, &self.config.rules);
        let checked =
            check_state_transition(&self.state, &wanted).and_then(|()| check(&new, &self.config.rules));
        if let Err(reply) = checked {
            self.handle_repromotion_result(env, Err(reply));
            return self.queue_admin_reply(env, Err(reply));
        }
        // A demotion or a change of the local disk's state needs no consent. The peer is only notified.
        let detaches = request.change.disk == Some(DiskState::Failed);
        let concerns_peer =
            request.change.role == Some(Role::Primary) || request.change.connection.is_some() || detaches;
        if self.state.connection >= Conn::Connected && concerns_peer {
            self.send(env, DataPacket::StateChgReq(request.change));
            return self.admin.await_consent(request);
        }
        self.apply_change(env, request);
    }

    fn apply_change(&mut self, env: &mut VolumeContext<'_, '_>, request: PendingStateChange) {
        if request.change.disk == Some(DiskState::Failed) {
            self.begin_disk_detach(env);
            return self.advance(env);
        }
        let new = with_change(&self.state, request.change);
        if new.role == Role::Secondary {
            self.unflushed.request_drain();
        }
        if request.forced {
            // The peer must receive the new generation before the new state.
            self.state.role = new.role;
            self.new_generation(env);
            self.send_uuids(env);
            self.state.role = Role::Secondary;
        }
        self.start_agreed_operation(request.change.connection, request.range);
        self.change_state(env, new);
        if request.change.role.is_some() {
            self.handle_repromotion_result(env, Ok(()));
        }
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Starts the full resync or the verify that both nodes have agreed on.
    fn start_agreed_operation(&mut self, connection: Option<Conn>, range: Range<u64>) {
        match connection {
            Some(Conn::StartingSyncS | Conn::StartingSyncT) => {
                self.exchange.restart();
                self.mark_all_out_of_sync();
            }
            Some(Conn::VerifyS) => self.begin_verify(range, false),
            Some(Conn::VerifyT) => self.begin_verify(range, true),
            _ => {}
        }
    }

    /// Handles the peer's reply to a state change request.
    pub fn handle_negotiation_reply(&mut self, env: &mut VolumeContext<'_, '_>, reply: StateChangeReply) {
        let Some(request) = self.admin.take_pending_change() else {
            return self.abort_on_protocol_error(
                env,
                "received a reply to a state change that was not requested".to_owned(),
            );
        };
        let has_lost_disk = request.change.connection.is_some() && !self.has_disk();
        let reply = if has_lost_disk && reply.is_granted() {
            // The disk is gone. If another disk is being attached, applying the change would mark that disk as up to date without a
            // comparison.
            self.send_replica_state(env);
            StateChangeReply::NO_LOCAL_DISK
        } else {
            reply
        };
        let deferred = request.deferred_peer_request;
        if reply.is_granted() {
            self.apply_change(env, request);
        } else {
            self.handle_repromotion_result(env, Err(reply));
            self.queue_admin_reply(env, Err(reply));
        }
        if let Some(change) = deferred {
            self.handle_state_change_request(env, change);
        }
    }

    /// Handles the peer's state change request.
    pub fn handle_state_change_request(&mut self, env: &mut VolumeContext<'_, '_>, change: StateChange) {
        let resolves_conflicts = env.link.as_ref().is_some_and(|link| link.parameters.resolves_conflicts);
        if !resolves_conflicts && self.admin.defer_peer_request(change) {
            return;
        }
        let reply = self.decide_peer_request(env, change.mirrored());
        self.send_meta(env, MetaPacket::StateChgReply(reply));
        self.advance(env);
    }

    fn decide_peer_request(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        change: StateChange,
    ) -> StateChangeReply {
        if self.is_refused_for_now(env, change) {
            return StateChangeReply::IN_TRANSIENT_STATE;
        }
        if self.awaits_consent() {
            return StateChangeReply::CONCURRENT_CHANGE;
        }
        let allows_two_primaries = env.link.as_ref().is_some_and(|link| link.parameters.two_primaries);
        if change.peer == Some(Role::Primary) && self.primary_return.retains_role() && !allows_two_primaries {
            return StateChangeReply::TWO_PRIMARIES;
        }
        let wanted = with_change(&self.state, change);
        let new = sanitize_state(wanted, &self.config.rules);
        if new == self.state {
            return StateChangeReply::NOTHING_TO_DO;
        }
        let checked =
            check_state_transition(&self.state, &wanted).and_then(|()| check(&new, &self.config.rules));
        if let Err(reply) = checked {
            return reply;
        }
        if self.would_refuse_writes(env, change) {
            self.notify(env, VolumeEvent::WriteAcksUnsupported);
            return StateChangeReply::NO_UP_TO_DATE_DISK;
        }
        if change.peer_disk == Some(DiskState::Failed) {
            // The peer may not know yet that this disk is being detached too.
            if new.disk <= DiskState::Failed && [new.role, new.peer].contains(&Role::Primary) {
                return StateChangeReply::NO_UP_TO_DATE_DISK;
            }
            self.disk_loss.record();
        }
        // DRBD checks a granted change again, and reports nothing if it then refuses it.
        if super::sizes::is_plinth_peer(env) {
            self.admin.record_grant(&self.state, change);
        }
        self.start_agreed_operation(change.connection, 0..0);
        // The peer reports its new disk state itself, after its generations.
        self.change_state(env, ReplicaState { peer_disk: self.state.peer_disk, ..new });
        StateChangeReply::GRANTED
    }
}
