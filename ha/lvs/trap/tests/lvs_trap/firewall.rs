//! The host's firewall and routing decide about new connections, as they do with ip_vs.

use std::io::ErrorKind;
use std::net::TcpStream;

use lvs_model::{Family, Forward, Plane, Protocol, Server, ServiceKey};
use plinth_lvs_trap::Trap;
use testkit::wait::wait_for;

use crate::FORWARDING;
use crate::net::{FAMILIES, Machine, Net, any, at, connection, datagram, transfer};

fn entries(net: &Net) -> u64 {
    net.table.lock().unwrap().path().entries
}

#[test]
fn bans_in_prerouting_and_input_stop_new_connections_needs_root() {
    let mut net = Net::new();
    for family in FAMILIES {
        let (service, server) = (at(family, 9, 1, 80), at(family, 2, 2, 8080));
        net.serve(service, server, Forward::Nat);
        let (near, far) = connection(&net.client, service, &net.server, server);
        let before = entries(&net);
        for hook in ["input priority filter", "prerouting priority raw", "prerouting priority mangle"] {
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
            // It gives up before it would repeat its SYN.
            let attempt = || TcpStream::connect_timeout(&service, std::time::Duration::from_millis(1));
            net.client.run(attempt).unwrap_err();
            banned(2);
            net.director.sh("nft delete table inet admin");
        }
        net.director.sh("nft 'table inet admin { chain c { type nat hook prerouting priority dstnat; tcp dport 80 redirect to :8081; }; }'");
        let (redirected, page) = connection(&net.client, service, &net.director, any(family, 8081));
        transfer(&redirected, &page);
        transfer(&near, &far);
        net.director.sh("nft delete table inet admin");
    }
}

#[test]
fn packets_for_other_hosts_are_routed_needs_root() {
    let mut net = Net::new();
    net.director.sh(FORWARDING);
    net.director.sh("nft 'table inet admin { chain c { type filter hook prerouting priority mangle; th dport 81 meta mark set 1; }; }'");
    for family in FAMILIES {
        net.add(ServiceKey::Mark { mark: 1, family }, Some((at(family, 2, 2, 8081), Forward::Nat)));
        net.serve(at(family, 1, 2, 82), at(family, 2, 2, 8082), Forward::Nat);
        for elsewhere in [81, 82].map(|port| at(family, 1, 2, port)) {
            let (near, far) = connection(&net.server, elsewhere, &net.client, elsewhere);
            transfer(&near, &far);
            datagram(&net.server.udp(any(family, 0)), elsewhere, &net.client.udp(elsewhere), 1);
        }
        assert_eq!(entries(&net), 0);
    }
}

#[test]
fn marked_packet_from_a_real_servers_port_passes_input_before_it_is_scheduled_needs_root() {
    let (mut net, family) = (Net::new(), Family::Inet);
    net.add(ServiceKey::Mark { mark: 1, family }, Some((at(family, 2, 2, 0), Forward::FullNat)));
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
    let mut net = Net::new();
    net.director.sh("echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter; ip route add blackhole 10.1.0.2; ip route add blackhole fd00:1::2
        for v in 4 6; do ip -$v route add default dev n1 table 7; ip -$v rule add fwmark 7 lookup 7; done
        ip rule add from 10.1.0.1 lookup 7; ip -6 rule add from fd00:1::1 lookup 7
        nft 'table inet admin { chain c { type filter hook prerouting priority mangle; th sport 8080 meta mark set 7; }; }'");
    for family in FAMILIES {
        let (service, server) = (at(family, 9, 1, 80), at(family, 2, 2, 8080));
        net.serve(service, server, Forward::Nat);
        let (near, far) = connection(&net.client, service, &net.server, server);
        transfer(&near, &far);
    }
}

#[test]
fn saved_ruleset_loads_on_a_host_without_interfaces_and_is_cleaned_up_needs_root() {
    let mut net = Net::new();
    net.director.sh("for n in 16 32 63; do ip link add b$n index $n type bridge; done");
    for family in FAMILIES {
        net.serve(at(family, 9, 1, 80), at(family, 2, 2, 8080), Forward::Nat);
    }
    // The chain that the last release leaves behind.
    net.director.sh("nft 'table netdev plinth_lvs { chain stamp { type filter hook egress device plinth-lvs priority 1000; drop; }; }'");
    net.start();
    net.set();
    connection(&net.client, at(Family::Inet, 9, 1, 80), &net.server, at(Family::Inet, 2, 2, 8080));
    let (saved, booted) = (net.director.sh("nft list ruleset"), Machine::new());
    assert!(!saved.contains("plinth-lvs"), "{saved}");
    booted.sh(&format!("nft -f - <<'END'\n{saved}\nEND"));
    assert!(!net.director.run(Trap::remove_stale_rules).unwrap());
    assert!(booted.run(Trap::remove_stale_rules).unwrap());
    assert_eq!(booted.sh("nft list ruleset"), "");
}

#[test]
fn source_nat_is_named_needs_root() {
    let mut net = Net::new();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), Forward::Nat);
    net.director
        .sh("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; masquerade; }; }'");
    net.tend();
    assert_eq!(net.view().source_nat_chains, ["ip nat out"]);
}

#[test]
fn added_service_rewrites_no_rule_and_a_closed_one_frees_its_port_needs_root() {
    let (mut net, family) = (Net::new(), Family::Inet);
    net.serve(at(family, 9, 1, 80), at(family, 2, 2, 8080), Forward::Nat);
    let rules = |net: &Net| net.director.sh("nft --handle list chain ip plinth_lvs incoming");
    let (before, address, server) = (rules(&net), at(family, 9, 1, 81), at(family, 2, 2, 8081));
    let key = ServiceKey::Port { protocol: Protocol::Tcp, address };
    net.add(key, Some((server, Forward::Nat)));
    assert!(net.director.run(|| net.trap.as_mut().unwrap().add(&net.services[2..])).unwrap());
    let (near, far) = connection(&net.client, address, &net.server, server);
    net.set();
    assert_eq!(rules(&net), before);

    net.table.lock().unwrap().set_server(&key, &Server::new(server, Forward::Nat, 0)).unwrap();
    net.trap.as_mut().unwrap().set_closed([key].into());
    let (new, local) = connection(&net.client, address, &net.director, address);
    transfer(&new, &local);
    transfer(&near, &far);
}

#[test]
fn flush_is_noticed_needs_root() {
    let mut net = Net::new();
    net.serve(at(Family::Inet, 9, 1, 80), at(Family::Inet, 2, 2, 8080), Forward::Nat);
    let (watcher, mut is_noticed) = (net.director.run(plinth_lvs_trap::FlushWatcher::open).unwrap(), false);
    net.director.sh("nft flush ruleset");
    wait_for("the event", || {
        watcher.watch(std::time::Duration::from_millis(10), || is_noticed = true).unwrap();
        is_noticed
    });
    assert!(net.trap.as_ref().unwrap().is_flushed());
}
