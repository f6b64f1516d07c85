//! Tests that send real kernel TCP traffic through the programs, without a daemon.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lvs_core::model::{
    ExpireScope, Family, ForwardMethod, Persistence, Plane, Protocol, Scheduler, Server, Service, ServiceKey,
    Tunnel, TunnelChecksum,
};
use lvs_core::packet::{Headers, build};
use lvs_paths::bpf::sys::ProgramType;
use lvs_paths::bpf::{Accelerator, Hook};
use reactor::clock::now;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, SocketType, socket};
use testkit::wait::wait_for;

use crate::bpf::differential::{frame, ip, open, run, walk};
use crate::bpf::hosts::TestHost;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const FAMILIES: [Family; 2] = [Family::Inet, Family::Inet6];

/// A test network. The client is .1 in network 1, the server is .1 in network 2, and the director is .254 in both. The server
/// also has the virtual address 10.9.0.2 and a direct link to the client.
struct TestNetwork {
    client: TestHost,
    director: TestHost,
    server: TestHost,
}

impl TestNetwork {
    /// Creates the network. Receivers verify checksums, which the director's kernel completes. If `offloads` is set, senders
    /// leave checksums incomplete and send large packets.
    fn new(offloads: bool) -> TestNetwork {
        let network =
            TestNetwork { client: TestHost::new(), director: TestHost::new(), server: TestHost::new() };
        for (n, net) in [(1, &network.client), (2, &network.server)] {
            network.director.sh(&format!(
                "ip link add e{n} type veth peer name eth0 netns {}; ethtool -K e{n} tx off
                ip address add 10.{n}.0.254/24 dev e{n}; ip address add fd0{n}::fe/64 dev e{n} nodad; ip link set e{n} up",
                net.name()
            ));
            net.sh(&format!(
                "ip address add 10.{n}.0.1/24 dev eth0; ip address add fd0{n}::1/64 dev eth0 nodad; ip link set eth0 up
                ethtool -K eth0 gro on rx off tx {}; ip route add default via 10.{n}.0.254; ip route add default via fd0{n}::fe
                for all in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $all; done",
                if offloads { "on" } else { "off" }
            ));
        }

        network.server.sh(&format!(
            "ip link add direct address 2:0:0:0:0:1 type veth peer name direct address 2:0:0:0:0:1 netns {}; ip link set direct up
            ip address add 10.9.0.2/32 dev lo; ip address add fd09::2/128 dev lo
            for v in 4:10.9.0.2 6:fd09::2; do ip -${{v%%:*}} route add default dev direct table 9; ip -${{v%%:*}} rule add from ${{v#*:}} table 9; done
            for client in 10.1.0.1 fd01::1; do ip neighbour add $client lladdr 2:0:0:0:0:1 dev direct; done",
            network.client.name()
        ));

        network.client.sh("ip link set direct up");
        [&network.client, &network.director, &network.server]
            .into_iter()
            .for_each(TestHost::wait_for_addresses);
        network
    }

    /// Runs maintenance until the client and the server are known neighbors and the program forwards a probe in both directions.
    fn wait_until_forwarding(&self, plane: &mut Accelerator) {
        for family in FAMILIES {
            let client = SocketAddr::new(ip(family, 1, 1), 9);
            let server = SocketAddr::new(ip(family, 2, 1), 9);
            let address = SocketAddr::new(ip(family, 9, 9), 9);
            let key = ServiceKey::Port { protocol: Protocol::Udp, address };

            plane.set_service(&Service::new(key, Scheduler::Rr)).unwrap();
            plane.set_server(&key, &Server::new(server, ForwardMethod::Nat, 1)).unwrap();

            let probes =
                [(client, address), (server, client)].map(|(from, to)| frame(&build::udp(from, to, b"")));
            wait_for(&format!("a path to {client} and {server}"), || {
                if probes.iter().all(|probe| run(plane, ProgramType::Tc, probe, now()).is_ok()) {
                    return true;
                }

                self.director.in_namespace(|| {
                    UdpSocket::bind((ip(family, 1, 254), 0)).unwrap().send_to(b"", client).unwrap()
                });
                plane.maintain(now()).unwrap();
                false
            });

            plane.expire_connections(&key, server, ExpireScope::All).unwrap();
            plane.remove_service(&key).unwrap();
        }
    }

    /// Creates a service and returns both ends of a connection to it. The server may use a different address family.
    fn connect(
        &self,
        plane: &mut Accelerator,
        [family, server_family]: [Family; 2],
        forward: ForwardMethod,
        port: u16,
    ) -> [TcpStream; 2] {
        let address = SocketAddr::new(ip(family, 9, if forward.translates() { 1 } else { 2 }), port);
        let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
        let server = SocketAddr::new(ip(server_family, 2, 1), 8000 + port);
        let listener = self
            .server
            .in_namespace(|| TcpListener::bind(if forward.translates() { server } else { address }).unwrap());

        let persistence = Some(Persistence { timeout_s: 300, mask: family.mask(24) });
        plane.set_service(&Service { persistence, ..Service::new(key, Scheduler::Wlc) }).unwrap();
        plane.set_server(&key, &Server { upper: 50, ..Server::new(server, forward, 3) }).unwrap();
        plane.maintain(now()).unwrap();

        let client = self.client.in_namespace(|| TcpStream::connect_timeout(&address, TEST_TIMEOUT).unwrap());
        let (server, peer) = listener.accept().unwrap();
        assert_eq!(
            peer.ip(),
            if forward == ForwardMethod::FullNat { ip(family, 2, 254) } else { ip(family, 1, 1) }
        );

        [client, server]
    }
}

/// Sends `bytes` bytes in each direction and verifies them.
fn exchange_data(ends: &[TcpStream; 2], bytes: usize) {
    let data: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(bytes / 251 + 1);
    for (mut from, mut to) in [(&ends[0], &ends[1]), (&ends[1], &ends[0])] {
        let mut got = vec![0; bytes];
        from.set_write_timeout(Some(TEST_TIMEOUT)).and(to.set_read_timeout(Some(TEST_TIMEOUT))).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| from.write_all(&data[..bytes]).unwrap());
            to.read_exact(&mut got).unwrap();
        });
        assert!(got == data[..bytes]);
    }
}

