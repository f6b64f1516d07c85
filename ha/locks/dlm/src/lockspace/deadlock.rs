//! Detects deadlocks between processes, across resources and nodes.
//!
//! A resource's master detects a conversion deadlock immediately (`core::grant`). Any other deadlock is searched for only after a
//! long wait. The first member collects the wait-for graph from all members three times, and keeps the edges that were in every
//! round.
//!
//! *Every reported deadlock is real.* An edge is identified by the waiting request and by the blocking lock's last request. If it
//! appears in two replies, it therefore existed for the whole time between them. Each round starts only after all replies to the
//! previous one have arrived, so all remaining edges existed at one moment, and a cycle of waits never resolves itself. A lock
//! that its holder has released, without its master knowing yet, is part of no cycle: either the holder's reply says so, or the
//! master learns of it before the next round.
//!
//! *Each deadlock has one victim.* The next search starts only after the victim's master has confirmed the cancellation. Only the
//! first member chooses victims, and a master obeys only the node that it considers first when the message arrives. A successor
//! searches only after all members have learned that it is first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};

use super::Lockspace;
use crate::core::{LOCAL_HOLDER, Lock, LockQueue, PendingOp};
use crate::mode::Flags;
use crate::name::shard_of;
use crate::types::{LockEvent, LockStatus};
use crate::wire::{LockVersion, Message, Process, WaitEdge};

/// A wait this long may be part of a deadlock.
const DEADLOCK_SEARCH_DELAY: Duration = Duration::from_millis(1500);
/// The number of rounds in a search.
const SEARCH_ROUNDS: u8 = 3;
/// The maximum number of waits or released locks in one message.
const WAITS_PER_MESSAGE: usize = 256;
/// The maximum number of waits in one node's reply. Further waits are omitted, so finding a deadlock may then take several
/// searches.
pub const WAITS_MAX: usize = 16 * 1024;

type WaitGraph = BTreeMap<(LockVersion, LockVersion), (Vec<u8>, u64)>;

#[derive(Debug, Default)]
pub(super) struct DeadlockSearch {
    /// The number of the current request.
    number: u64,
    /// How many rounds all members have answered. 0 if no search is running.
    round: u8,
    /// The members that have not replied yet.
    awaiting_reply: BTreeSet<NodeId>,
    /// The edges that were in every round so far, and the results of the current round.
    persistent_edges: Option<WaitGraph>,
    round_edges: WaitGraph,
    released_locks: BTreeSet<(NodeId, u64)>,
    /// The master of a victim, until it confirms the cancellation.
    victim_master: Option<NodeId>,
    /// This node was the victim's master itself, and another search follows.
    is_repeat_pending: bool,
}

impl Lockspace {
    fn first(&self) -> Option<NodeId> {
        self.members.synced_members().first().copied()
    }

    pub(super) fn check_long_waits(&mut self, now: Mono) {
        if self.core.waiting_count == 0 {
            return;
        }
        let long = |l: u32| {
            let lock = self.core.lock(l);
            let waits = matches!(lock.queue, LockQueue::Converting | LockQueue::Waiting);
            waits && now.since(lock.since) >= DEADLOCK_SEARCH_DELAY && is_deadlock_candidate(lock)
        };
        if self.core.all().any(long) {
            match self.first() {
                Some(first) if first == self.me => self.start_deadlock_search(now),
                Some(first) => self.send_message(first, &Message::Suspect),
                None => {}
            }
        }
    }

    /// Starts a search, unless one is running.
    pub(super) fn start_deadlock_search(&mut self, now: Mono) {
        while self.first() == Some(self.me)
            && self.search.awaiting_reply.is_empty()
            && self.search.victim_master.is_none()
        {
            let number = self.search.number;
            self.search = DeadlockSearch { number, ..DeadlockSearch::default() };
            self.start_search_round(now);
            if !self.search.is_repeat_pending {
                return;
            }
        }
    }

    /// Starts the next search if one is due, because a member's reply may have ended the last one.
    pub(super) fn continue_deadlock_search(&mut self, now: Mono) {
        if std::mem::take(&mut self.search.is_repeat_pending) {
            self.start_deadlock_search(now);
        }
    }

    fn start_search_round(&mut self, now: Mono) {
        // Keep the numbers distinct from those of all earlier searches, including abandoned ones.
        self.search.number = (self.search.number + 1).max(self.epoch << 16);
        let number = self.search.number;
        let all = self.members.synced_members();
        self.search.awaiting_reply = all.iter().copied().collect();
        for node in all {
            // `send_message` skips this node itself.
            self.send_message(node, &Message::Search { number });
        }
        let local_edges = self.wait_edges(now);
        self.handle_wait_edges(now, self.me, number, true, local_edges);
    }

