//! Fuzzes a director's connection table with arbitrary changes, packets and adopted entries, and fuzzes its sync port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use lvs_core::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport};
use lvs_core::model::{
    Connection, ExpireScope, Family, Flows, ForwardMethod, PacketInfo, Persistence, Plane, Protocol,
    Scheduler, SchedulerFlags, Server, Service, ServiceKey, TcpFlags, Tunnel, Tuple, WEIGHT_MAX,
};
use lvs_core::sync::SyncStateMachine;
use lvs_core::sync::wire::SyncCodec;
use lvs_core::table::{Table, is_active};

use crate::FuzzTarget;

pub const TABLE: FuzzTarget = FuzzTarget {
    name: "lvs-table",
    description: "changes and packets applied to a director's connection table",
    input_bytes_max: 1024,
    run: table,
};
pub const SYNC: FuzzTarget = FuzzTarget {
    name: "lvs-sync",
    description: "datagrams to a director's sync port",
    input_bytes_max: 1024,
    run: sync,
};

const TABLE_CAPACITY: u32 = 24;

fn key(n: u8) -> ServiceKey {
    let port = |protocol, port| ServiceKey::Port { protocol, address: ([192, 0, 2, 1], port).into() };
    let mark = ServiceKey::Mark { mark: 1, family: Family::Inet };
    [port(Protocol::Tcp, 80), port(Protocol::Udp, 80), port(Protocol::Tcp, 0), mark][usize::from(n % 4)]
}

fn service(a: u8, b: u8) -> Service {
    let has = |bit: u8| b >> bit & 1 != 0;
    Service {
        key: key(a),
        scheduler: Scheduler::ALL[usize::from(a / 4 % 13)].0,
        flags: SchedulerFlags { fallback: has(0), port: has(1), third: false },
        persistence: has(2).then(|| Persistence { timeout_s: (b >> 5).into(), mask: Family::Inet.mask(31) }),
        one_packet: has(3),
        local_addresses: has(4).then(|| [10, 1, 0, 9].into()).into_iter().collect(),
    }
}

fn server(a: u8, b: u8) -> Server {
    let methods = [
        ForwardMethod::Nat,
        ForwardMethod::Route,
        ForwardMethod::FullNat,
        ForwardMethod::Tunnel(Tunnel::Ipip),
    ];

    let address = ([10, 1, 0, a >> 2 & 3], u16::from(a >> 4 & 1) * 80).into();
    let weight = [0, 1, 2, 3, 6, 1000, WEIGHT_MAX - 1, WEIGHT_MAX][usize::from(b & 7)];
    Server { upper: (b >> 5).into(), ..Server::new(address, methods[usize::from(b >> 3 & 3)], weight) }
}

fn make_packet_info(a: u8, b: u8) -> PacketInfo {
    let protocol = if a & 1 == 0 { Protocol::Tcp } else { Protocol::Udp };
    let source = ([11, 0, 0, a >> 1 & 3], u16::from(a >> 3 & 3)).into();
    let destination = ([192, 0, 2, 1 + (a >> 5 & 1)], 80 + u16::from(a >> 6 & 1)).into();
    let flags = TcpFlags(if protocol == Protocol::Tcp { b } else { 0 });

    PacketInfo {
        tuple: Tuple { protocol, source, destination },
        flags,
        mark: (a >> 7).into(),
        bytes: u32::MAX,
    }
}

/// Returns all entries, after checking that the counters agree with them.
fn checked_entries(table: &mut Table, now: Mono) -> Vec<Connection> {
    let mut all = Vec::new();
    assert_eq!(table.walk(0, now, &mut all), Ok(None));
    assert!(all.len() <= TABLE_CAPACITY as usize);
    assert_eq!(all.iter().map(|c| (c.tuple, c.is_template)).collect::<BTreeSet<_>>().len(), all.len());

    for service in table.stats().unwrap_or_default() {
        for f in service.servers {
            let mut counts = [0; 3];
            for c in all.iter().filter(|c| (c.service, c.server) == (service.service.key, f.server.address)) {
                counts[if c.is_template { 2 } else { usize::from(is_active(c.state)) }] += 1;
            }

            assert_eq!(counts, [f.inactive, f.active, f.templates]);
        }
    }

    all
}

