//! Simulates clusters of real [`ha_cluster::node::Node`]s. Each host has its own clock, stable storage and pauses. The network loses,
//! duplicates, delays and partitions, and nodes are fenced by the storage and by power switches.
//!
//! The following invariants of the high-availability layer are checked at every step. Each check is known to fail under a
//! deliberate bug ([`Mutation`]). tests/sim/tests/sim/self_tests.rs runs all mutations and checks the failure messages.
//!
//! | | invariant | checked in | violated by |
//! |---|---|---|---|
//! | I1 | at most one partition is quorate: quorate views form a sequence, and each builds on its predecessor | `invariants::check_view` | `ForceQuorum`, `ForgetStored` |
//! | | in a two-node cluster, a node that starts alone continues only after its peer has stopped | `check_solo_start` | `FalsePowerOff` |
//! | | one node at a time holds the quorum device | `quorum_disk` | `LongLease` |
//! | I3, I6 | an incarnation counts as fenced only when it can no longer write; a device timeout is not a success | `fence_devices::check_fenced` | `TimeoutIsSuccess` |
//! | I4 | a node that discarded its state or was fenced starts a new incarnation only after the old one has stopped writing | `handle_node_event` | `KeepState` |
//! | I5 | once an incarnation counts as fenced, none of its writes reaches stable storage, not even one in flight | `fence_devices::check_persisted_write` | `SkipDrain` |
//! | I7 | all nodes see the same views and the same message order, without gaps | `invariants::check_delivery` | `SwapMessages`, `LoseMessage` |
//! | | no group client acts on state that was taken over from it | `group_client` | `ActWithoutLease` |
//! | I8 | nodes do not fence each other until none is left | `fence_devices::perform_fence_action` | `FenceWithoutDelay` |
//! | I10 | all nodes use the same cluster.conf, and an online change applies to all nodes or to none | `configuration` | `WriteEarly` |
//! | I14 | the cluster converges after the faults end; after one node dies, the others continue within their stated budget | `wait_for_convergence`, `check_failover_budget` | `SlowStorage` |
//! | | the last node stays quorate if all others have left permanently | `scripted_faults` | `KeepVotes` |
//! | | all nodes together start without the quorum device, and a returning node does not evict a forced one | `site_shutdown` | |
//! | I15 | one faulty node does not separate the others | `check_view` | `WaitForSlow` |
//! | | a paused node is not mistaken for one that has exited | `scripted_faults` | `RefuseForPaused` |
//! | | a node resumes after a restart only if no other node has acted as if it had gone | `restarts` | `ResumeUnchecked` |
//! | I16 | a stale or torn slot of the quorum disk never counts as alive | `quorum_disk` | `StaleSlotsLookFresh` |

mod configuration;
mod faults;
mod fence_devices;
mod group_client;
mod host;
mod invariants;
mod mutation;
mod quorum_disk;
mod replica;
mod restarts;
mod scenario;
mod schedule;
mod scripted_faults;
mod site_shutdown;
mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId, NodeIncarnation};
use group_client::GROUP;
use ha_cluster::node::{Cx, FenceRun, MemberStanding, Node, NodeEvent, NodeOutput, View};
use ha_conf::{ClusterConf, Cman, Quorumd, Timers};
use host::SimHost;
use invariants::InvariantChecker;
pub use mutation::Mutation;
pub use scenario::{ALL, Scenario};
pub use schedule::{FaultKind, Schedule, ScheduledFault};
pub use scripted_faults::FaultScript;
use world::{DatagramNetwork, NetworkConditions, Timeline, TimelineStep, Trace};

use crate::run::RunSummary;
use crate::{Failure, fail};

const US: u64 = 1000;
const MS: u64 = 1000 * US;
const S: u64 = 1000 * MS;
/// The time allowed for a cluster to converge. A hung fence agent alone may take a minute.
const CONVERGENCE_TIMEOUT: u64 = 150 * S;

