//! The machine: what comes in, and how a node comes to know what the others know. What it does for others is in
//! [`crate::carry`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Epoch, Incarnation, Mono, NodeId};
use ha_conf::ClusterConf;

use crate::drill::Drill;
use crate::job::{Call, FenceJob, Late};
use crate::offline::OfflineFencing;
use crate::state::{Event, Hello, Life, Shared, Word};
use crate::unfence::Unfencing;
use crate::{Alone, Cx, Output, Proof, Record, Refusal, Slower, Standing, View};

/// Words that a newcomer keeps until it knows what they are about.
const BACKLOG_MAX: usize = 4096;

/// What a node does that does not know the others' state yet.
#[derive(Debug, Default)]
pub(crate) struct Greeting {
    /// It said hello in this view.
    said: bool,
    /// Who did, in this view.
    heard: BTreeMap<NodeId, Hello>,
    /// What was said since this node's own hello.
    backlog: Option<Vec<(NodeId, Word)>>,
    /// Who left without a word since this node came.
    gone: BTreeSet<(NodeId, Incarnation)>,
}

/// A fence race: of two nodes, this one went on alone to fence the other one. Here is what both had agreed on before.
#[derive(Debug)]
pub(crate) struct Race {
    shared: Option<Shared>,
    agreed: Option<View>,
    /// What was said before they lost each other, and is delivered as they meet again.
    heard: Vec<(NodeId, Vec<u8>)>,
}

impl Race {
    /// The epoch of the last view that both were in.
    pub fn since(&self) -> Epoch {
        self.agreed.as_ref().map(|view| view.id.epoch).unwrap_or_default()
    }
}

/// See the crate.
#[derive(Debug)]
pub struct Fence {
    pub(crate) me: NodeId,
    pub(crate) conf: ClusterConf,
    pub(crate) view: Option<View>,
    /// The last quorate one: what is said belongs to it until there is another, whatever views were between.
    agreed: Option<View>,
    pub(crate) race: Option<Race>,
    /// It is one that began with this node's start.
    pub(crate) alone: Option<Alone>,
    /// When this node went on after it had stood still.
    pub(crate) woke: Option<Mono>,
    /// In a fence race, whose life was fenced.
    pub(crate) ended: BTreeMap<NodeId, Incarnation>,
    /// The view is about to be replaced: nothing new is begun.
    pub(crate) interrupted: bool,
    group: BTreeSet<NodeId>,
    greeting: Greeting,
    /// What all members know; none before this one does.
    pub(crate) shared: Option<Shared>,
    /// Since when.
    pub(crate) synced: Mono,
    /// This node's words that are not delivered yet.
    pub(crate) flight: Vec<Word>,
    /// Since when this node knows of each victim.
    pub(crate) learned: BTreeMap<NodeId, Mono>,
    /// Until when lost nodes may act that may not have heard of it.
    pub(crate) acting: BTreeMap<NodeId, Mono>,
    /// Nodes came, and with them a quorum: since when, and who of those before is missing and may be about to come, too.
    pub(crate) awaited: Option<(Mono, BTreeSet<NodeId>)>,
    /// Who may only be slower, if it is missing at the cluster's start.
    pub(crate) slower: BTreeMap<NodeId, Slower>,
    /// When each node was last known to be turned on again.
    pub(crate) woken: BTreeMap<NodeId, Mono>,
    /// Members that said that they leave.
    pub(crate) clean: BTreeSet<(NodeId, Life)>,
    pub(crate) jobs: BTreeMap<NodeId, FenceJob>,
    pub(crate) late: BTreeMap<u64, Late>,
    /// Who may be turned off yet.
    pub(crate) calls: BTreeMap<u64, Call>,
    /// Successes of devices that were given up, while another device may still turn the node off.
    pub(crate) proofs: BTreeMap<NodeId, Late>,
    /// Turned off, or one of several supplies was, by a method that was given up: it turns them on again, however the node is
    /// fenced then, and by whom.
    pub(crate) off: BTreeSet<(NodeId, String)>,
    /// Nodes that an operator confirmed to be off while the starting cluster still waited for them.
    pub(crate) confirmed_off: BTreeMap<NodeId, Record>,
    pub(crate) unfencing: Unfencing,
    pub(crate) offline: OfflineFencing,
    pub(crate) drill: Option<Drill>,
    pub(crate) last_id: u64,
    pub(crate) outputs: VecDeque<Output>,
}

