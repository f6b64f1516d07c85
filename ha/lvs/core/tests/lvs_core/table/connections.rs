//! Tests of connection states, persistence, full NAT and table capacity.

use std::collections::{BTreeMap, BTreeSet};

use lvs_core::model::{
    Direction, ExpireScope, Family, FlowState, Flows, ForwardMethod, PacketVerdict, Persistence, Plane,
    Protocol, Scheduler, Server, Service, ServiceKey, TcpFlags, Tuple,
};
use lvs_core::table::{FULL_NAT_PORTS, next_state};

use crate::table::{ACK, FIN, RST, SYN, TableFixture, address, server};

#[test]
fn tcp_state_transitions_match_ip_vs() {
    // One row each for SYN, FIN, ACK and RST. Each digit is the next state, indexed by the current state.
    let tables = [
        (Direction::Inbound, true, ["31133333333", "67255567895", "11214567691", "66636666893"]),
        (Direction::Outbound, true, ["21232222293", "54254565895", "11214567811", "66266566666"]),
        (Direction::Inbound, false, ["31133333333", "64254567895", "11214567691", "66636666896"]),
    ];
    for (direction, sees_replies, rows) in tables {
        for (flags, row) in [SYN | FIN, FIN, ACK, RST | SYN].into_iter().zip(rows) {
            let next = |(state, _): &(FlowState, _)| {
                next_state(*state, direction, sees_replies, TcpFlags(flags)) as u8
            };
            let actual: String =
                FlowState::ALL[..11].iter().map(|state| format!("{:x}", next(state))).collect();

            assert_eq!(actual, row, "{direction:?} {sees_replies} {flags}");
        }
    }
}

#[test]
fn nat_maps_the_port_and_finds_replies() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[]);
    let real = address("10.1.0.1:8080");
    fixture.table.set_server(&fixture.service.key, &Server::new(real, ForwardMethod::Nat, 1)).unwrap();

    let tuple = fixture.tuple(1, 1);
    let reply = Tuple { destination: real, ..tuple }.reversed();
    assert_eq!([ACK, SYN | RST].map(|flags| fixture.packet(tuple, flags)), [PacketVerdict::Pass; 2]);

    let steps = [(tuple, SYN), (reply, SYN | ACK), (tuple, ACK), (reply, ACK)].map(|(tuple, flags)| {
        let PacketVerdict::Forward(found) = fixture.packet(tuple, flags) else { panic!() };
        assert_eq!(found.forwarding.destination, real);
        (found.direction == Direction::Inbound, found.is_in_handshake)
    });

    assert_eq!(steps, [(true, true), (false, true), (true, true), (false, false)]);
    assert_eq!(fixture.table.find(&reply, fixture.now()).unwrap().forwarding.tuple, tuple);

    let counters = fixture.table.stats().unwrap()[0].counters;
    assert_eq!((counters.connections, counters.in_packets, counters.out_bytes), (1, 2, 200));

    fixture.table.zero(None).unwrap();
    assert_eq!(fixture.table.stats().unwrap()[0].servers[0].counters, Default::default());
}

#[test]
fn service_lookup_prefers_mark_then_port_then_port_0() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1]);
    let persistence = Some(Persistence { timeout_s: 300, mask: Family::Inet.mask(24) });
    let all_ports = ServiceKey::Port { protocol: Protocol::Tcp, address: address("192.0.2.1:0") };
    for (key, first) in [(all_ports, 10), (ServiceKey::Mark { mark: 7, family: Family::Inet }, 20)] {
        fixture.table.set_service(&Service { persistence, ..Service::new(key, Scheduler::Rr) }).unwrap();
        for n in [first, first + 1] {
            fixture
                .table
                .set_server(&key, &Server::new(([10, 1, 0, n], 0).into(), ForwardMethod::Nat, 1))
                .unwrap();
        }
    }

    let to = |fixture: &mut TableFixture, protocol, client, destination| {
        fixture
            .forwarding_info(
                Tuple { protocol, destination: address(destination), ..fixture.tuple(client, 9) },
                SYN,
            )
            .destination
    };

    assert_eq!(to(&mut fixture, Protocol::Tcp, 1, "192.0.2.1:80"), server(1));
    assert_eq!(to(&mut fixture, Protocol::Tcp, 1, "192.0.2.1:22"), address("10.1.0.11:22"));
    assert_eq!(to(&mut fixture, Protocol::Tcp, 2, "192.0.2.1:443"), address("10.1.0.11:443"));
    assert_eq!(to(&mut fixture, Protocol::Tcp, 256, "192.0.2.1:443"), address("10.1.0.10:443"));

    fixture.service.key = ServiceKey::Mark { mark: 7, family: Family::Inet };
    assert_eq!(to(&mut fixture, Protocol::Tcp, 3, "192.0.2.1:80"), address("10.1.0.21:80"));
    assert_eq!(to(&mut fixture, Protocol::Udp, 4, "192.0.2.9:53"), address("10.1.0.21:53"));
}

fn persistent(timeout_s: u32) -> TableFixture {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    fixture
        .change(|service| service.persistence = Some(Persistence { timeout_s, mask: Family::Inet.mask(32) }));
    fixture
}

#[test]
fn a_template_lives_as_long_as_its_connections() {
    let mut fixture = persistent(5);
    assert_eq!([SYN, ACK].map(|flags| fixture.server_for(fixture.tuple(1, 1), flags)), [2, 2]);

    fixture.advance(800);
    assert_eq!([SYN, ACK, RST].map(|flags| fixture.server_for(fixture.tuple(1, 2), flags)), [2, 2, 2]);

    fixture.server_for(fixture.tuple(1, 1), RST);
    fixture.advance(71);
    assert_eq!((fixture.connections(), fixture.server_for(fixture.tuple(1, 3), SYN)), (vec![], 1));
}

