//! How families get another master, or the same one again after messages were lost.
//!
//! ```text
//!   news: master lost │ families moved │ messages lost
//!            ▼
//!   each member: Lock, Lock, ... Told ─▶ new master: queues as they were ─▶ settle, grant
//!                                              │ waits for each member's Told, and for the fencing of who cannot say it
//! ```
//!
//! A family's master is agreed state: it changes by news of the group alone, at the same place of its order on all members. From there on
//! each holder tells the new master what it has and what it waits for, and whatever the last master still says has no effect, since it
//! was written in an earlier epoch. So there is one master at a time, a rebuild needs nobody who leads it, and where the next news
//! interrupts it, only what that changes begins anew: a family whose master stays keeps what it was told already.
//!
//! A [`Gather`] is one such change as its master sees it: the families, and the lives whose locks it does not know yet. A member is taken off
//! by its Told, a lost one when it is harmless. Nothing else ends it, so that nothing is granted that somebody may still hold.
//! Families whose master lives are in none: their locks are granted as ever, and what a lost node has there stays until it is harmless.

use base::{Mono, NodeId};

use super::{IDLE, Lockspace};
use crate::Status;
use crate::core::{Door, ME, NONE, Pending, Queue};
use crate::name::{Name, hash};
use crate::wire::Message;

#[derive(Debug)]
pub(super) struct Gather {
    /// When it began, as all count.
    pub epoch: u64,
    /// In order.
    pub families: Vec<u16>,
    /// Lives of whose locks this node does not know yet, a bit for each.
    pub awaits: u64,
    /// Members among them.
    asks: bool,
    /// What those that are to tell anew could write the value blocks of. Who is lost before it has told may have wanted to.
    writers: Vec<(u8, Name)>,
}

/// Who is master of a family where nobody uses it more: the same for all who ask, and as many families for each.
pub(super) fn choose(family: u16, of: &[NodeId]) -> Option<NodeId> {
    let weight = |node: &&NodeId| hash(&(u64::from(node.0) << 16 | u64::from(family)).to_le_bytes()[..6]);
    of.iter().max_by_key(weight).copied()
}

impl Lockspace {
    /// Families get another master with the news that was just heard. `is_lost`: the last one says nothing any more.
    pub(super) fn transfer(&mut self, now: Mono, moves: &[(u16, NodeId)], is_lost: bool) {
        let mut gained = Vec::new();
        let mut masters = Vec::new();
        for &(family, to) in moves {
            let known = &mut self.families[usize::from(family)];
            let from = std::mem::replace(&mut known.master, to);
            let was_whole = !known.moved;
            (known.since, known.rebuilds) = (self.epoch, 0);
            (known.moved, known.is_short) = (to == self.me, false);
            let was_doubtful = std::mem::replace(&mut known.is_doubtful, is_lost && to == self.me);
            (known.favourite, known.votes, known.uses) = (ME, 0, 0);
            if to != self.me && !masters.contains(&to) {
                masters.push(to);
            }
            if from == self.me && from != to {
                self.gathers.iter_mut().for_each(|g| g.families.retain(|f| *f != family));
                self.dismiss(family, to, was_whole);
                if was_doubtful {
                    self.tell(to, &Message::Doubtful { family });
                }
            }
            if to == self.me {
                gained.push(family);
            } else {
                self.tell_family(now, family);
            }
        }
        masters.sort_unstable();
        for to in masters {
            self.tell(to, &Message::Told { epoch: self.epoch });
        }
        if gained.is_empty() {
            return;
        }
        gained.sort_unstable();
        gained.iter().for_each(|family| self.adopt(now, *family));
        let awaits = self.members.bits(|m| m.is_lost || m.knows) & !(1 << ME);
        self.gather(now, gained, awaits, Vec::new());
    }

    /// Waits until these lives have told what they have.
    pub(super) fn gather(&mut self, now: Mono, families: Vec<u16>, awaits: u64, writers: Vec<(u8, Name)>) {
        families.iter().for_each(|family| self.families[usize::from(*family)].rebuilds += 1);
        self.gathers.push(Gather { epoch: self.epoch, families, awaits, asks: true, writers });
        self.progress(now);
    }

    /// This node is not master any more: only its own locks stay, as each holder knows them. `is_whole`: it knew all values.
    fn dismiss(&mut self, family: u16, to: NodeId, is_whole: bool) {
        for r in self.core.of_family(family) {
            let resource = self.core.resource(r);
            let (name, value) = (resource.name, resource.value);
            if is_whole || resource.known {
                self.tell(to, &Message::Value { name: name.as_bytes(), value });
            }
            for l in self.core.locks_of(r) {
                if self.core.lock(l).who != ME {
                    self.core.take(l);
                    self.core.free(l);
                } else if self.core.lock(l).queue == Queue::Converting {
                    self.core.take(l);
                    self.core.put(l, Queue::Granted, false);
                }
            }
            self.core.forget(r);
        }
    }

    /// This node is master from now on: its own locks are the first that it knows of.
    fn adopt(&mut self, now: Mono, family: u16) {
        for r in self.core.of_family(family) {
            self.core.resource_mut(r).known = false;
            for l in self.core.locks_of(r) {
                self.core.lock_mut(l).told = None;
                match self.core.lock(l).pending {
                    Pending::Nothing | Pending::Request => {}
                    Pending::Convert => {
                        self.core.take(l);
                        self.core.put(l, Queue::Converting, false);
                    }
                    // It took effect when it was asked for.
                    Pending::Release => self.core.done(l, Status::Granted, false),
                    Pending::Unlock => {
                        self.core.take(l);
                        self.core.lock_mut(l).mode = None;
                        self.core.done(l, Status::Unlocked, false);
                        self.core.free(l);
                    }
                }
            }
            self.core.rest(now, r);
        }
        self.carry_out(None);
    }

