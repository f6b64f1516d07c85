//! The holder's side: handles messages from masters, and reports this node's locks to them.

use base::{Mono, NodeId};

use super::Lockspace;
use super::shards::MessageOrigin;
use crate::LockStatus;
use crate::core::{
    ALTMODE, CANCELLED, DEMOTED, GrantGate, Lock, LockQueue, ORPHANED, PendingOp, WROTE_VALUE,
};
use crate::mode::{Flags, Mode, ValueBlockEffect};
use crate::types::{LockEvent, LockId};
use crate::value_block::{VALUE_SEQUENCE_MAX, ValueBlock};
use crate::wire::Message;

impl Lockspace {
    pub(super) fn handle_completion(
        &mut self,
        now: Mono,
        from: MessageOrigin,
        (shard, id, op): (u16, u64, u32),
        (status, mode, status_flags): (LockStatus, Option<Mode>, u8),
        value: Option<ValueBlock>,
    ) {
        let Some(l) = self.core.local_lock(id).filter(|_| self.shards.is_from_current_master(from, shard))
        else {
            return;
        };

        let Lock { pending, op: pending_op, resource: r, mode: held, requested, flags, .. } =
            *self.core.lock(l);
        if pending == PendingOp::Nothing || pending_op != op || self.core.resource(r).shard != shard {
            return;
        }

        if let Some(value) =
            value.filter(|value| value.number < VALUE_SEQUENCE_MAX && !self.core.has_newer_value(r, value))
        {
            self.core.resource_mut(r).value = value;
        }

        self.core.dequeue(l);
        let lock = self.core.lock_mut(l);
        let is_retained = pending != PendingOp::Unlock && mode.is_some();

        let effect = if pending == PendingOp::DownConvert {
            ValueBlockEffect::Nothing
        } else {
            Mode::value_block_effect(held, requested)
        };

        let reads =
            status == LockStatus::Granted && flags.has(Flags::VALBLK) && effect == ValueBlockEffect::Read;
        lock.status_flags = lock.status_flags & (ORPHANED | DEMOTED) | status_flags & (DEMOTED | ALTMODE);
        lock.since = now;

        // Open the gate so that `complete` keeps the value's validity as the master reported it.
        self.core.gate = GrantGate::Open;
        let lock = self.core.lock_mut(l);

        if is_retained {
            lock.mode = mode;
            self.core.enqueue(l, LockQueue::Granted, false);
            self.core.complete(l, status, reads);
        } else {
            lock.mode = None;
            self.core.complete(l, status, false);
            self.core.free(l);
            self.core.trim_remote_resource(r);
        }

        self.deliver_effects(None);
    }

    pub(super) fn handle_blocking_notice(&mut self, from: MessageOrigin, shard: u16, id: u64, mode: Mode) {
        let Some(l) = self.core.local_lock(id).filter(|_| self.shards.is_from_current_master(from, shard))
        else {
            return;
        };

        let lock = self.core.lock(l);
        if lock.mode.is_some_and(|held| !held.is_compatible(mode)) && lock.pending != PendingOp::Unlock {
            self.events.push_back(LockEvent::Blocks { lock: LockId(id), token: lock.token, mode });
        }
    }

    pub(super) fn handle_demoted(&mut self, from: MessageOrigin, shard: u16, id: u64) {
        let Some(l) = self.core.local_lock(id).filter(|_| self.shards.is_from_current_master(from, shard))
        else {
            return;
        };
        if self.core.lock(l).pending == PendingOp::Convert {
            self.core.dequeue(l);
            let lock = self.core.lock_mut(l);
            lock.mode = Some(Mode::Nl);
            lock.status_flags |= DEMOTED;
            self.core.enqueue(l, LockQueue::Granted, false);
        }
    }

    /// Reports one of this node's locks to its master: the granted mode and any request in flight.
    pub(super) fn report_lock_to_master(&mut self, now: Mono, l: u32) {
        let lock = self.core.lock(l);
        let Lock { id, op, mode, requested, flags, pid, pending, status_flags, since, .. } = *lock;
        let resource = self.core.resource(lock.resource);
        let shard = resource.shard;
        let name = resource.name;
        let known_value = Some(resource.value).filter(|v| v.number > 0 || !v.valid);

        let to: NodeId = self.shards.master(shard);
        let name = name.as_bytes();
        let age_us = now.since(since).as_micros() as u64;

        if pending == PendingOp::Unlock {
            let value = known_value.filter(|_| status_flags & WROTE_VALUE != 0);
            self.peers.send_message(to, &Message::ResentUnlock { name, id, op, value });
            return;
        }

        let awaits_grant = lock.is_awaiting_grant();
        let value = known_value.filter(|_| mode.is_some());
        let requested = Some(requested).filter(|_| awaits_grant);
        self.peers
            .send_message(to, &Message::Lock { name, id, op, mode, requested, flags, pid, age_us, value });

        if let (PendingOp::DownConvert, Some(requested)) = (pending, mode) {
            self.peers.send_message(to, &Message::Convert { shard, id, op, requested, flags, value: None });
        }

        if awaits_grant && status_flags & CANCELLED != 0 {
            self.peers.send_message(to, &Message::Cancel { shard, id, op });
        }
    }
}
