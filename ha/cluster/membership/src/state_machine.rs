//! The membership state machine: its inputs, the log within a view, and groups. View changes are in [`crate::view_change`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Incarnation, Mono, NodeId, ViewId};
use bytes::Bytes;

use crate::log::PrimaryView;
use crate::view_change::{ATTEMPTS_MAX, ViewChangePhase};
use crate::wire::{
    AcceptedView, EntryBody, Groups, LogEntry, MemberIncarnation, MembershipMessage, StatusRow, decode_views,
    encode_views,
};
use crate::{
    BROADCAST_BYTES_MAX, BroadcastError, Cx, GROUP_BYTES_MAX, Member, MembershipConfig, MembershipOutput,
    PENDING_MAX, PersistedMembership, View,
};

/// One node's membership state machine. The crate documentation lists its invariants.
pub struct Membership {
    pub(crate) config: MembershipConfig,
    pub(crate) started: Mono,
    pub(crate) links: BTreeMap<NodeId, Incarnation>,
    pub(crate) rows: BTreeMap<NodeId, StatusRow>,
    /// This node's partition, cached until a row changes.
    pub(crate) partition: Option<Vec<MemberIncarnation>>,
    /// The peers that failed to take part in a round. Each counts as unreachable until the given time.
    pub(crate) unresponsive: BTreeMap<NodeId, Mono>,
    /// When this node first made contact with a quorate view that it is not part of.
    pub(crate) joining_since: Option<Mono>,
    pub(crate) view: Option<View>,
    /// Each member's `quorum_request` counter at the time when the view was judged.
    pub(crate) quorum_requests: BTreeMap<NodeId, u64>,
    /// Whether the view must be replaced even if its members are unchanged, because one of its links broke or a round froze it.
    pub(crate) needs_new_view: bool,
    /// Whether a link within the view was lost and has been re-established.
    pub(crate) has_link_reconnected: bool,
    pub(crate) interrupted: bool,
    pub(crate) phase: ViewChangePhase,
    pub(crate) promised: ViewId,
    pub(crate) failed_rounds: u32,
    pub(crate) primary: Option<PrimaryView>,
    pub(crate) attempts: Vec<AcceptedView>,
    /// The nodes that were fresh in any of `attempts`. If such a node has installed that view, it is a continuing member of the next.
    pub(crate) fresh_in_attempts: BTreeSet<NodeId>,
    /// The quorate views that this node has seen but holds no state of.
    pub(crate) past_views: Vec<AcceptedView>,
    /// The writes to stable storage in flight, with their start times.
    pub(crate) pending_persists: VecDeque<(u64, ViewId, Mono)>,
    /// Whether a write to stable storage has timed out. This node stays out of all rounds until its pending writes finish.
    pub(crate) is_storage_stalled: bool,
    pub(crate) persist_number: u64,
    /// Whether this node continued alone after the others were fenced, and has not shared a view with any of them since.
    pub(crate) has_continued_alone: bool,
    /// Whether this node must form a view of itself alone before it merges with other nodes. That view's epoch must exceed every epoch
    /// that those nodes have seen.
    pub(crate) must_renew_view: bool,
    /// This node's undelivered entries, oldest first.
    pub(crate) pending: VecDeque<(u64, EntryBody)>,
    next_local: u64,
    joined: BTreeSet<String>,
    pub(crate) groups: Groups,
    /// Whether `groups` matches the other members' groups. A new member that has not received them yet has delivered nothing.
    pub(crate) has_groups: bool,
    pub(crate) outputs: VecDeque<MembershipOutput>,
}

