//! Injects the faults that a [`Schedule`](super::Schedule) lists.

use std::time::Duration;

use base::{Entropy, NodeId};
use ha_cluster::node::{Node, View};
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
        Some(NodeId(number)).filter(|id| self.hosts.contains_key(id))
    }

    /// Injects one fault.
    pub(super) fn inject_fault(&mut self, fault: &ScheduledFault) {
        let ScheduledFault { kind, node, parameter, ms, .. } = *fault;
        let Some(node) = self.existing_node(node.0) else { return };
        let time = u64::from(ms) * MS;
        self.trace_event("fault", &[kind as u64, u64::from(node.0), u64::from(parameter), u64::from(ms)]);

        match kind {
            FaultKind::Crash => self.crash_and_reboot(node, time),
            FaultKind::ProcessExit => {
                self.crash_and_reboot(node, time);
                self.host_mut(node).ended = true;
            }
            FaultKind::Renew => {
                self.crash_and_reboot(node, time);
                let host = self.host_mut(node);
                (host.stored, host.mark) = Default::default();
                self.checks.renew(node);
            }
            FaultKind::Blackout => {
                for id in self.ids() {
                    let downtime = self.random.below(time + 1);
                    self.crash_and_reboot(id, downtime);
                }
            }
            FaultKind::Pause | FaultKind::Freeze => {
                let now = self.now();
                let leases = self.disk.is_some();
                let host = self.host_mut(node);
                if kind == FaultKind::Freeze && host.paused_until <= now && !leases {
                    host.stop_clock(time);
                }

                host.paused_until = host.paused_until.max(now + time);
            }
            FaultKind::Noise => self.net.weather = NetworkConditions::noisy(u64::from(parameter)),
            FaultKind::Storage => self.devices.set(true, parameter),
            FaultKind::Power => self.devices.set(false, parameter),
            FaultKind::SlowStore => self.host_mut(node).slow = time,
            FaultKind::Calendar => {
                let hours = i64::from(parameter) * if ms % 2 == 1 { -3600 } else { 3600 };
                self.host_mut(node).calendar += hours;
            }
            FaultKind::DiskCut => {
                if let Some(disk) = &mut self.disk {
                    disk.disconnected.insert(node);
                }
            }
            FaultKind::DiskErrors => {
                if let Some(disk) = &mut self.disk {
                    disk.errors_per_mille = u64::from(parameter);
                }
            }
            FaultKind::ConnectionCut => {
                self.cut_replication_connection(node, Duration::from_nanos(time));
                self.cut_dlm_connections(node, Duration::from_nanos(time));
            }
            FaultKind::Medium => self.inject_replica_disk_fault(node, parameter, Duration::from_nanos(time)),
            FaultKind::Leave => self.leave(node, time),
            FaultKind::Restart => self.announce_restart(node, time, parameter != 0),
            FaultKind::Configure => self.propose_configs(node, parameter, ms),
            FaultKind::ClearAll => self.clear_faults(),
            _ => self.partition(kind, node, parameter, time),
        }
    }

    fn crash_and_reboot(&mut self, node: NodeId, downtime: u64) {
        self.crash(node);
        self.push(downtime.max(WRITE_DRAIN_TIME), ClusterEvent::Boot(node));
    }

    pub(super) fn leave(&mut self, node: NodeId, downtime: u64) {
        let runs = self.hosts[&node].node.is_some();
        if runs && self.hosts[&node].paused_until <= self.now() {
            // The node releases everything it holds before it leaves.
            let host = self.host_mut(node);
            host.is_stopping = true;
            host.downtime = downtime.max(WRITE_DRAIN_TIME);

            let incarnation = host.incarnation;
            self.push(WRITE_DRAIN_TIME, ClusterEvent::Leave { node, incarnation });
        }
    }

    fn clear_faults(&mut self) {
        self.net.restore();
        self.net.weather = NetworkConditions::RELIABLE;
        self.devices.clear_faults();

        if let Some(disk) = &mut self.disk {
            disk.heal(self.time.now().as_nanos());
        }

        for m in self.hosts.values_mut() {
            m.slow = 0;
        }

        self.clear_replica_faults();
    }

    /// Cuts the link from one node to another.
    pub(super) fn cut_link(&mut self, from: NodeId, to: NodeId) {
        self.net.cut(self.time.now(), from, to);
    }

    fn partition(&mut self, kind: FaultKind, node: NodeId, parameter: u32, every: u64) {
        self.cut_count += 1;
        let now = self.time.now();
        let all = self.ids();
        let others: Vec<NodeId> = all.iter().copied().filter(|&n| n != node).collect();
        let other = self.existing_node(parameter).filter(|&o| o != node);

        match kind {
            FaultKind::Halves => {
                let inside = |id: &NodeId| parameter & 1 << (id.0 - 1) != 0;
                let (side, other_side): (Vec<NodeId>, Vec<NodeId>) = all.into_iter().partition(inside);
                for (&a, &b) in side.iter().flat_map(|a| other_side.iter().map(move |b| (a, b))) {
                    self.cut_link(a, b);
                    self.cut_link(b, a);
                }
            }
            FaultKind::PairCut | FaultKind::OneWayCut => {
                let Some(other) = other else { return };
                self.cut_link(node, other);

                if kind == FaultKind::PairCut {
                    self.cut_link(other, node);
                }
            }
            FaultKind::InboundCut => {
                for &o in others.iter() {
                    self.cut_link(o, node);
                }
            }
            FaultKind::OutboundCut => {
                for &o in others.iter() {
                    self.cut_link(node, o);
                }
            }
            FaultKind::Flap => {
                let peers = other.map_or(others, |o| vec![o]);
                for &o in peers.iter() {
                    self.net.flap(now, node, o, Duration::from_nanos(every));
                }
            }
            _ => {
                for &o in others.iter() {
                    self.net.cut_path(now, node, o, parameter as usize);
                    self.net.cut_path(now, o, node, parameter as usize);
                }
            }
        }
    }

    /// Ends all faults and boots all nodes that are down.
    pub(super) fn end_all_faults(&mut self) {
        self.clear_faults();
        self.faulty_node = None;

        for id in self.ids() {
            self.host_mut(id).stays_down = false;
            if self.hosts[&id].node.is_none() {
                self.host_mut(id).powered = true;
                let after = self.random.below(S);
                self.push(after, ClusterEvent::Boot(id));
            }
        }
    }

    /// Kills a node permanently. The quorum disk must let the others continue, even if only one is left.
    pub(super) fn kill_permanently(&mut self, node: NodeId) -> Result<(), Failure> {
        let Some(node) = self.existing_node(node.0) else { return Ok(()) };
        self.crash(node);
        self.host_mut(node).stays_down = true;

        let end = self.now() + QDISK_TAKEOVER_TIMEOUT;
        let has_resumed = |m: &super::SimHost| m.node.as_ref().is_some_and(Node::is_active);
        while !self.hosts.values().filter(|m| !m.stays_down).all(has_resumed) {
            if self.now() >= end {
                let states: Vec<String> = self.ids().into_iter().map(|id| self.state(id)).collect();
                fail!(
                    "the survivors have not resumed {} s after node {node} failed: {}",
                    QDISK_TAKEOVER_TIMEOUT / S,
                    states.join("; ")
                );
            }
            self.exchange_messages_for(100 * MS)?;
        }

        self.exchange_messages_for(S)
    }

    /// I14: kills one node and checks that the others continue within the failover budget.
    pub(super) fn check_failover_budget(&mut self, node: NodeId) -> Result<(), Failure> {
        let Some(node) = self.existing_node(node.0) else { return Ok(()) };
        self.crash(node);

        let died = self.hosts[&node].incarnation;
        let left: Vec<NodeId> = self.ids().into_iter().filter(|&n| n != node).collect();
        let timing = left.first().and_then(|id| self.hosts[id].node.as_ref()).map(Node::timing);
        let Some(timing) = timing else { fail!("no node is left") };

        // Clock rates differ by at most one percent. In a two-node cluster, the survivor continues only after fencing its peer.
        let view = timing.budget().view().as_nanos() as u64 * 101 / 100;
        let fencing = if left.len() == 1 { 8 * S } else { 0 };
        let end = self.now() + view + fencing;

        let has_resumed = |c: &ClusterSim| {
            left.iter().all(|id| {
                let n = c.hosts[id].node.as_ref().filter(|n| n.is_active());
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
            self.exchange_messages_for(pause)?;
        }

        self.exchange_messages_for(S)?;
        self.end_all_faults();
        self.wait_for_convergence()
    }
}
