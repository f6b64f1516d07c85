//! The membership state machine. It owns the view and its changes (`view_change`, `install`). [`Connectivity`] says which nodes belong
//! together, and [`TotalOrder`] carries the messages within a view.

mod install;
mod view_change;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Incarnation, Mono, NodeId, ViewId};
use view_change::{ATTEMPTS_MAX, ViewChangePhase};

use crate::membership::connectivity::Connectivity;
use crate::membership::history::ViewHistory;
use crate::membership::log::PrimaryView;
use crate::membership::outbox::Outbox;
use crate::membership::total_order::TotalOrder;
use crate::membership::wire::{AcceptedView, EntryBody, MembershipMessage, decode_views, encode_views};
use crate::membership::{
    BroadcastError, Cx, Member, MembershipConfig, MembershipOutput, PersistedMembership, View,
};

/// One node's membership state machine. `crate::membership` documentation lists its invariants.
pub struct Membership {
    config: MembershipConfig,
    started: Mono,
    view: Option<View>,
    /// Each member's `quorum_request` counter at the time when the view was judged.
    quorum_requests: BTreeMap<NodeId, u64>,
    /// Whether the view must be replaced even if its members are unchanged, because one of its links broke or a round froze it.
    needs_new_view: bool,
    /// Whether a link within the view was lost and has been re-established.
    has_link_reconnected: bool,
    interrupted: bool,
    phase: ViewChangePhase,
    promised: ViewId,
    failed_rounds: u32,
    attempts: Vec<AcceptedView>,
    /// The nodes that were fresh in any of `attempts`. If such a node has installed that view, it is a continuing member of the next.
    fresh_in_attempts: BTreeSet<NodeId>,
    /// The quorate views that this node has seen but holds no state of.
    past_views: Vec<AcceptedView>,
    history: ViewHistory,
    /// The writes to stable storage in flight, with their start times.
    pending_persists: VecDeque<(u64, ViewId, Mono)>,
    /// Whether a write to stable storage has timed out. This node stays out of all rounds until its pending writes finish.
    is_storage_stalled: bool,
    persist_number: u64,
    /// Whether this node continued alone after the others were fenced, and has not shared a view with any of them since.
    has_continued_alone: bool,
    /// Whether this node must form a view of itself alone before it merges with other nodes. That view's epoch must exceed every epoch
    /// that those nodes have seen.
    must_renew_view: bool,
    connectivity: Connectivity,
    order: TotalOrder,
    out: Outbox,
}

impl Membership {
    /// Creates the state machine for a node that has just started and has no view.
    pub fn new(cx: &mut Cx<'_>, config: MembershipConfig) -> Self {
        let promised = ViewId { epoch: config.stored.epoch, proposer: u32::MAX };
        let mut this = Membership {
            started: cx.now,
            view: None,
            quorum_requests: BTreeMap::new(),
            needs_new_view: false,
            has_link_reconnected: false,
            interrupted: true,
            phase: ViewChangePhase::Operational,
            promised,
            failed_rounds: 0,
            attempts: Vec::new(),
            fresh_in_attempts: BTreeSet::new(),
            past_views: decode_views(&config.stored.views),
            history: ViewHistory { promised_at_start: config.stored.epoch, ..ViewHistory::default() },
            pending_persists: VecDeque::new(),
            is_storage_stalled: false,
            persist_number: 0,
            has_continued_alone: false,
            must_renew_view: false,
            connectivity: Connectivity::new(&config),
            order: TotalOrder::new(config.me),
            out: Outbox::new(config.me),
            config,
        };

        this.history.inherit(&this.past_views);
        this.evaluate_view(cx);
        this
    }

    /// Returns the quorate views that this incarnation has learned of.
    pub fn history(&self) -> &ViewHistory {
        &self.history
    }

    /// Reports that a link to this incarnation of `peer` is up.
    pub fn peer_up(&mut self, cx: &mut Cx<'_>, peer: NodeId, incarnation: Incarnation) {
        let member = self.view.as_ref().and_then(|v| v.member(peer));
        self.has_link_reconnected |= member.is_some_and(|m| m.incarnation == incarnation);

        self.connectivity.link_up(&mut self.out, peer, incarnation);
        self.publish_reachability();
        self.evaluate_view(cx);
    }

    /// Reports that the link to `peer` has ended.
    pub fn peer_down(&mut self, cx: &mut Cx<'_>, peer: NodeId) {
        if !self.connectivity.link_down(peer) {
            return;
        }

        if self.view.as_ref().is_some_and(|v| v.member(peer).is_some()) {
            // Messages in flight may be lost, so a new link to the same node does not repair the view. Also notify the nodes whose
            // links are intact, because the lowest node proposes the next view and may not have lost any link itself.
            self.needs_new_view = true;
            self.interrupt();
            self.connectivity.update_own_row(&mut self.out, |row| row.quorum_request += 1);
        }

        if self.round_needs(peer) {
            // Without the peer, the round cannot succeed, so do not wait for its timeout.
            self.abandon_round(cx);
        }

        self.publish_reachability();
        self.evaluate_view(cx);
    }