    /// Tells the master of a family of all locks that this node has there.
    pub(super) fn tell_family(&mut self, now: Mono, family: u16) {
        if self.core.is_unused(family) {
            return;
        }
        for r in self.core.of_family(family) {
            self.core.locks_of(r).into_iter().for_each(|l| self.tell_lock(now, l));
        }
    }

    /// Whether a family is being rebuilt, and waits for what that one has.
    pub(super) fn is_awaited(&self, family: u16, who: u8) -> bool {
        self.gathers.iter().any(|g| g.awaits & 1 << who != 0 && g.families.binary_search(&family).is_ok())
    }

    pub(super) fn hear_told(&mut self, now: Mono, who: u8, epoch: u64) {
        for gather in self.gathers.iter_mut().filter(|g| g.epoch == epoch) {
            gather.awaits &= !(1 << who);
        }
        self.progress(now);
    }

    /// A life does not say any more what it had, or does so anew. It may have been the last master, and have known values of names that
    /// nobody uses. Gives what it could write, as far as that is known.
    pub(super) fn wait_no_more(&mut self, who: u8) -> Vec<(u8, Name)> {
        let mut writers = Vec::new();
        for gather in self.gathers.iter_mut().filter(|g| g.awaits & 1 << who != 0) {
            gather.awaits &= !(1 << who);
            writers.extend(gather.writers.extract_if(.., |writer| writer.0 == who));
            for family in &gather.families {
                self.families[usize::from(*family)].is_doubtful = true;
            }
        }
        writers
    }

    /// A life is over. What it could write it may have wanted to, also where it had yet to tell of that: to this node anew, or to a master
    /// that does not know any of its locks.
    pub(super) fn bury_writer(&mut self, who: u8, mut writers: Vec<(u8, Name)>) {
        for gather in self.gathers.iter().filter(|g| g.awaits & 1 << who != 0) {
            for family in &gather.families {
                self.families[usize::from(*family)].is_short = true;
            }
        }
        writers.extend(self.wait_no_more(who));
        for (_, name) in writers {
            if let Some(r) = self.core.find(name.as_bytes()) {
                self.core.invalidate(r);
            }
        }
    }

    /// A rebuild may be over, or have become one that takes as long as a fencing.
    pub(super) fn progress(&mut self, now: Mono) {
        let present = self.members.bits(|m| !m.is_lost);
        let mut families: Vec<u16> = Vec::new();
        for gather in self.gathers.iter_mut().filter(|g| g.asks && g.awaits & present == 0) {
            gather.asks = false;
            families.extend(&gather.families);
        }
        families.retain(|family| !self.core.is_unused(*family));
        for family in families {
            self.face(now, family);
            if self.core.door == Door::Fenced {
                self.refuse_tries(now, family);
            }
        }
        self.carry_out(None);
        self.finish(now);
    }

    /// Who does not want to wait does not wait for a fencing.
    fn refuse_tries(&mut self, now: Mono, family: u16) {
        for r in self.core.of_family(family) {
            let queues = [Queue::Converting, Queue::Waiting];
            let all = queues.into_iter().flat_map(|queue| self.core.queued(r, queue));
            for l in all.filter(|l| self.core.is_refused(*l)).collect::<Vec<_>>() {
                self.core.refuse(now, l, Status::Again);
            }
            self.core.rest(now, r);
        }
    }

    /// Everything is known of some families: their locks are granted again.
    pub(super) fn finish(&mut self, now: Mono) {
        if !self.acts(now) {
            return;
        }
        let is_over = |g: &mut Gather| g.awaits == 0;
        for gather in self.gathers.extract_if(.., is_over).collect::<Vec<_>>() {
            for family in gather.families {
                let known = &mut self.families[usize::from(family)];
                known.rebuilds -= 1;
                if known.rebuilds > 0 {
                    continue;
                }
                let (moved, is_short) =
                    (std::mem::take(&mut known.moved), std::mem::take(&mut known.is_short));
                if known.is_doubtful {
                    self.doubtful_until = now + IDLE;
                }
                self.core.door = Door::Open;
                for r in self.core.of_family(family) {
                    self.core.resource_mut(r).known &= !(moved && is_short);
                    self.core.settle(now, r, moved);
                }
            }
        }
        self.carry_out(None);
    }

    /// A member's locks are as if it had none: it tells of them anew, or is harmless. Gives the resources that it had any of, and those
    /// that it could write the value blocks of.
    pub(super) fn strike(&mut self, who: u8) -> (Vec<u32>, Vec<(u8, Name)>) {
        let (mut touched, mut writers) = (Vec::new(), Vec::new());
        for l in 0..self.core.locks.len() as u32 {
            let lock = self.core.lock(l);
            if lock.who != who || lock.resource == NONE {
                continue;
            }
            let r = lock.resource;
            let wrote = lock.flags.has(crate::Flags::VALBLK) && lock.mode.is_some_and(crate::Mode::writes);
            if wrote {
                writers.push((who, self.core.resource(r).name));
            }
            self.core.take(l);
            self.core.free(l);
            touched.push(r);
        }
        (touched, writers)
    }
}
