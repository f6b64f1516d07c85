//! How a resync ends. The target decides, and the source confirms.
//!
//! ```text
//!   target: no bit is set ─▶ adopts the generations ─▶ UpToDate, STATE ─▶ may not be read yet ──────▶ may be read
//!   source:                       no bit is set, and has that STATE ─▶ records the end on its disk ─▶ STATE
//! ```
//!
//! A bit is cleared once its block is durable on the target: there after a flush, and on the source with the acknowledgement that follows.
//! Acknowledgements travel on the meta socket and STATE on the data socket, so either can arrive first.
//!
//! Until the source has recorded the end, it considers the target inconsistent, and would continue alone without fencing it. The target
//! therefore reads from the source until the confirmation. If it loses the connection before then, it becomes Outdated, provided that the
//! source is primary or fencing is configured. A primary that loses it in between starts a new generation, so that the nodes do not
//! disagree about who has the newer data.
//!
//! A DRBD source sends no confirmation, and notices the end only in a STATE that follows the last acknowledgement. The target pings it,
//! and repeats its state after the reply.
//!
//! A pass can also end with bits still set. The target then starts another pass, or gives up on blocks that the source cannot read. If
//! only the source has bits left, the nodes exchange their bitmaps again.

use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::Resync;
use crate::peer::api::VolumeEvent;
use crate::peer::effect::{Effect, ResyncStep};
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::{generations, superblock};
use crate::peer::shared::reports;
use crate::peer::state_rules::FencingPolicy;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TargetEnd {
    #[default]
    Idle,
    /// The resync has finished here, but the source has not confirmed that.
    AwaitingConfirmation,
    /// The source considers this disk up to date. An earlier release says so before this node has finished.
    Confirmed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceEnd {
    #[default]
    Idle,
    /// The target has reported that it has everything, but this node's bitmap still has bits set.
    TargetHasFinished,
    /// The resync has ended. The confirmation waits for the superblock.
    OwesConfirmation,
}

/// The state of the agreement, for both roles.
#[derive(Debug, Default)]
pub struct ResyncEnd {
    target: TargetEnd,
    source: SourceEnd,
    /// The number of ping replies until a DRBD source is known to have processed the last acknowledgement.
    awaited_ping_acks: u32,
}

impl ResyncEnd {
    pub fn awaits_confirmation(&self) -> bool {
        self.target == TargetEnd::AwaitingConfirmation
    }

    /// Whether a DRBD source may not have noticed the end yet.
    pub fn is_unnoticed(&self) -> bool {
        self.awaited_ping_acks > 0
    }

    /// Discards a confirmation that belongs to an earlier resync.
    pub fn target_started(&mut self) {
        if self.target == TargetEnd::Confirmed {
            self.target = TargetEnd::Idle;
        }
    }

    /// Forgets the target's report, so that it is not mistaken for the end of the next resync.
    pub fn discard_target_report(&mut self) {
        if self.source == SourceEnd::TargetHasFinished {
            self.source = SourceEnd::Idle;
        }
    }
}

impl Resync {
    // 1. The target finishes.

    /// Decides what follows a finished pass. Returns whether one had finished.
    pub(super) fn try_end_as_target(&mut self, cx: &mut Context<'_>) -> bool {
        let is_settled = cx.are_bitmaps_idle() && !cx.disk.is_superblock_pending();
        if cx.state().connection != Conn::SyncTarget || !self.target.is_pass_finished() || !is_settled {
            return false;
        }

        match (cx.disk.out_of_sync(), self.target.unreadable_blocks()) {
            (Some(0), _) => self.end_as_target(cx),
            // Blocks were marked behind the cursor.
            (_, 0) => self.start_pass(cx),
            (_, unreadable) => self.end_with_unreadable_blocks(cx, unreadable),
        }
        true
    }

    fn end_as_target(&mut self, cx: &mut Context<'_>) {
        self.forget_resync(cx);
        generations::record_target_end(cx);

        // The state change sends STATE.
        cx.emit(Effect::ResyncEnded);
        cx.change_state(ReplicaState {
            connection: Conn::Connected,
            disk: DiskState::UpToDate,
            ..cx.state()
        });
        cx.emit(ResyncStep::AnnounceEnd { as_target: true });
    }

    /// This disk stays inconsistent without these blocks. They are retried if the source allows it, because many disk errors are transient.
    fn end_with_unreadable_blocks(&mut self, cx: &mut Context<'_>, blocks: u64) {
        if cx.peer().resync_retries {
            self.start_pass(cx);
            let retry_delay = self.target.delay_pass(cx.now);
            return cx.notify(VolumeEvent::ResyncFailed { blocks, retry_delay });
        }

        self.target.finish();
        cx.notify(VolumeEvent::ResyncFailed { blocks, retry_delay: None });
        cx.change_state(ReplicaState { connection: Conn::Connected, ..cx.state() });
        cx.emit(Effect::SendState);
    }

    // 2. The source learns of that.

    /// Whether a state from the peer is a target's report that it has everything.
    pub fn is_target_report(own: &ReplicaState, peer: &ReplicaState, peer_disk: DiskState) -> bool {
        let was_behind = own.disk == DiskState::UpToDate && own.peer_disk < DiskState::UpToDate;
        let has_caught_up = peer.connection == Conn::Connected && peer_disk == DiskState::UpToDate;

        (Conn::SyncSource..Conn::Ahead).contains(&own.connection) && was_behind && has_caught_up
    }

    pub(super) fn target_finished(&mut self, cx: &mut Context<'_>) {
        if cx.disk.out_of_sync() == Some(0) && cx.disk.marks.is_empty() {
            return self.end_as_source(cx);
        }

        // Either its last acknowledgements are still in flight, or it does not know of all out-of-sync blocks.
        self.end.source = SourceEnd::TargetHasFinished;
    }

    /// Whether the target may have this node's current generation, although the resync has not ended here.
    pub fn has_target_finished(&self) -> bool {
        self.end.source == SourceEnd::TargetHasFinished
    }

    /// Ends the resync once no request is left. `has_cleared` says whether bits were just cleared. Returns whether the state changes.
    pub(super) fn try_end_as_source(&mut self, cx: &mut Context<'_>, has_cleared: bool) -> bool {
        // Without the report, this node could give up its own disk for one that still counts as inconsistent. DRBD needs no report.
        let may_end = self.has_target_finished() || has_cleared && !cx.peer().resync_confirmation;
        let is_settled = self.source.is_empty() && cx.disk.marks.is_empty() && self.unused.is_idle();
        if !may_end || !is_settled || cx.state().connection != Conn::SyncSource {
            return false;
        }

        match cx.disk.out_of_sync() {
            Some(0) => self.end_as_source(cx),
            Some(_) if self.has_target_finished() => {
                self.prepare();
                reports::send_uuids(cx);
                cx.change_state(ReplicaState { connection: Conn::WFBitMapS, ..cx.state() });
            }
            _ => return false,
        }
        true
    }

    fn end_as_source(&mut self, cx: &mut Context<'_>) {
        self.forget_resync(cx);
        generations::record_source_end(cx);

        cx.change_state(ReplicaState {
            connection: Conn::Connected,
            peer_disk: DiskState::UpToDate,
            ..cx.state()
        });
        cx.emit(ResyncStep::AnnounceEnd { as_target: false });
    }

    // What both nodes do at their end.

    fn forget_resync(&mut self, cx: &mut Context<'_>) {
        self.target.finish();
        self.end.discard_target_report();
        self.fallback.discard();
        superblock::record_blocks_equal(cx);
    }

    pub(super) fn announce_end(&mut self, cx: &mut Context<'_>, as_target: bool) {
        let confirms = cx.peer().resync_confirmation;

        if as_target && self.end.target != TargetEnd::Confirmed {
            self.end.target = if confirms { TargetEnd::AwaitingConfirmation } else { TargetEnd::Idle };
        }
        if as_target && !confirms {
            self.end.awaited_ping_acks = cx.ping();
        }
        if !as_target {
            self.end.source = if confirms { SourceEnd::OwesConfirmation } else { SourceEnd::Idle };
        }

        // Persist the cleared bits, or everything would be copied again after a crash.
        cx.disk.flush_bitmap();
        reports::record_shared_generations(cx);
        cx.notify(VolumeEvent::ResyncFinished { as_target });
    }

    // 3. The source confirms.

    pub fn owes_confirmation(&self) -> bool {
        self.end.source == SourceEnd::OwesConfirmation
    }

    /// The target may continue alone once it has the confirmation, so the end must be on this disk first. Returns whether it was sent.
    pub fn confirm_end(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.owes_confirmation() && !cx.disk.is_superblock_pending();

        if is_due {
            self.end.source = SourceEnd::Idle;
            reports::send_state(cx);
        }
        is_due
    }

    /// Looks for the confirmation in a state from the peer. Returns false if the nodes must reconnect.
    pub fn peer_state_received(&mut self, cx: &mut Context<'_>, peer: &ReplicaState) -> bool {
        // The source took a late report of the previous resync for the end of this one, and has stopped replicating.
        let is_target = matches!(cx.state().connection, Conn::SyncTarget | Conn::PausedSyncT | Conn::Behind);
        if is_target && peer.connection == Conn::WFBitMapS && cx.peer().resync_confirmation {
            cx.protocol_error("the peer restarted a resync that is still running");
            return false;
        }

        self.end.target = match self.end.target {
            _ if peer.peer_disk == DiskState::UpToDate => TargetEnd::Confirmed,
            TargetEnd::AwaitingConfirmation if peer.disk >= DiskState::Inconsistent => {
                TargetEnd::AwaitingConfirmation
            }
            // A diskless source cannot continue alone.
            _ => TargetEnd::Idle,
        };
        true
    }

    /// A ping reply shows that a DRBD source has processed everything that was sent on the meta socket before the ping.
    pub fn ping_answered(&mut self, cx: &mut Context<'_>) {
        if self.end.awaited_ping_acks == 1 {
            reports::send_state(cx);
        }

        self.end.awaited_ping_acks = self.end.awaited_ping_acks.saturating_sub(1);
    }

    // The connection is lost in between.

    /// Forgets the agreement. Returns the best state that the local disk may keep.
    pub fn abandon_end(&mut self, cx: &Context<'_>) -> DiskState {
        let was_unconfirmed = std::mem::take(&mut self.end).awaits_confirmation();
        let may_source_continue =
            cx.state().peer == Role::Primary || cx.config.rules.fencing != FencingPolicy::DontCare;

        if was_unconfirmed && may_source_continue { DiskState::Outdated } else { DiskState::UpToDate }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::generation::ComparisonRules;
    use crate::peer::harness::{Harness, PLINTH};

    fn finished_target(rules: ComparisonRules) -> (Harness, Resync) {
        let mut harness = Harness::connected(rules);
        let mut resync = Resync::default();
        harness.shared.state.peer = Role::Primary;

        harness.outputs(|cx| resync.announce_end(cx, true));
        (harness, resync)
    }

    #[test]
    fn target_is_outdated_if_it_loses_a_primary_before_the_confirmation() {
        for (seen_by_source, kept) in
            [(DiskState::Inconsistent, DiskState::Outdated), (DiskState::UpToDate, DiskState::UpToDate)]
        {
            let (mut harness, mut resync) = finished_target(PLINTH);
            let source = ReplicaState { peer_disk: seen_by_source, ..harness.shared.state() };

            assert!(harness.run(|cx| resync.peer_state_received(cx, &source)).0);
            assert_eq!(harness.run(|cx| resync.abandon_end(cx)).0, kept);
        }
    }

    #[test]
    fn target_pings_a_drbd_source_instead_of_waiting_for_a_confirmation() {
        let (_, resync) = finished_target(ComparisonRules::Drbd);

        assert!(resync.end.is_unnoticed() && !resync.end.awaits_confirmation());
    }
}
