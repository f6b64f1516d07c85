//! Status reports of a lockspace, as plain values for `plinth dlm holders`, `dlm_tool` and metrics.

use std::collections::BTreeSet;

use base::invariant::Checked;
use base::{Mono, NodeId};

use super::Lockspace;
use crate::core::{LOCAL_HOLDER, LockQueue, ORPHANED, PendingOp};
use crate::name::ResourceName;
use crate::types::{ContentionReport, GrantBlocker, Holder, LockId, MembershipChange};

impl Lockspace {
    /// The holders and waiters of a resource, and what blocks grants. If another node is its master, only this node's locks are
    /// listed, so ask the master.
    pub fn contention_report(&self, now: Mono, name: &[u8]) -> ContentionReport {
        let shard = self.shards.shard_of(name);
        let mut report = ContentionReport {
            master: self.shards.master(shard),
            holders: Vec::new(),
            waiters: Vec::new(),
            blockers: self.grant_blockers(now, Some(shard)),
        };

        if let Some(r) = self.core.find(name) {
            for queue in [LockQueue::Converting, LockQueue::Waiting, LockQueue::Granted] {
                for l in self.core.queued(r, queue) {
                    let holder = self.holder(now, l);
                    if holder.requested.is_some() {
                        report.waiters.push(holder.clone());
                    }

                    if holder.mode.is_some() {
                        report.holders.push(holder);
                    }
                }
            }
        }

        report
    }

    fn holder(&self, now: Mono, l: u32) -> Holder {
        let lock = self.core.lock(l);
        let member = self.peers.members().get(lock.holder);
        let waits = lock.queue != LockQueue::Granted || lock.pending == PendingOp::Convert;
        Holder {
            node: member.map_or(self.me, |m| m.node),
            pid: lock.pid,
            lock: lock.id,
            mode: lock.mode,
            requested: waits.then_some(lock.requested),
            age: now.since(lock.since),
            is_awaiting_fence: member.is_some_and(|m| m.has_failed),
            is_orphan: lock.holder == LOCAL_HOLDER && lock.status_flags & ORPHANED != 0,
        }
    }

    /// What this node must wait for before it can grant locks on some of the resources that it masters.
    pub fn recovery_blockers(&self, now: Mono) -> Vec<GrantBlocker> {
        self.grant_blockers(now, None)
    }

    /// The resources with waiters that this node masters, longest wait first.
    pub fn contended(&self) -> Vec<ResourceName> {
        let waiting =
            self.core.all().map(|l| self.core.lock(l)).filter(|lock| lock.queue != LockQueue::Granted);
        let mut waits: Vec<(Mono, u32)> = waiting.map(|lock| (lock.since, lock.resource)).collect();
        waits.sort_unstable();

        let mut seen = BTreeSet::new();
        let resources =
            waits.into_iter().filter(|(_, r)| seen.insert(*r)).map(|(_, r)| self.core.resource(r));
        resources
            .filter(|resource| self.shards.is_master(resource.shard))
            .map(|resource| resource.name)
            .collect()
    }

    fn grant_blockers(&self, now: Mono, shard: Option<u16>) -> Vec<GrantBlocker> {
        let mut all = Vec::new();
        if !self.has_lease(now) {
            all.push(GrantBlocker::Quorum);
        }

        let awaits = self.shards.awaited_holders(shard);
        for (_, member) in self.peers.members().iter().filter(|(holder, _)| awaits & 1 << holder != 0) {
            let has_failed = member.has_failed;
            let node = member.node;
            all.push(if has_failed { GrantBlocker::Fencing(node) } else { GrantBlocker::LockReport(node) });
        }

        all.sort();
        all
    }

    /// The last membership change.
    pub fn change(&self) -> MembershipChange {
        let mut change = self.peers.change();
        change.sequence.1 = change.sequence.0 - u64::from(self.shards.has_rebuilds());
        change
    }

    /// Checks the lock table. The time that this takes grows with the number of locks.
    pub fn check_invariants(&self) -> Checked {
        self.core.check_invariants()
    }

    /// Returns three counts: all known locks, this node's own locks, and resources.
    pub fn counts(&self) -> (usize, usize, usize) {
        (self.core.lock_count, self.core.local_lock_count, self.core.resource_count)
    }

    /// Whether this node holds or is waiting for this lock.
    pub fn has(&self, lock: LockId) -> bool {
        self.core.local_lock(lock.0).is_some()
    }

    /// Every lock that this node knows of, with the name of its resource, for `dlm_tool lockdump`.
    pub fn dump(&self, now: Mono) -> impl Iterator<Item = (ResourceName, Holder)> + '_ {
        let name = |l: u32| self.core.resource(self.core.lock(l).resource).name;
        self.core.all().map(move |l| (name(l), self.holder(now, l)))
    }

    /// The epoch that this node has reached.
    pub fn epoch(&self) -> u64 {
        self.peers.epoch()
    }

    /// The master of a resource in this node's current epoch.
    pub fn master(&self, name: &[u8]) -> NodeId {
        self.shards.master(self.shards.shard_of(name))
    }
}
