//! A node's replicator: the production state machines, with simulated threads, sockets and administrator actions.

use std::time::Duration;

use base::{Entropy, Mono};
use block::{IoErrorKind, Op, Request};
use ha_cluster::node::group::GroupEvent;
use replicator_core::cluster::{
    ArbiterAction, ClusterVerdict, GuardStep, ReplicaArbiter, ResourceGuard, awaits_cluster_verdict,
};
use replicator_core::peer::state_rules::{FencingPolicy, UNCONFIGURED_STATE};
use replicator_core::peer::{
    AdminAction, DisconnectReason, EngineAction, ReplicatedResource, VolumeConfig, VolumeEvent,
};
use replicator_formats::ondisk::{MetadataLayout, Superblock};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState};
use replicator_kit::{InjectedFaults, SimReplica, create};
use world::disk::InFlightPolicy;
use world::{FaultConfig, FaultDevice, RandomExt, SkewedClock};

use super::connection::SocketPacket;
use super::{ClusterSim, GROUP, ListenerMessage, Mutation, NODES, ReplicaEvent, ReplicaSim, us};
use crate::Failure;

const NAME: &str = "r0";
/// The number of extents in a disk's data area. It exceeds the number of slots in the activity log.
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
    pub state_machine: SimReplica<LoseWrites>,
    pub guard: ResourceGuard,
    arbiter: ReplicaArbiter,
    /// The established connection.
    pub connection: Option<u32>,
    /// The connection whose handshake is in progress.
    pub handshaking: Option<u32>,
    /// When the peer last replied.
    pub last_reply_at: Mono,
    /// When the peer was last pinged.
    pub pinged_at: Mono,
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
        self.live.as_ref().and_then(|live| live.state_machine.resource.state(0)).unwrap_or(UNCONFIGURED_STATE)
    }

    /// Returns when the node's next timer expires, in simulation time.
    pub fn next_deadline(&self) -> Mono {
        let Some(live) = &self.live else { return Mono::NEVER };
        let deadline =
            live.state_machine.next_deadline().unwrap_or(Mono::NEVER).min(live.arbiter.next_deadline());
        let guard = if live.guard.has_pending() { live.polled_at + RECHECK_INTERVAL } else { Mono::NEVER };

        self.clock.global(deadline).min(guard).min(live.next_ping_at())
    }

    pub fn attach(&mut self, now: Mono) {
        let now = self.clock.local(now);
        if let Some(live) = &mut self.live {
            self.disk.clear_all();
            live.state_machine.attach(now);
        }
    }

    /// Calls the device's state machine with the node's local time.
    pub fn call(
        &mut self,
        now: Mono,
        call: impl FnOnce(&mut ReplicatedResource, &mut replicator_core::peer::CallContext<'_>),
    ) {
        let now = self.clock.local(now);
        if let Some(live) = &mut self.live {
            live.state_machine.call(now, call);
        }
    }
}

impl ReplicaSim {
    /// Starts a node as `Replicator::restore` does: the device is configured as before, and should become primary again.
    pub fn start(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let replica = &mut self.nodes[node];
        let local = replica.clock.local(now);
        replica.disk.clear_all();

        let state_machine = SimReplica::start(replica.disk.clone(), config(), self.random.next_u64(), local);
        let mut live = RunningReplica {
            state_machine,
            guard: ResourceGuard::default(),
            arbiter: ReplicaArbiter::default(),
            connection: None,
            handshaking: None,
            last_reply_at: now,
            pinged_at: now,
            polled_at: now,
            has_failed: false,
        };

        live.guard.set_repromote(0, true);
        live.state_machine.call(local, |r, cx| r.disconnected(cx, Conn::WFConnection));

        // The node's state from its previous run may be stale.
        live.state_machine.call(local, ReplicatedResource::force_demote);
        let actions = live.arbiter.register_resource(local, NAME, NODES[1 - node]);
        replica.live = Some(live);
        self.execute_actions(cluster, node, actions);

        let after = self.random.time(us(100), us(5000));
        cluster.plan(after, ReplicaEvent::ClientRequest(node));
    }

    pub fn crash(&mut self, cluster: &mut ClusterSim, node: usize) {
        let Some(mut live) = self.nodes[node].live.take() else { return };
        live.state_machine.crash();
        self.nodes[node].disk.clear_all();
        self.drop_connection(live.connection.or(live.handshaking), node);
        self.clients.mark_requests_lost(node);
        cluster.trace.log(cluster.time.now(), format_args!("replica {node}: off"));
    }

