//! Requested state changes. A promotion, a detach, a full resync and a verify need the consent of a connected peer, and so does a
//! [`disconnect`].
//!
//! ```text
//!   requester: Idle ── check, request ──▶ AwaitingConsent ── reply ──▶ Idle: applies the change and reports its state, or fails
//!   peer:                       check ─▶ grants, and assumes the change until it is reported; or refuses
//! ```
//!
//! **The rule for requests that cross:** a node decides no request while a conflicting one of its own is unanswered, because the peer may
//! have granted that already. Requests travel on the data socket, and can overtake replies. The node that resolves conflicts, as the
//! handshake has determined, refuses such a request. The other node defers it until its own is answered. [`crossing`] has this rule.
//! The resource applies it, because a disconnect concerns all of its volumes.
//!
//! If both nodes promote at once, the resolver therefore refuses the other's request with CONCURRENT_CHANGE. The other node receives that
//! refusal, then grants the deferred request, and the resolver becomes primary. The engine retries the refused promotion, which fails
//! with TWO_PRIMARIES unless both may be primary ([`crate::peer::state_rules`]).
//!
//! Earlier releases grant a crossing request instead, so a node also makes no request that conflicts with what it has granted.

pub mod crossing;
pub mod disconnect;

use std::ops::Range;

use base::invariant::{Checked, ensure};
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, MetaPacket, ReplicaState, Role, StateChange,
};

use crate::peer::api::VolumeEvent;
use crate::peer::effect::{Effect, ResyncStep};
use crate::peer::primary;
use crate::peer::shared::context::Context;
use crate::peer::shared::{Facts, SharedState, reports};
use crate::peer::state_rules::{check, check_state_transition, sanitize_state};

/// A change that an administrator requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A forced promotion declares the local data up to date.
    Promote {
        is_forced: bool,
    },
    Demote,
    Outdate,
    Detach,
    ResyncFromPeer,
    ResyncToPeer,
    /// Compare these blocks.
    Verify(Range<u64>),
}

impl Change {
    fn on_wire(&self) -> StateChange {
        let none = StateChange::default();

        match self {
            Change::Promote { is_forced } => StateChange {
                role: Some(Role::Primary),
                disk: is_forced.then_some(DiskState::UpToDate),
                ..none
            },
            Change::Demote => StateChange { role: Some(Role::Secondary), ..none },
            Change::Outdate => StateChange { disk: Some(DiskState::Outdated), ..none },
            Change::Detach => StateChange { disk: Some(DiskState::Failed), ..none },
            Change::ResyncFromPeer => StateChange { connection: Some(Conn::StartingSyncT), ..none },
            Change::ResyncToPeer => StateChange { connection: Some(Conn::StartingSyncS), ..none },
            Change::Verify(_) => StateChange { connection: Some(Conn::VerifyS), ..none },
        }
    }

    /// After the others, the peer is only notified.
    fn needs_consent(&self) -> bool {
        !matches!(self, Change::Demote | Change::Outdate)
    }

