//! A lock on the block ranges that are being changed, which makes atomic commands atomic (SBC-3 4.23, 5.2, 5.20).
//!
//! COMPARE AND WRITE, ORWRITE and WRITE ATOMIC lock their ranges exclusively. A plain write blocks only the later reads and writes of
//! other nexuses. This is necessary because the write's initiator may be fenced while the disk stalls. The stalled write must not land
//! after the writes of the initiator that takes over.
//!
//! Conflicting requests wait in order of arrival. A request conflicts with earlier ones whether they are granted or waiting, so
//! no request starves.
//!
//! ```text
//!   acquire ──▶ granted ───────────▶ release
//!          └──▶ waiting ──▶ granted ──▶ (waker called) ──▶ release
//! ```
//!
//! With no exclusive holders, no waiters and no writes by other nexuses, an acquire or release touches only its own slot.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::scsi::{NexusId, Waker};

/// A byte range. `end` is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ByteRange {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl ByteRange {
    fn overlaps(self, other: ByteRange) -> bool {
        self.start < other.end && other.start < self.end
    }
}

/// What a request does with its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeAccess {
    Read(NexusId),
    Write(NexusId),
    Exclusive,
}

impl RangeAccess {
    fn waits_for(self, earlier: RangeAccess) -> bool {
        match (earlier, self) {
            (RangeAccess::Exclusive, _) | (_, RangeAccess::Exclusive) => true,
            (RangeAccess::Write(writer), RangeAccess::Read(nexus) | RangeAccess::Write(nexus)) => {
                writer != nexus
            }
            (RangeAccess::Read(_), _) => false,
        }
    }
}

/// A granted or pending lock. Release it with [`RangeLock::release`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RangeLockTicket {
    slot: usize,
    order: u64,
}

struct RangeLockEntry {
    range: ByteRange,
    access: RangeAccess,
    /// The arrival sequence number.
    order: u64,
    /// Set while the entry is waiting.
    waker: Option<Waker>,
}

#[derive(Default)]
struct RangeLockTable {
    slots: Vec<Option<RangeLockEntry>>,
    free: Vec<usize>,
    orders: u64,
    /// The number of exclusive entries, granted or waiting.
    exclusives: usize,
    /// The number of write entries.
    writes: usize,
    /// The nexus that owns all write entries. It becomes `None` when a second nexus writes, and stays `None` until no write entry is
    /// left.
    writer: Option<NexusId>,
    /// Set only by tests that imitate other targets.
    is_unordered: bool,
    waiting: usize,
}

impl RangeLockTable {
    fn blocked(&self, range: ByteRange, access: RangeAccess, order: u64) -> bool {
        let is_uncontested = match access {
            RangeAccess::Read(nexus) | RangeAccess::Write(nexus) => {
                self.exclusives == 0 && (self.writes == 0 || self.writer == Some(nexus) || self.is_unordered)
            }
            RangeAccess::Exclusive => false,
        };

        let mut entries = self.slots.iter().flatten();
        !is_uncontested
            && entries.any(|e| e.range.overlaps(range) && e.order < order && access.waits_for(e.access))
    }

    fn insert(&mut self, entry: RangeLockEntry) -> RangeLockTicket {
        let order = entry.order;
        self.exclusives += usize::from(entry.access == RangeAccess::Exclusive);

        if let RangeAccess::Write(nexus) = entry.access {
            self.writer = (self.writes == 0 || self.writer == Some(nexus)).then_some(nexus);
            self.writes += 1;
        }

        self.waiting += usize::from(entry.waker.is_some());
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot] = Some(entry);
                slot
            }
            None => {
                self.slots.push(Some(entry));
                self.slots.len() - 1
            }
        };

        RangeLockTicket { slot, order }
    }

    /// Grants the waiting requests that overlap `released` and are no longer blocked. Returns their wakers.
    fn grant(&mut self, released: ByteRange) -> Vec<Waker> {
        let is_runnable = |e: &RangeLockEntry| {
            e.waker.is_some() && e.range.overlaps(released) && !self.blocked(e.range, e.access, e.order)
        };
        let runnable: Vec<usize> =
            (0..self.slots.len()).filter(|&i| self.slots[i].as_ref().is_some_and(is_runnable)).collect();

        self.waiting -= runnable.len();
        runnable.into_iter().filter_map(|i| self.slots[i].as_mut().and_then(|e| e.waker.take())).collect()
    }
}

/// A fair reader-writer lock over byte ranges.
#[derive(Default)]
pub(crate) struct RangeLock {
    table: Mutex<RangeLockTable>,
    /// A copy of the table's `writes` count, so that reads need no mutex while nothing is being written.
    writes: AtomicUsize,
}

impl std::fmt::Debug for RangeLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let t = self.lock();
        write!(f, "RangeLock({} entries, {} waiting)", t.slots.len() - t.free.len(), t.waiting)
    }
}

