//! One lockspace on one node. See the text of the crate.

mod deadlock;
mod holder;
mod master;
mod news;
mod own;
mod recovery;
mod report;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use base::{Life, Mono, NodeId};

use crate::core::{Core, DEMOTED, Done, Door, Effect, ME, Value};
use crate::members::Members;
use crate::name::FAMILIES;
use crate::types::{Change, Completion, Event, LockId, Reply, Status};
use crate::wire::{self, BadFrame, Message, Word};
use deadlock::Search;
use news::Comes;
use recovery::Gather;

/// Locks of this node.
pub const OWN_LOCKS_MAX: usize = 4 << 20;
/// Locks of all nodes that one master takes new ones up to. What others hold already it takes in any case: a new master has to know of it.
pub const LOCKS_MAX: usize = 16 << 20;
/// For how long a resource is kept that nobody has a lock of, with its value block.
const IDLE: Duration = Duration::from_secs(10);
/// How often a lockspace looks after itself.
const TICK: Duration = Duration::from_secs(1);

/// What a lockspace is like on this node.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// The lockspace, as its frames name it: [`crate::lockspace_id`].
    pub id: u32,
    /// So many bytes at the end of a name do not tell families apart. Who gives neighbours such names has them mastered together, so that
    /// the first lock on a new one waits for nobody. Who begins a lockspace says it for all members.
    pub tail: u8,
}

/// Resources that have the same master.
#[derive(Clone, Copy, Debug)]
struct Family {
    master: NodeId,
    /// From which epoch on that one is it. What was written before is about another one, and has no effect.
    since: u64,
    /// How many rebuilds it takes part in: nothing is granted until they are over.
    rebuilds: u16,
    /// Its last master was another one,
    moved: bool,
    /// and somebody was lost before it told this one what it could write.
    is_short: bool,
    /// The last master is lost, with what it knew of resources that nobody had a lock of. They are kept for a while, so for that long a new name may
    /// be an old one.
    is_doubtful: bool,
    /// Who uses it most, by how much more than all others, and how often it was used.
    favourite: u8,
    votes: u32,
    uses: u32,
}

#[derive(Debug)]
enum Standing {
    /// No member.
    Out,
    /// It has to hear first who is master of what.
    Comes(Comes),
    In,
}

/// See the text of the crate.
#[derive(Debug)]
pub struct Lockspace {
    me: NodeId,
    id: u32,
    tail: u8,
    core: Core,
    standing: Standing,
    /// Counts the news that all members hear, alike on all.
    epoch: u64,
    /// How far it had come when this node was in the lockspace last.
    last: u64,
    members: Members,
    /// Lost nodes that are not harmless, in this group or not, as all members know them.
    feared: Vec<Life>,
    /// Until when families are doubtful.
    doubtful_until: Mono,
    families: Vec<Family>,
    gathers: Vec<Gather>,
    is_active: bool,
    acts_until: Mono,
    /// Somebody came, and may get some of the families that nobody uses.
    spreads: bool,
    /// Some family was used so often that it is to be looked by whom.
    has_votes: bool,
    retires: bool,
    /// `retire` was called in this membership. The driver may leave the group at any time, so a new lock would be unprotected.
    is_departing: bool,
    looked: Mono,
    change: Change,
    dying: Vec<LockId>,
    search: Search,
    words: VecDeque<Vec<u8>>,
    events: VecDeque<Event>,
}

