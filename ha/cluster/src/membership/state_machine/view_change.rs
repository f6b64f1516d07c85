//! View changes: choosing the next members, and the round that agrees on them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Epoch, Mono, NODES_MAX, NodeId, ViewId};

use super::Membership;
use crate::membership::decide::{ViewDecision, decide};
use crate::membership::log::PrimaryView;
use crate::membership::wire::{AcceptedView, Install, MemberIncarnation, MembershipMessage, Promise};
use crate::membership::{Cx, Member, MemberStanding, QuorumInput, View};

/// The maximum number of accepted views that no node is known to have installed. The oldest is dropped first.
pub(super) const ATTEMPTS_MAX: usize = 64;

/// An upper bound on the number of views that a node can miss. A peer whose epoch is further ahead is corrupt, and accepting that
/// epoch would exhaust the epoch range.
const MISSED_VIEWS_MAX: u64 = 1 << 32;
/// How many epochs a partition skips when an operator forces its quorum. It is more than the missing nodes can have used without it.
const FORCED_EPOCHS: u64 = 1 << 20;

#[derive(Debug)]
pub(super) enum ViewChangePhase {
    /// No view change is in progress.
    Operational,
    /// A node has joined or was lost, and this node waits for connectivity to settle.
    Gather { since: Mono, members: Vec<MemberIncarnation> },
    /// This node is the proposer.
    Proposing(Box<ProposalRound>),
    /// Another node is the proposer, and this node has promised.
    Promised { ballot: ViewId, until: Mono },
    /// This node has accepted the view, which is installed once all members have stored it.
    Accepted { install: Box<Install>, until: Mono },
}

impl ViewChangePhase {
    /// Whether this node has proposed a view or promised to take part in one.
    pub fn is_in_round(&self) -> bool {
        !matches!(self, ViewChangePhase::Operational | ViewChangePhase::Gather { .. })
    }
}

/// The proposer's state for one round.
#[derive(Debug)]
pub(super) struct ProposalRound {
    ballot: ViewId,
    members: Vec<MemberIncarnation>,
    promises: BTreeMap<NodeId, Promise>,
    install: Option<Install>,
    accepted: BTreeSet<NodeId>,
    /// When to check which members have not replied.
    until: Mono,
    /// The limit up to which `until` is extended for members that are still connected.
    hard_deadline: Mono,
    /// Whether the wait for slow members has been logged.
    is_wait_logged: bool,
}

impl ProposalRound {
    fn unresponsive_members(&self) -> Vec<NodeId> {
        let has_replied = |id: &NodeId| match self.install {
            None => self.promises.contains_key(id),
            Some(_) => self.accepted.contains(id),
        };
        self.members.iter().map(|m| m.0).filter(|id| !has_replied(id)).collect()
    }
}

impl Membership {
    /// Returns the latest time at which [`Membership::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let is_waiting = self.connectivity.is_waiting();

        // The join wait is not checked during a round, or once this node is leaving.
        let is_eligible = !self.connectivity.is_leaving() && !self.is_storage_stalled;
        let checks_join_wait = is_eligible && !self.phase.is_in_round();
        let join_deadline = if checks_join_wait { self.connectivity.join_deadline() } else { Mono::NEVER };

        self.connectivity.retry_deadline().min(join_deadline).min(self.persist_deadline()).min(
            match &self.phase {
                ViewChangePhase::Operational => Mono::NEVER,
                // A leaving node no longer proposes, and a waiting node does not propose yet.
                ViewChangePhase::Gather { .. } if is_waiting || !is_eligible => Mono::NEVER,
                ViewChangePhase::Gather { since, members } => *since + self.proposal_delay(members),
                ViewChangePhase::Proposing(round) => round.until,
                ViewChangePhase::Promised { until, .. } | ViewChangePhase::Accepted { until, .. } => *until,
            },
        )
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now;
        if self.connectivity.retry_unresponsive(now) {
            self.publish_reachability();
        }

        if self.persist_deadline() <= now {
            self.announce_storage_stall(cx);
        }

        let timed_out = match &self.phase {
            ViewChangePhase::Proposing(round) if round.until <= now => self.extend_round(now),
            ViewChangePhase::Promised { until, .. } | ViewChangePhase::Accepted { until, .. }
                if *until <= now =>
            {
                Some(Vec::new())
            }
            _ => None,
        };

