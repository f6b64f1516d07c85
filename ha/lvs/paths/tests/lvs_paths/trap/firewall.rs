//! Tests that the host's firewall and routing apply to new connections, as they do with ip_vs.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};

use lvs_core::model::{Family, ForwardMethod, Plane, Protocol, Server, ServiceKey};
use lvs_paths::trap::{BlockingStage, PacketTrap};
use testkit::wait::{wait_for, wait_for_value};

use crate::trap::FORWARDING;
use crate::trap::hosts::{FAMILIES, TestHost, TestNetwork, any, at, connection, datagram, transfer};

fn entries(net: &TestNetwork) -> u64 {
    net.table.lock().unwrap().path().entries
}

#[test]
fn bans_in_prerouting_and_input_stop_new_connections_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        let service = at(family, 9, 1, 80);
        let server = at(family, 2, 2, 8080);
        net.serve(service, server, ForwardMethod::Nat);

        let (client_end, server_end) = connection(&net.client, service, &net.server, server);
        let before = entries(&net);

        for hook in [
            "input priority filter",
            "input priority 2000",
            "prerouting priority raw",
            "prerouting priority mangle",
        ] {
            let state = if hook.ends_with("raw") { "" } else { "ct state new" };
            net.director.sh(&format!(
                "nft 'table inet admin {{ counter bans {{ }}; chain c {{ type filter hook {hook}; th dport 80 {state} counter name bans drop; }}; }}'"
            ));

            let banned = |packets| {
                let is_counted =
                    || net.director.sh("nft list counters").contains(&format!("packets {packets} "));
                wait_for("the ban or a connection", || is_counted() || entries(&net) > before);
                assert_eq!(entries(&net), before, "{hook}");
            };

            net.client.udp(any(family, 0)).send_to(b"x", service).unwrap();
            banned(1);

            // The attempt times out before its SYN would be retransmitted.
            let attempt = || TcpStream::connect_timeout(&service, std::time::Duration::from_millis(1));
            net.client.run(attempt).unwrap_err();
            banned(2);
            net.director.sh("nft delete table inet admin");
        }

        net.director.sh("nft 'table inet admin { chain c { type nat hook prerouting priority dstnat; tcp dport 80 redirect to :8081; }; }'");
        let (redirected, page) = connection(&net.client, service, &net.director, any(family, 8081));
        transfer(&redirected, &page);
        transfer(&client_end, &server_end);
        net.director.sh("nft delete table inet admin");
    }
}

#[test]
fn packets_for_other_hosts_are_routed_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh(FORWARDING);
    net.director.sh("nft 'table inet admin { chain c { type filter hook prerouting priority mangle; th dport 81 meta mark set 1; }; }'");

    for family in FAMILIES {
        net.add(ServiceKey::Mark { mark: 1, family }, Some((at(family, 2, 2, 8081), ForwardMethod::Nat)));
        net.serve(at(family, 1, 2, 82), at(family, 2, 2, 8082), ForwardMethod::Nat);

        for elsewhere in [81, 82].map(|port| at(family, 1, 2, port)) {
            let (client_end, server_end) = connection(&net.server, elsewhere, &net.client, elsewhere);
            transfer(&client_end, &server_end);
            datagram(&net.server.udp(any(family, 0)), elsewhere, &net.client.udp(elsewhere), 1);
        }

        assert_eq!(entries(&net), 0);
    }
}

#[test]
fn marked_packet_from_a_real_servers_port_passes_input_before_it_is_scheduled_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet;
    net.add(ServiceKey::Mark { mark: 1, family }, Some((at(family, 2, 2, 0), ForwardMethod::FullNat)));
    net.set();

    net.director.sh("nft 'table inet admin {
        chain marks { type filter hook prerouting priority mangle; th dport { 81, 82 } meta mark set 1; }
        chain guard { type filter hook input priority filter; tcp dport 82 reject with tcp reset; }
    }'");
    assert_eq!(net.server.connect(at(family, 9, 1, 82)).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    assert_eq!(entries(&net), 0);

    connection(&net.server, at(family, 9, 1, 81), &net.server, at(family, 2, 2, 81));
}

