//! The simulation: its nodes, its event loop, and the checks that run when it is idle.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Mono;
use base::random::SeededRandom;
use ha_locks::{LockId, Lockspace, LockspaceConfig};
use world::trace::Trace;
use world::{RandomExt, Timeline, TimelineStep};

use crate::cluster::{Cluster, id};
use crate::invariants::Invariant;
use crate::mutation::Mutation;
use crate::network::SimNetwork;
use crate::users::{RequestKind, Users, is_middle_conversion};

/// The lock modes that users request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Modes {
    #[default]
    Any,
    /// Mostly PR and CW.
    Middle,
    Exclusive,
}

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimParameters {
    pub seed: u64,
    pub nodes: usize,
    pub processes: usize,
    pub locks_each: usize,
    pub resources: u64,
    /// The number of requests that users make.
    pub requests: u32,
    pub modes: Modes,
    /// Users cancel requests that are waiting.
    pub cancels: bool,
    /// Users keep their locks while they wait for more.
    pub deadlocks: bool,
    /// How long a holder takes to release its lock after a blocking notification.
    pub release_delay: Duration,
    /// The number of node power failures.
    pub crashes: u32,
    /// The number of times that a node is partitioned from the network.
    pub partitions: u32,
    /// The number of times that a node is paused.
    pub pauses: u32,
    /// The number of times that a connection between healthy nodes breaks.
    pub flaps: u32,
    /// The number of times that a node leaves cleanly.
    pub leaves: u32,
    pub mutation: Option<Mutation>,
}

impl SimParameters {
    pub fn new(seed: u64) -> SimParameters {
        SimParameters {
            seed,
            nodes: 2 + seed as usize % 4,
            processes: 4,
            locks_each: 2,
            resources: 6,
            requests: 1200,
            ..SimParameters::default()
        }
    }

    /// Returns whether the simulation has no failures or departures.
    pub fn is_steady_state(&self) -> bool {
        self.crashes + self.partitions + self.pauses + self.flaps + self.leaves == 0
    }

    /// Returns whether users make requests without optional flags.
    pub fn uses_no_flags(&self) -> bool {
        self.deadlocks || self.modes == Modes::Exclusive
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The nodes form the cluster.
    Startup,
    /// Users make requests, and failures are injected.
    Busy,
    /// Users are idle.
    Idle,
    /// Users release their locks.
    Drain,
}

#[derive(Debug)]
pub enum SimEvent {
    Heartbeat,
    Deliver(usize, u64),
    Broadcast(usize, u64, Vec<u8>),
    Frame(usize, usize, u64),
    StaleFrame(usize, usize, Vec<u8>),
    NoticeDisconnect(usize, usize, u64),
    Connect(usize, usize),
    ProcessStep(usize, usize, u64),
    Release(usize, u64, LockId),
    Join(usize, u64),
    DeclareFailed(usize, u64),
    Fence(usize, u64),
    FinishLeave(usize, u64),
    Crash,
    Start(usize),
    Partition,
    Heal(usize),
    Pause,
    Resume(usize, u64),
    Flap,
    Leave,
}

pub struct Node {
    pub lockspace: Option<Lockspace>,
    /// The incarnation, which counts the node's starts.
    pub incarnation: u64,
    pub is_partitioned: bool,
    pub is_paused: bool,
    /// The node is leaving, so its users make no more requests.
    pub is_leaving: bool,
    /// When the node's lease expires.
    pub lease: Mono,
    /// When the node last became unreachable.
    pub unreachable_at: Mono,
    /// When the node last became reachable again.
    pub reconnected_at: Mono,
    /// When the node's latest broadcast will be ordered.
    pub last_broadcast: Mono,
}

pub struct World {
    pub params: SimParameters,
    pub phase: Phase,
    pub time: Timeline<SimEvent>,
    pub random: SeededRandom,
    pub nodes: Vec<Node>,
    pub cluster: Cluster,
    pub network: SimNetwork,
    pub users: Users,
    pub active_mutation: Option<Mutation>,
    pub trace: Trace,
}

pub fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

macro_rules! trace_line {
    ($self:ident, $($arguments:tt)*) => { $self.trace.log($self.time.now(), format_args!($($arguments)*)) };
}
pub(crate) use trace_line;

/// Runs a simulation to completion and returns the hash of its trace.
pub fn run(params: SimParameters) -> u64 {
    let mut world = World::new(params);
    world.run_phases();
    world.trace.hash()
}

impl World {
    pub fn new(params: SimParameters) -> World {
        let node = |_| Node {
            lockspace: None,
            incarnation: 0,
            is_partitioned: false,
            is_paused: false,
            is_leaving: false,
            lease: Mono::ZERO,
            unreachable_at: Mono::ZERO,
            reconnected_at: Mono::ZERO,
            last_broadcast: Mono::ZERO,
        };
        World {
            params,
            phase: Phase::Startup,
            time: Timeline::starting(Mono::from_nanos(1_000_000_000)),
            random: SeededRandom::new(params.seed),
            nodes: (0..params.nodes).map(node).collect(),
            cluster: Cluster::new(params.nodes),
            network: SimNetwork::default(),
            users: Users::default(),
            active_mutation: None,
            trace: Trace::from_trace_env(),
        }
    }

