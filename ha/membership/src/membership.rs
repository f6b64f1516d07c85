//! The machine: what comes in, the log in a view, groups. How views change is in [`crate::change`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Incarnation, Mono, NodeId, ViewId};
use bytes::Bytes;

use crate::change::{ATTEMPTS_MAX, Phase};
use crate::log::Primary;
use crate::wire::{Attempt, Body, Entry, Groups, Life, Row, Wire, decode_views, encode_views};
use crate::{
    BROADCAST_BYTES_MAX, BroadcastError, Cx, GROUP_BYTES_MAX, Member, MembershipConfig, Output, PENDING_MAX,
    Stored, View,
};

/// See the crate.
pub struct Membership {
    pub(crate) config: MembershipConfig,
    pub(crate) started: Mono,
    pub(crate) links: BTreeMap<NodeId, Incarnation>,
    pub(crate) rows: BTreeMap<NodeId, Row>,
    /// What follows from the rows, until one changes.
    pub(crate) part: Option<Vec<Life>>,
    /// Peers that did not take part in a round, and until when they count as out of reach.
    pub(crate) deaf: BTreeMap<NodeId, Mono>,
    /// Since when this node meets a quorate view that it is not in.
    pub(crate) meets: Option<Mono>,
    pub(crate) view: Option<View>,
    /// Wishes that the view was judged with.
    pub(crate) wishes: BTreeMap<NodeId, u64>,
    /// A link within the view broke, or a round froze it: it ends, whoever is there.
    pub(crate) broken: bool,
    /// A link within the view was lost, and there is another one.
    pub(crate) regained: bool,
    pub(crate) interrupted: bool,
    pub(crate) phase: Phase,
    pub(crate) promised: ViewId,
    pub(crate) failures: u32,
    pub(crate) primary: Option<Primary>,
    pub(crate) attempts: Vec<Attempt>,
    /// Quorate views that this node saw and holds nothing of.
    pub(crate) past: Vec<Attempt>,
    /// Writes to stable storage under way, and since when.
    pub(crate) persists: VecDeque<(u64, ViewId, Mono)>,
    /// They took too long: this node takes part in nothing until they are done.
    pub(crate) stuck: bool,
    pub(crate) persist_number: u64,
    /// This node went on alone after it outlived the others, and has met none of them since.
    pub(crate) unsure: bool,
    /// Before it does, it begins a view that is later than theirs.
    pub(crate) renews: bool,
    /// This node's entries that are not delivered, oldest first.
    pub(crate) pending: VecDeque<(u64, Body)>,
    next_local: u64,
    joined: BTreeSet<String>,
    pub(crate) groups: Groups,
    /// The groups are those of the others. Who came and was not told yet has delivered nothing.
    pub(crate) informed: bool,
    pub(crate) outputs: VecDeque<Output>,
}

impl Membership {
    /// A node that just started, without a view.
    pub fn new(cx: &mut Cx<'_>, config: MembershipConfig) -> Self {
        let row = Row {
            node: config.me,
            incarnation: config.incarnation,
            version: 1,
            reaches: Vec::new(),
            holds: None,
            settled: false,
            leaves: false,
            waits: false,
            wish: 0,
            forfeits: None,
            weight: config.weight,
        };
        let promised = ViewId { epoch: config.stored.epoch, proposer: u32::MAX };
        let mut this = Membership {
            started: cx.now,
            links: BTreeMap::new(),
            rows: BTreeMap::from([(config.me, row)]),
            part: None,
            deaf: BTreeMap::new(),
            meets: None,
            view: None,
            wishes: BTreeMap::new(),
            broken: false,
            regained: false,
            interrupted: true,
            phase: Phase::Operational,
            promised,
            failures: 0,
            primary: None,
            attempts: Vec::new(),
            past: decode_views(&config.stored.views),
            persists: VecDeque::new(),
            stuck: false,
            persist_number: 0,
            unsure: false,
            renews: false,
            pending: VecDeque::new(),
            next_local: 1,
            joined: BTreeSet::new(),
            groups: Groups::new(),
            informed: false,
            outputs: VecDeque::new(),
            config,
        };
        this.consider(cx);
        this
    }

