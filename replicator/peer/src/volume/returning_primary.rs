//! A returning primary: a node that was primary when its daemon stopped, and is to be promoted again.
//!
//! The peer may have been promoted and written to in the meantime. If the peer was connected when the daemon stopped, the promotion
//! and application I/O wait until the peer reconnects. If the peer was already disconnected, they wait only a few seconds, in case the
//! peer has taken over since.
//!
//! The applications' caches are stale if the peer has written, even if it has been demoted again. A connected node therefore returns
//! only if its peer reports that it has not been primary, or if the generations show that the peer has no newer data.
//! The volumes of a resource return together, or not at all.

use base::Mono;
use block::IoErrorKind;
use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, StateChange, UuidFlags};

use super::parts::{LastPrimary, PrimaryReturn};
use super::submit::finish;
use super::{ReplicatedVolume, VolumeContext};
use crate::api::{ConnectionParameters, RoleRecovery, VolumeEvent};
use crate::generation::ComparisonRules;
use crate::sync_decision::SyncDecision;

fn allows_two_primaries(env: &VolumeContext<'_, '_>) -> bool {
    env.link.as_ref().is_some_and(|link| link.parameters.two_primaries)
}

impl ReplicatedVolume {
    /// Schedules this node's return as primary. Application requests wait until then.
    pub(super) fn schedule_repromotion(&mut self, env: &mut VolumeContext<'_, '_>, due: Mono) {
        if let Some(recovery) = self.abandoned_return() {
            // A restore schedules the return several times, and the handshake can finish in between.
            self.abandon_return(env, recovery);
        } else if self.state.role != Role::Primary {
            self.primary_return = PrimaryReturn::Scheduled(due);
            self.fallback.record_host_survived();
        } else {
            // The demotion for a resize may have been refused, because another state change was pending.
            self.handle_repromotion_result(env, Ok(()));
        }
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Demotes because the daemon is stopping. The next daemon restores the role, so no request fails.
    pub fn demote_for_restart(&mut self, env: &mut VolumeContext<'_, '_>) {
        let connected = self.state.connection >= Conn::Connected;
        self.forget_abandoned_return();
        if self.state.role == Role::Primary {
            self.primary_return = PrimaryReturn::Leaving;
            self.demote(env);
        }
        if let Some(disk) = &mut self.disk {
            disk.was_connected |= connected;
            disk.metadata.start_flush();
        }
        self.advance(env);
    }

    /// Determines whether this node, as the resync target, could safely abandon the resync that the handshake has decided on.
    pub(super) fn evaluate_fallback(&mut self, parameters: &ConnectionParameters, decision: &SyncDecision) {
        let daemon_crashed =
            self.disk.as_ref().is_some_and(|disk| disk.crashed_primary && !disk.crashed_before);
        let peer_has_changes = self
            .handshake
            .peer_uuids()
            .is_none_or(|u| u.bits_set > 0 || u.flags.has(UuidFlags::CRASHED_PRIMARY));
        let differs_only_by_crash =
            matches!(decision.comparison.rule, 40 | 41) && daemon_crashed && !peer_has_changes;
        let survivor_has_all =
            matches!(parameters.policies.rules, ComparisonRules::Plinth { survivor_has_all: true, .. });
        self.fallback.evaluate(
            survivor_has_all && differs_only_by_crash && self.local_disk_state() >= DiskState::Consistent,
        );
    }

    /// Falls back to the saved generations after the source is lost. Returns whether the disk is as usable as before the resync.
    pub(super) fn restore_fallback_uuids(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let (has_all_writes, uuids) = self.fallback.take();
        if let Some(before) = uuids {
            self.update_superblock(env, |uuids| *uuids = before);
        }
        has_all_writes && (Conn::WFBitMapT..=Conn::PausedSyncT).contains(&self.state.connection)
    }

    /// Whether this node has yet to become primary again.
    pub fn is_repromoting(&self) -> bool {
        !matches!(self.primary_return, PrimaryReturn::No | PrimaryReturn::Abandoned(_))
    }

    pub(crate) fn is_waiting_to_return(&self) -> bool {
        matches!(self.primary_return, PrimaryReturn::Scheduled(_) | PrimaryReturn::Refused)
    }

    fn peer_reports(&self, flag: UuidFlags) -> bool {
        self.handshake.peer_uuids().is_some_and(|uuids| uuids.flags.has(flag))
    }

    /// Whether the peer's data matches the applications' caches. Applications on two primaries coordinate their
    /// caches, but not with a peer that was promoted or demoted during this node's absence.
    fn is_return_confirmed(&self, env: &VolumeContext<'_, '_>) -> bool {
        !self.staleness.data
            && (self.peer_reports(UuidFlags::RECEIVER_WAS_LAST_PRIMARY)
                || allows_two_primaries(env) && self.peer_reports(UuidFlags::BOTH_WERE_PRIMARY))
    }

    /// Whether the peer is connected, but this node cannot tell yet whether the peer has written.
    pub(crate) fn is_return_undecided(&self, env: &VolumeContext<'_, '_>) -> bool {
        // Without a disk, there are no generations to compare.
        let needs_disk = self.state.connection >= Conn::Connected
            && self.state.disk < DiskState::Inconsistent
            && !self.is_return_confirmed(env);
        self.is_waiting_to_return() && (needs_disk || self.state.connection == Conn::WFReportParams)
    }

    /// Whether a connecting peer has stayed primary without a disk, although this node may have written in its absence. Such a peer has
    /// no generations that would show the difference.
    pub(super) fn is_stale_diskless_primary(&self, peer: &ReplicaState) -> bool {
        let may_have_written = match self.last_primary {
            LastPrimary::Local => true,
            // A promotion clears this flag on the disk.
            LastPrimary::Unknown => self.disk.as_ref().is_some_and(|disk| !disk.was_connected),
            LastPrimary::Peer | LastPrimary::Both => false,
        };
        may_have_written && peer.role == Role::Primary && peer.disk <= DiskState::Failed
    }

    /// If the return was abandoned, how the role is recovered.
    pub(crate) fn abandoned_return(&self) -> Option<RoleRecovery> {
        if let PrimaryReturn::Abandoned(recovery) = self.primary_return { Some(recovery) } else { None }
    }

    pub(super) fn forget_abandoned_return(&mut self) {
        if self.abandoned_return().is_some() {
            self.primary_return = PrimaryReturn::No;
        }
    }

    /// Stays secondary, and fails the waiting requests.
    pub(super) fn abandon_return(&mut self, env: &mut VolumeContext<'_, '_>, recovery: RoleRecovery) {
        self.primary_return = PrimaryReturn::Abandoned(recovery);
        self.notify(env, VolumeEvent::ReturnAbandoned(recovery));
        // Suspended I/O could otherwise resume after a later promotion.
        while let Some(request) = self.waiters.pop_held() {
            finish(env, request, Err(IoErrorKind::Fenced.into()));
        }
        self.thaw(env);
    }

    /// Abandons the return, if this volume is waiting for one.
    pub(crate) fn cancel_return(&mut self, env: &mut VolumeContext<'_, '_>, recovery: RoleRecovery) {
        if self.is_waiting_to_return() {
            self.abandon_return(env, recovery);
            self.advance(env);
        }
    }

    /// Abandons the return if an explicit promotion would give the applications other data than they have cached.
    pub(crate) fn cancel_unverifiable_return(&mut self, env: &mut VolumeContext<'_, '_>, forced: bool) {
        let forces_bad_data =
            forced && matches!(self.state.disk, DiskState::Inconsistent | DiskState::Outdated);
        // While a state change is pending, the promotion is refused and retried.
        if !self.is_state_change_pending() && (forces_bad_data || self.is_return_undecided(env)) {
            self.cancel_return(env, RoleRecovery::Manual);
        }
    }

    /// Abandons the return if the peer is the only node that may be primary.
    pub(crate) fn cancel_return_if_peer_is_primary(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state.peer == Role::Primary && !self.config.rules.two_primaries {
            self.cancel_return(env, RoleRecovery::Manual);
        }
    }

    /// Stays secondary if this node is about to become a resync target because the peer may have written.
    pub(super) fn abandon_return_if_overtaken(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        decision: &SyncDecision,
        peer_role: Role,
    ) {
        // With rules 40 and 41, both disks have the same generation, and differ only in the writes that a crash interrupted.
        let is_same_generation = matches!(decision.comparison.rule, 40 | 41);
        let is_cache_valid =
            is_same_generation || self.is_return_confirmed(env) && !decision.discards_local_data();
        if self.is_waiting_to_return() && !is_cache_valid {
            let is_dual_primary = allows_two_primaries(env)
                && peer_role == Role::Primary
                && !self.peer_reports(UuidFlags::SENDER_WAS_LAST_PRIMARY);
            self.abandon_return(
                env,
                if is_dual_primary { RoleRecovery::Automatic } else { RoleRecovery::Manual },
            );
        }
    }

    /// Promotes if the peer is connected, or if the wait for it has ended. No volume's return may be undecided.
    pub(crate) fn advance_repromotion(&mut self, env: &mut VolumeContext<'_, '_>) {
        let PrimaryReturn::Scheduled(due) = self.primary_return else { return };
        let waits = self.state.connection < Conn::Connected
            && (env.cx.now < due || self.disk.as_ref().is_none_or(|disk| disk.was_connected));
        let promotion = StateChange { role: Some(Role::Primary), ..StateChange::default() };
        if !waits && !self.is_state_change_pending() && !self.would_refuse_writes(env, promotion) {
            self.primary_return = PrimaryReturn::Refused;
            self.promote(env, false);
            self.advance(env);
        }
    }

    /// Handles the result of a role change.
    pub(super) fn handle_repromotion_result(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        result: Result<(), StateChangeReply>,
    ) {
        if result.is_ok() && self.state.role == Role::Primary && self.is_repromoting() {
            self.primary_return = PrimaryReturn::No;
            self.notify(env, VolumeEvent::Returned);
            self.thaw(env);
        } else if result == Err(StateChangeReply::TWO_PRIMARIES) && self.is_repromoting() {
            self.abandon_return(env, RoleRecovery::Manual);
        }
    }
}
