//! A simulation of members in one ordered group, with devices that work, fail, hang or reply late. It checks that each fence has
//! proof, is agreed by all members and happens once, and that every node that needs fencing is eventually fenced.

mod devices;
mod faults;
mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Epoch, Mono, NodeId};
use devices::{DeviceBehavior, conf};
use ha_cluster::fence::{Cx, Fence, FenceOutput, FenceRecord, MemberStanding, View};
use ha_conf::ClusterConf;
use world::{RandomExt, Timeline, TimelineStep, Trace, catch_panic, each_seed, seeds};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

/// A deliberate fault in the state machine's environment. The simulation must detect each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    None,
    /// A device timeout is treated as success.
    TimeoutIsSuccess,
    /// A partition without quorum is told that it has quorum.
    EverybodyQuorate,
    /// One member receives the broadcasts in a different order.
    Disorder,
    /// A stale node rejoins without discarding its state.
    KeepsState,
    /// Some broadcasts are lost.
    DropsBroadcasts,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum InboxEntry {
    Interrupted,
    View(View),
    Group(Vec<NodeId>),
    /// A broadcast: its sequence number, its sender and its payload.
    Broadcast(u64, NodeId, Vec<u8>),
}

enum SimEvent {
    /// A node handles the next entry of its inbox.
    Handle(NodeId, u64),
    /// Views are updated to match reachability.
    UpdateViews,
    /// A node's next broadcast is assigned its position in the total order.
    Order(NodeId, u64),
    /// A device's action takes effect.
    Effect {
        device: String,
        node: NodeId,
        on: bool,
        epoch: u64,
    },
    /// A device replies.
    Reply {
        to: NodeId,
        member_incarnation: u64,
        id: u64,
        result: Result<(), String>,
    },
    Boot(NodeId),
    /// A node writes to storage. If the write is refused, the node learns that it was fenced.
    Write(NodeId),
}

struct Node {
    state_machine: Option<Fence>,
    member_incarnation: u64,
    /// Whether each of the two power supplies is on.
    power: [bool; 2],
    /// The power state set by the management controller.
    is_chassis_on: bool,
    /// The epoch of the quorate view whose state the node holds.
    state_epoch: Option<Epoch>,
    inbox: VecDeque<InboxEntry>,
    /// Broadcasts that are not yet ordered. `None` is a request to join the group.
    pending: VecDeque<Option<Vec<u8>>>,
    partition: u32,
    /// The epoch at which the node was admitted. Set while the node may still write, which is until it releases its resources.
    admitted_epoch: Option<Epoch>,
    /// The latest view delivered to the node.
    view: Option<View>,
    fenced: BTreeSet<(NodeId, Epoch)>,
}

impl Node {
    fn is_powered(&self) -> bool {
        self.is_chassis_on && self.power != [false; 2]
    }
}

struct World {
    time: Timeline<SimEvent>,
    trace: Trace,
    random: SeededRandom,
    mutation: Mutation,
    conf: ClusterConf,
    nodes: BTreeMap<NodeId, Node>,
    epoch: u64,
    broadcast_count: u64,
    /// The quorate views, each with the members of its group.
    quorate: BTreeMap<Epoch, (View, BTreeSet<NodeId>)>,
    behaviors: BTreeMap<String, DeviceBehavior>,
    /// For each node, the epoch of the latest incarnation that the storage refuses.
    refused: BTreeMap<NodeId, u64>,
    /// The state that all members must agree on after each broadcast.
    expected_state: BTreeMap<u64, (Vec<FenceRecord>, Vec<bool>)>,
    /// The incarnations that were fenced by a device or confirmed off by an operator.
    proven: BTreeSet<(NodeId, u64)>,
    /// The admitted incarnations, by epoch of admission. Those that end cleanly are removed.
    admitted: BTreeSet<(NodeId, Epoch)>,
    ended: BTreeSet<(NodeId, Epoch)>,
    /// The latest epoch at which no member retained any state.
    state_lost_epoch: Epoch,
    /// When the current view was installed.
    view_installed_at: Mono,
    /// The nodes that an operator has asked to fence.
    operator_requests: BTreeSet<NodeId>,
    off_requests: u32,
    fenced: u32,
    /// The nodes that a switch turned off, each with the incarnations that requested it.
    powered_off: BTreeMap<NodeId, Vec<(NodeId, u64)>>,
    /// The nodes that a switch failed to turn on, or that an operator must turn on.
    stuck_off: BTreeSet<NodeId>,
}

