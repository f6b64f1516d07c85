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
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, UuidFlags};

use super::PrimaryRole;
use crate::peer::api::{RoleRecovery, VolumeEvent};
use crate::peer::effect::{ApplicationStep, ResyncCause, ResyncStep};
use crate::peer::shared::context::Context;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrimaryReturn {
    #[default]
    No,
    /// The node was demoted for a daemon restart.
    Leaving,
    /// Promote as soon as that is safe. While the peer is disconnected, wait at least until this time.
    Scheduled(Mono),
    /// The promotion was requested, or refused in the current state.
    Attempted,
    /// The node stays secondary until it is promoted explicitly.
    Abandoned(RoleRecovery),
}

impl PrimaryReturn {
    /// Whether this node has yet to become primary again.
    pub fn is_pending(self) -> bool {
        !matches!(self, PrimaryReturn::No | PrimaryReturn::Abandoned(_))
    }

    /// Whether the peer must not take over, because this node's applications are waiting for it to become primary again.
    pub fn retains_role(self) -> bool {
        matches!(self, PrimaryReturn::Leaving | PrimaryReturn::Scheduled(_))
    }

    /// When the wait for an absent peer expires.
    pub fn deadline(self) -> Option<Mono> {
        match self {
            PrimaryReturn::Scheduled(due) if due > Mono::ZERO => Some(due),
            _ => None,
        }
    }

    pub fn tick(&mut self, now: Mono) {
        if self.deadline().is_some_and(|due| due <= now) {
            *self = PrimaryReturn::Scheduled(Mono::ZERO);
        }
    }

    pub fn state_changed(&mut self, old: &ReplicaState, new: &ReplicaState) {
        let has_peer_changed =
            (old.connection, old.peer, old.peer_disk) != (new.connection, new.peer, new.peer_disk);

        match self {
            PrimaryReturn::Attempted if has_peer_changed => *self = PrimaryReturn::Scheduled(Mono::ZERO),
            PrimaryReturn::Abandoned(_) if new.role == Role::Primary => *self = PrimaryReturn::No,
            _ => {}
        }
    }
}

/// Whether the peer's data matches the applications' caches. Applications on two primaries coordinate their caches, but not with a peer
/// that was promoted or demoted during this node's absence.
fn is_confirmed_by_peer(cx: &Context<'_>) -> bool {
    let were_both_primary =
        cx.allows_two_primaries() && cx.reports.peer_reports(UuidFlags::BOTH_WERE_PRIMARY);

    !cx.disk.staleness().data
        && (were_both_primary || cx.reports.peer_reports(UuidFlags::RECEIVER_WAS_LAST_PRIMARY))
}

impl PrimaryRole {
    // Leaving.

    /// Prepares for the end of the daemon. The next one restores the role, so no request fails. Returns whether the node must be demoted.
    pub fn leave(&mut self, cx: &Context<'_>) -> bool {
        let is_primary = cx.state().role == Role::Primary;

        if is_primary {
            self.returning = PrimaryReturn::Leaving;
        } else if self.abandoned_return().is_some() {
            self.returning = PrimaryReturn::No;
        }
        is_primary
    }

    // Waiting.

    /// Schedules this node's return as primary. Application requests wait until then.
    pub fn schedule_return(&mut self, cx: &mut Context<'_>, due: Mono) {
        if let Some(recovery) = self.abandoned_return() {
            // A restore schedules the return several times, and the handshake can finish in between.
            self.abandon_return(cx, recovery);
        } else if cx.state().role == Role::Primary {
            // The demotion for a resize may have been refused, because another state change was pending.
            self.request_decided(cx, Ok(()));
        } else {
            self.returning = PrimaryReturn::Scheduled(due);
            cx.emit(ResyncStep::HostSurvived);
        }
    }

    pub fn is_waiting_to_return(&self) -> bool {
        matches!(self.returning, PrimaryReturn::Scheduled(_) | PrimaryReturn::Attempted)
    }

