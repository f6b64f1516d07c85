//! What a master grants, to whom, and when: the rules of VMS as the kernel's DLM has them.
//!
//! | what comes | is granted |
//! |---|---|
//! | new request | if no granted mode is in its way and nobody waits |
//! | conversion | if no granted mode is in its way; with QUECVT also only if no other one waits |
//! | conversion that only gives up | always |
//! | waiting conversion | when it is the first of them, and nobody is in its way |
//! | waiting request | when no conversion waits, it is the first, and nobody is in its way |
//!
//! NOORDER does not look at who is first, EXPEDITE at nothing at all. Two conversions that can never be granted, since each holds what
//! the other one waits for, are found when the second one comes.

use base::Mono;

use super::{
    ALTMODE, CANCELLED, Core, DEMOTED, Done, Door, Effect, Lock, NUMBER_MAX, ORPHANED, Pending, Queue, Value,
};
use crate::Status;
use crate::mode::{Flags, Mode, ValueUse};

fn is_middle(mode: Mode) -> bool {
    matches!(mode, Mode::Cw | Mode::Pr)
}

/// Whether a conversion may lead from PR to CW, or back: its holder may have either.
pub(crate) fn is_between(mode: Option<Mode>, wanted: Mode, flags: Flags) -> bool {
    let other = flags.other_mode(wanted);
    let ends = [Some(wanted), other].into_iter().flatten().any(|end| is_middle(end) && mode != Some(end));
    mode.is_some_and(is_middle) && ends
}

impl Lock {
    /// The other mode that it takes. Nobody who wants more gets less than it has.
    fn other_mode(&self) -> Option<Mode> {
        let is_less = |other: &Mode| self.mode.is_some_and(|held| held.gives_up(*other) && held != *other);
        self.flags.other_mode(self.wanted).filter(|other| !is_less(other))
    }
}

impl Core {
    /// Whether others hold what does not go with `wanted`.
    fn is_blocked(&self, lock: &Lock, wanted: Mode) -> bool {
        let held = &self.resource(lock.resource).held;
        let own = |mode: Mode| lock.queue != Queue::Nowhere && lock.mode == Some(mode);
        let blocks = |mode: &Mode| held[*mode as usize] > u32::from(own(*mode));
        Mode::ALL.iter().filter(|mode| !wanted.is_compatible(**mode)).any(blocks)
    }

    fn may_have(&self, l: u32, wanted: Mode, is_new: bool) -> bool {
        let lock = self.lock(l);
        let [_, converting, waiting] = self.resource(lock.resource).lists;
        if lock.flags.has(Flags::EXPEDITE) {
            return true;
        }
        if self.is_blocked(lock, wanted) {
            return false;
        }
        match (lock.mode.is_some(), is_new) {
            (true, true) => !lock.flags.has(Flags::QUECVT) || converting.is_empty(),
            _ if lock.flags.has(Flags::NOORDER) => true,
            (true, false) => converting.head == l,
            (false, true) => converting.is_empty() && waiting.is_empty(),
            (false, false) => converting.is_empty() && waiting.head == l,
        }
    }

    /// The mode that a lock can have now: what it wants, or the other one that it takes.
    fn obtainable(&self, l: u32, is_new: bool) -> Option<Mode> {
        let lock = self.lock(l);
        let mut modes = [Some(lock.wanted), lock.other_mode()].into_iter().flatten();
        modes.find(|mode| self.may_have(l, *mode, is_new))
    }

    /// A conversion would wait for one that waits for it.
    fn is_deadlock(&self, l: u32) -> bool {
        let Some(held) = self.lock(l).mode else { return false };
        let r = self.lock(l).resource;
        self.queued(r, Queue::Converting).any(|other| other != l && self.holds_up(held, other))
    }

    /// Whether a lock waits for as long as somebody else has `held`, whatever it takes.
    pub fn holds_up(&self, held: Mode, waits: u32) -> bool {
        let lock = self.lock(waits);
        !held.is_compatible(lock.wanted) && lock.other_mode().is_none_or(|other| !held.is_compatible(other))
    }

    /// What was asked of a lock is over. It is in the queue that it stays in.
    pub fn done(&mut self, l: u32, status: Status, reads: bool) {
        let lock = &mut self.locks[l as usize];
        let resource = &self.resources[lock.resource as usize];
        let mut value = resource.value;
        // Somebody may know a later one.
        value.valid &= !reads || self.door == Door::Open;
        let done = Done {
            who: lock.who,
            id: lock.id,
            token: lock.token,
            family: resource.family,
            op: lock.op,
            status,
            mode: lock.mode,
            marks: lock.marks,
            reads,
            value,
        };
        lock.marks &= ORPHANED;
        lock.pending = Pending::Nothing;
        self.effects.push(Effect::Done(done));
    }