impl World {
    fn new(n: u32, seed: u64, mutation: Mutation) -> World {
        let node = |id| {
            let node = Node {
                state_machine: None,
                member_incarnation: 0,
                power: [true; 2],
                is_chassis_on: true,
                state_epoch: None,
                inbox: VecDeque::new(),
                pending: VecDeque::new(),
                partition: 0,
                admitted_epoch: None,
                view: None,
                fenced: BTreeSet::new(),
            };
            (NodeId(id), node)
        };

        let mut world = World {
            time: Timeline::default(),
            trace: Trace::from_trace_env(),
            random: SeededRandom::new(seed),
            mutation,
            conf: conf(n, seed % 3),
            nodes: (1..=n).map(node).collect(),
            epoch: 0,
            broadcast_count: 0,
            quorate: BTreeMap::new(),
            behaviors: BTreeMap::new(),
            refused: BTreeMap::new(),
            expected_state: BTreeMap::new(),
            proven: BTreeSet::new(),
            admitted: BTreeSet::new(),
            ended: BTreeSet::new(),
            state_lost_epoch: Epoch(0),
            view_installed_at: Mono::ZERO,
            operator_requests: BTreeSet::new(),
            off_requests: 0,
            fenced: 0,
            powered_off: BTreeMap::new(),
            stuck_off: BTreeSet::new(),
        };

        for id in world.ids() {
            world.boot(id);
        }
        world
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    fn cx(&self) -> Cx {
        Cx { now: self.time.now(), unix: self.time.now().as_nanos() / 1_000_000_000 }
    }

    /// Schedules an event after a random delay of at most `time`.
    fn schedule_within(&mut self, time: Duration, event: SimEvent) {
        self.time.after(self.random.time(Duration::ZERO, time), event);
    }

    fn boot(&mut self, id: NodeId) {
        let cx = self.cx();
        let conf = self.conf.clone();
        let node = self.node(id);
        if node.state_machine.is_some() || !node.is_powered() {
            return;
        }

        node.member_incarnation += 1;
        node.state_machine = Some(Fence::new(cx, id, &conf));
        node.pending.push_back(None);
        self.schedule_view_change();
    }

    fn crash(&mut self, id: NodeId) {
        let node = self.node(id);
        node.state_machine = None;
        node.state_epoch = None;
        node.admitted_epoch = None;
        node.view = None;
        (node.inbox, node.pending, node.fenced) = Default::default();
        self.schedule_view_change();
    }

    fn enqueue(&mut self, id: NodeId, entry: InboxEntry) {
        self.node(id).inbox.push_back(entry);
        let time = if self.random.one_in(20) { 200 * MS } else { 5 * MS };
        self.schedule_within(time, SimEvent::Handle(id, self.nodes[&id].member_incarnation));
    }

    fn running(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, n)| n.state_machine.is_some()).map(|(&id, _)| id).collect()
    }

    fn handle(&mut self, id: NodeId) {
        if self.mutation == Mutation::Disorder && id.0 == 1 {
            let inbox = &mut self.node(id).inbox;
            if let (Some(InboxEntry::Broadcast(..)), Some(InboxEntry::Broadcast(..))) =
                (inbox.front(), inbox.get(1))
            {
                inbox.swap(0, 1);
            }
        }

        let Some(entry) = self.node(id).inbox.pop_front() else { return };
        if matches!(entry, InboxEntry::View(_) | InboxEntry::Group(_)) {
            self.trace.log(self.time.now(), format_args!("{id}: {entry:?}"));
        }

        let cx = self.cx();
        let keeps_state = self.mutation == Mutation::KeepsState;
        let node = self.node(id);
        let fence = node.state_machine.as_mut().unwrap();

        match entry {
            InboxEntry::Interrupted => fence.interrupted(cx),
            InboxEntry::View(view) => {
                let stale = view.members.iter().any(|m| m.id == id && m.standing == MemberStanding::Stale);
                fence.view(cx, view);

                if stale {
                    self.discard_state(id, keeps_state);
                }
            }
            InboxEntry::Group(members) => fence.group(cx, &members),
            InboxEntry::Broadcast(number, from, bytes) => {
                fence.delivered(cx, from, &bytes);
                self.assert_state_agreed(id, number);
            }
        }

        self.process_outputs(id);
    }

    /// Makes a node release everything and rejoin without state.
    fn discard_state(&mut self, id: NodeId, keeps_state: bool) {
        let node = self.node(id);
        node.state_epoch = None;
        node.inbox = VecDeque::new();
        node.pending = VecDeque::from([None]);

        if !keeps_state {
            node.admitted_epoch = None;
        }

        // The node takes no further part until the next view.
        node.view = None;
        self.schedule_view_change();
    }

    /// Checks that all members that have the shared state agree on it after the same broadcast.
    fn assert_state_agreed(&mut self, id: NodeId, number: u64) {
        let fence = self.nodes[&id].state_machine.as_ref().unwrap();
        let usable: Vec<bool> = self.ids().iter().map(|&n| fence.is_usable(n)).collect();
        if usable.iter().all(|u| !u) {
            return;
        }

        let local = (fence.history(), usable);
        let expected = self.expected_state.entry(number).or_insert_with(|| local.clone());
        assert_eq!(*expected, local, "{id} disagrees with the other members after broadcast {number}");
    }

    fn process_outputs(&mut self, id: NodeId) {
        while let Some(output) = self.node(id).state_machine.as_mut().and_then(Fence::poll_output) {
            if !matches!(output, FenceOutput::Broadcast(_)) {
                self.trace.log(self.time.now(), format_args!("{id}: {output:?}"));
            }
            match output {
                FenceOutput::Broadcast(bytes) => {
                    self.node(id).pending.push_back(Some(bytes));
                    let member_incarnation = self.nodes[&id].member_incarnation;
                    self.schedule_within(3 * MS, SimEvent::Order(id, member_incarnation));
                }
                FenceOutput::Run { id: run, device, parameters, verb, node, epoch, limit, .. } => {
                    assert!(!parameters.contains_key("delay") && !parameters.contains_key("action"));
                    self.run_device(id, run, &device, verb, node, epoch, limit);
                }
                FenceOutput::Fenced { node, incarnation, epoch } => {
                    self.assert_fenced(id, node, incarnation, epoch);
                }
                FenceOutput::Released => {
                    self.record_clean_exit(id);
                    self.crash(id);
                }
                FenceOutput::Evicted => self.discard_state(id, false),
                FenceOutput::Unfenced { node, epoch, .. } if node == id => {
                    self.node(id).admitted_epoch = Some(epoch);
                    self.admitted.insert((id, epoch));
                    self.time.after(S, SimEvent::Write(id));
                }
                _ => {}
            }
        }
    }

    fn record_clean_exit(&mut self, id: NodeId) {
        let admitted_epoch = self.nodes[&id].admitted_epoch;
        self.admitted.retain(|l| l.0 != id || Some(l.1) != admitted_epoch);
    }

    fn run(&mut self, time: Duration) {
        let until = self.time.now() + time;
        loop {
            let due = self.nodes.values().filter_map(|n| n.state_machine.as_ref()).map(Fence::next_deadline);
            match self.time.next(due.min().unwrap_or(Mono::NEVER), until) {
                TimelineStep::Event(event) => self.dispatch(event),
                TimelineStep::Deadline => self.tick(),
                TimelineStep::Finished => return,
            }
        }
    }

    fn tick(&mut self) {
        let cx = self.cx();
        for id in self.running() {
            let fence = self.node(id).state_machine.as_mut().unwrap();
            if fence.next_deadline() <= cx.now {
                fence.tick(cx);
                assert!(fence.next_deadline() > cx.now, "{id}: the deadline did not advance after a tick");
            }

            self.process_outputs(id);
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Handle(id, member_incarnation)
                if self.nodes[&id].state_machine.is_some()
                    && self.nodes[&id].member_incarnation == member_incarnation =>
            {
                self.handle(id);
            }
            SimEvent::Order(id, member_incarnation)
                if self.nodes[&id].state_machine.is_some()
                    && self.nodes[&id].member_incarnation == member_incarnation =>
            {
                self.order_next_broadcast(id);
            }
            SimEvent::Handle(..) | SimEvent::Order(..) => {}
            SimEvent::UpdateViews => self.update_views(),
            SimEvent::Effect { device, node, on, epoch } => {
                self.apply_device_action(&device, node, on, epoch);
            }
            SimEvent::Reply { to, member_incarnation, id, result } => {
                let cx = self.cx();
                let node = self.node(to);
                if node.member_incarnation == member_incarnation
                    && let Some(fence) = &mut node.state_machine
                {
                    fence.device_done(cx, id, result);
                    self.process_outputs(to);
                }
            }
            SimEvent::Boot(id) => self.boot(id),
            SimEvent::Write(id) => {
                let refused = self.refused.get(&id).copied().unwrap_or(0);
                if self.nodes[&id].admitted_epoch.is_some_and(|admitted_epoch| admitted_epoch.0 <= refused) {
                    self.discard_state(id, false);
                }
            }
        }
    }
}

