//! Differential tests of the BPF programs against `lvs_table` and `lvs_packet`. The same changes and packets must produce the
//! same verdicts, bytes, counters and entries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use base::random::SeededRandom;
use base::{Entropy, Mono};
use lvs_core::model::{
    Connection, ExpireScope, Family, FlowState, Flows, ForwardMethod, PacketInfo, PacketVerdict, Persistence,
    Plane, Protocol, Scheduler, SchedulerFlags, Scheduling, Server, Service, ServiceKey, TcpFlags, Timeouts,
    Tunnel, TunnelChecksum, Tuple,
};
use lvs_core::packet::{
    Forwarder, ForwarderContext, OutputPackets, PacketEgress, PacketOrigin, RouteInfo, RouteLookup, build,
};
use lvs_core::table::Table;
use lvs_paths::bpf::sys::ProgramType;
use lvs_paths::bpf::{Accelerator, AcceleratorOptions, Hook};

use crate::bpf::hosts::TestHost;

const STEPS: usize = 2500;
const ROUTER: [u8; 6] = [2, 0, 0, 0, 0, 0xfe];
const SYN: u8 = TcpFlags::SYN;
const ACK: u8 = TcpFlags::ACK;

/// Creates a director whose clients are behind a router on `front`. Servers 1 to 8 are on `back`, server 9 never responds there,
/// and all other servers are routed through server 1.
pub fn director() -> TestHost {
    let net = TestHost::new();
    net.sh("for side in front:1 back:2; do name=${side%:*} n=${side#*:}
            ip link add $name address 2:0:0:0:$n:0 type veth peer name $name-peer
            ip address add 10.$n.0.254/24 dev $name; ip address add fd0$n::fe/64 dev $name
            ip link set $name up; ip link set $name-peer up; ethtool -K $name-peer gro on
        done
        (for n in 1 2 3 4 5 6 7 8; do for ip in 10.2.0. fd02::; do echo neighbour add $ip$n lladdr 2:0:0:0:0:$n dev back; done; done
        for ip in 10.1.0.1 fd01::1; do echo neighbour add $ip lladdr 2:0:0:0:0:fe dev front; echo route add default via $ip; done
        echo route add 10.3.0.0/16 via 10.2.0.1) | ip -batch -");

    net.wait_for_addresses();
    net
}

pub fn open(net: &TestHost, hook: Hook, capacity: u32) -> Accelerator {
    open_with(net, hook, capacity, Scheduling::BeforeFirewall)
}

fn open_with(net: &TestHost, hook: Hook, capacity: u32, scheduling: Scheduling) -> Accelerator {
    let settings = AcceleratorOptions { hook, interfaces: Vec::new(), capacity, scheduling };
    let mut plane = net.in_namespace(|| Accelerator::open(&settings).unwrap_or_else(|e| panic!("{e}")));
    plane.maintain(Mono::ZERO).unwrap();
    plane
}

pub fn ip(family: Family, net: u8, host: u8) -> IpAddr {
    match family {
        Family::Inet => [10, net, 0, host].into(),
        Family::Inet6 => [0xfd00 + u16::from(net), 0, 0, 0, 0, 0, 0, host.into()].into(),
    }
}

pub fn frame(packet: &[u8]) -> Vec<u8> {
    let kind: &[u8] = if packet[0] >> 4 == 4 { &[8, 0] } else { &[0x86, 0xdd] };
    [&[0; 6], &ROUTER[..], kind, packet].concat()
}

/// Runs the program on a frame. Returns the forwarded frame, `Err(true)` if it was dropped, or `Err(false)` if it was passed to
/// the kernel.
pub fn run(plane: &mut Accelerator, hook: ProgramType, frame: &[u8], now: Mono) -> Result<Vec<u8>, bool> {
    let mut out = vec![0; 2048];
    let run = plane.test_run(hook, frame, &mut out, 1, now).unwrap();
    out.truncate(run.bytes);

    match (hook, run.verdict) {
        (ProgramType::Xdp, 4) | (ProgramType::Tc, 7) => Ok(out),
        (ProgramType::Xdp, 1) | (ProgramType::Tc, 2) => Err(true),
        (ProgramType::Xdp, 2) | (ProgramType::Tc, u32::MAX) => {
            assert_eq!(out, frame, "a passed frame must not be modified");
            Err(false)
        }
        other => panic!("{other:?}"),
    }
}

pub fn walk(plane: &mut dyn Plane, now: Mono) -> Vec<Connection> {
    let mut all = Vec::new();
    let mut at = Some(0);
    while let Some(from) = at {
        at = plane.walk(from, now, &mut all).unwrap();
    }

    all.sort_by_key(|one| (one.tuple, one.is_template));
    all
}

struct MockRoutes;

impl RouteLookup for MockRoutes {
    fn to(&mut self, to: IpAddr) -> Option<RouteInfo> {
        Some(RouteInfo { source: ip(Family::of(to), 2, 254), mtu: 1500, is_local: false })
    }
}

/// A source of expected verdicts: those of the reference table, but with the full NAT source addresses that the program chose.
struct Oracle<'a> {
    table: &'a mut Table,
    plane: &'a mut Accelerator,
    /// The packet's tuple as the table knows it, which differs for a reply under full NAT.
    tuple: Tuple,
}

