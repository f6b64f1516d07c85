//! Simulates two nodes on a network that is slow, drops connections and is temporarily unreachable. In the end, both must have
//! the same two connections, or both must be in StandAlone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use replicator_formats::wire::packet::ConnectFlags;
use replicator_formats::wire::{AfterSb0pri, AlgorithmName};
use world::streams::{Arrival, LinkId, LinkSide, StreamConfig};
use world::{RandomExt, StreamNetwork, Timeline, TimelineStep, each_seed};

use super::super::{
    Handshake, HandshakeAction, HandshakeConfig, HandshakeOutcome, NegotiatedSockets, ReconnectDecision,
    SocketId,
};
use super::stock_model::StockNodeModel;
use super::{config, with_secret};

#[derive(Clone, Copy)]
enum SimEvent {
    /// A node starts a new handshake.
    Start(usize),
    /// A connection from `from` reaches the other node, if that node is listening.
    ConnectArrives { from: usize, attempt: u64 },
    /// `from` learns the result of its connection attempt.
    ConnectResult { from: usize, attempt: u64, link: Option<LinkId> },
    /// All links break.
    LinksDown,
    /// From now on, connection attempts succeed or fail.
    Reachable(bool),
    /// Connected nodes ping each other, and restart the handshake if there is no reply.
    Ping,
}

/// Plinth's state machine, or the model of a stock node.
#[derive(Debug)]
enum HandshakeImpl {
    Plinth(Box<Handshake>),
    Stock(Box<StockNodeModel>),
}

macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
        impl HandshakeImpl {
            $(fn $name(&mut self $(, $argument: $kind)*) $(-> $result)? {
                match self {
                    HandshakeImpl::Plinth(handshake) => handshake.$name($($argument),*),
                    HandshakeImpl::Stock(handshake) => handshake.$name($($argument),*),
                }
            })*
        }
    };
}

delegate! {
    fn poll_action() -> Option<HandshakeAction>;
    fn bytes_to_read(conn: SocketId) -> usize;
    fn handle_connected(now: Mono, entropy: &mut dyn Entropy, conn: SocketId);
    fn handle_connect_failed(now: Mono, entropy: &mut dyn Entropy);
    fn handle_accepted(now: Mono, conn: SocketId);
    fn handle_received(now: Mono, entropy: &mut dyn Entropy, conn: SocketId, bytes: &[u8]);
    fn handle_closed(now: Mono, entropy: &mut dyn Entropy, conn: SocketId);
    fn handle_deadline(now: Mono, entropy: &mut dyn Entropy);
}

impl HandshakeImpl {
    fn next_deadline(&self) -> Mono {
        match self {
            HandshakeImpl::Plinth(handshake) => handshake.next_deadline(),
            HandshakeImpl::Stock(handshake) => handshake.next_deadline(),
        }
    }
}

enum SimNodeState {
    Waiting,
    Connecting(HandshakeImpl),
    Connected(Box<NegotiatedSockets>),
    StandAlone(String),
}

struct SimNode {
    config: HandshakeConfig,
    state: SimNodeState,
    /// Counts the node's attempts, so that results of an earlier attempt are ignored.
    attempts: u64,
    /// For each link: this node's side, the unread bytes, and whether the link has closed.
    links: BTreeMap<LinkId, (LinkSide, VecDeque<u8>, bool)>,
    /// Links that broke before the node learned that they were established.
    closed_early: BTreeSet<LinkId>,
}

struct HandshakeSimulation {
    time: Timeline<SimEvent>,
    net: StreamNetwork,
    random: SeededRandom,
    nodes: [SimNode; 2],
    /// The node that initiated each link.
    initiators: BTreeMap<LinkId, usize>,
    reachable: bool,
    latency: Duration,
}

fn conn(link: LinkId) -> SocketId {
    SocketId(link.0)
}

impl HandshakeSimulation {
    fn new(seed: u64, configs: [HandshakeConfig; 2]) -> HandshakeSimulation {
        let mut random = SeededRandom::new(seed);
        let latency = Duration::from_micros(50 + random.below(1 << (6 + random.clone().below(12))));
        let stream = StreamConfig {
            min: latency,
            max: latency * 2,
            slow_one_in: [0, 20][random.below(2) as usize],
            fragment_bytes_max: 1 + random.below(100),
            ..StreamConfig::default()
        };

        let node = |config| SimNode {
            config,
            state: SimNodeState::Waiting,
            attempts: 0,
            links: BTreeMap::new(),
            closed_early: BTreeSet::new(),
        };

        let nodes = configs.map(node);
        let net = StreamNetwork::new(stream, seed);
        let mut world = HandshakeSimulation {
            time: Timeline::default(),
            net,
            random,
            nodes,
            initiators: BTreeMap::new(),
            reachable: true,
            latency,
        };

        let max_start_offset =
            [Duration::ZERO, latency, Duration::from_secs(3)][world.random.below(3) as usize];
        let second = world.random.time(Duration::ZERO, max_start_offset);
        world.time.at(Mono::ZERO, SimEvent::Start(0));
        world.time.after(second, SimEvent::Start(1));
        world.time.after(Duration::from_secs(10), SimEvent::Ping);
        world
    }