fn run_scenario(n: u32, seed: u64, mutation: Mutation) -> World {
    let mut world = World::new(n, seed, mutation);
    for _ in 0..25 {
        let pause_max = if world.random.one_in(3) { 40 * S } else { 2 * S };
        let pause = world.random.time(Duration::ZERO, pause_max);
        world.run(pause);
        world.inject_fault();
    }

    // Repair the devices and the network. Nodes that are still down stay down, and those that failed remain victims permanently.
    world.behaviors.clear();
    world.heal();

    for id in world.ids() {
        if world.random.one_in(2) {
            world.boot(id);
        }
    }

    if world.running().is_empty() {
        (world.node(NodeId(1)).power, world.node(NodeId(1)).is_chassis_on) = ([true; 2], true);
        world.boot(NodeId(1));
    }

    world.run(300 * S);
    let running = world.running();
    if running.len() * 2 > n as usize {
        for &(node, admitted_epoch) in world.admitted.iter().filter(|l| l.1 > world.state_lost_epoch) {
            let is_still_running = world.nodes[&node].admitted_epoch == Some(admitted_epoch);
            let ended = world.ended.range((node, admitted_epoch)..).next().is_some_and(|e| e.0 == node);
            assert!(
                is_still_running || ended,
                "the incarnation of {node} that was admitted at epoch {admitted_epoch} was never fenced"
            );
        }

        for (node, requesters) in &world.powered_off {
            let Node { is_chassis_on, power, .. } = world.nodes[node];
            let is_requester_running = |&(by, member_incarnation): &(NodeId, u64)| {
                world.nodes[&by].state_machine.is_some()
                    && world.nodes[&by].member_incarnation == member_incarnation
            };

            let on = is_chassis_on && power == [true; 2];
            assert!(
                on || world.stuck_off.contains(node) || !requesters.iter().all(is_requester_running),
                "{node} was powered off by {requesters:?} and not powered on again"
            );
        }

        for id in &running {
            let fence = world.nodes[id].state_machine.as_ref().unwrap();
            let victims = fence.victims(world.cx());
            assert!(fence.is_settled(), "{id}: {victims:?}");

            for other in &running {
                assert!(fence.is_usable(*other), "{id}: {other} is not usable");
            }
        }
    }

    world
}