impl Flows for Oracle<'_> {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        let mut verdict = self.table.packet(&PacketInfo { tuple: self.tuple, ..*packet }, now);
        if let PacketVerdict::Forward(found) = &mut verdict
            && found.forwarding.local.is_some()
        {
            found.forwarding.local = self.plane.find(&packet.tuple, now).unwrap().forwarding.local;
        }
        verdict
    }

    fn find(&mut self, _: &Tuple, _: Mono) -> Option<lvs_core::model::FlowMatch> {
        None
    }
}

struct DifferentialPair {
    table: Table,
    plane: Accelerator,
    random: SeededRandom,
    now: Mono,
    keys: Vec<ServiceKey>,
    scheduler: Scheduler,
    /// The tuples of the most recent client packets.
    recent: Vec<Tuple>,
    /// The number of packets that the programs forwarded themselves.
    fast_path_packets: usize,
}

/// Masks the full NAT source addresses, because each data plane chooses them independently.
fn without_local(all: Vec<Connection>) -> Vec<Connection> {
    all.into_iter().map(|one| Connection { local: one.local.map(|_| one.server), ..one }).collect()
}

/// Clears the outer IP header's identification field, which is also random.
fn without_id(mut packet: Vec<u8>) -> Vec<u8> {
    if packet[0] == 0x45 && packet[12..16] == [10, 2, 0, 254] {
        let header = packet[..20].to_vec();
        build::set_header_checksum(&mut packet);
        assert_eq!(packet[..20], header);

        packet[4..6].fill(0);
        build::set_header_checksum(&mut packet);
    }
    packet
}

