//! The simulation: hosts, their daemons, and the event loop.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono, NodeId};
use ha_cluster::node::group::GroupEvent;
use ha_conf::rm::Rm;
use ha_kit::services::{ServiceMix, random};
use ha_services::manager::api::ManagerStatus;
use ha_services::manager::{
    AdminSettings, Catalog, Ledger, Manager, ManagerAction, ManagerSetup, TimeAndLease, UnguardedNodes,
};
use world::{Timeline, TimelineStep};

use crate::manager::agents::{ActualResource, AgentRun, InstanceName};
use crate::manager::group::{Group, MemberState};

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Deliberate faults in a manager's environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    HideRestartedNode,
    ReportFenceEarly,
    ReportStopTimeoutAsSuccess,
    ReportStartEarly,
    SkipAnnounce,
    NoLedger,
    SkipFencing,
    TakeOverAtStorageFence,
    NoGuard,
}

/// An event for one node. It is ignored if the node's daemon or membership state has changed by the time it is due.
pub enum SimEvent {
    /// The daemon's next group event is delivered.
    DeliverGroupEvent,
    /// The node's next message is assigned its position in the total order.
    SequenceMessage,
    AgentFinished(AgentRun),
    /// The other nodes declare the node dead.
    HeartbeatTimeout,
    Fenced,
    Boot,
    Join,
    Heal,
    Suspended,
    Configured,
}

pub struct Daemon {
    pub manager: Manager,
    pub version: usize,
    pub inbox: VecDeque<GroupEvent>,
    /// Outgoing messages. `None` reports that the node has released its resources.
    pub outbox: VecDeque<Option<Vec<u8>>>,
    /// When the daemon's lease expires.
    pub lease: Mono,
    pub is_paused: bool,
    /// The events that arrived while the daemon was paused.
    pub deferred_events: Vec<SimEvent>,
    pub is_shutting_down: bool,
    pub lease_regained_at: Mono,
    pub announced_at: Mono,
}

#[derive(Default)]
pub struct SimHost {
    pub daemon: Option<Daemon>,
    /// The incarnation, which changes whenever the daemon starts or stops.
    pub incarnation: u64,
    pub member_state: MemberState,
    /// Since when the host has been unreachable.
    pub unreachable_since: Option<Mono>,
    pub actual: BTreeMap<InstanceName, ActualResource>,
    /// The nodes that were active before this one joined, and have not been fenced since.
    pub predecessors: BTreeSet<NodeId>,
    pub ledger: Ledger,
    pub settings: AdminSettings,
    pub unguarded: UnguardedNodes,
    /// The offset of the host's wall clock.
    pub skew_ms: u64,
}

pub struct World {
    pub random: SeededRandom,
    pub time: Timeline<(usize, u64, SimEvent)>,
    pub mix: ServiceMix,
    pub mutation: Option<Mutation>,
    /// Generates a configuration from a seed.
    pub generate: fn(u64, ServiceMix) -> String,
    /// Every version of cluster.conf so far.
    pub confs: Vec<(String, Catalog, Rm)>,
    pub hosts: Vec<SimHost>,
    pub group: Group,
    /// Whether faults are being injected: agents fail and hang, and fencing is slow.
    pub is_injecting_faults: bool,
    /// Whether a newly formed cluster powers off the nodes that are missing.
    pub startup_fencing: bool,
    /// If fences leave their victims running: the time of each node's last fence.
    pub storage_fences: Option<BTreeMap<NodeId, Mono>>,
    /// Scripted agent results: the exit code and the duration, by resource and operation.
    pub script: BTreeMap<(String, &'static str), (ha_services::manager::agent::OcfCode, u64)>,
    /// When a node last left or stopped a resource on its own.
    pub last_disruption: Option<Mono>,
    pub log: Vec<String>,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() && self.mutation.is_none() {
            for (text, ..) in self.confs.iter() {
                eprintln!("{text}");
            }
            eprintln!("{}", self.log.join("\n"));
        }
    }
}

pub fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

impl World {
    pub fn random(seed: u64, mutation: Option<Mutation>) -> World {
        World::generated(seed, mutation, random)
    }

    pub fn generated(
        seed: u64,
        mutation: Option<Mutation>,
        generate: fn(u64, ServiceMix) -> String,
    ) -> World {
        let mut rng = SeededRandom::new(!seed);
        let nodes = if rng.below(12) == 0 { 16 } else { 2 + rng.below(4) as usize };
        let mix = ServiceMix {
            nodes,
            services: 1 + rng.below(6) as usize,
            trees: true,
            unmanaged_settings: seed.is_multiple_of(3),
        };

        let mut world = World::new(rng, mix, &generate(seed, mix), mutation);
        world.generate = generate;
        world
    }

