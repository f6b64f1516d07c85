//! A simulation of nodes that pause, crash and restart, on a network that loses, duplicates, reorders, delays, corrupts and
//! replays datagrams, and cuts paths in one or both directions. It checks that messages within an association arrive once and in
//! order, that both ends detect silence in time, and that links recover after repair.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId};
use ha_cluster::link::{
    ClusterKey, Cx, Datagram, LinkConfig, LinkEvent, LinkSendError, Links, PeerConfig, Timers,
};
use world::{DatagramNetwork, NetworkConditions, RandomExt, Timeline, TimelineStep, Trace, each_seed, seeds};

const MS: Duration = Duration::from_millis(1);
const KEEPALIVE: Duration = Duration::from_millis(50);
const DEADTIME: Duration = Duration::from_millis(500);
/// The maximum latency of a datagram.
const LATENCY_MAX: Duration = Duration::from_millis(5);

/// Returns network conditions with the given rates of loss, duplication and delay, per thousand datagrams.
fn network_conditions(
    loss_per_mille: u64,
    duplicate_per_mille: u64,
    delay_per_mille: u64,
) -> NetworkConditions {
    let latency_min = MS / 10;
    NetworkConditions {
        min_latency: latency_min,
        max_latency: latency_min,
        lateness: LATENCY_MAX - latency_min,
        loss_per_mille,
        delay_per_mille,
        duplicate_per_mille,
    }
}

/// One end's state of an association.
#[derive(Default)]
struct AssociationEnd {
    /// The number of associations that this node has had with the peer.
    count: u64,
    incarnation: u64,
    sent: u64,
    /// The other end's incarnation and association count, taken from its first message.
    source: Option<(u64, u64)>,
    next: u64,
    since: Mono,
}

struct Node {
    links: Option<Links>,
    entropy: SeededRandom,
    current_incarnation: u64,
    paused: bool,
    /// When the node started, or last resumed and read its socket's backlog.
    resumed: Mono,
    socket: VecDeque<(usize, SocketAddr, Vec<u8>)>,
    associations: BTreeMap<NodeId, AssociationEnd>,
    counts: BTreeMap<NodeId, u64>,
}

/// A datagram in flight.
struct InFlightDatagram {
    from: NodeId,
    to: NodeId,
    path: usize,
    bytes: Vec<u8>,
}

struct World {
    time: Timeline<InFlightDatagram>,
    random: SeededRandom,
    paths: usize,
    net: DatagramNetwork,
    /// The number of datagrams, per thousand sent, that an eavesdropper without the key injects.
    injection_rate: u64,
    nodes: BTreeMap<NodeId, Node>,
    /// When a path was last repaired.
    healed_at: Mono,
    recorded: VecDeque<Vec<u8>>,
    trace: Trace,
    delivered: u64,
    downs: u64,
}

impl World {
    fn new(n: u32, paths: usize, seed: u64, conditions: NetworkConditions, injection_rate: u64) -> World {
        let start = Mono::ZERO + MS;
        let node = |id| {
            let entropy = SeededRandom::new(seed << 8 | u64::from(id));
            let (associations, counts, socket) = Default::default();
            let node = Node {
                links: None,
                entropy,
                current_incarnation: 0,
                paused: false,
                resumed: start,
                socket,
                associations,
                counts,
            };

            (NodeId(id), node)
        };

        let mut world = World {
            time: Timeline::starting(start),
            random: SeededRandom::new(seed),
            paths,
            net: DatagramNetwork::new(paths, conditions),
            injection_rate,
            nodes: (1..=n).map(node).collect(),
            healed_at: Mono::ZERO,
            recorded: VecDeque::new(),
            trace: Trace::from_trace_env(),
            delivered: 0,
            downs: 0,
        };

        for id in world.ids() {
            world.start(id);
        }
        world
    }

    fn now(&self) -> Mono {
        self.time.now()
    }

