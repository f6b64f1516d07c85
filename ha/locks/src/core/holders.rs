//! Operations on the locks of one holder: this node's own, or those of a member that has failed.

use base::Mono;

use super::{LOCAL_HOLDER, LockQueue, LockTable, NONE, ORPHANED, PendingOp, WROTE_VALUE};
use crate::mode::{Flags, Mode};
use crate::name::ResourceName;
use crate::types::{Completion, LockId, LockRefusal, LockReply, LockRequest, LockStatus};
use crate::value_block::{VALUE_BYTES, ValueBlock};

impl LockTable {
    /// Whether this node has written a newer value that has not reached the master yet. If the message that carries it is lost,
    /// only this node has the value.
    pub fn has_newer_value(&self, r: u32, value: &ValueBlock) -> bool {
        let is_in_flight = |l: u32| {
            let lock = self.lock(l);
            lock.holder == LOCAL_HOLDER
                && lock.pending != PendingOp::Nothing
                && lock.status_flags & WROTE_VALUE != 0
        };
        value.number < self.resource(r).value.number && self.locks_of(r).into_iter().any(is_in_flight)
    }

    /// Takes over a lock whose process has exited.
    pub fn adopt_orphan(&mut self, request: &LockRequest<'_>) -> Result<LockReply, LockRefusal> {
        let r = self.find(request.name).ok_or(LockRefusal::NoOrphan)?;
        let is_orphan =
            |l: &u32| self.lock(*l).holder == LOCAL_HOLDER && self.lock(*l).status_flags & ORPHANED != 0;
        let orphans: Vec<u32> = self.queued(r, LockQueue::Granted).filter(is_orphan).collect();
        if orphans.is_empty() {
            return Err(LockRefusal::NoOrphan);
        }

        let has_requested_mode = |l: &u32| self.lock(*l).mode == Some(request.mode);
        let l = orphans.into_iter().find(has_requested_mode).ok_or(LockRefusal::OtherMode)?;
        if self.lock(l).pending != PendingOp::Nothing {
            return Err(LockRefusal::Busy);
        }

        let value = self.resource(r).value;
        let lock = self.lock_mut(l);
        lock.status_flags &= !ORPHANED;
        lock.pid = request.pid;
        lock.token = request.token;

        let reads = request.flags.has(Flags::VALBLK);
        Ok(LockReply::Done(Completion {
            lock: LockId(lock.id),
            token: request.token,
            status: LockStatus::Granted,
            mode: lock.mode,
            is_demoted: false,
            is_alternate_mode: false,
            is_value_invalid: reads && !value.valid,
            value: reads.then_some(value.bytes),
        }))
    }

    pub fn idle_lock(&self, lock: LockId) -> Result<u32, LockRefusal> {
        let l = self.local_lock(lock.0).ok_or(LockRefusal::Unknown)?;
        if self.lock(l).pending == PendingOp::Nothing { Ok(l) } else { Err(LockRefusal::Busy) }
    }

    /// Writes or invalidates the value block for a holder of PW or EX.
    pub fn write_value_block(
        &mut self,
        r: u32,
        flags: Flags,
        value: Option<&[u8; VALUE_BYTES]>,
    ) -> Option<ValueBlock> {
        let old = self.resource(r).value;
        let number = old.number.saturating_add(1);
        let new = match value {
            _ if flags.has(Flags::IVVALBLK) => ValueBlock { number, valid: false, ..old },
            Some(bytes) if flags.has(Flags::VALBLK) => ValueBlock { number, valid: true, bytes: *bytes },
            _ => return None,
        };

        self.merge_value_block(r, new);
        Some(new)
    }

    /// Refuses NOQUEUE requests, which must not wait for fencing.
    pub fn reject_noqueue_requests(&mut self, now: Mono, shard: u16) {
        for r in self.shard_resources(shard) {
            let queues = [LockQueue::Converting, LockQueue::Waiting];
            let all = queues.into_iter().flat_map(|queue| self.queued(r, queue));
            for l in all.filter(|l| self.must_refuse_noqueue(*l)).collect::<Vec<_>>() {
                self.refuse(now, l, LockStatus::WouldBlock);
            }

            self.mark_idle(now, r);
        }
    }

    /// Removes all locks of a member that will report them again or has been fenced. Returns the resources on which it had locks,
    /// and those whose value blocks it could write.
    pub fn remove_holder_locks(&mut self, holder: u8) -> (Vec<u32>, Vec<(u8, ResourceName)>) {
        let mut affected = Vec::new();
        let mut writers = Vec::new();

        for l in 0..self.locks.len() as u32 {
            let lock = self.lock(l);
            if lock.holder != holder || lock.resource == NONE {
                continue;
            }

            let r = lock.resource;
            let may_write = lock.flags.has(Flags::VALBLK) && lock.mode.is_some_and(Mode::writes);
            if may_write {
                writers.push((holder, self.resource(r).name));
            }

            self.dequeue(l);
            self.free(l);
            affected.push(r);
        }

        (affected, writers)
    }

    /// Trims a resource that another node masters. The resource is kept while this node has a lock on it. The value is kept only while
    /// a lock is granted, because the master may drop the value once no lock is granted.
    pub fn trim_remote_resource(&mut self, r: u32) {
        if self.is_idle(r) {
            self.drop_resource(r);
        } else if self.queued(r, LockQueue::Granted).next().is_none() {
            self.resource_mut(r).value = ValueBlock { valid: true, ..ValueBlock::default() };
        }
    }
}