    pub(super) fn send_wait_edges(&mut self, now: Mono, to: NodeId, number: u64) {
        let (waits, released) = self.wait_edges(now);
        for waits in waits.chunks(WAITS_PER_MESSAGE) {
            let waits = waits.to_vec();
            self.send_message(
                to,
                &Message::WaitEdges { number, is_last: false, edges: waits, released: Vec::new() },
            );
        }
        for released in released.chunks(WAITS_PER_MESSAGE) {
            let released = released.to_vec();
            self.send_message(
                to,
                &Message::WaitEdges { number, is_last: false, edges: Vec::new(), released },
            );
        }
        self.send_message(
            to,
            &Message::WaitEdges { number, is_last: true, edges: Vec::new(), released: Vec::new() },
        );
    }

    /// The wait-for edges of the resources that this node masters, and its locks whose release is still in flight.
    fn wait_edges(&self, now: Mono) -> (Vec<WaitEdge>, Vec<u64>) {
        let mut waits = Vec::new();
        let mut released = Vec::new();
        for l in self.core.all() {
            let lock = self.core.lock(l);
            if matches!(lock.pending, PendingOp::Release | PendingOp::Unlock) {
                released.push(lock.id);
            }
            let resource = self.core.resource(lock.resource);
            let is_queued = matches!(lock.queue, LockQueue::Converting | LockQueue::Waiting);
            if !is_queued
                || !is_deadlock_candidate(lock)
                || !self.is_master(resource.shard)
                || waits.len() >= WAITS_MAX
            {
                continue;
            }
            let age_ms = now.since(lock.since).as_millis() as u64;
            let name = resource.name.as_bytes();
            let blockers = self.blocking_entries(l).into_iter();
            let wait =
                |holds| WaitEdge { waiter: self.claim(lock), blocker: holds, name: name.to_vec(), age_ms };
            waits.extend(blockers.map(wait).take(WAITS_MAX));
        }
        (waits, released)
    }

    fn claim(&self, lock: &Lock) -> LockVersion {
        let node = self.members.get(lock.holder).map_or(self.me, |m| m.node);
        let mode = if lock.queue == LockQueue::Granted {
            lock.mode.unwrap_or(lock.requested)
        } else {
            lock.requested
        };
        LockVersion { process: Process { node, pid: lock.pid }, id: lock.id, op: lock.op, mode }
    }

    /// The locks that block a request: the holders that conflict with every mode it accepts, and the request queued before it.
    fn blocking_entries(&self, l: u32) -> Vec<LockVersion> {
        let lock = self.core.lock(l);
        let blocks = |o: &u32| self.core.lock(*o).mode.is_some_and(|held| self.core.blocks_waiter(held, l));
        let queues = [LockQueue::Granted, LockQueue::Converting].into_iter();
        let holders = queues.flat_map(|queue| self.core.queued(lock.resource, queue));
        let mut all: Vec<u32> = holders.filter(|o| *o != l).filter(blocks).collect();
        if !lock.flags.has(Flags::NOORDER) {
            let before = Some(lock.previous).filter(|o| *o != crate::core::NONE);
            let last = || self.core.queued(lock.resource, LockQueue::Converting).last();
            let converting = if lock.queue == LockQueue::Waiting { last() } else { None };
            all.extend(before.or(converting));
        }
        let may_block = |lock: &&Lock| lock.pid != 0 && !lock.flags.has(Flags::NODLCKBLK);
        all.into_iter().map(|o| self.core.lock(o)).filter(may_block).map(|o| self.claim(o)).collect()
    }

    pub(super) fn handle_wait_edges(
        &mut self,
        now: Mono,
        from: NodeId,
        number: u64,
        is_last: bool,
        (waits, released): (Vec<WaitEdge>, Vec<u64>),
    ) {
        let search = &mut self.search;
        if number != search.number || !search.awaiting_reply.contains(&from) {
            return;
        }
        let capacity = (WAITS_MAX * base::NODES_MAX).saturating_sub(search.round_edges.len());
        let waits = waits.into_iter().take(capacity);
        search.round_edges.extend(waits.map(|wait| ((wait.waiter, wait.blocker), (wait.name, wait.age_ms))));
        search.released_locks.extend(released.into_iter().take(capacity).map(|id| (from, id)));
        if !is_last {
            return;
        }
        search.awaiting_reply.remove(&from);
        if !search.awaiting_reply.is_empty() {
            return;
        }
        let mut edges = std::mem::take(&mut search.round_edges);
        if let Some(persistent_edges) = &search.persistent_edges {
            edges.retain(|wait, _| persistent_edges.contains_key(wait));
        }
        search.round += 1;
        if search.round < SEARCH_ROUNDS && !edges.is_empty() {
            search.persistent_edges = Some(edges);
            return self.start_search_round(now);
        }
        let released = std::mem::take(&mut search.released_locks);
        edges.retain(|(_, holds), _| !released.contains(&(holds.process.node, holds.id)));
        self.break_deadlock(now, &edges);
    }

