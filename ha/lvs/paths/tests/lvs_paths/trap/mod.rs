//! Tests with real TCP and UDP traffic through the trap and the daemon's own table, on veth with offloads enabled.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod firewall;
mod hosts;
mod tunnels;

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hosts::{
    FAMILIES, PROTOCOLS, TEST_TIMEOUT, TestNetwork, any, at, connection, datagram, exchange, ip, transfer,
};
use lvs_core::model::{
    ALL_SERVERS_MAX, ExpireScope, Family, ForwardMethod, Plane, Protocol, SERVICES_MAX, Scheduler,
    Scheduling, Server, Service, ServiceKey,
};
use lvs_core::packet::{Headers, build};
use rustix::net::{RecvFlags, SendFlags, recv, sendto};
use testkit::wait::wait_for;

const FORWARDING: &str =
    "echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding";

fn loopback(family: Family, port: u16) -> SocketAddr {
    let ip: IpAddr =
        if family == Family::Inet { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    SocketAddr::new(ip, port)
}

#[test]
fn before_the_firewall_nat_maps_ports_whether_or_not_the_address_is_local_needs_root() {
    let mut net = TestNetwork::new();
    net.scheduling = Scheduling::BeforeFirewall;
    net.start();

    for family in FAMILIES {
        for host in [1, 3] {
            let service = at(family, 9, host, 80);
            let server = at(family, 2, 2, 8080 + u16::from(host));
            net.serve(service, server, ForwardMethod::Nat);
            assert_eq!(exchange(&net.client, service, &net.server, server), ip(family, 1, 2));
        }
    }

    net.reconcile();
    let view = net.view();
    assert_eq!(
        (view.counts.malformed, view.unsent, view.repairs, &view.problems[..]),
        (0, 0, 0, &[][..]),
        "{view:?}"
    );
}

#[test]
fn full_nat_needs_no_route_to_the_client_needs_root() {
    let mut net = TestNetwork::new();
    net.server.sh("ip route del default; ip -6 route del default");

    for family in FAMILIES {
        let service = at(family, 9, 1, 80);
        let server = at(family, 2, 2, 8080);
        net.serve(service, server, ForwardMethod::FullNat);
        assert_eq!(exchange(&net.client, service, &net.server, server), ip(family, 2, 1));
        assert_eq!(exchange(&net.director, service, &net.server, server), ip(family, 2, 1));
    }
}

#[test]
fn direct_routing_serves_all_ports_of_an_address_needs_root() {
    let mut net = TestNetwork::with_direct_return();
    for family in FAMILIES {
        net.serve(at(family, 9, 1, 0), at(family, 2, 2, 0), ForwardMethod::Route);
        net.serve(at(family, 9, 2, 80), at(family, 2, 2, 80), ForwardMethod::Route);

        for service in [at(family, 9, 1, 443), at(family, 9, 2, 80)] {
            assert_eq!(exchange(&net.client, service, &net.server, service), ip(family, 1, 2));
        }
    }
}

#[test]
fn firewall_marks_select_the_service_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh("nft 'table inet admin {
        chain marks { type filter hook prerouting priority 0; th dport 81 meta mark set 1; th dport 82 meta mark set 0x80c1f00d; }
        chain own { type route hook output priority mangle; meta l4proto { tcp, udp } th dport 81 meta mark set 1; }
    }'");

    for family in FAMILIES {
        net.add(ServiceKey::Mark { mark: 1, family }, Some((at(family, 2, 2, 0), ForwardMethod::Nat)));
        net.add(
            ServiceKey::Mark { mark: 0x80c1_f00d, family },
            Some((at(family, 2, 2, 8082), ForwardMethod::Nat)),
        );

        net.set();
        exchange(&net.client, at(family, 9, 1, 81), &net.server, at(family, 2, 2, 81));
        exchange(&net.client, at(family, 9, 2, 82), &net.server, at(family, 2, 2, 8082));
        exchange(&net.director, at(family, 9, 1, 81), &net.server, at(family, 2, 2, 81));
        exchange(&net.client, at(family, 9, 1, 83), &net.director, at(family, 9, 1, 83));
    }
}