    pub fn new(random: SeededRandom, mix: ServiceMix, text: &str, mutation: Option<Mutation>) -> World {
        let mut world = World {
            random,
            time: Timeline::default(),
            mix,
            mutation,
            generate: ha_kit::services::random,
            confs: Vec::new(),
            hosts: (0..mix.nodes).map(|_| SimHost::default()).collect(),
            group: Group::default(),
            is_injecting_faults: false,
            startup_fencing: true,
            storage_fences: None,
            script: BTreeMap::new(),
            last_disruption: None,
            log: Vec::new(),
        };

        world.configure(text);
        for node in 0..mix.nodes {
            world.hosts[node].skew_ms = world.random_below(100_000);
            world.boot(node);
        }
        world
    }

    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    pub fn log_event(&mut self, node: usize, message: impl std::fmt::Display) {
        self.log.push(format!("{:9.3} n{}: {message}", self.time.now().as_nanos() as f64 / 1e9, node + 1));
    }

    /// Schedules an event after a random delay of `min..bound` milliseconds.
    pub fn schedule(&mut self, node: usize, (min, bound): (u64, u64), event: SimEvent) {
        let delay = ms(min + self.random_below(bound - min));
        self.time.after(delay, (node, self.hosts[node].incarnation, event));
    }

    pub fn rm(&self) -> &Rm {
        &self.confs[self.confs.len() - 1].2
    }

    /// Publishes a new configuration, which the nodes receive at different times.
    pub fn configure(&mut self, text: &str) {
        let text =
            text.replace("config_version=\"1\"", &format!("config_version=\"{}\"", self.confs.len() + 1));
        let rm = ha_conf::rm::read(&text).map(|reading| reading.rm).unwrap_or_default();
        self.confs.push((text.clone(), Catalog::read(&text).unwrap(), rm));

        for node in 0..self.hosts.len() {
            self.schedule(node, (0, 200), SimEvent::Configured);
        }
    }

    pub fn now(&self, node: usize) -> TimeAndLease {
        let mono = self.time.now();
        let host = &self.hosts[node];
        let unix_ms = 1_800_000_000_000 + mono.as_nanos() / 1_000_000 + host.skew_ms;
        TimeAndLease {
            mono,
            unix_ms,
            has_lease: host.daemon.as_ref().is_some_and(|daemon| mono < daemon.lease),
        }
    }

    pub fn manager(&mut self, node: usize) -> Option<&mut Manager> {
        self.hosts[node].daemon.as_mut().filter(|daemon| !daemon.is_paused).map(|daemon| &mut daemon.manager)
    }

    pub fn status(&self, node: usize) -> ManagerStatus {
        self.hosts[node]
            .daemon
            .as_ref()
            .map(|daemon| daemon.manager.status(self.now(node)))
            .unwrap_or_default()
    }

    /// Starts a daemon on a host that has none.
    pub fn boot(&mut self, node: usize) {
        self.log_event(node, "starts");
        let now = self.now(node);
        let version = self.confs.len() - 1;
        let host = &mut self.hosts[node];
        let catalog = self.confs[version].1.clone();
        let settings = host.settings.clone();
        let unguarded = host.unguarded.clone();

        let ledger = host.ledger.clone();
        host.incarnation += 1;
        host.unreachable_since = None;

        host.daemon = Some(Daemon {
            manager: Manager::new(now, ManagerSetup { me: id(node), catalog, settings, ledger, unguarded }),
            version,
            inbox: VecDeque::new(),
            outbox: VecDeque::new(),
            lease: Mono::ZERO,
            is_paused: false,
            deferred_events: Vec::new(),
            is_shutting_down: false,
            lease_regained_at: Mono::ZERO,
            announced_at: Mono::ZERO,
        });

        self.rejoin_cluster(node);
        self.poll_node(node);
    }

    /// Terminates the daemon and its running agents.
    pub fn kill_daemon(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        host.daemon = None;
        host.incarnation += 1;

        for actual in host.actual.values_mut() {
            actual.is_failed |= actual.current_operation.take().is_some();
        }

        self.last_disruption = Some(self.time.now());
    }

    pub fn power_off(&mut self, node: usize) {
        self.kill_daemon(node);
        let host = &mut self.hosts[node];
        (host.actual, host.ledger) = Default::default();
    }

