//! What the group says, in the one order that all members hear.
//!
//! Each of it is an epoch. Who comes asks for the epoch and the masters of all families, and hears what they were at its question; what came
//! since it applies itself, as all others did. Where all who were there before are gone, nobody is left to ask: it begins anew, and waits
//! for the fencing of all who may still hold something.

use std::collections::BTreeSet;

use base::{Life, Mono, NodeId};
use ha_node::group::{Members as Group, News};

use super::recovery::choose;
use super::{Lockspace, Standing};
use crate::core::{ME, Queue};
use crate::members::{Member, Members};
use crate::name::FAMILIES;
use crate::types::{Completion, Event, LockId, Status};
use crate::wire::{Message, Present, Word};

/// News that are kept while this node waits for an answer.
const LATER_MAX: usize = 4096;

/// Each place of the group's order has room for so many news, as bits: more than follow from one.
const NEWS_BITS: u32 = 20;

/// What a node knows that has just come.
#[derive(Debug, Default)]
pub(super) struct Comes {
    /// Who is in the group, and who may still do harm.
    all: Vec<NodeId>,
    feared: Vec<Life>,
    /// Where in the group's order.
    place: u64,
    /// Who may know more, and is there.
    before: BTreeSet<NodeId>,
    /// There was somebody.
    has_met: bool,
    /// Its last question.
    asked: u64,
    /// The last question that all have heard, and who was feared then.
    heard: Option<(u64, Vec<Life>)>,
    later: Vec<News>,
}

impl Comes {
    fn is_answered(&self, me: NodeId, word: &Word) -> bool {
        let asked = self.heard.as_ref().map(|(number, _)| *number);
        matches!(word, Word::State { to, number, .. } if *to == me && Some(*number) == asked)
    }
}

impl Lockspace {
    /// What the group hears.
    pub fn handle_news(&mut self, now: Mono, news: &News) {
        match news {
            News::Active { .. } => {
                self.is_active = true;
                self.go_on(now);
            }
            News::Suspended => self.is_active = false,
            News::Evicted { why } => {
                let is_in = matches!(self.standing, Standing::In);
                self.lose(why);
                if !is_in {
                    // The node comes back once all of its groups have said that they gave up what they had, be that nothing.
                    self.events.push_back(Event::Lost { why: why.clone() });
                }
            }
            News::Ended { why } => self.lose(why),
            News::Members(group) if group.joined.iter().any(|life| life.node == self.me) => {
                self.come(now, group);
            }
            _ => match &mut self.standing {
                Standing::Out => {}
                Standing::Comes(_) => self.learn(now, news),
                Standing::In => {
                    self.apply(now, news);
                    self.read_ahead(now);
                }
            },
        }
    }

    /// Everything is gone that this node had.
    fn lose(&mut self, why: &str) {
        for l in self.core.all().collect::<Vec<_>>() {
            self.core.take(l);
            let lock = self.core.lock_mut(l);
            lock.mode = None;
            if lock.who == ME && lock.pending != crate::core::Pending::Nothing {
                let (lock, token) = (LockId(lock.id), lock.token);
                self.events.push_back(Event::Done(Completion::lost(lock, token)));
            }
            self.core.free(l);
        }
        for family in 0..FAMILIES as u16 {
            self.core.of_family(family).into_iter().for_each(|r| self.core.drop_resource(r));
        }
        self.core.effects.clear();
        self.core.stalled.clear();
        if matches!(self.standing, Standing::In) {
            self.events.push_back(Event::Lost { why: why.to_owned() });
        }
        self.last = self.last.max(self.epoch);
        (self.standing, self.is_active, self.epoch) = (Standing::Out, false, 0);
        self.gathers.clear();
        self.words.clear();
        self.dying.clear();
        (self.retires, self.is_departing, self.spreads) = (false, false, false);
        let links = std::mem::take(&mut self.members.links);
        self.members = Members { links, ..Members::new(self.me) };
        self.members.links.values_mut().for_each(crate::members::Link::close);
    }