#[test]
fn servers_and_clients_can_run_on_the_director_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        let service = |port| at(family, 9, 1, port);
        for (port, server, forward, listen_address) in [
            (80, loopback(family, 80), ForwardMethod::Route, service(80)),
            (81, at(family, 2, 1, 81), ForwardMethod::Route, service(81)),
            (82, at(family, 2, 1, 8082), ForwardMethod::Nat, at(family, 2, 1, 8082)),
            (83, at(family, 2, 1, 83), ForwardMethod::Nat, at(family, 2, 1, 83)),
            (84, service(84), ForwardMethod::Nat, service(84)),
            (85, loopback(family, 8085), ForwardMethod::Nat, loopback(family, 8085)),
            (86, loopback(family, 86), ForwardMethod::Nat, loopback(family, 86)),
        ] {
            net.serve(service(port), server, forward);
            assert_eq!(exchange(&net.client, service(port), &net.director, listen_address), ip(family, 1, 2));
            exchange(&net.director, service(port), &net.director, listen_address);
        }

        // Connect directly, as a health check does.
        exchange(&net.director, loopback(family, 8085), &net.director, loopback(family, 8085));
        exchange(&net.client, at(family, 2, 1, 8082), &net.director, at(family, 2, 1, 8082));
        net.serve(service(87), at(family, 2, 2, 8087), ForwardMethod::Nat);
        exchange(&net.director, service(87), &net.server, at(family, 2, 2, 8087));
    }

    assert_eq!(net.blocked(), []);
    let stats = net.table.lock().unwrap().stats().unwrap();
    assert!(stats.iter().all(|service| service.counters.connections > 0), "{stats:?}");

    net.director.run(|| net.trap.take().unwrap().close()).unwrap();
    let leftovers =
        net.director.sh("nft list ruleset; ip link | sed 's/link-netns .*//'; ip rule; ip -6 route");
    assert!(!leftovers.contains("plinth") && !leftovers.contains("127.0.0.1"), "{leftovers}");
}

/// The service covers all ports, so all of the server's packets are trapped.
#[test]
fn non_service_traffic_passes_a_stateful_firewall_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh(FORWARDING);
    net.director.sh("nft 'table inet admin {
        chain early { type filter hook prerouting priority mangle; ct state invalid drop; }
        chain inward { type filter hook input priority 0; policy drop; ct state established,related accept; iif lo accept
            meta l4proto ipv6-icmp accept; iifname n2 th dport 22 accept; iifname n1 th dport 80 ct state new accept; th dport 23 reject; }
        chain through { type filter hook forward priority 0; policy drop; ct state established,related accept; iifname n2 oifname n1 accept; }
        chain masq { type nat hook postrouting priority srcnat; oifname n1 masquerade; }
    }'");

    for family in FAMILIES {
        net.serve(at(family, 9, 1, 0), at(family, 2, 2, 0), ForwardMethod::Nat);
        assert_eq!(
            exchange(&net.client, at(family, 9, 1, 80), &net.server, at(family, 2, 2, 80)),
            ip(family, 1, 2)
        );

        let passed = net.view().counts.passed;
        assert_eq!(
            exchange(&net.server, at(family, 1, 2, 80), &net.client, at(family, 1, 2, 80)),
            ip(family, 1, 1)
        );

        exchange(&net.server, at(family, 2, 1, 22), &net.director, at(family, 2, 1, 22));
        assert!(net.view().counts.passed > passed);

        let _listener = net.director.listen(at(family, 2, 1, 23));
        assert_eq!(
            net.server.connect(at(family, 2, 1, 23)).unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
    }
}

