//! Detects deadlocks between processes, across resources and nodes.
//!
//! A resource's master detects a conversion deadlock immediately (`core::grant`). Any other deadlock is searched for only after a
//! long wait. The first member, which is the one with the lowest node ID, collects the wait-for graph from all members three
//! times, and keeps the edges that were in every round.
//!
//! *Every reported deadlock is real.* An edge is identified by the waiting request and by the blocking lock's last request. An edge
//! that appears in two replies therefore existed for the whole time between them. Each round starts only after all replies to the
//! previous round have arrived, so there was a moment at which all remaining edges existed together. A cycle of waits never resolves
//! itself, so a cycle among those edges is a deadlock. A holder may have released a lock before its master knows. Such a lock is never
//! counted in a cycle: either the holder's reply lists it as released, or the master learns of the release before the next round.
//!
//! *Each deadlock has one victim.* The next search starts only after the victim's master has confirmed the cancellation. Only the
//! first member chooses victims, and a master accepts a victim only from the node that it currently regards as the first member.
//! A new first member searches only after all members have learned of the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};

use super::peers::Peers;
use super::shards::ShardMap;
use crate::core::{Lock, LockQueue, LockTable, PendingOp};
use crate::members::MemberTable;
use crate::mode::Flags;
use crate::wire::{LockVersion, Message, Process, WaitEdge};

/// A wait this long may be part of a deadlock.
const DEADLOCK_SEARCH_DELAY: Duration = Duration::from_millis(1500);
const SEARCH_ROUNDS: u8 = 3;
/// The maximum number of waits or released locks in one message.
const WAITS_PER_MESSAGE: usize = 256;
/// The maximum number of waits in one node's reply. Further waits are omitted, so finding a deadlock may then take several
/// searches.
pub const WAITS_MAX: usize = 16 * 1024;

type WaitGraph = BTreeMap<(LockVersion, LockVersion), (Vec<u8>, u64)>;

#[derive(Debug, Default)]
pub(super) struct DeadlockSearch {
    /// The number of the current `Search` request.
    number: u64,
    /// How many rounds all members have answered. 0 if no search is running.
    round: u8,
    /// The members that have not replied yet.
    awaiting_reply: BTreeSet<NodeId>,
    /// The edges that were in every round so far.
    persistent_edges: Option<WaitGraph>,
    /// The edges that members have reported in the current round.
    round_edges: WaitGraph,
    /// The locks that their holders have reported as released.
    released_locks: BTreeSet<(NodeId, u64)>,
    /// The master of a victim, until it confirms the cancellation.
    victim_master: Option<NodeId>,
}

impl DeadlockSearch {
    /// Whether a search is running, or its victim has not been cancelled yet.
    pub fn is_busy(&self) -> bool {
        !self.awaiting_reply.is_empty() || self.victim_master.is_some()
    }

    /// Starts a search. If this node is the only member, the search ends immediately and may return a deadlock.
    pub fn start(&mut self, waits: &LocalWaits<'_>, peers: &mut Peers) -> Option<Vec<WaitEdge>> {
        *self = DeadlockSearch { number: self.number, ..DeadlockSearch::default() };
        self.start_round(waits, peers)
    }

    fn start_round(&mut self, waits: &LocalWaits<'_>, peers: &mut Peers) -> Option<Vec<WaitEdge>> {
        // Keep the numbers distinct from those of all earlier searches, including abandoned ones.
        self.number = (self.number + 1).max(peers.epoch() << 16);
        let number = self.number;
        self.awaiting_reply = peers.members().synced_members().into_iter().collect();

        for &node in &self.awaiting_reply {
            // `send_message` skips this node itself.
            peers.send_message(node, &Message::Search { number });
        }

        let local_edges = waits.edges(peers.members());
        self.handle_wait_edges(waits, peers, waits.me, number, true, local_edges)
    }