/// Tests each forwarding method. Computes each service's mean size of client packets, and returns the largest mean.
fn test_all_forward_methods(hook: Hook, offloads: bool) -> u64 {
    let network = TestNetwork::new(offloads);
    let mut plane = open(&network.director, hook, 1000);
    network.wait_until_forwarding(&mut plane);

    if !offloads {
        // Remove the tc program, so that XDP must handle everything.
        network.director.sh("tc qdisc del dev e1 clsact; tc qdisc del dev e2 clsact; tc qdisc add dev e1 ingress; tc qdisc add dev e2 ingress
            for name in e1 e2; do tc filter add dev $name ingress prio 49589 protocol all u32 match u32 0 0 flowid 1:1; done");
        // One complete checksum in 65,536 looks incomplete, so XDP passes that segment to the director's own TCP stack, which would
        // reply with a reset. Drop the segment instead, so that it is retransmitted.
        network.director.sh("nft 'add table inet t; add chain inet t c { type filter hook prerouting priority 0; }; add rule inet t c meta l4proto tcp drop'");
    }

    for family in FAMILIES {
        for (forward, port) in
            [(ForwardMethod::Nat, 80), (ForwardMethod::FullNat, 81), (ForwardMethod::Route, 82)]
        {
            exchange_data(&network.connect(&mut plane, [family; 2], forward, port), 2 << 20);
        }

        let address = SocketAddr::new(ip(family, 9, 1), 53);
        let server = SocketAddr::new(ip(family, 2, 1), 53);
        let key = ServiceKey::Port { protocol: Protocol::Udp, address };
        let gue = ForwardMethod::Tunnel(Tunnel::Gue { port: 6080, checksum: TunnelChecksum::None });

        plane.set_service(&Service::new(key, Scheduler::Rr)).unwrap();
        plane
            .set_server(
                &key,
                &Server::new(server, if family == Family::Inet { gue } else { ForwardMethod::Nat }, 1),
            )
            .unwrap();

        let port = if family == Family::Inet { 6080 } else { 53 };
        let socket = network.server.in_namespace(|| UdpSocket::bind((server.ip(), port)).unwrap());
        network.client.in_namespace(|| {
            UdpSocket::bind((ip(family, 1, 1), 0)).unwrap().send_to(b"query", address).unwrap()
        });

        let mut got = [0; 100];
        let bytes = socket.set_read_timeout(Some(TEST_TIMEOUT)).and_then(|()| socket.recv(&mut got)).unwrap();
        assert!(got[..bytes].ends_with(b"query"));
        assert!(family == Family::Inet6 || Headers::parse(&got[4..bytes]).unwrap().is_intact(&got[4..bytes]));
    }

    let expected = if hook == Hook::Xdp { "xdp" } else { "tc" };
    assert!(plane.path().interfaces.iter().all(|(_, mode, _)| mode == expected), "{:?}", plane.path());

    let errors = "awk '/^Tcp: [0-9]/ { print $16 }' /proc/net/snmp";
    assert_eq!([network.client.sh(errors), network.server.sh(errors)], ["0\n"; 2], "wrong checksums");
    plane
        .stats()
        .unwrap()
        .iter()
        .map(|service| service.counters.in_bytes / service.counters.in_packets)
        .max()
        .unwrap()
}

#[test]
fn tcp_flows_at_xdp_needs_root() {
    assert!(test_all_forward_methods(Hook::Xdp, false) <= 1500);
}

#[test]
fn xdp_leaves_unfinished_checksums_to_tc_needs_root() {
    test_all_forward_methods(Hook::Xdp, true);
}

#[test]
fn tcp_flows_at_tc_in_large_packets_needs_root() {
    assert!(test_all_forward_methods(Hook::Auto, true) > 1500);
}

/// Returns a decapsulator for the server's end of a tunnel, because the kernel may not support the tunnel type. Inner packets are
/// delivered to the server itself.
fn decapsulator(
    server: &TestHost,
    tunnel: Tunnel,
    outer: Family,
    is_finished: &AtomicBool,
) -> impl FnOnce() + Send {
    let raw = |family, protocol| {
        let family = if family == Family::Inet { AddressFamily::INET } else { AddressFamily::INET6 };
        let protocol = NonZeroU32::new(protocol).map(rustix::net::Protocol::from_raw);
        UdpSocket::from(server.in_namespace(|| socket(family, SocketType::RAW, protocol).unwrap()))
    };

    let header = if outer == Family::Inet { 20 } else { 0 };
    let (from, header_bytes) = match tunnel {
        Tunnel::Ipip => (raw(outer, if outer == Family::Inet { 4 } else { 41 }), header),
        Tunnel::Gre { .. } => (raw(outer, 47), header + 4),
        Tunnel::Gue { port, .. } => {
            (server.in_namespace(|| UdpSocket::bind((ip(outer, 2, 1), port)).unwrap()), 4)
        }
    };

    let to = FAMILIES.map(|family| raw(family, 255));
    set_socket_recv_buffer_size_force(&from, 4 << 20).unwrap();
    from.set_read_timeout(Some(Duration::from_millis(20))).unwrap();

    move || {
        let mut got = [0; 2000];
        while !is_finished.load(Ordering::Relaxed) {
            let Ok(bytes) = from.recv(&mut got) else { continue };
            let inner = usize::from(got[header_bytes] >> 4 == 6);
            to[inner].send_to(&got[header_bytes..bytes], (ip(FAMILIES[inner], 9, 2), 0)).unwrap();
        }
    }
}

#[test]
fn large_packets_go_through_tunnels_at_tc_needs_root() {
    let network = TestNetwork::new(true);
    network.server.sh("ethtool -K eth0 gro off");

    // Lower the client's MTU, because nothing would tell it about the tunnel's smaller one.
    network.client.sh("ip link set eth0 mtu 1400");
    let mut plane = open(&network.director, Hook::Tc, 1000);
    network.wait_until_forwarding(&mut plane);

    let [four, six] = FAMILIES;
    let gre = Tunnel::Gre { checksum: false };
    let gue = Tunnel::Gue { port: 6080, checksum: TunnelChecksum::None };
    let all = [
        (Tunnel::Ipip, four, four),
        (Tunnel::Ipip, six, six),
        (gre, four, six),
        (gre, six, four),
        (gue, four, four),
    ];

    for ((tunnel, inner, outer), port) in all.into_iter().zip(80..) {
        let is_finished = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(decapsulator(&network.server, tunnel, outer, &is_finished));
            let transfer = || {
                exchange_data(
                    &network.connect(&mut plane, [inner, outer], ForwardMethod::Tunnel(tunnel), port),
                    500_000,
                );
            };

            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(transfer));
            is_finished.store(true, Ordering::Relaxed);
            assert!(done.is_ok(), "{tunnel:?}, {inner:?} in {outer:?}");
        });
    }

    assert!(
        plane.stats().unwrap().iter().any(|stats| stats.counters.in_bytes / stats.counters.in_packets > 1500)
    );
}

