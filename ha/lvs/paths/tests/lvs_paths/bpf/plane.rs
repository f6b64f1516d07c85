//! Tests of the packets that the programs pass on unchanged, the updates for other directors, and the network changes that the
//! daemon tracks.

use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use lvs_core::model::{
    Connection, Counters, ExpireScope, Family, FlowState, ForwardMethod, Persistence, Plane, Protocol,
    Scheduler, Server, Service, ServiceKey, TcpFlags,
};
use lvs_core::packet::build::{self, Segment};
use lvs_core::packet::checksum::OnesComplementSum;
use lvs_paths::bpf::asm::Asm;
use lvs_paths::bpf::hooks::Hooks;
use lvs_paths::bpf::sys::{Program, ProgramType};
use lvs_paths::bpf::{Accelerator, AcceleratorOptions, Hook};

use crate::bpf::differential::{director, frame, ip, open, run, walk};
use crate::bpf::hosts::TestHost;

fn at(seconds: u64) -> Mono {
    Mono::from_nanos(1_000_000_000) + Duration::from_secs(seconds)
}

fn socket_addr(net: u8, host: u8, port: u16) -> SocketAddr {
    SocketAddr::new(ip(Family::Inet, net, host), port)
}

fn segment(from: SocketAddr, to: SocketAddr, flags: u8) -> Vec<u8> {
    frame(&build::tcp(from, to, &Segment { flags, ..Segment::default() }))
}

/// Adds the service 10.9.0.1:80, forwarded by NAT to 10.2.0.1:8080.
fn add_nat_service(
    plane: &mut Accelerator,
    protocol: Protocol,
    persistence: Option<Persistence>,
) -> ServiceKey {
    let key = ServiceKey::Port { protocol, address: socket_addr(9, 1, 80) };
    plane.set_service(&Service { persistence, ..Service::new(key, Scheduler::Rr) }).unwrap();
    plane.set_server(&key, &Server::new(socket_addr(2, 1, 8080), ForwardMethod::Nat, 1)).unwrap();
    plane.maintain(at(0)).unwrap();
    key
}

#[test]
fn malformed_packets_pass_unchanged_and_uncounted_needs_root() {
    let net = director();
    let mut plane = open(&net, Hook::Xdp, 100);
    add_nat_service(&mut plane, Protocol::Tcp, None);

    let client = socket_addr(7, 1, 1000);
    let service = socket_addr(9, 1, 80);
    let good = segment(client, service, TcpFlags::SYN);

    let with = |at: usize, byte: u8| {
        let mut malformed = good.clone();
        malformed[at] = byte;
        build::set_header_checksum(&mut malformed[14..]);
        malformed
    };

    let mut bad_checksum = good.clone();
    bad_checksum[24] ^= 1;

    let large = Segment { flags: TcpFlags::SYN, data: &[0; 1461], ..Segment::default() };
    let malformed = [
        ("another host's MAC address", with(5, 1)),
        ("a VLAN", [&good[..12], &[0x81, 0, 0, 5], &good[12..]].concat()),
        ("options", with(14, 0x46)),
        ("longer than its frame", with(17, 41)),
        ("shorter than its header", with(17, 30)),
        ("a first fragment", with(20, 0x20)),
        ("a later fragment", with(21, 1)),
        ("TTL 1", with(22, 1)),
        ("ICMP", with(23, 1)),
        ("a wrong checksum", bad_checksum),
        ("from loopback", with(26, 127)),
        ("from a multicast address", with(26, 224)),
        ("a short TCP header", with(46, 0x40)),
        ("a long TCP header", with(46, 0x60)),
        ("no SYN", segment(socket_addr(7, 2, 1000), service, TcpFlags::ACK)),
        ("another port", segment(client, socket_addr(9, 1, 81), TcpFlags::SYN)),
        ("too large", frame(&build::tcp(client, service, &large))),
    ];

    for hook in [ProgramType::Xdp, ProgramType::Tc] {
        for (description, frame) in &malformed {
            assert_eq!(run(&mut plane, hook, frame, at(0)), Err(false), "{description} at {hook:?}");
        }
    }

    let mut partial_checksum = good.clone();
    partial_checksum[50..52]
        .copy_from_slice(&OnesComplementSum::pseudo(client.ip(), service.ip(), 6, 20).folded().to_be_bytes());
    assert_eq!(run(&mut plane, ProgramType::Xdp, &partial_checksum, at(0)), Err(false));

    // The oversized packet was assigned a server, which the daemon will look up.
    assert_eq!(plane.stats().unwrap()[0].counters, Counters { connections: 1, ..Counters::default() });
    assert!(run(&mut plane, ProgramType::Xdp, &good, at(0)).is_ok());
}