    /// Adds an event to the trace, with the node's ID and numbers that encode `bytes` uniquely.
    fn record_trace(&mut self, kind: &'static str, id: NodeId, bytes: &[u8]) {
        let words = bytes.chunks(8).map(|c| c.iter().fold(c.len() as u64, |n, b| n << 8 | u64::from(*b)));
        let numbers: Vec<u64> = std::iter::once(u64::from(id.0)).chain(words).collect();
        self.trace.record(self.time.now(), kind, &numbers);
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn start(&mut self, id: NodeId) {
        let peers = self.ids().into_iter().filter(|peer| *peer != id);
        let peers = peers.map(|id| PeerConfig { id, addresses: self.net.addresses(id) }).collect();
        let now = self.now();
        let node = self.nodes.get_mut(&id).unwrap();

        node.current_incarnation += 1;
        node.associations.clear();
        node.socket.clear();
        node.paused = false;
        node.resumed = now;

        let config = LinkConfig {
            cluster: "mycluster".into(),
            me: id,
            incarnation: Incarnation(node.current_incarnation),
            key: ClusterKey::new([7; 32]),
            peers,
            timers: Timers::default(),
        };

        node.links = Some(Links::new(&mut Cx { now, entropy: &mut node.entropy }, config));
        self.drain(id);
    }

    fn stop(&mut self, id: NodeId, gracefully: bool) {
        if gracefully && !self.nodes[&id].paused {
            self.with(id, |links, cx| links.close(cx));
        }

        let node = self.nodes.get_mut(&id).unwrap();
        node.links = None;
        node.associations.clear();
    }

    fn with<T: Default>(&mut self, id: NodeId, f: impl FnOnce(&mut Links, &mut Cx<'_>) -> T) -> T {
        let now = self.now();
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(links) = &mut node.links else { return T::default() };
        let result = f(links, &mut Cx { now, entropy: &mut node.entropy });

        self.drain(id);
        result
    }

    fn drain(&mut self, id: NodeId) {
        let now = self.now();
        loop {
            let node = self.nodes.get_mut(&id).unwrap();
            let links = node.links.as_mut().unwrap();
            if let Some(event) = links.poll_event() {
                self.handle_event(id, event);
            } else if let Some(datagram) = links.poll_datagram(&mut Cx { now, entropy: &mut node.entropy }) {
                self.transmit(id, datagram);
            } else {
                return;
            }
        }
    }

    fn transmit(&mut self, from: NodeId, datagram: Datagram) {
        let Datagram { path, to, bytes } = datagram;
        assert!(bytes.len() <= 1400);

        self.record_trace("datagram", from, &bytes);
        let to = self.ids().into_iter().find(|id| DatagramNetwork::address(*id, path) == to);
        let to = to.expect("the address must belong to the datagram's path");
        let arrivals = self.net.delivery_delays(self.now(), from, to, path, &mut self.random);
        if arrivals.is_empty() {
            return;
        }

        // Lost datagrams are not recorded. An attacker who delivered them would act as a slow network and keep the association
        // alive.
        if self.injection_rate > 0 {
            self.recorded.push_back(bytes.clone());
            if self.recorded.len() > 300 {
                self.recorded.pop_front();
            }
        }

        for delay in arrivals {
            self.time.after(delay, InFlightDatagram { from, to, path, bytes: bytes.clone() });
        }

        if self.random.permille(self.injection_rate) {
            self.attack();
        }
    }

    /// Injects a replayed or corrupted datagram, as an attacker without the key could.
    fn attack(&mut self) {
        let at = self.random.below(self.recorded.len() as u64) as usize;
        let mut bytes = self.recorded[at].clone();

        match self.random.below(4) {
            0 => {
                let at = self.random.below(bytes.len() as u64) as usize;
                bytes[at] ^= 1 << self.random.below(8);
            }
            1 => bytes.truncate(self.random.below(bytes.len() as u64) as usize),
            _ => {}
        }

        let ids = self.ids();
        let [from, to] = [0; 2].map(|_| self.random.pick(&ids));
        let path = self.random.below(self.paths as u64) as usize;
        let delay = self.random.time(MS / 10, LATENCY_MAX);

        self.time.after(delay, InFlightDatagram { from, to, path, bytes });
    }

    fn handle_event(&mut self, id: NodeId, event: LinkEvent) {
        match &event {
            LinkEvent::Message { bytes, .. } => self.record_trace("message", id, bytes),
            other => {
                self.record_trace("event", id, format!("{other:?}").as_bytes());
                self.trace.log(self.time.now(), format_args!("{id}: {other:?}"));
            }
        }

        let now = self.now();
        let node = self.nodes.get_mut(&id).unwrap();

        match event {
            LinkEvent::Up { peer, incarnation } => {
                let count = node.counts.entry(peer).or_default();
                *count += 1;

                let end = AssociationEnd {
                    count: *count,
                    incarnation: incarnation.0,
                    since: now,
                    ..AssociationEnd::default()
                };

                assert!(node.associations.insert(peer, end).is_none(), "{id}: {peer} is up twice");
                assert!(incarnation.0 <= self.nodes[&peer].current_incarnation);
            }
            LinkEvent::Down { peer, .. } => {
                assert!(node.associations.remove(&peer).is_some(), "{id}: {peer} was not up");
                self.downs += 1;
            }
            LinkEvent::Message { peer, bytes } => {
                let end = node
                    .associations
                    .get_mut(&peer)
                    .unwrap_or_else(|| panic!("{id}: message from {peer}, which is down"));

                let field = |n: usize| u64::from_le_bytes(bytes[8 * n..8 * n + 8].try_into().unwrap());
                assert_eq!(field(0), end.incarnation, "{id}: message from another incarnation of {peer}");

                let source = (field(0), field(1));
                assert_eq!(
                    *end.source.get_or_insert(source),
                    source,
                    "{id}: message from another association with {peer}"
                );
                assert_eq!(field(2), end.next, "{id}: {peer}'s message out of order");
                assert_eq!(bytes.len() as u64, field(3));
                assert!(bytes[32..].iter().enumerate().all(|(n, b)| *b == (n as u64 + field(2)) as u8));

                end.next += 1;
                self.delivered += 1;
            }
            LinkEvent::Refused { peer, .. } => panic!("{id}: {peer} connects as an earlier incarnation"),
            LinkEvent::Outdated { peer, .. } => {
                panic!("{id}: {peer} has seen a later incarnation of this node")
            }
            LinkEvent::HeartbeatLate { peer, silence } => {
                assert!(node.associations.contains_key(&peer) && silence >= 250 * MS);
            }
            LinkEvent::Path { peer, path, .. } => {
                assert!(node.associations.contains_key(&peer) && path < self.paths);
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let until = self.now() + time;
        loop {
            let due = |n: &Node| n.links.as_ref().filter(|_| !n.paused).map(Links::next_deadline);
            let due = self.nodes.values().filter_map(due).min().unwrap_or(Mono::NEVER);
            match self.time.next(due, until) {
                TimelineStep::Event(datagram) => self.deliver(datagram),
                TimelineStep::Deadline => self.tick(),
                TimelineStep::Finished => return self.assert_silence_detected(),
            }
        }
    }

    fn tick(&mut self) {
        for id in self.ids() {
            let node = &self.nodes[&id];
            let due = |l: &Links| l.next_deadline() <= self.now();
            if !node.paused && node.links.as_ref().is_some_and(due) {
                self.with(id, |links, cx| {
                    links.tick(cx);
                    assert!(links.next_deadline() > cx.now, "the deadline did not advance after a tick");
                });
            }
        }
    }

    fn deliver(&mut self, InFlightDatagram { from, to, path, bytes }: InFlightDatagram) {
        let node = self.nodes.get_mut(&to).unwrap();
        let from = DatagramNetwork::address(from, path);

        if node.paused {
            node.socket.push_back((path, from, bytes));
        } else {
            self.with(to, |links, cx| links.handle_datagram(cx, path, from, &bytes));
        }
    }

    /// Checks that a node that receives nothing detects the silence within the dead time. Its peer is allowed a few more keepalive
    /// intervals, because the close notification may be lost.
    fn assert_silence_detected(&self) {
        for (&id, node) in &self.nodes {
            for (&peer, end) in node.associations.iter().filter(|_| !node.paused) {
                let resumed = node.resumed.max(self.nodes[&peer].resumed);
                let since = |from, to| self.net.cut_since(from, to).map(|at| at.max(end.since).max(resumed));
                if let Some(since) = since(peer, id) {
                    assert!(
                        self.now() <= since + LATENCY_MAX + DEADTIME,
                        "{id} does not notice that {peer} is silent"
                    );
                }

                let other = &self.nodes[&peer];
                let receives = other.links.is_some() && !other.paused && since(peer, id).is_none();
                if let Some(since) = since(id, peer).filter(|_| receives) {
                    let keepalives = if self.net.weather.loss_per_mille == 0 { 1 } else { 8 };
                    let since = since.max(self.healed_at);
                    let deadline = since + (2 * LATENCY_MAX + DEADTIME + keepalives * KEEPALIVE);
                    assert!(self.now() <= deadline, "{id} does not notice that {peer} receives nothing");
                }
            }
        }
    }

    fn pause(&mut self, id: NodeId, time: Duration) {
        self.nodes.get_mut(&id).unwrap().paused = true;
        self.run(time);

        let now = self.now();
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.paused {
            return;
        }

        node.paused = false;
        node.resumed = now;

        let before: Vec<_> = node.associations.iter().map(|(peer, end)| (*peer, end.count)).collect();
        let socket = std::mem::take(&mut node.socket);

        if self.random.one_in(2) {
            self.with(id, |links, cx| links.tick(cx));
        }

        for (path, from, bytes) in socket {
            self.with(id, |links, cx| links.handle_datagram(cx, path, from, &bytes));
        }

        self.with(id, |links, cx| links.tick(cx));
        let node = &self.nodes[&id];

        for (peer, count) in before.into_iter().filter(|_| time >= DEADTIME) {
            let has_survived = node.associations.get(&peer).is_some_and(|end| end.count == count);
            assert!(!has_survived, "{id} was paused for {time:?}, but kept its association with {peer}");
        }
    }

    fn send_message(&mut self, id: NodeId, peer: NodeId, len: usize) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if node.paused || node.links.is_none() {
            return false;
        }

        let current_incarnation = node.current_incarnation;
        let Some(end) = node.associations.get_mut(&peer) else {
            let refused = self.with(id, |links, cx| links.send(cx, peer, b"lost").err());
            assert_eq!(refused, Some(LinkSendError::Down(peer)));
            return false;
        };

        let len = len.max(32);
        let mut bytes: Vec<u8> = [current_incarnation, end.count, end.sent, len as u64]
            .into_iter()
            .flat_map(u64::to_le_bytes)
            .collect();

        let sent = end.sent;
        bytes.extend((0..len as u64 - 32).map(|n| (n + sent) as u8));
        end.sent += 1;

        let refused = self.with(id, |links, cx| links.send(cx, peer, &bytes).err());
        if refused.is_some()
            && let Some(end) = self.nodes.get_mut(&id).unwrap().associations.get_mut(&peer)
        {
            end.sent -= 1;
        }

        refused.is_none()
    }

    fn send_random_messages(&mut self) {
        for id in self.ids() {
            for peer in self.ids().into_iter().filter(|peer| *peer != id) {
                let len = match self.random.below(1000) {
                    0 => self.random.below(200_000),
                    1..10 => self.random.below(20_000),
                    10..200 => self.random.below(400),
                    _ => continue,
                };
                self.send_message(id, peer, len as usize);
            }
        }
    }

    fn inject_fault(&mut self) {
        let ids = self.ids();
        let one = self.random.pick(&ids);
        let others: Vec<_> = ids.into_iter().filter(|id| *id != one).collect();
        let other = self.random.pick(&others);
        let path = self.random.below(self.paths as u64) as usize;
        let now = self.now();

        let fault = self.random.below(12);
        self.trace.log(now, format_args!("fault {fault}: {one}, {other}, path {path}"));

        match fault {
            0 | 1 if self.nodes[&one].links.is_some() => {
                let gracefully = self.random.one_in(2);
                self.stop(one, gracefully);

                if self.random.one_in(2) {
                    self.start(one);
                }
            }
            0..=3 if self.nodes[&one].links.is_none() => self.start(one),
            2 | 3 => {
                let time = self.random.time(Duration::ZERO, 2 * DEADTIME);
                self.pause(one, time);
            }
            4 | 5 => self.net.cut_path(now, one, other, path),
            6 | 7 => self.net.cut(now, one, other),
            8 => {
                self.net.cut(now, one, other);
                self.net.cut(now, other, one);
            }
            9 => {
                self.net.restore_path(path);
                self.healed_at = now;
            }
            _ => {
                self.net.restore();
                self.healed_at = now;
            }
        }
    }

    /// Starts all nodes and repairs all paths, then checks that all nodes connect and that every message arrives.
    fn heal(&mut self) {
        self.net.restore();
        for id in self.ids() {
            if self.nodes[&id].links.is_none() {
                self.start(id);
            }
        }

        // If one of a handshake's five datagrams is lost, the handshake restarts up to four keepalives later.
        let dead_times = if self.net.weather.loss_per_mille == 0 { 2 } else { 10 };
        self.run(dead_times * DEADTIME);

        let ids = self.ids();
        let pairs: BTreeSet<_> =
            ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b))).filter(|(a, b)| a != b).collect();
        for &(a, b) in &pairs {
            assert!(
                self.nodes[&a].associations.contains_key(&b),
                "{a} has no association with {b} after all faults were repaired"
            );
            assert!(self.send_message(a, b, 5000));
        }

        let end = self.now() + 2000 * MS;
        while self.now() < end && !self.nodes.values().all(|n| n.links.as_ref().unwrap().is_flushed()) {
            self.run(20 * MS);
        }

        for &(a, b) in &pairs {
            let from = &self.nodes[&a].associations[&b];
            let to = &self.nodes[&b].associations[&a];
            assert_eq!(to.source, Some((self.nodes[&a].current_incarnation, from.count)));
            assert_eq!(from.sent, to.next, "not all messages from {a} arrived at {b}");
        }
    }
}