    /// A lock has `mode` from now on.
    pub fn grant(&mut self, now: Mono, l: u32, mode: Mode) {
        self.take(l);
        let lock = self.lock_mut(l);
        let reads = Mode::value_use(lock.mode, mode) == ValueUse::Read && lock.flags.has(Flags::VALBLK);
        if mode != lock.wanted {
            lock.marks |= ALTMODE;
        }
        (lock.mode, lock.told, lock.since) = (Some(mode), None, now);
        self.put(l, Queue::Granted, false);
        self.done(l, Status::Granted, reads);
    }

    /// A lock does not get what it asked for, and keeps what it has. A new one is gone.
    pub fn refuse(&mut self, now: Mono, l: u32, status: Status) {
        self.take(l);
        let held = self.lock(l).mode.is_some();
        if held {
            self.lock_mut(l).since = now;
            self.put(l, Queue::Granted, false);
        }
        self.done(l, status, false);
        if !held {
            self.free(l);
        }
    }

    /// A new lock, in no queue yet.
    pub fn request(&mut self, now: Mono, l: u32) {
        let r = self.lock(l).resource;
        if self.is_idle(r) && self.resource(r).value.number == 0 {
            // While it is rebuilt, holders may still tell of earlier numbers.
            let is_whole = matches!(self.door, Door::Open | Door::Shut);
            let (number, valid) = (if is_whole { self.forgotten } else { 0 }, !self.is_doubtful);
            let value = &mut self.resource_mut(r).value;
            *value = Value { number, valid, ..*value };
        }
        if self.door != Door::Open {
            self.put_off(now, l, Queue::Waiting);
        } else if let Some(mode) = self.obtainable(l, true) {
            self.grant(now, l, mode);
            self.tell_holders(r);
        } else {
            self.wait(now, l, Queue::Waiting);
            self.tell_holders(r);
        }
        self.rest(now, r);
    }

    /// Into a queue, unless it does not want to wait.
    fn wait(&mut self, now: Mono, l: u32, queue: Queue) {
        let Lock { flags, resource, .. } = *self.lock(l);
        if !flags.has(Flags::NOQUEUE) {
            self.queue(l, queue);
            return;
        }
        if flags.has(Flags::NOQUEUEBAST) {
            // It is in the way of nobody: it only has to be seen as one that waits.
            self.queue(l, queue);
            self.tell_holders(resource);
        }
        self.refuse(now, l, Status::Again);
    }

    /// Nothing is decided now.
    fn put_off(&mut self, now: Mono, l: u32, queue: Queue) {
        if self.is_refused(l) {
            self.refuse(now, l, Status::Again);
        } else {
            self.queue(l, queue);
            self.stall(self.lock(l).resource);
        }
    }

    /// Whether a lock that does not want to wait hears so before anything else is known: only where that takes as long as a fencing, and not
    /// where the last master may have granted what it asks for. Users take a refusal for proof that somebody has the lock, or may have it.
    pub fn is_refused(&self, l: u32) -> bool {
        let Lock { mode, wanted, flags, .. } = *self.lock(l);
        flags.has(Flags::NOQUEUE) && self.door == Door::Fenced && !is_between(mode, wanted, flags)
    }

    /// To be looked at again.
    fn stall(&mut self, r: u32) {
        if !std::mem::replace(&mut self.resource_mut(r).stalled, true) {
            self.stalled.push(r);
        }
    }

    /// Into a queue, as its flags say.
    pub fn queue(&mut self, l: u32, queue: Queue) {
        self.take(l);
        let first = self.lock(l).flags.has(Flags::HEADQUE);
        self.put(l, queue, first);
    }

    /// A lock that is held wants another mode.
    pub fn convert(&mut self, now: Mono, l: u32) {
        let Lock { resource: r, wanted, flags, mode, .. } = *self.lock(l);
        if mode.is_some_and(|mode| mode.gives_up(wanted)) {
            self.grant(now, l, wanted);
        } else if self.door != Door::Open {
            self.put_off(now, l, Queue::Converting);
        } else if let Some(mode) = self.obtainable(l, true) {
            self.grant(now, l, mode);
        } else if !flags.has(Flags::NOQUEUE) && self.is_deadlock(l) {
            if !flags.has(Flags::CONVDEADLK) {
                self.refuse(now, l, Status::Deadlock);
                return;
            }
            self.demote(l);
            self.grant_converting(now, r, false);
            match self.obtainable(l, true) {
                Some(mode) => self.grant(now, l, mode),
                None => self.queue(l, Queue::Converting),
            }
        } else {
            self.wait(now, l, Queue::Converting);
        }
        self.grant_waiting(now, r);
    }

