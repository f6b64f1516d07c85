//! Range locks for the requests in flight on a device.
//!
//! If two conflicting requests overlap, the earlier one goes first. Requests that do not overlap are not delayed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::peer::operation::OperationId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RangeLockKind {
    /// A local application read. It waits for overlapping writes, so that it never returns data that the peer's applications cannot
    /// see yet.
    Read,
    /// A local read that the peer serves. The peer orders the read after its own writes.
    RemoteRead,
    /// A local application write.
    Write,
    /// A local write that lost a conflict, or failed on the peer. It yields to peer writes and to nothing else.
    Yielding,
    PeerWrite,
    /// Like a peer write, but a waiting local write does not yield to it. The repair may be queued behind a resync request that waits
    /// for that write.
    Repair,
    /// Newer data has been requested from the peer.
    Fetching,
    /// Resync data is being written, or read for the peer.
    Resync,
}

impl RangeLockKind {
    /// Whether a `new` lock must wait while this one is held.
    const fn excludes(self, new: RangeLockKind) -> bool {
        match (self, new) {
            (_, RangeLockKind::Repair) => self.excludes(RangeLockKind::PeerWrite),
            (RangeLockKind::Read | RangeLockKind::RemoteRead, RangeLockKind::Read) => false,
            // The peer replies to the read only after its own overlapping write has completed.
            (RangeLockKind::RemoteRead, RangeLockKind::PeerWrite) => false,
            (RangeLockKind::Yielding, RangeLockKind::PeerWrite) => false,
            // The peer sent these writes before it read the requested blocks, so they must go first.
            (RangeLockKind::Fetching, RangeLockKind::PeerWrite | RangeLockKind::Resync) => false,
            (RangeLockKind::Fetching, RangeLockKind::Read) => false,
            _ => true,
        }
    }

    /// Whether a `new` lock must queue behind this one while this one is waiting. Peer writes do not queue behind waiting local
    /// requests, because the peer does not know of those requests yet.
    const fn precedes(self, new: RangeLockKind) -> bool {
        match (self, new) {
            (
                RangeLockKind::Write | RangeLockKind::Read,
                RangeLockKind::PeerWrite | RangeLockKind::Repair,
            ) => false,
            _ => self.excludes(new),
        }
    }
}

#[derive(Clone, Debug)]
struct HeldRange {
    end: u64,
    kind: RangeLockKind,
}

#[derive(Clone, Debug)]
struct WaitingRange {
    token: OperationId,
    range: Range<u64>,
    kind: RangeLockKind,
}

/// A device's held and waiting range locks.
#[derive(Debug, Default)]
pub struct RangeLocks {
    held: BTreeMap<(u64, OperationId), HeldRange>,
    waiting: VecDeque<WaitingRange>,
    /// An upper bound on the length of the held ranges. It is reset only when none is held.
    longest_len: u64,
}

