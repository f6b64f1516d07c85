//! What all members know alike: it changes only by what is delivered in the total order, never by what one node sees.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Epoch, Incarnation, NODES_MAX, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Record, Standing, View};

/// Records that are kept.
pub(crate) const HISTORY_MAX: usize = 128;

/// A life of a node among the members: a node that gave its state up begins another one without a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Life {
    pub incarnation: Incarnation,
    /// The view in which it came.
    pub since: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    pub life: Life,
    /// It has this state.
    pub synced: bool,
    /// It was let in: from here on it can do harm.
    pub usable: bool,
}

/// Why somebody is to be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// It was lost from the view before this one without a word.
    Lost(Epoch),
    /// Nobody saw it since the cluster started.
    Unseen,
    /// `fence_node` on that node.
    Requested(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    /// This life and all before it; none where it was never seen.
    pub life: Option<Life>,
    pub cause: Cause,
    /// Who fences it.
    pub carrier: Option<NodeId>,
    /// Methods that failed.
    pub failed: u32,
    /// The last failure.
    pub last: Option<String>,
    /// A new life of it is here.
    pub back: bool,
}

/// A node that was turned off, and is to be turned on again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Asleep {
    pub carrier: NodeId,
    pub method: String,
}

/// A life that came, and who it saw leave without a word.
pub(crate) type Hello = (Life, Vec<(NodeId, Incarnation)>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shared {
    pub members: BTreeMap<NodeId, Known>,
    pub victims: BTreeMap<NodeId, Target>,
    pub asleep: BTreeMap<NodeId, Asleep>,
    /// Who was here since the cluster started.
    pub seen: BTreeSet<NodeId>,
    /// Those that were never seen are dealt with.
    pub screened: bool,
    pub history: VecDeque<Record>,
}

/// What is said in the group. A message that names an epoch counts only in that view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Word {
    /// I am here and know nothing. With it: who I saw leave without a word since I came.
    Hello { epoch: Epoch, incarnation: Incarnation, gone: Vec<(NodeId, Incarnation)> },
    /// What was known when `to` said hello.
    State { epoch: Epoch, to: NodeId, shared: Box<Shared> },
    /// These are not here any more; true: they had said that they leave. In a fence race who was never let in counts too: also that
    /// one may fence, and go on.
    Lost { epoch: Epoch, lives: Vec<(NodeId, Life, bool)>, race: bool },
    /// These never came.
    Unseen(Vec<NodeId>),
    /// I fence it.
    Begin { node: NodeId, life: Option<Life> },
    /// A method failed.
    Failed { life: Option<Life>, record: Record },
    /// It is proven harmless; the method that was used turns it on again.
    Done { life: Option<Life>, record: Record, wake: Option<String> },
    /// I turn it on again, in place of who was to.
    Wake(NodeId),
    /// It was turned on, or does not let itself be.
    Awake(NodeId),
    /// Fence it, whatever it does.
    Request { node: NodeId, life: Life },
    /// I am let in.
    Usable(Life),
    /// I gave everything up, and go.
    Leave(Life),
    /// A switch that I had asked turned it off, and nobody turns it on again by that method: I do.
    Off { node: NodeId, method: String },
    /// The sender has run the `unfence` devices of this configuration. It does not change [`Shared`], because earlier releases log
    /// and ignore it.
    Unfenced { life: Life, config_version: u64 },
}

impl Word {
    pub fn encode(&self) -> Vec<u8> {
        // Serializing owned data into a vector has nothing that could fail.
        postcard::to_stdvec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Word> {
        match postcard::take_from_bytes::<Word>(bytes) {
            Ok((word, [])) => Some(word.readable()),
            _ => None,
        }
    }
}

/// What follows from a word.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Victim(NodeId),
    Begun(NodeId, NodeId),
    Failed(Record),
    Fenced(Option<Life>, Record),
    Unfenced(NodeId, Life),
    Released(NodeId),
}

impl Shared {
    /// The first state, where everybody just came.
    pub fn genesis(hellos: &BTreeMap<NodeId, Hello>, epoch: Epoch) -> Self {
        let mut shared = Shared::default();
        for (&id, (life, _)) in hellos {
            shared.members.insert(id, Known { life: *life, synced: true, usable: false });
            shared.seen.insert(id);
        }
        for &(node, incarnation) in hellos.values().flat_map(|h| &h.1) {
            let here = shared.members.get(&node);
            if here.is_none() && shared.victims.len() < NODES_MAX {
                shared.seen.insert(node);
                shared.lose(node, Some(Life { incarnation, since: Epoch(0) }), Cause::Lost(epoch));
            }
        }
        shared
    }

