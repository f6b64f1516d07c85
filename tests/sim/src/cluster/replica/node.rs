//! A node's replicator: the production state machines, with simulated threads, sockets and administrator actions.

use std::time::Duration;

use base::{Entropy, Mono};
use block::{IoErrorKind, Op, Request};
use ha_node::group::GroupEvent;
use replicator_cluster::{
    ArbiterAction, ClusterVerdict, GuardStep, ReplicaArbiter, ResourceGuard, awaits_cluster_verdict,
};
use replicator_kit::{InjectedFaults, SimReplica, create};
use replicator_ondisk::{MetadataLayout, Superblock};
use replicator_peer::state_rules::{FencingPolicy, UNCONFIGURED_STATE};
use replicator_peer::{AdminAction, EngineAction, ReplicatedResource, VolumeConfig, VolumeEvent as Told};
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState};
use world::disk::InFlightPolicy;
use world::{FaultConfig, FaultDevice, RandomExt, SkewedClock};

use super::connection::SocketKind;
use super::{ClusterSim, GROUP, ListenerMessage, Mutation, NODES, ReplicaEvent, ReplicaSim, us};
use crate::Failure;

const NAME: &str = "r0";
/// The size of a disk's data area, which has more extents than the activity log has slots.
pub(super) const EXTENTS: u64 = 9;
pub(super) const EXTENT: u64 = 4 << 20;
/// The size of a disk's metadata area.
const METADATA_BYTES: u64 = 256 << 10;
/// The interval for rechecking held completions and devices that should become primary again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A deliberate bug that makes a disk drop data writes.
pub(super) struct LoseWrites;

impl InjectedFaults for LoseWrites {
    fn skips(&self, _: &ReplicatedResource, _: &MetadataLayout, request: &Request, is_data: bool) -> bool {
        is_data && matches!(request.op, Op::Write { .. })
    }

    fn distort(&self, _: &mut Superblock) {}

    fn hides_errors(&self) -> bool {
        false
    }
}

/// The state of a running node.
pub(super) struct RunningReplica {
    pub machine: SimReplica<LoseWrites>,
    pub guard: ResourceGuard,
    arbiter: ReplicaArbiter,
    /// The established connection, the connection in handshake, and when the peer last replied.
    pub line: Option<u32>,
    pub greets: Option<u32>,
    pub heard: Mono,
    /// When the peer was last pinged.
    pub listened: Mono,
    /// When the guard was last polled.
    polled_at: Mono,
    has_failed: bool,
}

/// A replica node: its clock, its disk and, while it runs, its state.
pub(super) struct ReplicaNode {
    clock: SkewedClock,
    pub disk: FaultDevice,
    pub live: Option<RunningReplica>,
}

fn config() -> VolumeConfig {
    let mut config = VolumeConfig { log_extents: 7, cached_pages: 1, ..VolumeConfig::default() };
    config.rules.two_primaries = true;
    config.rules.fencing = FencingPolicy::ResourceAndStonith;
    config
}

impl ReplicaNode {
    pub fn new(clock: SkewedClock, seed: u64, is_volatile: bool) -> ReplicaNode {
        let harsh = FaultConfig::harsh(EXTENTS * EXTENT + METADATA_BYTES, 512, seed);
        let disk = FaultDevice::new(FaultConfig { volatile_cache: is_volatile, ..harsh });
        create(&disk);
        ReplicaNode { clock, disk, live: None }
    }

    pub fn state(&self) -> ReplicaState {
        self.live.as_ref().and_then(|live| live.machine.resource.state(0)).unwrap_or(UNCONFIGURED_STATE)
    }

    /// Returns when the node's next timer expires, in simulation time.
    pub fn due(&self) -> Mono {
        let Some(live) = &self.live else { return Mono::NEVER };
        let own = live.machine.next_due().unwrap_or(Mono::NEVER).min(live.arbiter.due());
        let guard = if live.guard.waits() { live.polled_at + RECHECK_INTERVAL } else { Mono::NEVER };
        self.clock.global(own).min(guard).min(live.listens_at())
    }

    pub fn attach(&mut self, now: Mono) {
        let now = self.clock.local(now);
        if let Some(live) = &mut self.live {
            self.disk.clear_all();
            live.machine.attach(now);
        }
    }

