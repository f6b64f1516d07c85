//! Write ordering across the nodes that serve a shared LUN. If a fenced initiator has a write in flight on one node, that write
//! must complete before its successor's I/O starts on another node.
//!
//! A node starts a command only after a successful *poll* of the other serving nodes. The poll must have begun at most
//! [`POLL_VALIDITY`] before the command arrived. Before a node answers a poll, it checks its own writes in flight. It requests a
//! *barrier* (a cluster-wide range lock) for each write whose initiator was last confirmed more than [`SILENCE_MAX`] ago. The cluster
//! delivers the barriers before the answer.
//!
//! Therefore, if a write has no barrier, its initiator was running less than `POLL_VALIDITY + SILENCE_MAX` before the command arrived.
//! This guarantee does not depend on any node answering in time. A paused or failed node delays the poll, which delays the command.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{Mono, lock};
use slab::Slab;

use crate::scsi::logical_unit::cluster::{ClusterRangeLock, ClusterRequest, ClusterVerdict};
use crate::scsi::{LogicalUnit, StepContext, Waker};

/// After this long without a packet, an initiator may have been fenced.
pub const SILENCE_MAX: Duration = Duration::from_millis(500);
/// How long a successful poll stays valid, measured from its start. A busy LUN polls again after half of that time. The sum of this
/// value and [`SILENCE_MAX`] stays below one second, because the kernel measures silence with a coarse clock.
pub const POLL_VALIDITY: Duration = Duration::from_millis(450);
/// A poll is sent as a lock request for this range, which is beyond the end of any disk. It is not a separate message type, because
/// nodes that run earlier releases answer lock requests but ignore unknown messages.
pub const POLL_RANGE: Range<u64> = u64::MAX - 1..u64::MAX;
/// Maximum number of tasks that a poll wakes. Further tasks retry on a timer.
const WAITERS_MAX: usize = 256;
/// Maximum number of writes per node that get their own barrier. Any further writes share one barrier on the whole LUN, because the
/// cluster can hold only a limited number of locks.
pub const BARRIERS_MAX: usize = 200;

#[derive(Debug)]
struct WriteInFlight {
    bytes: Range<u64>,
    /// When the initiator was last known to be running.
    last_seen: Mono,
    barrier: Option<Arc<ClusterRangeLock>>,
}

/// This node's writes in flight.
#[derive(Debug, Default)]
pub(crate) struct WriteTable {
    writes: Slab<WriteInFlight>,
    /// The number of writes with a barrier.
    barriers: usize,
    whole_lun_barrier: Weak<ClusterRangeLock>,
}

impl WriteTable {
    fn set_barrier(&mut self, unit: &Arc<LogicalUnit>, key: usize) {
        let Some(write) = self.writes.get_mut(key) else { return };
        match &write.barrier {
            Some(barrier) if !barrier.is_refused() => return,
            Some(_) => {}
            None => self.barriers += 1,
        }

        let request_lock = |bytes| ClusterRangeLock::request(unit, bytes, Box::new(|| ())).map(Arc::new);
        if self.barriers <= BARRIERS_MAX {
            write.barrier = request_lock(write.bytes.clone());
        } else {
            let shared = self.whole_lun_barrier.upgrade().filter(|barrier| !barrier.is_refused());
            write.barrier = shared.or_else(|| request_lock(0..POLL_RANGE.start));
            self.whole_lun_barrier = write.barrier.as_ref().map_or_else(Weak::new, Arc::downgrade);
        }
    }

    fn remove(&mut self, key: usize) {
        let had_barrier = self.writes.try_remove(key).is_some_and(|write| write.barrier.is_some());
        if had_barrier {
            self.barriers -= 1;
        }
    }
}

/// A write in flight on a shared LUN. Dropping it removes its barrier.
#[derive(Debug)]
pub struct SharedWrite(Arc<LogicalUnit>, usize);

impl SharedWrite {
    /// Makes all nodes delay later I/O to the write's range, without waiting for a poll.
    pub fn set_barrier(&self) {
        let Some(link) = self.0.shared_link() else { return };
        lock(&link.writes).set_barrier(&self.0, self.1);
    }
}

impl Drop for SharedWrite {
    fn drop(&mut self) {
        if let Some(link) = self.0.shared_link() {
            lock(&link.writes).remove(self.1);
        }
    }
}

