//! A model of the group service that follows the rules documented in `ha_node::group`: totally ordered events, leases, failure
//! detection and fencing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use bytes::Bytes;
use ha_node::group::{GroupEvent, GroupMembers};
use plinth_ha_dlm::LockEvent as Heard;
use world::RandomExt;

use crate::mutation::Mutation;
use crate::simulation::{SimEvent, World, ms, say};

/// How long a node's lease lasts after the last heartbeat that all other nodes received.
const LEASE: Duration = Duration::from_millis(300);
/// How long the others wait for a silent node before they declare it failed. This is longer than the lease.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(700);
/// The heartbeat interval.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(60);

#[derive(Default)]
pub struct Cluster {
    place: u64,
    epoch: u64,
    /// The group's members and their incarnations.
    pub group: BTreeMap<usize, NodeIncarnation>,
    /// Nodes that have failed and are not yet fenced.
    pub feared: BTreeMap<usize, NodeIncarnation>,
    /// The undelivered events for each node.
    pub inbox: Vec<VecDeque<GroupEvent>>,
    last: Vec<Mono>,
}

pub fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

pub fn slot_index_of(id: NodeId) -> usize {
    id.0 as usize - 1
}

impl Cluster {
    pub fn new(nodes: usize) -> Cluster {
        Cluster { inbox: vec![VecDeque::new(); nodes], last: vec![Mono::ZERO; nodes], ..Cluster::default() }
    }
}

impl World {
    /// Returns whether the node is off, partitioned or paused.
    pub fn is_away(&self, node: usize) -> bool {
        let n = &self.nodes[node];
        n.machine.is_none() || n.is_cut || n.is_paused
    }

    fn is_quorate(&self) -> bool {
        let present = (0..self.nodes.len()).filter(|n| !self.is_away(*n)).count();
        // In a two-node cluster, the node that wins the race may continue.
        present * 2 > self.nodes.len() || self.nodes.len() == 2 && present == 1
    }

    /// Queues an event for a node, after all of its earlier events.
    fn inform(&mut self, node: usize, news: GroupEvent) {
        let longest = if self.random.one_in(10) { 60 } else { 8 };
        let after = self.random.time(ms(1), ms(longest));
        let at = self.cluster.last[node].max(self.time.now() + after);
        self.cluster.last[node] = at;
        self.cluster.inbox[node].push_back(news);
        self.time.at(at, SimEvent::Hear(node, self.nodes[node].life));
    }

    /// Queues an event for all members, at the same position in the total order.
    fn publish(&mut self, news: &GroupEvent) {
        for node in self.cluster.group.keys().copied().collect::<Vec<_>>() {
            self.inform(node, news.clone());
        }
    }

    fn members(&mut self, joined: Vec<NodeIncarnation>, left: &[usize]) {
        self.cluster.place += 1;
        let news = GroupEvent::Members(GroupMembers {
            place: self.cluster.place,
            all: self.cluster.group.keys().map(|n| id(*n)).collect(),
            joined,
            left: left.iter().map(|n| id(*n)).collect(),
            feared: self.cluster.feared.values().cloned().collect(),
        });
        self.publish(&news);
        self.activate();
    }

    /// Activates the current members in a new view.
    fn activate(&mut self) {
        self.cluster.epoch += 1;
        let epoch = Epoch(self.cluster.epoch);
        for (node, life) in self.cluster.group.clone() {
            self.inform(node, GroupEvent::Active { life, epoch });
        }
    }

    /// Joins a node to the group.
    pub fn join(&mut self, node: usize) {
        let life = self.nodes[node].life;
        let known = self.cluster.group.get(&node).map(|known| known.incarnation.0);
        if known == Some(life) || self.is_away(node) {
            return;
        }
        if !self.is_quorate() || known.is_some() {
            self.time.after(ms(50), SimEvent::Join(node, life));
            return;
        }
        // The rejoin itself proves that the previous incarnation is no longer active.
        self.make_harmless(node);
        self.cluster.epoch += 1;
        let life = NodeIncarnation {
            cluster: "c".into(),
            node: id(node),
            incarnation: Incarnation(self.nodes[node].life),
            epoch: Epoch(self.cluster.epoch),
        };
        say!(self, "{node} joins");
        if self.cluster.group.is_empty() && self.cluster.feared.is_empty() {
            self.users.forget_values();
        }
        self.cluster.group.insert(node, life.clone());
        self.cluster.inbox[node].clear();
        self.members(vec![life], &[]);
    }

    /// Confirms that the node is fenced, by any means.
    pub fn make_harmless(&mut self, node: usize) {
        let Some(life) = self.cluster.feared.remove(&node) else { return };
        say!(self, "{node} is harmless");
        self.users.void(self.time.now(), node, life.incarnation.0);
        self.publish(&GroupEvent::Harmless(life));
    }

    /// Runs a heartbeat round, which renews the leases if all members are reachable.
    pub fn beat(&mut self) {
        self.time.after(HEARTBEAT_INTERVAL, SimEvent::Beat);
        self.distort_dice();
        let group: Vec<usize> = self.cluster.group.keys().copied().collect();
        if group.iter().any(|node| self.is_away(*node)) || !self.is_quorate() {
            return;
        }
        let until = self.time.now() + LEASE;
        for node in group {
            self.nodes[node].lease = until;
            let said = self.distort_lease(until);
            self.call(node, |machine, now| machine.handle_lease(now, said));
        }
    }