    /// Schedules link cuts and network outages during the first 30 s.
    fn schedule_faults(&mut self) {
        for _ in 0..self.random.below(4) {
            let at = self.random.time(Duration::ZERO, Duration::from_secs(30));
            if self.random.one_in(2) {
                self.time.after(at, SimEvent::LinksDown);
            } else {
                let until = self.random.time(at, Duration::from_secs(30));
                self.time.after(at, SimEvent::Reachable(false));
                self.time.after(until, SimEvent::Reachable(true));
            }
        }
        self.time.after(Duration::from_secs(30), SimEvent::Reachable(true));
    }

    fn run(&mut self, until: Duration) {
        loop {
            let deadlines = self.nodes.iter().map(|node| match &node.state {
                SimNodeState::Connecting(handshake) => handshake.next_deadline(),
                _ => Mono::NEVER,
            });

            let deadline = deadlines.min().unwrap_or(Mono::NEVER).min(self.net.next_due());
            match self.time.next(deadline, Mono::ZERO + until) {
                TimelineStep::Event(event) => self.handle_event(event),
                TimelineStep::Deadline => self.handle_timers_and_arrivals(),
                TimelineStep::Finished => return,
            }

            for node in 0..2 {
                self.run_node(node);
            }
        }
    }

    fn handle_event(&mut self, event: SimEvent) {
        let now = self.time.now();
        match event {
            SimEvent::Start(node) => {
                self.nodes[node].attempts += 1;
                let config = self.nodes[node].config.clone();

                // A stock node's offer has no Plinth extension.
                let handshake = match config.offer.plinth {
                    Some(_) => HandshakeImpl::Plinth(Box::new(Handshake::new(now, config))),
                    None => HandshakeImpl::Stock(Box::new(StockNodeModel::new(config))),
                };

                self.nodes[node].state = SimNodeState::Connecting(handshake);
            }
            SimEvent::ConnectArrives { from, attempt } => {
                let peer = &mut self.nodes[1 - from];
                let link = match &mut peer.state {
                    SimNodeState::Connecting(handshake) if self.reachable => {
                        let link = self.net.connect();
                        self.initiators.insert(link, from);
                        peer.links.insert(link, (LinkSide::Callee, VecDeque::new(), false));
                        handshake.handle_accepted(now, conn(link));
                        Some(link)
                    }
                    _ => None,
                };

                self.time.after(self.latency, SimEvent::ConnectResult { from, attempt, link });
            }
            SimEvent::ConnectResult { from, attempt, link } => {
                let node = &mut self.nodes[from];
                match (&mut node.state, link) {
                    (SimNodeState::Connecting(handshake), Some(link)) if node.attempts == attempt => {
                        let ended = node.closed_early.remove(&link);
                        node.links.insert(link, (LinkSide::Caller, VecDeque::new(), ended));
                        handshake.handle_connected(now, &mut self.random, conn(link));
                    }
                    (SimNodeState::Connecting(handshake), None) if node.attempts == attempt => {
                        handshake.handle_connect_failed(now, &mut self.random);
                    }
                    (_, Some(link)) => self.net.close(now, link, LinkSide::Caller),
                    _ => {}
                }
            }
            SimEvent::LinksDown => {
                let links: Vec<LinkId> = self.net.links().collect();
                for link in links {
                    let noticed_at =
                        [0, 1].map(|_| now + self.random.time(Duration::ZERO, Duration::from_secs(1)));
                    self.net.cut(link, noticed_at[0], noticed_at[1]);
                }
            }
            SimEvent::Reachable(reachable) => self.reachable = reachable,
            SimEvent::Ping => {
                self.time.after(Duration::from_secs(10), SimEvent::Ping);
                for node in 0..2 {
                    let [own, peer] = [node, 1 - node].map(|n| &self.nodes[n].links);
                    if !own.keys().all(|link| peer.contains_key(link)) {
                        self.handle_connection_loss(node);
                    }
                }
            }
        }
    }