#[test]
fn connections_survive_daemon_restart_needs_root() {
    let network = TestNetwork::new(false);
    let mut first = open(&network.director, Hook::Xdp, 1000);
    network.wait_until_forwarding(&mut first);

    let connections =
        FAMILIES.map(|family| network.connect(&mut first, [family; 2], ForwardMethod::FullNat, 80));
    let marked = Service {
        local_addresses: vec![ip(Family::Inet, 2, 7)],
        ..Service::new(ServiceKey::Mark { mark: 7, family: Family::Inet }, Scheduler::Mh)
    };

    first.set_service(&marked).unwrap();
    let table = |plane: &mut Accelerator| {
        let servers = |stats: &lvs_core::model::ServiceStats| {
            stats.servers.iter().map(|s| (s.server, s.active, s.templates)).collect::<Vec<_>>()
        };
        let services: Vec<_> = plane
            .stats()
            .unwrap()
            .iter()
            .map(|stats| (stats.service.clone(), stats.counters.connections, servers(stats)))
            .collect();

        (
            services,
            walk(plane, now())
                .into_iter()
                .map(|one| lvs_core::model::Connection { expires_ms: 0, ..one })
                .collect::<Vec<_>>(),
        )
    };

    let before = table(&mut first);
    assert_eq!((before.0.len(), before.1.len()), (3, 4));

    drop(first);
    for hook in [Hook::Xdp, Hook::Tc] {
        for ends in connections.iter() {
            exchange_data(ends, 100_000);
        }
        assert_eq!(table(&mut open(&network.director, hook, 1000)), before);
    }

    let mut larger = open(&network.director, Hook::Tc, 2000);
    assert_eq!(table(&mut larger), (Vec::new(), Vec::new()));

    network.wait_until_forwarding(&mut larger);
    for (service, _, servers) in &before.0 {
        larger.set_service(service).unwrap();
        for (server, ..) in servers.iter() {
            larger.set_server(&service.key, server).unwrap();
        }
    }

    larger
        .adopt(
            &before
                .1
                .iter()
                .map(|one| lvs_core::model::Connection { expires_ms: 100_000, ..*one })
                .collect::<Vec<_>>(),
            now(),
        )
        .unwrap();

    larger.maintain(now()).unwrap();
    for ends in connections.iter() {
        exchange_data(ends, 100_000);
    }
}