    fn run_phases(&mut self) {
        self.time.after(ms(1), SimEvent::Heartbeat);
        for node in 0..self.params.nodes {
            self.start(node);
        }

        self.run_for(ms(500));
        self.phase = Phase::Busy;
        self.active_mutation = self.params.mutation;
        self.schedule_faults();

        let requests = self.params.requests;
        let is_finished = |w: &World| w.users.request_count >= requests && w.is_cluster_healthy();
        self.run_until(Duration::from_secs(100), is_finished);

        // If a mutation is active, leave the failure to a more specific check.
        Invariant::Progress.check(is_finished(self) || self.active_mutation.is_some(), || {
            "the busy phase does not end".to_owned()
        });
        self.phase = Phase::Idle;
        self.run_for(Duration::from_secs(3));
        self.run_until(Duration::from_secs(1), World::is_quiescent);
        self.check_members();
        self.check_copies();
        self.check_waits();
        self.phase = Phase::Drain;
        self.run_until(Duration::from_secs(60), |w| w.users.locks.is_empty());
        self.check_nothing_waits();
        self.run_for(Duration::from_secs(25));

        for (n, node) in self.nodes.iter().enumerate() {
            let counts = node.lockspace.as_ref().map(Lockspace::counts);
            let is_empty = counts.is_none_or(|counts| counts == (0, 0, 0));
            Invariant::NoLeak.check(is_empty, || format!("{n} still has {counts:?}"));
        }
    }

    fn schedule_faults(&mut self) {
        let params = self.params;
        let all: [(u32, fn() -> SimEvent); 5] = [
            (params.crashes, || SimEvent::Crash),
            (params.partitions, || SimEvent::Partition),
            (params.pauses, || SimEvent::Pause),
            (params.flaps, || SimEvent::Flap),
            (params.leaves, || SimEvent::Leave),
        ];

        for (count, event) in all {
            for _ in 0..count {
                let at = self.random.time(ms(1), ms(2000));
                self.time.after(at, event());
            }
        }
    }

    /// Returns whether all nodes are members and no failure is scheduled.
    fn is_cluster_healthy(&self) -> bool {
        let is_fault = |event: &SimEvent| {
            use SimEvent::*;
            matches!(
                event,
                Crash | Start(_) | Partition | Heal(_) | Pause | Resume(..) | Flap | Leave | FinishLeave(..)
            )
        };
        self.cluster.group.len() == self.nodes.len()
            && !(0..self.nodes.len()).any(|node| self.is_unreachable(node) || self.nodes[node].is_leaving)
            && !self.time.planned().any(is_fault)
    }

