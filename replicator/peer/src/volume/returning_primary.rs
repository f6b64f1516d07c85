//! A returning primary: a node that was primary when its daemon stopped, and is to be promoted again.
//!
//! The peer may have been promoted and written to in the meantime. If the peer was connected when the daemon stopped, the promotion
//! and application I/O wait until the peer reconnects. If the peer was already disconnected, they wait only a few seconds, in case the
//! peer has taken over since.
//!
//! The applications' caches are stale if the peer has written, even if it has been demoted again. A connected node therefore returns
//! only if its peer reports that it has not been primary, or if the generations show that the peer has no newer data.

use base::Mono;
use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, Role, UuidFlags};

use super::parts::PrimaryReturn;
use super::{ReplicatedVolume, VolumeContext};
use crate::api::{ConnectionParameters, VolumeEvent};
use crate::generation::ComparisonRules;
use crate::sync_decision::SyncDecision;

fn allows_two_primaries(env: &VolumeContext<'_, '_>) -> bool {
    env.link.as_ref().is_some_and(|link| link.parameters.two_primaries)
}

impl ReplicatedVolume {
    /// Schedules this node's return as primary. Application requests wait until then.
    pub(super) fn schedule_repromotion(&mut self, env: &mut VolumeContext<'_, '_>, due: Mono) {
        if self.primary_return == PrimaryReturn::Abandoned {
            // A restore schedules the return several times, and the handshake can finish in between.
            self.abandon_return(env);
        } else if self.state.role != Role::Primary {
            self.primary_return = PrimaryReturn::Scheduled(due);
            self.fallback.record_host_survived();
        }
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Demotes because the daemon is stopping. The next daemon restores the role, so no request fails.
    pub fn demote_for_restart(&mut self, env: &mut VolumeContext<'_, '_>) {
        let connected = self.state.connection >= Conn::Connected;
        if self.state.role == Role::Primary {
            self.demote(env);
            self.primary_return = PrimaryReturn::Leaving;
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
        !matches!(self.primary_return, PrimaryReturn::No | PrimaryReturn::Abandoned)
    }

    fn is_waiting_to_return(&self) -> bool {
        matches!(self.primary_return, PrimaryReturn::Scheduled(_) | PrimaryReturn::Refused)
    }

    fn peer_reports(&self, flag: UuidFlags) -> bool {
        self.handshake.peer_uuids().is_some_and(|uuids| uuids.flags.has(flag))
    }

    /// Whether writes by the peer cannot have made the applications' caches stale. Applications on two primaries coordinate their
    /// caches, but not with a peer that was promoted or demoted during this node's absence.
    fn is_return_confirmed(&self, env: &VolumeContext<'_, '_>, peer_role: Role) -> bool {
        self.peer_reports(UuidFlags::RECEIVER_WAS_LAST_PRIMARY)
            || allows_two_primaries(env)
                && peer_role == Role::Primary
                && !self.peer_reports(UuidFlags::SENDER_WAS_LAST_PRIMARY)
    }

    fn abandon_return(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.primary_return = PrimaryReturn::Abandoned;
        self.notify(env, VolumeEvent::Returned { as_primary: false });
    }

    /// Cuts off the applications before an explicit promotion if the peer has been primary, and this node has no disk whose
    /// generations could show that the peer has not written.
    pub(super) fn abandon_unverifiable_return(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.is_waiting_to_return()
            && self.state.connection >= Conn::Connected
            && self.state.disk < DiskState::Inconsistent
            && self.peer_reports(UuidFlags::SENDER_WAS_LAST_PRIMARY)
        {
            self.abandon_return(env);
            self.thaw(env);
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
        if self.is_waiting_to_return() && !is_same_generation && !self.is_return_confirmed(env, peer_role) {
            self.abandon_return(env);
        }
    }

    /// Promotes as soon as that is safe. Returns whether there was progress.
    pub(super) fn advance_repromotion(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let PrimaryReturn::Scheduled(due) = self.primary_return else { return false };
        let is_connected = self.state.connection >= Conn::Connected;
        let waits = env.cx.now < due || self.disk.as_ref().is_none_or(|disk| disk.was_connected);
        // Without a disk, there are no generations to compare.
        let needs_disk = self.state.disk < DiskState::Inconsistent
            && (self.state.peer != Role::Primary || allows_two_primaries(env))
            && !self.is_return_confirmed(env, self.state.peer);
        if self.is_state_change_pending() || if is_connected { needs_disk } else { waits } {
            return false;
        }
        self.primary_return = PrimaryReturn::Refused;
        self.promote(env, false);
        true
    }

    /// Handles the result of a role change.
    pub(super) fn handle_repromotion_result(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        result: Result<(), StateChangeReply>,
    ) {
        // Another node has taken over, or an administrator has decided.
        if self.is_repromoting() && matches!(result, Ok(()) | Err(StateChangeReply::TWO_PRIMARIES)) {
            if self.state.role == Role::Primary {
                self.primary_return = PrimaryReturn::No;
                self.notify(env, VolumeEvent::Returned { as_primary: true });
            } else {
                self.abandon_return(env);
            }
            self.thaw(env);
        }
    }
}