    pub fn poll_node(&mut self, node: usize) {
        let now = self.now(node);
        let conditions = self.node_conditions();
        let predecessors = self.hosts[node].predecessors.clone();
        let fences =
            self.storage_fences.clone().filter(|_| self.mutation != Some(Mutation::TakeOverAtStorageFence));
        let Some(manager) = self.manager(node) else { return };

        manager.set_fence_times(fences.unwrap_or_default());
        manager.set_predecessors(predecessors);
        manager.update_node_conditions(now, &conditions);

        for action in manager.poll(now) {
            self.execute_action(node, action);
        }
    }

    fn execute_action(&mut self, node: usize, action: ManagerAction) {
        let now = self.time.now();
        let mutation = self.mutation;
        let host = &mut self.hosts[node];
        let Some(daemon) = &mut host.daemon else { return };

        match action {
            ManagerAction::Broadcast(_) | ManagerAction::Release => {
                daemon.outbox.push_back(if let ManagerAction::Broadcast(bytes) = action {
                    Some(bytes)
                } else {
                    None
                });
                self.schedule(node, (0, 4), SimEvent::SequenceMessage);
            }
            ManagerAction::Run(ticket, call) => self.start_agent(node, ticket, call),
            ManagerAction::SaveLedger(ledger) if mutation != Some(Mutation::NoLedger) => host.ledger = ledger,
            ManagerAction::PersistSettings(settings) => host.settings = settings,
            ManagerAction::PersistUnguarded(unguarded) => host.unguarded = unguarded,
            ManagerAction::Announce if mutation != Some(Mutation::SkipAnnounce) => {
                daemon.announced_at = now;
            }
            ManagerAction::Fence(victim) if mutation != Some(Mutation::SkipFencing) => {
                self.expel(victim.0 as usize - 1);
            }
            ManagerAction::LogEvent(event) => self.log_event(node, event),
            ManagerAction::LeaveGroup => self.stop_after_leave(node),
            ManagerAction::SaveLedger(_) | ManagerAction::Announce | ManagerAction::Fence(_) => {}
        }
    }

    pub fn handle_event(&mut self, node: usize, event: SimEvent) {
        let is_daemon_event = matches!(
            event,
            SimEvent::DeliverGroupEvent
                | SimEvent::AgentFinished(_)
                | SimEvent::Suspended
                | SimEvent::Configured
        );
        if let Some(daemon) =
            self.hosts[node].daemon.as_mut().filter(|daemon| daemon.is_paused && is_daemon_event)
        {
            return daemon.deferred_events.push(event);
        }

        match event {
            SimEvent::DeliverGroupEvent => self.deliver(node),
            SimEvent::SequenceMessage => self.sequence_message(node),
            SimEvent::AgentFinished(run) => self.finish_agent(node, run),
            SimEvent::HeartbeatTimeout => self.on_heartbeat_timeout(node),
            SimEvent::Fenced => self.complete_fence(node),
            SimEvent::Boot if self.hosts[node].daemon.is_none() => self.boot(node),
            SimEvent::Boot => {}
            SimEvent::Join => self.join(node),
            SimEvent::Heal => self.heal(node),
            SimEvent::Suspended => self.suspend(node),
            SimEvent::Configured => {
                let version = self.confs.len() - 1;
                let host = &mut self.hosts[node];
                if let Some(daemon) = host
                    .daemon
                    .as_mut()
                    .filter(|daemon| host.unreachable_since.is_none() && daemon.version < version)
                {
                    daemon.version = version;
                    daemon.manager.configure(self.confs[version].1.clone());
                }
            }
        }

        self.poll_node(node);
    }

    pub fn run_for(&mut self, time: Duration) {
        let until = self.time.now() + time;
        loop {
            let due = |host: &SimHost| {
                let daemon = host.daemon.as_ref().filter(|daemon| !daemon.is_paused);
                daemon.map_or(Mono::NEVER, |daemon| daemon.manager.deadline())
            };

            let (deadline, first) = self.hosts.iter().map(due).zip(0..).min().unwrap();
            match self.time.next(deadline, until) {
                TimelineStep::Deadline => self.poll_node(first),
                TimelineStep::Event((node, incarnation, event))
                    if incarnation == self.hosts[node].incarnation =>
                {
                    self.handle_event(node, event);
                }
                TimelineStep::Event(_) => {}
                TimelineStep::Finished => return,
            }

            assert!(self.time.steps_at_instant() < 100_000, "I14: simulated time does not advance");
        }
    }
}