    fn come(&mut self, now: Mono, group: &Group) {
        if !matches!(self.standing, Standing::Out) {
            self.lose("this node came to its group anew");
        }
        self.count_change(group);
        let before = group.all.iter().copied().filter(|id| *id != self.me).collect();
        let (all, feared, place) = (group.all.clone(), group.feared.clone(), group.place);
        // An answer to an earlier stay of this node may still come. It has another number, since each stay begins at a place of its own.
        let asked = place << NEWS_BITS;
        self.standing = Standing::Comes(Comes { all, feared, place, before, asked, ..Comes::default() });
        self.ask_or_begin(now);
    }

    fn ask_or_begin(&mut self, now: Mono) {
        let Standing::Comes(comes) = &mut self.standing else { return };
        if comes.before.is_empty() {
            let Comes { all, feared, place, has_met, .. } = std::mem::take(comes);
            // Greater than all before, of which frames may still be on their way. Where all nodes had left, the group's order begins anew.
            self.epoch = (place << NEWS_BITS).max(((self.last >> NEWS_BITS) + 1) << NEWS_BITS);
            self.begin(now, &all, &feared, !has_met && feared.is_empty());
        } else {
            comes.has_met = true;
            comes.asked += 1;
            let number = comes.asked;
            self.say(&Word::Ask { number });
        }
    }

    /// Nobody is left who knows anything. `is_first`: nobody knew.
    fn begin(&mut self, now: Mono, all: &[NodeId], feared: &[Life], is_first: bool) {
        let present = |id: &NodeId| Present { node: *id, knows: *id == self.me, leaves: false, asked: 0 };
        let others = all.iter().map(present).collect::<Vec<_>>();
        self.meet(&others, feared);
        self.enter(now);
        let moves: Vec<(u16, NodeId)> = (0..FAMILIES as u16).map(|family| (family, self.me)).collect();
        self.transfer(now, &moves, !is_first);
    }

    /// These are members, and whether they know; of those others are lost.
    fn meet(&mut self, all: &[Present], feared: &[Life]) {
        self.feared = feared.to_vec();
        for &Present { node, knows, leaves, asked } in all {
            let member = Member { knows, leaves, asked, ..Member::new(node) };
            if node == self.me {
                self.members.all[usize::from(ME)] = Some(member);
            } else {
                self.members.add(member);
            }
        }
        for life in feared.iter().filter(|life| all.iter().all(|m| m.node != life.node)) {
            let lost = Member { life: Some(life.clone()), is_lost: true, ..Member::new(life.node) };
            self.members.add(lost);
        }
    }

    fn enter(&mut self, now: Mono) {
        (self.standing, self.looked) = (Standing::In, now);
        self.events.push_back(Event::Joined);
    }

    /// News for a node that does not know yet what they change.
    fn learn(&mut self, now: Mono, news: &News) {
        let Standing::Comes(comes) = &mut self.standing else { return };
        match news {
            News::Members(group) => {
                self.count_change(group);
                let Standing::Comes(comes) = &mut self.standing else { return };
                comes.all.clone_from(&group.all);
                comes.feared.clone_from(&group.feared);
                comes.place = group.place;
                group.left.iter().for_each(|id| {
                    comes.before.remove(id);
                });
                if !group.left.is_empty() {
                    // It may have been the one that was about to answer.
                    self.ask_or_begin(now);
                }
            }
            News::Harmless(life) => comes.feared.retain(|feared| !feared.is_within(life)),
            News::Message { from, bytes } => match Word::decode(bytes) {
                Some(Word::Ask { number }) if *from == self.me => {
                    comes.heard = Some((number, comes.feared.clone()));
                    comes.later.clear();
                    return;
                }
                Some(word @ Word::State { .. }) if comes.is_answered(self.me, &word) => {
                    self.know(now, &word, news);
                    return;
                }
                Some(Word::State { to, .. }) if to != self.me => {
                    comes.before.insert(to);
                }
                _ => {}
            },
            _ => {}
        }
        let Standing::Comes(comes) = &mut self.standing else { return };
        if comes.heard.is_some() {
            comes.later.push(news.clone());
        }
        if comes.later.len() > LATER_MAX {
            (comes.heard, comes.later) = (None, Vec::new());
            self.ask_or_begin(now);
        }
    }