#[test]
fn segment_without_a_connection_is_reset_by_the_host_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        let address = at(family, 9, 1, 80);
        let server = at(family, 2, 2, 8080);
        net.serve(address, server, ForwardMethod::Nat);

        let (mut client_end, _far) = connection(&net.client, address, &net.server, server);
        net.table
            .lock()
            .unwrap()
            .expire_connections(
                &ServiceKey::Port { protocol: Protocol::Tcp, address },
                server,
                ExpireScope::All,
            )
            .unwrap();

        client_end.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        client_end.write_all(b"x").unwrap();
        assert_eq!(client_end.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[test]
fn daemon_outage_resets_nothing_and_spares_other_traffic_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh(FORWARDING);

    for family in FAMILIES {
        let service = at(family, 9, 1, 80);
        let server = at(family, 2, 2, 8080);
        net.serve(service, server, ForwardMethod::Nat);

        let flows =
            [&net.client, &net.director].map(|client| connection(client, service, &net.server, server));
        net.trap = None;

        for mut end in flows.iter().flat_map(|(client_end, server_end)| [client_end, server_end]) {
            end.write_all(b"x").unwrap();
        }

        // These exchanges follow the writes above on the same links.
        exchange(&net.director, server, &net.server, server);
        exchange(&net.client, server, &net.server, server);
        exchange(&net.client, at(family, 9, 1, 22), &net.director, at(family, 9, 1, 22));
        net.start();
        net.set();

        for (client_end, server_end) in &flows {
            for mut end in [client_end, server_end] {
                end.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
                end.read_exact(&mut [0]).unwrap();
            }
            transfer(client_end, server_end);
        }
    }
}

#[test]
fn connection_refused_reaches_the_client_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        for protocol in PROTOCOLS {
            net.add(ServiceKey::Port { protocol, address: at(family, 9, 2, 80) }, None);
        }

        // Nothing listens on these ports.
        net.serve(at(family, 9, 2, 81), at(family, 2, 2, 8081), ForwardMethod::Nat);
        net.serve(at(family, 9, 2, 82), at(family, 2, 2, 8082), ForwardMethod::FullNat);
        net.serve(at(family, 9, 2, 83), at(family, 2, 1, 8083), ForwardMethod::Nat);

        for service in [80, 81, 82, 83].map(|port| at(family, 9, 2, port)) {
            assert_eq!(
                net.client.connect(service).unwrap_err().kind(),
                ErrorKind::ConnectionRefused,
                "{service}"
            );

            let socket = net.client.udp(any(family, 0));
            socket.connect(service).unwrap();
            socket.send(b"x").unwrap();
            assert_eq!(socket.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{service}");
        }
    }
}

#[test]
fn path_mtu_discovery_works_in_both_directions_needs_root() {
    for narrow in [1, 2] {
        let mut net = TestNetwork::new();
        net.director.sh(&format!(
            "ip route add 10.{narrow}.0.2 dev n{narrow} mtu 1300; ip route add fd00:{narrow}::2 dev n{narrow} mtu 1300"
        ));

        for family in FAMILIES {
            let service = at(family, 9, 1, 80);
            let server = at(family, 2, 2, 8080);
            net.serve(service, server, ForwardMethod::Nat);
            exchange(&net.client, service, &net.server, server);

            let (sender, to) =
                if narrow == 1 { (&net.server, ip(family, 1, 2)) } else { (&net.client, service.ip()) };
            assert!(sender.sh(&format!("ip route get {to}")).contains("mtu 1300"));

            exchange(&net.director, service, &net.server, server);
            for (port, local_server) in [(81, loopback(family, 8081)), (82, at(family, 2, 1, 8082))] {
                net.serve(at(family, 9, 1, port), local_server, ForwardMethod::Nat);
                exchange(&net.client, at(family, 9, 1, port), &net.director, local_server);
            }
        }
    }
}

#[test]
fn client_icmp_error_reaches_the_real_server_needs_root() {
    for forward in [ForwardMethod::Nat, ForwardMethod::FullNat, ForwardMethod::Route] {
        let mut net = if forward == ForwardMethod::Route {
            TestNetwork::with_direct_return()
        } else {
            TestNetwork::new()
        };
        for family in FAMILIES {
            let service = at(family, 9, 1, 80);
            let server = at(family, 2, 2, if forward == ForwardMethod::Route { 80 } else { 8080 });
            net.serve(service, server, forward);

            let client_end = net.client.udp(any(family, 0));
            let server_end = net.server.udp(if forward == ForwardMethod::Route { service } else { server });
            let source = datagram(&client_end, service, &server_end, 1);
            drop(client_end);
            server_end.connect(source).unwrap();
            wait_for("port unreachable", || {
                server_end.send(b"x").is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
            });
        }
    }
}