fn run_scenario(seed: u64) -> (u64, u64) {
    let mut random = SeededRandom::new(!seed);
    let n = 2 + random.below(3) as u32;
    let paths = 1 + random.below(3) as usize;
    let conditions = network_conditions(random.pick(&[0, 10, 100]), random.below(50), random.below(300));
    let mut world = World::new(n, paths, seed, conditions, random.below(200));

    for _ in 0..12 {
        let until = world.now() + world.random.time(Duration::ZERO, 600 * MS);
        while world.now() < until {
            world.send_random_messages();
            world.run(until.since(world.now()).min(10 * MS));
        }

        world.inject_fault();
    }

    world.heal();
    (world.trace.hash(), world.delivered)
}

#[test]
fn messages_arrive_once_and_in_order_under_faults_long_running() {
    // SEEDS=10000 takes a few minutes.
    let mut delivered = 0;
    each_seed(200, |seed| delivered += run_scenario(seed).1);
    assert!(delivered > 50 * seeds(200).count() as u64, "only {delivered} messages arrived");
}

#[test]
fn simulation_is_deterministic_per_seed() {
    for seed in 1000..1005 {
        assert_eq!(run_scenario(seed), run_scenario(seed), "seed {seed}");
    }
    assert_ne!(run_scenario(1), run_scenario(2));
}

#[test]
fn lossy_network_alone_breaks_no_association() {
    for seed in 0..20 {
        let mut world = World::new(3, 2, seed, network_conditions(100, 50, 300), 100);
        world.run(500 * MS);

        let downs = world.downs;
        for _ in 0..200 {
            world.send_random_messages();
            world.run(10 * MS);
        }

        assert_eq!(world.downs, downs, "seed {seed}");
        world.heal();
    }
}

#[test]
fn rekeying_succeeds_on_lossy_network() {
    for seed in 0..8 {
        let mut world = World::new(2, 1, seed, network_conditions(200, 50, 300), 0);
        world.run(599_000 * MS);

        let downs = world.downs;
        for _ in 0..300 {
            world.send_random_messages();
            world.run(10 * MS);
        }

        assert_eq!(world.downs, downs, "seed {seed}");
        world.heal();
    }
}