    /// Handles a message from `peer`'s link. Its content may be arbitrary.
    pub fn handle_message(&mut self, cx: &mut Cx<'_>, peer: NodeId, bytes: &[u8]) {
        let (Some(_), Some(message)) = (self.connectivity.link(peer), MembershipMessage::decode(bytes))
        else {
            return;
        };

        match message {
            MembershipMessage::Rows(rows) => {
                self.connectivity.merge_rows(&mut self.out, peer, rows);
                if self.is_round_stranded() {
                    self.abandon_round(cx);
                }
            }
            MembershipMessage::Propose { ballot, members } => self.handle_propose(cx, peer, ballot, &members),
            MembershipMessage::Reject { ballot, promised } => self.handle_reject(cx, peer, ballot, promised),
            MembershipMessage::Promise { ballot, promise } => {
                self.handle_promise(cx, peer, ballot, promise);
            }
            MembershipMessage::Install(install) => self.handle_install(cx, peer, install),
            MembershipMessage::Accepted { ballot } => self.handle_accepted(cx, peer, ballot),
            MembershipMessage::Commit { ballot } => self.handle_commit(cx, ballot),
            MembershipMessage::Data { view, entry } => {
                self.if_current_view(cx, view, |order, out| order.sequence_entry(out, peer, entry));
            }
            MembershipMessage::Ordered { view, index, entry, stable } => {
                self.if_current_view(cx, view, |order, _| order.handle_ordered(peer, index, entry, stable));
            }
            MembershipMessage::Have { view, have } => {
                self.if_current_view(cx, view, |order, _| order.handle_have(peer, have));
            }
            MembershipMessage::Stable { view, stable } => {
                self.if_current_view(cx, view, |order, _| order.handle_stable(peer, stable));
            }
        }

        self.order.deliver(&mut self.out);
        self.evaluate_view(cx);
    }

    /// Runs `then` if `view` is current and not frozen. If this node has only accepted `view`, it installs the view first. A
    /// message sent in a view proves that the sender has installed it, which means that all members have accepted it.
    fn if_current_view(
        &mut self,
        cx: &mut Cx<'_>,
        view: ViewId,
        then: impl FnOnce(&mut TotalOrder, &mut Outbox),
    ) {
        self.handle_commit(cx, view);
        if self.is_flowing() && self.order.state_view() == Some(view) {
            then(&mut self.order, &mut self.out);
        }
    }

    /// Whether messages flow: the view is quorate, this node takes part in it, and no view change is in progress.
    fn is_flowing(&self) -> bool {
        let quorate_view = self.view.as_ref().filter(|v| v.quorate).map(|v| v.id);
        let is_active = quorate_view.is_some() && self.order.state_view() == quorate_view;
        is_active && !self.needs_new_view && !self.phase.is_in_round()
    }

    /// Joins a named group. [`MembershipOutput::Group`] follows. Group membership survives view changes but not restarts.
    pub fn join(&mut self, cx: &mut Cx<'_>, group: &str) {
        if let Some(entry) = self.order.join(group) {
            self.enqueue(cx, entry);
        }
    }

    /// Leaves a group.
    pub fn leave(&mut self, cx: &mut Cx<'_>, group: &str) {
        if let Some(entry) = self.order.leave(group) {
            self.enqueue(cx, entry);
        }
    }

    /// Sends a message to all members of the group, including this node, in total order. The message waits for a quorate view,
    /// survives view changes, and is delivered once.
    pub fn broadcast(&mut self, cx: &mut Cx<'_>, group: &str, bytes: Vec<u8>) -> Result<(), BroadcastError> {
        let entry = self.order.message(group, bytes)?;
        self.enqueue(cx, entry);
        Ok(())
    }

    fn enqueue(&mut self, cx: &mut Cx<'_>, entry: EntryBody) {
        let is_flowing = self.is_flowing();
        self.order.enqueue(&mut self.out, entry, is_flowing);
        self.evaluate_view(cx);
    }

    /// Returns the groups that this node has joined.
    pub fn joined(&self) -> impl Iterator<Item = &str> {
        self.order.joined()
    }

    /// Returns the members of a group that this node is in.
    pub fn group(&self, name: &str) -> Vec<NodeId> {
        self.order.group(name)
    }

    /// Returns the number of this node's undelivered entries.
    pub fn waiting(&self) -> usize {
        self.order.waiting()
    }

    /// Requests that quorum be judged again, because the votes of a node or device have changed.
    pub fn reevaluate_quorum(&mut self, cx: &mut Cx<'_>) {
        self.connectivity.update_own_row(&mut self.out, |row| row.quorum_request += 1);
        self.evaluate_view(cx);
    }

    /// Reports that this node has lost the votes that made the current view, or the view being agreed on, quorate. The view stops
    /// immediately on this node and on each node that is notified, and quorum is evaluated again.
    pub fn revoke_view_quorum(&mut self, cx: &mut Cx<'_>) {
        if self.phase.is_in_round() {
            self.abandon_round(cx);
        }

        self.needs_new_view = true;
        self.interrupt();

        let promised = self.promised;
        self.connectivity.update_own_row(&mut self.out, |row| {
            row.forfeits = Some(promised);
            row.quorum_request += 1;
        });

        self.evaluate_view(cx);
    }