    /// Returns whether no message is in flight.
    fn is_quiescent(&self) -> bool {
        !self
            .time
            .planned()
            .any(|e| matches!(e, SimEvent::Deliver(..) | SimEvent::Broadcast(..) | SimEvent::Frame(..)))
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn run_until(&mut self, limit: Duration, is_finished: impl Fn(&World) -> bool) {
        let end = self.time.now() + limit;
        while !is_finished(self) {
            let running = self.nodes.iter().filter(|n| !n.is_paused).filter_map(|n| n.lockspace.as_ref());
            let skips = self.is_mutated(Mutation::SkipTicks);
            let due = running.map(Lockspace::next_deadline).min().filter(|_| !skips).unwrap_or(Mono::NEVER);
            match self.time.next(due, end) {
                TimelineStep::Event(event) => self.dispatch(event),
                TimelineStep::Deadline => {
                    for node in
                        (0..self.nodes.len()).filter(|n| !self.nodes[*n].is_paused).collect::<Vec<_>>()
                    {
                        self.with_lockspace(node, |lockspace, now| lockspace.tick(now));
                    }
                }
                TimelineStep::Finished => return,
            }
        }
    }

    /// Calls a node's state machine and dispatches its output.
    pub fn with_lockspace(&mut self, node: usize, f: impl FnOnce(&mut Lockspace, Mono)) {
        let now = self.time.now();
        let Some(lockspace) = &mut self.nodes[node].lockspace else { return };

        f(lockspace, now);
        assert_eq!(lockspace.check_invariants(), Ok(()));
        self.drain(node);
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Heartbeat => self.run_heartbeat(),
            SimEvent::Deliver(node, incarnation) => self.deliver(node, incarnation),
            SimEvent::Broadcast(node, incarnation, broadcast) => {
                self.handle_broadcast(node, incarnation, broadcast);
            }
            SimEvent::Frame(from, to, number) => self.deliver_frame(from, to, number),
            SimEvent::StaleFrame(from, to, frame) => self.deliver_stale_frame(from, to, frame),
            SimEvent::NoticeDisconnect(node, peer, number) => self.notice_disconnect(node, peer, number),
            SimEvent::Connect(a, b) => self.connect(a, b),
            SimEvent::ProcessStep(node, process, incarnation) => {
                self.step_process(node, process, incarnation);
            }
            SimEvent::Release(node, incarnation, lock) => self.release_blocking_lock(node, incarnation, lock),
            SimEvent::Join(node, incarnation) if self.nodes[node].incarnation == incarnation => {
                self.join(node);
            }
            SimEvent::Join(..) => {}
            SimEvent::DeclareFailed(node, incarnation) => self.declare_failed(node, incarnation),
            SimEvent::Fence(node, incarnation) => self.fence(node, incarnation),
            SimEvent::FinishLeave(node, incarnation) => self.leave_cleanly(node, incarnation),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Flap => self.flap(),
            SimEvent::Heal(node) => {
                trace_line!(self, "{node} is connected again");
                self.nodes[node].is_partitioned = false;
                self.nodes[node].reconnected_at = self.time.now();
                self.reconnect(node);
            }
            SimEvent::Resume(node, incarnation) if self.nodes[node].incarnation == incarnation => {
                trace_line!(self, "{node} resumes");
                self.nodes[node].is_paused = false;
                self.nodes[node].reconnected_at = self.time.now();
                self.reconnect(node);
            }
            SimEvent::Resume(..) => {}
            SimEvent::Crash | SimEvent::Partition | SimEvent::Pause | SimEvent::Leave => {
                self.inject_fault(&event);
            }
        }
    }

    fn inject_fault(&mut self, event: &SimEvent) {
        let is_member = |node: &usize| {
            self.cluster
                .group
                .get(node)
                .is_some_and(|incarnation| incarnation.incarnation.0 == self.nodes[*node].incarnation)
        };

        let is_healthy = |node: &usize| !self.is_unreachable(*node) && is_member(node);
        let all: Vec<usize> = (0..self.nodes.len()).filter(is_healthy).collect();
        if all.is_empty() {
            return;
        }

        let node = self.random.pick(&all);
        self.trace.record(self.time.now(), "accident", &[node as u64]);
        trace_line!(self, "{node}: {event:?}");

        match event {
            SimEvent::Crash => self.power_off(node),
            SimEvent::Partition => {
                self.nodes[node].is_partitioned = true;
                self.start_failure_timeout(node);

                let after = self.random.time(ms(10), ms(3000));
                self.time.after(after, SimEvent::Heal(node));

                for other in (0..self.nodes.len()).filter(|other| *other != node).collect::<Vec<_>>() {
                    if self.random.one_in(2) {
                        self.break_connection(node, other);
                    }
                }
            }
            SimEvent::Pause => {
                self.nodes[node].is_paused = true;
                self.start_failure_timeout(node);
                let after = self.random.time(ms(10), ms(2000));
                self.time.after(after, SimEvent::Resume(node, self.nodes[node].incarnation));
            }
            _ => {
                let incarnation = self.nodes[node].incarnation;
                let is_on_node = |o: &crate::users::UserLock| (o.node, o.incarnation) == (node, incarnation);
                let tokens: Vec<u64> =
                    self.users.locks.iter().filter(|(_, o)| is_on_node(o)).map(|(token, _)| *token).collect();
                for token in tokens {
                    self.unlock(node, token, ha_locks::Flags::FORCEUNLOCK);
                }

                self.nodes[node].is_leaving = true;
                self.with_lockspace(node, |lockspace, now| lockspace.retire(now));
            }
        }
    }

    pub fn power_off(&mut self, node: usize) {
        trace_line!(self, "{node} is off");
        self.nodes[node].lockspace = None;
        self.nodes[node].is_paused = false;
        self.close_connections(node);
        self.start_failure_timeout(node);

        let after = self.random.time(ms(10), ms(3000));
        self.time.after(after, SimEvent::Start(node));
    }