#[test]
fn connection_changes_are_reported_for_sync_needs_root() {
    let net = director();
    let mut plane = open(&net, Hook::Tc, 100);
    let key = add_nat_service(
        &mut plane,
        Protocol::Tcp,
        Some(Persistence { timeout_s: 30, mask: Family::Inet.mask(32) }),
    );
    plane.track_changes(true).unwrap();
    let mut changes_after = |flags: &[u8], seconds| {
        for flags in flags {
            run(
                &mut plane,
                ProgramType::Tc,
                &segment(socket_addr(7, 1, 1000), socket_addr(9, 1, 80), *flags),
                at(seconds),
            )
            .unwrap();
        }

        plane.maintain(at(seconds)).unwrap();
        let all = plane.changes(at(seconds)).unwrap().connections;
        all.iter().map(|one| (one.state, one.expires_ms / 1000)).collect::<Vec<_>>()
    };
    assert_eq!(
        changes_after(&[TcpFlags::SYN], 1),
        [(FlowState::None, 30)],
        "a template, and no half-open connection"
    );
    assert_eq!(changes_after(&[TcpFlags::ACK, TcpFlags::ACK], 2), [(FlowState::Established, 900)]);
    assert_eq!(changes_after(&[TcpFlags::ACK], 20), []);
    assert_eq!(changes_after(&[], 40), [(FlowState::None, 60)], "its connection holds the template");
    assert_eq!(
        changes_after(&[], 400),
        [(FlowState::None, 60), (FlowState::Established, 520)],
        "the connection was refreshed and has been idle since"
    );
    assert_eq!(changes_after(&[], 402), []);
    assert_eq!(
        changes_after(&[TcpFlags::FIN, TcpFlags::RST], 404),
        [(FlowState::Close, 10)],
        "only the last of two"
    );

    let synced =
        Connection { state: FlowState::Established, expires_ms: 9000, ..walk(&mut plane, at(404))[1] };
    let synced = Connection {
        tuple: lvs_core::model::Tuple { source: socket_addr(7, 2, 1), ..synced.tuple },
        ..synced
    };
    assert_eq!(plane.adopt(&[synced], at(404)), Ok(0));
    plane.expire_connections(&key, socket_addr(2, 1, 8080), ExpireScope::All).unwrap();
    let ended = plane.changes(at(404)).unwrap().connections;
    assert_eq!(
        ended.iter().map(|one| (one.tuple.source.ip(), one.expires_ms)).collect::<Vec<_>>(),
        [(socket_addr(7, 1, 0).ip(), 0); 2]
    );
    assert_eq!(plane.path().entries, 0);
}

#[test]
fn large_table_overflows_ring_and_is_scanned_in_batches_needs_root() {
    const COUNT: u32 = 90_000;

    let net = director();
    let mut plane = open(&net, Hook::Tc, COUNT);
    add_nat_service(&mut plane, Protocol::Udp, None);
    plane.track_changes(true).unwrap();

    let mut datagram = frame(&build::udp(socket_addr(7, 1, 0), socket_addr(9, 1, 80), b""));
    let mut send = |plane: &mut Accelerator, n: u32, seconds| {
        datagram[29] = 1 + (n >> 16) as u8;
        datagram[34..36].copy_from_slice(&(n as u16).to_be_bytes());
        build::set_header_checksum(&mut datagram[14..]);
        run(plane, ProgramType::Tc, &datagram, at(seconds)).map(drop)
    };

    for n in 0..COUNT {
        send(&mut plane, n, 1).unwrap();
    }

    assert_eq!((send(&mut plane, COUNT, 1), plane.path().dropped_full), (Err(true), 1));
    assert!(plane.changes(at(1)).unwrap().overflowed);

    let mut all = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let before = all.len();
        next = plane.walk(from, at(1), &mut all).unwrap();
        assert!(all.len() - before <= 4096);
    }

    assert_eq!(all.len(), COUNT as usize);
    for _ in 0..10 {
        plane.maintain(at(400)).unwrap();
    }

    assert_eq!((plane.path().entries, plane.stats().unwrap()[0].servers[0].inactive), (0, 0));

    // These entries wrap around the end of the ring buffer.
    for n in 0..5000 {
        send(&mut plane, n, 400).unwrap();
    }

    let changes = plane.changes(at(400)).unwrap();
    let ports: Vec<u16> = changes.connections.iter().map(|one| one.tuple.source.port()).collect();
    assert!(!changes.overflowed && ports.into_iter().eq(0..5000));
}