    /// Whether what is known of a member is about the life that is in this view. A fresh one that has not said hello yet has
    /// nothing, whatever it had before.
    pub fn is_here(&self, view: &View, id: NodeId) -> bool {
        let (Some(known), Some(m)) = (self.members.get(&id), view.member(id)) else { return false };
        let current = m.standing == Standing::Continuing || known.life.since == view.id.epoch;
        m.standing != Standing::Stale && m.incarnation == known.life.incarnation && current
    }

    /// Who can carry something out in this view, by id. Those that are to be fenced themselves only where nobody else is left.
    pub fn able(&self, view: &View) -> Vec<NodeId> {
        let all = self.members.iter().filter(|(id, known)| known.synced && self.is_here(view, **id));
        let all: Vec<NodeId> = all.map(|(&id, _)| id).collect();
        let fit: Vec<NodeId> = all.iter().copied().filter(|&id| !self.is_wanted(id)).collect();
        if fit.is_empty() { all } else { fit }
    }

    /// The present life of a member is to be fenced.
    pub fn is_wanted(&self, id: NodeId) -> bool {
        let life = self.members.get(&id).map(|k| k.life);
        self.victims.get(&id).is_some_and(|v| v.life.is_some() && v.life >= life)
    }

    fn lose(&mut self, node: NodeId, life: Option<Life>, cause: Cause) -> Vec<Event> {
        if let Some(victim) = self.victims.get_mut(&node) {
            if life > victim.life {
                (victim.life, victim.cause) = (life, cause);
            }
            victim.back = false;
            return Vec::new();
        }
        self.asleep.remove(&node);
        let target = Target { life, cause, carrier: None, failed: 0, last: None, back: false };
        self.victims.insert(node, target);
        vec![Event::Victim(node)]
    }

    /// It carries nothing any more.
    fn lay_down(&mut self, node: NodeId) {
        for victim in self.victims.values_mut().filter(|v| v.carrier == Some(node)) {
            victim.carrier = None;
        }
    }

