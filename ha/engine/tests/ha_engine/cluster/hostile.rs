//! Tests with two nodes on real sockets and a sender of unauthenticated traffic. The agreed state must not change, and the nodes must
//! neither reply to that sender nor compute a handshake for it.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId, Root};
use ha_cluster::link::{ClusterKey, Cx, LinkConfig, Links, PeerConfig, Timers};
use ha_engine::cluster::{CONF_PATH, DaemonServices, Engine, KEY_PATH, NODE_NAME_PATH};
use testkit::ports::reserve_port;
use testkit::wait::wait_for;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER_KEY: [u8; 32] = [9; 32];
/// The time after which a silent node is declared dead, in milliseconds.
const TOKEN_MS: u64 = 1000;
/// The duration of a flood. It is long enough that delayed heartbeats would cause a timeout.
const FLOOD_DURATION: Duration = Duration::from_millis(TOKEN_MS * 3 / 2);
/// The number of flooding threads.
const FLOODERS: u32 = 4;
/// The maximum number of datagrams per thread.
const FLOOD_MAX: u64 = 1_000_000;

/// The state that must not change: the view count, the epoch, quorum, and the number of handshakes computed.
type StateSnapshot = (u64, u64, bool, u64);

fn snapshot(engine: &Engine) -> StateSnapshot {
    let result = engine.call(TEST_TIMEOUT, |node, _, _| {
        let epoch = node.view().map_or(0, |v| v.id.epoch.0);
        (node.counts().views, epoch, node.quorum().quorate, node.network().handshakes())
    });
    result.unwrap()
}

fn foreign_datagrams(engine: &Engine) -> u64 {
    engine.call(TEST_TIMEOUT, |node, _, _| node.network().foreign_datagrams()).unwrap()
}

/// The link layer of the cluster's third node, with either the correct key or a wrong one.
struct ThirdNode {
    socket: UdpSocket,
    links: Links,
    random: SeededRandom,
    start: Instant,
    /// All datagrams sent and received.
    recorded: Vec<Vec<u8>>,
}