    /// A conversion gives up what its lock holds.
    pub fn demote(&mut self, l: u32) {
        let Lock { queue, who, id, resource, .. } = *self.lock(l);
        let family = self.resource(resource).family;
        self.effects.push(Effect::Demoted { who, id, family });
        self.take(l);
        let lock = self.lock_mut(l);
        (lock.mode, lock.marks) = (Some(Mode::Nl), lock.marks | DEMOTED);
        if queue != Queue::Nowhere {
            self.put(l, queue, false);
        }
    }

    /// A lock is gone.
    pub fn unlock(&mut self, now: Mono, l: u32) {
        let r = self.lock(l).resource;
        self.remove(l, Status::Unlocked);
        self.grant_waiting(now, r);
        self.rest(now, r);
    }

    fn remove(&mut self, l: u32, status: Status) {
        self.take(l);
        self.lock_mut(l).mode = None;
        self.done(l, status, false);
        self.free(l);
    }

    /// A lock does not wait any more. It may have got what it waited for.
    pub fn cancel(&mut self, now: Mono, l: u32, status: Status) {
        let Lock { queue, resource: r, mode, wanted, flags, .. } = *self.lock(l);
        let is_rebuilt = matches!(self.door, Door::Rebuilt | Door::Fenced);
        if queue == Queue::Converting && is_rebuilt && is_between(mode, wanted, flags) {
            self.lock_mut(l).marks |= CANCELLED;
        } else if matches!(queue, Queue::Waiting | Queue::Converting) {
            self.refuse(now, l, status);
            self.grant_waiting(now, r);
            self.rest(now, r);
        }
    }

    /// Another value, if it is newer. The same one may be known to be doubtful.
    pub fn learn(&mut self, r: u32, value: Value) {
        let known = &mut self.resource_mut(r).value;
        if value.number > known.number && value.number < NUMBER_MAX {
            *known = value;
        } else if value.number == known.number {
            known.valid &= value.valid;
        }
    }

    /// Who could write the value is gone, and may have wanted to.
    pub fn invalidate(&mut self, r: u32) {
        let value = &mut self.resource_mut(r).value;
        (value.number, value.valid) = (value.number.saturating_add(1), false);
    }

    /// Grants whatever can be granted now, and tells those who are in the way of the rest.
    pub fn grant_waiting(&mut self, now: Mono, r: u32) {
        let [_, converting, waiting] = self.resource(r).lists;
        if converting.is_empty() && waiting.is_empty() {
            return;
        }
        if self.door != Door::Open {
            self.stall(r);
            return;
        }
        self.grant_queues(now, r, false);
        self.tell_holders(r);
    }

    fn grant_queues(&mut self, now: Mono, r: u32, rebuilt: bool) {
        self.grant_converting(now, r, rebuilt);
        for l in self.queued(r, Queue::Waiting).collect::<Vec<_>>() {
            if let Some(mode) = self.obtainable(l, false) {
                self.grant(now, l, mode);
            }
        }
    }

    /// In queues that were `rebuilt`, conversions have no order that could be kept: one that is held up by an earlier one, which itself
    /// waits for the later one, would wait for ever.
    fn grant_converting(&mut self, now: Mono, r: u32, rebuilt: bool) {
        loop {
            let free = |l: &u32| {
                let lock = self.lock(*l);
                let may = rebuilt && !self.is_blocked(lock, lock.wanted);
                if may { Some(lock.wanted) } else { self.obtainable(*l, false) }
            };
            let next = self.queued(r, Queue::Converting).find_map(|l| free(&l).map(|mode| (l, mode)));
            let Some((l, mode)) = next else { return };
            self.grant(now, l, mode);
        }
    }

    /// Tells each holder once of the strongest mode that it is in the way of.
    fn tell_holders(&mut self, r: u32) {
        let mut wanted = [0u32; 6];
        for queue in [Queue::Converting, Queue::Waiting] {
            self.queued(r, queue).for_each(|l| wanted[self.lock(l).wanted as usize] += 1);
        }
        if wanted == [0; 6] {
            return;
        }
        for queue in [Queue::Granted, Queue::Converting] {
            let mut next = self.resource(r).lists[queue as usize].head;
            while next != super::NONE {
                let l = next;
                next = self.lock(l).next;
                self.tell_holder(l, &wanted);
            }
        }
    }

    fn tell_holder(&mut self, l: u32, wanted: &[u32; 6]) {
        let family = self.resource(self.lock(l).resource).family;
        let lock = self.lock_mut(l);
        let Some(held) = lock.mode else { return };
        let own = |mode: Mode| u32::from(lock.queue == Queue::Converting && lock.wanted == mode);
        let blocks = |mode: &&Mode| !held.is_compatible(**mode) && wanted[**mode as usize] > own(**mode);
        let Some(&mode) = Mode::ALL.iter().rfind(blocks) else { return };
        if lock.told.is_none_or(|told| told < mode) {
            lock.told = Some(mode);
            let Lock { who, id, token, .. } = *lock;
            self.effects.push(Effect::Blocks { who, id, token, family, mode });
        }
    }

