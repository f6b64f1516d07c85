//! A model of the group service that follows the rules documented in `ha_cluster::node::group`: totally ordered events, leases, failure
//! detection and fencing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use bytes::Bytes;
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use ha_locks::LockEvent;
use world::RandomExt;

use crate::mutation::Mutation;
use crate::simulation::{SimEvent, World, ms, trace_line};

/// How long a node's lease lasts after the last heartbeat that all other nodes received.
const LEASE: Duration = Duration::from_millis(300);
/// How long the others wait for a silent node before they declare it failed. This is longer than the lease.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(700);
/// The heartbeat interval.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(60);

#[derive(Default)]
pub struct Cluster {
    position: u64,
    epoch: u64,
    /// The group's members and their incarnations.
    pub group: BTreeMap<usize, NodeIncarnation>,
    /// Nodes that have failed and are not yet fenced.
    pub awaiting_fence: BTreeMap<usize, NodeIncarnation>,
    /// The undelivered events for each node.
    pub inbox: Vec<VecDeque<GroupEvent>>,
    last_delivery: Vec<Mono>,
}

pub fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

pub fn index_of(id: NodeId) -> usize {
    id.0 as usize - 1
}

impl Cluster {
    pub fn new(nodes: usize) -> Cluster {
        Cluster {
            inbox: vec![VecDeque::new(); nodes],
            last_delivery: vec![Mono::ZERO; nodes],
            ..Cluster::default()
        }
    }
}

impl World {
    /// Returns whether the node is off, partitioned or paused.
    pub fn is_unreachable(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        n.lockspace.is_none() || n.is_partitioned || n.is_paused
    }

    fn is_quorate(&self) -> bool {
        let present = (0..self.nodes.len()).filter(|n| !self.is_unreachable(*n)).count();
        // In a two-node cluster, the node that wins the race may continue.
        present * 2 > self.nodes.len() || self.nodes.len() == 2 && present == 1
    }

    /// Queues an event for a node, after all of its earlier events.
    fn queue_group_event(&mut self, node: usize, event: GroupEvent) {
        let longest = if self.random.one_in(10) { 60 } else { 8 };
        let after = self.random.time(ms(1), ms(longest));
        let at = self.cluster.last_delivery[node].max(self.time.now() + after);
        self.cluster.last_delivery[node] = at;
        self.cluster.inbox[node].push_back(event);
        self.time.at(at, SimEvent::Deliver(node, self.nodes[node].incarnation));
    }

    /// Queues an event for all members, at the same position in the total order.
    fn publish(&mut self, event: &GroupEvent) {
        for node in self.cluster.group.keys().copied().collect::<Vec<_>>() {
            self.queue_group_event(node, event.clone());
        }
    }

    fn members(&mut self, joined: Vec<NodeIncarnation>, left: &[usize]) {
        self.cluster.position += 1;
        let event = GroupEvent::Members(GroupMembers {
            position: self.cluster.position,
            all: self.cluster.group.keys().map(|n| id(*n)).collect(),
            joined,
            left: left.iter().map(|n| id(*n)).collect(),
            awaiting_fence: self.cluster.awaiting_fence.values().cloned().collect(),
        });

        self.publish(&event);
        self.activate();
    }

    /// Activates the current members in a new view.
    fn activate(&mut self) {
        self.cluster.epoch += 1;
        let epoch = Epoch(self.cluster.epoch);

        for (node, incarnation) in self.cluster.group.clone() {
            self.queue_group_event(node, GroupEvent::Active { incarnation, epoch });
        }
    }

    /// Joins a node to the group.
    pub fn join(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let known = self.cluster.group.get(&node).map(|known| known.incarnation.0);
        if known == Some(incarnation) || self.is_unreachable(node) {
            return;
        }

        if !self.is_quorate() || known.is_some() {
            self.time.after(ms(50), SimEvent::Join(node, incarnation));
            return;
        }

        // The rejoin itself proves that the previous incarnation is no longer active.
        self.confirm_fenced(node);
        self.cluster.epoch += 1;

        let incarnation = NodeIncarnation {
            cluster: "c".into(),
            node: id(node),
            incarnation: Incarnation(self.nodes[node].incarnation),
            epoch: Epoch(self.cluster.epoch),
        };

        trace_line!(self, "{node} joins");
        if self.cluster.group.is_empty() && self.cluster.awaiting_fence.is_empty() {
            self.users.allow_value_loss();
        }

        self.cluster.group.insert(node, incarnation.clone());
        self.cluster.inbox[node].clear();
        self.members(vec![incarnation], &[]);
    }

    /// Confirms that the node is fenced, by any means.
    pub fn confirm_fenced(&mut self, node: usize) {
        let Some(incarnation) = self.cluster.awaiting_fence.remove(&node) else { return };
        trace_line!(self, "{node} is fenced");
        self.users.drop_locks_of(self.time.now(), node, incarnation.incarnation.0);
        self.publish(&GroupEvent::Fenced(incarnation));
    }

    /// Runs a heartbeat round, which renews the leases if all members are reachable.
    pub fn run_heartbeat(&mut self) {
        self.time.after(HEARTBEAT_INTERVAL, SimEvent::Heartbeat);
        self.distort_random();

        let group: Vec<usize> = self.cluster.group.keys().copied().collect();
        if group.iter().any(|node| self.is_unreachable(*node)) || !self.is_quorate() {
            return;
        }

        let until = self.time.now() + LEASE;
        for node in group {
            self.nodes[node].lease = until;
            let reported = self.distort_lease(until);
            self.with_lockspace(node, |lockspace, now| lockspace.handle_lease(now, reported));
        }
    }

