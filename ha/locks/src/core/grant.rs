//! A master's grant rules. They are those of VMS, as the kernel's DLM implements them.
//!
//! | request | when it is granted |
//! |---|---|
//! | new request | if no granted mode conflicts and no lock is waiting |
//! | conversion | if no granted mode conflicts; with QUECVT, only if no other conversion is waiting |
//! | down-conversion | always |
//! | waiting conversion | when it is first in its queue and no granted mode conflicts |
//! | waiting request | when no conversion is waiting, it is first in its queue, and no granted mode conflicts |
//!
//! NOORDER ignores the queue order. EXPEDITE ignores both the queues and the granted modes. In a conversion deadlock, each of two
//! converting locks holds a mode that blocks the other. The master detects it when the second conversion arrives.

use base::Mono;

use super::{
    ALTMODE, CANCELLED, DEMOTED, GrantGate, HolderNotification, Lock, LockQueue, LockTable, ORPHANED,
    PendingOp, RequestDone,
};
use crate::LockStatus;
use crate::mode::{Flags, Mode, ValueBlockEffect};
use crate::value_block::{VALUE_SEQUENCE_MAX, ValueBlock};

fn is_pr_or_cw(mode: Mode) -> bool {
    matches!(mode, Mode::Cw | Mode::Pr)
}

/// Whether a conversion may go from PR to CW or back. During such a conversion, the holder may have either mode.
pub(crate) fn is_middle_conversion(mode: Option<Mode>, requested: Mode, flags: Flags) -> bool {
    let alternate = flags.alternate_mode(requested);
    let may_end_in_other_mode =
        [Some(requested), alternate].into_iter().flatten().any(|end| is_pr_or_cw(end) && mode != Some(end));
    mode.is_some_and(is_pr_or_cw) && may_end_in_other_mode
}

impl Lock {
    /// The alternate mode that the lock accepts. An up-conversion never ends in a weaker mode than the lock already holds.
    fn alternate_mode(&self) -> Option<Mode> {
        let is_weaker =
            |other: &Mode| self.mode.is_some_and(|held| held.is_down_conversion(*other) && held != *other);
        self.flags.alternate_mode(self.requested).filter(|other| !is_weaker(other))
    }
}

impl LockTable {
    /// Whether another lock holds a mode that conflicts with `requested`.
    fn is_blocked(&self, lock: &Lock, requested: Mode) -> bool {
        let held = &self.resource(lock.resource).granted_counts;
        let is_own_mode = |mode: Mode| lock.queue != LockQueue::Unqueued && lock.mode == Some(mode);
        let blocks = |mode: &Mode| held[*mode as usize] > u32::from(is_own_mode(*mode));
        Mode::ALL.iter().filter(|mode| !requested.is_compatible(**mode)).any(blocks)
    }