    fn start(&mut self, node: usize) {
        let n = &mut self.nodes[node];
        n.incarnation += 1;
        n.lease = Mono::ZERO;
        n.reconnected_at = self.time.now();
        n.is_leaving = false;
        n.lockspace = Some(Lockspace::new(LockspaceConfig { me: id(node), id: 1, tail: 0 }));

        let incarnation = n.incarnation;
        trace_line!(self, "{node} starts as incarnation {incarnation}");
        self.time.after(ms(1), SimEvent::Join(node, incarnation));

        for process in 0..self.params.processes {
            let after = self.random.time(ms(10), ms(30));
            self.time.after(after, SimEvent::ProcessStep(node, process, incarnation));
        }

        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.time.after(us(500), SimEvent::Connect(node, other));
        }
    }

    /// Checks that all members agree and that no recovery is in progress.
    fn check_members(&self) {
        self.check_masters();
        for (n, lockspace) in self.lockspaces() {
            let change = lockspace.change();
            let is_recovered = change.sequence.0 == change.sequence.1 && change.fencing.is_empty();
            Invariant::Recovered.check(is_recovered && change.members.len() == self.nodes.len(), || {
                format!(
                    "{n}: {change:?}, {:?}",
                    lockspace.contention_report(self.time.now(), &crate::users::name(0))
                )
            });
        }
    }

    fn check_masters(&self) {
        let mut masters: BTreeMap<(u64, usize), _> = BTreeMap::new();
        for (_, lockspace) in self.lockspaces() {
            for resource in 0..self.params.resources as usize {
                let master = lockspace.master(&crate::users::name(resource));
                let known = *masters.entry((lockspace.epoch(), resource)).or_insert(master);
                Invariant::OneMaster.check(known == master, || format!("{resource}: {known} and {master}"));
            }
        }

        let epochs = masters.keys().map(|(epoch, _)| *epoch).collect::<std::collections::BTreeSet<_>>();
        Invariant::OneMaster
            .check(epochs.len() == 1, || format!("the members are in different epochs: {epochs:?}"));
    }

    fn lockspaces(&self) -> impl Iterator<Item = (usize, &Lockspace)> {
        self.nodes.iter().enumerate().filter_map(|(n, node)| Some((n, node.lockspace.as_ref()?)))
    }

    /// Checks that the master and the holder agree on the state of each lock.
    fn check_copies(&self) {
        let now = self.time.now();
        let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();

        for (n, lockspace) in self.lockspaces() {
            for (name, lock) in lockspace.dump(now) {
                let is_master = lockspace.master(name.as_bytes()) == id(n);
                Invariant::ConsistentCopies
                    .check(is_master || lock.node == id(n), || format!("{n} has {name} {lock:?}"));

                let key = (name.to_string(), lock.node, lock.lock);
                copies.entry(key).or_default().push((is_master, lock.mode, lock.requested));
            }
        }

        for ((name, node, lock), copies) in copies {
            let is_mastered_locally = copies.len() == 1
                && copies[0].0
                && self.lockspaces().any(|(n, m)| id(n) == node && m.master(name.as_bytes()) == node);
            let copies_agree = copies.len() == 2 && (copies[0].1, copies[0].2) == (copies[1].1, copies[1].2);

            Invariant::ConsistentCopies
                .check(is_mastered_locally || copies_agree, || format!("{name} {node} {lock}: {copies:?}"));
        }
    }

    /// Checks that no request is still waiting after users have released their locks.
    fn check_nothing_waits(&self) {
        let Some((token, lock)) = self.users.locks.iter().find(|(_, o)| o.in_flight.is_some()) else {
            return;
        };

        let Some(request) = lock.in_flight else { return };
        let middle = request.kind == RequestKind::Convert
            && is_middle_conversion(lock.held, request.mode, request.flags);
        let holders: Vec<_> = self.users.locks.values().filter(|o| o.resource == lock.resource).collect();
        let is_unnotified = holders.iter().any(|o| o.in_flight.is_none() && !o.is_notified);

        let check = if self.params.deadlocks {
            Invariant::Deadlock
        } else if middle {
            Invariant::Middle
        } else if is_unnotified {
            Invariant::BlockerNotified
        } else {
            Invariant::Progress
        };

        let explain = |(n, lockspace): (usize, &Lockspace)| {
            format!(
                "{n}: {:?}",
                lockspace.contention_report(self.time.now(), &crate::users::name(lock.resource))
            )
        };

        check.check(false, || {
            let all: Vec<String> = self.lockspaces().map(explain).collect();
            format!(
                "{token} is still waiting: {lock:?}; the resource's locks are {holders:?}\n{}",
                all.join("\n")
            )
        });
    }
}