impl DifferentialPair {
    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn one_in(&mut self, bound: usize) -> bool {
        self.below(bound) == 0
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn key(&mut self) -> ServiceKey {
        self.pick(&self.keys.clone())
    }

    fn apply_to_both<T: PartialEq + std::fmt::Debug>(
        &mut self,
        context: &str,
        change: impl Fn(&mut dyn Plane) -> T,
    ) -> T {
        let actual = change(&mut self.plane);
        let reference = change(&mut self.table);
        assert_eq!(actual, reference, "{context}");
        actual
    }

    fn set_service(&mut self, key: ServiceKey) {
        let scheduler = if self.one_in(6) { self.pick(&Scheduler::ALL).0 } else { self.scheduler };
        let bits = if key.family() == Family::Inet { [32, 31] } else { [128, 127] };
        let persistence =
            Persistence { timeout_s: self.pick(&[7, 300]), mask: key.family().mask(self.pick(&bits)) };

        let service = Service {
            flags: SchedulerFlags { fallback: self.one_in(2), port: self.one_in(2), third: self.one_in(2) },
            persistence: self.one_in(4).then_some(persistence),
            // Under full NAT, a one-packet entry's source address would be gone before the test could query it.
            one_packet: key.port() == 53 && self.one_in(2),
            local_addresses: (0..self.below(3)).map(|n| ip(key.family(), 2, 200 + n as u8)).collect(),
            ..Service::new(key, scheduler)
        };

        self.apply_to_both("set_service", |plane| plane.set_service(&service)).unwrap();
    }

    /// Returns a random server that no other service shares. A shared server could give two connections the same reply tuple, and the
    /// program hands that tuple back to the older connection only on that connection's next packet.
    fn server(&mut self, key: ServiceKey) -> Server {
        let gue = |checksum| ForwardMethod::Tunnel(Tunnel::Gue { port: 6080, checksum });
        let gre = |checksum| ForwardMethod::Tunnel(Tunnel::Gre { checksum });
        let tunnels = [
            ForwardMethod::Tunnel(Tunnel::Ipip),
            gre(false),
            gre(true),
            gue(TunnelChecksum::None),
            gue(TunnelChecksum::Outer),
        ];

        let full = if key.port() == 53 { ForwardMethod::Nat } else { ForwardMethod::FullNat };
        let tunnel = self.pick(&tunnels);
        let forward =
            self.pick(&[ForwardMethod::Nat, ForwardMethod::Nat, full, ForwardMethod::Route, tunnel, tunnel]);
        let crosses = matches!(forward, ForwardMethod::Tunnel(_)) && self.one_in(4);
        let family = if (key.family() == Family::Inet) != crosses { Family::Inet } else { Family::Inet6 };

        let port = if key.port() == 0 {
            0
        } else {
            8000 + self.keys.iter().position(|other| *other == key).unwrap() as u16
        };

        let address = SocketAddr::new(ip(family, 2, self.pick(&[1, 2, 3, 4, 5, 9])), port);
        let (upper, lower) = self.pick(&[(0, 0), (0, 0), (0, 0), (4, 0), (6, 2)]);
        Server {
            address,
            forward,
            weight: self.pick(&[0, 1, 1, 2, 3, 4, 6, 100, i32::MAX as u32]),
            upper,
            lower,
        }
    }

    fn change(&mut self) {
        let key = self.key();
        let now = self.now;
        let server = self.server(key);

        match self.below(24) {
            0 => drop(self.apply_to_both("remove_service", |plane| plane.remove_service(&key))),
            1..=4 => self.set_service(key),
            5..=7 => {
                drop(self.apply_to_both("remove_server", |plane| plane.remove_server(&key, server.address)));
            }
            8 | 9 => {
                let scope = self.pick(&[ExpireScope::All, ExpireScope::Unbound]);
                self.apply_to_both("end", |plane| plane.expire_connections(&key, server.address, scope))
                    .unwrap();
            }
            10 => drop(self.apply_to_both("zero", |plane| plane.zero(Some(&key)))),
            11 => {
                let timeouts = Timeouts {
                    tcp: self.pick(&[20, 900]),
                    tcp_fin: self.pick(&[5, 120]),
                    udp: self.pick(&[9, 300]),
                };
                self.apply_to_both("set_timeouts", |plane| plane.set_timeouts(timeouts)).unwrap();
            }
            12..=15 => {
                let synced = self.synced_connection(key, server);
                self.apply_to_both("adopt", |plane| plane.adopt(&[synced], now)).unwrap();
            }
            _ => drop(self.apply_to_both("set_server", |plane| plane.set_server(&key, &server))),
        }
    }

    /// Returns a connection as another director would report it: either a new one, or an update to an existing one.
    fn synced_connection(&mut self, service: ServiceKey, server: Server) -> Connection {
        let tuple = self.tuple(service);
        let state = self.pick(&[FlowState::Established, FlowState::FinWait, FlowState::TimeWait]);
        let mut synced = Connection {
            service,
            tuple,
            server: server.address,
            forward: server.forward,
            local: (server.forward == ForwardMethod::FullNat)
                .then(|| (ip(service.family(), 2, 99), self.below(60_000) as u16).into()),
            state: if tuple.protocol == Protocol::Udp { FlowState::Udp } else { state },
            expires_ms: 0,
            is_template: false,
            is_adopted: false,
        };

        let mut existing = walk(&mut self.table, self.now);
        existing.retain(|one| one.local.is_none());

        if !existing.is_empty() && self.one_in(2) {
            synced = self.pick(&existing);
            synced.state =
                if synced.is_template || synced.state == FlowState::Udp { synced.state } else { state };
        }

        Connection { expires_ms: self.pick(&[0, 4000, 100_000]), is_adopted: self.one_in(5), ..synced }
    }

    fn tuple(&mut self, key: ServiceKey) -> Tuple {
        let source =
            SocketAddr::new(ip(key.family(), 7, 1 + self.below(12) as u8), 40_000 + self.below(6) as u16);
        match key {
            ServiceKey::Port { protocol, address } => {
                let port = if address.port() == 0 { self.pick(&[21, 22]) } else { address.port() };
                Tuple { protocol, source, destination: SocketAddr::new(address.ip(), port) }
            }
            ServiceKey::Mark { family, .. } => {
                let host = 100 + self.below(3) as u8;
                let destination = SocketAddr::new(ip(family, 9, host), host.into());
                Tuple { protocol: self.pick(&[Protocol::Tcp, Protocol::Udp]), source, destination }
            }
        }
    }

    fn build(&mut self, tuple: &Tuple, flags: u8) -> Vec<u8> {
        let data = vec![self.below(256) as u8; self.pick(&[0, 0, 0, 0, 1, 100, 1420])];
        let timestamps = [1, 1, 8, 10, 254, 254, 3, 4, 5, 6, 7, 254];
        let options = self.pick::<&[u8]>(&[
            &[],
            &[],
            &timestamps,
            &timestamps,
            &[2, 4, 5, 180],
            &[1; 32],
            &[1; 36],
            &[1, 254, 3, 0],
            &[3, 9, 0, 0],
        ]);

        let segment = build::Segment {
            flags,
            sequence: self.random.next_u64() as u32,
            acknowledged: 7,
            options,
            data: &data,
        };

        let mut packet = match tuple.protocol {
            Protocol::Tcp => build::tcp(tuple.source, tuple.destination, &segment),
            Protocol::Udp => build::udp(tuple.source, tuple.destination, &data),
        };

        let class = self.below(256) as u8;
        let ttl = self.pick(&[1, 2, 64, 64, 64, 64, 64, 255]);

        if tuple.source.is_ipv6() {
            (packet[0], packet[1], packet[7]) = (0x60 | class >> 4, class << 4, ttl);
        } else {
            (packet[1], packet[6], packet[8]) = (class, self.pick(&[0, 0x40]), ttl);
            if tuple.protocol == Protocol::Udp && self.one_in(4) {
                packet[26..28].fill(0);
            }
        }

        if self.one_in(8) {
            self.corrupt(&mut packet);
        }

        build::set_header_checksum(&mut packet);
        packet
    }

    /// Truncates the packet, or changes a header byte that is not part of its tuple.
    fn corrupt(&mut self, packet: &mut Vec<u8>) {
        let (before, ports_end) = if packet[0] >> 4 == 4 { (1..9, 24) } else { (1..6, 44) };
        match self.below(4) {
            0 => packet.truncate(ports_end + self.below(packet.len() - ports_end)),
            _ => {
                let at =
                    self.pick(&before.chain(ports_end..packet.len().min(ports_end + 40)).collect::<Vec<_>>());
                packet[at] ^= 1 << self.below(8);
            }
        }
    }

    /// Returns the next packet's tuple as the program knows it and as the table knows it, and its TCP flags.
    fn next_packet(&mut self) -> ([Tuple; 2], u8) {
        if self.recent.is_empty() || self.one_in(3) {
            let key = self.key();
            let tuple = self.tuple(key);
            self.recent.insert(0, tuple);
            self.recent.truncate(12);
            return ([tuple; 2], if self.one_in(8) { ACK } else { SYN });
        }

        let tuple = self.pick(&self.recent.clone());
        let any = self.below(256) as u8;
        let flags = self.pick(&[
            ACK,
            ACK,
            ACK,
            ACK,
            ACK,
            SYN,
            SYN | ACK,
            ACK | TcpFlags::FIN,
            ACK | TcpFlags::FIN,
            TcpFlags::RST,
            any,
        ]);

        let found = [self.plane.find(&tuple, self.now), self.table.find(&tuple, self.now)];
        let replies = found.map(|found| {
            let forwarding = found?.forwarding;
            let reply = Tuple {
                source: forwarding.destination,
                destination: forwarding.local.unwrap_or(tuple.source),
                ..tuple
            };

            forwarding.forward.translates().then_some(reply)
        });

        match replies {
            [Some(actual), Some(reference)] if self.one_in(2) => ([actual, reference], flags),
            _ => ([tuple; 2], flags),
        }
    }

    fn packet(&mut self) {
        let ([tuple, reference], flags) = self.next_packet();
        let packet = self.build(&tuple, flags);
        let now = self.now;
        let hook = self.pick(&[ProgramType::Xdp, ProgramType::Tc]);
        let is_marked = [Family::Inet, Family::Inet6]
            .iter()
            .any(|f| (100..103).any(|n| tuple.destination.ip() == ip(*f, 9, n)));
        let arrival = PacketOrigin { mark: if is_marked { 5 } else { 0 }, is_local: false };

        let forward = |flows: &mut dyn Flows| {
            let mut output = OutputPackets::default();
            Forwarder::new(0).forward(
                &mut ForwarderContext { now, flows, routes: &mut MockRoutes, output: &mut output },
                &packet,
                arrival,
            );

            output.iter().map(|(exit, packet)| (exit, packet.to_vec())).collect::<Vec<_>>()
        };

        let result = run(&mut self.plane, hook, &frame(&packet), now);
        let slow_path = (result == Err(false)).then(|| forward(&mut self.plane));
        let expected =
            forward(&mut Oracle { table: &mut self.table, plane: &mut self.plane, tuple: reference });
        let context = format!("{hook:?} {tuple:?} {flags:#x} {packet:02x?}");

        let Ok(sent) = result else {
            return assert_eq!(slow_path.unwrap_or_default(), expected, "{context}");
        };

        let [(PacketEgress::To(next), expected)] = &expected[..] else { panic!("{context}: {expected:?}") };

        // Bytes after the IP packet are link-layer padding, which the program may leave in the frame.
        let padding = packet.len() - lvs_core::packet::Ip::parse(&packet).unwrap().bytes;
        let sent = &sent[..sent.len() - if sent.len() == 14 + expected.len() { 0 } else { padding }];
        assert_eq!(without_id(sent[14..].to_vec()), without_id(expected.clone()), "{context}");

        let server = (1..=8).find(|n| ip(Family::of(*next), 2, *n) == *next);
        let ends = server.map_or([ROUTER, [2, 0, 0, 0, 1, 0]], |n| [[2, 0, 0, 0, 0, n], [2, 0, 0, 0, 2, 0]]);
        assert_eq!(
            (&sent[..12], &sent[12..14]),
            (ends.as_flattened(), &frame(expected)[12..14]),
            "{context}"
        );

        self.fast_path_packets += 1;
    }

    /// Advances time by whole seconds, so that both planes have just processed everything that is due.
    fn wait(&mut self) {
        let seconds = self.pick(&[8, 8, 8, 16, 64, 64, 400, 50_000]);
        self.now = Mono::from_nanos(self.now.as_nanos() + seconds * 1_000_000_000);

        let now = self.now;

        // Whether a template is retained depends on the processing order within one instant. The second call is for lblc's
        // tables.
        for _ in 0..2 {
            self.apply_to_both("tend", |plane| plane.maintain(now)).unwrap();
        }

        let held = |plane: &mut dyn Plane| -> BTreeSet<_> {
            walk(plane, now).iter().map(|one| (one.tuple, one.is_template)).collect()
        };
        let differing = &held(&mut self.plane) ^ &held(&mut self.table);

        for plane in [&mut self.plane as &mut dyn Plane, &mut self.table] {
            let mut held = walk(plane, now);
            held.retain(|one| {
                differing.contains(&(one.tuple, true)) && one.is_template && one.expires_ms == 60_000
            });

            for one in held.iter_mut() {
                (one.expires_ms, one.is_adopted) = (0, false);
            }

            plane.adopt(&held, now).unwrap();
        }
    }

    fn step(&mut self) {
        let now = self.now;
        match self.below(100) {
            0 => self.wait(),
            1..=9 => self.change(),
            10..=14 => {
                let key = self.key();
                let tuple = self.tuple(key);
                let _ = self.apply_to_both("predict", |plane| match plane.predict(&key, &tuple, now) {
                    Ok(lvs_core::model::PredictedServer::Connection(one)) => {
                        Ok(lvs_core::model::PredictedServer::Connection(without_local(vec![one])[0]))
                    }
                    other => other,
                });
            }
            15..=17 => drop(self.apply_to_both("walk", |plane| without_local(walk(plane, now)))),
            _ => self.packet(),
        }

        let actual = self.plane.stats().unwrap();
        let reference = self.table.stats().unwrap();
        assert_eq!(actual.len(), reference.len());

        for (actual, reference) in actual.iter().zip(&reference) {
            assert_eq!(actual, reference);
        }

        self.apply_to_both("entries", |plane| (plane.path().entries, plane.path().dropped_full));
    }
}

fn differential_pair(net: &TestHost, seed: u64) -> DifferentialPair {
    let capacity = if seed % 4 == 3 { 40 } else { 4096 };
    let mut table = Table::new(capacity, seed);
    let families = [Family::Inet, Family::Inet6];
    table.set_sources(
        families
            .iter()
            .flat_map(|f| (1..10).map(|n| (ip(*f, 2, n), ip(*f, 2, 254))))
            .collect::<BTreeMap<_, _>>(),
    );

    let one = families[seed as usize % 2];
    let other = families[1 - seed as usize % 2];
    let port = |family, protocol, port| ServiceKey::Port {
        protocol,
        address: SocketAddr::new(ip(family, 9, 1), port),
    };

    let mut keys =
        vec![port(one, Protocol::Tcp, 80), port(other, Protocol::Tcp, 80), port(one, Protocol::Udp, 53)];
    keys.push(if seed.is_multiple_of(3) {
        ServiceKey::Mark { mark: 5, family: other }
    } else {
        port(one, Protocol::Tcp, 0)
    });

    keys.push(port(other, Protocol::Udp, 123));
    let random = SeededRandom::new(seed);
    let scheduler = Scheduler::ALL[seed as usize % 13].0;
    let scheduling = if seed % 4 == 1 { Scheduling::AfterFirewall } else { Scheduling::BeforeFirewall };
    let plane = open_with(net, Hook::Xdp, capacity, scheduling);
    let now = Mono::from_nanos(8_000_000_000);

    DifferentialPair { table, plane, random, now, keys, scheduler, recent: Vec::new(), fast_path_packets: 0 }
}

/// Set `SEEDS=1000` to run more seeds, starting at `FIRST_SEED`.
#[test]
fn bpf_matches_reference_on_random_tables_and_packets_long_running_needs_root() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let net = director();
    let first = number("FIRST_SEED", 0);
    for seed in first..first + number("SEEDS", 13) {
        println!("seed {seed}");
        let mut pair = differential_pair(&net, seed);
        for key in pair.keys.clone() {
            pair.set_service(key);
            for _ in 0..4 {
                let server = pair.server(key);
                pair.apply_to_both("set_server", |plane| plane.set_server(&key, &server)).unwrap();
            }
        }

        pair.plane.maintain(pair.now).unwrap();
        for _ in 0..STEPS {
            pair.step();
        }

        assert!(
            pair.fast_path_packets > STEPS / 20,
            "the programs forwarded only {} packets",
            pair.fast_path_packets
        );

        pair.plane.close().unwrap();
    }
}