#[test]
fn replies_follow_a_routing_rule_for_their_mark_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh("echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter; ip route add blackhole 10.1.0.2; ip route add blackhole fd00:1::2
        for v in 4 6; do ip -$v route add default dev n1 table 7; ip -$v rule add fwmark 7 lookup 7; done
        ip rule add from 10.1.0.1 lookup 7; ip -6 rule add from fd00:1::1 lookup 7
        nft 'table inet admin { chain c { type filter hook prerouting priority mangle; th sport 8080 meta mark set 7; }; }'");

    for family in FAMILIES {
        let service = at(family, 9, 1, 80);
        let server = at(family, 2, 2, 8080);
        net.serve(service, server, ForwardMethod::Nat);

        let (client_end, server_end) = connection(&net.client, service, &net.server, server);
        transfer(&client_end, &server_end);
    }
}

#[test]
fn saved_ruleset_loads_on_a_host_without_interfaces_and_is_cleaned_up_needs_root() {
    let mut net = TestNetwork::new();
    net.director.sh("for n in 16 32 63; do ip link add b$n index $n type bridge; done");

    for family in FAMILIES {
        net.serve(at(family, 9, 1, 80), at(family, 2, 2, 8080), ForwardMethod::Nat);
    }

    // The previous release leaves this chain behind.
    net.director.sh("nft 'table netdev plinth_lvs { chain stamp { type filter hook egress device plinth-lvs priority 1000; drop; }; }'");
    net.start();
    net.set();
    connection(&net.client, at(Family::Inet, 9, 1, 80), &net.server, at(Family::Inet, 2, 2, 8080));

    let saved = net.director.sh("nft list ruleset");
    let booted = TestHost::new();
    assert!(!saved.contains("plinth-lvs"), "{saved}");

    booted.sh(&format!("nft -f - <<'END'\n{saved}\nEND"));
    assert!(!net.director.run(PacketTrap::remove_stale_rules).unwrap());
    assert!(booted.run(PacketTrap::remove_stale_rules).unwrap());
    assert_eq!(booted.sh("nft list ruleset"), "");
}

#[test]
fn source_nat_chains_are_reported_needs_root() {
    let mut net = TestNetwork::new();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), ForwardMethod::Nat);
    net.director
        .sh("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; masquerade; }; }'");
    net.reconcile();
    assert_eq!(net.view().source_nat_chains, ["ip nat out"]);
}

#[test]
fn added_service_rewrites_no_rule_and_a_closed_one_frees_its_port_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet;
    net.serve(at(family, 9, 1, 80), at(family, 2, 2, 8080), ForwardMethod::Nat);
    let rules = |net: &TestNetwork| net.director.sh("nft --handle list chain ip plinth_lvs incoming");
    let before = rules(&net);
    let address = at(family, 9, 1, 81);
    let server = at(family, 2, 2, 8081);
    let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
    net.add(key, Some((server, ForwardMethod::Nat)));
    assert!(net.director.run(|| net.trap.as_mut().unwrap().add(&net.services[2..])).unwrap());
    let (client_end, server_end) = connection(&net.client, address, &net.server, server);
    net.set();
    assert_eq!(rules(&net), before);

    net.table.lock().unwrap().set_server(&key, &Server::new(server, ForwardMethod::Nat, 0)).unwrap();
    net.trap.as_mut().unwrap().set_closing_services([key].into());
    let (new, local) = connection(&net.client, address, &net.director, address);
    transfer(&new, &local);
    transfer(&client_end, &server_end);
}

#[test]
fn ruleset_flush_is_detected_needs_root() {
    let mut net = TestNetwork::new();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), ForwardMethod::Nat);

    let watcher = net.director.run(lvs_paths::trap::FlushWatcher::open).unwrap();
    let mut is_detected = false;
    net.director.sh("nft flush ruleset");

    wait_for("the event", || {
        watcher.watch(std::time::Duration::from_millis(10), || is_detected = true).unwrap();
        is_detected
    });
    assert!(net.trap.as_ref().unwrap().is_flushed());
}