    fn needs_both_disks(&self) -> bool {
        matches!(self, Change::ResyncFromPeer | Change::ResyncToPeer | Change::Verify(_))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum OwnRequest {
    #[default]
    Idle,
    AwaitingConsent(Change),
}

/// This volume's negotiation with the peer, and the replies to its administrator.
#[derive(Debug, Default)]
pub struct Negotiation {
    own: OwnRequest,
    /// The peer was allowed to promote. Until our reply arrives, it reports its old state.
    has_granted_promotion: bool,
    has_granted_detach: bool,
    /// Replies that are held until their effect is on stable storage.
    replies: Vec<Result<(), StateChangeReply>>,
}

fn with_change(state: &ReplicaState, change: StateChange) -> ReplicaState {
    ReplicaState {
        role: change.role.unwrap_or(state.role),
        peer: change.peer.unwrap_or(state.peer),
        connection: change.connection.unwrap_or(state.connection),
        disk: change.disk.unwrap_or(state.disk),
        peer_disk: change.peer_disk.unwrap_or(state.peer_disk),
        ..*state
    }
}

/// Checks a change against the rules for states, such as the one against two primaries.
fn check_rules(cx: &Context<'_>, change: StateChange) -> Result<(), StateChangeReply> {
    let wanted = with_change(&cx.state(), change);

    check_state_transition(&cx.state(), &wanted)?;
    check(&sanitize_state(wanted, &cx.config.rules), &cx.config.rules)
}

/// Whether a change must be retried later, whichever node requests it.
fn is_refused_for_now(cx: &Context<'_>, change: StateChange) -> bool {
    let is_disconnecting = cx.link.as_ref().is_some_and(|link| link.is_disconnecting);
    let leaves_only_this_disk =
        change.connection == Some(Conn::StartingSyncS) || change.peer_disk == Some(DiskState::Failed);

    is_disconnecting || leaves_only_this_disk && cx.has_unconfirmed_data()
}

/// Whether a change would result in a primary that relies on a peer that cannot acknowledge writes. All its writes would be refused.
fn would_refuse_writes(cx: &Context<'_>, change: StateChange) -> bool {
    let needs_peer_disk = if cx.state().role == Role::Primary {
        cx.has_data()
            && (change.disk == Some(DiskState::Failed) || change.connection == Some(Conn::StartingSyncT))
    } else {
        change.role == Some(Role::Primary) && cx.state().disk != DiskState::UpToDate
    };

    needs_peer_disk && cx.has_up_to_date_peer() && cx.lacks_write_acks()
}

/// Starts the full resync or the verify that both nodes have agreed on.
fn start_agreed_operation(cx: &mut Context<'_>, connection: Option<Conn>, blocks: Range<u64>) {
    match connection {
        Some(Conn::StartingSyncS | Conn::StartingSyncT) => {
            cx.emit(ResyncStep::Prepare);
            cx.mark_all_out_of_sync();
        }
        Some(connection @ (Conn::VerifyS | Conn::VerifyT)) => {
            cx.emit(Effect::StartVerify(connection, blocks));
        }
        _ => {}
    }
}

/// Applies this node's change, with the peer's consent if it needed that.
fn apply(cx: &mut Context<'_>, change: Change) {
    let on_wire = change.on_wire();
    let new = with_change(&cx.state(), on_wire);

    match change {
        // [`VolumeEvent::Detached`] is its reply.
        Change::Detach => return cx.emit(Effect::BeginDetach),
        // The peer must receive the new generation before the new state.
        Change::Promote { is_forced: true } => cx.emit(Effect::StartForcedGeneration),
        Change::Verify(blocks) => start_agreed_operation(cx, on_wire.connection, blocks),
        _ => start_agreed_operation(cx, on_wire.connection, 0..0),
    }
    if new.role == Role::Secondary {
        cx.disk.unflushed.request_drain();
    }

    cx.change_state(new);
    if on_wire.role.is_some() {
        cx.emit(Effect::RequestDecided(Ok(())));
    }
    cx.emit(Effect::Reply(Ok(())));
}

fn refuse(cx: &mut Context<'_>, reply: StateChangeReply) {
    cx.emit(Effect::RequestDecided(Err(reply)));
    cx.emit(Effect::Reply(Err(reply)));

    // A resync may have started for another reason, and its SYNC_UUID have waited for this reply.
    cx.emit(ResyncStep::ResumeEarlyUuid);
}

impl Negotiation {
    pub fn publish(&self, facts: &mut Facts) {
        facts.is_requesting_resync = matches!(self.own, OwnRequest::AwaitingConsent(Change::ResyncFromPeer));
        facts.has_granted_promotion = self.has_granted_promotion;
        facts.has_granted_detach = self.has_granted_detach;
    }

    pub fn awaits_consent(&self) -> bool {
        self.own != OwnRequest::Idle
    }

    /// Whether a new request would have to be retried.
    pub fn is_busy(&self, shared: &SharedState) -> bool {
        self.awaits_consent() || shared.is_in_transition()
    }

    /// Whether a returning primary can ask for its role now.
    pub fn accepts_promotion(&self, cx: &Context<'_>) -> bool {
        !self.is_busy(cx) && !would_refuse_writes(cx, Change::Promote { is_forced: false }.on_wire())
    }

    // This node's requests.

    pub fn promote(&mut self, cx: &mut Context<'_>, may_force: bool) {
        if primary::refuses_diskless_promotion(cx, may_force) {
            return self.reply(cx, Err(StateChangeReply::NO_UP_TO_DATE_DISK));
        }

        let is_forced = may_force && cx.state().disk < DiskState::UpToDate && cx.has_disk();
        self.request(cx, Change::Promote { is_forced });
    }

    /// Whether a change relies on a state of the peer's disk that a granted change may be about to replace.
    fn conflicts_with_grant(&self, change: &Change) -> bool {
        self.has_granted_detach && (change.needs_both_disks() || *change == Change::Detach)
            || self.has_granted_promotion && *change == Change::Promote { is_forced: true }
    }

    /// [`VolumeEvent::AdminResult`] follows.
    pub fn request(&mut self, cx: &mut Context<'_>, change: Change) {
        let on_wire = change.on_wire();

        if self.is_busy(cx) || is_refused_for_now(cx, on_wire) || self.conflicts_with_grant(&change) {
            return self.reply(cx, Err(StateChangeReply::IN_TRANSIENT_STATE));
        }
        if would_refuse_writes(cx, on_wire) {
            cx.notify(VolumeEvent::WriteAcksUnsupported);
            return self.reply(cx, Err(StateChangeReply::NO_UP_TO_DATE_DISK));
        }
        if on_wire.connection == Some(cx.state().connection) {
            return self.reply(cx, Err(StateChangeReply::RESYNC_RUNNING));
        }
        if let Err(reply) = check_rules(cx, on_wire) {
            return refuse(cx, reply);
        }

        if change.needs_consent() && cx.state().connection >= Conn::Connected {
            cx.send(DataPacket::StateChgReq(on_wire));
            self.own = OwnRequest::AwaitingConsent(change);
        } else {
            apply(cx, change);
        }
    }

    pub fn reply_received(&mut self, cx: &mut Context<'_>, reply: StateChangeReply) {
        let OwnRequest::AwaitingConsent(change) = std::mem::take(&mut self.own) else {
            return cx.protocol_error("received a reply to a state change that was not requested");
        };

        if !reply.is_granted() {
            refuse(cx, reply);
        } else if change.needs_both_disks() && !cx.has_disk() {
            // If another disk is being attached, the change would mark that disk as up to date without a comparison.
            reports::send_state(cx);
            refuse(cx, StateChangeReply::NO_LOCAL_DISK);
        } else if change.needs_both_disks() && cx.state().peer_disk < DiskState::Inconsistent {
            // A resync from the peer's lost disk would invalidate the only copy.
            reports::send_state(cx);
            refuse(cx, StateChangeReply::NO_REMOTE_DISK);
        } else if matches!(change, Change::Promote { .. }) && !cx.has_disk() {
            // The peer counts on the promotion, but there is no disk left to declare up to date.
            apply(cx, Change::Promote { is_forced: false });
        } else {
            apply(cx, change);
        }
    }

    // The peer's requests.

    /// Answers a request that crosses none of this node's.
    pub fn request_received(&mut self, cx: &mut Context<'_>, change: StateChange) {
        let reply = self.decide(cx, change.mirrored()).unwrap_or_else(|refusal| refusal);

        cx.emit(Effect::SendMeta(MetaPacket::StateChgReply(reply)));
    }

    /// `change` is from this node's point of view.
    fn decide(
        &mut self,
        cx: &mut Context<'_>,
        change: StateChange,
    ) -> Result<StateChangeReply, StateChangeReply> {
        let old = cx.state();
        let new = sanitize_state(with_change(&old, change), &cx.config.rules);
        let is_promotion = change.peer == Some(Role::Primary);
        let is_detach = change.peer_disk == Some(DiskState::Failed);

        // Only this node decides its role and the state of its disk.
        if change.role.is_some() || change.disk.is_some() {
            return Err(StateChangeReply::NOT_SUPPORTED);
        }
        // All other connection states follow from comparing the data. As a resync source, an inconsistent disk would become UpToDate.
        if !matches!(
            change.connection,
            None | Some(Conn::StartingSyncS | Conn::StartingSyncT | Conn::VerifyT)
        ) {
            return Err(StateChangeReply::NOT_SUPPORTED);
        }
        if is_refused_for_now(cx, change) {
            return Err(StateChangeReply::IN_TRANSIENT_STATE);
        }
        if is_promotion && cx.facts().retains_role && !cx.allows_two_primaries() {
            return Err(StateChangeReply::TWO_PRIMARIES);
        }
        // A disk that has just failed cancels a resync or verify, but the peer may not know that yet.
        if change.connection.is_some() && !cx.has_disk() {
            return Err(StateChangeReply::NO_REMOTE_DISK);
        }
        if new == old {
            return Ok(StateChangeReply::NOTHING_TO_DO);
        }
        check_rules(cx, change)?;
        if would_refuse_writes(cx, change) {
            cx.notify(VolumeEvent::WriteAcksUnsupported);
            return Err(StateChangeReply::NO_UP_TO_DATE_DISK);
        }

        // The peer may not know yet that this disk is being detached too.
        if is_detach && new.disk <= DiskState::Failed && [new.role, new.peer].contains(&Role::Primary) {
            return Err(StateChangeReply::NO_UP_TO_DATE_DISK);
        }

        if is_detach {
            cx.reports.record_disk_loss();
        }
        if cx.peer().binding_grants {
            self.has_granted_promotion |= is_promotion && old.peer != Role::Primary;
            self.has_granted_detach |= is_detach && old.peer_disk > DiskState::Failed;
        }

        // The peer reports its new disk state itself, after its generations.
        start_agreed_operation(cx, change.connection, 0..0);
        cx.change_state(ReplicaState { peer_disk: old.peer_disk, ..new });
        Ok(StateChangeReply::GRANTED)
    }

    /// Forgets the grants that the peer has now reported.
    pub fn peer_state_received(&mut self, peer: &ReplicaState) {
        self.has_granted_promotion &= peer.role != Role::Primary;
        self.has_granted_detach &= peer.disk >= DiskState::Inconsistent;
    }

    /// Fails the request that will no longer be answered.
    pub fn connection_lost(&mut self, cx: &mut Context<'_>) {
        self.has_granted_promotion = false;
        self.has_granted_detach = false;

        // A change that does not need the peer can be retried.
        if let OwnRequest::AwaitingConsent(change) = std::mem::take(&mut self.own) {
            let reply = if change.needs_both_disks() {
                StateChangeReply::NEED_CONNECTION
            } else {
                StateChangeReply::IN_TRANSIENT_STATE
            };
            self.reply(cx, Err(reply));
        }
    }

    // Replies to the administrator.

    pub fn reply(&mut self, cx: &mut Context<'_>, result: Result<(), StateChangeReply>) {
        self.replies.push(result);
        self.release_replies(cx);
    }

    /// Sends the replies once their effects are on stable storage.
    pub fn release_replies(&mut self, cx: &mut Context<'_>) {
        if self.replies.is_empty()
            || cx.has_disk() && (cx.disk.is_superblock_pending() || cx.disk.marks.is_clearing())
        {
            return;
        }

        for result in self.replies.drain(..) {
            cx.notify(VolumeEvent::AdminResult(result));
        }
    }

    /// The number of requests that have not been answered.
    pub fn unanswered(&self) -> usize {
        self.replies.len() + usize::from(self.awaits_consent())
    }

    pub fn check_invariants(&self, shared: &SharedState) -> Checked {
        let state = shared.state();
        let has_grant = self.has_granted_promotion || self.has_granted_detach;

        ensure(
            state.connection >= Conn::WFReportParams || !self.awaits_consent() && !has_grant,
            "no negotiation outlasts its connection",
        )?;
        ensure(
            !self.has_granted_promotion || state.connection < Conn::Connected || state.peer == Role::Primary,
            "a granted promotion counts as done",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::api::EngineAction;
    use crate::peer::harness::{Harness, PLINTH};

    const PROMOTE: Change = Change::Promote { is_forced: false };

    #[test]
    fn promotion_takes_effect_only_with_the_peers_consent() {
        for reply in [StateChangeReply::GRANTED, StateChangeReply::TWO_PRIMARIES] {
            let mut harness = Harness::connected(PLINTH);
            let mut negotiation = Negotiation::default();

            let asked = harness.outputs(|cx| negotiation.request(cx, PROMOTE));
            assert_eq!(asked.effects, []);
            assert!(matches!(
                asked.actions[0],
                EngineAction::Data { packet: DataPacket::StateChgReq(_), .. }
            ));

            let answered = harness.outputs(|cx| negotiation.reply_received(cx, reply));
            let promotion =
                Effect::ChangeState(ReplicaState { role: Role::Primary, ..harness.shared.state() });
            assert_eq!(answered.effects.contains(&promotion), reply.is_granted());
            assert!(!negotiation.awaits_consent());
        }
    }

    #[test]
    fn primary_refuses_the_peers_promotion() {
        let mut harness = Harness::connected(PLINTH);
        harness.shared.state.role = Role::Primary;

        let outputs = harness.outputs(|cx| Negotiation::default().request_received(cx, PROMOTE.on_wire()));

        assert_eq!(
            outputs.effects,
            [Effect::SendMeta(MetaPacket::StateChgReply(StateChangeReply::TWO_PRIMARIES))]
        );
    }
}