#[test]
fn next_hop_follows_routes_and_neighbours_not_packets_needs_root() {
    let net = director();
    let mut plane = open(&net, Hook::Tc, 100);
    add_nat_service(&mut plane, Protocol::Tcp, None);

    let client = socket_addr(7, 1, 1000);
    let server = socket_addr(2, 1, 8080);
    let mut request = segment(client, socket_addr(9, 1, 80), TcpFlags::SYN);
    request[11] = 0x66;

    let mut after = |script: &str| {
        net.sh(script);
        plane.maintain(at(1)).unwrap();

        let next = [&request, &segment(server, client, TcpFlags::ACK)]
            .map(|frame| run(&mut plane, ProgramType::Tc, frame, at(1)));
        (next.map(|sent| sent.ok().map(|frame| [frame[5], frame[10]])), plane.path().problems.len())
    };

    let to_server = Some([1, 2]);
    let router = Some([0xfe, 1]);
    assert_eq!(after(":"), ([to_server, router], 0));
    assert_eq!(
        after("ip neighbour replace 10.1.0.1 lladdr 2:0:0:0:0:77 dev front").0,
        [to_server, Some([0x77, 1])]
    );
    assert_eq!(after("ip route add 10.7.0.0/16 via 10.2.0.3").0, [to_server, Some([3, 2])]);
    assert_eq!(after("ip route add 10.7.0.0/24 dev front").0, [to_server, None]);
    assert_eq!(after("ip neighbour replace 10.7.0.1 lladdr 2:0:0:0:0:fe dev front").0, [to_server, router]);
    assert_eq!(after("ip route add 10.2.0.1/32 via 10.2.0.2").0, [Some([2, 2]), router]);
    assert_eq!(
        after(
            "ip route del 10.2.0.1/32; ip route add default via 10.2.0.4 table 9; ip rule add from 10.8.0.1 table 9"
        ),
        ([to_server, router], 0)
    );
    assert_eq!(after("ip rule add from 10.9.0.1 table 9"), ([to_server, None], 1));
    assert_eq!(
        after("ip rule del from 10.9.0.1; ip route add blackhole 10.7.0.1/32"),
        ([to_server, None], 0)
    );
    assert_eq!(
        after("ip route replace 10.7.0.1/32 nexthop via 10.2.0.5 nexthop via 10.2.0.6").0,
        [to_server, Some([5, 2])]
    );
    assert_eq!(after("ip address add 10.7.0.1/32 dev lo; ip address add 10.2.0.1/32 dev lo").0, [None, None]);
}