pub fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl RangeLocks {
    /// Locks a range, or queues for it and returns false. In that case, [`RangeLocks::next_ready`] returns the token later.
    pub fn acquire(
        &mut self,
        owner: impl Into<OperationId>,
        range: &Range<u64>,
        kind: RangeLockKind,
    ) -> bool {
        let token = owner.into();
        let goes_first = |other: &WaitingRange| overlap(&other.range, range) && other.kind.precedes(kind);

        if self.is_free(range, kind) && !self.waiting.iter().any(goes_first) {
            self.grant(token, range, kind);
            return true;
        }

        self.waiting.push_back(WaitingRange { token, range: range.clone(), kind });
        false
    }

    /// Releases a range, or cancels the wait for it.
    pub fn release(&mut self, owner: impl Into<OperationId>, range: &Range<u64>) {
        let token = owner.into();

        if self.held.remove(&(range.start, token)).is_none() {
            self.waiting.retain(|other| other.token != token);
        }
        if self.held.is_empty() {
            self.longest_len = 0;
        }
    }

    /// Changes the kind of a held lock.
    pub fn change(&mut self, owner: impl Into<OperationId>, range: &Range<u64>, kind: RangeLockKind) {
        if let Some(held) = self.held.get_mut(&(range.start, owner.into())) {
            held.kind = kind;
        }
    }

    pub fn is_held(&self, owner: impl Into<OperationId>, range: &Range<u64>) -> bool {
        self.held.contains_key(&(range.start, owner.into()))
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }

    /// Grants the next waiting lock that has become free. Call this after ranges were released or changed.
    pub fn next_ready(&mut self) -> Option<OperationId> {
        let index = (0..self.waiting.len()).find(|&i| {
            let candidate = &self.waiting[i];
            let goes_first =
                |w: &WaitingRange| overlap(&w.range, &candidate.range) && w.kind.precedes(candidate.kind);

            // The peer has already sent its write. If the local write went first, each would wait for the other.
            let yields = |w: &WaitingRange| {
                (w.kind, candidate.kind) == (RangeLockKind::PeerWrite, RangeLockKind::Write)
                    && overlap(&w.range, &candidate.range)
            };

            self.is_free(&candidate.range, candidate.kind)
                && !self.waiting.iter().take(i).any(goes_first)
                && !self.waiting.iter().skip(i).any(yields)
        })?;

        let WaitingRange { token, range, kind } = self.waiting.remove(index)?;
        self.grant(token, &range, kind);
        Some(token)
    }

    /// The locks that overlap `range`.
    pub fn holders(
        &self,
        range: &Range<u64>,
    ) -> impl Iterator<Item = (OperationId, Range<u64>, RangeLockKind)> {
        let from = range.start.saturating_sub(self.longest_len);
        let to = range.end;
        let start = range.start;
        self.held
            .range((from, OperationId::MIN)..(to, OperationId::MIN))
            .filter(move |(_, held)| held.end > start)
            .map(|(&(at, token), held)| (token, at..held.end, held.kind))
    }

    /// Whether an earlier peer write to these sectors has not reached the local disk yet.
    pub fn has_peer_write(&self, range: &Range<u64>) -> bool {
        self.holders(range).any(|(_, _, kind)| kind == RangeLockKind::PeerWrite)
            || self
                .waiting
                .iter()
                .any(|other| other.kind == RangeLockKind::PeerWrite && overlap(&other.range, range))
    }

    fn is_free(&self, range: &Range<u64>, kind: RangeLockKind) -> bool {
        !self.holders(range).any(|(_, _, held)| held.excludes(kind))
    }

    fn grant(&mut self, token: OperationId, range: &Range<u64>, kind: RangeLockKind) {
        self.longest_len = self.longest_len.max(range.end - range.start);
        self.held.insert((range.start, token), HeldRange { end: range.end, kind });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn owner(number: u64) -> OperationId {
        OperationId::Write(number.into())
    }

    #[test]
    fn overlapping_locks_are_fifo_and_disjoint_locks_do_not_wait() {
        let mut ranges = RangeLocks::default();
        assert!(ranges.acquire(owner(1), &(0..8), RangeLockKind::Write));
        assert!(!ranges.acquire(owner(2), &(4..12), RangeLockKind::Write));
        assert!(
            !ranges.acquire(owner(3), &(10..20), RangeLockKind::Write),
            "must queue behind the second lock"
        );
        assert!(ranges.acquire(owner(4), &(20..24), RangeLockKind::Write));
        assert_eq!(ranges.next_ready(), None);

        ranges.release(owner(1), &(0..8));
        assert_eq!((ranges.next_ready(), ranges.next_ready()), (Some(owner(2)), None));

        ranges.release(owner(2), &(4..8));
        assert_eq!((ranges.next_ready(), ranges.waiting.is_empty()), (Some(owner(3)), true));
    }

    #[test]
    fn yielding_write_admits_only_the_peer_write() {
        let mut ranges = RangeLocks::default();
        assert!(ranges.acquire(owner(1), &(0..8), RangeLockKind::Write));
        assert!(!ranges.acquire(owner(2), &(0..8), RangeLockKind::PeerWrite));
        assert!(!ranges.acquire(owner(3), &(0..8), RangeLockKind::Write));

        ranges.change(owner(1), &(0..8), RangeLockKind::Yielding);
        assert_eq!((ranges.next_ready(), ranges.next_ready()), (Some(owner(2)), None));

        ranges.release(owner(2), &(0..8));
        assert_eq!(ranges.next_ready(), None);

        ranges.release(owner(1), &(0..8));
        assert_eq!(ranges.next_ready(), Some(owner(3)));
    }

    proptest! {
        #[test]
        fn conflicting_locks_never_overlap_and_all_waiters_are_granted(
            steps in prop::collection::vec((0u64..40, 1u64..12, any::<bool>()), 1..60),
        ) {
            let mut ranges = RangeLocks::default();
            let mut all = Vec::new();
            for (number, (start, len, release)) in (0u64..).zip(steps) {
                ranges.acquire(owner(number), &(start..start + len), RangeLockKind::Write);
                all.push((owner(number), start));
                if release {
                    let held: Vec<_> = ranges.holders(&(0..100)).collect();
                    let (token, range, _) = held[number as usize % held.len()].clone();
                    ranges.release(token, &range);
                    all.retain(|(t, _)| *t != token);
                }
                while ranges.next_ready().is_some() {}
                let held: Vec<_> = ranges.holders(&(0..100)).collect();
                for (i, (_, a, _)) in held.iter().enumerate() {
                    prop_assert!(held[..i].iter().all(|(_, b, _)| !overlap(a, b)));
                }
            }
            loop {
                let first = ranges.holders(&(0..100)).next();
                let Some((token, range, _)) = first else { break };
                ranges.release(token, &range);
                all.retain(|(t, _)| *t != token);
                while ranges.next_ready().is_some() {}
            }
            prop_assert!(all.is_empty() && ranges.waiting.is_empty());
        }
    }
}
