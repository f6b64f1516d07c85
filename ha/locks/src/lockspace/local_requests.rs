//! Handles the requests of this node's users.
//!
//! A lock has at most one request in flight. If this node is the master, the request completes immediately or waits in the
//! resource's queue. Otherwise it is sent to the master and recorded in `pending`, so that it can be resent to a new master.
//!
//! A down-conversion or unlock takes effect locally as soon as the user requests it, without waiting for the master. A master
//! that is rebuilt from the holders' reports therefore never sees a mode that is no longer in use.

use base::{Mono, NodeId};

use super::{JoinState, LOCAL_LOCKS_MAX, Lockspace};
use crate::core::{CANCELLED, LOCAL_HOLDER, Lock, LockQueue, ORPHANED, PendingOp, WROTE_VALUE};
use crate::mode::{Flags, Mode, ValueBlockEffect};
use crate::name::ResourceName;
use crate::types::{LockId, LockRefusal, LockReply, LockRequest, LockStatus};
use crate::value_block::VALUE_BYTES;
use crate::wire::Message;

/// The flags that a lock keeps across conversions.
const RETAINED_FLAGS: u32 = Flags::PERSISTENT.0;

impl Lockspace {
    fn check_request_allowed(&self, now: Mono) -> Result<(), LockRefusal> {
        match self.join_state {
            JoinState::In if self.has_lease(now) => Ok(()),
            JoinState::In => Err(LockRefusal::NoQuorum),
            _ => Err(LockRefusal::NoMember),
        }
    }

    /// Requests a new lock.
    pub fn lock(&mut self, now: Mono, request: &LockRequest<'_>) -> Result<LockReply, LockRefusal> {
        self.check_request_allowed(now)?;
        if self.rebalancer.is_departing() {
            return Err(LockRefusal::NoMember);
        }

        let LockRequest { mode, flags, pid, token, .. } = *request;
        check_flags(flags, mode, true)?;

        let name = ResourceName::new(request.name)
            .ok_or(LockRefusal::Invalid("a resource name must be 1 to 64 bytes long"))?;
        if flags.has(Flags::ORPHAN) {
            return self.core.adopt_orphan(request);
        }
        if self.core.local_lock_count >= LOCAL_LOCKS_MAX {
            return Err(LockRefusal::Full);
        }

        let shard = self.shards.shard_of(request.name);
        let r = self.core.find_or_create_resource(&name, shard);
        let l = self.core.create_lock(r, LOCAL_HOLDER, 0);
        let lock = self.core.lock_mut(l);

        lock.requested = mode;
        lock.flags = flags;
        lock.pid = pid;
        lock.token = token;
        lock.since = now;
        lock.op = 1;
        lock.pending = PendingOp::Request;

        let id = lock.id;
        if self.shards.is_master(shard) {
            self.prepare_core_for_shard(now, shard);
            self.rebalancer.count_use(shard, LOCAL_HOLDER);
            self.core.request(now, l);
        } else {
            self.core.enqueue(l, LockQueue::Waiting, false);
            self.report_lock_to_master(now, l);
        }

        Ok(self.reply(id))
    }

