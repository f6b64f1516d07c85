//! Tests of the handover thread over real sockets, in private network namespaces. They need root.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use lvs_core::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport};
use lvs_core::model::{
    Flows, ForwardMethod, PacketInfo, PacketVerdict, Plane, Protocol, Scheduler, Server, Service, ServiceKey,
    TcpFlags, Tuple,
};
use lvs_core::table::Table;
use lvs_engine::sync_daemon::SyncEngine;
use testkit::netns::Namespace;
use testkit::wait::wait_for;

struct Host(Namespace);

impl Host {
    fn new() -> Host {
        Host(Namespace::new("handover").unwrap())
    }

    fn ip(&self, command: &str) {
        self.0.ip(command).unwrap();
    }

    fn start(
        &self,
        transport: SyncTransport,
        key: Option<&[u8]>,
        table: &Arc<Mutex<Table>>,
    ) -> std::io::Result<SyncEngine> {
        let key = key.map(<[u8]>::to_vec);
        let table = table.clone();
        self.0
            .run_inside(|| {
                Ok(SyncEngine::start(&SyncSettings { id: 7, transport, bytes_max: 0 }, key, table))
            })
            .unwrap()
    }
}

fn connect(hosts: &[Host; 2]) {
    let other = hosts[1].0.name();
    hosts[0].ip(&format!("link add sync0 type veth peer name sync0 netns {other}"));

    for (n, host) in (1..).zip(hosts) {
        host.ip(&format!("address add 10.9.0.{n}/24 dev sync0"));
        host.ip(&format!("address add fd09::{n}/64 dev sync0 nodad"));
        host.ip("link set sync0 addrgenmode none");
        host.ip(&format!("address add fe80::{n}/64 dev sync0 nodad"));
        host.ip("link set sync0 up");
    }
}