#[test]
fn deleted_rules_and_interfaces_are_restored_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        net.serve(at(family, 9, 1, 80), at(family, 2, 2, 8080), ForwardMethod::Nat);
        net.serve(at(family, 9, 1, 81), loopback(family, 8081), ForwardMethod::Nat);
    }

    for disruption in [
        "nft flush ruleset",
        "nft flush table ip plinth_lvs; ip rule del pref 19542",
        "ip link set plinth-lvs down",
        "ip link del plinth-lvs",
        // Restore a firewall ruleset that was saved with our tables in it.
        "rules=$(nft list ruleset); printf 'flush ruleset\n%s\n' \"$rules\" | nft -f -",
    ] {
        net.director.sh(disruption);
        net.reconcile();

        for family in FAMILIES {
            connection(&net.client, at(family, 9, 1, 80), &net.server, at(family, 2, 2, 8080));
            connection(&net.client, at(family, 9, 1, 81), &net.director, loopback(family, 8081));
        }

        assert_eq!(net.view().problems, [""; 0], "{disruption}");
    }

    assert_eq!(net.view().repairs, 2);
    let handles = net.director.sh("nft -a list chain ip plinth_lvs incoming");
    net.reconcile();
    net.set();
    assert_eq!(net.director.sh("nft -a list chain ip plinth_lvs incoming"), handles, "nothing has changed");
}

#[test]
fn blocking_output_chain_is_reported_needs_root() {
    let mut net = TestNetwork::new();
    let service = at(Family::Inet, 9, 1, 80);
    let server = at(Family::Inet, 2, 2, 8080);
    net.serve(service, server, ForwardMethod::Nat);
    net.director
        .sh("nft 'table inet admin { chain outward { type filter hook output priority 0; policy drop; }; }'");
    net.reconcile();
    assert!(net.view().problems.concat().contains("ct state untracked accept"), "{:?}", net.view());

    net.director.sh("nft insert rule inet admin outward ct state untracked accept");
    net.reconcile();
    assert_eq!(net.view().problems, [""; 0]);

    exchange(&net.client, service, &net.server, server);
}

#[test]
fn director_decrements_ttl_and_preserves_other_ip_fields_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet;
    let client = at(family, 1, 2, 999);
    let service = at(family, 9, 1, 80);
    let server = at(family, 2, 2, 8080);

    net.serve(service, server, ForwardMethod::FullNat);
    connection(&net.client, service, &net.server, server);

    let sender = net.client.raw(family, 255);
    let receiver = net.server.raw(family, 6);
    let mut received = [0; 2000];

    for (may_fragment, class) in [(true, 0x28), (false, 0x4b)] {
        let syn = build::tcp(client, service, &build::Segment { flags: 2, ..Default::default() });
        let header =
            build::Header { ttl: 2, may_fragment, class, ..build::Header::new(client.ip(), service.ip(), 6) };
        sendto(&sender, &header.packet(&syn[20..]), SendFlags::empty(), &service).unwrap();

        let headers = loop {
            recv(&receiver, &mut received, RecvFlags::empty()).unwrap();
            if let Some(headers) = Headers::parse(&received).filter(|headers| headers.ip.class == class) {
                break headers;
            }
        };

        assert_eq!(
            (headers.ip.ttl, headers.ip.may_fragment, headers.is_intact(&received)),
            (1, may_fragment, true)
        );
        assert_eq!(received[40..headers.data_at], [254, 8, 3, 231, 10, 1, 0, 2]);
    }
}

#[test]
fn packets_spoofing_the_directors_address_are_dropped_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        let service = at(family, 9, 1, 80);
        let server = loopback(family, 8080);
        net.serve(service, server, ForwardMethod::Nat);
        connection(&net.client, service, &net.director, server);

        let sender = net.client.raw(family, 255);
        let receiver = net.director.udp(server);
        let client = at(family, 1, 2, 999);
        for source in [loopback(family, 999), at(family, 2, 1, 999), client] {
            let to = SocketAddr::new(service.ip(), 0);
            sendto(&sender, &build::udp(source, service, b"x"), SendFlags::empty(), &to).unwrap();
        }

        assert_eq!(receiver.recv_from(&mut [0]).unwrap().1, client);
    }
}