impl Membership {
    /// Creates the state machine for a node that has just started and has no view.
    pub fn new(cx: &mut Cx<'_>, config: MembershipConfig) -> Self {
        let row = StatusRow {
            node: config.me,
            incarnation: config.incarnation,
            version: 1,
            reaches: Vec::new(),
            state_view: None,
            has_had_view: false,
            is_leaving: false,
            is_waiting: false,
            quorum_request: 0,
            forfeits: None,
            votes: config.votes,
        };

        let promised = ViewId { epoch: config.stored.epoch, proposer: u32::MAX };
        let mut this = Membership {
            started: cx.now,
            links: BTreeMap::new(),
            rows: BTreeMap::from([(config.me, row)]),
            partition: None,
            unresponsive: BTreeMap::new(),
            joining_since: None,
            view: None,
            quorum_requests: BTreeMap::new(),
            needs_new_view: false,
            has_link_reconnected: false,
            interrupted: true,
            phase: ViewChangePhase::Operational,
            promised,
            failed_rounds: 0,
            primary: None,
            attempts: Vec::new(),
            fresh_in_attempts: BTreeSet::new(),
            past_views: decode_views(&config.stored.views),
            pending_persists: VecDeque::new(),
            is_storage_stalled: false,
            persist_number: 0,
            has_continued_alone: false,
            must_renew_view: false,
            pending: VecDeque::new(),
            next_local: 1,
            joined: BTreeSet::new(),
            groups: Groups::new(),
            has_groups: false,
            outputs: VecDeque::new(),
            config,
        };

        this.evaluate_view(cx);
        this
    }

    /// Reports that a link to this incarnation of `peer` is up.
    pub fn peer_up(&mut self, cx: &mut Cx<'_>, peer: NodeId, incarnation: Incarnation) {
        self.links.insert(peer, incarnation);
        let member = self.view.as_ref().and_then(|v| v.member(peer));
        self.has_link_reconnected |= member.is_some_and(|m| m.incarnation == incarnation);

        // The peer is responding now. Its missing reply may have been lost with the previous link.
        self.unresponsive.remove(&peer);
        let rows = self.rows.values().cloned().collect();
        self.send(peer, &MembershipMessage::Rows(rows));
        self.publish_reachability();
        self.evaluate_view(cx);
    }

    /// Reports that the link to `peer` has ended.
    pub fn peer_down(&mut self, cx: &mut Cx<'_>, peer: NodeId) {
        if self.links.remove(&peer).is_none() {
            return;
        }

        if self.view.as_ref().is_some_and(|v| v.member(peer).is_some()) {
            // Messages in flight may be lost, so a new link to the same node does not repair the view. Also notify the nodes whose
            // links are intact, because the lowest node proposes the next view and may not have lost any link itself.
            self.needs_new_view = true;
            self.interrupt();
            self.update_own_row(|row| row.quorum_request += 1);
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
        let (true, Some(message)) = (self.links.contains_key(&peer), MembershipMessage::decode(bytes)) else {
            return;
        };

        match message {
            MembershipMessage::Rows(rows) => {
                self.merge_rows(peer, rows);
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
                self.if_current_view(cx, view, |m| m.sequence_entry(peer, entry));
            }
            MembershipMessage::Ordered { view, index, entry, stable } => {
                self.if_current_view(cx, view, |m| m.handle_ordered(peer, index, entry, stable));
            }
            MembershipMessage::Have { view, have } => self.if_current_view(cx, view, |m| {
                if let Some(primary) = m.primary.as_mut().filter(|p| p.sequencer == m.config.me) {
                    primary.acknowledge(peer, have);
                }
            }),
            MembershipMessage::Stable { view, stable } => self.if_current_view(cx, view, |m| {
                if let Some(primary) = m.primary.as_mut().filter(|p| p.sequencer == peer) {
                    primary.stable = stable.min(primary.log_end()).max(primary.stable);
                }
            }),
        }

        self.deliver();
        self.evaluate_view(cx);
    }

    /// Runs `then` if `view` is current and not frozen. If this node has only accepted `view`, it installs the view first. A
    /// message sent in a view proves that the sender has installed it, which means that all members have accepted it.
    fn if_current_view(&mut self, cx: &mut Cx<'_>, view: ViewId, then: impl FnOnce(&mut Self)) {
        self.handle_commit(cx, view);
        if self.is_flowing() && self.primary.as_ref().is_some_and(|p| p.view == view) {
            then(self);
        }
    }

    /// Whether messages flow: the view is quorate, this node takes part in it, and no view change is in progress.
    fn is_flowing(&self) -> bool {
        let quorate_view = self.view.as_ref().filter(|v| v.quorate).map(|v| v.id);
        let is_active = quorate_view.is_some() && self.primary.as_ref().map(|p| p.view) == quorate_view;
        is_active
            && !self.needs_new_view
            && matches!(self.phase, ViewChangePhase::Operational | ViewChangePhase::Gather { .. })
    }

    /// On the sequencer: assigns an entry its position in the log.
    fn sequence_entry(&mut self, from: NodeId, entry: LogEntry) {
        let me = self.config.me;
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == me) else { return };
        if entry.from != from || !primary.members.iter().any(|m| m.0 == from) {
            return;
        }

        let held_back = match &mut primary.held_back {
            Some(held_back) if !matches!(entry.body, EntryBody::Groups(_)) => {
                held_back.push(entry);
                return;
            }
            held_back => held_back.take(),
        };

        let index = primary.log_end() + 1;
        primary.push(index, entry.clone());

        let view = primary.view;
        let stable = primary.stable;
        let others: Vec<NodeId> = primary.members.iter().map(|m| m.0).filter(|&m| m != me).collect();
        let bytes = Bytes::from(MembershipMessage::Ordered { view, index, entry, stable }.encode());

        for to in others {
            self.outputs.push_back(MembershipOutput::Send { to, bytes: bytes.clone() });
        }

        if let Some(primary) = &mut self.primary {
            primary.acknowledge(me, index);
        }

        for entry in held_back.into_iter().flatten() {
            self.sequence_entry(entry.from, entry);
        }
    }