fn hosts() -> [Host; 2] {
    let hosts = [Host::new(), Host::new()];
    connect(&hosts);
    hosts
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn group(address: SocketAddr) -> SyncTransport {
    SyncTransport::Group { interface: "sync0".into(), address, ttl: 1 }
}

fn table() -> Arc<Mutex<Table>> {
    let mut table = Table::new(1 << 21, 1);
    let key = ServiceKey::Port { protocol: Protocol::Udp, address: address("192.0.2.1:53") };
    table.set_service(&Service::new(key, Scheduler::Rr)).unwrap();

    for n in 1..=3 {
        table.set_server(&key, &Server::new(([10, 1, 0, n], 53).into(), ForwardMethod::Nat, 1)).unwrap();
    }

    Arc::new(Mutex::new(table))
}

/// Sends a client's packet through the table and returns its destination.
fn send(table: &Mutex<Table>, client: u32) -> SocketAddr {
    let source = ((0x0b00_0000 + client).to_be_bytes(), 999).into();
    let tuple = Tuple { protocol: Protocol::Udp, source, destination: address("192.0.2.1:53") };
    let packet = PacketInfo { tuple, flags: TcpFlags(0), mark: 0, bytes: 64 };
    match table.lock().unwrap().packet(&packet, reactor::clock::now()) {
        PacketVerdict::Forward(found) => found.forwarding.destination,
        other => panic!("{other:?}"),
    }
}

fn entries(table: &Mutex<Table>) -> u32 {
    table.lock().unwrap().path().entries as u32
}

/// Set `ENTRIES=1000000` to test a large table.
fn assert_handover_works(transports: &[SyncTransport; 2], key: Option<&[u8]>) {
    let count = std::env::var("ENTRIES").map_or(20_000, |count| count.parse().unwrap());
    let hosts = hosts();
    let tables = [table(), table()];
    let mut servers: Vec<_> = (0..count).map(|client| send(&tables[0], client)).collect();
    let first = hosts[0].start(transports[0].clone(), key, &tables[0]).unwrap();
    let begun = Instant::now();
    let second = hosts[1].start(transports[1].clone(), key, &tables[1]).unwrap();
    wait_for("the initial sync", || entries(&tables[1]) == count && second.view().is_synced);
    println!("{count} entries after {:?}", begun.elapsed());
    wait_for("the peer's entry count", || {
        first.view().peers.iter().any(|peer| peer.receives_from_us && peer.entries == u64::from(count))
    });
    assert_eq!(second.view().is_keyed, key.is_some());

    servers.push(send(&tables[1], count));
    wait_for("a change in the other direction", || entries(&tables[0]) == count + 1);
    assert_eq!(send(&tables[0], count), servers[count as usize]);

    servers.extend((count + 1..count + 500).map(|client| send(&tables[0], client)));
    drop(first);
    wait_for("the changes sent at shutdown", || entries(&tables[1]) == count + 500);
    wait_for("the peer's departure", || second.view().peers.is_empty());
    for (client, server) in servers.iter().enumerate().rev() {
        assert_eq!(send(&tables[1], client as u32), *server);
    }
}

fn peers(one: &str, two: &str) -> [SyncTransport; 2] {
    [(one, two), (two, one)]
        .map(|(local, other)| SyncTransport::Peers { local: address(local), peers: vec![address(other)] })
}

#[test]
fn connections_sync_over_ipv4_multicast_needs_root() {
    assert_handover_works(&[group(IPVS_SYNC_GROUP), group(IPVS_SYNC_GROUP)], None);
}

#[test]
fn connections_sync_over_ipv6_multicast_needs_root() {
    assert_handover_works(&[(); 2].map(|()| group(address("[ff02::81]:8848"))), Some(b"secret"));
}

#[test]
fn connections_sync_over_ipv4_unicast_needs_root() {
    assert_handover_works(&peers("10.9.0.1:8848", "10.9.0.2:8848"), Some(b"secret"));
}

#[test]
fn connections_sync_over_ipv6_unicast_needs_root() {
    assert_handover_works(&peers("[fd09::1]:8848", "[fd09::2]:8849"), None);
}

#[test]
fn sync_resumes_after_interface_is_recreated_needs_root() {
    let hosts = hosts();
    let tables = [table(), table()];
    let handovers = [0, 1].map(|n| hosts[n].start(group(IPVS_SYNC_GROUP), None, &tables[n]).unwrap());
    wait_for("peer discovery", || handovers[0].view().peers.iter().any(|peer| peer.receives_from_us));
    hosts[0].ip("link delete sync0");

    let has_problem = |text| handovers[1].view().problems.iter().any(|problem| problem.contains(text));
    wait_for("the problems", || {
        has_problem("interface sync0 not found") && has_problem("10.9.0.1 is not responding")
    });
    send(&tables[0], 1);
    connect(&hosts);
    wait_for("the change", || entries(&tables[1]) == 1 && handovers[1].view().problems.is_empty());
}

#[test]
fn invalid_settings_are_rejected_with_a_reason_needs_root() {
    let hosts = hosts();
    let table = table();
    let refusal = |transport| hosts[0].start(transport, None, &table).err().unwrap().to_string();
    let unknown_interface =
        SyncTransport::Group { interface: "eth9".into(), address: IPVS_SYNC_GROUP, ttl: 1 };

    assert_eq!(refusal(unknown_interface), "interface eth9 not found");
    assert!(refusal(group(address("10.9.0.2:8848"))).starts_with("10.9.0.2 is not a multicast group"));
    assert!(refusal(peers("10.9.0.1:1", "[fd09::2]:1")[0].clone()).ends_with("the address families differ"));

    let [transport, _] = peers("10.9.0.1:8848", "10.9.0.2:8848");
    let _first = hosts[0].start(transport.clone(), None, &table).unwrap();
    assert!(refusal(transport).starts_with("cannot bind to UDP 10.9.0.1:8848: Address already in use"));
}
