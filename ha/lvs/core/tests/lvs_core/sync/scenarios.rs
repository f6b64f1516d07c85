//! Tests of joining, repair, silent peers, and the state that a survivor retains.

use std::time::Duration;

use lvs_core::model::{ExpireScope, FlowState, Plane, Server, TcpFlags, Timeouts};
use world::NetworkConditions;

use crate::sync::simulation::{ACK, PERSISTENCE_S, SYN, SimulatedSite, id, key, tuple};

#[test]
fn new_and_expired_connections_sync_within_11_ms() {
    let mut site = SimulatedSite::pair(None);
    let forwarding = site.connect(1, tuple(80, 1, 1));
    site.run(11);
    assert_eq!(site.connections(0)[0].server, forwarding.destination);

    site.director(1).table.expire_connections(&key(80), forwarding.destination, ExpireScope::All).unwrap();
    site.run(11);
    assert_eq!((site.entries(0), site.view(0).received, site.view(1).sent), (0, 2, 2));
}

/// Set `ENTRIES=1000000` to test a large table.
#[test]
#[allow(clippy::disallowed_methods, reason = "an option of the test")]
fn joining_director_gets_paced_full_sync_including_adopted_entries() {
    let count: u32 = std::env::var("ENTRIES").map_or(50_000, |count| count.parse().unwrap());
    let mut site = SimulatedSite::new(1, 3, true, NetworkConditions::noisy(30));
    site.capacity = count;
    site.start(0);

    for client in 0..count {
        _ = site.send(0, tuple(53, client, 1), 0);
    }

    site.run(1100);
    site.start(1);
    site.run_until_synced(1);
    assert_eq!(site.entries(1), u64::from(count));
    assert!(site.in_flight_max < 1500, "{}", site.in_flight_max);
    assert!(site.has_logged(1, false, &format!("received {count} entries from the director at 10.0.0.1")));

    let servers =
        |site: &mut SimulatedSite, node| site.connections(node).iter().map(|c| c.server).collect::<Vec<_>>();
    let first = servers(&mut site, 0);
    site.directors.remove(&0);
    site.start(2);
    site.run_until_synced(2);
    assert!(servers(&mut site, 2) == first);
}

#[test]
fn change_queue_overflow_is_recovered_by_a_table_scan() {
    let mut site = SimulatedSite::new(1, 2, false, NetworkConditions::RELIABLE);
    site.capacity = 1 << 17;
    site.bytes_max = 256;

    for node in 0..2 {
        site.start(node);
    }

    assert!(site.run_until_synced(1) < 10);

    // First overflow the table's queue, and then the stream.
    for (clients, is_cut) in [(0..70_000, false), (70_000..110_000, true)] {
        if is_cut {
            site.net.cut(site.time.now(), id(0), id(1));
        }

        for client in clients.clone() {
            site.send(0, tuple(53, client, 1), 0);
            site.run(u64::from(is_cut && client % 100 == 0));
        }

        site.net.restore();
        site.run(1500);
        assert_eq!(site.entries(1), u64::from(clients.end));
    }
}

#[test]
fn lone_director_proceeds_after_one_second_and_warns_once() {
    let mut site = SimulatedSite::new(1, 2, true, NetworkConditions::RELIABLE);
    site.start(0);
    assert!((1000..1100).contains(&site.run_until_synced(0)));

    site.run(30_000);
    let warning = "no other director found (UDP 224.0.0.81:8848 on eth0, sync id 7)";
    assert!(site.view(0).problems[0].starts_with(warning) && site.has_logged(0, true, warning));
    assert_eq!(site.director(0).log.len(), 2);

    site.start(1);
    site.run(10);
    assert_eq!((site.view(0).problems.len(), site.view(0).is_synced), (0, true));
}

#[test]
fn director_with_late_network_still_waits_for_full_sync() {
    let mut site = SimulatedSite::new(1, 2, true, NetworkConditions::RELIABLE);
    for node in 0..2 {
        site.net.cut(site.time.now(), id(node), id(1 - node));
    }

    for node in 0..2 {
        site.start(node);
    }

    for client in 0..10_000 {
        _ = site.send(0, tuple(53, client, 1), 0);
    }

    site.run(2000);
    site.net.restore();

    while site.entries(1) == 0 {
        site.run(1);
    }

    assert_eq!([0, 1].map(|node| site.view(node).is_synced), [true, false]);
    site.run_until_synced(1);
    assert_eq!(site.entries(1), 10_000);
}