impl Lockspace {
    /// One that its group has not heard of yet.
    pub fn new(config: Config) -> Lockspace {
        let Config { me, id, tail } = config;
        let family = Family {
            master: me,
            since: 0,
            rebuilds: 0,
            moved: false,
            is_short: false,
            is_doubtful: false,
            favourite: ME,
            votes: 0,
            uses: 0,
        };
        Lockspace {
            me,
            id,
            tail,
            core: Core::new(),
            standing: Standing::Out,
            epoch: 0,
            last: 0,
            members: Members::new(me),
            feared: Vec::new(),
            doubtful_until: Mono::NEVER,
            families: vec![family; FAMILIES],
            gathers: Vec::new(),
            is_active: false,
            acts_until: Mono::ZERO,
            spreads: false,
            has_votes: false,
            retires: false,
            is_departing: false,
            looked: Mono::ZERO,
            change: Change::default(),
            dying: Vec::new(),
            search: Search::default(),
            words: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Until when it may act, as `ha_node::Node::acts_until` says. Nothing is granted later than that.
    pub fn handle_lease(&mut self, now: Mono, until: Mono) {
        let acted = self.acts(now);
        self.acts_until = until;
        if !acted && self.acts(now) {
            self.go_on(now);
        }
    }

    fn acts(&self, now: Mono) -> bool {
        self.is_active && now < self.acts_until
    }

    /// When to call [`Lockspace::tick`].
    pub fn next_deadline(&self) -> Mono {
        if matches!(self.standing, Standing::In) { self.looked + TICK } else { Mono::NEVER }
    }

    /// Forgets what nobody uses, and gives families to those who use them.
    pub fn tick(&mut self, now: Mono) {
        if now < self.next_deadline() {
            return;
        }
        self.looked = now;
        while let Some((r, since)) = self.core.longest_idle()
            && now.since(since) >= IDLE
        {
            self.core.drop_resource(r);
        }
        if now >= self.doubtful_until {
            self.doubtful_until = Mono::NEVER;
            self.families.iter_mut().for_each(|family| family.is_doubtful = false);
        }
        self.go_on(now);
        self.bury(now);
        self.spread(now);
        self.look_for_long_waits(now);
    }

    /// What a member sent, in order. An error: the connection to it has to end, and [`Lockspace::handle_end`] be called.
    pub fn handle_frame(&mut self, now: Mono, from: NodeId, frame: &[u8]) -> Result<(), BadFrame> {
        let epoch = wire::epoch(frame)?;
        if matches!(self.standing, Standing::Out) {
            return Ok(());
        }
        let link = self.members.link(from);
        if !matches!(self.standing, Standing::In) || link.is_ahead() || epoch > self.epoch {
            return link.keep(frame);
        }
        if !link.hears(epoch) {
            return Ok(());
        }
        self.read(now, from, epoch, frame)
    }

    /// Whether more may come from a node. Until then its connection is not read: it is ahead of this one.
    pub fn takes_frames(&self, from: NodeId) -> bool {
        !self.members.links.get(&from).is_some_and(crate::members::Link::is_ahead)
    }

    fn read(&mut self, now: Mono, from: NodeId, epoch: u64, frame: &[u8]) -> Result<(), BadFrame> {
        let Some(who) = self.members.find(from) else { return Ok(()) };
        for message in wire::messages(frame) {
            self.handle_message(now, (who, from, epoch), message?);
        }
        Ok(())
    }

    /// What came too early, and can be understood now.
    fn read_ahead(&mut self, now: Mono) {
        let nodes: Vec<NodeId> = self.members.links.keys().copied().collect();
        for node in nodes {
            while let Some(frame) = self.members.link(node).take_ahead(self.epoch) {
                let epoch = wire::epoch(&frame).unwrap_or_default();
                if self.read(now, node, epoch, &frame).is_err() {
                    self.handle_end(now, node);
                }
            }
        }
    }

    /// The connection to a node ended, and what was on its way may be lost. Has to be called before anything of the next one comes or
    /// goes.
    pub fn handle_end(&mut self, _now: Mono, peer: NodeId) {
        let link = self.members.link(peer);
        let (since, was_broken) = (link.since, link.is_broken);
        link.end();
        if let Some(since) = since.filter(|_| !was_broken) {
            self.say(&Word::Broken { peer, since });
        }
    }

    /// What is to be sent to a member, in order.
    pub fn poll_frame(&mut self) -> Option<(NodeId, Vec<u8>)> {
        self.members.links.iter_mut().find_map(|(node, link)| Some((*node, link.take()?)))
    }

    /// What is to be said to the group, in order.
    pub fn poll_word(&mut self) -> Option<Vec<u8>> {
        self.words.pop_front()
    }

    /// What users are to hear, in order.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    fn say(&mut self, word: &Word) {
        self.words.push_back(word.encode());
    }

    fn tell(&mut self, to: NodeId, message: &Message<'_>) {
        self.members.link(to).send((self.id, self.epoch), message);
    }

    /// What may be done for a family that this node is master of.
    fn door(&self, now: Mono, family: u16) -> Door {
        if self.families[usize::from(family)].rebuilds == 0 {
            return if self.acts(now) { Door::Open } else { Door::Shut };
        }
        let present = self.members.bits(|m| !m.is_lost);
        let its = self.gathers.iter().filter(|g| g.families.binary_search(&family).is_ok());
        match its.fold(0, |all, g| all | g.awaits) {
            // With nobody left to wait for, it ends as soon as this node may act.
            awaits if awaits == 0 || awaits & present != 0 => Door::Rebuilt,
            _ => Door::Fenced,
        }
    }

    /// Has the core work on a family that this node is master of.
    fn face(&mut self, now: Mono, family: u16) {
        self.core.door = self.door(now, family);
        self.core.is_doubtful = self.families[usize::from(family)].is_doubtful;
    }

    /// Grants what could not be granted for a while.
    fn go_on(&mut self, now: Mono) {
        self.finish(now);
        if !self.acts(now) || self.core.stalled.is_empty() {
            return;
        }
        for r in std::mem::take(&mut self.core.stalled) {
            let resource = self.core.resource_mut(r);
            if std::mem::take(&mut resource.stalled) && self.is_master(self.core.resource(r).family) {
                self.face(now, self.core.resource(r).family);
                if self.core.door == Door::Open {
                    self.core.grant_waiting(now, r);
                    self.core.end_put_off(now, r);
                }
            }
        }
        self.carry_out(None);
    }

    fn is_master(&self, family: u16) -> bool {
        self.families[usize::from(family)].master == self.me
    }

    /// Tells holders what the core decided. What became of `asked`, a lock of this node, is returned instead.
    fn carry_out(&mut self, asked: Option<u64>) -> Option<Completion> {
        let mut reply = None;
        let mut effects = std::mem::take(&mut self.core.effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Done(done) if done.who == ME => {
                    let completion = completion(&done);
                    if asked == Some(done.id) && reply.is_none() {
                        reply = Some(completion);
                    } else {
                        self.events.push_back(Event::Done(completion));
                    }
                }
                Effect::Done(done) => self.answer(&done),
                Effect::Blocks { who: ME, id, token, mode, .. } => {
                    self.events.push_back(Event::Blocks { lock: LockId(id), token, mode });
                }
                Effect::Blocks { who, id, family, mode, .. } => {
                    self.tell_holder(who, &Message::Blocks { family, id, mode });
                }
                Effect::Demoted { who: ME, .. } => {}
                Effect::Demoted { who, id, family } => {
                    self.tell_holder(who, &Message::Demoted { family, id });
                }
            }
        }
        self.core.effects = effects;
        reply
    }