    /// A connected node notices that its connection is lost, and restarts the handshake as its replication state machine would.
    fn handle_connection_loss(&mut self, node: usize) {
        if let SimNodeState::Connected(connected) = &self.nodes[node].state {
            let open = [connected.data, connected.meta].map(|conn| LinkId(conn.0));
            for link in open {
                self.close(node, link);
            }

            self.nodes[node].state = SimNodeState::Waiting;
            self.time.after(Duration::from_secs(1), SimEvent::Start(node));
        }
    }

    fn handle_timers_and_arrivals(&mut self) {
        let now = self.time.now();
        for (link, side, arrival) in self.net.arrivals(now) {
            let owner = self.owner(link, side);
            let node = &mut self.nodes[owner];
            let Some((_, bytes, ended)) = node.links.get_mut(&link) else {
                node.closed_early.insert(link);
                continue;
            };

            match arrival {
                Arrival::Bytes(more) => bytes.extend(more),
                Arrival::Closed => *ended = true,
            }
        }

        for node in &mut self.nodes {
            if let SimNodeState::Connecting(handshake) = &mut node.state
                && handshake.next_deadline() <= now
            {
                handshake.handle_deadline(now, &mut self.random);
            }
        }
    }

    /// Returns the node at the given end of a link.
    fn owner(&self, link: LinkId, side: LinkSide) -> usize {
        let caller = self.initiators[&link];
        if side == LinkSide::Caller { caller } else { 1 - caller }
    }

    /// Feeds a node's state machine the input that it accepts, and runs its actions.
    fn run_node(&mut self, node: usize) {
        let now = self.time.now();
        loop {
            self.feed(node);
            let SimNodeState::Connecting(handshake) = &mut self.nodes[node].state else { return };
            let Some(action) = handshake.poll_action() else { return };
            match action {
                HandshakeAction::Connect => {
                    let attempt = self.nodes[node].attempts;
                    self.time.after(self.latency, SimEvent::ConnectArrives { from: node, attempt });
                }
                HandshakeAction::Send(to, bytes) => {
                    let link = LinkId(to.0);
                    let Some((side, ..)) = self.nodes[node].links.get(&link) else { continue };
                    self.net.send(now, link, *side, &bytes);
                }
                HandshakeAction::Close(conn) => self.close(node, LinkId(conn.0)),
                HandshakeAction::Done(HandshakeOutcome::Connected(connected)) => {
                    let open = [connected.data, connected.meta].map(|conn| LinkId(conn.0));
                    let links = &self.nodes[node].links;
                    assert!(links.keys().all(|link| open.contains(link)), "a connection was leaked");
                    self.nodes[node].state = SimNodeState::Connected(connected);
                }
                HandshakeAction::Done(HandshakeOutcome::Failed { reason, next }) => {
                    assert!(self.nodes[node].links.is_empty(), "all connections are closed: {reason}");
                    self.nodes[node].state = SimNodeState::Waiting;

                    match next {
                        ReconnectDecision::Retry(pause) => {
                            self.time.after(pause, SimEvent::Start(node));
                        }
                        ReconnectDecision::StandAlone => {
                            self.nodes[node].state = SimNodeState::StandAlone(reason.to_string());
                        }
                    }
                }
            }
        }
    }

    fn close(&mut self, node: usize, link: LinkId) {
        if let Some((side, ..)) = self.nodes[node].links.remove(&link) {
            self.net.close(self.time.now(), link, side);
        }
    }

    /// Delivers as many bytes as the state machine accepts. Afterwards, reports any link that has closed.
    fn feed(&mut self, node: usize) {
        let now = self.time.now();
        let links: Vec<LinkId> = self.nodes[node].links.keys().copied().collect();
        for link in links {
            let SimNode { state, links, .. } = &mut self.nodes[node];
            let Some((_, bytes, ended)) = links.get_mut(&link) else { continue };

            match state {
                SimNodeState::Connecting(handshake) => {
                    while let n @ 1.. = handshake.bytes_to_read(conn(link)).min(bytes.len()) {
                        let piece: Vec<u8> = bytes.drain(..n).collect();
                        handshake.handle_received(now, &mut self.random, conn(link), &piece);
                    }
                    // A stock node sees a close only after it has read all earlier bytes, whether it wants them or not.
                    if *ended && (bytes.is_empty() || matches!(handshake, HandshakeImpl::Plinth(_))) {
                        links.remove(&link);
                        handshake.handle_closed(now, &mut self.random, conn(link));
                    }
                }
                SimNodeState::Connected(_) if *ended => return self.handle_connection_loss(node),
                _ => {}
            }
        }
    }