    /// Starts the timeout after which the others may declare an unreachable node failed.
    pub fn start_failure_timeout(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        self.nodes[node].unreachable_at = self.time.now();
        self.time.after(FAILURE_TIMEOUT, SimEvent::DeclareFailed(node, incarnation));
    }

    pub fn declare_failed(&mut self, node: usize, incarnation: u64) {
        let is_current =
            self.cluster.group.get(&node).is_some_and(|member| member.incarnation.0 == incarnation);
        if !is_current || !self.is_unreachable(node) && self.nodes[node].incarnation == incarnation {
            return;
        }

        if self.time.now() < self.nodes[node].unreachable_at + FAILURE_TIMEOUT {
            // The node returned in the meantime.
            return;
        }

        if !self.is_quorate() {
            for other in (0..self.nodes.len()).filter(|n| !self.is_unreachable(*n)).collect::<Vec<_>>() {
                self.queue_group_event(other, GroupEvent::Suspended);
            }

            self.time.after(ms(300), SimEvent::DeclareFailed(node, incarnation));
            return;
        }

        trace_line!(self, "{node} is declared dead");
        let Some(failed) = self.cluster.group.remove(&node) else { return };
        self.cluster.awaiting_fence.insert(node, failed);
        self.cluster.inbox[node].clear();
        self.members(Vec::new(), &[node]);

        let longest = if self.random.one_in(3) { 8000 } else { 500 };
        let after = self.random.time(ms(1), ms(longest));
        self.time.after(after, SimEvent::Fence(node, incarnation));

        if self.is_mutated(Mutation::FenceEarly) {
            // Report the node as fenced before it actually is.
            let incarnation = self.cluster.awaiting_fence[&node].clone();
            self.publish(&GroupEvent::Fenced(incarnation));
        }
    }

    /// Powers off a failed node, as its fence device would.
    pub fn fence(&mut self, node: usize, incarnation: u64) {
        if self.cluster.awaiting_fence.get(&node).is_none_or(|member| member.incarnation.0 != incarnation) {
            return;
        }

        if self.nodes[node].incarnation == incarnation && self.nodes[node].lockspace.is_some() {
            self.power_off(node);
        }

        self.confirm_fenced(node);
    }

    /// Lets a node that was unreachable resume its membership, or rejoin if it was declared failed.
    pub fn reconnect(&mut self, node: usize) {
        if self.is_unreachable(node) {
            return;
        }

        let incarnation = self.nodes[node].incarnation;
        let is_current =
            |known: Option<&NodeIncarnation>| known.is_some_and(|known| known.incarnation.0 == incarnation);
        if is_current(self.cluster.group.get(&node)) {
            self.activate();
            return;
        }

        if is_current(self.cluster.awaiting_fence.get(&node)) {
            trace_line!(self, "{node} discards its state");
            self.with_lockspace(node, |lockspace, now| {
                lockspace.handle_group_event(
                    now,
                    &GroupEvent::Evicted { reason: "the other nodes continued without this node".into() },
                );
            });

            self.confirm_fenced(node);
        }

        self.time.after(ms(20), SimEvent::Join(node, incarnation));
    }

    /// Assigns a broadcast its position in the total order and delivers it to the group.
    pub fn handle_broadcast(&mut self, node: usize, incarnation: u64, broadcast: Vec<u8>) {
        let is_member =
            self.cluster.group.get(&node).is_some_and(|member| member.incarnation.0 == incarnation);
        if !is_member || self.nodes[node].incarnation != incarnation {
            return;
        }

        if self.nodes[node].is_partitioned {
            self.time.after(ms(10), SimEvent::Broadcast(node, incarnation, broadcast));
            return;
        }

        self.cluster.position += 1;
        self.publish(&GroupEvent::Message { from: id(node), bytes: Bytes::from(broadcast) });
    }

    /// Delivers the next event to a node.
    pub fn deliver(&mut self, node: usize, incarnation: u64) {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].lockspace.is_none() {
            return;
        }

        if self.is_unreachable(node) {
            if self.cluster.group.contains_key(&node) {
                self.time.after(ms(10), SimEvent::Deliver(node, incarnation));
            }
            return;
        }

        let Some(event) = self.cluster.inbox[node].pop_front() else { return };
        if let Some(event) = self.distort_event(node, event) {
            self.with_lockspace(node, |lockspace, now| lockspace.handle_group_event(now, &event));
        }
    }

    /// Removes a node that has released everything and is leaving cleanly.
    pub fn leave_cleanly(&mut self, node: usize, incarnation: u64) {
        if self.nodes[node].incarnation != incarnation || !self.nodes[node].is_leaving {
            return;
        }

        if self.is_unreachable(node) || self.network.has_frames_of(node) {
            self.time.after(ms(5), SimEvent::FinishLeave(node, incarnation));
            return;
        }

        trace_line!(self, "{node} leaves");
        let Some(incarnation) = self.cluster.group.remove(&node) else { return };
        self.members(Vec::new(), &[node]);
        self.users.drop_locks_of(self.time.now(), node, incarnation.incarnation.0);
        self.publish(&GroupEvent::Fenced(incarnation));
        self.power_off(node);
    }

    pub fn handle_lock_event(&mut self, node: usize, event: LockEvent) {
        match event {
            LockEvent::Retired => {
                let incarnation = self.nodes[node].incarnation;
                self.time.after(ms(1), SimEvent::FinishLeave(node, incarnation));
            }
            LockEvent::Joined => trace_line!(self, "{node} can use the lockspace"),
            event => self.notify_users(node, &event),
        }
    }
}