#[test]
fn a_quiesced_server_keeps_its_clients_only_while_it_has_connections() {
    let mut fixture = persistent(10_800);
    assert_eq!([SYN, ACK].map(|flags| fixture.server_for(fixture.tuple(1, 1), flags)), [2, 2]);

    fixture.set_weight(2, 0);
    assert_eq!([SYN, ACK, FIN].map(|flags| fixture.server_for(fixture.tuple(1, 2), flags)), [2, 2, 2]);

    fixture.server_for(fixture.tuple(1, 1), FIN);
    assert_eq!((fixture.server_for(fixture.tuple(1, 3), SYN), fixture.server_stats(2).templates), (1, 0));
}

#[test]
fn removed_server_keeps_tcp_entries_and_udp_is_rescheduled() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    let tuple = fixture.tuple(1, 1);
    assert_eq!([SYN, ACK].map(|flags| fixture.server_for(tuple, flags)), [2, 2]);
    fixture.remove(2);
    assert_eq!(fixture.packet(tuple, ACK), PacketVerdict::Drop);
    fixture.set_weight(2, 0);
    assert_eq!((fixture.server_for(tuple, ACK), fixture.server_stats(2).active), (2, 1));

    let mut fixture = TableFixture::new(Protocol::Udp, Scheduler::Fo, ForwardMethod::Route, &[1, 2, 3]);
    let tuple = fixture.tuple(1, 1);
    assert_eq!(fixture.server_for(tuple, 0), 3);
    fixture.set_weight(3, 0);
    assert_eq!(fixture.server_for(tuple, 0), 3);
    fixture.table.expire_connections(&fixture.service.key, server(3), ExpireScope::Unbound).unwrap();
    assert_eq!(fixture.server_for(tuple, 0), 2);
    fixture.remove(2);
    assert_eq!(fixture.server_for(tuple, 0), 1);
}

#[test]
fn one_packet_scheduling_creates_no_entry() {
    let mut fixture = TableFixture::new(Protocol::Udp, Scheduler::Rr, ForwardMethod::Route, &[1, 1]);
    fixture.change(|service| service.one_packet = true);
    assert_eq!([0; 3].map(|_| fixture.server_for(fixture.tuple(1, 1), 0)), [2, 1, 2]);
    assert_eq!((fixture.connections().len(), fixture.server_stats(2).counters.connections), (0, 2));
}

#[test]
fn full_nat_sources_are_unique_per_server_and_exhaustion_is_reported() {
    let mut fixture = TableFixture::new(Protocol::Udp, Scheduler::Rr, ForwardMethod::FullNat, &[1, 1]);
    assert_eq!(fixture.packet(fixture.tuple(0, 1), 0), PacketVerdict::Drop);
    assert!(
        fixture.table.path().problems[0]
            .starts_with("full NAT has no free source address and port for 10.1.0.2:80")
    );

    let director_ip = address("10.1.0.254:0").ip();
    fixture.table.set_sources(BTreeMap::from([1, 2].map(|n| (server(n).ip(), director_ip))));

    let mut used_sources = BTreeSet::new();

    // Open more connections than there are ports.
    for client in 0..50_000 {
        let forwarding = fixture.forwarding_info(fixture.tuple(client, 1), 0);
        let local = forwarding.local.unwrap();
        assert!(
            local.ip() == director_ip
                && FULL_NAT_PORTS.contains(&local.port())
                && used_sources.insert((forwarding.destination, local))
        );

        let reply = Tuple { source: forwarding.destination, destination: local, ..forwarding.tuple };
        assert_eq!(fixture.forwarding_info(reply, 0), forwarding);
    }

    let local_ips = ["10.1.0.200:0", "[fd00::1]:0", "10.1.0.201:0"].map(|text| address(text).ip());
    fixture.change(|service| service.local_addresses = local_ips.to_vec());

    let used: BTreeSet<_> = (0..50)
        .map(|client| fixture.forwarding_info(fixture.tuple(client, 2), 0).local.unwrap().ip())
        .collect();
    assert_eq!(used, BTreeSet::from([local_ips[0], local_ips[2]]));

    fixture.advance(310);
    assert_eq!((fixture.table.path().entries, fixture.table.path().problems.len()), (0, 0));
}

#[test]
fn full_table_evicts_nothing_and_reclaims_expired_entries_on_demand() {
    let mut fixture =
        TableFixture::of(TableFixture::tcp(Scheduler::Rr, &[]).service, 10, ForwardMethod::Route, &[1]);
    assert_eq!(fixture.schedule_new_clients(10), [1; 10]);
    assert_eq!(
        (fixture.packet(fixture.tuple(99, 1), SYN), fixture.table.path().dropped_full),
        (PacketVerdict::Drop, 1)
    );
    assert_eq!(fixture.server_for(fixture.tuple(1, 1000), ACK), 1);

    fixture.ms += 61_000;
    assert_eq!(
        (fixture.schedule_new_clients(9), fixture.server_for(fixture.tuple(1, 1000), ACK)),
        (vec![1; 9], 1)
    );
}

#[test]
fn expiry_runs_in_batches() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1]);
    fixture.schedule_new_clients(40_000);
    fixture.ms += 3_600_000;
    fixture.table.maintain(fixture.now()).unwrap();
    assert!((1..40_000).contains(&fixture.table.path().entries));

    fixture.advance(1);
    assert_eq!(fixture.table.path().entries, 0);
}