impl Fence {
    /// A node that just started. To take part says that nothing of its earlier lives runs any more: no service, no mount, no
    /// write on its way.
    pub fn new(_cx: Cx, me: NodeId, conf: &ClusterConf) -> Self {
        Fence {
            me,
            conf: conf.clone(),
            view: None,
            agreed: None,
            race: None,
            alone: None,
            woke: None,
            ended: BTreeMap::new(),
            interrupted: true,
            group: BTreeSet::new(),
            greeting: Greeting::default(),
            shared: None,
            synced: Mono::ZERO,
            flight: Vec::new(),
            learned: BTreeMap::new(),
            acting: BTreeMap::new(),
            awaited: None,
            slower: BTreeMap::new(),
            woken: BTreeMap::new(),
            clean: BTreeSet::new(),
            jobs: BTreeMap::new(),
            late: BTreeMap::new(),
            calls: BTreeMap::new(),
            proofs: BTreeMap::new(),
            off: BTreeSet::new(),
            confirmed_off: BTreeMap::new(),
            unfencing: Unfencing::default(),
            offline: OfflineFencing::default(),
            drill: None,
            last_id: 0,
            outputs: VecDeque::new(),
        }
    }

    /// The present view is about to be replaced. What a device was asked for goes on; nothing new is begun.
    pub fn interrupted(&mut self, _cx: Cx) {
        self.interrupted = true;
    }

    /// This node has stood still for [`crate::STANDSTILL`] or longer, and goes on.
    pub fn stood_still(&mut self, cx: Cx) {
        self.woke = Some(cx.now);
    }

    /// One of two nodes is alone, and fences the other one before it may go on: a view that counts as quorate for that. What
    /// it says then only itself hears ([`Fence::said_alone`]). Where they meet again before a device was asked, all is as it
    /// was. `alone`: it has just started, and has no state.
    pub fn race(&mut self, cx: Cx, mut view: View, alone: Option<Alone>) {
        if alone.is_some() {
            self.group = BTreeSet::from([self.me]);
            self.go_on_alone(&mut view);
        }
        self.alone = alone;
        let mut proofs = Vec::new();
        if self.race.is_none() {
            self.ended.clear();
            proofs = self.abandon_broadcasts();
        }
        let before = || Race { shared: self.shared.clone(), agreed: self.agreed.clone(), heard: Vec::new() };
        let race = self.race.take().unwrap_or_else(before);
        self.race = Some(race);
        self.enter(cx, view);
        // A node that had to forget its state has no proofs either.
        proofs.retain(|proof| self.flight.contains(proof));
        self.repeat_proofs(&proofs);
    }

    pub(crate) fn is_in_race(&self) -> bool {
        self.race.is_some()
    }

    /// What all members know, and the view that it is about. What a node finds out in a fence race it may have to forget.
    pub(crate) fn agreed(&self) -> Option<(&Shared, &View)> {
        let (shared, view) = match &self.race {
            Some(race) => (&race.shared, &race.agreed),
            None => (&self.shared, &self.agreed),
        };
        shared.as_ref().zip(view.as_ref())
    }

    /// What this node found out since it is alone holds on.
    fn go_on_alone(&mut self, view: &mut View) {
        let before = self.alone.take();
        if let ([own], true) = (&mut view.members[..], before.is_some() && self.shared.is_some()) {
            own.standing = Standing::Continuing;
        }
    }

    /// A view is installed.
    pub fn view(&mut self, cx: Cx, mut view: View) {
        self.go_on_alone(&mut view);
        if view.quorate
            && let Some(race) = self.race.take()
        {
            let mut others = view.active_members().filter(|m| m.id != self.me);
            if others.any(|m| m.standing == Standing::Continuing) {
                (self.shared, self.agreed) = (race.shared, race.agreed);
            }
            for (from, bytes) in race.heard {
                self.hear(cx, from, &bytes);
            }
        }
        self.enter(cx, view);
    }

    fn enter(&mut self, cx: Cx, view: View) {
        let standing = view.member(self.me).map_or(Standing::Stale, |m| m.standing);
        if standing != Standing::Continuing {
            self.forget(cx);
        }
        self.wait_for_others(cx, &view);
        let clean = |id: &NodeId| view.left_cleanly.contains(id);
        if view.quorate {
            if let Some(shared) = &self.shared {
                let left = shared.members.iter().filter(|(id, _)| clean(id));
                self.clean.extend(left.map(|(&id, known)| (id, known.life)));
            } else {
                self.greeting.gone.extend(view.left.iter().filter(|(id, _)| !clean(id)));
            }
        } else {
            self.abandon(cx);
        }
        if view.quorate || standing != Standing::Continuing {
            let gone = std::mem::take(&mut self.greeting.gone);
            self.greeting = Greeting { gone, ..Greeting::default() };
        }
        // Who came anew is not in the group yet, whoever it was before. Groups change with quorate views alone.
        if view.quorate && self.race.is_none() {
            self.group.retain(|&id| view.member(id).is_some_and(|m| m.standing == Standing::Continuing));
        }
        self.interrupted = false;
        if view.quorate {
            self.agreed = Some(view.clone());
        }
        self.view = Some(view);
        self.work(cx);
    }