#[test]
fn interception_works_with_maximum_table_size_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet6;
    let service = at(family, 9, 1, 80);
    let server = at(family, 2, 2, 8080);

    net.serve(service, server, ForwardMethod::Nat);
    for port in 100..98 + SERVICES_MAX as u16 {
        let key = ServiceKey::Port { protocol: Protocol::Tcp, address: at(family, 9, 1, port) };
        let address = |n| SocketAddr::new(Ipv6Addr::new(0xfd00, 2, 0, 0, 0, 0, port, n).into(), 80);
        let servers = (0..ALL_SERVERS_MAX / SERVICES_MAX)
            .map(|n| Server::new(address(n as u16), ForwardMethod::Nat, 1));

        net.services.push((Service::new(key, Scheduler::Rr), servers.collect()));
    }

    net.set();
    connection(&net.client, service, &net.server, server);
}

#[test]
fn foreign_ruleset_change_does_not_rewrite_our_rules_needs_root() {
    let mut net = TestNetwork::new();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), ForwardMethod::Nat);
    net.reconcile();

    let ours = |net: &TestNetwork| net.director.sh("nft --handle list chain ip plinth_lvs incoming");
    let before = ours(&net);
    net.director.sh("nft add table inet admin");
    net.reconcile();
    assert_eq!(ours(&net), before);
}

#[test]
fn nat_works_over_a_bridge_interface_needs_root() {
    let mut net = TestNetwork::new();
    net.director
        .sh("ip link add b2 type bridge mcast_snooping 0; ip addr flush dev n2; ip link set n2 master b2
        ip addr add 10.2.0.1/24 dev b2; ip addr add fd00:2::1/64 dev b2 nodad; ip link set b2 up");

    for family in FAMILIES {
        net.serve(at(family, 9, 1, 0), at(family, 2, 2, 0), ForwardMethod::Nat);
        exchange(&net.client, at(family, 9, 1, 80), &net.server, at(family, 2, 2, 80));
        exchange(&net.server, at(family, 2, 1, 22), &net.director, at(family, 2, 1, 22));
    }
}

#[test]
fn bypassed_input_chains_are_reported_needs_root() {
    let mut net = TestNetwork::new();
    net.scheduling = Scheduling::BeforeFirewall;
    net.start();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), ForwardMethod::Nat);

    net.director.sh("nft 'table inet admin {
        chain last { ip daddr 10.9.0.1 drop; }
        chain next { goto last; }
        chain mild { counter accept; }
        chain deep { type filter hook input priority 0; jump next; }
        chain open { type filter hook input priority 0; tcp dport { 1, 2 } jump mild; }
        chain rude { type filter hook input priority 0; tcp dport 80 reject; }
        chain mapped { type filter hook input priority 0; tcp dport vmap { 80 : drop }; }
        chain through { type filter hook forward priority 0; policy drop; }
    }
    table ip6 other {
        chain shut { type filter hook input priority 0; policy drop; }
    }'");

    net.reconcile();
    assert_eq!(
        net.view().bypassed_chains,
        ["inet admin deep", "inet admin rude", "inet admin mapped", "ip6 other shut"]
    );

    net.director.sh("nft delete table inet admin");
    net.reconcile();
    assert_eq!(net.view().bypassed_chains, ["ip6 other shut"]);
}