    /// There is a link to this life of `peer`.
    pub fn peer_up(&mut self, cx: &mut Cx<'_>, peer: NodeId, incarnation: Incarnation) {
        self.links.insert(peer, incarnation);
        let member = self.view.as_ref().and_then(|v| v.member(peer));
        self.regained |= member.is_some_and(|m| m.incarnation == incarnation);
        // What it did not answer may have been lost with the link before; it answers now.
        self.deaf.remove(&peer);
        let rows = self.rows.values().cloned().collect();
        self.send(peer, &Wire::Rows(rows));
        self.say_row();
        self.consider(cx);
    }

    /// The link to `peer` is over.
    pub fn peer_down(&mut self, cx: &mut Cx<'_>, peer: NodeId) {
        if self.links.remove(&peer).is_none() {
            return;
        }
        if self.view.as_ref().is_some_and(|v| v.member(peer).is_some()) {
            // What was on its way may be lost: another link to the same node does not mend the view. Who has lost none hears of
            // that, too: the lowest node proposes the next one.
            self.broken = true;
            self.interrupt();
            self.change_row(|row| row.wish += 1);
        }
        if self.needs(peer) {
            // The round could only run out of time.
            self.give_up(cx);
        }
        self.say_row();
        self.consider(cx);
    }

    /// A message of `peer` came over its link. Whatever it holds.
    pub fn handle_message(&mut self, cx: &mut Cx<'_>, peer: NodeId, bytes: &[u8]) {
        let (true, Some(wire)) = (self.links.contains_key(&peer), Wire::decode(bytes)) else { return };
        match wire {
            Wire::Rows(rows) => {
                self.take_rows(peer, rows);
                if self.is_stranded() {
                    self.give_up(cx);
                }
            }
            Wire::Propose { ballot, members } => self.proposed(cx, peer, ballot, &members),
            Wire::Refuse { ballot, promised } => self.refused(cx, peer, ballot, promised),
            Wire::Promise { ballot, promise } => self.promised_by(cx, peer, ballot, promise),
            Wire::Install(install) => self.offered(cx, peer, install),
            Wire::Accepted { ballot } => self.accepted_by(cx, peer, ballot),
            Wire::Commit { ballot } => self.committed(cx, ballot),
            Wire::Data { view, entry } => self.in_view(cx, view, |m| m.number(peer, entry)),
            Wire::Ordered { view, index, entry, stable } => {
                self.in_view(cx, view, |m| m.ordered(peer, index, entry, stable));
            }
            Wire::Have { view, have } => self.in_view(cx, view, |m| {
                if let Some(primary) = m.primary.as_mut().filter(|p| p.sequencer == m.config.me) {
                    primary.acknowledge(peer, have);
                }
            }),
            Wire::Stable { view, stable } => self.in_view(cx, view, |m| {
                if let Some(primary) = m.primary.as_mut().filter(|p| p.sequencer == peer) {
                    primary.stable = stable.min(primary.have()).max(primary.stable);
                }
            }),
        }
        self.deliver();
        self.consider(cx);
    }

    /// Runs `then` where `view` is the present one and not frozen. Word from a view that was accepted here means that
    /// somebody installed it, so that everybody accepted it.
    fn in_view(&mut self, cx: &mut Cx<'_>, view: ViewId, then: impl FnOnce(&mut Self)) {
        self.committed(cx, view);
        if self.flows() && self.primary.as_ref().is_some_and(|p| p.view == view) {
            then(self);
        }
    }

    /// Messages go: the view is quorate, this node takes part in it, and nobody is changing it.
    fn flows(&self) -> bool {
        let present = self.view.as_ref().filter(|v| v.quorate).map(|v| v.id);
        let active = present.is_some() && self.primary.as_ref().map(|p| p.view) == present;
        active && !self.broken && matches!(self.phase, Phase::Operational | Phase::Gather { .. })
    }