    /// Calls the device's state machine with the node's local time.
    pub fn call(
        &mut self,
        now: Mono,
        call: impl FnOnce(&mut ReplicatedResource, &mut replicator_peer::CallContext<'_>),
    ) {
        let now = self.clock.local(now);
        if let Some(live) = &mut self.live {
            live.machine.call(now, call);
        }
    }
}

impl ReplicaSim {
    /// Starts a node as `Replicator::restore` does: the device is configured as before, and should become primary again.
    pub fn start(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let own = &mut self.nodes[node];
        let local = own.clock.local(now);
        own.disk.clear_all();
        let machine = SimReplica::start(own.disk.clone(), config(), self.random.next_u64(), local);
        let mut live = RunningReplica {
            machine,
            guard: ResourceGuard::default(),
            arbiter: ReplicaArbiter::default(),
            line: None,
            greets: None,
            heard: now,
            listened: now,
            polled_at: now,
            has_failed: false,
        };
        live.guard.set_repromote(0, true);
        live.machine.call(local, |r, cx| r.disconnected(cx, Conn::WFConnection));
        // The node's state from its previous run may be stale.
        live.machine.call(local, ReplicatedResource::give_up);
        let actions = live.arbiter.register_resource(local, NAME, NODES[1 - node]);
        own.live = Some(live);
        self.execute_actions(cluster, node, actions);
        let after = self.random.time(us(100), us(5000));
        cluster.plan(after, ReplicaEvent::User(node));
    }

    pub fn crash(&mut self, cluster: &mut ClusterSim, node: usize) {
        let Some(mut live) = self.nodes[node].live.take() else { return };
        live.machine.crash();
        self.nodes[node].disk.clear_all();
        self.leave_line(live.line.or(live.greets), node);
        self.users.forget(node);
        cluster.trace.say(cluster.time.now(), format_args!("replica {node}: off"));
    }

    /// Runs one loop iteration of a node. Returns whether it made progress.
    pub fn turn(&mut self, cluster: &mut ClusterSim, node: usize) -> bool {
        let now = cluster.time.now();
        let own = &mut self.nodes[node];
        let local = own.clock.local(now);
        let Some(live) = &mut own.live else { return false };
        if cluster.mutation == Some(Mutation::LoseCopy) && node == 1 && self.users.only_write {
            live.machine.lies = Some(LoseWrites);
        }
        let mut moved = live.machine.process_completions(local);
        let outputs = live.machine.drain();
        let mut actions = Vec::new();
        if live.arbiter.due() <= local {
            let state = live.machine.resource.state(0).unwrap_or(UNCONFIGURED_STATE);
            actions = live.arbiter.tick(local, |_| awaits_cluster_verdict(&[(0, state)]));
            moved = true;
        }
        moved |= !outputs.is_empty();
        for output in outputs {
            self.put(cluster, node, output);
        }
        self.execute_actions(cluster, node, actions);
        self.listen(cluster, node);
        self.poll_guard(cluster, node);
        moved
    }

    /// Polls the guard every [`RECHECK_INTERVAL`], as the engine does.
    fn poll_guard(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let state = self.nodes[node].state();
        let Some(live) = &mut self.nodes[node].live else { return };
        if !live.guard.waits() || now < live.polled_at + RECHECK_INTERVAL {
            return;
        }
        live.polled_at = now;
        if cluster.may_act(node) {
            let held = live.guard.take_held_replies();
            let promotable = live.guard.promotable_volumes(&[(0, state)]);
            for (request, result) in held {
                self.finish(cluster, node, request, result);
            }
            if !promotable.is_empty() {
                self.nodes[node].call(now, |r, cx| r.promote(cx, 0, false));
            }
        }
    }

    fn put(&mut self, cluster: &mut ClusterSim, node: usize, output: EngineAction) {
        match output {
            EngineAction::Data { packet, payload, .. } => {
                self.send(cluster, node, SocketKind::Data(packet, payload));
            }
            EngineAction::Meta { packet, .. } => self.send(cluster, node, SocketKind::Meta(packet)),
            EngineAction::Finish { request, result, .. } => {
                let may_act = cluster.may_act(node);
                let Some(live) = &mut self.nodes[node].live else { return request.abandon() };
                if let Some((request, result)) = live.guard.answer(request, result, may_act) {
                    self.finish(cluster, node, request, result);
                }
            }
            EngineAction::HangUp(reason) => {
                cluster
                    .trace
                    .say(cluster.time.now(), format_args!("replica {node}: disconnects: {reason:?}"));
                cluster.check(Err(Failure(format!("the nodes refused each other: {reason:?}"))));
                self.close_peer_link(cluster, node);
            }
            EngineAction::Event { event, .. } => self.handle_event(cluster, node, &event),
            other => unreachable!("{other:?} must be handled by the disk"),
        }
    }