    /// A resource is as its holders said, all of them: makes it right, and goes on. What was granted before and not heard of is lost.
    /// `moved`: it had another master, which knew the value.
    pub fn settle(&mut self, now: Mono, r: u32, moved: bool) {
        self.settle_demoted(r);
        self.settle_middle(now, r);
        if moved {
            self.settle_value(r);
        }
        self.sort(r, Queue::Converting);
        self.sort(r, Queue::Waiting);
        self.grant_queues(now, r, true);
        self.end_put_off(now, r);
        self.break_rebuilt(now, r);
        self.tell_holders(r);
        self.rest(now, r);
    }

    /// Ends what was in a queue only since nothing could be decided.
    pub fn end_put_off(&mut self, now: Mono, r: u32) {
        for queue in [Queue::Converting, Queue::Waiting] {
            for l in self.queued(r, queue).collect::<Vec<_>>() {
                let Lock { marks, flags, .. } = *self.lock(l);
                if marks & CANCELLED != 0 {
                    self.cancel(now, l, Status::Cancelled);
                } else if flags.has(Flags::NOQUEUE) {
                    self.cancel(now, l, Status::Again);
                }
            }
        }
    }

    /// Who has more than CR excludes writers, and has read what the last one wrote. Where nobody has, and the last master is gone, there
    /// may have been a later one.
    fn settle_value(&mut self, r: u32) {
        let resource = self.resource_mut(r);
        let held = |mode: &Mode| resource.held[*mode as usize] > 0;
        let reads = Mode::ALL[Mode::Cw as usize..].iter().any(held);
        resource.value.valid &= resource.known || reads;
        resource.known = true;
    }

    /// The last master may have taken the mode of a conversion that says CONVDEADLK, and others may have had what does not go with it: its
    /// holder hears so, though it may not be true.
    fn settle_demoted(&mut self, r: u32) {
        for l in self.queued(r, Queue::Converting).collect::<Vec<_>>() {
            let lock = self.lock(l);
            if lock.flags.has(Flags::CONVDEADLK) && lock.mode != Some(Mode::Nl) {
                self.demote(l);
            }
        }
    }

    /// PR and CW do not go together, and each is what the other one may become. Where both are held, the last master had granted a
    /// conversion of which its holder has not heard: it is granted again.
    fn settle_middle(&mut self, now: Mono, r: u32) {
        let held = self.resource(r).held;
        if held[Mode::Cw as usize] == 0 || held[Mode::Pr as usize] == 0 {
            return;
        }
        let middle = |mode: Option<Mode>| mode.filter(|mode| is_middle(*mode));
        let firm = self.queued(r, Queue::Granted).find_map(|l| middle(self.lock(l).mode));
        let any = || self.queued(r, Queue::Converting).find_map(|l| middle(self.lock(l).mode));
        let Some(right) = firm.or_else(any) else { return };
        for l in self.queued(r, Queue::Converting).collect::<Vec<_>>() {
            let Lock { mode, wanted, flags, .. } = *self.lock(l);
            let becomes = wanted == right || flags.other_mode(wanted) == Some(right);
            if middle(mode).is_some_and(|mode| mode != right) && becomes {
                self.grant(now, l, right);
            }
        }
    }

    /// Conversions that hold each other up may meet only now, since their order was lost: the later one gives way.
    fn break_rebuilt(&mut self, now: Mono, r: u32) {
        for l in self.queued(r, Queue::Converting).collect::<Vec<_>>().into_iter().rev() {
            let held = self.lock(l).mode.unwrap_or(Mode::Nl);
            let before = self.queued(r, Queue::Converting).take_while(|other| *other != l);
            let is_free = !{ before }.any(|other| self.holds_up(held, other));
            if self.lock(l).queue != Queue::Converting || is_free {
                continue;
            }
            if self.lock(l).flags.has(Flags::CONVDEADLK) {
                self.demote(l);
                self.grant_queues(now, r, true);
            } else {
                self.cancel(now, l, Status::Deadlock);
            }
        }
    }

    /// By how long each has waited.
    fn sort(&mut self, r: u32, queue: Queue) {
        let mut all: Vec<u32> = self.queued(r, queue).collect();
        if all.len() < 2 {
            return;
        }
        let key = |l: &u32| {
            let lock = self.lock(*l);
            (!lock.flags.has(Flags::HEADQUE), lock.since, lock.who, lock.id)
        };
        all.sort_by_key(key);
        for l in all {
            self.take(l);
            self.put(l, queue, false);
        }
    }
}