/// A scheduled event.
#[derive(Debug)]
enum ClusterEvent {
    Datagram {
        to: NodeId,
        path: usize,
        from: std::net::SocketAddr,
        bytes: Vec<u8>,
    },
    /// A host reports that nothing listens at the address.
    Refusal {
        to: NodeId,
        path: usize,
        at: std::net::SocketAddr,
    },
    Persisted {
        node: NodeId,
        incarnation: u64,
        number: u64,
    },
    /// A name lookup or a write of cluster.conf completes.
    Configured {
        node: NodeId,
        incarnation: u64,
    },
    /// A fence device performs its action, and replies after `reply_delay`.
    Effect {
        by: NodeId,
        incarnation: u64,
        run: FenceRun,
        reply_delay: u64,
    },
    /// A fence device's reply arrives.
    FenceReply {
        node: NodeId,
        incarnation: u64,
        id: u64,
        result: Result<(), String>,
    },
    /// A write arrives at the storage.
    Write(NodeIncarnation),
    /// A write reaches stable storage.
    WritePersisted(NodeIncarnation),
    /// The node learns that the storage refused it.
    Refused {
        node: NodeId,
        incarnation: u64,
        /// The incarnation that the storage refused.
        fenced: NodeIncarnation,
    },
    StateReleased {
        node: NodeId,
        incarnation: u64,
    },
    /// The node has stopped its work and leaves the cluster.
    Leave {
        node: NodeId,
        incarnation: u64,
    },
    /// The node's successor has restored what its predecessor left.
    Resumed {
        node: NodeId,
        incarnation: u64,
    },
    /// The client of the node's group has stopped.
    LeaveGroup {
        node: NodeId,
        incarnation: u64,
    },
    Boot(NodeId),
    /// An event for the nodes that have a replicated device.
    Replica(replica::ReplicaEvent),
    /// An event for the nodes that share a volume group.
    Volumes(volumes::VolumeEvent),
    /// An event at the quorum disk.
    Disk(quorum_disk::QuorumDiskEvent),
}

impl ClusterEvent {
    /// Returns the node that must be running to process the event.
    fn required_node(&self) -> Option<NodeId> {
        match self {
            ClusterEvent::Datagram { to, .. } | ClusterEvent::Refusal { to, .. } => Some(*to),
            ClusterEvent::Persisted { node, .. }
            | ClusterEvent::FenceReply { node, .. }
            | ClusterEvent::StateReleased { node, .. }
            | ClusterEvent::Leave { node, .. }
            | ClusterEvent::Resumed { node, .. }
            | ClusterEvent::LeaveGroup { node, .. }
            | ClusterEvent::Configured { node, .. }
            | ClusterEvent::Refused { node, .. } => Some(*node),
            ClusterEvent::Disk(event) => event.required_node(),
            ClusterEvent::Replica(event) => event.required_node(),
            ClusterEvent::Volumes(event) => event.required_node(),
            ClusterEvent::Effect { .. }
            | ClusterEvent::Write(_)
            | ClusterEvent::WritePersisted(_)
            | ClusterEvent::Boot(_) => None,
        }
    }
}

/// A simulated cluster.
pub struct ClusterSim {
    scenario: &'static Scenario,
    mutation: Option<Mutation>,
    schedule: Schedule,
    time: Timeline<ClusterEvent>,
    random: SeededRandom,
    /// The initial configuration.
    conf: ClusterConf,
    paths: usize,
    hosts: BTreeMap<NodeId, SimHost>,
    net: DatagramNetwork,
    devices: fence_devices::FenceDevices,
    /// The quorum disk, if one is configured.
    disk: Option<quorum_disk::SimQuorumDisk>,
    /// A device that two of the nodes replicate.
    replica_pair: Option<Box<replica::ReplicaSim>>,
    /// A volume group that all nodes share.
    volumes: Option<Box<volumes::VolumeSim>>,
    checks: InvariantChecker,
    texts: configuration::ConfigHistory,
    restarts: restarts::Restarts,
    /// The faulty node, in scenarios where faults affect only one node.
    faulty_node: Option<NodeId>,
    /// The cluster has converged at least once.
    formed: bool,
    messages: u64,
    /// The latest incarnations whose state another node has taken over.
    taken_over: Vec<NodeIncarnation>,
    /// The incarnations that have left the group.
    left_group: Vec<NodeIncarnation>,
    /// A message that is held back on one node ([`Mutation::SwapMessages`]).
    held_message: Option<u64>,
    failure: Option<Failure>,
    trace: Trace,
    crashes: u64,
    cut_count: u64,
}