    /// The answer: how it was at the question. What came since follows.
    fn know(&mut self, now: Mono, state: &Word, news: &News) {
        let Word::State { epoch, tail, members, masters, .. } = state else { return };
        let Standing::Comes(comes) = &mut self.standing else { return };
        let Some((_, feared)) = comes.heard.take() else { return };
        let later = std::mem::take(&mut comes.later);
        (self.epoch, self.tail) = (*epoch, *tail);
        self.meet(members, &feared);
        let each = masters.iter().flat_map(|(node, count)| std::iter::repeat_n(*node, usize::from(*count)));
        for (family, master) in self.families.iter_mut().zip(each) {
            (family.master, family.since) = (master, *epoch);
            (family.rebuilds, family.moved) = (0, false);
            (family.is_short, family.is_doubtful) = (false, false);
        }
        self.standing = Standing::In;
        for earlier in &later {
            self.apply(now, earlier);
        }
        self.apply(now, news);
        self.enter(now);
        self.read_ahead(now);
    }

    /// News for a node that knows all that they change.
    fn apply(&mut self, now: Mono, news: &News) {
        self.epoch = self.epoch.saturating_add(1);
        // What it waits for may never come.
        self.search = super::deadlock::Search::default();
        match news {
            News::Members(group) => self.regroup(now, group),
            News::Harmless(life) => self.release(now, life),
            News::Message { from, bytes } => {
                if let Some(word) = Word::decode(bytes) {
                    self.hear_word(now, *from, &word);
                }
            }
            _ => {}
        }
        self.progress(now);
    }

    fn hear_word(&mut self, now: Mono, from: NodeId, word: &Word) {
        match word {
            Word::Ask { number } => {
                let Some(member) = self.members.find_mut(from) else { return };
                member.asked = *number;
                if self.members.knowing().first() == Some(&self.me) {
                    self.tell_state(from, *number);
                }
            }
            Word::State { to, number, .. } => self.greet(*to, *number),
            Word::Move { to, families } => {
                let knows = self.members.knowing().contains(to);
                let is_its = |f: &&u16| self.families.get(usize::from(**f)).is_some_and(|f| f.master == from);
                let moves: Vec<_> = families.iter().filter(is_its).map(|family| (*family, *to)).collect();
                // What a lost node holds only the present master knows: it stays that until nobody is feared.
                if knows && *to != from && self.feared.is_empty() {
                    self.transfer(now, &moves, false);
                    self.go_on_leaving(now);
                }
            }
            Word::Leave => {
                self.members.find_mut(from).into_iter().for_each(|m| m.leaves = true);
                self.go_on_leaving(now);
            }
            Word::Broken { peer, since } => {
                let other = if from == self.me { *peer } else { from };
                if from == self.me || *peer == self.me {
                    self.mend(now, other, *since);
                }
            }
        }
    }

    fn tell_state(&mut self, to: NodeId, number: u64) {
        let mut masters: Vec<(NodeId, u16)> = Vec::new();
        for family in &self.families {
            match masters.last_mut() {
                Some((master, count)) if *master == family.master => *count += 1,
                _ => masters.push((family.master, 1)),
            }
        }
        let present = self.members.iter().filter(|(_, m)| !m.is_lost);
        let members = present.map(|(_, m)| {
            let Member { node, knows, leaves, asked, .. } = *m;
            Present { node, knows, leaves, asked }
        });
        let members = members.collect();
        let (epoch, tail) = (self.epoch, self.tail);
        self.say(&Word::State { to, number, epoch, tail, members, masters });
    }