/// Each step uses three input bytes.
fn table(input: &[u8]) {
    let mut table = Table::new(TABLE_CAPACITY, 1);
    let mut now = Mono::ZERO;
    let mut all = Vec::<Connection>::new();

    for &[step, a, b] in input.as_chunks().0 {
        let picked = all.get(usize::from(a) % all.len().max(1)).copied();

        // Changes to a service that does not exist are rejected.
        match (step % 16, picked) {
            (0, _) => drop(table.set_service(&service(a, b))),
            (1 | 2, _) => drop(table.set_server(&key(a), &server(a, b))),
            (3, _) if b < 224 => drop(table.remove_server(&key(a), server(a, b).address)),
            (3, _) => drop(table.remove_service(&key(a))),
            (4, _) => drop(table.expire_connections(
                &key(a),
                server(a, b).address,
                if b < 128 { ExpireScope::Unbound } else { ExpireScope::All },
            )),
            (5, _) => now = now + Duration::from_millis(u64::from(a) << (b % 20)),
            (6, _) => drop(table.maintain(now)),
            (7, _) if a < 64 => drop(table.track_changes(b < 192)),
            (7, _) => {
                assert!(
                    table.changes(now).is_ok_and(|changes| changes.connections.iter().all(|c| !c.is_adopted))
                );
            }
            (8, Some(c)) => {
                let server = if b & 1 == 0 { c.server } else { server(b, 0).address };
                let synced =
                    Connection { server, is_adopted: b & 2 != 0, expires_ms: u32::from(b >> 5) * 9000, ..c };
                assert!(table.adopt(&[synced], now).is_ok());
            }
            (9, Some(c)) => {
                _ = table.packet(
                    &PacketInfo { tuple: c.reply().unwrap_or(c.tuple), ..make_packet_info(0, b) },
                    now,
                );
            }
            (10, _) => drop(table.predict(&key(b), &make_packet_info(a, b).tuple, now)),
            _ => _ = table.packet(&make_packet_info(a, b), now),
        }

        all = checked_entries(&mut table, now);
    }

    // Templates outlive their connections by a minute.
    for _ in 0..2 {
        now = now + Duration::from_secs(3600);
        assert!(table.maintain(now).is_ok());
    }

    assert_eq!(checked_entries(&mut table, now), []);
}

/// The input is a sequence of records: a mode byte, a length, and that many bytes. The mode selects how those bytes are delivered:
/// raw, or as the body of a sealed status or data message from a director that the receiver knows.
fn sync(mut input: &[u8]) {
    let transport = SyncTransport::Group { interface: "eth0".into(), address: IPVS_SYNC_GROUP, ttl: 1 };
    let settings = SyncSettings { id: 7, transport, bytes_max: 0 };
    let from = SocketAddr::from(([10, 0, 0, 1], 8848));
    let mut now = Mono::ZERO;
    let mut directors = [1, 2]
        .map(|seed| (SyncStateMachine::new(&settings, None, seed, now), Table::new(TABLE_CAPACITY, seed)));

    for n in 0..4 {
        assert!(
            directors[0].1.set_service(&service(n, 4)).is_ok()
                && directors[0].1.set_server(&key(n), &server(20, 1)).is_ok()
        );
    }

    let mut head = Vec::new();
    for round in 0..6 {
        let (state_machine, table) = &mut directors[round % 2];
        state_machine.exchange_with_plane(table, now);

        while let Some((_, bytes)) = directors[round % 2].0.transmit(now) {
            directors[1 - round % 2].0.receive(from, &bytes, now);
            head = bytes[..40].to_vec();
        }
    }

    let [(mut state_machine, mut table), _] = directors;
    assert!(state_machine.view(now).peers[0].receives_from_us);

    while let [mode, length, rest @ ..] = input {
        let piece;
        (piece, input) = rest.split_at(rest.len().min((*length).into()));
        head[6] = mode & 3;

        let sealed =
            SyncCodec::new(7, None).seal([if mode & 3 == 3 { &[][..] } else { &head }, piece].concat());
        state_machine.receive(from, if mode & 3 == 0 { piece } else { &sealed }, now);
        now = now + Duration::from_millis(u64::from(mode >> 2).pow(3));
        state_machine.exchange_with_plane(&mut table, now);
        assert!(std::iter::from_fn(|| state_machine.transmit(now)).take(1000).count() < 1000);
        assert!(state_machine.view(now).peers.len() <= lvs_core::sync::PEERS_MAX);

        for c in checked_entries(&mut table, now) {
            table.packet(&PacketInfo { tuple: c.tuple, ..make_packet_info(0, *length) }, now);
        }
    }
}