#[test]
fn each_interface_gets_a_supported_hook_and_reports_why_needs_root() {
    let net = TestHost::new();
    net.sh("for name in plain jumbo taken port bare; do ip link add $name type veth peer name $name-peer; done
        ip link add br0 type bridge; ip link set port master br0; ip link set jumbo mtu 9000; ip link set jumbo-peer mtu 9000
        for name in plain jumbo taken port br0; do ip address add 10.0.0.1/32 dev $name; done");
    let index: u32 = net.sh("ip -o link show taken").split(':').next().unwrap().parse().unwrap();
    let mut a = Asm::new();
    a.exit(2);
    let other = Program::load(ProgramType::Xdp, "other", &a.finish().unwrap()).unwrap();
    net.in_namespace(|| Hooks::open().unwrap().set_xdp(index, None, Some(&other)).unwrap());
    let assert_hooks = |plane: &mut Accelerator, expected: &[(&str, &str, &str)]| {
        let all = plane.path().interfaces;
        assert_eq!(all.len(), expected.len(), "{all:?}");

        for (name, mode, reason) in expected {
            let found = all.iter().find(|(interface, ..)| interface == name).unwrap();
            assert!(found.1 == *mode && found.2.as_deref().unwrap_or("").contains(reason), "{all:?}");
            assert!(net.sh(&format!("tc filter show dev {name} ingress")).contains("plinth_lvs"));
            assert_eq!(
                net.sh(&format!("ip link show {name}")).contains("xdp"),
                *mode == "xdp" || *name == "taken"
            );
        }
    };
    let mut first = open(&net, Hook::Xdp, 100);
    let jumbo = ("jumbo", "tc", "at MTU 9000");
    let taken = ("taken", "tc", "(other)");
    let bridge = ("br0", "tc", "does not support XDP");
    assert_hooks(&mut first, &[("plain", "xdp", ""), jumbo, taken, bridge]);
    net.sh("ip link del jumbo; ip address add 10.0.0.1/32 dev bare; tc qdisc del dev br0 clsact");
    first.maintain(at(0)).unwrap();
    assert_hooks(&mut first, &[("plain", "xdp", ""), ("bare", "xdp", ""), taken, bridge]);

    let interfaces = ["plain", "br0", "nosuch"].map(str::to_owned).into();
    let mut second = net.in_namespace(|| {
        Accelerator::open(&AcceleratorOptions {
            hook: Hook::Auto,
            interfaces,
            capacity: 100,
            scheduling: lvs_core::model::Scheduling::default(),
        })
        .unwrap()
    });
    assert!(
        net.sh("ip link show plain").contains("xdp"),
        "the hooks must not change before the first maintenance run"
    );
    second.maintain(at(0)).unwrap();
    first.close().unwrap();
    assert_hooks(&mut second, &[("plain", "tc", "veth device"), ("br0", "tc", "bridge device")]);
    assert_eq!(second.path().problems, ["Ethernet interface nosuch not found"]);
    let assert_detached = || {
        let left =
            net.sh("ip link; for name in plain bare taken br0; do tc filter show dev $name ingress; done");
        assert!(!left.contains("plinth_lvs") && left.matches("prog/xdp").count() == 1, "{left}");
    };
    second.close().unwrap();
    assert_detached();
    drop(open(&net, Hook::Xdp, 100));
    net.in_namespace(lvs_paths::bpf::withdraw).unwrap();
    assert_detached();
}

#[test]
fn shared_reply_tuple_maps_to_newest_live_connection_needs_root() {
    let net = director();
    let mut plane = open(&net, Hook::Tc, 100);
    let client = socket_addr(7, 1, 1000);
    let server = socket_addr(2, 1, 8080);

    add_nat_service(&mut plane, Protocol::Udp, None);
    let other = ServiceKey::Port { protocol: Protocol::Udp, address: socket_addr(9, 2, 80) };
    plane.set_service(&Service::new(other, Scheduler::Rr)).unwrap();
    plane.set_server(&other, &Server::new(server, ForwardMethod::Nat, 1)).unwrap();

    let answered_by = |plane: &mut Accelerator, host| {
        run(plane, ProgramType::Tc, &frame(&build::udp(client, socket_addr(9, host, 80), b"")), at(1))
            .unwrap();
        run(plane, ProgramType::Tc, &frame(&build::udp(server, client, b"")), at(1)).unwrap()[29]
    };

    assert_eq!([1, 2, 1].map(|host| answered_by(&mut plane, host)), [1, 2, 2]);
    plane.expire_connections(&other, server, ExpireScope::All).unwrap();
    assert_eq!(answered_by(&mut plane, 1), 1);
}

#[test]
fn table_fills_to_its_limits_and_reuses_rows_needs_root() {
    let net = director();
    let mut plane = open(&net, Hook::Tc, 100_000);
    let key = |port| ServiceKey::Port { protocol: Protocol::Tcp, address: socket_addr(9, 1, port) };
    let server = Server::new(socket_addr(2, 1, 80), ForwardMethod::Route, 1);
    for port in 1..=lvs_core::model::SERVICES_MAX as u16 {
        plane.set_service(&Service::new(key(port), Scheduler::Wlc)).unwrap();
        plane.set_server(&key(port), &server).unwrap();
    }
    let refusal = plane.set_service(&Service::new(key(0), Scheduler::Rr)).unwrap_err();
    assert!(refusal.0.contains("limit of 16384 services"), "{refusal}");
    run(
        &mut plane,
        ProgramType::Tc,
        &segment(socket_addr(7, 1, 1), socket_addr(9, 1, 16_384), TcpFlags::SYN),
        at(0),
    )
    .unwrap();

    // Each connection refers to a different, unknown server.
    let first = walk(&mut plane, at(0))[0];
    let synced = (0..50_000).map(|n| {
        let tuple = lvs_core::model::Tuple { source: socket_addr(7, 2, n), ..first.tuple };
        Connection { tuple, server: socket_addr(3, 1, n), ..first }
    });
    assert_eq!(plane.adopt(&synced.collect::<Vec<_>>(), at(0)), Ok(50_000 + 16_384 - 49_152));
    let new = Server { address: socket_addr(2, 2, 80), ..server };
    assert!(plane.set_server(&key(1), &new).unwrap_err().0.contains("still have connections"));
    for _ in 0..4 {
        plane.maintain(at(100)).unwrap();
    }
    plane.set_server(&key(1), &new).unwrap();
    let stats = plane.stats().unwrap();
    drop(plane);
    let mut next = open(&net, Hook::Tc, 100_000);
    assert!(next.stats().unwrap() == stats);
    assert_eq!(
        run(
            &mut next,
            ProgramType::Tc,
            &segment(socket_addr(7, 1, 1), socket_addr(9, 1, 1), TcpFlags::SYN),
            at(100)
        )
        .unwrap()[5],
        2
    );
}

#[test]
fn removing_server_from_all_services_avoids_repeated_scans_needs_root() {
    const COUNT: u16 = 1000;
    let net = director();
    let mut plane = open(&net, Hook::Tc, 100_000);
    let key = |port| ServiceKey::Port { protocol: Protocol::Udp, address: socket_addr(9, 1, port) };
    let [failed, other] = [1, 2].map(|host| Server::new(socket_addr(2, host, 80), ForwardMethod::Route, 1));
    let send = |plane: &mut Accelerator, from, port| {
        run(
            plane,
            ProgramType::Tc,
            &frame(&build::udp(socket_addr(7, 1, from), socket_addr(9, 1, port), b"")),
            at(1),
        )
        .unwrap()[5]
    };
    for port in 1..=COUNT {
        plane.set_service(&Service::new(key(port), Scheduler::Rr)).unwrap();
        for server in [failed, other] {
            plane.set_server(&key(port), &server).unwrap();
        }

        assert_eq!([1, 2].map(|from| send(&mut plane, from, port)), [2, 1]);
    }
    assert_eq!(walk(&mut plane, at(1)).len(), 2 * usize::from(COUNT));
    for port in 1..=COUNT {
        plane.expire_connections(&key(port), failed.address, ExpireScope::Unbound).unwrap();
    }
    let left = walk(&mut plane, at(1));
    assert!(left.len() == usize::from(COUNT) && left.iter().all(|one| one.server == other.address));

    // A server that is added again keeps the connections that it gets afterwards.
    plane.expire_connections(&key(1), other.address, ExpireScope::All).unwrap();
    plane.expire_connections(&key(2), other.address, ExpireScope::All).unwrap();
    plane.set_server(&key(2), &other).unwrap();
    assert_eq!(send(&mut plane, 3, 2), 2);
    assert_eq!(plane.path().entries, u64::from(COUNT) - 1);
}

#[test]
fn large_routing_table_is_polled_less_often_but_tracked_needs_root() {
    let net = director();
    net.sh("for a in $(seq 100 116); do seq -f \"route add 10.$a.%g.0/24 via 10.2.0.2\" 0 255; done | ip -batch -");

    let mut plane = open(&net, Hook::Tc, 100);
    add_nat_service(&mut plane, Protocol::Tcp, None);

    let client = socket_addr(7, 1, 1000);
    let server = socket_addr(2, 1, 8080);
    run(&mut plane, ProgramType::Tc, &segment(client, socket_addr(9, 1, 80), TcpFlags::SYN), at(1)).unwrap();
    net.sh("ip route add 10.7.0.0/16 via 10.2.0.3");

    let gateways = [(); 3].map(|()| {
        plane.maintain(at(1)).unwrap();
        run(&mut plane, ProgramType::Tc, &segment(server, client, TcpFlags::ACK), at(1)).unwrap()[5]
    });

    assert_eq!(gateways, [0xfe, 0xfe, 3]);
}