    /// Ends the current view if one of its members has forfeited it ([`Membership::revoke_view_quorum`]).
    fn check_forfeited_view(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| !self.needs_new_view) else { return };
        let row = |m: &Member| self.connectivity.row(m.id).filter(|r| r.incarnation == m.incarnation);
        if view.members.iter().filter_map(row).any(|r| r.forfeits >= Some(view.id)) {
            self.needs_new_view = true;
            self.interrupt();
        }
    }

    /// Adopts the state stored on a quorum device, which is a voter but not a node. From now on, this node represents the device in
    /// view changes.
    pub fn adopt_device_state(&mut self, stored: &PersistedMembership) {
        if stored.epoch > self.promised.epoch && stored.is_valid() {
            self.promised = ViewId { epoch: stored.epoch, proposer: u32::MAX };
        }

        let views = decode_views(&stored.views);
        self.history.inherit(&views);
        self.history.has_device_record |= !views.is_empty();

        let local_member = (self.config.me, self.config.incarnation);
        let known = self.known_views();

        // Skip views that list this incarnation. Either this node already knows such a view, or it never accepted the view, which was
        // therefore never installed.
        let is_new =
            |a: &AcceptedView| !a.members.contains(&local_member) && !known.iter().any(|s| s.view == a.view);
        self.past_views.extend(views.into_iter().filter(is_new));
        self.past_views.drain(..self.past_views.len().saturating_sub(ATTEMPTS_MAX));
    }

    /// Reports that this node has discarded all state from quorate views: its services are stopped, its locks are gone and its
    /// storage is closed. It rejoins as [`crate::membership::MemberStanding::Fresh`].
    pub fn reset(&mut self, cx: &mut Cx<'_>) {
        if self.phase.is_in_round() {
            // The promise in this round describes state that no longer exists.
            self.abandon_round(cx);
        }

        self.past_views = self.known_views();
        self.attempts.clear();

        for group in self.order.reset() {
            self.join(cx, &group);
        }

        self.connectivity.update_own_row(&mut self.out, |row| row.state_view = None);
        self.evaluate_view(cx);
    }

    /// Leaves the cluster cleanly, so that the others immediately install a view without this node. This incarnation cannot
    /// rejoin.
    pub fn shut_down(&mut self, cx: &mut Cx<'_>) {
        self.interrupt();
        self.connectivity.update_own_row(&mut self.out, |row| row.is_leaving = true);
        self.evaluate_view(cx);
    }

    /// Returns the next action for the node to perform.
    pub fn poll_output(&mut self) -> Option<MembershipOutput> {
        self.out.pop().or_else(|| {
            // The acknowledgements come last, so that one covers all entries that have arrived.
            if self.is_flowing() {
                self.order.send_pending_updates(&mut self.out);
            }
            self.out.pop()
        })
    }

    /// Returns the current view.
    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Whether messages are currently flowing.
    pub fn is_operational(&self) -> bool {
        !self.interrupted && self.is_flowing()
    }

    /// Whether other nodes report a later quorate view than this node's.
    pub fn is_behind(&self) -> bool {
        self.connectivity.latest_state_view() > self.view.as_ref().map(|v| v.id)
    }

    /// Whether stable storage hangs. This node stays out of the cluster until the storage responds.
    pub fn is_storage_stalled(&self) -> bool {
        self.is_storage_stalled
    }

    fn interrupt(&mut self) {
        if !self.interrupted {
            self.interrupted = true;
            self.out.push(MembershipOutput::Interrupted);
        }
    }

    /// Returns the quorate views that this node knows of.
    fn known_views(&self) -> Vec<AcceptedView> {
        let installed = self.order.primary().map(PrimaryView::as_accepted);
        let all = self.past_views.iter().cloned().chain(installed).chain(self.attempts.iter().cloned());
        let mut all: Vec<AcceptedView> = all.collect();
        all.drain(..all.len().saturating_sub(ATTEMPTS_MAX));
        all
    }

    /// Persists the judge's current state, independently of any view change. Returns the number of the [`MembershipOutput::Persist`].
    pub fn persist_quorum_state(&mut self, cx: &mut Cx<'_>) -> u64 {
        // No view has this ID, so no round continues after the write.
        self.persist(cx, ViewId::default());
        self.persist_number
    }

    /// Persists the promised epoch and the judge's state. The round of `ballot` continues afterwards.
    fn persist(&mut self, cx: &mut Cx<'_>, ballot: ViewId) {
        self.persist_number += 1;
        let number = self.persist_number;
        self.pending_persists.push_back((number, ballot, cx.now));

        self.history.accept(&self.attempts);
        let views = encode_views(&self.known_views());
        let stored =
            PersistedMembership { epoch: self.promised.epoch, quorum_state: cx.judge.encoded_state(), views };
        self.out.push(MembershipOutput::Persist { number, stored });
    }
}
