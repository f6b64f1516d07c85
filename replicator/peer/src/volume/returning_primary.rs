//! A returning primary: a node that was primary when its daemon stopped, and is to be promoted again.
//!
//! The peer may have been promoted and written to in the meantime. If it was connected, this node waits to consult it, and
//! application I/O waits too. If it was already absent, it gets a few seconds to connect, because it may have continued since.

use base::Mono;
use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, Role, UuidFlags, Uuids};

use super::{ReplicatedVolume, VolumeContext};
use crate::api::{ConnectionParameters, VolumeEvent};
use crate::generation::ComparisonRules;
use crate::sync_decision::SyncDecision;

/// Tracks whether a resync target can do without the rest of the resync. If only its daemon crashed, its disk has every completed
/// write, as the source's has. The disks then differ only in writes that never completed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResyncSkipState {
    /// The host and its disk's cache survived the crash.
    outlived: bool,
    is_whole: bool,
    /// The generations from before the resync.
    uuids: Option<Uuids>,
}

/// Whether a node is returning as primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PrimaryReturn {
    #[default]
    No,
    /// The node is leaving briefly.
    Leaving,
    /// Promote as soon as that is safe, but not before this time unless the peer connects.
    Due(Mono),
    /// The promotion was refused in the current state.
    Refused,
}

impl ReplicatedVolume {
    /// Schedules this node's return as primary. Application requests wait until then.
    pub(super) fn schedule_repromotion(&mut self, env: &mut VolumeContext<'_, '_>, due: Mono) {
        if self.state.role != Role::Primary {
            self.comes_back = PrimaryReturn::Due(due);
            self.spare.outlived = true;
        }
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Demotes because the daemon is stopping. The next daemon restores the role, so no request fails.
    pub fn stand_down(&mut self, env: &mut VolumeContext<'_, '_>) {
        let connected = self.state.connection >= Conn::Connected;
        if self.state.role == Role::Primary {
            self.demote(env);
            self.comes_back = PrimaryReturn::Leaving;
        }
        if let Some(disk) = &mut self.disk {
            disk.was_connected |= connected;
            disk.metadata.settle();
        }
        self.advance(env);
    }

    /// Determines whether a resync to this node, which the handshake has decided on, could be abandoned safely.
    pub(super) fn evaluate_fallback(&mut self, agreed: &ConnectionParameters, decision: &SyncDecision) {
        let own = self.disk.as_ref().is_some_and(|disk| disk.crashed_primary && !disk.crashed_before);
        let peer = self.met.uuids.is_none_or(|u| u.bits_set > 0 || u.flags.has(UuidFlags::CRASHED_PRIMARY));
        let is_crash_alone = matches!(decision.comparison.rule, 40 | 41) && own && !peer;
        let has_all = matches!(agreed.policies.rules, ComparisonRules::Plinth { survivor_has_all: true, .. });
        let is_whole = self.spare.outlived
            && has_all
            && is_crash_alone
            && self.local_disk_state() >= DiskState::Consistent;
        self.spare = ResyncSkipState { outlived: false, is_whole, uuids: None };
    }

    /// Saves the generations, because the disk gets different ones during the resync.
    pub(super) fn save_fallback_uuids(&mut self) {
        let uuids = self.disk.as_ref().map(|disk| super::generations::of(&disk.superblock));
        self.spare.uuids = uuids.filter(|_| self.spare.is_whole);
    }

    /// Drops the fallback, because the source has blocks that this disk lacks or the resync has finished.
    pub(super) fn drop_fallback_uuids(&mut self) {
        self.spare = ResyncSkipState { outlived: self.spare.outlived, ..ResyncSkipState::default() };
    }

    /// Falls back to the saved generations after the source is lost. Returns whether the disk is as usable as before the resync.
    pub(super) fn restore_fallback_uuids(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let ResyncSkipState { is_whole, uuids, .. } = std::mem::take(&mut self.spare);
        if let Some(before) = uuids {
            self.save(env, |uuids| *uuids = before);
        }
        is_whole && (Conn::WFBitMapT..=Conn::PausedSyncT).contains(&self.state.connection)
    }

    /// Whether this node has yet to become primary again.
    pub fn is_returning(&self) -> bool {
        self.comes_back != PrimaryReturn::No
    }

    /// Whether the peer must not take over, because this node's applications are only waiting.
    pub(super) fn retains_primary_role(&self) -> bool {
        matches!(self.comes_back, PrimaryReturn::Leaving | PrimaryReturn::Due(_))
    }

    /// Promotes as soon as that is safe. Returns whether there was progress.
    pub(super) fn advance_repromotion(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let PrimaryReturn::Due(due) = self.comes_back else { return false };
        let met = self.state.connection >= Conn::Connected;
        let waits = env.cx.now < due || self.disk.as_ref().is_none_or(|disk| disk.was_connected);
        if self.is_state_change_pending() || !met && waits {
            return false;
        }
        self.comes_back = PrimaryReturn::Refused;
        self.promote(env, false);
        true
    }

    /// Retries a refused promotion, because the peer's state has changed.
    pub(super) fn retry_repromotion(&mut self) {
        if self.comes_back == PrimaryReturn::Refused {
            self.comes_back = PrimaryReturn::Due(Mono::ZERO);
        }
    }

    /// When the wait for an absent peer expires.
    pub(super) fn repromotion_deadline(&self) -> Option<Mono> {
        if let PrimaryReturn::Due(due) = self.comes_back {
            Some(due).filter(|due| *due > Mono::ZERO)
        } else {
            None
        }
    }

    /// Expires the wait for the peer.
    pub(super) fn check_repromotion_timeout(&mut self, now: Mono) {
        if self.repromotion_deadline().is_some_and(|due| due <= now) {
            self.comes_back = PrimaryReturn::Due(Mono::ZERO);
        }
    }

    /// Handles the result of a role change.
    pub(super) fn handle_repromotion_result(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        answer: Result<(), StateChangeReply>,
    ) {
        // Another node has taken over, or an administrator has decided.
        if self.is_returning() && matches!(answer, Ok(()) | Err(StateChangeReply::TWO_PRIMARIES)) {
            self.comes_back = PrimaryReturn::No;
            self.tell(env, VolumeEvent::Returned { as_primary: self.state.role == Role::Primary });
            self.thaw(env);
        }
    }
}