/// Sends a datagram to `address`, and returns the report of the only blocked service once it names `obstacle`.
fn probe_blocked_service(net: &mut TestNetwork, address: SocketAddr, obstacle: BlockingStage) -> String {
    net.client.udp(any(Family::of(address.ip()), 0)).send_to(b"x", address).unwrap();
    wait_for_value(&format!("{obstacle:?} for {address}"), || match &net.blocked()[..] {
        [only] if only.obstacle == obstacle => Some(only.message.clone()),
        _ => None,
    })
}

/// Runs the first command that `message` names, after which the service must work.
fn repair(net: &mut TestNetwork, message: &str, address: SocketAddr, server: SocketAddr) {
    net.director.sh(message.split('`').nth(1).unwrap());
    datagram(&net.client.udp(any(Family::of(address.ip()), 0)), address, &net.server.udp(server), 1);
    assert_eq!(net.blocked(), [], "{message}");
}

#[test]
fn blocked_service_names_a_command_that_repairs_it_needs_root() {
    let mut net = TestNetwork::new();
    for family in FAMILIES {
        let server = at(family, 2, 2, 8080);
        // Test a service for one port, one for all ports, and one for a mark. Each has an address that is not local, and the firewall
        // drops its packets.
        for (host, port) in [(3, Some(80)), (4, Some(0)), (5, None)] {
            let key = port.map_or(ServiceKey::Mark { mark: 7, family }, |port| ServiceKey::Port {
                protocol: Protocol::Udp,
                address: at(family, 9, host, port),
            });

            net.add(key, Some((server, ForwardMethod::Nat)));
            net.set();

            let address = at(family, 9, host, port.map_or(81, |_| 80));
            net.director.sh("nft 'table inet admin {
                chain marks { type filter hook prerouting priority mangle; udp dport 81 meta mark set 7; }
                chain guard { type filter hook input priority filter; meta l4proto udp drop; }
            }'");

            let message = probe_blocked_service(&mut net, address, BlockingStage::Routing);
            net.director.sh(message.split('`').nth(1).unwrap());

            let message = probe_blocked_service(&mut net, address, BlockingStage::Input);
            repair(&mut net, &message, address, server);
            net.director.sh("nft delete table inet admin");
        }
    }
}

#[test]
fn prerouting_and_rp_filter_are_named_when_they_block_a_service_needs_root() {
    let mut net = TestNetwork::new();
    let family = Family::Inet;
    let address = at(family, 9, 1, 80);
    let server = at(family, 2, 2, 8080);

    net.serve(address, server, ForwardMethod::Nat);
    net.director.sh("nft 'table ip admin { chain c { type nat hook prerouting priority dstnat; udp dport 80 redirect to :81; }; }'");
    probe_blocked_service(&mut net, address, BlockingStage::Prerouting);
    net.director.sh("nft delete table ip admin; ip route add 10.1.0.2 dev n2");

    let message = probe_blocked_service(&mut net, address, BlockingStage::Routing);
    repair(&mut net, &message, address, server);
}

#[test]
fn output_rule_that_reroutes_direct_routing_is_named_needs_root() {
    let mut net = TestNetwork::with_direct_return();
    for family in FAMILIES {
        let address = at(family, 9, 1, 80);
        net.services.clear();
        net.serve(address, at(family, 2, 2, 80), ForwardMethod::Route);
        net.director.sh("nft 'table inet admin { chain c { type route hook output priority mangle; udp dport 80 meta mark set 5; }; }'");

        let message = probe_blocked_service(&mut net, address, BlockingStage::Output);
        net.director.sh(&format!("nft insert rule inet admin c {}", message.split('`').nth(1).unwrap()));
        datagram(&net.client.udp(any(family, 0)), address, &net.server.udp(address), 1);
        net.director.sh("nft delete table inet admin");
    }
}