    /// Handles part of a member's reply. Returns a deadlock if the reply ends the search.
    pub fn handle_wait_edges(
        &mut self,
        waits: &LocalWaits<'_>,
        peers: &mut Peers,
        from: NodeId,
        number: u64,
        is_last: bool,
        (new_edges, released): (Vec<WaitEdge>, Vec<u64>),
    ) -> Option<Vec<WaitEdge>> {
        if number != self.number || !self.awaiting_reply.contains(&from) {
            return None;
        }

        let capacity = (WAITS_MAX * base::NODES_MAX).saturating_sub(self.round_edges.len());
        let new_edges = new_edges.into_iter().take(capacity);
        self.round_edges
            .extend(new_edges.map(|edge| ((edge.waiter, edge.blocker), (edge.name, edge.age_ms))));
        self.released_locks.extend(released.into_iter().take(capacity).map(|id| (from, id)));

        if !is_last {
            return None;
        }

        self.awaiting_reply.remove(&from);
        if !self.awaiting_reply.is_empty() {
            return None;
        }

        let mut edges = std::mem::take(&mut self.round_edges);
        if let Some(persistent_edges) = &self.persistent_edges {
            edges.retain(|edge, _| persistent_edges.contains_key(edge));
        }

        self.round += 1;
        if self.round < SEARCH_ROUNDS && !edges.is_empty() {
            self.persistent_edges = Some(edges);
            return self.start_round(waits, peers);
        }

        let released = std::mem::take(&mut self.released_locks);
        edges.retain(|(_, blocker), _| !released.contains(&(blocker.process.node, blocker.id)));
        find_cycle(&edges)
    }

    /// Holds back the next search until `master` has cancelled the victim.
    pub fn await_cancellation(&mut self, master: NodeId) {
        self.victim_master = Some(master);
    }

    /// Returns whether `by` was the master whose confirmation was awaited.
    pub fn confirm_cancellation(&mut self, by: NodeId) -> bool {
        self.victim_master.take_if(|master| *master == by).is_some()
    }
}

/// This node's part of the wait-for graph.
pub(super) struct LocalWaits<'a> {
    now: Mono,
    me: NodeId,
    core: &'a LockTable,
    shards: &'a ShardMap,
}

impl<'a> LocalWaits<'a> {
    pub fn new(now: Mono, me: NodeId, core: &'a LockTable, shards: &'a ShardMap) -> Self {
        LocalWaits { now, me, core, shards }
    }

    /// Whether a request has waited long enough to be part of a deadlock.
    pub fn has_long_wait(&self) -> bool {
        let is_long_wait = |l: u32| {
            let lock = self.core.lock(l);
            let is_waiting = matches!(lock.queue, LockQueue::Converting | LockQueue::Waiting);
            is_waiting && self.now.since(lock.since) >= DEADLOCK_SEARCH_DELAY && is_deadlock_candidate(lock)
        };

        self.core.waiting_count > 0 && self.core.all().any(is_long_wait)
    }

    /// Replies to the first member's request `number`.
    pub fn send(&self, peers: &mut Peers, to: NodeId, number: u64) {
        let (edges, released) = self.edges(peers.members());
        for edges in edges.chunks(WAITS_PER_MESSAGE) {
            let edges = edges.to_vec();
            peers.send_message(
                to,
                &Message::WaitEdges { number, is_last: false, edges, released: Vec::new() },
            );
        }

        for released in released.chunks(WAITS_PER_MESSAGE) {
            let released = released.to_vec();
            peers.send_message(
                to,
                &Message::WaitEdges { number, is_last: false, edges: Vec::new(), released },
            );
        }

        peers.send_message(
            to,
            &Message::WaitEdges { number, is_last: true, edges: Vec::new(), released: Vec::new() },
        );
    }

    /// The wait-for edges of the resources that this node masters, and its locks whose release is still in flight.
    fn edges(&self, members: &MemberTable) -> (Vec<WaitEdge>, Vec<u64>) {
        let mut edges = Vec::new();
        let mut released = Vec::new();

        for l in self.core.all() {
            let lock = self.core.lock(l);
            if matches!(lock.pending, PendingOp::DownConvert | PendingOp::Unlock) {
                released.push(lock.id);
            }

            let resource = self.core.resource(lock.resource);
            let is_queued = matches!(lock.queue, LockQueue::Converting | LockQueue::Waiting);
            if !is_queued
                || !is_deadlock_candidate(lock)
                || !self.shards.is_master(resource.shard)
                || edges.len() >= WAITS_MAX
            {
                continue;
            }

            let age_ms = self.now.since(lock.since).as_millis() as u64;
            let name = resource.name.as_bytes();
            let blockers = self.blockers_of(l).into_iter().map(|blocker| self.lock_version(members, blocker));
            let edge = |blocker| WaitEdge {
                waiter: self.lock_version(members, lock),
                blocker,
                name: name.to_vec(),
                age_ms,
            };

            edges.extend(blockers.map(edge).take(WAITS_MAX));
        }

        (edges, released)
    }