    /// At the sequencer: gives an entry its number.
    fn number(&mut self, from: NodeId, entry: Entry) {
        let me = self.config.me;
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == me) else { return };
        if entry.from != from || !primary.members.iter().any(|m| m.0 == from) {
            return;
        }
        let early = match &mut primary.early {
            Some(early) if !matches!(entry.body, Body::Groups(_)) => {
                early.push(entry);
                return;
            }
            early => early.take(),
        };
        let index = primary.have() + 1;
        primary.push(index, entry.clone());
        let (view, stable) = (primary.view, primary.stable);
        let others: Vec<NodeId> = primary.members.iter().map(|m| m.0).filter(|&m| m != me).collect();
        let bytes = Bytes::from(Wire::Ordered { view, index, entry, stable }.encode());
        for to in others {
            self.outputs.push_back(Output::Send { to, bytes: bytes.clone() });
        }
        if let Some(primary) = &mut self.primary {
            primary.acknowledge(me, index);
        }
        early.into_iter().flatten().for_each(|entry| self.number(entry.from, entry));
    }

    fn ordered(&mut self, from: NodeId, index: u64, entry: Entry, stable: u64) {
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == from) else { return };
        if primary.push(index, entry) {
            primary.stable = stable.min(index).max(primary.stable);
            primary.owes = true;
        }
    }

    /// Hands out everything that all members have.
    pub(crate) fn deliver(&mut self) {
        while let Some(entry) = self.primary.as_mut().and_then(Primary::deliver) {
            if entry.from == self.config.me && self.pending.front().is_some_and(|p| p.0 == entry.local) {
                self.pending.pop_front();
            }
            self.apply(entry);
        }
    }

    pub(crate) fn apply(&mut self, entry: Entry) {
        match entry.body {
            Body::Message { group, bytes } => {
                if self.groups.get(&group).is_some_and(|g| g.contains(&self.config.me)) {
                    let place = self.place();
                    self.outputs.push_back(Output::Deliver { group, from: entry.from, bytes, place });
                }
            }
            Body::Join(group) => {
                let was = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was && entry.from != self.config.me {
                    // That was its life before, which ended with a view that was installed nowhere here.
                    self.tell_group(&group, Vec::new(), vec![entry.from]);
                }
                self.groups.entry(group.clone()).or_default().insert(entry.from);
                self.tell_group(&group, vec![entry.from], Vec::new());
            }
            Body::Leave(group) => {
                let was = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was {
                    self.tell_group(&group, Vec::new(), vec![entry.from]);
                }
            }
            Body::Groups(groups) => {
                if !std::mem::replace(&mut self.informed, true) {
                    self.groups = groups;
                }
            }
        }
    }

    /// The last entry of the log that was delivered.
    pub(crate) fn place(&self) -> u64 {
        self.primary.as_ref().map_or(0, |p| p.delivered)
    }

    /// Takes nodes out of all groups.
    pub(crate) fn drop_from_groups(&mut self, gone: &BTreeSet<NodeId>) {
        let names: Vec<String> = self.groups.keys().cloned().collect();
        for name in names {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            let left: Vec<NodeId> = group.intersection(gone).copied().collect();
            group.retain(|n| !gone.contains(n));
            if !left.is_empty() {
                self.tell_group(&name, Vec::new(), left);
            }
        }
    }

    fn tell_group(&mut self, group: &str, joined: Vec<NodeId>, left: Vec<NodeId>) {
        let members: Vec<NodeId> = self.groups.get(group).into_iter().flatten().copied().collect();
        if members.is_empty() {
            self.groups.remove(group);
        }
        let me = self.config.me;
        if members.contains(&me) || left.contains(&me) {
            let (group, place) = (group.to_owned(), self.place());
            self.outputs.push_back(Output::Group { group, members, joined, left, place });
        }
    }

    /// Joins a named group; [`Output::Group`] follows. Membership outlives views, not restarts.
    pub fn join(&mut self, cx: &mut Cx<'_>, group: &str) {
        if group.len() <= GROUP_BYTES_MAX && self.joined.insert(group.to_owned()) {
            self.offer(Body::Join(group.to_owned()));
            self.consider(cx);
        }
    }

    /// Leaves it.
    pub fn leave(&mut self, cx: &mut Cx<'_>, group: &str) {
        if self.joined.remove(group) {
            self.offer(Body::Leave(group.to_owned()));
            self.consider(cx);
        }
    }

    /// The groups that it joined.
    pub fn joined(&self) -> impl Iterator<Item = &str> {
        self.joined.iter().map(String::as_str)
    }

    /// Sends to all members of the group, this node included, in the total order. It waits for a quorate view, is kept over
    /// changes of views, and is delivered once.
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
        self.offer(Body::Message { group: group.to_owned(), bytes });
        self.consider(cx);
        Ok(())
    }

    fn offer(&mut self, body: Body) {
        let local = self.next_local;
        self.next_local += 1;
        self.pending.push_back((local, body.clone()));
        if self.flows() {
            self.submit(local, body);
            self.deliver();
        }
    }

    /// Gives an entry of this node to the sequencer.
    pub(crate) fn submit(&mut self, local: u64, body: Body) {
        let me = self.config.me;
        let Some((view, to)) = self.primary.as_ref().map(|p| (p.view, p.sequencer)) else { return };
        let entry = Entry { from: me, local, body };
        if to == me {
            self.number(me, entry);
        } else {
            self.send(to, &Wire::Data { view, entry });
        }
    }

    /// Asks for quorum to be judged again: votes changed, or a device's.
    pub fn reconsider(&mut self, cx: &mut Cx<'_>) {
        self.change_row(|row| row.wish += 1);
        self.consider(cx);
    }

    /// This node no longer has what the quorum of the present view stands on, or of the one that is being agreed on: nothing
    /// goes on in it from now on, here and wherever that is heard, and quorum is judged again.
    pub fn forfeit(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Operational | Phase::Gather { .. }) {
            self.give_up(cx);
        }
        self.broken = true;
        self.interrupt();
        let last = self.promised;
        self.change_row(|row| (row.forfeits, row.wish) = (Some(last), row.wish + 1));
        self.consider(cx);
    }

    /// Ends the present view where a member goes on in it no longer ([`Membership::forfeit`]).
    pub(crate) fn heed(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| !self.broken) else { return };
        let row = |m: &Member| self.rows.get(&m.id).filter(|r| r.incarnation == m.incarnation);
        if view.members.iter().filter_map(row).any(|r| r.forfeits >= Some(view.id)) {
            self.broken = true;
            self.interrupt();
        }
    }

    /// Takes over what another voter stored that is not a node: a quorum device. From now on this node speaks for it.
    pub fn recall(&mut self, stored: &Stored) {
        if stored.epoch > self.promised.epoch && stored.is_whole() {
            self.promised = ViewId { epoch: stored.epoch, proposer: u32::MAX };
        }
        let (own, seen) = ((self.config.me, self.config.incarnation), self.seen());
        // A view with this life of this node in it, that it never accepted, was never there.
        let news = |a: &Attempt| !a.members.contains(&own) && !seen.iter().any(|s| s.view == a.view);
        self.past.extend(decode_views(&stored.views).into_iter().filter(news));
        self.past.drain(..self.past.len().saturating_sub(ATTEMPTS_MAX));
    }

    /// This node gave up all state of quorate views (its services are stopped, its locks gone, its storage closed): it comes
    /// back as [`crate::Standing::Fresh`].
    pub fn reset(&mut self, cx: &mut Cx<'_>) {
        if !matches!(self.phase, Phase::Operational | Phase::Gather { .. }) {
            // What was promised in this round speaks of state that is gone.
            self.give_up(cx);
        }
        self.past = self.seen();
        self.primary = None;
        self.attempts.clear();
        self.groups.clear();
        self.pending.clear();
        for group in std::mem::take(&mut self.joined) {
            self.join(cx, &group);
        }
        self.change_row(|row| row.holds = None);
        self.consider(cx);
    }

    /// Leaves the cluster cleanly: the others install a view without this node at once. There is no way back in this life.
    pub fn shut_down(&mut self, cx: &mut Cx<'_>) {
        self.interrupt();
        self.change_row(|row| row.leaves = true);
        self.consider(cx);
    }

    /// What to do next.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.pay();
        }
        self.outputs.pop_front()
    }

    /// Tells the sequencer how far the log reaches, and the members how far it is stable: once for all that came together.
    fn pay(&mut self) {
        let (me, flows) = (self.config.me, self.flows());
        let Some(primary) = self.primary.as_mut().filter(|p| p.owes && flows) else { return };
        primary.owes = false;
        let view = primary.view;
        if primary.sequencer == me {
            let stable = primary.stable;
            let others: Vec<NodeId> = primary.members.iter().map(|m| m.0).filter(|&m| m != me).collect();
            for to in others {
                self.send(to, &Wire::Stable { view, stable });
            }
        } else {
            let (to, have) = (primary.sequencer, primary.have());
            self.send(to, &Wire::Have { view, have });
        }
    }

    /// The present view.
    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Entries of this node that are not delivered yet.
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Whether messages go at the moment.
    pub fn is_operational(&self) -> bool {
        !self.interrupted && self.flows()
    }

    /// Others are in a later quorate view than this node, as they say.
    pub fn is_behind(&self) -> bool {
        self.rows.values().filter_map(|r| r.holds).max() > self.view.as_ref().map(|v| v.id)
    }

    /// Stable storage does not answer: this node takes part in nothing until it does.
    pub fn is_stuck(&self) -> bool {
        self.stuck
    }

    /// Members of a group that this node is in.
    pub fn group(&self, name: &str) -> Vec<NodeId> {
        self.groups.get(name).into_iter().flatten().copied().collect()
    }

    pub(crate) fn send(&mut self, to: NodeId, wire: &Wire) {
        self.outputs.push_back(Output::Send { to, bytes: wire.encode().into() });
    }

    pub(crate) fn send_all(&mut self, to: &[Life], wire: &Wire) {
        let bytes = Bytes::from(wire.encode());
        for &(to, _) in to.iter().filter(|m| m.0 != self.config.me) {
            self.outputs.push_back(Output::Send { to, bytes: bytes.clone() });
        }
    }

    pub(crate) fn interrupt(&mut self) {
        if !self.interrupted {
            self.interrupted = true;
            self.outputs.push_back(Output::Interrupted);
        }
    }

    /// Quorate views that this node knows of.
    fn seen(&self) -> Vec<Attempt> {
        let held = self.primary.as_ref().map(Primary::seen);
        let all = self.past.iter().cloned().chain(held).chain(self.attempts.iter().cloned());
        let mut all: Vec<Attempt> = all.collect();
        all.drain(..all.len().saturating_sub(ATTEMPTS_MAX));
        all
    }

    /// Puts on stable storage what the judge knows now, whatever becomes of the view. Says which [`Output::Persist`] that is.
    pub fn keep(&mut self, cx: &mut Cx<'_>) -> u64 {
        // No view has this id: nothing goes on after it.
        self.persist(cx, ViewId::default());
        self.persist_number
    }

    /// Puts the promised epoch and the judge's knowledge on stable storage; `ballot` goes on after that.
    pub(crate) fn persist(&mut self, cx: &mut Cx<'_>, ballot: ViewId) {
        self.persist_number += 1;
        let number = self.persist_number;
        self.persists.push_back((number, ballot, cx.now));
        let views = encode_views(&self.seen());
        let stored = Stored { epoch: self.promised.epoch, knowledge: cx.judge.knowledge(), views };
        self.outputs.push_back(Output::Persist { number, stored });
    }
}