#[test]
fn counters_stay_consistent_when_expiry_races_with_packets_needs_root() {
    let network = TestNetwork::new(false);
    let mut plane = open(&network.director, Hook::Tc, 1000);
    network.wait_until_forwarding(&mut plane);

    let address = SocketAddr::new(ip(Family::Inet, 9, 1), 80);
    let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
    let servers =
        [1, 2].map(|port| Server::new(SocketAddr::new(ip(Family::Inet, 2, 1), port), ForwardMethod::Nat, 1));
    let persistence = Some(Persistence { timeout_s: 1, mask: Family::Inet.mask(32) });

    plane.set_service(&Service { persistence, ..Service::new(key, Scheduler::Lc) }).unwrap();
    for server in servers.iter() {
        plane.set_server(&key, server).unwrap();
    }

    // All accelerators share the same maps.
    let mut senders = [(); 2].map(|()| open(&network.director, Hook::Tc, 1000));
    let is_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let senders = senders.each_mut().map(|sender| {
            scope.spawn(move || {
                for n in 0..30_000u16 {
                    let segment = build::Segment {
                        flags: [2, 16, 17, 4, 2, 16, 4][usize::from(n % 7)],
                        ..Default::default()
                    };

                    let packet =
                        build::tcp(SocketAddr::new(ip(Family::Inet, 1, 1), n % 3), address, &segment);
                    sender.test_run(ProgramType::Tc, &frame(&packet), &mut [0; 64], 1, now()).unwrap();
                }
            })
        });

        scope.spawn(|| {
            while !is_finished.load(Ordering::Relaxed) {
                let connections = walk(&mut plane, now());
                for server in servers.iter() {
                    plane.expire_connections(&key, server.address, ExpireScope::All).unwrap();
                }

                plane.adopt(&connections, now()).unwrap();
            }
        });

        let done = senders.map(std::thread::ScopedJoinHandle::join);
        is_finished.store(true, Ordering::Relaxed);
        assert!(done.iter().all(Result::is_ok));
    });

    let all = walk(&mut plane, now());
    for stats in &plane.stats().unwrap()[0].servers {
        let entries = || all.iter().filter(|one| one.server == stats.server.address);
        let templates = entries().filter(|one| one.is_template).count();
        let active = entries().filter(|one| lvs_core::table::is_active(one.state)).count();
        let counts = [stats.templates, stats.active, stats.inactive].map(|count| count as usize);

        assert_eq!(counts, [templates, active, entries().count() - templates - active]);
    }

    assert_eq!(plane.path().entries, all.len() as u64);
}