    fn lock_version(&self, members: &MemberTable, lock: &Lock) -> LockVersion {
        let node = members.get(lock.holder).map_or(self.me, |m| m.node);
        let mode = if lock.queue == LockQueue::Granted {
            lock.mode.unwrap_or(lock.requested)
        } else {
            lock.requested
        };

        LockVersion { process: Process { node, pid: lock.pid }, id: lock.id, op: lock.op, mode }
    }

    /// The locks that block a request: the holders that conflict with every mode it accepts, and the request queued before it.
    fn blockers_of(&self, l: u32) -> Vec<&Lock> {
        let lock = self.core.lock(l);
        let blocks = |o: &u32| self.core.lock(*o).mode.is_some_and(|held| self.core.blocks_waiter(held, l));
        let queues = [LockQueue::Granted, LockQueue::Converting].into_iter();
        let holders = queues.flat_map(|queue| self.core.queued(lock.resource, queue));
        let mut all: Vec<u32> = holders.filter(|o| *o != l).filter(blocks).collect();

        if !lock.flags.has(Flags::NOORDER) {
            let predecessor = Some(lock.previous).filter(|o| *o != crate::core::NONE);
            let last = || self.core.queued(lock.resource, LockQueue::Converting).last();
            let converting = if lock.queue == LockQueue::Waiting { last() } else { None };
            all.extend(predecessor.or(converting));
        }

        let may_block = |lock: &&Lock| lock.pid != 0 && !lock.flags.has(Flags::NODLCKBLK);
        all.into_iter().map(|o| self.core.lock(o)).filter(may_block).collect()
    }
}

fn is_deadlock_candidate(lock: &Lock) -> bool {
    lock.pid != 0 && !lock.flags.has(Flags::NODLCKWT)
}

/// Finds a cycle of edges, in which the blocking process of each edge is the waiting process of the next.
fn find_cycle(graph: &WaitGraph) -> Option<Vec<WaitEdge>> {
    let mut edges_by_process: BTreeMap<Process, Vec<(&LockVersion, &LockVersion)>> = BTreeMap::new();
    for (waiter, blocker) in graph.keys() {
        edges_by_process.entry(waiter.process).or_default().push((waiter, blocker));
    }

    // Visit each process once. If no cycle was reachable from a process, reaching that process by another path cannot reveal a cycle
    // either.
    let mut seen = BTreeSet::new();
    for start in edges_by_process.keys() {
        let mut path: Vec<(Process, usize)> = vec![(*start, 0)];
        while let Some((process, next)) = path.last_mut() {
            let edge = edges_by_process.get(process).and_then(|all| all.get(*next));
            let Some((_, blocker)) = edge.filter(|_| !seen.contains(process)) else {
                seen.insert(*process);
                path.pop();
                continue;
            };

            *next += 1;
            let to = blocker.process;
            if let Some(first) = path.iter().position(|(process, _)| *process == to) {
                let edge = |(process, next): &(Process, usize)| {
                    let (waiter, blocker) = edges_by_process[process][next - 1];
                    let (name, age_ms) = graph[&(*waiter, *blocker)].clone();
                    WaitEdge { waiter: *waiter, blocker: *blocker, name, age_ms }
                };
                return Some(path[first..].iter().map(edge).collect());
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

    fn lock_version(pid: u32, id: u64) -> LockVersion {
        LockVersion { process: Process { node: NodeId(1), pid }, id, op: 1, mode: Mode::Ex }
    }

    fn cycle_pids(pairs: &[(u32, u32)]) -> Option<Vec<u32>> {
        let edge = |(n, (waiter, blocker)): (usize, &(u32, u32))| {
            ((lock_version(*waiter, n as u64), lock_version(*blocker, 99)), (b"r".to_vec(), 5))
        };
        let graph: WaitGraph = pairs.iter().enumerate().map(edge).collect();

        Some(find_cycle(&graph)?.iter().map(|edge| edge.waiter.process.pid).collect())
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