    /// Starts the timeout after which the others may declare an unreachable node failed.
    pub fn miss(&mut self, node: usize) {
        let life = self.nodes[node].life;
        self.nodes[node].gone = self.time.now();
        self.time.after(FAILURE_TIMEOUT, SimEvent::Declare(node, life));
    }

    pub fn declare(&mut self, node: usize, life: u64) {
        let is_it = self.cluster.group.get(&node).is_some_and(|l| l.incarnation.0 == life);
        if !is_it || !self.is_away(node) && self.nodes[node].life == life {
            return;
        }
        if self.time.now() < self.nodes[node].gone + FAILURE_TIMEOUT {
            // The node returned in the meantime.
            return;
        }
        if !self.is_quorate() {
            for other in (0..self.nodes.len()).filter(|n| !self.is_away(*n)).collect::<Vec<_>>() {
                self.inform(other, GroupEvent::Suspended);
            }
            self.time.after(ms(300), SimEvent::Declare(node, life));
            return;
        }
        say!(self, "{node} is lost");
        let Some(lost) = self.cluster.group.remove(&node) else { return };
        self.cluster.feared.insert(node, lost);
        self.cluster.inbox[node].clear();
        self.members(Vec::new(), &[node]);
        let longest = if self.random.one_in(3) { 8000 } else { 500 };
        let after = self.random.time(ms(1), ms(longest));
        self.time.after(after, SimEvent::Fence(node, life));
        if self.does(Mutation::FenceEarly) {
            // Report the node as fenced before it actually is.
            let life = self.cluster.feared[&node].clone();
            self.publish(&GroupEvent::Harmless(life));
        }
    }

    /// Powers off a failed node, as its fence device would.
    pub fn fence(&mut self, node: usize, life: u64) {
        if self.cluster.feared.get(&node).is_none_or(|l| l.incarnation.0 != life) {
            return;
        }
        if self.nodes[node].life == life && self.nodes[node].machine.is_some() {
            self.turn_off(node);
        }
        self.make_harmless(node);
    }

    /// Reconnects a node that was unreachable.
    pub fn come_back(&mut self, node: usize) {
        if self.is_away(node) {
            return;
        }
        let life = self.nodes[node].life;
        let is_it = |known: Option<&NodeIncarnation>| known.is_some_and(|known| known.incarnation.0 == life);
        if is_it(self.cluster.group.get(&node)) {
            self.activate();
            return;
        }
        if is_it(self.cluster.feared.get(&node)) {
            say!(self, "{node} gives up what it had");
            self.call(node, |machine, now| {
                machine.handle_group_event(
                    now,
                    &GroupEvent::Evicted { why: "others went on without it".into() },
                );
            });
            self.make_harmless(node);
        }
        self.time.after(ms(20), SimEvent::Join(node, life));
    }

    /// Assigns a broadcast its position in the total order and delivers it to the group.
    pub fn handle_broadcast(&mut self, node: usize, life: u64, word: Vec<u8>) {
        let is_member = self.cluster.group.get(&node).is_some_and(|l| l.incarnation.0 == life);
        if !is_member || self.nodes[node].life != life {
            return;
        }
        if self.nodes[node].is_cut {
            self.time.after(ms(10), SimEvent::Word(node, life, word));
            return;
        }
        self.cluster.place += 1;
        self.publish(&GroupEvent::Message { from: id(node), bytes: Bytes::from(word) });
    }

    /// Delivers the next event to a node.
    pub fn hear(&mut self, node: usize, life: u64) {
        if self.nodes[node].life != life || self.nodes[node].machine.is_none() {
            return;
        }
        if self.is_away(node) {
            if self.cluster.group.contains_key(&node) {
                self.time.after(ms(10), SimEvent::Hear(node, life));
            }
            return;
        }
        let Some(news) = self.cluster.inbox[node].pop_front() else { return };
        if let Some(news) = self.distort_news(node, news) {
            self.call(node, |machine, now| machine.handle_group_event(now, &news));
        }
    }

    /// Removes a node that has released everything and is leaving cleanly.
    pub fn part(&mut self, node: usize, life: u64) {
        if self.nodes[node].life != life || !self.nodes[node].is_leaving {
            return;
        }
        if self.is_away(node) || self.wires.has_frames_of(node) {
            self.time.after(ms(5), SimEvent::Part(node, life));
            return;
        }
        say!(self, "{node} parts");
        let Some(life) = self.cluster.group.remove(&node) else { return };
        self.members(Vec::new(), &[node]);
        self.users.void(self.time.now(), node, life.incarnation.0);
        self.publish(&GroupEvent::Harmless(life));
        self.turn_off(node);
    }

    pub fn hear_event(&mut self, node: usize, event: Heard) {
        match event {
            Heard::Retired => {
                let life = self.nodes[node].life;
                self.time.after(ms(1), SimEvent::Part(node, life));
            }
            Heard::Joined => say!(self, "{node} can use the lockspace"),
            event => self.tell_users(node, &event),
        }
    }
}
