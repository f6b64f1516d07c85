//! Injects the faults that a [`Schedule`](super::Schedule) lists.

use std::time::Duration;

use base::{Entropy, NodeId};
use ha_node::{Node, View};
use world::NetworkConditions;

use super::fence_devices::WRITE_DRAIN_TIME;
use super::schedule::{FaultKind, ScheduledFault};
use super::{ClusterEvent, ClusterSim, MS, S};
use crate::{Failure, fail};

/// The time that the survivors have to acquire the quorum disk and continue.
const QDISK_TAKEOVER_TIMEOUT: u64 = 30 * S;

impl ClusterSim {
    /// Returns the node if it exists, because a schedule may have been written for a larger cluster.
    fn existing_node(&self, number: u32) -> Option<NodeId> {
        Some(NodeId(number)).filter(|id| self.machines.contains_key(id))
    }

    /// Injects one fault.
    pub(super) fn accident(&mut self, fault: &ScheduledFault) {
        let ScheduledFault { kind, node, what, ms, .. } = *fault;
        let Some(node) = self.existing_node(node.0) else { return };
        let time = u64::from(ms) * MS;
        self.note("fault", &[kind as u64, u64::from(node.0), u64::from(what), u64::from(ms)]);
        match kind {
            FaultKind::Crash => self.crash_and_reboot(node, time),
            FaultKind::End => {
                self.crash_and_reboot(node, time);
                self.machine(node).ended = true;
            }
            FaultKind::Renew => {
                self.crash_and_reboot(node, time);
                let host = self.machine(node);
                (host.stored, host.mark) = Default::default();
                self.checks.renew(node);
            }
            FaultKind::Blackout => {
                for id in self.ids() {
                    let rest = self.random.below(time + 1);
                    self.crash_and_reboot(id, rest);
                }
            }
            FaultKind::Pause | FaultKind::Freeze => {
                let (now, leases) = (self.now(), self.disk.is_some());
                let host = self.machine(node);
                if kind == FaultKind::Freeze && host.paused <= now && !leases {
                    host.stop_clock(time);
                }
                host.paused = host.paused.max(now + time);
            }
            FaultKind::Noise => self.net.weather = NetworkConditions::noisy(u64::from(what)),
            FaultKind::Storage => self.devices.set(true, what),
            FaultKind::Power => self.devices.set(false, what),
            FaultKind::SlowStore => self.machine(node).slow = time,
            FaultKind::Calendar => {
                let hours = i64::from(what) * if ms % 2 == 1 { -3600 } else { 3600 };
                self.machine(node).calendar += hours;
            }
            FaultKind::DiskCut => {
                if let Some(disk) = &mut self.disk {
                    disk.cut.insert(node);
                }
            }
            FaultKind::DiskTrouble => {
                if let Some(disk) = &mut self.disk {
                    disk.trouble = u64::from(what);
                }
            }
            FaultKind::Line => {
                self.cut_line(node, Duration::from_nanos(time));
                self.cut_lock_lines(node, Duration::from_nanos(time));
            }
            FaultKind::Medium => self.trouble_medium(node, what, Duration::from_nanos(time)),
            FaultKind::Leave => self.leave(node, time),
            FaultKind::Configure => self.change_text(node, what, ms),
            FaultKind::Calm => self.calm(),
            _ => self.partition(kind, node, what, time),
        }
    }

    fn crash_and_reboot(&mut self, node: NodeId, rest: u64) {
        self.crash(node);
        self.push(rest.max(WRITE_DRAIN_TIME), ClusterEvent::Boot(node));
    }

    fn leave(&mut self, node: NodeId, rest: u64) {
        let runs = self.machines[&node].node.is_some();
        if runs && self.machines[&node].paused <= self.now() {
            // The node releases everything it holds before it leaves.
            let host = self.machine(node);
            (host.stops, host.rest) = (true, rest.max(WRITE_DRAIN_TIME));
            let incarnation = host.incarnation;
            self.push(WRITE_DRAIN_TIME, ClusterEvent::Leave { node, incarnation });
        }
    }

    fn calm(&mut self) {
        self.net.restore();
        self.net.weather = NetworkConditions::CALM;
        self.devices.mend();
        if let Some(disk) = &mut self.disk {
            disk.heal(self.time.now().as_nanos());
        }
        self.machines.values_mut().for_each(|m| m.slow = 0);
        self.calm_replicas();
    }