    /// Converts a lock to another mode. Writes `value` if the old mode allows it and the flags include VALBLK.
    pub fn convert(
        &mut self,
        now: Mono,
        lock: LockId,
        (mode, flags): (Mode, Flags),
        token: u64,
        value: Option<&[u8; VALUE_BYTES]>,
    ) -> Result<LockReply, LockRefusal> {
        let l = self.core.idle_lock(lock)?;
        let Lock { resource: r, mode: held, .. } = *self.core.lock(l);
        let held = held.ok_or(LockRefusal::Busy)?;
        let is_down_conversion = held.is_down_conversion(mode);
        if !is_down_conversion {
            self.check_request_allowed(now)?;
        }

        check_flags(flags, mode, false)?;
        let writes = Mode::value_block_effect(Some(held), mode) == ValueBlockEffect::Write;
        let written = if writes { self.core.write_value_block(r, flags, value) } else { None };
        let entry = self.core.lock_mut(l);

        (entry.token, entry.requested, entry.op) = (token, mode, entry.op.wrapping_add(1));
        entry.flags = Flags(flags.0 | entry.flags.0 & RETAINED_FLAGS);
        entry.pending = if is_down_conversion { PendingOp::DownConvert } else { PendingOp::Convert };

        let op = entry.op;
        let shard = self.core.resource(r).shard;
        if self.shards.is_master(shard) {
            self.prepare_core_for_shard(now, shard);
            self.rebalancer.count_use(shard, LOCAL_HOLDER);
            self.core.convert(now, l);
        } else {
            set_status_flag(&mut self.core.lock_mut(l).status_flags, WROTE_VALUE, written.is_some());
            self.core.lock_mut(l).since = now;

            if is_down_conversion {
                self.core.dequeue(l);
                self.core.lock_mut(l).mode = Some(mode);
                self.core.enqueue(l, LockQueue::Granted, false);
            }

            let master = self.shards.master(shard);
            let message = Message::Convert { shard, id: lock.0, op, requested: mode, flags, value: written };
            self.peers.send_message(master, &message);
        }

        Ok(self.reply(lock.0))
    }

    /// Releases a lock. Writes `value` if the mode allows it and the flags include VALBLK. With FORCEUNLOCK, a pending request is
    /// cancelled first.
    pub fn unlock(
        &mut self,
        now: Mono,
        lock: LockId,
        flags: Flags,
        token: u64,
        value: Option<&[u8; VALUE_BYTES]>,
    ) -> Result<LockReply, LockRefusal> {
        let l = self.core.local_lock(lock.0).ok_or(LockRefusal::Unknown)?;
        let Lock { resource: r, mode: held, pending, .. } = *self.core.lock(l);
        match pending {
            PendingOp::Nothing => {}
            // A down-conversion or unlock waits for no other holder, so it completes soon.
            PendingOp::Unlock | PendingOp::DownConvert => return Err(LockRefusal::Busy),
            _ if flags.has(Flags::FORCEUNLOCK) => {
                self.core.complete(l, LockStatus::Cancelled, false);
                self.deliver_effects(None);
            }
            _ => return Err(LockRefusal::Busy),
        }

        let writes = held.is_some_and(Mode::writes);
        let written = if writes { self.core.write_value_block(r, flags, value) } else { None };
        let entry = self.core.lock_mut(l);
        (entry.token, entry.op, entry.pending) = (token, entry.op.wrapping_add(1), PendingOp::Unlock);

        let op = entry.op;
        let shard = self.core.resource(r).shard;
        if self.shards.is_master(shard) {
            self.prepare_core_for_shard(now, shard);
            self.rebalancer.count_use(shard, LOCAL_HOLDER);
            self.core.unlock(now, l);
        } else {
            set_status_flag(&mut self.core.lock_mut(l).status_flags, WROTE_VALUE, written.is_some());
            let master = self.shards.master(shard);
            self.peers.send_message(master, &Message::Unlock { shard, id: lock.0, op, value: written });
        }

        Ok(self.reply(lock.0))
    }

    /// Cancels a lock's pending request. The request completes with [`LockStatus::Cancelled`], unless the master has already sent the
    /// normal result.
    pub fn cancel(&mut self, now: Mono, lock: LockId) -> Result<(), LockRefusal> {
        let l = self.core.local_lock(lock.0).ok_or(LockRefusal::Unknown)?;
        let Lock { resource: r, pending, op, .. } = *self.core.lock(l);
        if !matches!(pending, PendingOp::Request | PendingOp::Convert) {
            return Err(LockRefusal::NothingToCancel);
        }

        let shard = self.core.resource(r).shard;
        if self.shards.is_master(shard) {
            self.prepare_core_for_shard(now, shard);
            self.core.cancel(now, l, LockStatus::Cancelled);
            self.deliver_effects(None);
        } else {
            self.core.lock_mut(l).status_flags |= CANCELLED;
            let master = self.shards.master(shard);
            self.peers.send_message(master, &Message::Cancel { shard, id: lock.0, op });
        }

        Ok(())
    }

