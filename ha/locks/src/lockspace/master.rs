//! The master's side: handles requests from other members. Each message concerns a shard, and takes effect only if it was sent in
//! or after the epoch in which this node became that shard's master.

use base::Mono;

use super::deadlock::LocalWaits;
use super::local_requests::check_flags;
use super::shards::MessageOrigin;
use super::{LOCKS_MAX, Lockspace};
use crate::LockStatus;
use crate::core::{Lock, LockQueue, PendingOp};
use crate::mode::{Flags, Mode};
use crate::name::ResourceName;
use crate::value_block::ValueBlock;
use crate::wire::Message;

/// A lock as its holder reports it.
struct ReportedLock<'a> {
    name: &'a [u8],
    id: u64,
    op: u32,
    mode: Option<Mode>,
    requested: Option<Mode>,
    flags: Flags,
    pid: u32,
    since: Mono,
    value: Option<ValueBlock>,
}

impl Lockspace {
    pub(super) fn handle_message(&mut self, now: Mono, from: MessageOrigin, message: Message<'_>) {
        match message {
            Message::Lock { name, id, op, mode, requested, flags, pid, age_us, value } => {
                let since = Mono::from_nanos(now.as_nanos().saturating_sub(age_us.saturating_mul(1000)));
                let reported = ReportedLock { name, id, op, mode, requested, flags, pid, since, value };
                self.handle_lock(now, from, &reported);
            }
            Message::Convert { shard, id, op, requested, flags, value } => {
                self.handle_convert(now, from, (shard, id, op), (requested, flags), value);
            }
            Message::Unlock { shard, id, op, value } => {
                self.handle_unlock(now, from, (shard, id, op), value);
            }
            Message::ResentUnlock { name, id, op, value } => {
                self.handle_resent_unlock(now, from, name, (id, op), value);
            }
            Message::Cancel { shard, id, op } => self.handle_cancel(now, from, (shard, id, op)),
            Message::Done { shard, id, op, status, mode, status_flags, value } => {
                self.handle_completion(now, from, (shard, id, op), (status, mode, status_flags), value);
            }
            Message::Blocks { shard, id, mode } => {
                self.handle_blocking_notice(from, shard, id, mode);
            }
            Message::Demoted { shard, id } => self.handle_demoted(from, shard, id),
            Message::Value { name, value } => self.handle_value_block(from, name, value),
            Message::ValuesLost { shard } => self.shards.handle_values_lost(now, from, shard),
            Message::LocksReported { epoch } => {
                self.shards.record_report(from.0, epoch);
                self.advance_rebuilds(now);
            }
            Message::Purge { pid } => self.purge(now, self.me, pid),
            Message::Suspect => self.start_deadlock_search(now),
            Message::Search { number } => {
                LocalWaits::new(now, self.me, &self.core, &self.shards).send(&mut self.peers, from.1, number);
            }
            Message::WaitEdges { number, is_last, edges, released } => {
                let waits = LocalWaits::new(now, self.me, &self.core, &self.shards);
                let cycle = self.search.handle_wait_edges(
                    &waits,
                    &mut self.peers,
                    from.1,
                    number,
                    is_last,
                    (edges, released),
                );

                if cycle.is_some_and(|cycle| self.break_deadlock(now, cycle)) {
                    self.start_deadlock_search(now);
                }
            }
            Message::Victim { name, waiter } => {
                if self.peers.members().first_member() == Some(from.1) {
                    self.cancel_victim(now, name, waiter);
                    self.peers.send_message(from.1, &Message::VictimCancelled);
                }
            }
            Message::VictimCancelled => {
                if self.search.confirm_cancellation(from.1) {
                    self.start_deadlock_search(now);
                }
            }
        }
    }

    fn handle_lock(&mut self, now: Mono, from: MessageOrigin, reported: &ReportedLock<'_>) {
        let Some(name) = ResourceName::new(reported.name) else { return };
        let shard = self.shards.shard_of(reported.name);
        let holder = from.0;
        if !self.shards.is_addressed_master(from, shard)
            || self.core.copies.contains_key(&(holder, reported.id))
        {
            return;
        }

        let is_new = reported.mode.is_none();
        if reported.requested.is_some_and(|requested| check_flags(reported.flags, requested, is_new).is_err())
        {
            return;
        }

        // Granted locks are accepted only while their shard is being rebuilt.
        if is_new && reported.requested.is_none() || !is_new && !self.shards.is_awaiting_report(shard, holder)
        {
            return;
        }

        if is_new && self.core.lock_count >= LOCKS_MAX {
            let ReportedLock { id, op, .. } = *reported;
            let status = LockStatus::Full;
            let mode = None;
            self.peers.send_message(
                from.1,
                &Message::Done { shard, id, op, status, mode, status_flags: 0, value: None },
            );

            return;
        }

        let r = self.core.find_or_create_resource(&name, shard);
        if let Some(value) = reported.value.filter(|_| !is_new) {
            self.core.merge_value_block(r, value);
        }

        let l = self.core.create_lock(r, holder, reported.id);
        let lock = self.core.lock_mut(l);
        lock.op = reported.op;
        lock.pid = reported.pid;
        lock.flags = reported.flags;
        lock.since = reported.since;
        lock.mode = reported.mode;
        lock.requested = reported.requested.or(reported.mode).unwrap_or(Mode::Nl);
        self.prepare_core_for_shard(now, shard);

        if is_new {
            self.rebalancer.count_use(shard, holder);
            self.core.request(now, l);
        } else if reported.requested.is_none() {
            self.core.enqueue(l, LockQueue::Granted, false);
        } else if self.core.must_refuse_noqueue(l) {
            self.core.refuse(now, l, LockStatus::WouldBlock);
        } else {
            self.core.enqueue(l, LockQueue::Converting, false);
        }

        self.deliver_effects(None);
    }