impl ClusterSim {
    /// Creates a cluster that is about to boot. Its faults come from `schedule` if one is given, and otherwise from the seed.
    pub fn new(
        scenario: &'static Scenario,
        seed: u64,
        mutation: Option<Mutation>,
        schedule: Option<Schedule>,
        verbose: bool,
    ) -> Self {
        let mut random = SeededRandom::new(seed);
        let n = scenario.nodes[random.below(scenario.nodes.len() as u64) as usize];

        // A node that starts alone can continue only if it can power its peer off.
        let power = u64::from(scenario.script == Some(FaultScript::Starts));
        let mut conf = fence_devices::configuration(n, random.below(3).max(power), mutation);
        conf.cman = Cman { two_node: n == 2, ..Cman::default() };

        if !scenario.budget && scenario.script != Some(FaultScript::Starts) {
            fence_devices::vary(&mut conf, scenario, &mut random);
        }

        if scenario.brief_cuts {
            conf.fence_daemon.post_fail_delay = 3;
        }

        let disk = match scenario.disk {
            scenario::QuorumDiskUse::Sometimes if n <= 5 => random.below(3) == 0,
            disk => disk == scenario::QuorumDiskUse::Always,
        };
        if disk {
            conf.cman.two_node = false;
            conf.cman.auto_tie_breaker = false;
            conf.cman.last_man_standing = false;

            let label = Some("disk".to_owned());
            let votes = Some(n - 1);
            conf.quorumd = Some(Quorumd { label, votes, ..Quorumd::timed(1, 3 + random.below(2) as u32) });
        }

        let disk = disk.then(|| quorum_disk::SimQuorumDisk::new(512)).flatten();

        // Slow down the heartbeats of large clusters, because they make up most of the traffic.
        let slower = if n > 8 { 2 } else { 1 };
        let keepalive = Some(100 * slower);
        let deadtime = Some(500 * slower);
        conf.timers = Timers { keepalive, deadtime, ..Timers::default() };

        if scenario.script == Some(FaultScript::Ended) {
            conf.timers = Timers { keepalive: Some(250), deadtime: Some(10_000), ..Timers::default() };
        }

        let ids = (1..=n).map(NodeId);
        let bad = scenario.single_faulty_node.then(|| NodeId(1 + random.below(u64::from(n)) as u32));
        let paths = 1 + random.below(2) as usize;
        let draw =
            || schedule::generate_schedule(scenario, &mut SeededRandom::new(!seed), n, paths as u32, bad);

        let mut cluster = ClusterSim {
            scenario,
            mutation,
            schedule: schedule.unwrap_or_else(draw),
            time: Timeline::default(),
            paths,
            random,
            hosts: ids.map(|id| (id, SimHost::new(id, seed, &conf))).collect(),
            conf,
            net: DatagramNetwork::new(paths, NetworkConditions::RELIABLE),
            devices: fence_devices::FenceDevices::default(),
            disk,
            replica_pair: None,
            volumes: scenario.volumes.then(|| Box::new(volumes::VolumeSim::new(seed))),
            checks: InvariantChecker::default(),
            texts: configuration::ConfigHistory::default(),
            restarts: restarts::Restarts::default(),
            faulty_node: bad,
            formed: false,
            messages: 0,
            taken_over: Vec::new(),
            left_group: Vec::new(),
            held_message: None,
            failure: None,
            trace: Trace::new(verbose.into()),
            crashes: 0,
            cut_count: 0,
        };

        cluster.replica_pair = scenario.replica.then(|| Box::new(replica::ReplicaSim::new(&cluster, seed)));
        for id in cluster.ids() {
            let after = cluster.random.below(300 * MS);
            cluster.push(after, ClusterEvent::Boot(id));
        }
        cluster
    }

    /// Returns the schedule of faults.
    pub fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    /// Runs the simulation to its end.
    pub fn run(&mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let result = self.run_to_end();
        let summary = RunSummary {
            hash: self.trace.hash(),
            events: self.trace.events(),
            crashes: self.crashes,
            cuts: self.cut_count,
            ..RunSummary::default()
        };

        result.map(|()| summary).map_err(|failure| (failure, summary))
    }

