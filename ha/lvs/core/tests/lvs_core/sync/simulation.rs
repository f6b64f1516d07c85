//! Simulated directors with their tables, and the network between them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono, NodeId};
use lvs_core::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport, SyncView};
use lvs_core::model::{
    Connection, Family, Flows, ForwardMethod, ForwardingInfo, PacketInfo, PacketVerdict, Persistence, Plane,
    Protocol, Scheduler, Server, Service, ServiceKey, TcpFlags, Tuple,
};
use lvs_core::sync::{Notice, SyncStateMachine};
use lvs_core::table::Table;
use world::{DatagramNetwork, NetworkConditions, Timeline, TimelineStep};

pub const SYN: u8 = TcpFlags::SYN;
pub const ACK: u8 = TcpFlags::ACK;
/// TCP with NAT, UDP with direct routing, TCP with full NAT, and TCP with persistence.
pub const PORTS: [u16; 4] = [80, 53, 81, 443];
pub const PERSISTENCE_S: u32 = 20;

pub fn tuple(port: u16, client: u32, source_port: u16) -> Tuple {
    let protocol = if port == 53 { Protocol::Udp } else { Protocol::Tcp };
    let source = ((0x0b00_0000 + client).to_be_bytes(), source_port).into();
    Tuple { protocol, source, destination: ([192, 0, 2, 1], port).into() }
}

pub fn key(port: u16) -> ServiceKey {
    let Tuple { protocol, destination, .. } = tuple(port, 0, 0);
    ServiceKey::Port { protocol, address: destination }
}

pub fn address(node: usize) -> SocketAddr {
    DatagramNetwork::address(id(node), 0)
}

pub fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

pub struct SimulatedDirector {
    pub table: Table,
    pub state_machine: SyncStateMachine,
    pub log: Vec<Notice>,
    next_maintenance: Mono,
}

pub struct SimulatedSite {
    pub time: Timeline<(usize, usize, Vec<u8>)>,
    pub net: DatagramNetwork,
    pub random: SeededRandom,
    pub directors: BTreeMap<usize, SimulatedDirector>,
    /// The key for directors that start from now on.
    pub key: Option<&'static [u8]>,
    pub capacity: u32,
    pub bytes_max: u16,
    /// If `Some`, records each datagram sent, with its sender.
    pub recorded: Option<Vec<(usize, Vec<u8>)>>,
    pub in_flight_max: usize,
    in_flight: usize,
    nodes: usize,
    is_group: bool,
}

impl SimulatedSite {
    pub fn new(seed: u64, nodes: usize, is_group: bool, conditions: NetworkConditions) -> SimulatedSite {
        SimulatedSite {
            time: Timeline::starting(Mono::from_nanos(1 << 50)),
            net: DatagramNetwork::new(1, conditions),
            random: SeededRandom::new(seed),
            directors: BTreeMap::new(),
            key: None,
            capacity: 1 << 14,
            bytes_max: 0,
            recorded: None,
            in_flight_max: 0,
            in_flight: 0,
            nodes,
            is_group,
        }
    }

    /// Creates two directors in one multicast group that have discovered each other.
    pub fn pair(key: Option<&'static [u8]>) -> SimulatedSite {
        let mut site = SimulatedSite { key, ..SimulatedSite::new(1, 2, true, NetworkConditions::RELIABLE) };
        site.start(0);
        site.start(1);
        site.run(1100);
        site
    }

    pub fn start(&mut self, node: usize) {
        let mut table = Table::new(self.capacity, self.random.next_u64());
        for (port, forward) in PORTS.into_iter().zip([
            ForwardMethod::Nat,
            ForwardMethod::Route,
            ForwardMethod::FullNat,
            ForwardMethod::Nat,
        ]) {
            let persistence = (port == 443)
                .then_some(Persistence { timeout_s: PERSISTENCE_S, mask: Family::Inet.mask(32) });
            let local_addresses = vec![[10, 1, 0, 200].into()];
            table
                .set_service(&Service {
                    persistence,
                    local_addresses,
                    ..Service::new(key(port), Scheduler::Rr)
                })
                .unwrap();

            for n in 1..=5 {
                table.set_server(&key(port), &Server::new(([10, 1, 0, n], port).into(), forward, 1)).unwrap();
            }
        }

        let transport = if self.is_group {
            SyncTransport::Group { interface: "eth0".into(), address: IPVS_SYNC_GROUP, ttl: 1 }
        } else {
            SyncTransport::Peers {
                local: address(node),
                peers: (0..self.nodes).filter(|n| *n != node).map(address).collect(),
            }
        };

        let settings = SyncSettings { id: 7, transport, bytes_max: self.bytes_max };
        let now = self.time.now();
        let state_machine = SyncStateMachine::new(&settings, self.key, self.random.next_u64(), now);
        self.directors
            .insert(node, SimulatedDirector { table, state_machine, log: Vec::new(), next_maintenance: now });
    }