    fn can_grant(&self, l: u32, requested: Mode, is_new: bool) -> bool {
        let lock = self.lock(l);
        let [_, converting, waiting] = self.resource(lock.resource).lists;
        if lock.flags.has(Flags::EXPEDITE) {
            return true;
        }
        if self.is_blocked(lock, requested) {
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

    /// The mode that can be granted now: the requested mode, or else the alternate mode.
    fn grantable_mode(&self, l: u32, is_new: bool) -> Option<Mode> {
        let lock = self.lock(l);
        let mut modes = [Some(lock.requested), lock.alternate_mode()].into_iter().flatten();
        modes.find(|mode| self.can_grant(l, *mode, is_new))
    }

    /// Whether this conversion would wait for another conversion that waits for it.
    fn is_deadlock(&self, l: u32) -> bool {
        let Some(held) = self.lock(l).mode else { return false };
        let r = self.lock(l).resource;
        self.queued(r, LockQueue::Converting).any(|other| other != l && self.blocks_waiter(held, other))
    }

    /// Whether a holder of mode `held` blocks the lock `waiter`, in both its requested and its alternate mode.
    pub fn blocks_waiter(&self, held: Mode, waiter: u32) -> bool {
        let lock = self.lock(waiter);
        !held.is_compatible(lock.requested)
            && lock.alternate_mode().is_none_or(|other| !held.is_compatible(other))
    }

    /// Completes a lock's request. The lock must already be in its final queue.
    pub fn complete(&mut self, l: u32, status: LockStatus, reads: bool) {
        let lock = &mut self.locks[l as usize];
        let resource = &self.resources[lock.resource as usize];
        let mut value = resource.value;

        // While grants are not allowed, another node may know a newer value.
        value.valid &= !reads || self.gate == GrantGate::Open;
        let done = RequestDone {
            holder: lock.holder,
            id: lock.id,
            token: lock.token,
            shard: resource.shard,
            op: lock.op,
            status,
            mode: lock.mode,
            status_flags: lock.status_flags,
            reads,
            value,
        };

        lock.status_flags &= ORPHANED;
        lock.pending = PendingOp::Nothing;
        self.effects.push(HolderNotification::Done(done));
    }

    pub fn grant(&mut self, now: Mono, l: u32, mode: Mode) {
        self.dequeue(l);
        let lock = self.lock_mut(l);
        let reads = Mode::value_block_effect(lock.mode, mode) == ValueBlockEffect::Read
            && lock.flags.has(Flags::VALBLK);

        if mode != lock.requested {
            lock.status_flags |= ALTMODE;
        }

        lock.mode = Some(mode);
        lock.notified_mode = None;
        lock.since = now;
        self.enqueue(l, LockQueue::Granted, false);
        self.complete(l, LockStatus::Granted, reads);
    }

    /// Refuses a request. An existing lock keeps its mode, and a new lock is freed.
    pub fn refuse(&mut self, now: Mono, l: u32, status: LockStatus) {
        self.dequeue(l);
        let held = self.lock(l).mode.is_some();
        if held {
            self.lock_mut(l).since = now;
            self.enqueue(l, LockQueue::Granted, false);
        }

        self.complete(l, status, false);
        if !held {
            self.free(l);
        }
    }

    /// Processes the request of a new lock that is in no queue yet.
    pub fn request(&mut self, now: Mono, l: u32) {
        let r = self.lock(l).resource;
        if self.is_idle(r) && self.resource(r).value.number == 0 {
            // During a rebuild, start the value's sequence number at 0, because holders may still report numbers below
            // `max_dropped_sequence`.
            let is_complete = matches!(self.gate, GrantGate::Open | GrantGate::NoLease);
            let number = if is_complete { self.max_dropped_sequence } else { 0 };
            let valid = !self.may_have_lost_values;
            let value = &mut self.resource_mut(r).value;

            *value = ValueBlock { number, valid, ..*value };
        }

        if self.gate != GrantGate::Open {
            self.defer(now, l, LockQueue::Waiting);
        } else if let Some(mode) = self.grantable_mode(l, true) {
            self.grant(now, l, mode);
            self.notify_blocking_holders(r);
        } else {
            self.queue_or_refuse(now, l, LockQueue::Waiting);
            self.notify_blocking_holders(r);
        }

        self.mark_idle(now, r);
    }

    /// Queues a request, or refuses it if it has NOQUEUE.
    fn queue_or_refuse(&mut self, now: Mono, l: u32, queue: LockQueue) {
        let Lock { flags, resource, .. } = *self.lock(l);
        if !flags.has(Flags::NOQUEUE) {
            self.queue(l, queue);
            return;
        }

        if flags.has(Flags::NOQUEUEBAST) {
            // Queue the lock only briefly, so that the blocking holders are notified. It blocks nothing itself.
            self.queue(l, queue);
            self.notify_blocking_holders(resource);
        }

        self.refuse(now, l, LockStatus::WouldBlock);
    }

    /// Defers a request while grants are not allowed.
    fn defer(&mut self, now: Mono, l: u32, queue: LockQueue) {
        if self.must_refuse_noqueue(l) {
            self.refuse(now, l, LockStatus::WouldBlock);
        } else {
            self.queue(l, queue);
            self.stall(self.lock(l).resource);
        }
    }

    /// Whether a NOQUEUE request must be refused before the rebuild has finished. It is refused only if the rebuild is waiting
    /// for fencing and the previous master cannot have granted the request. Callers take a refusal as proof that another holder
    /// has the lock or may have it.
    pub fn must_refuse_noqueue(&self, l: u32) -> bool {
        let Lock { mode, requested, flags, .. } = *self.lock(l);
        flags.has(Flags::NOQUEUE)
            && self.gate == GrantGate::AwaitingFence
            && !is_middle_conversion(mode, requested, flags)
    }

    /// Marks a resource for reexamination once grants are allowed.
    fn stall(&mut self, r: u32) {
        if !std::mem::replace(&mut self.resource_mut(r).stalled, true) {
            self.stalled.push(r);
        }
    }

    /// Queues a lock: at the head if it has HEADQUE, and otherwise at the tail.
    pub fn queue(&mut self, l: u32, queue: LockQueue) {
        self.dequeue(l);
        let at_head = self.lock(l).flags.has(Flags::HEADQUE);
        self.enqueue(l, queue, at_head);
    }

    /// Processes a conversion of a granted lock.
    pub fn convert(&mut self, now: Mono, l: u32) {
        let Lock { resource: r, requested, flags, mode, .. } = *self.lock(l);
        if mode.is_some_and(|mode| mode.is_down_conversion(requested)) {
            self.grant(now, l, requested);
        } else if self.gate != GrantGate::Open {
            self.defer(now, l, LockQueue::Converting);
        } else if let Some(mode) = self.grantable_mode(l, true) {
            self.grant(now, l, mode);
        } else if !flags.has(Flags::NOQUEUE) && self.is_deadlock(l) {
            if !flags.has(Flags::CONVDEADLK) {
                self.refuse(now, l, LockStatus::Deadlock);
                return;
            }

            self.demote(l);
            self.grant_converting(now, r, false);

            match self.grantable_mode(l, true) {
                Some(mode) => self.grant(now, l, mode),
                None => self.queue(l, LockQueue::Converting),
            }
        } else {
            self.queue_or_refuse(now, l, LockQueue::Converting);
        }

        self.grant_waiting(now, r);
    }

    /// Demotes a converting lock to NL.
    pub fn demote(&mut self, l: u32) {
        let Lock { queue, holder, id, resource, .. } = *self.lock(l);
        let shard = self.resource(resource).shard;
        self.effects.push(HolderNotification::Demoted { holder, id, shard });
        self.dequeue(l);

        let lock = self.lock_mut(l);
        lock.mode = Some(Mode::Nl);
        lock.status_flags |= DEMOTED;

        if queue != LockQueue::Unqueued {
            self.enqueue(l, queue, false);
        }
    }

    /// Removes a lock.
    pub fn unlock(&mut self, now: Mono, l: u32) {
        let r = self.lock(l).resource;
        self.remove(l, LockStatus::Unlocked);
        self.grant_waiting(now, r);
        self.mark_idle(now, r);
    }

    fn remove(&mut self, l: u32, status: LockStatus) {
        self.dequeue(l);
        self.lock_mut(l).mode = None;
        self.complete(l, status, false);
        self.free(l);
    }

    /// Cancels a lock's request, unless it has already been granted.
    pub fn cancel(&mut self, now: Mono, l: u32, status: LockStatus) {
        let Lock { queue, resource: r, mode, requested, flags, .. } = *self.lock(l);
        let is_rebuilding = matches!(self.gate, GrantGate::Rebuilding | GrantGate::AwaitingFence);
        if queue == LockQueue::Converting && is_rebuilding && is_middle_conversion(mode, requested, flags) {
            self.lock_mut(l).status_flags |= CANCELLED;
        } else if matches!(queue, LockQueue::Waiting | LockQueue::Converting) {
            self.refuse(now, l, status);
            self.grant_waiting(now, r);
            self.mark_idle(now, r);
        }
    }

    /// Adopts `value` if it is newer than the stored value. If their sequence numbers are equal and `value` is invalid, marks the
    /// stored value as invalid.
    pub fn merge_value_block(&mut self, r: u32, value: ValueBlock) {
        let known = &mut self.resource_mut(r).value;
        if value.number > known.number && value.number < VALUE_SEQUENCE_MAX {
            *known = value;
        } else if value.number == known.number {
            known.valid &= value.valid;
        }
    }

    /// Invalidates the value, because a holder with write access has gone and may have had an update to write.
    pub fn invalidate(&mut self, r: u32) {
        let value = &mut self.resource_mut(r).value;
        value.number = value.number.saturating_add(1);
        value.valid = false;
    }

    /// Grants everything that can be granted now, and notifies the holders that block the rest.
    pub fn grant_waiting(&mut self, now: Mono, r: u32) {
        let [_, converting, waiting] = self.resource(r).lists;
        if converting.is_empty() && waiting.is_empty() {
            return;
        }

        if self.gate != GrantGate::Open {
            self.stall(r);
            return;
        }

        self.grant_queues(now, r, false);
        self.notify_blocking_holders(r);
    }

    fn grant_queues(&mut self, now: Mono, r: u32, rebuilt: bool) {
        self.grant_converting(now, r, rebuilt);
        for l in self.queued(r, LockQueue::Waiting).collect::<Vec<_>>() {
            if let Some(mode) = self.grantable_mode(l, false) {
                self.grant(now, l, mode);
            }
        }
    }

    /// Grants waiting conversions. If the queue was `rebuilt`, its order is ignored, because the original order is lost. A
    /// conversion could otherwise wait forever behind another one that it blocks.
    fn grant_converting(&mut self, now: Mono, r: u32, rebuilt: bool) {
        loop {
            let grantable = |l: &u32| {
                let lock = self.lock(*l);
                let is_unblocked = rebuilt && !self.is_blocked(lock, lock.requested);
                if is_unblocked { Some(lock.requested) } else { self.grantable_mode(*l, false) }
            };

            let next =
                self.queued(r, LockQueue::Converting).find_map(|l| grantable(&l).map(|mode| (l, mode)));
            let Some((l, mode)) = next else { return };
            self.grant(now, l, mode);
        }
    }

    /// Sends each holder one notification of the strongest requested mode that it blocks.
    fn notify_blocking_holders(&mut self, r: u32) {
        let mut waiter_counts = [0u32; 6];
        for queue in [LockQueue::Converting, LockQueue::Waiting] {
            for l in self.queued(r, queue) {
                waiter_counts[self.lock(l).requested as usize] += 1;
            }
        }

        if waiter_counts == [0; 6] {
            return;
        }

        for queue in [LockQueue::Granted, LockQueue::Converting] {
            let mut next = self.resource(r).lists[queue as usize].head;
            while next != super::NONE {
                let l = next;
                next = self.lock(l).next;
                self.notify_holder(l, &waiter_counts);
            }
        }
    }

    fn notify_holder(&mut self, l: u32, waiter_counts: &[u32; 6]) {
        let shard = self.resource(self.lock(l).resource).shard;
        let lock = self.lock_mut(l);
        let Some(held) = lock.mode else { return };
        let own_count = |mode: Mode| u32::from(lock.queue == LockQueue::Converting && lock.requested == mode);
        let blocks =
            |mode: &&Mode| !held.is_compatible(**mode) && waiter_counts[**mode as usize] > own_count(**mode);
        let Some(&mode) = Mode::ALL.iter().rfind(blocks) else { return };

        if lock.notified_mode.is_none_or(|notified_mode| notified_mode < mode) {
            lock.notified_mode = Some(mode);
            let Lock { holder, id, token, .. } = *lock;
            self.effects.push(HolderNotification::Blocks { holder, id, token, shard, mode });
        }
    }

    /// Finishes the rebuild of a resource after all holders have reported: resolves inconsistencies and resumes granting. A grant that
    /// never reached its holder does not survive the rebuild. `moved` means that the shard came from another master, which knew the
    /// value block.
    pub fn finish_rebuild(&mut self, now: Mono, r: u32, moved: bool) {
        self.recover_demotions(r);
        self.recover_middle_conversions(now, r);

        if moved {
            self.recover_value_block(r);
        }

        self.sort(r, LockQueue::Converting);
        self.sort(r, LockQueue::Waiting);
        self.grant_queues(now, r, true);
        self.complete_deferred(now, r);
        self.break_rebuilt_deadlocks(now, r);
        self.notify_blocking_holders(r);
        self.mark_idle(now, r);
    }

    /// Completes the cancelled and NOQUEUE requests that were queued only because grants were not allowed.
    pub fn complete_deferred(&mut self, now: Mono, r: u32) {
        for queue in [LockQueue::Converting, LockQueue::Waiting] {
            for l in self.queued(r, queue).collect::<Vec<_>>() {
                let Lock { status_flags, flags, .. } = *self.lock(l);
                if status_flags & CANCELLED != 0 {
                    self.cancel(now, l, LockStatus::Cancelled);
                } else if flags.has(Flags::NOQUEUE) {
                    self.cancel(now, l, LockStatus::WouldBlock);
                }
            }
        }
    }

    /// Decides whether the value is still valid. A holder of a mode stronger than CR has read the last value, and its lock keeps
    /// writers out. If there is no such holder and the previous master has gone, a newer value may have been lost.
    fn recover_value_block(&mut self, r: u32) {
        let resource = self.resource_mut(r);
        let held = |mode: &Mode| resource.granted_counts[*mode as usize] > 0;
        let has_reader = Mode::ALL[Mode::Cw as usize..].iter().any(held);
        resource.value.valid &= resource.is_value_reported || has_reader;
        resource.is_value_reported = true;
    }

    /// Demotes all CONVDEADLK conversions, because the previous master may have demoted any of them and granted a conflicting mode.
    /// Each holder is therefore notified of a demotion, even if the previous master did not demote its lock.
    fn recover_demotions(&mut self, r: u32) {
        for l in self.queued(r, LockQueue::Converting).collect::<Vec<_>>() {
            let lock = self.lock(l);
            if lock.flags.has(Flags::CONVDEADLK) && lock.mode != Some(Mode::Nl) {
                self.demote(l);
            }
        }
    }

    /// Repeats lost grants of conversions between PR and CW. These modes conflict, and each can be converted to the other. If holders
    /// report both modes, the previous master had granted a conversion, but its reply did not arrive.
    fn recover_middle_conversions(&mut self, now: Mono, r: u32) {
        let held = self.resource(r).granted_counts;
        if held[Mode::Cw as usize] == 0 || held[Mode::Pr as usize] == 0 {
            return;
        }

        let middle = |mode: Option<Mode>| mode.filter(|mode| is_pr_or_cw(*mode));
        let granted_mode = self.queued(r, LockQueue::Granted).find_map(|l| middle(self.lock(l).mode));
        let converting_mode =
            || self.queued(r, LockQueue::Converting).find_map(|l| middle(self.lock(l).mode));
        let Some(effective_mode) = granted_mode.or_else(converting_mode) else { return };

        for l in self.queued(r, LockQueue::Converting).collect::<Vec<_>>() {
            let Lock { mode, requested, flags, .. } = *self.lock(l);
            let accepts_mode =
                requested == effective_mode || flags.alternate_mode(requested) == Some(effective_mode);
            if middle(mode).is_some_and(|mode| mode != effective_mode) && accepts_mode {
                self.grant(now, l, effective_mode);
            }
        }
    }

    /// Breaks conversion deadlocks that appear only now because the queue order was lost. The later conversion is the victim.
    fn break_rebuilt_deadlocks(&mut self, now: Mono, r: u32) {
        for l in self.queued(r, LockQueue::Converting).collect::<Vec<_>>().into_iter().rev() {
            let held = self.lock(l).mode.unwrap_or(Mode::Nl);
            let earlier = self.queued(r, LockQueue::Converting).take_while(|other| *other != l);
            let has_no_cycle = !{ earlier }.any(|other| self.blocks_waiter(held, other));
            if self.lock(l).queue != LockQueue::Converting || has_no_cycle {
                continue;
            }

            if self.lock(l).flags.has(Flags::CONVDEADLK) {
                self.demote(l);
                self.grant_queues(now, r, true);
            } else {
                self.cancel(now, l, LockStatus::Deadlock);
            }
        }
    }

    /// Sorts a queue by waiting time.
    fn sort(&mut self, r: u32, queue: LockQueue) {
        let mut all: Vec<u32> = self.queued(r, queue).collect();
        if all.len() < 2 {
            return;
        }

        let key = |l: &u32| {
            let lock = self.lock(*l);
            (!lock.flags.has(Flags::HEADQUE), lock.since, lock.holder, lock.id)
        };

        all.sort_by_key(key);
        for l in all {
            self.dequeue(l);
            self.enqueue(l, queue, false);
        }
    }
}