    fn remember(&mut self, record: Record) {
        self.history.push_back(record);
        while self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// What a word changes, the same on every member.
    pub fn apply(&mut self, view: &View, from: NodeId, word: Word) -> Vec<Event> {
        match word {
            Word::Hello { epoch, incarnation, .. } => {
                self.hello(view, from, Life { incarnation, since: epoch })
            }
            Word::State { epoch, to, .. } => {
                let known = self.members.get_mut(&to).filter(|k| k.life.since == epoch);
                if let Some(known) = known.filter(|_| epoch == view.id.epoch) {
                    known.synced = true;
                }
                Vec::new()
            }
            Word::Lost { epoch, lives, race } => {
                let events = self.lost(epoch, lives, race);
                self.carry(view, from, events)
            }
            Word::Unseen(nodes) if !self.screened => {
                self.screened = true;
                let missing: Vec<NodeId> =
                    nodes.into_iter().take(NODES_MAX).filter(|n| !self.seen.contains(n)).collect();
                let lose = |n| self.lose(n, None, Cause::Unseen);
                let events = missing.into_iter().flat_map(lose).collect();
                self.carry(view, from, events)
            }
            Word::Unseen(_) | Word::Unfenced { .. } => Vec::new(),
            Word::Begin { node, life } => self.begin(view, from, node, life),
            Word::Failed { life, record } => {
                let Some(victim) = self.victims.get_mut(&record.node).filter(|v| v.life == life) else {
                    return Vec::new();
                };
                victim.failed = victim.failed.saturating_add(1);
                victim.last = record.why.clone();
                self.remember(record.clone());
                vec![Event::Failed(record)]
            }
            Word::Done { life, record, wake } => self.done(from, life, record, wake),
            Word::Wake(node) => {
                let able = self.able(view);
                let asleep = self.asleep.get_mut(&node).filter(|a| !able.contains(&a.carrier));
                if let Some(asleep) = asleep.filter(|_| able.contains(&from)) {
                    asleep.carrier = from;
                }
                Vec::new()
            }
            Word::Awake(node) => {
                self.asleep.remove(&node);
                Vec::new()
            }
            Word::Off { node, method } => {
                if !self.victims.contains_key(&node) {
                    self.asleep.entry(node).or_insert(Asleep { carrier: from, method });
                }
                Vec::new()
            }
            Word::Request { node, life } => self.request(view, from, node, life),
            Word::Usable(life) => {
                let known = self.members.get_mut(&from).filter(|k| k.life == life && !k.usable);
                let let_in = known.map(|k| k.usable = true).is_some();
                if let_in { vec![Event::Unfenced(from, life)] } else { Vec::new() }
            }
            Word::Leave(life) => {
                if self.members.get(&from).is_some_and(|k| k.life == life) {
                    self.members.remove(&from);
                    self.lay_down(from);
                }
                vec![Event::Released(from)]
            }
        }
    }

    fn hello(&mut self, view: &View, from: NodeId, life: Life) -> Vec<Event> {
        let here = view.active_members().any(|m| m.id == from && m.incarnation == life.incarnation);
        let known = self.members.get(&from).copied();
        if life.since != view.id.epoch || !here || known.is_some_and(|k| k.life == life) {
            return Vec::new();
        }
        self.members.insert(from, Known { life, synced: false, usable: false });
        self.seen.insert(from);
        self.lay_down(from);
        let old = known.filter(|k| k.usable);
        let events =
            old.map(|k| self.lose(from, Some(k.life), Cause::Lost(view.id.epoch))).unwrap_or_default();
        if let Some(victim) = self.victims.get_mut(&from) {
            victim.back = true;
        }
        events
    }

    fn lost(&mut self, epoch: Epoch, lives: Vec<(NodeId, Life, bool)>, race: bool) -> Vec<Event> {
        let mut events = Vec::new();
        for (node, life, clean) in lives {
            let known = self.members.get(&node).copied().filter(|k| k.life == life);
            if known.is_none() && !race {
                continue;
            }
            self.members.remove(&node);
            self.lay_down(node);
            if let Some(victim) = self.victims.get_mut(&node).filter(|_| !clean) {
                victim.back = false;
            }
            // Who was never let in had nothing that it could do harm with.
            if !clean && (race || known.is_some_and(|k| k.usable)) {
                events.extend(self.lose(node, Some(life), Cause::Lost(epoch)));
            }
        }
        events
    }

    /// Who says first that somebody is lost fences it.
    fn carry(&mut self, view: &View, from: NodeId, mut events: Vec<Event>) -> Vec<Event> {
        for event in events.clone() {
            if let Event::Victim(node) = event {
                let life = self.victims.get(&node).and_then(|v| v.life);
                events.extend(self.begin(view, from, node, life));
            }
        }
        events
    }

    fn begin(&mut self, view: &View, from: NodeId, node: NodeId, life: Option<Life>) -> Vec<Event> {
        let able = self.able(view);
        let Some(victim) = self.victims.get_mut(&node).filter(|v| v.life == life) else { return Vec::new() };
        // Nobody fences itself, but for what is left of an earlier life.
        let itself = from == node && !victim.back;
        if victim.carrier.is_some_and(|c| able.contains(&c)) || !able.contains(&from) || itself {
            return Vec::new();
        }
        victim.carrier = Some(from);
        vec![Event::Begun(node, from)]
    }

    fn done(&mut self, from: NodeId, life: Option<Life>, record: Record, wake: Option<String>) -> Vec<Event> {
        let node = record.node;
        let later = self.victims.get(&node).is_some_and(|v| v.life > life);
        if let Some(method) = wake.filter(|_| !later) {
            self.asleep.insert(node, Asleep { carrier: from, method });
        }
        // A later life is not ended by what was done to an earlier one, and none is ended twice.
        if later || !self.victims.contains_key(&node) {
            return Vec::new();
        }
        self.victims.remove(&node);
        if self.members.get(&node).is_some_and(|k| Some(k.life) <= life) {
            self.members.remove(&node);
            self.lay_down(node);
        }
        self.remember(record.clone());
        vec![Event::Fenced(life, record)]
    }

    fn request(&mut self, view: &View, from: NodeId, node: NodeId, life: Life) -> Vec<Event> {
        let somebody = self.able(view).iter().any(|&id| id != node && !self.is_wanted(id));
        if !somebody || self.members.get(&node).is_none_or(|k| k.life != life) {
            return Vec::new();
        }
        self.lose(node, Some(life), Cause::Requested(from))
    }
}