#[test]
fn every_scheduler_reaches_last_of_1024_servers_needs_root() {
    let net = director();
    let mut pair = differential_pair(&net, 0);
    let key = pair.keys[0];
    let now = pair.now;
    let server = |n: usize, weight| {
        Server::new((ip(Family::Inet, 3, n as u8), 80 + (n >> 8) as u16).into(), ForwardMethod::Route, weight)
    };

    pair.apply_to_both("set_service", |plane| plane.set_service(&Service::new(key, Scheduler::Rr))).unwrap();
    for (max, port) in [(1, 1000), (3, 2000)] {
        pair.apply_to_both("set_service", |plane| plane.set_service(&Service::new(key, Scheduler::Rr)))
            .unwrap();

        for n in 0..lvs_core::model::SERVERS_MAX {
            let server = server(n, if n == 0 { 1 } else { pair.below(max) as u32 });
            pair.apply_to_both("set_server", |plane| plane.set_server(&key, &server)).unwrap();
        }

        for (scheduler, name) in Scheduler::ALL {
            let flags = SchedulerFlags { fallback: true, port: true, third: max == 3 };
            pair.apply_to_both(name, |plane| {
                plane.set_service(&Service { flags, ..Service::new(key, scheduler) })
            })
            .unwrap();

            for port in port..port + 300 / (4 - max as u16) {
                let source = (ip(Family::Inet, 7, scheduler as u8), port).into();
                let packet = PacketInfo {
                    tuple: Tuple { source, ..pair.tuple(key) },
                    flags: TcpFlags(SYN),
                    mark: 0,
                    bytes: 40,
                };

                pair.apply_to_both(name, |plane| plane.flows().unwrap().packet(&packet, now));
            }
        }
    }

    let one_more = Server::new((ip(Family::Inet, 2, 1), 80).into(), ForwardMethod::Route, 1);
    pair.apply_to_both("one more", |plane| plane.set_server(&key, &one_more)).unwrap_err();
}