    fn tell_holder(&mut self, who: u8, message: &Message<'_>) {
        if let Some(to) = self.members.get(who).filter(|m| !m.is_lost).map(|m| m.node) {
            self.tell(to, message);
        }
    }

    fn answer(&mut self, done: &Done) {
        let Done { family, id, op, status, mode, marks, .. } = *done;
        let value = Some(done.value).filter(|v| status == Status::Granted && (v.number > 0 || !v.valid));
        self.tell_holder(done.who, &Message::Done { family, id, op, status, mode, marks, value });
    }

    fn reply(&mut self, id: u64) -> Reply {
        self.carry_out(Some(id)).map_or(Reply::Waits(LockId(id)), Reply::Done)
    }
}

impl Completion {
    fn lost(lock: LockId, token: u64) -> Completion {
        let (is_demoted, is_other_mode, is_value_lost) = (false, false, false);
        let (status, mode, value) = (Status::Lost, None, None);
        Completion { lock, token, status, mode, is_demoted, is_other_mode, is_value_lost, value }
    }
}

fn completion(done: &Done) -> Completion {
    let Value { valid, bytes, .. } = done.value;
    let granted = done.status == Status::Granted;
    Completion {
        lock: LockId(done.id),
        token: done.token,
        status: done.status,
        mode: done.mode,
        is_demoted: done.marks & DEMOTED != 0,
        is_other_mode: done.marks & crate::core::ALTMODE != 0,
        is_value_lost: granted && done.reads && !valid,
        value: (granted && done.reads).then_some(bytes),
    }
}