#[test]
fn reconnected_director_is_not_in_sync_until_it_catches_up() {
    let mut site = SimulatedSite::pair(None);
    for node in 0..2 {
        site.net.cut(site.time.now(), id(node), id(1 - node));
    }

    site.run(3000);
    for client in 0..10_000 {
        _ = site.send(0, tuple(53, client, 1), 0);
    }

    site.run(1000);
    site.net.restore();

    while site.view(1).peers[0].age_ms > 1000 {
        site.run(1);
    }

    assert!(!site.view(1).is_synced);
    site.run_until_synced(1);
    assert_eq!(site.entries(1), 10_000);

    site.run(1000);
    assert!(site.view(0).is_synced && site.view(1).is_synced);
}

#[test]
fn one_way_block_is_reported_on_both_directors() {
    let mut site = SimulatedSite::pair(None);
    site.connect(0, tuple(80, 1, 1));
    site.run(300);

    let peer = &site.view(1).peers[0];
    assert!(peer.entries == 1 && peer.receives_from_us && peer.age_ms < 250);

    site.net.cut(site.time.now(), id(0), id(1));
    site.run(6000);
    assert!(
        site.has_logged(1, true, "10.0.0.1 is not responding")
            && site.has_logged(0, true, "10.0.0.2 does not receive this director's datagrams")
    );
    assert!(site.view(1).peers[0].age_ms >= 6000 && !site.view(0).peers[0].receives_from_us);

    site.net.restore();
    site.run(600);
    assert!(site.has_logged(1, false, "10.0.0.1 is reachable again"));
    assert_eq!([0, 1].map(|node| site.view(node).problems.len()), [0, 0]);
}

#[test]
fn wait_for_full_sync_times_out_if_peer_cannot_receive() {
    let mut site = SimulatedSite::pair(None);
    site.connect(0, tuple(80, 1, 1));
    site.net.cut(site.time.now(), id(1), id(0));
    site.start(1);
    assert!((5000..5600).contains(&site.run_until_synced(1)));
    assert!(site.has_logged(
        1,
        true,
        "the director at 10.0.0.1 timed out; continuing with 0 of its 1 entries"
    ));
}

#[test]
fn full_table_is_reported_as_a_problem() {
    let mut site = SimulatedSite::pair(None);
    for client in 0..20 {
        _ = site.send(0, tuple(53, client, 1), 0);
    }

    site.capacity = 10;
    site.start(1);
    site.run_until_synced(1);
    assert!(site.view(1).problems[0].starts_with("the table is too full"));
}

#[test]
fn entries_after_a_sequence_gap_are_applied_when_sender_dies() {
    let mut site = SimulatedSite::pair(None);
    site.net.cut(site.time.now(), id(0), id(1));
    site.connect(0, tuple(80, 1, 1));
    site.run(10);
    site.net.restore();
    site.net.cut(site.time.now(), id(1), id(0));
    site.connect(0, tuple(80, 2, 1));
    site.run(10);
    site.directors.remove(&0);
    site.run(150);
    assert_eq!(site.connections(1).iter().map(|c| c.tuple).collect::<Vec<_>>(), [tuple(80, 2, 1)]);
}

/// Both directors took the address while partitioned, and they assigned the same client to different servers.
#[test]
fn delayed_update_does_not_replace_a_newer_entry() {
    let mut site = SimulatedSite::pair(None);
    for node in 0..2 {
        site.net.cut(site.time.now(), id(node), id(1 - node));
    }

    let old = site.connect(0, tuple(53, 1, 1));
    site.run(5000);

    let new = [2, 1].map(|client| site.connect(1, tuple(53, client, 1)))[1];
    site.run(5000);
    site.net.restore();
    site.run(1000);
    assert_ne!(old, new);
    assert_eq!([0, 1].map(|node| site.send(node, new.tuple, 0)), [Some(new); 2]);
}