/// This node's polls of the other serving nodes.
#[derive(Default)]
pub(crate) struct PollState {
    /// When the latest successful poll began.
    last_success: Option<Mono>,
    /// When the pending poll began.
    pending: Option<Mono>,
    /// Set if the cluster refused another node's lock while the poll was pending. That lock may have been a barrier, so the poll does
    /// not count as successful.
    may_lack_barrier: bool,
    waiters: Vec<Waker>,
}

impl std::fmt::Debug for PollState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PollState(answered {:?}, pending {:?})", self.last_success, self.pending)
    }
}

/// How a command waits for a poll.
pub(crate) enum PollWait {
    /// Its waker is called when the poll ends.
    Waker,
    /// Too many commands wait already, so it retries after a pause.
    Timer,
}

impl LogicalUnit {
    /// Records a write that is about to be submitted. Returns `None` if the LUN is not shared.
    ///
    /// *After* this call, the caller must check that `last_seen` is less than [`SILENCE_MAX`] ago, because this node may have answered
    /// a poll just before the write was recorded.
    pub fn track_write(self: &Arc<Self>, bytes: Range<u64>, last_seen: Mono) -> Option<SharedWrite> {
        let key = lock(&self.shared_link()?.writes).writes.insert(WriteInFlight {
            bytes,
            last_seen,
            barrier: None,
        });
        Some(SharedWrite(Arc::clone(self), key))
    }

    /// Requests the barriers that must precede the answer to another node's poll.
    pub fn set_barriers(self: &Arc<Self>) {
        let Some(link) = self.shared_link() else { return };
        let now = link.cluster.now();
        let mut table = lock(&link.writes);
        let old = table.writes.iter().filter(|(_, write)| now.since(write.last_seen) >= SILENCE_MAX);
        for key in old.map(|(key, _)| key).collect::<Vec<_>>() {
            table.set_barrier(self, key);
        }
    }

    /// Reports that the cluster has refused another node's lock, which may have been a barrier.
    pub fn record_lock_refused(&self) {
        if let Some(link) = self.shared_link() {
            lock(&link.polls).may_lack_barrier = true;
        }
    }

    /// How long the pending poll has been unanswered.
    pub fn poll_delay(&self) -> Option<Duration> {
        let link = self.shared_link()?;
        lock(&link.polls).pending.map(|began| link.cluster.now().since(began))
    }

    /// Returns how a command waits for a newer poll, or `None` if the command may start. The first call stores the
    /// command's arrival time in `arrived`.
    pub(crate) fn await_poll(
        self: &Arc<Self>,
        cx: &StepContext<'_>,
        arrived: &mut Option<Mono>,
    ) -> Option<PollWait> {
        let link = self.shared_link()?;
        let now = link.cluster.now();
        let arrived = *arrived.get_or_insert(now);

        let mut polls = lock(&link.polls);
        let age = polls.last_success.map_or(Duration::MAX, |began| arrived.since(began));
        let wait = if age < POLL_VALIDITY {
            None
        } else if polls.waiters.len() < WAITERS_MAX {
            polls.waiters.push((cx.waker)());
            Some(PollWait::Waker)
        } else {
            Some(PollWait::Timer)
        };

        let is_poll_due = age >= POLL_VALIDITY / 2 && polls.pending.is_none();
        if is_poll_due {
            polls.pending = Some(now);
            polls.may_lack_barrier = false;
            drop(polls);

            let unit = Arc::clone(self);
            let number = link.next_lock();
            let callback = Box::new(move |verdict| unit.end_poll(number, verdict));
            link.cluster.submit(ClusterRequest::Lock(number, POLL_RANGE, callback));
        }

        wait
    }

    fn end_poll(&self, number: u64, verdict: ClusterVerdict) {
        let Some(link) = self.shared_link() else { return };
        link.cluster.submit(ClusterRequest::Unlock(number));

        let mut polls = lock(&link.polls);
        let began = polls.pending.take();
        if verdict == ClusterVerdict::Committed && !polls.may_lack_barrier {
            polls.last_success = began;
        }

        let waiters = std::mem::take(&mut polls.waiters);
        drop(polls);

        for wake in waiters {
            wake();
        }
    }
}