    fn run_to_end(&mut self) -> Result<(), Failure> {
        self.wait_for_convergence()?;
        self.wait_for_replica_recovery()?;
        self.formed = true;

        for fault in self.schedule.clone().0 {
            self.exchange_messages_for(u64::from(fault.after_ms) * MS)?;
            if let Some(script) = self.scenario.script {
                self.run_scripted_fault(script, &fault)?;
            } else if self.scenario.last {
                self.kill_permanently(fault.node)?;
            } else if self.scenario.budget {
                self.check_failover_budget(fault.node)?;
            } else {
                self.inject_fault(&fault);
            }
        }

        self.exchange_messages_for(S)?;
        self.end_all_faults();

        if self.disk.is_some() {
            // A node that could not reach the quorum disk may still be evicted for that.
            self.exchange_messages_for(15 * S)?;
        }

        self.wait_for_convergence()?;
        self.compare_replicas()?;
        self.quiesce_volumes()?;

        self.check_final_messages()
    }

    /// I14: waits until all nodes are usable in one quorate view and no fencing is pending.
    fn wait_for_convergence(&mut self) -> Result<(), Failure> {
        let limit = self.now() + CONVERGENCE_TIMEOUT;
        while self.now() < limit {
            let pause = 50 * MS;
            self.exchange_messages_for(pause)?;

            if self.has_converged() {
                return Ok(());
            }
        }

        let states: Vec<String> = self.ids().into_iter().map(|id| self.state(id)).collect();
        fail!(
            "the cluster has not converged {} s after the last fault: {}",
            CONVERGENCE_TIMEOUT / S,
            states.join("; ")
        )
    }

    /// Describes a node's state for a failure report.
    fn state(&mut self, id: NodeId) -> String {
        let uses = self.hosts[&id].uses;
        let description = self.with(id, |node, cx| {
            let view = node.view().map(|v| (v.id.to_string(), v.members.len(), v.quorate));
            let fencing = node.explain_fencing(cx, id).join(" ");
            let victims: Vec<String> =
                node.victims(cx).into_iter().map(|v| format!("{}: {}", v.node, v.state)).collect();

            format!("view {view:?}, active {}, victims {victims:?}, {fencing}", node.is_active())
        });

        format!("node {id}: storage epoch {uses:?}, {}", description.unwrap_or_else(|| "not running".into()))
    }

