//! Tests of the wire format: all record types, keys, replays, and datagrams from ip_vs.

use std::net::SocketAddr;

use lvs_core::model::{
    Connection, ExpireScope, Family, FlowState, ForwardMethod, Persistence, Plane, Protocol, Scheduler,
    Server, Service, ServiceKey, Tunnel, TunnelChecksum, Tuple,
};

use crate::sync::simulation::{ACK, SYN, SimulatedSite, address, id, key, tuple};

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn every_entry_kind_syncs_unchanged() {
    let gue = |checksum| Tunnel::Gue { port: 6080, checksum };
    let checksums = [TunnelChecksum::None, TunnelChecksum::Outer, TunnelChecksum::Remote];
    let tunnels = [Tunnel::Ipip, Tunnel::Gre { checksum: false }, Tunnel::Gre { checksum: true }]
        .into_iter()
        .chain(checksums.map(gue));
    let mut site = SimulatedSite::pair(None);

    let mut entries = Vec::new();
    let addresses_by_family =
        [["11.0.0.1:0", "192.0.2.7:80", "10.1.0.1:8080"], ["[fd01::1]:0", "[fd02::7]:80", "[fd03::1]:8080"]];

    for forward in [ForwardMethod::Nat, ForwardMethod::Route, ForwardMethod::FullNat]
        .into_iter()
        .chain(tunnels.map(ForwardMethod::Tunnel))
    {
        for n in 0..24 {
            let [mut source, destination, _] = addresses_by_family[n % 2].map(at);
            let server =
                at(addresses_by_family[(n + usize::from(matches!(forward, ForwardMethod::Tunnel(_)))) % 2]
                    [2]);
            let protocol = [Protocol::Tcp, Protocol::Udp][n / 2 % 2];
            let is_template = n / 4 % 2 == 1;

            let service = [
                ServiceKey::Port { protocol, address: destination },
                ServiceKey::Port { protocol, address: SocketAddr::new(destination.ip(), 0) },
                ServiceKey::Mark { mark: u32::MAX, family: Family::of(source.ip()) },
            ][n / 8];

            source.set_port(entries.len() as u16);
            let state =
                if protocol == Protocol::Udp { FlowState::Udp } else { FlowState::ALL[entries.len() % 11].0 };
            let local = (forward == ForwardMethod::FullNat && !is_template).then_some(server);
            let tuple = Tuple { protocol, source, destination };
            let expires_ms = 5_000_000;

            entries.push(Connection {
                service,
                tuple,
                server,
                forward,
                local,
                state,
                expires_ms,
                is_template,
                is_adopted: true,
            });
        }
    }

    let now = site.time.now();
    site.director(0).table.adopt(&entries, now).unwrap();
    site.start(1);
    site.run_until_synced(1);

    let original = site.connections(0);
    let synced = site.connections(1);
    assert_eq!((original.len(), synced.len()), (entries.len(), entries.len()));

    for (original, synced) in original.into_iter().zip(synced) {
        assert!(original.expires_ms.abs_diff(synced.expires_ms) <= 2);
        assert_eq!(Connection { expires_ms: original.expires_ms, ..synced }, original);
    }
}

#[test]
fn wire_format_is_version_1_and_ignored_by_ip_vs() {
    let mut site = SimulatedSite::pair(None);
    site.recorded = Some(Vec::new());
    site.connect(0, tuple(80, 1, 258));
    site.run(10);

    let (_, data) = site.recorded.take().unwrap().into_iter().find(|(_, bytes)| bytes[6] == 2).unwrap();
    assert_eq!(data[..8], [b'P', b'L', 0, 0, 1, 7, 2, 0]);
    assert_eq!(data[40..57], [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 0, 0]);
    assert_eq!(data[60..78], [11, 0, 0, 1, 1, 2, 192, 0, 2, 1, 0, 80, 10, 1, 0, 5, 0, 80]);
    assert_eq!(data[78..], crc32c::crc32c(&data[..78]).to_be_bytes());
}

#[test]
fn wrong_or_missing_key_is_rejected_and_logged() {
    for (other, expected) in
        [(Some(&b"other"[..]), ["a different key"; 2]), (None, ["are not authenticated", "has none"])]
    {
        let mut site = SimulatedSite::pair(Some(b"secret"));
        site.connect(0, tuple(80, 1, 1));
        site.key = other;
        site.start(1);
        site.run(2000);
        assert_eq!(
            (site.entries(1), site.view(1).peers.len(), site.view(1).is_keyed),
            (0, 0, other.is_some())
        );
        assert!(
            (0..2).all(|node| site.view(node).refused > 0 && site.has_logged(node, true, expected[node]))
        );
    }
}