/// Adds a NAT service with one server. Returns a client's SYN, and a function that builds the client's frame with any TCP flags.
fn one_connection(plane: &mut Accelerator) -> (PacketInfo, impl Fn(u8) -> Vec<u8> + use<>) {
    let [source, address, server] = [7, 9, 2].map(|net| SocketAddr::new(ip(Family::Inet, net, 1), 80));
    let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
    plane.set_service(&Service::new(key, Scheduler::Rr)).unwrap();
    plane.set_server(&key, &Server::new(server, ForwardMethod::Nat, 1)).unwrap();

    let tuple = Tuple { protocol: Protocol::Tcp, source, destination: address };
    let segment =
        move |flags| frame(&build::tcp(source, address, &build::Segment { flags, ..Default::default() }));
    (PacketInfo { tuple, flags: TcpFlags(SYN), mark: 0, bytes: 40 }, segment)
}

#[test]
fn by_default_programs_pass_every_syn_to_the_kernel_needs_root() {
    let net = director();
    let now = Mono::from_nanos(8_000_000_000);
    let mut plane = open_with(&net, Hook::Xdp, 100, Scheduling::default());
    let (syn, segment) = one_connection(&mut plane);

    for hook in [ProgramType::Xdp, ProgramType::Tc] {
        assert_eq!(run(&mut plane, hook, &segment(SYN), now), Err(false));
    }

    assert_eq!(plane.path().entries, 0);
    assert!(matches!(plane.packet(&syn, now), PacketVerdict::Forward(_)));

    for hook in [ProgramType::Xdp, ProgramType::Tc] {
        assert!(run(&mut plane, hook, &segment(ACK), now).is_ok());
        assert_eq!(run(&mut plane, hook, &segment(SYN), now), Err(false));
    }
}

#[test]
fn programs_leave_the_deletion_of_entries_to_the_daemon_needs_root() {
    let net = director();
    let now = Mono::from_nanos(8_000_000_000);
    let mut plane = open(&net, Hook::Tc, 100);
    let (syn, segment) = one_connection(&mut plane);

    for flags in [SYN, ACK, TcpFlags::RST] {
        assert!(run(&mut plane, ProgramType::Tc, &segment(flags), now).is_ok());
    }

    // The first SYN would replace the entry, and the later packets find it expired.
    for (flags, seconds) in [(SYN, 9), (ACK, 9000), (SYN, 9000)] {
        let later = Mono::from_nanos(seconds * 1_000_000_000);
        assert_eq!(run(&mut plane, ProgramType::Tc, &segment(flags), later), Err(false));
        assert_eq!(walk(&mut plane, now)[0].state, FlowState::Close);
    }

    assert!(matches!(plane.packet(&syn, now), PacketVerdict::Forward(_)));
    assert_eq!((plane.path().entries, walk(&mut plane, now)[0].state), (1, FlowState::SynRecv));
}