    pub fn director(&mut self, node: usize) -> &mut SimulatedDirector {
        self.directors.get_mut(&node).unwrap()
    }

    pub fn view(&self, node: usize) -> SyncView {
        self.directors[&node].state_machine.view(self.time.now())
    }

    pub fn has_logged(&self, node: usize, is_warning: bool, expected: &str) -> bool {
        self.directors[&node]
            .log
            .iter()
            .any(|notice| notice.is_warning == is_warning && notice.text.contains(expected))
    }

    pub fn connections(&mut self, node: usize) -> Vec<Connection> {
        let mut found = Vec::new();
        let mut next = Some(0);
        let now = self.time.now();

        while let Some(from) = next {
            next = self.director(node).table.walk(from, now, &mut found).unwrap();
        }

        found.sort_by_key(|c| c.tuple);
        found
    }

    pub fn entries(&mut self, node: usize) -> u64 {
        self.director(node).table.path().entries
    }

    pub fn send(&mut self, node: usize, tuple: Tuple, flags: u8) -> Option<ForwardingInfo> {
        let packet = PacketInfo { tuple, flags: TcpFlags(flags), mark: 0, bytes: 64 };
        let now = self.time.now();
        if let PacketVerdict::Forward(found) = self.director(node).table.packet(&packet, now) {
            Some(found.forwarding)
        } else {
            None
        }
    }

    pub fn connect(&mut self, node: usize, tuple: Tuple) -> ForwardingInfo {
        self.send(node, tuple, SYN);
        self.send(node, tuple, ACK).unwrap()
    }

    /// Delivers a datagram immediately.
    pub fn deliver(&mut self, from: SocketAddr, to: usize, bytes: &[u8]) {
        if let Some(director) = self.directors.get_mut(&to) {
            director.state_machine.receive(from, bytes, self.time.now());
            self.step_node(to);
        }
    }

    fn step_node(&mut self, node: usize) {
        let now = self.time.now();
        let director = self.directors.get_mut(&node).unwrap();
        if now >= director.next_maintenance {
            director.table.maintain(now).unwrap();
            director.next_maintenance = now + Duration::from_millis(250);
        }

        director.state_machine.exchange_with_plane(&mut director.table, now);
        director.log.extend(std::iter::from_fn(|| director.state_machine.notice()));

        while let Some((to, bytes)) = director.state_machine.transmit(now) {
            assert!(bytes.len() <= if self.bytes_max == 0 { 1232 } else { self.bytes_max.into() });
            for other in (0..self.nodes)
                .filter(|other| *other != node && [IPVS_SYNC_GROUP, address(*other)].contains(&to))
            {
                for delay in self.net.delivery_delays(now, id(node), id(other), 0, &mut self.random) {
                    self.time.after(delay, (node, other, bytes.clone()));
                    self.in_flight += 1;
                }
            }

            for recorded in self.recorded.iter_mut() {
                recorded.push((node, bytes.clone()));
            }
        }

        self.in_flight_max = self.in_flight_max.max(self.in_flight);
    }

    pub fn run(&mut self, ms: u64) {
        let until = self.time.now() + Duration::from_millis(ms);
        loop {
            let first = self
                .directors
                .iter()
                .map(|(node, director)| (director.state_machine.deadline(), *node))
                .min();

            let (deadline, node) = first.unwrap_or((Mono::NEVER, 0));
            match self.time.next(deadline, until) {
                TimelineStep::Deadline => self.step_node(node),
                TimelineStep::Event((from, to, bytes)) => {
                    self.in_flight -= 1;
                    self.deliver(address(from), to, &bytes);
                }
                TimelineStep::Finished => return,
            }
        }
    }

    /// Runs until the node has the complete table, and returns the elapsed milliseconds.
    pub fn run_until_synced(&mut self, node: usize) -> u64 {
        let mut ms = 0;
        while !self.directors[&node].state_machine.is_synced() {
            self.run(1);
            ms += 1;
            assert!(ms < 130_000);
        }
        ms
    }
}
