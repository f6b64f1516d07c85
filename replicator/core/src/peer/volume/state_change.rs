//! Routes a change of the state, and the end of the local disk, to every part.

use base::invariant::Checked;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::Router;
use crate::peer::api::VolumeEvent;
use crate::peer::effect::ApplicationStep;
use crate::peer::shared::disk::{generations, lifecycle, superblock};
use crate::peer::shared::reports;
use crate::peer::state_rules::{FencingPolicy, StateRules, sanitize_state};

struct Transition {
    old: ReplicaState,
    new: ReplicaState,
}

fn is_replica(disk: DiskState) -> bool {
    disk >= DiskState::Inconsistent && disk != DiskState::DUnknown
}

impl Transition {
    fn loses_local_disk(&self) -> bool {
        is_replica(self.old.disk) && !is_replica(self.new.disk)
    }

    fn loses_peer_disk(&self) -> bool {
        is_replica(self.old.peer_disk) && !is_replica(self.new.peer_disk)
    }

    fn gains_peer_disk(&self) -> bool {
        self.old.connection >= Conn::Connected
            && self.old.peer_disk < DiskState::Inconsistent
            && is_replica(self.new.peer_disk)
    }

    /// Whether from now on, only the local disk gets the applications' writes.
    fn leaves_only_local_disk(&self) -> bool {
        let Transition { old, new } = self;
        let has_applications = new.role == Role::Primary || new.peer == Role::Primary;
        let is_new = is_replica(old.peer_disk) || old.peer != new.peer;

        has_applications && is_new && !is_replica(new.peer_disk) && new.disk == DiskState::UpToDate
    }

    fn needs_fencing(&self, policy: FencingPolicy) -> bool {
        let Transition { old, new } = self;
        let is_peer_lost = old.connection >= Conn::Connected && new.peer_disk > DiskState::Outdated;

        // With `resource-only`, I/O continues while the handler runs.
        let runs_handler = policy == FencingPolicy::ResourceOnly && new.role == Role::Primary;
        new.suspended_fencing && !old.suspended_fencing || is_peer_lost && runs_handler
    }

    /// A full resync is not reported, because both nodes start it together by agreement.
    fn must_be_reported(&self) -> bool {
        let Transition { old, new } = self;
        let has_connected = old.connection < Conn::Connected;
        let has_lost_disk = new.disk != old.disk && new.disk <= DiskState::Failed;
        let has_resynced = old.disk < DiskState::UpToDate
            && old.connection >= Conn::SyncSource
            && new.connection == Conn::Connected;
        let has_paused = (old.paused_by_user, old.paused_after) != (new.paused_by_user, new.paused_after);
        let starts_exchange = new.connection != old.connection
            && matches!(new.connection, Conn::WFBitMapS | Conn::WFBitMapT | Conn::Ahead);

        has_connected
            || has_lost_disk
            || has_resynced
            || has_paused
            || starts_exchange
            || old.role != new.role
    }
}

impl Router<'_> {
    pub(super) fn change_state(&mut self, wanted: ReplicaState) -> Checked {
        let rules = self.cx.config.rules;
        let suspend_without_data = rules.suspend_without_data && !self.parts.primary.fails_without_data();
        let new = sanitize_state(wanted, &StateRules { suspend_without_data, ..rules });
        let old = std::mem::replace(&mut self.cx.state, new);
        if new == old {
            return Ok(());
        }

        self.cx.notify(VolumeEvent::State { old, new });
        self.run(|parts, cx| {
            parts.repairs.overtake(&(0..u64::MAX));
            parts.resync.state_changed(cx);
            parts.primary.state_changed(cx, &old);
        })?;

        // The superblock records what these have concluded.
        self.cx.size.state_changed(&new);
        self.cx.disk.state_changed(&new);
        self.cx.reports.state_changed(&old, &new);
        superblock::update(&mut self.cx);

        let transition = Transition { old, new };
        if new.connection >= Conn::Connected {
            return self.inform_peer(&transition);
        }

        if transition.needs_fencing(rules.fencing) {
            self.cx.notify(VolumeEvent::FencePeer);
        }
        Ok(())
    }

    /// Routes a change that leaves the nodes connected.
    fn inform_peer(&mut self, transition: &Transition) -> Checked {
        if transition.loses_local_disk() {
            self.parts.peer_io.local_disk_lost();
        }
        if transition.loses_peer_disk()
            && let Some(link) = self.cx.link.as_deref()
        {
            self.cx.shared.disk.mark_unflushed_out_of_sync(&link.sent);
            self.parts.application.peer_disk_lost(&mut self.cx)?;
        }

        // A target that has finished its resync already has the current generation. Its report is not tracked while Ahead.
        let may_have_finished =
            self.parts.resync.has_target_finished() || transition.old.connection == Conn::Ahead;
        let may_look_equal =
            !self.cx.disk.has_bitmap_base() || may_have_finished && self.cx.peer().resync_confirmation;
        if transition.leaves_only_local_disk() && may_look_equal {
            generations::start(&mut self.cx);
            reports::send_uuids(&mut self.cx);
        }

        // The peer compares its new disk with this node's current generations.
        if transition.gains_peer_disk() {
            reports::send_uuids(&mut self.cx);
            reports::send_state(&mut self.cx);
            return Ok(());
        }

        if transition.loses_local_disk() || transition.loses_peer_disk() {
            self.cx.reports.record_disk_loss();
            self.stop_resync_and_verify()?;
        }

        // A peer that loses its disk before it has the reply to a request for a resync does not know that this disk is Inconsistent.
        let has_lost_source = transition.loses_peer_disk()
            && transition.old.connection > Conn::Connected
            && transition.new.disk < DiskState::UpToDate;
        if transition.must_be_reported() || has_lost_source && self.cx.peer().binding_grants {
            reports::send_state(&mut self.cx);
        }
        Ok(())
    }

    pub(super) fn stop_resync_and_verify(&mut self) -> Checked {
        self.try_run(|parts, cx| parts.resync.stop(cx).and_then(|()| parts.verify.stop(cx)))
    }

    pub(super) fn begin_detach(&mut self) -> Checked {
        if !self.cx.disk.is_in_use() {
            return Ok(());
        }

        self.run(|parts, cx| {
            parts.primary.await_only_copy(cx);
            lifecycle::begin_detach(cx);
        })
    }

    pub(super) fn fail_disk(&mut self) -> Checked {
        if !self.cx.disk.can_fail() {
            return Ok(());
        }

        // The primary must judge the disk as it was before the failure.
        self.run(|parts, cx| {
            let is_awaited = parts.primary.await_only_copy(cx);
            parts.primary.check_for_lost_writes(cx, parts.application.has_begun_writes());
            lifecycle::fail(cx, is_awaited);
        })?;

        self.change_state(ReplicaState { disk: DiskState::Failed, ..self.cx.state })?;
        self.change_state(ReplicaState { disk: DiskState::Diskless, ..self.cx.state })?;

        self.cx.disk.unflushed.discard();
        self.run(|_, cx| cx.emit(ApplicationStep::ResumeAdmitted))
    }
}