    /// Releases the locks of a process that has exited. PERSISTENT locks become orphans instead.
    pub fn exit(&mut self, now: Mono, pid: u32) {
        self.abandon(now, |process, _| process == pid);
    }

    /// Like `exit`, for the locks that `is_abandoned` selects by process ID and by the token of their last request.
    pub fn abandon(&mut self, now: Mono, is_abandoned: impl Fn(u32, u64) -> bool) {
        let is_match = |l: &u32| {
            let lock = self.core.lock(*l);
            lock.holder == LOCAL_HOLDER
                && is_abandoned(lock.pid, lock.token)
                && lock.status_flags & ORPHANED == 0
        };
        for l in self.core.all().filter(is_match).collect::<Vec<_>>() {
            let lock = self.core.lock_mut(l);
            let becomes_orphan = lock.flags.has(Flags::PERSISTENT) && lock.mode.is_some();
            let id = LockId(lock.id);

            if becomes_orphan {
                lock.status_flags |= ORPHANED;
                // Cancel a waiting conversion, whose requester has gone.
                let _ = self.cancel(now, id);
            } else {
                self.release_abandoned(now, id);
            }
        }
    }

    /// Releases a lock whose owner is gone as soon as possible, and invalidates a value that the owner may have been writing.
    pub fn release_abandoned(&mut self, now: Mono, id: LockId) {
        let Some(l) = self.core.local_lock(id.0) else { return };
        let writes = self.core.lock(l).flags.has(Flags::VALBLK);
        let flags = if writes { Flags::FORCEUNLOCK | Flags::IVVALBLK } else { Flags::FORCEUNLOCK };
        if self.unlock(now, id, flags, 0, None) == Err(LockRefusal::Busy) {
            self.pending_releases.push(id);
        }
    }

    /// Releases the orphans of process `pid` on `node`, or all of that node's orphans if `pid` is 0.
    pub fn purge(&mut self, now: Mono, node: NodeId, pid: u32) {
        if node != self.me {
            self.peers.send_message(node, &Message::Purge { pid });
            return;
        }

        let is_match = |l: &u32| {
            let lock = self.core.lock(*l);
            lock.holder == LOCAL_HOLDER && lock.status_flags & ORPHANED != 0 && (pid == 0 || lock.pid == pid)
        };
        for l in self.core.all().filter(is_match).collect::<Vec<_>>() {
            self.release_abandoned(now, LockId(self.core.lock(l).id));
        }
    }
}

fn set_status_flag(status_flags: &mut u8, flag: u8, is_set: bool) {
    *status_flags = if is_set { *status_flags | flag } else { *status_flags & !flag };
}

/// Rejects the flag combinations that VMS and the kernel also reject.
pub(super) fn check_flags(flags: Flags, mode: Mode, is_new: bool) -> Result<(), LockRefusal> {
    let invalid = |text| Err(LockRefusal::Invalid(text));
    if flags.has(Flags::EXPEDITE) && !(is_new && mode == Mode::Nl) {
        return invalid("EXPEDITE is valid only for new NL locks");
    }
    if flags.has(Flags::EXPEDITE) && flags.has(Flags::NOQUEUE) {
        return invalid("EXPEDITE cannot be combined with NOQUEUE, because it never waits");
    }
    if is_new && flags.has(Flags::QUECVT) {
        return invalid("QUECVT is valid only for conversions");
    }
    if is_new && flags.has(Flags::CONVDEADLK) {
        return invalid("CONVDEADLK is valid only for conversions");
    }
    if flags.has(Flags::CONVDEADLK) && flags.has(Flags::NOQUEUE) {
        return invalid("CONVDEADLK cannot be combined with NOQUEUE");
    }
    if flags.has(Flags::ALTPR) && flags.has(Flags::ALTCW) {
        return invalid("ALTPR cannot be combined with ALTCW");
    }
    if flags.has(Flags::NOQUEUEBAST) && !flags.has(Flags::NOQUEUE) {
        return invalid("NOQUEUEBAST requires NOQUEUE");
    }

    Ok(())
}