impl RangeLock {
    fn lock(&self) -> MutexGuard<'_, RangeLockTable> {
        base::lock(&self.table)
    }

    pub(crate) fn disable_write_order(&self) {
        self.lock().is_unordered = true;
    }

    /// Acquires `range`, or queues for it. If the request is queued, the returned flag is false, and the task is woken once when the
    /// lock is granted.
    pub(crate) fn acquire(
        &self,
        range: ByteRange,
        access: RangeAccess,
        waker: &dyn Fn() -> Waker,
    ) -> (RangeLockTicket, bool) {
        let mut t = self.lock();
        t.orders += 1;

        let order = t.orders;
        let blocked = t.blocked(range, access, order);
        let ticket = t.insert(RangeLockEntry { range, access, order, waker: blocked.then(waker) });
        self.writes.store(t.writes, Ordering::Release);

        (ticket, !blocked)
    }

    /// Acquires `range` for a write by `nexus`, if that needs no waiting.
    pub(crate) fn try_write(&self, range: ByteRange, nexus: NexusId) -> Option<RangeLockTicket> {
        let mut t = self.lock();
        t.orders += 1;

        let order = t.orders;
        let access = RangeAccess::Write(nexus);
        let ticket = (!t.blocked(range, access, order))
            .then(|| t.insert(RangeLockEntry { range, access, order, waker: None }));

        self.writes.store(t.writes, Ordering::Release);
        ticket
    }

    /// Whether a read by `nexus` has to acquire `range`, because another nexus may be writing to it.
    #[inline]
    pub(crate) fn delays_read(&self, range: ByteRange, nexus: NexusId) -> bool {
        self.writes.load(Ordering::Acquire) > 0
            && self.lock().blocked(range, RangeAccess::Read(nexus), u64::MAX)
    }

    /// Releases a lock, or cancels a queued request. Releasing a ticket again has no effect.
    pub(crate) fn release(&self, ticket: RangeLockTicket) {
        let wakers = {
            let mut t = self.lock();
            let matches_ticket =
                |e: &Option<RangeLockEntry>| e.as_ref().is_some_and(|e| e.order == ticket.order);
            if !t.slots.get(ticket.slot).is_some_and(matches_ticket) {
                return;
            }

            let Some(entry) = t.slots[ticket.slot].take() else { return };
            t.free.push(ticket.slot);
            t.exclusives -= usize::from(entry.access == RangeAccess::Exclusive);
            t.writes -= usize::from(matches!(entry.access, RangeAccess::Write(_)));
            self.writes.store(t.writes, Ordering::Release);
            t.waiting -= usize::from(entry.waker.is_some());

            if t.waiting == 0 { Vec::new() } else { t.grant(entry.range) }
        };
        for wake in wakers {
            wake();
        }
    }

    /// Whether nothing is held and nobody waits.
    #[cfg(test)]
    pub(crate) fn is_free(&self) -> bool {
        self.lock().slots.iter().all(Option::is_none)
    }

    /// Whether the ticket has been granted.
    pub(crate) fn granted(&self, ticket: RangeLockTicket) -> bool {
        let t = self.lock();
        t.slots
            .get(ticket.slot)
            .and_then(Option::as_ref)
            .is_some_and(|e| e.order == ticket.order && e.waker.is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::RangeAccess::Exclusive;
    use super::*;

    const WRITE: RangeAccess = RangeAccess::Write(NexusId(1));

    fn waker(n: &Arc<AtomicUsize>) -> impl Fn() -> Waker {
        let n = Arc::clone(n);
        move || {
            let n = Arc::clone(&n);
            Box::new(move || {
                n.fetch_add(1, Ordering::SeqCst);
            })
        }
    }

    fn range(start: u64, end: u64) -> ByteRange {
        ByteRange { start, end }
    }

    #[test]
    fn shared_locks_coexist_and_exclusive_lock_waits() {
        let woken = Arc::new(AtomicUsize::new(0));
        let w = waker(&woken);
        let lock = RangeLock::default();
        let (a, held_a) = lock.acquire(range(0, 10), WRITE, &w);
        let (b, held_b) = lock.acquire(range(5, 15), WRITE, &w);

        assert!(held_a && held_b);
        let (x, held_x) = lock.acquire(range(8, 9), Exclusive, &w);
        assert!(!held_x);

        let (far, held_far) = lock.acquire(range(100, 101), Exclusive, &w);
        assert!(held_far, "does not overlap");

        lock.release(a);
        assert_eq!((woken.load(Ordering::SeqCst), lock.granted(x)), (0, false));

        lock.release(b);
        assert_eq!((woken.load(Ordering::SeqCst), lock.granted(x)), (1, true));

        lock.release(x);
        lock.release(x);
        lock.release(far);
        assert!(lock.acquire(range(0, 1000), Exclusive, &w).1);
    }

    #[test]
    fn waiters_are_fifo_and_can_be_cancelled() {
        let woken = Arc::new(AtomicUsize::new(0));
        let w = waker(&woken);
        let lock = RangeLock::default();
        let (a, _) = lock.acquire(range(0, 10), WRITE, &w);
        let (x, _) = lock.acquire(range(0, 10), Exclusive, &w);
        let (b, held) = lock.acquire(range(0, 10), WRITE, &w);

        assert!(!held, "must not overtake the waiting exclusive request");
        lock.release(x);
        assert!(lock.granted(b), "the earlier request was cancelled");

        lock.release(a);
        lock.release(b);
        assert_eq!(woken.load(Ordering::SeqCst), 1);
    }
}