    /// Finds the master's copy of another member's lock. The copy may no longer exist, if master and holder ended the lock
    /// concurrently.
    fn find_copy(&self, from: MessageOrigin, (shard, id, _): (u16, u64, u32)) -> Option<u32> {
        let l =
            *self.core.copies.get(&(from.0, id)).filter(|_| self.shards.is_addressed_master(from, shard))?;
        (self.core.resource(self.core.lock(l).resource).shard == shard).then_some(l)
    }

    fn handle_convert(
        &mut self,
        now: Mono,
        from: MessageOrigin,
        key: (u16, u64, u32),
        (requested, flags): (Mode, Flags),
        value: Option<ValueBlock>,
    ) {
        let Some(l) = self.find_copy(from, key) else { return };
        let Lock { queue, resource: r, .. } = *self.core.lock(l);
        if queue != LockQueue::Granted || check_flags(flags, requested, false).is_err() {
            return;
        }

        if let Some(value) = value {
            self.core.merge_value_block(r, value);
        }

        let lock = self.core.lock_mut(l);
        lock.op = key.2;
        lock.requested = requested;
        lock.flags = flags;
        lock.since = now;
        self.prepare_core_for_shard(now, key.0);
        self.rebalancer.count_use(key.0, from.0);
        self.core.convert(now, l);
        self.deliver_effects(None);
    }

    fn handle_unlock(
        &mut self,
        now: Mono,
        from: MessageOrigin,
        key: (u16, u64, u32),
        value: Option<ValueBlock>,
    ) {
        if !self.shards.is_addressed_master(from, key.0) {
            return;
        }

        let Some(l) = self.find_copy(from, key) else {
            // The request was refused while its holder was unlocking it.
            self.peers.send_unlock_reply(from.1, key);
            return;
        };

        if let Some(value) = value {
            self.core.merge_value_block(self.core.lock(l).resource, value);
        }

        self.core.lock_mut(l).op = key.2;
        self.prepare_core_for_shard(now, key.0);
        self.rebalancer.count_use(key.0, from.0);
        self.core.unlock(now, l);
        self.deliver_effects(None);
    }

    /// Handles a resent unlock, which the previous master may or may not have received. Its value block is applied unless a newer
    /// one was written.
    fn handle_resent_unlock(
        &mut self,
        now: Mono,
        from: MessageOrigin,
        name: &[u8],
        (id, op): (u64, u32),
        value: Option<ValueBlock>,
    ) {
        let Some(resource_name) = ResourceName::new(name) else { return };
        let shard = self.shards.shard_of(name);
        if !self.shards.is_addressed_master(from, shard) {
            return;
        }

        if let Some(value) = value {
            let r = self.core.find_or_create_resource(&resource_name, shard);
            self.core.merge_value_block(r, value);
            self.core.mark_idle(now, r);
        }

        self.peers.send_unlock_reply(from.1, (shard, id, op));
    }

    fn handle_cancel(&mut self, now: Mono, from: MessageOrigin, key: (u16, u64, u32)) {
        let Some(l) = self.find_copy(from, key).filter(|l| self.core.lock(*l).op == key.2) else { return };
        self.prepare_core_for_shard(now, key.0);
        self.core.cancel(now, l, LockStatus::Cancelled);
        self.deliver_effects(None);
    }

    /// Handles the previous master's report of a value block.
    fn handle_value_block(&mut self, from: MessageOrigin, name: &[u8], value: ValueBlock) {
        let Some(resource_name) = ResourceName::new(name) else { return };
        let shard = self.shards.shard_of(name);
        if !self.shards.is_addressed_master(from, shard) || !self.shards.is_awaiting_report(shard, from.0) {
            return;
        }

        let r = self.core.find_or_create_resource(&resource_name, shard);
        self.core.merge_value_block(r, value);
        self.core.resource_mut(r).is_value_reported = true;
    }
}

impl Lock {
    /// Whether this node's lock has a request or conversion that awaits a grant.
    pub fn is_awaiting_grant(&self) -> bool {
        matches!(self.pending, PendingOp::Request | PendingOp::Convert)
    }
}