    fn has_converged(&mut self) -> bool {
        let n = self.hosts.len();

        // A pending fence request may still power a node off.
        if self.time.planned().any(|event| matches!(event, ClusterEvent::Effect { .. })) {
            return false;
        }

        let converged_view = |m: &SimHost| {
            let node = m.node.as_ref().filter(|n| n.is_active());
            let view = node.and_then(Node::view).filter(|v| v.quorate && v.members.len() == n);
            let is_participating = m.uses.is_some() && m.members.len() == n && m.paused_until <= self.now();
            view.filter(|_| is_participating).map(|v| v.id)
        };

        let views: Vec<_> = self.hosts.values().map(converged_view).collect();
        if views.iter().any(|v| v.is_none() || *v != views[0]) {
            return false;
        }
        if !self.all_use_same_config() {
            return false;
        }

        let ids = self.ids();
        let is_settled = |node: &mut Node, cx: &mut Cx<'_>| {
            node.victims(cx).is_empty() && node.fencing().restart().is_none()
        };
        ids.iter().all(|&id| self.with(id, is_settled).unwrap_or(false))
    }

    /// Sends one message from every node, and checks that every node receives all of them.
    fn check_final_messages(&mut self) -> Result<(), Failure> {
        let messages: Vec<u64> =
            self.ids().into_iter().filter_map(|id| self.send_group_message(id)).collect();
        self.run_until(self.now() + S)?;

        if messages.len() < self.hosts.len() {
            fail!("only {} of {} nodes can send messages", messages.len(), self.hosts.len());
        }

        for id in self.ids() {
            if let Some(message) = messages.iter().find(|&&w| !self.checks.has(id, w)) {
                fail!("node {id} did not receive message {message:x}");
            }
        }
        Ok(())
    }

    fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    fn trace_event(&mut self, name: &'static str, numbers: &[u64]) {
        self.trace.record(self.time.now(), name, numbers);
    }

    /// Returns the simulation time in nanoseconds.
    fn now(&self) -> u64 {
        self.time.now().as_nanos()
    }

    fn push(&mut self, after: u64, event: ClusterEvent) {
        self.time.after(Duration::from_nanos(after), event);
    }

    fn check(&mut self, result: Result<(), Failure>) {
        if let (Err(failure), None) = (result, &self.failure) {
            self.failure = Some(failure);
        }
    }

    fn exchange_messages_for(&mut self, time: u64) -> Result<(), Failure> {
        let end = self.now() + time;

        // Scale the rate, so that a large cluster sends no more messages in total than a small one.
        let quiet = self.hosts.len().max(4) as u64 * 2;
        while self.now() < end {
            for id in self.ids() {
                if self.random.below(quiet) == 0 {
                    self.send_group_message(id);
                }
                if self.random.below(2) == 0 {
                    self.write(id);
                }
            }

            self.run_until((self.now() + 20 * MS).min(end))?;
            self.check_disk();
        }

        Ok(())
    }

    fn run_until(&mut self, until: u64) -> Result<(), Failure> {
        loop {
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }

            let due = self.hosts.values().map(|m| (m.next_deadline(), m.id)).min();
            let (due, id) = due.unwrap_or((u64::MAX, NodeId(0)));
            let due = Mono::from_nanos(due);
            let replica_due = self.replica_deadline();
            match self.time.next(due.min(replica_due), Mono::from_nanos(until)) {
                TimelineStep::Event(event) => self.dispatch_event(event),
                TimelineStep::Deadline if replica_due < due => self.handle_replica_event(None),
                TimelineStep::Deadline => self.tick(id)?,
                TimelineStep::Finished => return Ok(()),
            }
        }
    }

    fn tick(&mut self, id: NodeId) -> Result<(), Failure> {
        if self.hosts[&id].is_disk_due(self.now()) {
            self.with_disk(id, |disk, cx| disk.tick(cx));
        }

        self.with(id, |node, cx| {
            if node.next_deadline() <= cx.now {
                node.tick(cx);
            }
        });

        if self.hosts[&id].next_deadline() <= self.now() && self.failure.is_none() {
            fail!("the deadline of node {id} does not advance");
        }
        Ok(())
    }

    fn dispatch_event(&mut self, event: ClusterEvent) {
        let paused_until = event.required_node().map_or(0, |id| self.hosts[&id].paused_until);
        if paused_until > self.now() {
            if let (ClusterEvent::Datagram { to, path, from, .. }, Some(Mutation::RefuseForPaused)) =
                (&event, self.mutation)
            {
                self.send_refusal(*to, *path, *from);
            }

            // A socket buffer is limited, so a paused node loses some datagrams.
            if !matches!(event, ClusterEvent::Datagram { .. }) || self.random.below(4) > 0 {
                self.push(paused_until - self.now(), event);
            }

            return;
        }

        let is_current = |id: &NodeId, incarnation: u64| self.hosts[id].incarnation == incarnation;
        match event {
            ClusterEvent::Datagram { to, path, from, bytes } => {
                let taken = self.with(to, |node, cx| node.handle_datagram(cx, path, from, &bytes));
                if taken.is_none() && self.hosts[&to].ended {
                    self.send_refusal(to, path, from);
                }
            }
            ClusterEvent::Refusal { to, path, at } => {
                self.with(to, |node, cx| node.port_unreachable(cx, path, at));
            }
            ClusterEvent::Persisted { node, incarnation, number } if is_current(&node, incarnation) => {
                let host = self.host_mut(node);
                if let Some(stored) = host.writes.pop_front() {
                    host.stored = stored;
                }

                self.with(node, |n, cx| n.persisted(cx, number));
            }
            ClusterEvent::FenceReply { node, incarnation, id, result } if is_current(&node, incarnation) => {
                self.with(node, |n, cx| n.device_done(cx, id, result));
            }
            ClusterEvent::StateReleased { node, incarnation } if is_current(&node, incarnation) => {
                self.trace_event("state discarded", &[u64::from(node.0)]);
                if self.mutation != Some(Mutation::KeepState) {
                    let host = self.host_mut(node);
                    host.uses = None;
                    host.is_stopping = false;
                }

                // Do not rejoin in scenarios with volumes: a node cannot rejoin while its other groups still hold state.
                let rejoins_group = self.random.below(3) == 0 && self.volumes.is_none();
                self.host_mut(node).active_as = None;
                self.with(node, |n, cx| {
                    if rejoins_group {
                        n.leave_group(cx, GROUP);
                    } else {
                        n.released(cx, GROUP);
                    }

                    n.confirm_state_discarded(cx);
                    if rejoins_group {
                        // The join is refused if the node is leaving. It then joins at its next start.
                        let _ = n.join(cx, GROUP);
                    }
                });
            }
            ClusterEvent::Refused { node, incarnation, fenced } if is_current(&node, incarnation) => {
                // The node may have rejoined since.
                if self.hosts[&node].node.as_ref().is_some_and(|n| n.incarnation().is_covered_by(&fenced)) {
                    self.trace_event("refused", &[u64::from(node.0)]);
                    self.with(node, |n, cx| n.refused(cx));
                }
            }
            ClusterEvent::Configured { node, incarnation } if is_current(&node, incarnation) => {
                self.configured(node);
            }
            ClusterEvent::Leave { node, incarnation } if is_current(&node, incarnation) => {
                self.host_mut(node).uses = None;
                self.with(node, |n, cx| n.leave(cx));
            }
            ClusterEvent::Resumed { node, incarnation } if is_current(&node, incarnation) => {
                self.finish_restart(node);
            }
            ClusterEvent::LeaveGroup { node, incarnation } if is_current(&node, incarnation) => {
                self.leave_group(node);
            }
            // Ignore events for a previous incarnation.
            ClusterEvent::Persisted { .. }
            | ClusterEvent::FenceReply { .. }
            | ClusterEvent::StateReleased { .. }
            | ClusterEvent::Leave { .. }
            | ClusterEvent::Resumed { .. }
            | ClusterEvent::LeaveGroup { .. }
            | ClusterEvent::Configured { .. }
            | ClusterEvent::Refused { .. } => {}
            ClusterEvent::Effect { by, incarnation, run, reply_delay } => {
                self.perform_fence_action(by, incarnation, &run, reply_delay);
            }
            ClusterEvent::Write(writer) => self.handle_storage_write(writer),
            ClusterEvent::WritePersisted(writer) => self.check_persisted_write(&writer),
            ClusterEvent::Boot(id) => self.boot(id),
            ClusterEvent::Disk(event) => self.handle_disk_event(event),
            ClusterEvent::Replica(event) => self.handle_replica_event(Some(event)),
            ClusterEvent::Volumes(event) => self.handle_volume_event(event),
        }
    }

    /// Makes host `by` report to the sender `from` that nothing listens at the host's address.
    fn send_refusal(&mut self, by: NodeId, path: usize, from: std::net::SocketAddr) {
        let Some(to) = DatagramNetwork::owner(from) else { return };
        let at = DatagramNetwork::address(by, path);

        for after in self.net.delivery_delays(self.time.now(), by, to, path, &mut self.random) {
            self.time.after(after, ClusterEvent::Refusal { to, path, at });
        }
    }

    fn host_mut(&mut self, id: NodeId) -> &mut SimHost {
        self.hosts.get_mut(&id).unwrap_or_else(|| panic!("node {id} is not in the cluster"))
    }

    fn boot(&mut self, id: NodeId) {
        let now = self.now();
        let paths = self.paths;
        let host = self.host_mut(id);
        if host.node.is_some() || !host.powered || host.stays_down {
            return;
        }

        host.start(now, paths);
        let incarnation = host.incarnation;
        self.trace_event("boot", &[u64::from(id.0), incarnation]);
        self.start_successor(id);
        self.with(id, |node, cx| node.join(cx, GROUP));
        self.open_disk(id);
        self.start_replica(id);
        self.start_volumes(id);
    }

    fn crash(&mut self, id: NodeId) {
        if self.hosts[&id].node.is_some() {
            self.trace_event("crash", &[u64::from(id.0)]);
            self.crashes += 1;
            self.stop(id);
        }
    }

    fn stop(&mut self, id: NodeId) {
        let now = self.now();
        self.stop_replica(id);
        self.host_mut(id).crash(now);
        self.checks.forget(id);

        if let Some(disk) = &mut self.disk {
            disk.drop_lease(id);
        }

        self.stop_volumes(id);
    }

    /// Calls a node and executes its outputs.
    fn with<T>(&mut self, id: NodeId, f: impl FnOnce(&mut Node, &mut Cx<'_>) -> T) -> Option<T> {
        // The node's clients run on their own threads, and may act first.
        self.use_group_state(id);
        let now = self.now();
        let (result, datagrams, outputs) = self.host_mut(id).call(now, f)?;
        for datagram in datagrams {
            let Some(to) = DatagramNetwork::owner(datagram.to) else { continue };
            if self.mutation == Some(Mutation::WaitForSlow) {
                let until = self.hosts[&to].paused_until;
                let own = &mut self.host_mut(id).paused_until;
                *own = until.max(*own);
            }

            let arrivals = self.net.delivery_delays(self.time.now(), id, to, datagram.path, &mut self.random);
            let from = DatagramNetwork::address(id, datagram.path);

            for after in arrivals {
                let path = datagram.path;
                let bytes = datagram.bytes.clone();
                self.time.after(after, ClusterEvent::Datagram { to, path, from, bytes });
            }
        }

        for output in outputs {
            self.execute_output(id, output);
        }

        self.check_active_config(id);
        self.advance_restart(id);
        Some(result)
    }

    fn execute_output(&mut self, id: NodeId, output: NodeOutput) {
        match output {
            NodeOutput::Persist { number, stored } => {
                let slow = self.random.below(50) == 0;
                let slower = self.hosts[&id].slow;
                let usual = self.random.below(slower + if slow { 30 * MS } else { 3 * MS });
                let forgets = self.mutation == Some(Mutation::ForgetStored);
                let extra_delay = if self.mutation == Some(Mutation::SlowStorage) { 150 * MS } else { 0 };
                let done = self.now() + usual + extra_delay;

                let host = self.host_mut(id);
                let first = Some(host.stored.clone()).filter(|s| forgets && s.views.len() > 1);
                host.writes.push_back(first.unwrap_or(stored));

                // Writes complete in order.
                host.writes_done_at = host.writes_done_at.max(done);
                let incarnation = host.incarnation;
                let after = host.writes_done_at - self.now();
                self.push(after, ClusterEvent::Persisted { node: id, incarnation, number });
            }
            NodeOutput::Mark(mark) => self.host_mut(id).mark = mark,
            NodeOutput::StoreRecord { number, memory } => {
                self.with_disk(id, |disk, cx| disk.store_record(cx, number, memory));
            }
            NodeOutput::Run(run) => self.send_fence_request(id, &run),
            NodeOutput::Configure(job) => self.configure(id, job),
            NodeOutput::ProposalResult { ticket, result } => self.check_proposal_result(id, ticket, &result),
            NodeOutput::Event(event) => self.handle_node_event(id, event),
            NodeOutput::Log(text) => self.trace.log(self.time.now(), format_args!("{id}: {text}")),
            NodeOutput::FenceLog(text) => {
                self.trace.log(self.time.now(), format_args!("{id}: fenced: {text}"));
            }
        }
    }

    fn handle_node_event(&mut self, id: NodeId, event: NodeEvent) {
        match event {
            NodeEvent::View(view) => {
                self.check_view(id, &view);
                self.notify_quorum_disk(id);
            }
            NodeEvent::Group { group, event: group_event } if group == replica::GROUP => {
                self.handle_replica_group_event(id, group_event);
            }
            NodeEvent::Group { group, event: group_event }
                if self.queue_volume_group_event(id, &group, &group_event) => {}
            NodeEvent::Group { event: group_event, .. } => self.handle_group_event(id, group_event),
            NodeEvent::Fenced { node, incarnation, epoch } => {
                self.check_fenced(id, node, incarnation, epoch);
                let by = self.hosts[&id].node.as_ref();
                if by.is_some_and(|n| n.has_incarnation_ended(node, incarnation)) {
                    // The fenced node may still believe that it holds the quorum device, but that has no effect.
                    for disk in self.disk.iter_mut() {
                        disk.drop_lease(node);
                    }
                    self.with_disk(id, |disk, cx| disk.fenced(cx, node, incarnation));
                }
            }
            NodeEvent::Unfenced { node, epoch, .. } if node == id => {
                self.trace_event("uses", &[u64::from(id.0), epoch.0]);
                // I4.
                if let Some(old) = self.host_mut(id).uses.replace(epoch).filter(|&old| old != epoch) {
                    let text = format!(
                        "node {id} starts an incarnation in epoch {epoch}, but the one from epoch {old} still writes"
                    );
                    self.check(Err(Failure(text)));
                }
            }
            NodeEvent::Quorum { quorate: false, .. } if self.mutation == Some(Mutation::ForceQuorum) => {
                // Ignore the result, which only says whether this node's single vote is enough for quorum.
                self.with(id, |n, cx| n.set_expected(cx, 1));
            }
            NodeEvent::Evicted { .. } => {
                self.trace_event("evicted", &[u64::from(id.0)]);
                if self.scenario.brief_cuts {
                    self.check(Err(Failure(format!("node {id} was evicted, although no node was fenced"))));
                }

                self.checks.forget(id);
                let incarnation = self.hosts[&id].incarnation;
                self.host_mut(id).is_stopping = true;

                let after = fence_devices::WRITE_DRAIN_TIME + self.random.below(100 * MS);
                self.push(after, ClusterEvent::StateReleased { node: id, incarnation });
            }
            NodeEvent::Left => {
                self.trace_event("left", &[u64::from(id.0)]);
                self.stop(id);
                let after = self.hosts[&id].downtime;
                self.push(after, ClusterEvent::Boot(id));
            }
            _ => {}
        }
    }

    fn check_view(&mut self, id: NodeId, view: &View) {
        let numbers = [u64::from(id.0), view.id.epoch.0, view.members.len() as u64, u64::from(view.quorate)];
        self.trace_event("view", &numbers);
        self.host_mut(id).reported_view = Some(view.clone());

        let froze = self.hosts[&id].froze;
        let running =
            self.hosts.values().filter(|m| m.node.is_some()).map(|m| (m.id, Incarnation(m.incarnation)));
        let result = self.checks.check_view(id, view, froze, &running.collect::<Vec<_>>());

        self.check(result);
        self.check_solo_start(id, view);

        if view.member(id).is_none_or(|m| m.standing != MemberStanding::Continuing) && view.quorate {
            self.checks.forget(id);
        }

        // I15.
        if let Some(bad) = self.faulty_node.filter(|&bad| self.formed && bad != id) {
            if !view.quorate {
                self.check(Err(Failure(format!(
                    "node {id} has no quorum in view {}, although only node {bad} is faulty",
                    view.id
                ))));
            }

            let missing = self.ids().into_iter().find(|&n| n != bad && view.member(n).is_none());
            if let Some(missing) = missing {
                self.check(Err(Failure(format!(
                    "node {missing} is not in view {}, although only node {bad} is faulty",
                    view.id
                ))));
            }
        }
    }

    /// I1: in a two-node cluster, a node that has not been in a quorate view may become quorate alone only if its peer is inactive.
    fn check_solo_start(&mut self, id: NodeId, view: &View) {
        let fresh = view.members.iter().all(|m| m.standing == MemberStanding::Fresh);
        if !(view.quorate && fresh && view.members.len() == 1 && self.conf.cman.two_node) {
            return;
        }

        let is_active = |m: &&SimHost| {
            m.id != id && m.paused_until <= self.now() && m.node.as_ref().is_some_and(Node::is_active)
        };
        if let Some(other) = self.hosts.values().find(is_active).map(|m| m.id) {
            let text = format!(
                "two quorate partitions: node {id} started alone and is quorate while node {other} is still active"
            );
            self.check(Err(Failure(text)));
        }
    }
}