/// Records everything that a director sends while a connection is established, and then ends the connection.
fn record_datagrams(shared_key: Option<&'static [u8]>) -> (SimulatedSite, Vec<Vec<u8>>) {
    let mut site = SimulatedSite::pair(shared_key);
    site.recorded = Some(Vec::new());
    site.start(0);

    let server = site.connect(0, tuple(80, 1, 1)).destination;
    site.run(1000);
    assert_eq!(site.entries(1), 1);

    let datagrams = site
        .recorded
        .take()
        .unwrap()
        .into_iter()
        .filter(|(node, _)| *node == 0)
        .map(|(_, bytes)| bytes)
        .collect();

    site.director(0).table.expire_connections(&key(80), server, ExpireScope::All).unwrap();
    site.run(20);
    (site, datagrams)
}

#[test]
fn replayed_datagrams_add_no_entries_and_are_not_heartbeats() {
    let (mut site, datagrams) = record_datagrams(Some(b"secret"));
    site.directors.remove(&0);

    // Replay while the sender is known, after it goes silent, after it is forgotten, and after the receiver restarts.
    for (round, wait_ms) in [0, 3000, 61_000, 0].into_iter().enumerate() {
        site.run(wait_ms);
        if round == 3 {
            site.start(1);
        }

        for bytes in datagrams.iter().chain(&datagrams) {
            site.deliver(address(0), 1, bytes);
        }

        site.run(200);
        assert_eq!(site.entries(1), 0);
        assert!(round == 0 || site.view(1).peers.iter().all(|peer| !peer.receives_from_us));
        assert!(round != 1 || site.view(1).peers[0].age_ms > 3000);
    }
}

#[test]
fn bit_flips_and_truncation_are_rejected() {
    for key in [None, Some(&b"secret"[..])] {
        let mut site = SimulatedSite::pair(key);
        site.net.cut(site.time.now(), id(0), id(1));
        site.recorded = Some(Vec::new());
        site.connect(0, tuple(80, 1, 1));
        site.run(10);

        let (_, data) = site.recorded.take().unwrap().into_iter().find(|(_, bytes)| bytes[6] == 2).unwrap();
        for bit in 0..8 * data.len() {
            let mut bad = data.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            site.deliver(address(0), 1, &bad);
            site.deliver(address(0), 1, &data[..bit / 8]);
        }

        assert_eq!(site.entries(1), 0);
        site.deliver(address(0), 1, &data);
        assert_eq!(site.entries(1), 1);
    }
}

/// The datagram that ip_vs in Linux 6.1 sent with sync ID 7 for four connections: NAT, UDP, persistent, and persistent by
/// firewall mark.
fn ipvs_datagram() -> Vec<u8> {
    let digits: String = include_str!("ip_vs.hex").split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn connections_from_stock_ip_vs_director_are_adopted() {
    let mut site = SimulatedSite::pair(None);
    let marked = ServiceKey::Mark { mark: 9, family: Family::Inet6 };
    let persistence = Some(Persistence { timeout_s: 300, mask: Family::Inet6.mask(128) });
    let gre = ForwardMethod::Tunnel(Tunnel::Gre { checksum: true });
    site.director(0)
        .table
        .set_service(&Service { persistence, ..Service::new(marked, Scheduler::Rr) })
        .unwrap();
    site.director(0).table.set_server(&marked, &Server::new(at("[fd03::1]:0"), gre, 1)).unwrap();
    let from = at("10.0.0.9:40000");
    let datagram = ipvs_datagram();
    site.deliver(from, 0, &[&[0, 8], &datagram[2..]].concat());
    for length in 0..datagram.len() {
        site.deliver(from, 0, &datagram[..length]);
    }
    assert_eq!(site.entries(0), 0);
    site.deliver(from, 0, &datagram);
    let all = site.connections(0);
    let of_mark = all.iter().filter(|c| (c.service, c.server, c.forward) == (marked, at("[fd03::1]:0"), gre));
    assert_eq!((all.len(), of_mark.count(), all[0].expires_ms), (6, 2, 600_000));
    let servers = [(80, ACK), (53, 0), (443, SYN)]
        .map(|(port, flags)| site.send(0, tuple(port, 1, 1), flags).unwrap().destination);
    assert_eq!(servers, ["10.1.0.2:80", "10.1.0.3:53", "10.1.0.4:443"].map(at));
    assert!(site.view(0).problems.iter().any(|problem| problem.contains("10.0.0.9 runs stock ip_vs")));

    let mut site = SimulatedSite::pair(Some(b"secret"));
    site.deliver(from, 0, &datagram);
    assert_eq!((site.entries(0), site.view(0).refused), (0, 1));
}

#[test]
fn unsupported_entries_in_stock_datagram_are_skipped() {
    // Change the first entry to SCTP, to FTP with shifted sequence numbers, and to an invalid TCP state.
    for (offset, byte) in [(9, 132), (14, 6), (17, 11)] {
        let mut site = SimulatedSite::pair(None);
        let mut datagram = ipvs_datagram();
        datagram[offset] = byte;
        site.deliver(at("10.0.0.9:40000"), 0, &datagram);
        assert_eq!((site.entries(0), site.send(0, tuple(80, 1, 1), ACK)), (5, None));
    }
}