    /// A network that heals does not connect all nodes at the same moment: the first of them are a quorum already.
    fn wait_for_others(&mut self, cx: Cx, view: &View) {
        let (Some(before), Some(shared)) = (&self.view, &self.shared) else { return };
        let came = view.members.iter().any(|m| before.member(m.id).is_none());
        if view.quorate && !before.quorate && came {
            self.awaited = Some((cx.now, shared.members.keys().copied().collect()));
        }
        if let Some((_, missing)) = &mut self.awaited {
            missing.retain(|&id| view.member(id).is_none());
        }
    }

    /// A node that is about to be lost was heard a moment ago, and may act until then: no device is asked before that.
    pub fn acts(&mut self, node: NodeId, until: Mono) {
        self.acting.insert(node, until);
    }

    /// If that node is missing at the cluster's start, it is waited for longer.
    pub fn expect(&mut self, node: NodeId, why: Slower) {
        self.slower.entry(node).and_modify(|known| *known = why.max(*known)).or_insert(why);
    }

    /// The members of the group `fence` are others.
    pub fn group(&mut self, cx: Cx, members: &[NodeId]) {
        self.group = members.iter().copied().collect();
        self.work(cx);
    }

    /// Whatever this node knew is not true any more.
    fn forget(&mut self, cx: Cx) {
        if self.shared.take().is_some() {
            self.greeting.gone.clear();
        }
        self.flight.clear();
        self.confirmed_off.clear();
        self.learned.clear();
        self.awaited = None;
        self.clean.clear();
        self.abandon(cx);
        self.late.clear();
        self.proofs.clear();
    }

    /// Says hello once all can hear it: who is in the view and not in the group yet would miss it.
    fn greet(&mut self) {
        let Some(view) = self.view.as_ref().filter(|v| v.quorate && !self.interrupted) else { return };
        let all = view.active_members().all(|m| self.group.contains(&m.id));
        let me = view.active_members().find(|m| m.id == self.me);
        if let (Some(me), true, false, None) = (me, all, self.greeting.said, &self.shared) {
            let gone = self.greeting.gone.iter().copied().collect();
            let word = Word::Hello { epoch: view.id.epoch, incarnation: me.incarnation, gone };
            self.greeting.said = true;
            self.say(word);
        }
    }

    /// Broadcasts, unless the same is on its way.
    pub(crate) fn say(&mut self, word: Word) {
        if !self.flight.contains(&word) {
            self.outputs.push_back(Output::Broadcast(word.encode()));
            self.flight.push(word);
        }
    }

    /// A broadcast of the group `fence`, in the total order.
    pub fn delivered(&mut self, cx: Cx, from: NodeId, bytes: &[u8]) {
        match &mut self.race {
            Some(race) => race.heard.push((from, bytes.to_vec())),
            None => {
                self.hear(cx, from, bytes);
                self.work(cx);
            }
        }
    }

    /// A broadcast of this node in a fence race: nobody else hears it.
    pub fn said_alone(&mut self, cx: Cx, bytes: &[u8]) {
        self.hear(cx, self.me, bytes);
        self.work(cx);
    }

    fn hear(&mut self, cx: Cx, from: NodeId, bytes: &[u8]) {
        let (Some(mut word), Some(view)) = (Word::decode(bytes), self.agreed.clone()) else {
            self.log(format!("a message of {} is not understood: another version?", self.name(from)));
            return;
        };
        if from == self.me
            && let Some(n) = self.flight.iter().position(|w| *w == word)
        {
            self.flight.remove(n);
        }
        if let Word::Lost { race, .. } = &mut word {
            // Nobody else hears what is said in one.
            *race &= self.is_in_race();
        }
        if self.shared.is_some() {
            self.apply(cx, &view, from, word);
        } else {
            self.listen(cx, &view, from, word);
        }
    }