#[test]
fn simulated_clusters_fence_only_with_proof_long_running() {
    let sizes = match std::env::var("NODES").ok().and_then(|s| s.parse().ok()) {
        Some(n) => vec![n],
        None => vec![2, 3, 4, 5],
    };

    let mut off_requests = 0;
    let mut fenced = 0;
    each_seed(300, |seed| {
        for &n in &sizes {
            let world = run_scenario(n, seed, Mutation::None);
            off_requests += world.off_requests;
            fenced += world.fenced;
        }
    });

    let seeds = seeds(300).count() as u32;
    assert!(
        seeds == 1 || (off_requests > seeds && fenced > seeds),
        "{off_requests} off requests, {fenced} fenced"
    );
}

/// In a two-node cluster, both partitions are quorate after they lose contact.
#[test]
fn two_node_fence_race_leaves_one_survivor() {
    for seed in 1..200 {
        let mut world = World::new(2, seed * 3 + 2, Mutation::None);
        world.run(30 * S);
        assert!(world.running().len() == 2 && world.off_requests == 0);

        world.node(NodeId(2)).partition = 1;
        for _ in 0..2 {
            world.schedule_view_change();
        }

        world.run(20 * S);
        world.heal();
        world.run(60 * S);

        let incarnations = world.nodes.values().map(|n| n.member_incarnation).collect::<Vec<_>>();
        assert_eq!((world.off_requests, incarnations), (1, vec![1, 2]), "seed {seed}");
        assert_eq!(world.running().len(), 2, "seed {seed}");
    }
}

#[test]
fn simulator_detects_every_mutation() {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));

    let mutations = [
        Mutation::TimeoutIsSuccess,
        Mutation::EverybodyQuorate,
        Mutation::Disorder,
        Mutation::KeepsState,
        Mutation::DropsBroadcasts,
    ];

    let is_detected =
        |mutation| (1..1000).any(|seed| catch_panic(|| run_scenario(3, seed, mutation)).is_err());
    let missed: Vec<Mutation> = mutations.into_iter().filter(|&mutation| !is_detected(mutation)).collect();
    std::panic::set_hook(hook);
    assert!(missed.is_empty(), "undetected mutations: {missed:?}");
}