        if let Some(silent) = timed_out {
            self.connectivity.mark_unresponsive(silent, now + self.config.consensus * 4);
            self.publish_reachability();
            self.abandon_round(cx);
        }

        self.evaluate_view(cx);
    }

    /// Returns the deadline for this node's write to stable storage in the current round.
    fn persist_deadline(&self) -> Mono {
        let current = match &self.phase {
            ViewChangePhase::Operational | ViewChangePhase::Gather { .. } => return Mono::NEVER,
            ViewChangePhase::Proposing(round) => round.ballot,
            ViewChangePhase::Promised { ballot, .. } => *ballot,
            ViewChangePhase::Accepted { install, .. } => install.view.id,
        };

        let write = self.pending_persists.iter().find(|(_, ballot, _)| *ballot == current);
        write.map_or(Mono::NEVER, |&(_, _, since)| since + self.config.persist_timeout)
    }

    /// Tells the other nodes to continue without this one, because its stable storage hangs and it cannot agree to anything.
    fn announce_storage_stall(&mut self, cx: &Cx<'_>) {
        let ms = self.config.persist_timeout.as_millis();
        self.out.log(&format!(
            "[TOTEM] local stable storage has not responded for {ms} ms; this node stays out of the cluster until it does"
        ));
        self.is_storage_stalled = true;
        self.publish_reachability();
        self.abandon_round(cx);
    }

    /// Extends the round, on the assumption that a connected member that has not replied is waiting for a slow disk. If the round
    /// cannot be extended any further, returns the nodes to exclude from the next round.
    fn extend_round(&mut self, now: Mono) -> Option<Vec<NodeId>> {
        let ViewChangePhase::Proposing(round) = &mut self.phase else { return None };
        let silent = round.unresponsive_members();

        // A proposer that was paused does not know what the others have done in the meantime.
        let was_paused = now >= round.until + self.config.consensus / 2;
        if was_paused || now >= round.hard_deadline {
            return Some(silent);
        }

        round.until = (now + self.config.consensus).min(round.hard_deadline);
        if !std::mem::replace(&mut round.is_wait_logged, true) {
            let names: Vec<String> = silent.iter().map(ToString::to_string).collect();
            self.out.log(&format!("[TOTEM] waiting for stable storage on node {}", names.join(", ")));
        }
        None
    }

    /// Whether the round is waiting for a node that no longer reaches this one.
    pub(super) fn is_round_stranded(&self) -> bool {
        let local = (self.config.me, self.config.incarnation);
        let lost = |id: NodeId| {
            id != local.0 && self.connectivity.row(id).is_some_and(|row| !row.reaches.contains(&local))
        };

        match &self.phase {
            ViewChangePhase::Operational | ViewChangePhase::Gather { .. } => false,
            ViewChangePhase::Proposing(round) => round.unresponsive_members().into_iter().any(lost),
            ViewChangePhase::Promised { ballot, .. } => lost(NodeId(ballot.proposer)),
            ViewChangePhase::Accepted { install, .. } => lost(NodeId(install.view.id.proposer)),
        }
    }

    /// Whether the current round cannot finish without `peer`, as far as this node knows.
    pub(super) fn round_needs(&self, peer: NodeId) -> bool {
        match &self.phase {
            ViewChangePhase::Proposing(round) => round.members.iter().any(|m| m.0 == peer),
            ViewChangePhase::Promised { ballot, .. } => ballot.proposer == peer.0,
            ViewChangePhase::Accepted { install, .. } => install.view.id.proposer == peer.0,
            ViewChangePhase::Operational | ViewChangePhase::Gather { .. } => false,
        }
    }

    /// Notifies the proposer that this node has left the current round. If this node is the proposer, notifies the members that
    /// the round is cancelled.
    fn leave_round(&mut self) {
        let (ballot, others) = match &self.phase {
            ViewChangePhase::Operational | ViewChangePhase::Gather { .. } => return,
            ViewChangePhase::Proposing(round) => (round.ballot, round.members.iter().map(|m| m.0).collect()),
            ViewChangePhase::Promised { ballot, .. } => (*ballot, vec![NodeId(ballot.proposer)]),
            ViewChangePhase::Accepted { install, .. } => {
                (install.view.id, vec![NodeId(install.view.id.proposer)])
            }
        };

        let reject = MembershipMessage::Reject { ballot, promised: self.promised.epoch };
        let linked = others.into_iter().filter(|id| self.connectivity.link(*id).is_some());
        self.out.send_all(linked, &reject);
    }

    /// Whether this node must refuse a proposal from `from`. A view that this node has accepted may be installed at any moment, and
    /// a round that began earlier would not be ordered after that view.
    fn must_reject_proposal(&self, from: NodeId) -> bool {
        match &self.phase {
            ViewChangePhase::Proposing(round) => round.install.is_some(),
            ViewChangePhase::Accepted { install, .. } => install.view.id.proposer != from.0,
            _ => false,
        }
    }

    /// Abandons the current round. Message delivery stays suspended until another round succeeds.
    pub(super) fn abandon_round(&mut self, cx: &Cx<'_>) {
        self.leave_round();
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        self.needs_new_view = true;
        self.phase = ViewChangePhase::Gather { since: cx.now, members: Vec::new() };
    }

    /// Reports that a [`MembershipOutput::Persist`] has completed.
    pub fn persisted(&mut self, cx: &mut Cx<'_>, number: u64) {
        while let Some(&(first, ballot, _)) = self.pending_persists.front() {
            if first > number {
                break;
            }

            self.pending_persists.pop_front();
            self.continue_after_persist(cx, ballot);
        }

        if self.is_storage_stalled && self.pending_persists.is_empty() {
            self.out.log("[TOTEM] local stable storage is responding again");
            self.is_storage_stalled = false;
            self.publish_reachability();
        }

        self.evaluate_view(cx);
    }

    /// Sends the promise or acceptance for `ballot`, now that it is on stable storage.
    fn continue_after_persist(&mut self, cx: &mut Cx<'_>, ballot: ViewId) {
        let me = self.config.me;
        match &mut self.phase {
            ViewChangePhase::Promised { ballot: current, .. } if *current == ballot => {
                let promise = self.own_promise(cx);
                self.out.send(NodeId(ballot.proposer), &MembershipMessage::Promise { ballot, promise });
            }
            ViewChangePhase::Accepted { install, .. } if install.view.id == ballot => {
                self.out.send(NodeId(ballot.proposer), &MembershipMessage::Accepted { ballot });
            }
            ViewChangePhase::Proposing(round) if round.ballot == ballot => {
                if round.install.is_some() {
                    self.handle_accepted(cx, me, ballot);
                } else {
                    let promise = self.own_promise(cx);
                    self.handle_promise(cx, me, ballot, promise);
                }
            }
            _ => {}
        }
    }

    fn own_promise(&self, cx: &Cx<'_>) -> Promise {
        Promise {
            installed: self.order.primary().map(PrimaryView::as_installed),
            attempts: self.attempts.clone(),
            past_views: self.past_views.clone(),
            quorum_state: cx.judge.encoded_state(),
            quorum_request: self.connectivity.row(self.config.me).map_or(0, |r| r.quorum_request),
            has_groups: self.order.has_groups(),
        }
    }

    /// Publishes the set of peers that this node reaches.
    pub(super) fn publish_reachability(&mut self) {
        let reaches = if self.is_storage_stalled { Vec::new() } else { self.connectivity.reached_peers() };
        let state_view = self.order.state_view();
        let has_had_view = self.view.is_some();

        self.connectivity.update_own_row(&mut self.out, |row| {
            row.reaches = reaches;
            row.state_view = state_view;
            row.has_had_view = has_had_view;
        });
    }

    /// Whether the current view needs to be replaced.
    fn is_outdated(&self, partition: &[MemberIncarnation]) -> bool {
        let Some(view) = self.view.as_ref().filter(|_| !self.needs_new_view) else { return true };
        let members = view.members.iter().map(|m| (m.id, m.incarnation));
        let needs_new_view = |m: &Member| {
            let row = self.connectivity.row(m.id);
            let judged = self.quorum_requests.get(&m.id).copied().unwrap_or(0);

            // A stale member has discarded its state.
            let reset = m.standing == MemberStanding::Stale && row.is_some_and(|r| r.state_view.is_none());
            reset || row.is_some_and(|r| r.quorum_request > judged)
        };

        !members.eq(partition.iter().copied()) || view.members.iter().any(needs_new_view)
    }

    /// Schedules a view that contains only this node and has an epoch above `seen`. The view must be installed before this node merges
    /// with other nodes. If this node continued alone after the others were fenced, an earlier incarnation of a returning node may
    /// have seen later views. Those views would make this node's state look stale.
    fn schedule_solo_view(&mut self, cx: &Cx<'_>, seen: Epoch) {
        if self.phase.is_in_round() {
            self.abandon_round(cx);
        }

        if seen > self.promised.epoch {
            self.promised = ViewId { epoch: seen, proposer: u32::MAX };
        }

        self.must_renew_view = true;
    }

    /// Whether this node continued alone after the others were fenced, and a participant has seen a view at least as late as this
    /// node's.
    fn is_view_superseded(&self, promises: &BTreeMap<NodeId, Promise>) -> bool {
        let Some(local) = self.order.state_view().filter(|_| self.has_continued_alone) else {
            return false;
        };

        let others = promises.iter().filter(|(id, _)| **id != self.config.me);
        let mut seen = others.flat_map(|(_, p)| p.past_views.iter().chain(&p.attempts));
        seen.any(|attempt| attempt.view >= local)
    }

    /// Makes this node's next views later than any that the missing nodes have had. Otherwise their return would make the state of a
    /// partition with forced quorum look stale.
    pub fn supersede_missed_views(&mut self) {
        self.promised = ViewId { epoch: Epoch(self.promised.epoch.0 + FORCED_EPOCHS), proposer: u32::MAX };
    }

    /// Immediately proposes a view of the reachable nodes. Use this when only the local [`crate::membership::QuorumPolicy`] has the information
    /// that the next view needs.
    pub fn force_view_proposal(&mut self, cx: &mut Cx<'_>) {
        if !self.phase.is_in_round() && !self.is_storage_stalled && !self.must_renew_view {
            let partition = self.connectivity.compute_partition();
            self.propose(cx, partition);
        }
    }

    /// Returns how long this node waits before it proposes a view of `members`. The lowest node goes first, and the others
    /// propose only if it does not.
    fn proposal_delay(&self, members: &[MemberIncarnation]) -> Duration {
        let rank = members.iter().position(|m| m.0 == self.config.me).unwrap_or(0) as u32;
        let backoff = self.config.settle_delay * self.failed_rounds.min(16);

        // A member that is still connected may be missing from `members` merely because that member has not detected the failed node
        // yet. Also, a node that lost all its links regains them one at a time.
        let view = self.view.as_ref();
        let is_left_out = |m: &&Member| !members.contains(&(m.id, m.incarnation));
        let stays = |m: &Member| self.connectivity.row(m.id).is_some_and(|r| !r.is_leaving);

        // If this node has lost a member that the others still reach, this node may be the faulty one.
        let others_reach = |m: &Member| {
            let others = members.iter().filter(|peer| peer.0 != self.config.me);
            let mut rows = others.filter_map(|peer| self.connectivity.row(peer.0));
            rows.any(|r| r.reaches.contains(&(m.id, m.incarnation)))
        };

        let linked = |m: &Member| self.connectivity.link(m.id) == Some(m.incarnation);
        let may_be_alive = |m: &Member| self.has_link_reconnected || linked(m) || others_reach(m);
        let omits_live_member =
            view.is_some_and(|v| v.members.iter().filter(is_left_out).any(|m| stays(m) && may_be_alive(m)));
        let skew_delay = match (omits_live_member, self.has_vote_majority(members)) {
            // A faulty node loses all its links within one `detection_skew`. If it recovers before that, it regains the links within
            // another `detection_skew`. The delay applies to every round, because the same node may have made the previous round fail.
            // If the node is dead, the wait ends once all members have noticed.
            (true, true) => self.config.detection_skew * 2,
            // A minority is unlikely to get quorum, so it can wait longer. The faulty node may report a timeout to one peer and then
            // fall silent. The other nodes then detect the failure only through their own timeouts.
            (true, false) => self.config.detection_skew + self.config.silence,
            _ => Duration::ZERO,
        };

        self.config.settle_delay + backoff + skew_delay + self.config.consensus * rank
    }

    /// Whether `members` holds more than half of the current view's votes.
    fn has_vote_majority(&self, members: &[MemberIncarnation]) -> bool {
        let weight = |m: &Member| u64::from(self.connectivity.row(m.id).map_or(0, |r| r.votes)) * 64 + 1;
        let all = || self.view.iter().flat_map(|v| &v.members);
        let present = all().filter(|m| members.contains(&(m.id, m.incarnation)));
        present.map(weight).sum::<u64>() * 2 > all().map(weight).sum::<u64>()
    }

    /// Starts, continues or ends the search for a new view, depending on the current state.
    pub(super) fn evaluate_view(&mut self, cx: &mut Cx<'_>) {
        if self.connectivity.is_leaving() || self.is_storage_stalled || self.phase.is_in_round() {
            return;
        }

        if self.must_renew_view {
            self.propose(cx, vec![(self.config.me, self.config.incarnation)]);
            return;
        }

        self.check_forfeited_view();
        if self.connectivity.wait_for_view_members(&mut self.out, cx.now) {
            return;
        }

        let partition = self.connectivity.partition();
        if !self.is_outdated(&partition) {
            self.phase = ViewChangePhase::Operational;
            return;
        }

        if matches!(self.phase, ViewChangePhase::Operational) {
            self.out.log("[TOTEM] entering GATHER state");
        }

        let since = match &self.phase {
            ViewChangePhase::Gather { since, members } if *members == partition => *since,
            _ => cx.now,
        };

        // If no node has had a view yet, all of them have just started.
        let any_had_view =
            partition.iter().any(|m| self.connectivity.row(m.0).is_some_and(|r| r.has_had_view));
        let all_present = partition.len() >= self.config.nodes;
        let earliest = if any_had_view || all_present { Mono::ZERO } else { self.started + self.config.join };
        let since = since.max(earliest);
        if cx.now >= since + self.proposal_delay(&partition) {
            self.propose(cx, partition);
        } else {
            self.phase = ViewChangePhase::Gather { since, members: partition };
        }
    }

    fn propose(&mut self, cx: &mut Cx<'_>, members: Vec<MemberIncarnation>) {
        let epoch = Epoch(self.promised.epoch.0 + 1);
        let ballot = ViewId { epoch, proposer: self.config.me.0 };
        self.interrupt();
        self.promised = ballot;
        self.out.send_all(
            members.iter().map(|m| m.0),
            &MembershipMessage::Propose { ballot, members: members.clone() },
        );

        self.phase = ViewChangePhase::Proposing(Box::new(ProposalRound {
            ballot,
            members,
            promises: BTreeMap::new(),
            install: None,
            accepted: BTreeSet::new(),
            until: cx.now + self.config.consensus,
            hard_deadline: cx.now + self.member_reply_timeout(),
            is_wait_logged: false,
        }));

        self.persist(cx, ballot);
    }

    pub(super) fn handle_propose(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        ballot: ViewId,
        members: &[MemberIncarnation],
    ) {
        let local = (self.config.me, self.config.incarnation);
        let reached = |m: &MemberIncarnation| *m == local || self.connectivity.link(m.0) == Some(m.1);
        let is_valid = members.len() <= NODES_MAX && members.contains(&local) && members.iter().all(reached);
        let is_newer = ballot.epoch > self.promised.epoch && self.is_plausible_epoch(ballot.epoch);
        if from.0 != ballot.proposer
            || self.connectivity.is_leaving()
            || self.is_storage_stalled
            || self.must_reject_proposal(from)
            || !is_valid
            || !is_newer
        {
            self.out.send(from, &MembershipMessage::Reject { ballot, promised: self.promised.epoch });
            return;
        }

        if self.has_continued_alone || self.must_renew_view {
            self.schedule_solo_view(cx, ballot.epoch);
            self.out.send(from, &MembershipMessage::Reject { ballot, promised: self.promised.epoch });
            return;
        }

        self.leave_round();
        self.interrupt();
        self.needs_new_view = true;
        self.promised = ballot;
        self.phase = ViewChangePhase::Promised { ballot, until: cx.now + self.proposer_timeout() };
        self.persist(cx, ballot);
    }

    /// Returns how long a proposer waits for members. A member whose storage hangs reports the stall before then.
    fn member_reply_timeout(&self) -> Duration {
        self.config.persist_timeout + self.config.consensus
    }

    /// Returns how long a member waits for the proposer, which may be waiting for another member's disk.
    fn proposer_timeout(&self) -> Duration {
        self.member_reply_timeout() + self.config.consensus
    }

    fn is_plausible_epoch(&self, epoch: Epoch) -> bool {
        epoch.0 <= self.promised.epoch.0.saturating_add(MISSED_VIEWS_MAX)
    }

    /// Handles a rejection: either a member refuses to take part in the round of `ballot`, or the proposer has cancelled the round.
    pub(super) fn handle_reject(&mut self, cx: &Cx<'_>, from: NodeId, ballot: ViewId, promised: Epoch) {
        let current = match &self.phase {
            ViewChangePhase::Operational | ViewChangePhase::Gather { .. } => None,
            ViewChangePhase::Proposing(round) => Some(round.ballot),
            ViewChangePhase::Promised { ballot, .. } => Some(*ballot).filter(|b| b.proposer == from.0),
            ViewChangePhase::Accepted { install, .. } => {
                Some(install.view.id).filter(|b| b.proposer == from.0)
            }
        };

        if promised > self.promised.epoch && self.is_plausible_epoch(promised) {
            self.promised = ViewId { epoch: promised, proposer: u32::MAX };
        }

        if current == Some(ballot) {
            self.abandon_round(cx);
            // The rejecting node may have been in a view with the epoch that it promised.
            self.must_renew_view |= self.has_continued_alone;
        }
    }

    pub(super) fn handle_promise(&mut self, cx: &mut Cx<'_>, from: NodeId, ballot: ViewId, promise: Promise) {
        let ViewChangePhase::Proposing(round) = &mut self.phase else { return };
        let is_participant = round.members.iter().any(|m| m.0 == from);
        if round.ballot != ballot || round.install.is_some() || !is_participant {
            return;
        }

        round.promises.insert(from, promise);
        if round.promises.len() < round.members.len() {
            return;
        }

        let members = round.members.clone();
        let promises = round.promises.clone();
        if self.is_view_superseded(&promises) {
            self.schedule_solo_view(cx, ballot.epoch);
            return;
        }

        let latest_claimed = self.connectivity.latest_state_view();
        let decision = decide(&members, &promises, latest_claimed);
        let install = self.compose_view(cx, ballot, &members, &promises, &decision);
        self.out.log("[TOTEM] entering COMMIT state");
        self.out.send_all(members.iter().map(|m| m.0), &MembershipMessage::Install(install.clone()));

        let limit = cx.now + self.member_reply_timeout();
        if let ViewChangePhase::Proposing(round) = &mut self.phase {
            round.install = Some(install.clone());
            round.until = cx.now + self.config.consensus;
            round.hard_deadline = limit;
        }

        self.accept(cx, &install);
    }

    /// Builds the view that results from all promises.
    fn compose_view(
        &self,
        cx: &mut Cx<'_>,
        id: ViewId,
        participants: &[MemberIncarnation],
        promises: &BTreeMap<NodeId, Promise>,
        decision: &ViewDecision,
    ) -> Install {
        let standing = |id| decision.standing.get(&id).copied().unwrap_or(MemberStanding::Stale);
        let members: Vec<Member> = participants
            .iter()
            .map(|&(id, incarnation)| Member { id, incarnation, standing: standing(id) })
            .collect();

        let left: Vec<MemberIncarnation> = decision
            .previous_members
            .iter()
            .copied()
            .filter(|member| !participants.contains(member))
            .collect();

        let is_leaving = |l: &MemberIncarnation| {
            self.connectivity.row(l.0).is_some_and(|r| r.is_leaving && r.incarnation == l.1)
        };
        let left_cleanly: Vec<NodeId> = left.iter().filter(|l| is_leaving(l)).map(|l| l.0).collect();
        let states: Vec<(NodeId, Vec<u8>)> =
            promises.iter().map(|(&id, p)| (id, p.quorum_state.clone())).collect();
        let mut view = View { id, quorate: false, members, left, left_cleanly };
        let active: Vec<NodeId> = view.active().collect();

        let continues = view.members.iter().any(|m| m.standing == MemberStanding::Continuing);
        let left_cleanly = &view.left_cleanly;
        let verdict = cx.judge.evaluate(&QuorumInput {
            members: &active,
            left_cleanly,
            reported_states: &states,
            continues,
        });

        view.quorate = verdict.quorate;
        let quorum_requests = promises.iter().map(|(&id, p)| (id, p.quorum_request)).collect();
        let has_groups = |m: &&Member| {
            m.standing == MemberStanding::Continuing && promises.get(&m.id).is_some_and(|p| p.has_groups)
        };
        let mut active = view.members.iter().filter(|m| m.standing != MemberStanding::Stale);

        // A continuing member that does not know the groups yet may still learn them from the rest of the old view's log.
        let continuing = active.clone().find(|m| m.standing == MemberStanding::Continuing);
        let groups_sender = active.clone().find(has_groups).or(continuing).map(|m| m.id);
        let groups_sender = groups_sender.filter(|_| !active.all(|m| has_groups(&m)));
        Install {
            view,
            log_cut: decision.log_cut,
            quorum_state: verdict.encoded_state,
            quorum_requests,
            groups_sender,
        }
    }

    pub(super) fn handle_install(&mut self, cx: &mut Cx<'_>, from: NodeId, install: Install) {
        let ballot = install.view.id;
        let promised = matches!(self.phase, ViewChangePhase::Promised { ballot: b, .. } if b == ballot);
        if !promised || from.0 != ballot.proposer || install.view.member(self.config.me).is_none() {
            self.out.send(from, &MembershipMessage::Reject { ballot, promised: self.promised.epoch });
            return;
        }

        let until = cx.now + self.proposer_timeout();
        self.accept(cx, &install);
        self.phase = ViewChangePhase::Accepted { install: Box::new(install), until };
    }

    fn accept(&mut self, cx: &mut Cx<'_>, install: &Install) {
        if install.view.quorate {
            let active: BTreeSet<NodeId> = install.view.active().collect();
            let incarnations = install.view.members.iter().map(|m| (m.id, m.incarnation));
            let members = incarnations.filter(|m| active.contains(&m.0)).collect();
            let is_participating = active.contains(&self.config.me);
            let views = if is_participating { &mut self.attempts } else { &mut self.past_views };

            if views.len() >= ATTEMPTS_MAX {
                views.remove(0);
            }

            let lost = install.view.left.clone();
            views.push(AcceptedView { view: install.view.id, members, lost, log_cut: install.log_cut });

            let fresh = install.view.members.iter().filter(|m| m.standing == MemberStanding::Fresh);
            self.fresh_in_attempts.extend(fresh.map(|m| m.id));
        }

        cx.judge.adopt_state(&install.quorum_state);
        self.persist(cx, install.view.id);
    }

    pub(super) fn handle_accepted(&mut self, cx: &mut Cx<'_>, from: NodeId, ballot: ViewId) {
        let ViewChangePhase::Proposing(round) = &mut self.phase else { return };
        if round.ballot != ballot || !round.members.iter().any(|m| m.0 == from) {
            return;
        }

        round.accepted.insert(from);
        if round.accepted.len() < round.members.len() {
            return;
        }

        if round.until <= cx.now {
            // This node was paused, and the others may have continued without it. This view would then be installed after a newer
            // view.
            self.abandon_round(cx);
            return;
        }

        let members = std::mem::take(&mut round.members);
        if let Some(install) = round.install.take() {
            self.out.send_all(members.iter().map(|m| m.0), &MembershipMessage::Commit { ballot });
            self.install(cx, install);
        }
    }

    /// Installs the view of `ballot`, which all members have accepted.
    pub(super) fn handle_commit(&mut self, cx: &mut Cx<'_>, ballot: ViewId) {
        if matches!(&self.phase, ViewChangePhase::Accepted { install, .. } if install.view.id == ballot)
            && let ViewChangePhase::Accepted { install, .. } =
                std::mem::replace(&mut self.phase, ViewChangePhase::Operational)
        {
            self.install(cx, *install);
        }
    }
}

#[cfg(test)]
mod tests;