    /// Changes what is known, and answers those who know nothing.
    fn apply(&mut self, cx: Cx, view: &View, from: NodeId, word: Word) {
        let Some(shared) = &mut self.shared else { return };
        self.woken.extend(shared.asleep.keys().map(|&id| (id, cx.now)));
        let asks = matches!(word, Word::Hello { epoch, .. } if epoch == view.id.epoch);
        match &word {
            Word::Unfenced { life, config_version } => self.unfencing.report(from, *life, *config_version),
            Word::Done { life: None, record, .. }
                if record.proof == Proof::Acknowledged && !shared.screened =>
            {
                self.confirmed_off.insert(record.node, record.clone());
            }
            _ => {}
        }
        let events = shared.apply(view, from, word);
        let known = shared.members.get(&from).is_some_and(|k| k.synced);
        if asks && !known && shared.able(view).first() == Some(&self.me) {
            let shared = Box::new(shared.clone());
            self.say(Word::State { epoch: view.id.epoch, to: from, shared });
        }
        for event in events {
            self.happened(cx, event);
        }
    }

    /// What a node hears that knows nothing yet.
    fn listen(&mut self, cx: Cx, view: &View, from: NodeId, word: Word) {
        match word {
            Word::Hello { epoch, incarnation, ref gone } if epoch == view.id.epoch => {
                let life = Life { incarnation, since: epoch };
                self.greeting.heard.insert(from, (life, gone.clone()));
                if from == self.me {
                    self.greeting.backlog = Some(Vec::new());
                } else if let Some(backlog) = &mut self.greeting.backlog {
                    backlog.push((from, word));
                }
                // Nobody is left who knows more.
                if view.active_members().all(|m| self.greeting.heard.contains_key(&m.id)) {
                    let shared = Shared::genesis(&self.greeting.heard, epoch);
                    self.know(cx, shared);
                }
            }
            Word::State { epoch, to, shared } if (epoch, to) == (view.id.epoch, self.me) => {
                let Some(backlog) = self.greeting.backlog.take() else { return };
                self.know(cx, *shared);
                for (from, word) in backlog {
                    self.apply(cx, view, from, word);
                }
                self.apply(cx, view, from, Word::State { epoch, to, shared: Box::default() });
            }
            word => {
                if let Some(backlog) = &mut self.greeting.backlog {
                    backlog.push((from, word));
                }
            }
        }
        if self.greeting.backlog.as_ref().is_some_and(|b| b.len() > BACKLOG_MAX) {
            self.greeting.backlog = None;
            self.log("nobody answers, and too much is said: waits for the next view".into());
        }
    }

    fn know(&mut self, cx: Cx, shared: Shared) {
        self.greeting.gone.clear();
        self.synced = cx.now;
        self.learned = shared.victims.keys().map(|&id| (id, cx.now)).collect();
        for (&node, known) in shared.members.iter().filter(|(_, known)| known.usable) {
            self.outputs.push_back(Output::Unfenced {
                node,
                incarnation: known.life.incarnation,
                epoch: known.life.since,
            });
        }
        self.woken = shared.asleep.keys().map(|&id| (id, cx.now)).collect();
        self.shared = Some(shared);
    }

    fn happened(&mut self, cx: Cx, event: Event) {
        match event {
            Event::Victim(node) => {
                self.learned.insert(node, cx.now);
            }
            Event::Begun(node, by) if by != self.me => {
                self.log(format!("fencing {:?} deferred to {:?}", self.name(node), self.name(by)));
            }
            Event::Begun(..) => {}
            Event::Failed(record) => {
                self.offline.results.remove(&record.node);
                let (name, why) = (self.name(record.node), record.why.unwrap_or_default());
                self.log(format!("fence {name:?} failed: {}: {why}", record.by));
            }
            Event::Fenced(life, record) => {
                let node = record.node;
                self.learned.remove(&node);
                self.confirmed_off.remove(&node);
                self.offline.results.remove(&node);
                if record.proof == Proof::Acknowledged {
                    self.leave_off(node);
                }
                let name = self.name(node);
                self.log(match record.proof {
                    Proof::Devices => format!("fence {name:?} success"),
                    Proof::Acknowledged => {
                        format!("fence {name:?} overridden by administrator intervention: {}", record.by)
                    }
                    Proof::Returned => format!("averting fence of node {name:?}: {}", record.by),
                });
                let (incarnation, epoch) = (life.map(|l| l.incarnation), life.map(|l| l.since));
                self.ended.extend(incarnation.map(|i| (node, i)));
                self.outputs.push_back(Output::Fenced {
                    node,
                    incarnation,
                    epoch: epoch.unwrap_or_default(),
                });
                let here = self.shared.as_ref().is_some_and(|s| s.members.contains_key(&self.me));
                if node == self.me && !here {
                    self.outputs.push_back(Output::Evicted);
                }
            }
            Event::Unfenced(node, Life { incarnation, since: epoch }) => {
                self.log(format!("unfence {:?} success", self.name(node)));
                self.outputs.push_back(Output::Unfenced { node, incarnation, epoch });
            }
            Event::Released(node) if node == self.me => self.outputs.push_back(Output::Released),
            Event::Released(_) => {}
        }
    }