impl ThirdNode {
    fn new(port: u16, key: [u8; 32]) -> ThirdNode {
        let socket = UdpSocket::bind(("127.0.0.3", port)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();

        let address = |id: u8| vec![SocketAddr::from(([127, 0, 0, id], port))];
        let peers = [1, 2].map(|id| PeerConfig { id: NodeId(id.into()), addresses: address(id) }).to_vec();
        let mut random = SeededRandom::new(3);
        let timers = Timers::default();
        let cluster = "mycluster".to_owned();
        let key = ClusterKey::new(key);

        let incarnation = Incarnation(1);
        let config = LinkConfig { cluster, me: NodeId(3), incarnation, key, peers, timers };
        let links = Links::new(&mut Cx { now: Mono::from_nanos(1), entropy: &mut random }, config);
        ThirdNode { socket, links, random, start: Instant::now(), recorded: Vec::new() }
    }

    /// Exchanges datagrams briefly, and returns the number of connected peers.
    fn exchange(&mut self) -> usize {
        let now = Mono::from_nanos(1 + self.start.elapsed().as_nanos() as u64);
        let mut cx = Cx { now, entropy: &mut self.random };
        self.links.tick(&mut cx);

        while let Some(datagram) = self.links.poll_datagram(&mut cx) {
            self.socket.send_to(&datagram.bytes, datagram.to).unwrap();
            self.recorded.push(datagram.bytes);
        }

        let mut buffer = [0; 2048];
        while let Ok((n, from)) = self.socket.recv_from(&mut buffer) {
            self.links.handle_datagram(&mut cx, 0, from, &buffer[..n]);
            self.recorded.push(buffer[..n].to_vec());
        }

        while self.links.poll_event().is_some() {}

        self.links.status().iter().filter(|p| p.incarnation.is_some()).count()
    }
}

fn start(dir: &std::path::Path, port: u16, id: u8) -> Engine {
    let root = Root::new(dir.join(format!("n{id}")));
    let node = |n| format!("<clusternode name=\"127.0.0.{n}\" nodeid=\"{n}\" votes=\"1\"/>");
    let nodes: String = (1..=3).map(node).collect();
    let conf = format!(
        "<?xml version=\"1.0\"?><cluster name=\"mycluster\" config_version=\"1\"><cman port=\"{port}\"/>\
         <totem token=\"{TOKEN_MS}\"/><clusternodes>{nodes}</clusternodes></cluster>"
    );

    std::fs::create_dir_all(root.join("/etc/cluster")).unwrap();
    std::fs::write(root.join(CONF_PATH), conf).unwrap();
    std::fs::write(root.join(KEY_PATH), CLUSTER_KEY).unwrap();
    std::fs::write(root.join(NODE_NAME_PATH), format!("127.0.0.{id}\n")).unwrap();

    Engine::start(&root, DaemonServices::default()).unwrap()
}

/// Sends datagrams to the targets as fast as possible.
fn flood(targets: &[SocketAddr]) {
    let socket = UdpSocket::bind("127.0.0.4:0").unwrap();
    let end = Instant::now() + FLOOD_DURATION;
    for n in (0..FLOOD_MAX).take_while(|_| Instant::now() < end) {
        let mut bytes = [0; 64];
        bytes[0] = 0x50 + (n % 8) as u8;

        for to in targets {
            // Ignore errors, because filling the queue is the goal.
            let _ = socket.send_to(&bytes, to);
        }
    }
}

#[test]
fn traffic_without_cluster_key_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let engines = [1, 2].map(|id| start(dir.path(), port, id));
    wait_for("quorum of two", || engines.iter().all(|e| snapshot(e).2));
    // Record an exchange with the correct key, to replay later.
    let mut third = ThirdNode::new(port, CLUSTER_KEY);
    wait_for("the third node to connect", || third.exchange() == 2);
    let recorded = std::mem::take(&mut third.recorded);
    drop(third);
    let connected = |engine: &Engine| {
        let count = engine.call(TEST_TIMEOUT, |node, _, _| {
            node.network().links().iter().filter(|l| l.incarnation.is_some()).count()
        });
        count.unwrap()
    };
    wait_for("the third node's links to time out", || engines.iter().all(|e| connected(e) == 1));
    wait_for("a stable state", || {
        let before = [0, 1].map(|n: usize| snapshot(&engines[n]));
        std::thread::sleep(Duration::from_millis(300));
        before == [0, 1].map(|n: usize| snapshot(&engines[n]))
    });

    let before = [0, 1].map(|n: usize| snapshot(&engines[n]));
    let assert_unchanged =
        |context: &str| assert_eq!(before, [0, 1].map(|n: usize| snapshot(&engines[n])), "{context}");
    let targets = [1, 2].map(|id| SocketAddr::from(([127, 0, 0, id], port)));

    let mut wrong_key_node = ThirdNode::new(port, [8; 32]);
    for _ in 0..100 {
        assert_eq!(wrong_key_node.exchange(), 0, "connected with a wrong key");
    }
    drop(wrong_key_node);
    assert_unchanged("a wrong key");

    let unauthenticated = UdpSocket::bind("127.0.0.4:0").unwrap();
    unauthenticated.set_nonblocking(true).unwrap();
    let send_to_all = |bytes: &[u8]| {
        for to in &targets {
            unauthenticated.send_to(bytes, to).unwrap();
        }
    };
    for bytes in recorded.iter().chain(recorded.iter().rev()) {
        send_to_all(bytes);
    }
    assert_unchanged("replayed datagrams");

    let mut random = SeededRandom::new(4);
    let mut garbage = vec![0; 65_000];
    random.fill(&mut garbage);
    for n in 0..2000 {
        garbage[0] = 0x50 + random.below(8) as u8;
        send_to_all(&garbage[..if n % 100 == 0 { garbage.len() } else { random.below(1500) as usize }]);
    }
    assert_unchanged("random and oversized datagrams");

    let foreign_before = engines.iter().map(foreign_datagrams).sum::<u64>();
    std::thread::scope(|scope| (0..FLOODERS).for_each(|_| drop(scope.spawn(|| flood(&targets)))));
    assert_unchanged("a flood");
    assert!(
        engines.iter().map(foreign_datagrams).sum::<u64>() > foreign_before,
        "the flood must reach the nodes"
    );
    assert!(unauthenticated.recv_from(&mut [0; 64]).is_err(), "a node replied to an unauthenticated sender");
    for engine in engines {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}