    /// Runs one loop iteration of a node. Returns whether it made progress.
    pub fn run_iteration(&mut self, cluster: &mut ClusterSim, node: usize) -> bool {
        let now = cluster.time.now();
        let replica = &mut self.nodes[node];
        let local = replica.clock.local(now);
        let Some(live) = &mut replica.live else { return false };

        if cluster.mutation == Some(Mutation::LoseCopy) && node == 1 && self.clients.only_write {
            live.state_machine.faults = Some(LoseWrites);
        }

        let mut moved = live.state_machine.process_completions(local);
        let outputs = live.state_machine.drain();
        let mut actions = Vec::new();

        if live.arbiter.next_deadline() <= local {
            let state = live.state_machine.resource.state(0).unwrap_or(UNCONFIGURED_STATE);
            actions = live.arbiter.tick(local, |_| awaits_cluster_verdict(&[(0, state)]));
            moved = true;
        }

        moved |= !outputs.is_empty();
        for output in outputs {
            self.execute_engine_action(cluster, node, output);
        }

        self.execute_actions(cluster, node, actions);
        self.ping_peer(cluster, node);
        self.poll_guard(cluster, node);
        moved
    }

    /// Polls the guard every [`RECHECK_INTERVAL`], as the engine does.
    fn poll_guard(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let state = self.nodes[node].state();
        let Some(live) = &mut self.nodes[node].live else { return };
        if !live.guard.has_pending() || now < live.polled_at + RECHECK_INTERVAL {
            return;
        }

        live.polled_at = now;
        if cluster.has_lease(node) {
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

    fn execute_engine_action(&mut self, cluster: &mut ClusterSim, node: usize, output: EngineAction) {
        match output {
            EngineAction::Data { packet, payload, .. } => {
                self.send(cluster, node, SocketPacket::Data(packet, payload));
            }
            EngineAction::Meta { packet, .. } => self.send(cluster, node, SocketPacket::Meta(packet)),
            EngineAction::Finish { request, result, .. } => {
                let has_lease = cluster.has_lease(node);
                let Some(live) = &mut self.nodes[node].live else { return request.abandon() };
                if let Some((request, result)) = live.guard.deliver_or_hold(request, result, has_lease) {
                    self.finish(cluster, node, request, result);
                }
            }
            EngineAction::Disconnect(
                DisconnectReason::OnlyCopyLost | DisconnectReason::AttachedBesideDisklessPeer,
            ) => self.close_peer_link(cluster, node),
            EngineAction::Disconnect(
                DisconnectReason::PeerWritesLost | DisconnectReason::StaleDisklessPrimary,
            ) => {
                // An administrator demotes the peer, as the log advises.
                for node in 0..2 {
                    self.close_peer_link(cluster, node);
                }

                self.nodes[1 - node].call(cluster.time.now(), ReplicatedResource::force_demote);
                self.handle_event(cluster, 1 - node, &VolumeEvent::WritesLost);
            }
            EngineAction::Disconnect(reason) => {
                cluster
                    .trace
                    .log(cluster.time.now(), format_args!("replica {node}: disconnects: {reason:?}"));
                cluster.check(Err(Failure(format!("the nodes refused each other: {reason:?}"))));
                self.close_peer_link(cluster, node);
            }
            EngineAction::Event { event, .. } => self.handle_event(cluster, node, &event),
            other => unreachable!("{other:?} must be handled by the disk"),
        }
    }

    fn handle_event(&mut self, cluster: &mut ClusterSim, node: usize, event: &VolumeEvent) {
        let now = cluster.time.now();
        cluster.trace.log(now, format_args!("replica {node}: {event:?}"));

        match event {
            VolumeEvent::FencePeer => cluster.queue_listener_message(node, ListenerMessage::AwaitingVerdict),
            VolumeEvent::State { new, .. }
                if self.is_new
                    && node == 0
                    && new.connection == Conn::Connected
                    && new.disk < DiskState::UpToDate =>
            {
                // Skip the initial sync as an administrator would, because both disks are new and identical.
                self.is_new = false;
                self.nodes[node].call(now, |r, cx| r.run_admin_action(cx, 0, AdminAction::SkipInitialSync));
            }
            VolumeEvent::WritesLost => {
                // An administrator promotes the node again.
                for live in self.nodes[node].live.iter_mut() {
                    live.guard.set_repromote(0, true);
                }
            }
            VolumeEvent::DiskFailed => {
                if let Some(live) = &mut self.nodes[node].live {
                    live.has_failed = true;
                }
            }
            VolumeEvent::Detached => {
                let replica = &mut self.nodes[node];
                replica.disk.clear_all();

                if replica.live.as_mut().is_some_and(|live| std::mem::take(&mut live.has_failed)) {
                    // The failed disk does not return unchanged: data that was only in its cache is lost.
                    replica.disk.crash(InFlightPolicy::Drop);
                }

                let incarnation = cluster.hosts[&NODES[node]].incarnation;
                let after = self.random.time(us(100_000), us(2_000_000));
                cluster.plan(after, ReplicaEvent::Attach { node, incarnation });
            }
            _ => {}
        }
    }

    /// The group's listener thread processes a message.
    pub fn handle_listener_message(
        &mut self,
        cluster: &mut ClusterSim,
        node: usize,
        message: ListenerMessage,
    ) {
        let state = self.nodes[node].state();
        let local = self.nodes[node].clock.local(cluster.time.now());
        let Some(live) = &mut self.nodes[node].live else { return };
        cluster.trace.log(cluster.time.now(), format_args!("replica {node}: receives {message:?}"));

        let (actions, ends) = match message {
            ListenerMessage::AwaitingVerdict if awaits_cluster_verdict(&[(0, state)]) => {
                (live.arbiter.report_peer_lost(local, NAME), false)
            }
            ListenerMessage::AwaitingVerdict => (Vec::new(), false),
            ListenerMessage::Group(event) => {
                (live.arbiter.on_group_event(local, &event), matches!(event, GroupEvent::Ended { .. }))
            }
        };

        self.execute_actions(cluster, node, actions);
        if ends {
            cluster.with(NODES[node], |n, cx| n.leave_group(cx, GROUP));
        }
    }

    fn execute_actions(&mut self, cluster: &mut ClusterSim, node: usize, actions: Vec<ArbiterAction>) {
        for action in actions {
            match action {
                ArbiterAction::DeliverVerdict(_, verdict) => self.apply_verdict(cluster, node, verdict),
                // A message that is not accepted is sent again later.
                ArbiterAction::Broadcast(bytes) => {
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
            (ClusterVerdict::Fenced, Some(Mutation::LoseFenceVerdict)) => return,
            (ClusterVerdict::Demote(_) | ClusterVerdict::Withdraw(_), Some(Mutation::KeepPrimary)) => {
                ClusterVerdict::Fenced
            }
            (verdict, _) => verdict,
        };

        cluster.trace.log(now, format_args!("replica {node}: verdict {verdict:?}"));
        if let Some(live) = &mut self.nodes[node].live {
            live.guard.apply_verdict(verdict, true);
        }

        loop {
            let state = self.nodes[node].state();
            let step = self.nodes[node].live.as_mut().and_then(|live| live.guard.step(&[(0, state)]));
            match step {
                Some(GuardStep::Disconnect(_)) => self.close_peer_link(cluster, node),
                Some(GuardStep::Continue) => self.nodes[node].call(now, ReplicatedResource::mark_peer_fenced),
                Some(GuardStep::Demote(_)) => {
                    let held = self.nodes[node].live.as_mut().map(|live| live.guard.take_held_replies());
                    for (request, _) in held.into_iter().flatten() {
                        self.finish(cluster, node, request, Err(IoErrorKind::Fenced.into()));
                    }

                    self.nodes[node].call(now, ReplicatedResource::force_demote);
                }
                None => return,
            }

            self.process_outputs(cluster, node);
        }
    }

    /// Executes the state machine's outputs until it has none left.
    fn process_outputs(&mut self, cluster: &mut ClusterSim, node: usize) {
        loop {
            let outputs =
                self.nodes[node].live.as_mut().map(|live| live.state_machine.drain()).unwrap_or_default();
            if outputs.is_empty() {
                return;
            }

            for output in outputs {
                self.execute_engine_action(cluster, node, output);
            }
        }
    }
}