    /// Whether the peer is connected, but this node cannot tell yet whether the peer has written.
    pub fn is_return_undecided(&self, cx: &Context<'_>) -> bool {
        let state = cx.state();

        // Without a disk, there are no generations to compare.
        let needs_disk = state.connection >= Conn::Connected
            && state.disk < DiskState::Inconsistent
            && !is_confirmed_by_peer(cx);
        self.is_waiting_to_return() && (needs_disk || state.connection == Conn::WFReportParams)
    }

    // Returning.

    /// Returns whether the promotion is due, because the peer is connected or the wait for it has ended.
    pub fn take_due_promotion(&mut self, cx: &Context<'_>) -> bool {
        let PrimaryReturn::Scheduled(due) = self.returning else { return false };
        let may_return_alone = cx.now >= due && cx.disk.was_used_alone();
        let is_due = cx.state().connection >= Conn::Connected || may_return_alone;

        if is_due {
            self.returning = PrimaryReturn::Attempted;
        }
        is_due
    }

    /// Handles a refusal, or a change of the role.
    pub fn request_decided(&mut self, cx: &mut Context<'_>, result: Result<(), StateChangeReply>) {
        match result {
            _ if !self.returning.is_pending() => {}
            Ok(()) if cx.state().role == Role::Primary => {
                self.returning = PrimaryReturn::No;
                cx.notify(VolumeEvent::Returned);
                cx.emit(ApplicationStep::Thaw);
            }
            Err(StateChangeReply::TWO_PRIMARIES) => self.abandon_return(cx, RoleRecovery::Manual),
            Ok(()) | Err(_) => {}
        }
    }

    // Staying secondary.

    /// If the return was abandoned, how the role is recovered.
    pub fn abandoned_return(&self) -> Option<RoleRecovery> {
        if let PrimaryReturn::Abandoned(recovery) = self.returning { Some(recovery) } else { None }
    }

    fn abandon_return(&mut self, cx: &mut Context<'_>, recovery: RoleRecovery) {
        self.returning = PrimaryReturn::Abandoned(recovery);
        cx.notify(VolumeEvent::ReturnAbandoned(recovery));

        // Suspended I/O could otherwise resume after a later promotion.
        cx.emit(ApplicationStep::FailHeld);
        cx.emit(ApplicationStep::Thaw);
    }

    /// Abandons the return, if this volume is waiting for one.
    pub fn cancel_return(&mut self, cx: &mut Context<'_>, recovery: RoleRecovery) {
        if self.is_waiting_to_return() {
            self.abandon_return(cx, recovery);
        }
    }

    /// Abandons the return if an explicit promotion would give the applications other data than they have cached.
    pub fn cancel_unverifiable_return(&mut self, cx: &mut Context<'_>, is_forced: bool) {
        let forces_bad_data =
            is_forced && matches!(cx.state().disk, DiskState::Inconsistent | DiskState::Outdated);

        if forces_bad_data || self.is_return_undecided(cx) {
            self.cancel_return(cx, RoleRecovery::Manual);
        }
    }

    /// Abandons the return if the peer is the only node that may be primary.
    pub fn cancel_return_if_peer_is_primary(&mut self, cx: &mut Context<'_>) {
        if cx.state().peer == Role::Primary && !cx.config.rules.two_primaries {
            self.cancel_return(cx, RoleRecovery::Manual);
        }
    }

    /// Abandons the return if this node becomes a resync target because the peer may have written.
    pub fn becoming_target(&mut self, cx: &mut Context<'_>, cause: ResyncCause) {
        let is_cache_valid =
            cause.is_same_generation || is_confirmed_by_peer(cx) && !cause.discards_local_data;
        let is_dual_primary = cx.allows_two_primaries()
            && cause.peer_role == Role::Primary
            && !cx.reports.peer_reports(UuidFlags::SENDER_WAS_LAST_PRIMARY);

        if !is_cache_valid {
            self.cancel_return(
                cx,
                if is_dual_primary { RoleRecovery::Automatic } else { RoleRecovery::Manual },
            );
        }
    }
}