/// A director forwards a packet of a connection, and then dies before its next update to the other directors is due.
#[test]
fn entries_do_not_expire_early_on_survivor_or_new_director() {
    let mut site = SimulatedSite::pair(None);
    let timeouts = Timeouts { tcp: 30, ..Timeouts::default() };
    let set = |site: &mut SimulatedSite, node| {
        site.director(node).table.set_timeouts(timeouts).unwrap();
        site.director(node).state_machine.set_timeouts(timeouts);
    };

    for node in 0..2 {
        set(&mut site, node);
    }

    let forwarding = site.connect(0, tuple(80, 1, 1));
    site.send(0, tuple(443, 1, 1), SYN);

    let template_server = site.send(0, tuple(443, 2, 1), SYN).unwrap().destination;
    site.run(7000);
    site.send(0, forwarding.tuple, ACK);
    site.send(0, tuple(443, 2, 2), SYN);

    let last = site.time.now();
    site.start(0);
    set(&mut site, 0);
    site.run(u64::from(PERSISTENCE_S) * 1000 - 100);
    assert_eq!(
        [0, 1].map(|node| site
            .connections(node)
            .iter()
            .find(|c| c.tuple == tuple(443, 2, 0))
            .unwrap()
            .server),
        [template_server; 2]
    );

    site.run((Duration::from_millis(29_900) - site.time.now().since(last)).as_millis() as u64);
    assert_eq!([0, 1].map(|node| site.send(node, forwarding.tuple, ACK)), [Some(forwarding); 2]);
}

/// Covers the usual cause of a failover: the director has lost its link to the servers, so its checks report them all as down.
#[test]
fn failed_check_expires_synced_entries_only_if_peer_agrees() {
    let mut site = SimulatedSite::pair(None);
    let [udp, tcp] = [53, 443].map(|port| [1, 2].map(|client| site.connect(0, tuple(port, client, 1)))[1]);
    site.run(1000);
    for (port, forwarding) in [(53, udp), (443, tcp)] {
        site.director(0)
            .table
            .expire_connections(&key(port), forwarding.destination, ExpireScope::Unbound)
            .unwrap();
    }
    site.run(1000);
    assert_eq!(site.send(1, udp.tuple, 0), Some(udp));
    assert_eq!(site.connect(1, tuple(443, 2, 2)).destination, tcp.destination);

    site.director(1).table.set_server(&key(53), &Server::new(udp.destination, udp.forward, 0)).unwrap();
    site.director(1).table.expire_connections(&key(53), udp.destination, ExpireScope::Unbound).unwrap();
    let late = [3, 4, 5, 6, 7].map(|client| site.connect(0, tuple(53, client, 1)))[4];
    assert_eq!(late.destination, udp.destination);
    let exists = |site: &mut SimulatedSite| site.connections(1).iter().any(|c| c.tuple == late.tuple);
    site.run(1000);
    assert!(exists(&mut site));
    site.director(0).table.expire_connections(&key(53), udp.destination, ExpireScope::Unbound).unwrap();
    site.run(11);
    assert!(!exists(&mut site));
}

/// The kernel's table outlives the daemon, and holds connections that have since ended on the other director.
#[test]
fn rejoining_director_replaces_stale_entries_with_newer_ones() {
    let mut site = SimulatedSite::pair(None);
    let [closed, reused] = [1, 2].map(|client| site.connect(0, tuple(80, client, 1)));
    site.run(1000);

    let old = site.directors.remove(&0).unwrap().table;
    site.run(3000);

    for forwarding in [closed, reused] {
        site.send(1, forwarding.tuple, TcpFlags::RST);
    }

    let new = site.connect(1, reused.tuple);
    assert_ne!(new, reused);

    site.run(1000);
    site.start(0);
    site.director(0).table = old;
    site.run(1100);

    for node in 0..2 {
        let all: Vec<_> = site.connections(node).iter().map(|c| (c.state, c.server)).collect();
        assert_eq!(all, [(FlowState::Close, closed.destination), (FlowState::Established, new.destination)]);
    }
}