    fn handle_event(&mut self, cluster: &mut ClusterSim, node: usize, event: &Told) {
        let now = cluster.time.now();
        cluster.trace.say(now, format_args!("replica {node}: {event:?}"));
        match event {
            Told::FencePeer => cluster.post(node, ListenerMessage::Apart),
            Told::State { new, .. }
                if self.is_new
                    && node == 0
                    && new.connection == Conn::Connected
                    && new.disk < DiskState::UpToDate =>
            {
                // Skip the initial sync as an administrator would, because both disks are new and identical.
                self.is_new = false;
                self.nodes[node].call(now, |r, cx| r.wish(cx, 0, AdminAction::DisksAreEqual));
            }
            Told::DiskFailed => {
                if let Some(live) = &mut self.nodes[node].live {
                    live.has_failed = true;
                }
            }
            Told::Detached => {
                let own = &mut self.nodes[node];
                own.disk.clear_all();
                if own.live.as_mut().is_some_and(|live| std::mem::take(&mut live.has_failed)) {
                    // The failed disk does not return unchanged: data that was only in its cache is lost.
                    own.disk.crash(InFlightPolicy::Die);
                }
                let incarnation = cluster.machines[&NODES[node]].incarnation;
                let after = self.random.time(us(100_000), us(2_000_000));
                cluster.plan(after, ReplicaEvent::Attach { node, incarnation });
            }
            _ => {}
        }
    }

    /// The group's listener thread processes a message.
    pub fn open_mail(&mut self, cluster: &mut ClusterSim, node: usize, message: ListenerMessage) {
        let state = self.nodes[node].state();
        let local = self.nodes[node].clock.local(cluster.time.now());
        let Some(live) = &mut self.nodes[node].live else { return };
        cluster.trace.say(cluster.time.now(), format_args!("replica {node}: receives {message:?}"));
        let (actions, ends) = match message {
            ListenerMessage::Apart if awaits_cluster_verdict(&[(0, state)]) => {
                (live.arbiter.report_peer_lost(local, NAME), false)
            }
            ListenerMessage::Apart => (Vec::new(), false),
            ListenerMessage::News(event) => {
                (live.arbiter.hear(local, &event), matches!(event, GroupEvent::Ended { .. }))
            }
        };
        self.execute_actions(cluster, node, actions);
        if ends {
            cluster.with(NODES[node], |n, cx| n.part(cx, GROUP));
        }
    }

    fn execute_actions(&mut self, cluster: &mut ClusterSim, node: usize, actions: Vec<ArbiterAction>) {
        for action in actions {
            match action {
                ArbiterAction::DeliverVerdict(_, verdict) => self.apply_verdict(cluster, node, verdict),
                // A message that is not accepted is sent again later.
                ArbiterAction::Say(bytes) => {
                    cluster.with(NODES[node], |n, cx| n.send(cx, GROUP, &bytes).is_ok());
                }
                ArbiterAction::Release => {
                    cluster.with(NODES[node], |n, cx| n.released(cx, GROUP));
                }
            }
        }
    }

    /// Applies a verdict as the engine does before it replies to the listener thread.
    fn apply_verdict(&mut self, cluster: &mut ClusterSim, node: usize, verdict: ClusterVerdict) {
        let now = cluster.time.now();
        let verdict = match (verdict, cluster.mutation) {
            (ClusterVerdict::Harmless, Some(Mutation::LoseWord)) => return,
            (ClusterVerdict::GiveUp(_) | ClusterVerdict::Withdraw(_), Some(Mutation::KeepPrimary)) => {
                ClusterVerdict::Harmless
            }
            (verdict, _) => verdict,
        };
        cluster.trace.say(now, format_args!("replica {node}: verdict {verdict:?}"));
        if let Some(live) = &mut self.nodes[node].live {
            live.guard.apply_verdict(verdict, true);
        }
        loop {
            let state = self.nodes[node].state();
            let step = self.nodes[node].live.as_mut().and_then(|live| live.guard.step(&[(0, state)]));
            match step {
                Some(GuardStep::Disconnect(_)) => self.close_peer_link(cluster, node),
                Some(GuardStep::GoOn) => self.nodes[node].call(now, ReplicatedResource::mark_peer_fenced),
                Some(GuardStep::GiveUp(_)) => {
                    let held = self.nodes[node].live.as_mut().map(|live| live.guard.take_held_replies());
                    for (request, _) in held.into_iter().flatten() {
                        self.finish(cluster, node, request, Err(IoErrorKind::Fenced.into()));
                    }
                    self.nodes[node].call(now, ReplicatedResource::give_up);
                }
                None => return,
            }
            self.settle(cluster, node);
        }
    }

    /// Executes the state machine's outputs until it has none left.
    fn settle(&mut self, cluster: &mut ClusterSim, node: usize) {
        loop {
            let outputs = self.nodes[node].live.as_mut().map(|live| live.machine.drain()).unwrap_or_default();
            if outputs.is_empty() {
                return;
            }
            outputs.into_iter().for_each(|output| self.put(cluster, node, output));
        }
    }
}