    /// `fence_ack_manual`: a person says that the node is off.
    pub fn acknowledge(&mut self, cx: Cx, node: NodeId) -> Result<(), Refusal> {
        let shared = self.shared.as_ref().ok_or(Refusal::NotThere)?;
        let life = match shared.victims.get(&node) {
            Some(victim) => victim.life,
            None if !shared.screened && !shared.seen.contains(&node) => None,
            None => return Err(Refusal::NoVictim(self.name(node))),
        };
        let record = Record {
            node,
            master: self.me,
            unix: cx.unix,
            proof: Proof::Acknowledged,
            by: format!("fence_ack_manual on {}", self.name(self.me)),
            success: true,
            why: None,
            took_ms: self.waited_ms(cx, node),
        };
        self.say(Word::Done { life, record, wake: None });
        Ok(())
    }

    /// `fence_node`: fence it now, whatever it does.
    pub fn request(&mut self, cx: Cx, node: NodeId) -> Result<(), Refusal> {
        let (true, Some(shared), Some(view)) = (self.flows(), &self.shared, &self.view) else {
            return Err(Refusal::NotThere);
        };
        if shared.victims.get(&node).is_some_and(|v| !v.back) {
            return Ok(());
        }
        let known = shared.members.get(&node).ok_or_else(|| Refusal::NoMember(self.name(node)))?;
        if !shared.able(view).iter().any(|&id| id != node) {
            return Err(Refusal::NobodyLeft(self.name(node)));
        }
        let life = known.life;
        self.say(Word::Request { node, life });
        self.work(cx);
        Ok(())
    }

    /// This node gave up all that it could do harm with, and goes: [`Output::Released`] follows.
    pub fn leave(&mut self, _cx: Cx) {
        let own = self.shared.as_ref().and_then(|s| s.members.get(&self.me)).map(|k| k.life);
        match own {
            Some(life) => self.say(Word::Leave(life)),
            None => self.outputs.push_back(Output::Released),
        }
    }

    /// Another configuration.
    pub fn configure(&mut self, cx: Cx, conf: &ClusterConf) {
        self.note_unfence_changes(conf);
        self.conf = conf.clone();
        self.replan(cx);
    }

    /// Plans waiting jobs again. Jobs that have started finish first.
    pub(crate) fn replan(&mut self, cx: Cx) {
        self.jobs.retain(|_, job| job.is_touching() || job.proven);
        self.work(cx);
    }

    /// Time has passed.
    pub fn tick(&mut self, cx: Cx) {
        self.work(cx);
    }

    /// What to do next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Does what is to be done now.
    pub(crate) fn work(&mut self, cx: Cx) {
        self.expire(cx);
        self.go_on_drilling(cx);
        self.advance_offline(cx);
        self.greet();
        if self.flows() {
            self.lead(cx);
            self.reconcile(cx);
        }
        let flows = self.flows();
        let ready = self.jobs.iter().filter(|(_, job)| flows || job.proven);
        for node in ready.map(|(&node, _)| node).collect::<Vec<_>>() {
            self.advance(cx, node);
        }
    }

    /// Things may be begun: the view is quorate, and this node takes part in it and was not fenced itself.
    pub(crate) fn flows(&self) -> bool {
        let known = self.shared.as_ref().is_some_and(|s| s.members.contains_key(&self.me));
        known && !self.interrupted && self.view.as_ref().is_some_and(|v| v.quorate)
    }

    pub(crate) fn waited_ms(&self, cx: Cx, node: NodeId) -> u64 {
        let since = self.learned.get(&node).copied().unwrap_or(cx.now);
        u64::try_from(cx.now.since(since).as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn log(&mut self, text: String) {
        self.outputs.push_back(Output::Log(text));
    }

    pub(crate) fn name(&self, node: NodeId) -> String {
        self.conf.node(node).map_or_else(|| format!("node {node}"), |n| n.name.clone())
    }
}