#[test]
fn replies_and_errors_follow_rules_for_the_virtual_address_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh("ip route add unreachable 10.1.0.2; ip route add unreachable fd00:1::2
        ip route add default dev n1 table 7 mtu 1400; ip -6 route add default dev n1 table 7 mtu 1400
        ip rule add from 10.9.0.0/24 lookup 7; ip -6 rule add from fd00:9::/64 lookup 7");

    // Let the director still reply to the client as its gateway.
    net.director.sh("ip rule add from 10.1.0.1 lookup 7; ip -6 rule add from fd00:1::1 lookup 7; echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter");
    for family in FAMILIES {
        for host in [1, 2] {
            let service = at(family, 9, host, 80);
            let server = at(family, 2, 2, 8080 + u16::from(host));
            net.serve(service, server, ForwardMethod::Nat);
            exchange(&net.client, service, &net.server, server);
        }

        let address = at(family, 9, 2, 81);
        net.add(ServiceKey::Port { protocol: Protocol::Tcp, address }, None);
        net.set();
        assert_eq!(net.client.connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

#[test]
fn connections_survive_table_clear_and_restore_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet;
    let service = at(family, 9, 1, 80);
    let server = at(family, 2, 2, 8080);

    net.serve(service, server, ForwardMethod::Nat);
    let (client_end, server_end) = connection(&net.client, service, &net.server, server);

    for (service, _) in std::mem::take(&mut net.services) {
        net.table.lock().unwrap().remove_service(&service.key).unwrap();
    }

    net.set();
    (&client_end).write_all(b"x").unwrap();
    wait_for("the segment is dropped", || net.view().counts.dropped > 0);
    net.serve(service, server, ForwardMethod::Nat);
    server_end.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    (&server_end).read_exact(&mut [0]).unwrap();
    transfer(&client_end, &server_end);
}

#[test]
fn frames_that_are_only_bridged_are_not_served_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh("ip link add br0 address 02:00:00:00:00:01 type bridge nf_call_iptables 1 nf_call_ip6tables 1 mcast_snooping 0
        for n in 1 2; do ip addr flush dev n$n scope global; ip link set n$n master br0
            ip addr add 10.$n.0.1/24 dev br0; ip addr add fd00:$n::1/64 dev br0 nodad; done
        ip addr add 10.9.0.1/32 dev lo; ip addr add fd00:9::1/128 dev lo nodad preferred_lft 0; ip link set br0 up");

    // The server also acts as a second director, with virtual address 2 on the client's link.
    net.server.sh("ip addr add 10.1.0.3/24 dev n2; ip addr add fd00:1::3/64 dev n2 nodad
        ip addr add 10.9.0.2/32 dev lo; ip addr add fd00:9::2/128 dev lo nodad");
    net.client.sh("ip route add 10.9.0.2 via 10.1.0.3; ip route add fd00:9::2 via fd00:1::3");

    for mac in 1..=2 {
        net.director.sh(&format!("ip link set br0 address 02:00:00:00:00:0{mac}"));
        for host in [&net.client, &net.server].iter() {
            drop(host.sh("ip neigh flush all"));
        }

        net.reconcile();
        for family in FAMILIES {
            let [ours, theirs] = [1, 2].map(|host| at(family, 9, host, 80 + mac));
            let server = at(family, 2, 2, 8080 + mac);
            net.serve(ours, server, ForwardMethod::FullNat);
            net.serve(theirs, server, ForwardMethod::FullNat);

            for (to, listen_address, seen) in
                [(theirs, theirs, ip(family, 1, 2)), (ours, server, ip(family, 2, 1))]
            {
                let (client_end, server_end) = connection(&net.client, to, &net.server, listen_address);
                assert_eq!(server_end.peer_addr().unwrap().ip(), seen);
                transfer(&client_end, &server_end);
            }
        }
    }

    assert_eq!(net.view().repairs, 0);
}

#[test]
fn missing_capability_is_named_in_the_error_needs_root() {
    let net = TestNetwork::new();
    let plane = std::sync::Arc::clone(&net.table);
    let error = net.client.run(|| {
        let mut capabilities = rustix::thread::capabilities(None).unwrap();
        capabilities.effective.remove(rustix::thread::CapabilitySet::NET_ADMIN);
        rustix::thread::set_capabilities(None, capabilities).unwrap();
        lvs_paths::trap::PacketTrap::start(plane, Scheduling::default()).err().unwrap().to_string()
    });

    assert!(error.contains("plinth-lvs") && error.contains("CAP_NET_ADMIN"), "{error}");
}