    /// From here on a member knows what all know, and everybody talks to it.
    fn greet(&mut self, to: NodeId, number: u64) {
        let Some(member) = self.members.find_mut(to).filter(|m| m.asked == number && !m.knows) else {
            return;
        };
        member.knows = true;
        let others = if to == self.me { self.members.knowing() } else { vec![to] };
        for other in others.into_iter().filter(|id| *id != self.me) {
            self.members.link(other).open(self.epoch);
        }
        self.spreads = true;
    }

    /// The group has other members.
    fn regroup(&mut self, now: Mono, group: &Group) {
        self.feared.clone_from(&group.feared);
        let mut touched = Vec::new();
        for node in &group.left {
            let Some(who) = self.members.find(*node) else { continue };
            if let Some(member) = self.members.find_mut(*node) {
                member.is_lost = true;
                member.life = group.feared.iter().find(|life| life.node == *node).cloned();
            }
            self.members.link(*node).close();
            touched.extend(self.stop_waiting(now, who));
        }
        for life in &group.joined {
            self.members.add(Member::new(life.node));
        }
        self.count_change(group);
        let masters = self.members.lasting();
        let orphaned = |f: &(usize, &super::Family)| group.left.contains(&f.1.master);
        let families = self.families.iter().enumerate().filter(orphaned).map(|(family, _)| family as u16);
        let moves: Vec<_> = families.filter_map(|f| Some((f, choose(f, &masters)?))).collect();
        if !moves.is_empty() {
            self.transfer(now, &moves, true);
        }
        self.grant_again(now, touched);
    }

    /// A lost node waits for nothing any more. What it holds stays.
    fn stop_waiting(&mut self, now: Mono, who: u8) -> Vec<u32> {
        let waits = |l: &u32| {
            let lock = self.core.lock(*l);
            lock.who == who && matches!(lock.queue, Queue::Waiting | Queue::Converting)
        };
        let all: Vec<u32> = self.core.all().filter(waits).collect();
        let touched = all.iter().map(|l| self.core.lock(*l).resource).collect();
        // Nobody hears that any more.
        all.into_iter().for_each(|l| self.core.refuse(now, l, Status::Cancelled));
        self.carry_out(None);
        touched
    }

    /// Grants what others may have now.
    fn grant_again(&mut self, now: Mono, mut touched: Vec<u32>) {
        touched.sort_unstable();
        touched.dedup();
        for r in touched {
            let family = self.core.resource(r).family;
            if self.is_master(family) {
                self.face(now, family);
                self.core.grant_waiting(now, r);
                self.core.rest(now, r);
            }
        }
        self.carry_out(None);
    }

    /// A life can do nothing any more: what it had is free.
    fn release(&mut self, now: Mono, life: &Life) {
        self.feared.retain(|feared| !feared.is_within(life));
        let is_it = |m: &Member| {
            m.is_lost && m.node == life.node && m.life.as_ref().is_none_or(|lost| lost.is_within(life))
        };
        let over: Vec<u8> = self.members.iter().filter(|(_, m)| is_it(m)).map(|(who, _)| who).collect();
        for who in over {
            let (touched, writers) = self.strike(who);
            self.members.all[usize::from(who)] = None;
            self.bury_writer(who, writers);
            self.grant_again(now, touched);
        }
    }

    /// Messages between this node and another member were lost: each tells the other one anew what it has there.
    fn mend(&mut self, now: Mono, other: NodeId, since: u64) {
        let Some(who) = self.members.find(other) else { return };
        let link = self.members.link(other);
        if link.since != Some(since) {
            // That was before they began anew.
            return;
        }
        link.open(self.epoch);
        let (touched, mut writers) = self.strike(who);
        writers.extend(self.wait_no_more(who));
        let (mut own, mut its) = (Vec::new(), Vec::new());
        for (family, known) in self.families.iter().enumerate() {
            if known.master == self.me {
                own.push(family as u16);
            } else if known.master == other {
                its.push(family as u16);
            }
        }
        its.into_iter().for_each(|family| self.tell_family(now, family));
        self.tell(other, &Message::Told { epoch: self.epoch });
        if !own.is_empty() {
            self.gather(now, own, 1 << who, writers);
        }
        self.grant_again(now, touched);
    }
}