    /// Finds a cycle, and cancels the request in it that has waited for the shortest time.
    fn break_deadlock(&mut self, now: Mono, waits: &WaitGraph) {
        let Some(mut cycle) = cycle(waits) else { return };
        let youngest = (0..cycle.len()).min_by_key(|n| (cycle[*n].age_ms, cycle[*n].waiter));
        cycle.rotate_left(youngest.unwrap_or_default());
        let WaitEdge { name, waiter: waits, .. } = cycle[0].clone();
        self.events.push_back(LockEvent::Deadlock(cycle));
        let master = self.shards[usize::from(shard_of(&name, self.tail))].master;
        if master == self.me {
            let waiting = self.core.waiting_count;
            self.cancel_victim(now, &name, waits);
            // A victim may have to stay until its shard is rebuilt. A lone node would find it again immediately, in an endless
            // loop.
            self.search.is_repeat_pending =
                self.core.waiting_count < waiting || self.members.synced_members().len() > 1;
        } else {
            self.search.victim_master = Some(master);
            self.send_message(master, &Message::Victim { name: &name, waiter: waits });
        }
    }

    pub(super) fn handle_deadlock_victim(
        &mut self,
        now: Mono,
        from: NodeId,
        name: &[u8],
        waits: LockVersion,
    ) {
        if self.first() == Some(from) {
            self.cancel_victim(now, name, waits);
            self.send_message(from, &Message::VictimCancelled);
        }
    }

    fn cancel_victim(&mut self, now: Mono, name: &[u8], waits: LockVersion) {
        let Some(who) = self.members.find(waits.process.node) else { return };
        let l = if who == LOCAL_HOLDER {
            self.core.local_lock(waits.id)
        } else {
            self.core.copies.get(&(who, waits.id)).copied()
        };
        let Some(l) = l else { return };
        let lock = self.core.lock(l);
        let resource = self.core.resource(lock.resource);
        let family = resource.shard;
        if lock.op == waits.op && resource.name.as_bytes() == name && self.is_master(family) {
            self.prepare_core_for_shard(now, family);
            self.core.cancel(now, l, LockStatus::Deadlock);
            self.deliver_effects(None);
        }
    }

    /// Handles the confirmation that the victim was cancelled, and searches for further deadlocks.
    pub(super) fn handle_victim_cancelled(&mut self, now: Mono, by: NodeId) {
        if self.search.victim_master.take_if(|master| *master == by).is_some() {
            self.start_deadlock_search(now);
        }
    }
}

fn is_deadlock_candidate(lock: &Lock) -> bool {
    lock.pid != 0 && !lock.flags.has(Flags::NODLCKWT)
}

/// Finds a cycle of waits in which each waits for the process of the next.
fn cycle(waits: &WaitGraph) -> Option<Vec<WaitEdge>> {
    let mut of: BTreeMap<Process, Vec<(&LockVersion, &LockVersion)>> = BTreeMap::new();
    for (waits, holds) in waits.keys() {
        of.entry(waits.process).or_default().push((waits, holds));
    }
    // Visit each process once. If no cycle was reachable from it, no other path finds one through it.
    let mut seen = BTreeSet::new();
    for start in of.keys() {
        let mut path: Vec<(Process, usize)> = vec![(*start, 0)];
        while let Some((process, next)) = path.last_mut() {
            let wait = of.get(process).and_then(|all| all.get(*next));
            let Some((_, holds)) = wait.filter(|_| !seen.contains(process)) else {
                seen.insert(*process);
                path.pop();
                continue;
            };
            *next += 1;
            let to = holds.process;
            if let Some(first) = path.iter().position(|(process, _)| *process == to) {
                let wait = |(process, next): &(Process, usize)| {
                    let (claim, holds) = of[process][next - 1];
                    let (name, age_ms) = waits[&(*claim, *holds)].clone();
                    WaitEdge { waiter: *claim, blocker: *holds, name, age_ms }
                };
                return Some(path[first..].iter().map(wait).collect());
            }
            path.push((to, 0));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;

    fn claim(pid: u32, id: u64) -> LockVersion {
        LockVersion { process: Process { node: NodeId(1), pid }, id, op: 1, mode: Mode::Ex }
    }

    fn cycle_pids(pairs: &[(u32, u32)]) -> Option<Vec<u32>> {
        let wait = |(n, (waits, holds)): (usize, &(u32, u32))| {
            ((claim(*waits, n as u64), claim(*holds, 99)), (b"r".to_vec(), 5))
        };
        let waits: WaitGraph = pairs.iter().enumerate().map(wait).collect();
        Some(cycle(&waits)?.iter().map(|wait| wait.waiter.process.pid).collect())
    }

    #[test]
    fn only_cycles_are_reported_as_deadlocks() {
        assert_eq!(cycle_pids(&[(1, 2), (1, 3), (2, 4), (3, 4), (4, 5)]), None);
        assert_eq!(cycle_pids(&[(1, 2), (2, 3), (2, 4), (4, 1)]), Some(vec![1, 2, 4]));
        assert_eq!(
            cycle_pids(&[(9, 1), (1, 2), (2, 1)]),
            Some(vec![1, 2]),
            "a process that only waits for the cycle is not part of it"
        );
        assert_eq!(cycle_pids(&[(3, 3)]), Some(vec![3]), "a process that waits for itself is a cycle");
        // Each process is visited once, however many paths there are.
        let ladder: Vec<(u32, u32)> = (1..200).flat_map(|n| [(n, n + 1), (n, n + 2)]).collect();
        assert_eq!(cycle_pids(&ladder), None);
    }
}