    /// Cuts the link from one node to another.
    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.net.cut(self.time.now(), from, to);
    }

    fn partition(&mut self, kind: FaultKind, node: NodeId, what: u32, every: u64) {
        self.cuts += 1;
        let (now, all) = (self.time.now(), self.ids());
        let others: Vec<NodeId> = all.iter().copied().filter(|&n| n != node).collect();
        let other = self.existing_node(what).filter(|&o| o != node);
        match kind {
            FaultKind::Halves => {
                let inside = |id: &NodeId| what & 1 << (id.0 - 1) != 0;
                let (side, rest): (Vec<NodeId>, Vec<NodeId>) = all.into_iter().partition(inside);
                for (&a, &b) in side.iter().flat_map(|a| rest.iter().map(move |b| (a, b))) {
                    self.cut(a, b);
                    self.cut(b, a);
                }
            }
            FaultKind::Pair | FaultKind::OneWay => {
                let Some(other) = other else { return };
                self.cut(node, other);
                if kind == FaultKind::Pair {
                    self.cut(other, node);
                }
            }
            FaultKind::Deaf => others.iter().for_each(|&o| self.cut(o, node)),
            FaultKind::Mute => others.iter().for_each(|&o| self.cut(node, o)),
            FaultKind::Flap => {
                let peers = other.map_or(others, |o| vec![o]);
                peers.iter().for_each(|&o| self.net.flap(now, node, o, Duration::from_nanos(every)));
            }
            _ => others.iter().for_each(|&o| {
                self.net.cut_path(now, node, o, what as usize);
                self.net.cut_path(now, o, node, what as usize);
            }),
        }
    }

    /// Ends all faults and boots all nodes that are down.
    pub(super) fn make_peace(&mut self) {
        self.calm();
        self.bad = None;
        for id in self.ids() {
            self.machine(id).host_failure = false;
            if self.machines[&id].node.is_none() {
                self.machine(id).powered = true;
                let after = self.random.below(S);
                self.push(after, ClusterEvent::Boot(id));
            }
        }
    }

    /// Kills a node permanently. The quorum disk must let the others continue, even if only one is left.
    pub(super) fn bury(&mut self, node: NodeId) -> Result<(), Failure> {
        let Some(node) = self.existing_node(node.0) else { return Ok(()) };
        self.crash(node);
        self.machine(node).host_failure = true;
        let end = self.now() + QDISK_TAKEOVER_TIMEOUT;
        let has_resumed = |m: &super::SimHost| m.node.as_ref().is_some_and(Node::is_active);
        while !self.machines.values().filter(|m| !m.host_failure).all(has_resumed) {
            if self.now() >= end {
                let states: Vec<String> = self.ids().into_iter().map(|id| self.state(id)).collect();
                fail!(
                    "the survivors have not resumed {} s after node {node} failed: {}",
                    QDISK_TAKEOVER_TIMEOUT / S,
                    states.join("; ")
                );
            }
            self.talk_for(100 * MS)?;
        }
        self.talk_for(S)
    }

    /// I14: kills one node and checks that the others continue within the failover budget.
    pub(super) fn lose_one(&mut self, node: NodeId) -> Result<(), Failure> {
        let Some(node) = self.existing_node(node.0) else { return Ok(()) };
        self.crash(node);
        let died = self.machines[&node].incarnation;
        let left: Vec<NodeId> = self.ids().into_iter().filter(|&n| n != node).collect();
        let timing = left.first().and_then(|id| self.machines[id].node.as_ref()).map(Node::timing);
        let Some(timing) = timing else { fail!("no node is left") };
        // Clock rates differ by at most one percent. In a two-node cluster, the survivor continues only after fencing its peer.
        let view = timing.budget().view().as_nanos() as u64 * 101 / 100;
        let fencing = if left.len() == 1 { 8 * S } else { 0 };
        let end = self.now() + view + fencing;
        let has_resumed = |c: &ClusterSim| {
            left.iter().all(|id| {
                let n = c.machines[id].node.as_ref().filter(|n| n.is_active());
                // The dead node may already have rejoined.
                let without = |v: &View| v.member(node).is_none_or(|m| m.incarnation.0 > died);
                n.and_then(Node::view).is_some_and(|v| v.quorate && without(v))
            })
        };
        while !has_resumed(self) {
            if self.now() >= end {
                fail!(
                    "the other nodes have not resumed {} ms after node {node} failed",
                    (view + fencing) / MS
                );
            }
            let pause = (end - self.now()).min(10 * MS);
            self.talk_for(pause)?;
        }
        self.talk_for(S)?;
        self.make_peace();
        self.come_together()
    }
}