    fn handle_ordered(&mut self, from: NodeId, index: u64, entry: LogEntry, stable: u64) {
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == from) else { return };
        if primary.push(index, entry) {
            primary.stable = stable.min(index).max(primary.stable);
            primary.is_update_pending = true;
        }
    }

    /// Delivers the entries that all members have.
    pub(crate) fn deliver(&mut self) {
        while let Some(entry) = self.primary.as_mut().and_then(PrimaryView::deliver) {
            if entry.from == self.config.me && self.pending.front().is_some_and(|p| p.0 == entry.local) {
                self.pending.pop_front();
            }
            self.apply(entry);
        }
    }

    pub(crate) fn apply(&mut self, entry: LogEntry) {
        match entry.body {
            EntryBody::Message { group, bytes } => {
                if self.groups.get(&group).is_some_and(|g| g.contains(&self.config.me)) {
                    let position = self.delivered_position();
                    self.outputs.push_back(MembershipOutput::Deliver {
                        group,
                        from: entry.from,
                        bytes,
                        position,
                    });
                }
            }
            EntryBody::Join(group) => {
                let was_member = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was_member && entry.from != self.config.me {
                    // Inherited groups may still list the node's previous incarnation. All members must report the same events.
                    self.notify_group(&group, Vec::new(), vec![entry.from]);
                }

                self.groups.entry(group.clone()).or_default().insert(entry.from);
                self.notify_group(&group, vec![entry.from], Vec::new());
            }
            EntryBody::Leave(group) => {
                let was_member = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was_member {
                    self.notify_group(&group, Vec::new(), vec![entry.from]);
                }
            }
            EntryBody::Groups(groups) => {
                if !std::mem::replace(&mut self.has_groups, true) {
                    self.groups = groups;
                }
            }
        }
    }

    /// Returns the position of the last delivered entry.
    pub(crate) fn delivered_position(&self) -> u64 {
        self.primary.as_ref().map_or(0, |p| p.delivered)
    }

    /// Removes nodes from all groups.
    pub(crate) fn drop_from_groups(&mut self, departed: &BTreeSet<NodeId>) {
        let names: Vec<String> = self.groups.keys().cloned().collect();
        for name in names {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            let left: Vec<NodeId> = group.intersection(departed).copied().collect();
            group.retain(|n| !departed.contains(n));

            if !left.is_empty() {
                self.notify_group(&name, Vec::new(), left);
            }
        }
    }

    fn notify_group(&mut self, group: &str, joined: Vec<NodeId>, left: Vec<NodeId>) {
        let members: Vec<NodeId> = self.groups.get(group).into_iter().flatten().copied().collect();
        if members.is_empty() {
            self.groups.remove(group);
        }

        let me = self.config.me;
        if members.contains(&me) || left.contains(&me) {
            let group = group.to_owned();
            let position = self.delivered_position();
            self.outputs.push_back(MembershipOutput::Group { group, members, joined, left, position });
        }
    }

    /// Joins a named group. [`MembershipOutput::Group`] follows. Group membership survives view changes but not restarts.
    pub fn join(&mut self, cx: &mut Cx<'_>, group: &str) {
        if group.len() <= GROUP_BYTES_MAX && self.joined.insert(group.to_owned()) {
            self.enqueue(EntryBody::Join(group.to_owned()));
            self.evaluate_view(cx);
        }
    }

    /// Leaves a group.
    pub fn leave(&mut self, cx: &mut Cx<'_>, group: &str) {
        if self.joined.remove(group) {
            self.enqueue(EntryBody::Leave(group.to_owned()));
            self.evaluate_view(cx);
        }
    }

    /// Returns the groups that this node has joined.
    pub fn joined(&self) -> impl Iterator<Item = &str> {
        self.joined.iter().map(String::as_str)
    }

    /// Sends a message to all members of the group, including this node, in total order. The message waits for a quorate view,
    /// survives view changes, and is delivered once.
    pub fn broadcast(&mut self, cx: &mut Cx<'_>, group: &str, bytes: Vec<u8>) -> Result<(), BroadcastError> {
        if !self.joined.contains(group) {
            return Err(BroadcastError::NotJoined);
        }
        if bytes.len() > BROADCAST_BYTES_MAX {
            return Err(BroadcastError::TooLong(bytes.len()));
        }
        if self.pending.len() >= PENDING_MAX {
            return Err(BroadcastError::Full);
        }

        self.enqueue(EntryBody::Message { group: group.to_owned(), bytes });
        self.evaluate_view(cx);
        Ok(())
    }

    fn enqueue(&mut self, body: EntryBody) {
        let local = self.next_local;
        self.next_local += 1;
        self.pending.push_back((local, body.clone()));

        if self.is_flowing() {
            self.submit(local, body);
            self.deliver();
        }
    }

    /// Submits one of this node's entries to the sequencer.
    pub(crate) fn submit(&mut self, local: u64, body: EntryBody) {
        let me = self.config.me;
        let Some((view, to)) = self.primary.as_ref().map(|p| (p.view, p.sequencer)) else { return };
        let entry = LogEntry { from: me, local, body };

        if to == me {
            self.sequence_entry(me, entry);
        } else {
            self.send(to, &MembershipMessage::Data { view, entry });
        }
    }

    /// Requests that quorum be judged again, because the votes of a node or device have changed.
    pub fn reevaluate_quorum(&mut self, cx: &mut Cx<'_>) {
        self.update_own_row(|row| row.quorum_request += 1);
        self.evaluate_view(cx);
    }

    /// Reports that this node has lost the votes that made the current view, or the view being agreed on, quorate. The view stops
    /// immediately on this node and on each node that is notified, and quorum is evaluated again.
    pub fn revoke_view_quorum(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, ViewChangePhase::Operational | ViewChangePhase::Gather { .. }) {
            self.abandon_round(cx);
        }

        self.needs_new_view = true;
        self.interrupt();

        let promised = self.promised;
        self.update_own_row(|row| {
            row.forfeits = Some(promised);
            row.quorum_request += 1;
        });

        self.evaluate_view(cx);
    }

    /// Ends the current view if one of its members has forfeited it ([`Membership::revoke_view_quorum`]).
    pub(crate) fn check_forfeited_view(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| !self.needs_new_view) else { return };
        let row = |m: &Member| self.rows.get(&m.id).filter(|r| r.incarnation == m.incarnation);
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

        let local_member = (self.config.me, self.config.incarnation);
        let known = self.known_views();

        // Skip views that list this incarnation. Either this node already knows such a view, or it never accepted the view, which was
        // therefore never installed.
        let is_new =
            |a: &AcceptedView| !a.members.contains(&local_member) && !known.iter().any(|s| s.view == a.view);
        self.past_views.extend(decode_views(&stored.views).into_iter().filter(is_new));
        self.past_views.drain(..self.past_views.len().saturating_sub(ATTEMPTS_MAX));
    }

    /// Reports that this node has discarded all state from quorate views: its services are stopped, its locks are gone and its
    /// storage is closed. It rejoins as [`crate::MemberStanding::Fresh`].
    pub fn reset(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, ViewChangePhase::Operational | ViewChangePhase::Gather { .. }) {
            // The promise in this round describes state that no longer exists.
            self.abandon_round(cx);
        }

        self.past_views = self.known_views();
        self.primary = None;
        self.attempts.clear();
        self.groups.clear();
        self.pending.clear();

        for group in std::mem::take(&mut self.joined) {
            self.join(cx, &group);
        }

        self.update_own_row(|row| row.state_view = None);
        self.evaluate_view(cx);
    }

    /// Leaves the cluster cleanly, so that the others immediately install a view without this node. This incarnation cannot
    /// rejoin.
    pub fn shut_down(&mut self, cx: &mut Cx<'_>) {
        self.interrupt();
        self.update_own_row(|row| row.is_leaving = true);
        self.evaluate_view(cx);
    }

    /// Returns the next action for the node to perform.
    pub fn poll_output(&mut self) -> Option<MembershipOutput> {
        if self.outputs.is_empty() {
            self.send_pending_updates();
        }
        self.outputs.pop_front()
    }

    /// Sends one acknowledgement for each batch of entries. A member sends the end of its log to the sequencer, and the sequencer
    /// sends the stable position to the members.
    fn send_pending_updates(&mut self) {
        let me = self.config.me;
        let is_flowing = self.is_flowing();
        let Some(primary) = self.primary.as_mut().filter(|p| p.is_update_pending && is_flowing) else {
            return;
        };

        primary.is_update_pending = false;
        let view = primary.view;

        if primary.sequencer == me {
            let stable = primary.stable;
            let others: Vec<NodeId> = primary.members.iter().map(|m| m.0).filter(|&m| m != me).collect();
            for to in others {
                self.send(to, &MembershipMessage::Stable { view, stable });
            }
        } else {
            let to = primary.sequencer;
            let have = primary.log_end();
            self.send(to, &MembershipMessage::Have { view, have });
        }
    }

    /// Returns the current view.
    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Returns the number of this node's undelivered entries.
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Whether messages are currently flowing.
    pub fn is_operational(&self) -> bool {
        !self.interrupted && self.is_flowing()
    }

    /// Whether other nodes report a later quorate view than this node's.
    pub fn is_behind(&self) -> bool {
        self.rows.values().filter_map(|r| r.state_view).max() > self.view.as_ref().map(|v| v.id)
    }

    /// Whether stable storage hangs. This node stays out of the cluster until the storage responds.
    pub fn is_storage_stalled(&self) -> bool {
        self.is_storage_stalled
    }

    /// Returns the members of a group that this node is in.
    pub fn group(&self, name: &str) -> Vec<NodeId> {
        self.groups.get(name).into_iter().flatten().copied().collect()
    }

    pub(crate) fn send(&mut self, to: NodeId, message: &MembershipMessage) {
        self.outputs.push_back(MembershipOutput::Send { to, bytes: message.encode().into() });
    }

    pub(crate) fn send_all(&mut self, to: &[MemberIncarnation], message: &MembershipMessage) {
        let bytes = Bytes::from(message.encode());
        for &(to, _) in to.iter().filter(|m| m.0 != self.config.me) {
            self.outputs.push_back(MembershipOutput::Send { to, bytes: bytes.clone() });
        }
    }

    pub(crate) fn interrupt(&mut self) {
        if !self.interrupted {
            self.interrupted = true;
            self.outputs.push_back(MembershipOutput::Interrupted);
        }
    }

    /// Returns the quorate views that this node knows of.
    fn known_views(&self) -> Vec<AcceptedView> {
        let installed = self.primary.as_ref().map(PrimaryView::as_accepted);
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
    pub(crate) fn persist(&mut self, cx: &mut Cx<'_>, ballot: ViewId) {
        self.persist_number += 1;
        let number = self.persist_number;
        self.pending_persists.push_back((number, ballot, cx.now));

        let views = encode_views(&self.known_views());
        let stored =
            PersistedMembership { epoch: self.promised.epoch, quorum_state: cx.judge.encoded_state(), views };
        self.outputs.push_back(MembershipOutput::Persist { number, stored });
    }
}
