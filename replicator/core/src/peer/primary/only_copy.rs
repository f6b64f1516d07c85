//! Loss of the only up-to-date disk under a primary. Its applications must not continue on data that lacks their completed writes.
//!
//! If the disk had unflushed writes, no such data may exist any more, so the node is demoted at once. Otherwise, it waits for that disk
//! if the peer's data is older, and is demoted if other data appears instead.

use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, Uuid};

use super::returning::PrimaryReturn;
use super::{ForcedDemotion, PrimaryRole};
use crate::peer::api::{DisconnectReason, PeerStaleness, RoleRecovery, VolumeEvent};
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::superblock::set_staleness;

/// Whether a promotion would serve the peer's older data in place of a detached disk's. Forcing it gives up that disk's data.
pub fn refuses_diskless_promotion(cx: &mut Context<'_>, is_forced: bool) -> bool {
    let staleness = cx.disk.staleness();
    let is_stale = staleness.data && cx.state().disk <= DiskState::Failed && cx.has_up_to_date_peer();
    let accepts_peer_data = is_forced || cx.state().peer == Role::Primary;

    if is_stale && accepts_peer_data {
        set_staleness(cx, PeerStaleness { data: false, ..staleness });
    }
    is_stale && !accepts_peer_data
}

/// Whether no other data is available than the attached disk's, which may be in the middle of a detach.
fn has_only_copy(cx: &Context<'_>) -> bool {
    let is_current = cx.state().disk == DiskState::UpToDate || !cx.disk.has_missed_writes();

    is_current && cx.disk.was_up_to_date() && !cx.has_up_to_date_peer()
}

impl PrimaryRole {
    /// Starts to wait for the disk that is about to be detached, if the peer's data cannot replace it. Returns whether that is so.
    pub fn await_only_copy(&mut self, cx: &mut Context<'_>) -> bool {
        let state = cx.state();
        let Some(uuids) = cx.disk.uuids().filter(|_| state.role == Role::Primary && has_only_copy(cx)) else {
            return false;
        };

        // Nothing was written without the peer.
        if uuids.bitmap.is_none() && !cx.disk.generation.is_due() && state.peer_disk == DiskState::DUnknown {
            return false;
        }

        self.awaits_only_copy = true;
        set_staleness(
            cx,
            PeerStaleness {
                data: true,
                only_copy: cx.disk.recorded_generations().map(|generations| generations.map(|uuid| uuid.0)),
                ..cx.disk.staleness()
            },
        );
        cx.notify(VolumeEvent::OnlyCopyMissing);

        if state.connection == Conn::WFReportParams {
            cx.disconnect(DisconnectReason::OnlyCopyLost);
        }
        true
    }

    /// Fails the applications if the failing disk takes their completed writes with it.
    pub fn check_for_lost_writes(&mut self, cx: &mut Context<'_>, has_begun_writes: bool) {
        let has_unflushed_writes = has_begun_writes
            || cx.disk.unflushed.has_volatile_writes()
            || cx.disk.peer_writes.has_volatile_peer_writes();
        if !has_unflushed_writes || !has_only_copy(cx) {
            return;
        }

        set_staleness(
            cx,
            PeerStaleness { applications: cx.state().peer != Role::Secondary, ..cx.disk.staleness() },
        );
        if cx.state().role == Role::Primary || self.returning.is_pending() {
            self.fail_applications(cx);
        }
    }

    /// Checks the data that the applications would use after a state change.
    pub(super) fn check_data_source(&mut self, cx: &mut Context<'_>, old: &ReplicaState) {
        let new = cx.state();
        let is_primary = new.role == Role::Primary;

        let has_lost_remote_disk = new.disk < DiskState::UpToDate
            && old.peer_disk == DiskState::UpToDate
            && new.peer_disk <= DiskState::Failed;
        let has_unflushed = new.peer == Role::Primary
            || cx.link.as_ref().is_some_and(|link| link.sent.has_volatile_changes());
        let is_stale_source = new.connection == Conn::WFBitMapS
            && old.disk < DiskState::UpToDate
            && cx.disk.has_missed_writes();
        let has_other_data = self.awaits_only_copy && cx.has_up_to_date_peer();

        if is_primary && (is_stale_source || has_lost_remote_disk && has_unflushed) || has_other_data {
            self.fail_applications(cx);
        }

        let have_applications_left = self.awaits_only_copy && !is_primary && !self.returning.is_pending();
        let has_new_applications = old.role == Role::Secondary && is_primary;
        if have_applications_left || has_new_applications {
            self.stop_awaiting_only_copy(cx);
        }
    }

    /// Checks that a newly attached disk is the one that the applications are waiting for, which they may have begun under another daemon.
    pub fn disk_attached(&mut self, cx: &mut Context<'_>) {
        let Some((generations, uuids)) = cx.disk.staleness().only_copy.zip(cx.disk.uuids()) else { return };
        let is_same = cx.disk.recorded_state() >= Some(DiskState::Consistent)
            && generations.iter().any(|uuid| Uuid(*uuid).is_same(uuids.current));

        if !is_same && self.awaits_only_copy {
            self.fail_applications(cx);
        } else if !is_same {
            self.cancel_return(cx, RoleRecovery::Manual);
        }

        self.stop_awaiting_only_copy(cx);
    }

    fn stop_awaiting_only_copy(&mut self, cx: &mut Context<'_>) {
        self.awaits_only_copy = false;
        set_staleness(cx, PeerStaleness { only_copy: None, ..cx.disk.staleness() });
    }

    /// Fails all requests from now on.
    fn fail_applications(&mut self, cx: &mut Context<'_>) {
        if std::mem::replace(&mut self.demotion, ForcedDemotion::Due) == ForcedDemotion::Due {
            return;
        }

        if self.returning.is_pending() {
            self.returning = PrimaryReturn::Abandoned(RoleRecovery::Manual);
        }
        cx.notify(VolumeEvent::WritesLost);
    }
}