    /// Asserts that both nodes have the same two connections in the same roles.
    fn check_connected(&self) {
        let [SimNodeState::Connected(one), SimNodeState::Connected(two)] =
            self.nodes.each_ref().map(|node| &node.state)
        else {
            let states = self.nodes.each_ref().map(|node| match &node.state {
                SimNodeState::Waiting => "waiting".to_owned(),
                SimNodeState::Connecting(handshake) => format!("{handshake:?}"),
                SimNodeState::Connected(_) => "connected".to_owned(),
                SimNodeState::StandAlone(message) => format!("StandAlone: {message}"),
            });
            panic!("after {:?}: {states:#?}", self.time.now());
        };

        assert_eq!((one.data, one.meta), (two.data, two.meta));
        assert_ne!(one.resolves_conflicts, two.resolves_conflicts, "exactly one node must resolve conflicts");
        assert_eq!((one.negotiated, one.sends), (two.negotiated, two.receives));

        let both_plinth = self.nodes.iter().all(|node| node.config.offer.plinth.is_some());
        assert_eq!(one.negotiated.plinth.is_some(), both_plinth);
    }
}

#[test]
fn two_nodes_eventually_connect_despite_faults() {
    each_seed(300, |seed| {
        let config = if seed % 2 == 0 { config() } else { with_secret("one secret") };
        let mut world = HandshakeSimulation::new(seed, [config.clone(), config]);
        world.schedule_faults();
        world.run(Duration::from_secs(150));
        world.check_connected();
    });
}

#[test]
fn node_connects_to_stock_drbd_despite_faults() {
    each_seed(300, |seed| {
        let mut stock = config();
        stock.offer.plinth = None;

        let ours = if seed % 10 == 0 { stock.clone() } else { config() };
        let mut world =
            HandshakeSimulation::new(seed, if seed % 2 == 0 { [ours, stock] } else { [stock, ours] });
        world.schedule_faults();
        world.run(Duration::from_secs(200));
        world.check_connected();
    });
}

#[test]
fn handshake_succeeds_on_first_attempt_without_faults() {
    let mut tenths = Vec::new();
    each_seed(200, |seed| {
        let mut world = HandshakeSimulation::new(seed, [config(), config()]);
        world.net.config.slow_one_in = 0;

        let both_connected = |world: &HandshakeSimulation| {
            world.nodes.iter().all(|node| matches!(node.state, SimNodeState::Connected(_)))
        };

        let connected_after = (1..150).find(|tenths| {
            world.run(Duration::from_millis(tenths * 100));
            both_connected(&world)
        });

        tenths.push(connected_after.expect("connected within 15 s"));
        world.check_connected();
        assert!(world.nodes.iter().all(|node| node.attempts == 1));
    });

    tenths.sort_unstable();
    let median = tenths[tenths.len() / 2];
    assert!(median <= 20 || tenths.len() < 100, "the median is {median} tenths of a second");
}

#[test]
fn temporary_two_primaries_for_migration_does_not_block_connect() {
    each_seed(40, |seed| {
        let mut migrating = config();
        migrating.settings.two_primaries = true;
        migrating.settings.flags = ConnectFlags::LENT;

        let configs = if seed % 2 == 0 { [migrating, config()] } else { [config(), migrating] };
        let mut world = HandshakeSimulation::new(seed, configs);
        world.run(Duration::from_secs(120));
        world.check_connected();
    });
}

#[test]
fn mismatched_settings_leave_both_nodes_standalone() {
    let name = |name| AlgorithmName::new(name).unwrap();
    let mut changed = [(); 5].map(|()| config());
    changed[0].settings.two_primaries = true;
    changed[1].settings.integrity = name("sha1");
    changed[2].settings.after_sb_0pri = AfterSb0pri::DiscardLocal;
    changed[3] = with_secret("another");
    changed[4].offer.max = 95;

    each_seed(60, |seed| {
        let mut ours = config();
        let other = changed[seed as usize % 5].clone();

        match seed % 5 {
            3 => ours = with_secret("one"),
            4 => ours.offer.min = 96,
            _ => {}
        }

        let mut world = HandshakeSimulation::new(seed, [ours, other]);
        world.run(Duration::from_secs(120));

        for node in &world.nodes {
            assert!(
                matches!(&node.state, SimNodeState::StandAlone(message) if !message.is_empty()),
                "seed {seed}"
            );
        }
    });
}

#[test]
fn mirrored_split_brain_policies_are_compatible() {
    let mut one = config();
    let mut two = config();
    one.settings.after_sb_0pri = AfterSb0pri::DiscardLocal;
    two.settings.after_sb_0pri = AfterSb0pri::DiscardRemote;

    let mut world = HandshakeSimulation::new(1, [one, two]);
    world.run(Duration::from_secs(60));
    world.check_connected();
}
