//! Directed tests of the link guarantees between two nodes, on a network that the test controls.

use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Incarnation, Mono, NodeId};
use ha_cluster::link::{
    ClusterKey, Cx, LinkConfig, LinkEvent, LinkSendError, Links, MESSAGE_BYTES_MAX, PeerConfig,
    QUEUE_BYTES_MAX, Timers,
};
use world::{DatagramNetwork, Timeline, TimelineStep};

const ONE_WAY_DELAY: Duration = Duration::from_micros(100);
const MS: Duration = Duration::from_millis(1);
const SEALED: u8 = 0x56;

fn address(id: u32, path: usize) -> SocketAddr {
    DatagramNetwork::address(NodeId(id), path)
}

fn peer(id: u32, paths: usize) -> PeerConfig {
    PeerConfig { id: NodeId(id), addresses: (0..paths).map(|path| address(id, path)).collect() }
}

#[derive(Clone, Debug)]
struct InFlightDatagram {
    at: Mono,
    from: u32,
    to: u32,
    path: usize,
    bytes: Vec<u8>,
}

struct Net {
    time: Timeline<InFlightDatagram>,
    random: SeededRandom,
    /// Nodes 1 and 2. A node is `None` if it is stopped or paused.
    nodes: [Option<Links>; 2],
    /// Every datagram sent so far.
    log: Vec<InFlightDatagram>,
    events: Vec<(Mono, u32, LinkEvent)>,
    /// Pairs of sender and path on which all datagrams are dropped.
    blocked_paths: Vec<(u32, usize)>,
    /// Pairs of node and path on which the node's host reports that the port is closed.
    closed: Vec<(u32, usize)>,
}

fn config(id: u32, incarnation: u64, paths: usize) -> LinkConfig {
    LinkConfig {
        cluster: "mycluster".into(),
        me: NodeId(id),
        incarnation: Incarnation(incarnation),
        key: ClusterKey::new([9; 32]),
        peers: vec![peer(3 - id, paths)],
        timers: Timers::default(),
    }
}

impl Net {
    fn new(configs: [LinkConfig; 2]) -> Net {
        let time = Timeline::starting(Mono::from_nanos(1_000_000_000));
        let (log, events, blocked_paths, closed) = Default::default();
        let random = SeededRandom::new(1);
        let mut net = Net { time, random, nodes: [None, None], log, events, blocked_paths, closed };

        for config in configs {
            net.start(config);
        }
        net
    }

    /// Creates two idle nodes that are connected over `paths` paths.
    fn up(paths: usize) -> Net {
        let mut net = Net::new([config(1, 1, paths), config(2, 1, paths)]);
        net.run(100 * MS);
        assert_eq!(net.changes(), ["1 up", "2 up"]);
        net
    }

    fn now(&self) -> Mono {
        self.time.now()
    }

    fn start(&mut self, config: LinkConfig) {
        let at = config.me.0 as usize - 1;
        let mut cx = Cx { now: self.time.now(), entropy: &mut self.random };
        self.nodes[at] = Some(Links::new(&mut cx, config));
    }

    fn with<T>(&mut self, id: u32, f: impl FnOnce(&mut Links, &mut Cx<'_>) -> T) -> T {
        let mut cx = Cx { now: self.time.now(), entropy: &mut self.random };
        let result = f(self.nodes[id as usize - 1].as_mut().unwrap(), &mut cx);
        self.collect();
        result
    }

    fn collect(&mut self) {
        let now = self.now();
        for (id, links) in (1..).zip(&mut self.nodes) {
            let Some(links) = links else { continue };
            while let Some(event) = links.poll_event() {
                self.events.push((now, id, event));
            }

            let mut cx = Cx { now, entropy: &mut self.random };
            while let Some(datagram) = links.poll_datagram(&mut cx) {
                assert_eq!(datagram.to, address(3 - id, datagram.path));
                let at = now + ONE_WAY_DELAY;
                let in_flight =
                    InFlightDatagram { at, from: id, to: 3 - id, path: datagram.path, bytes: datagram.bytes };

                self.log.push(in_flight.clone());
                if !self.blocked_paths.contains(&(id, datagram.path)) {
                    self.time.at(at, in_flight);
                }
            }
        }
    }

    fn deliver(&mut self, datagram: &InFlightDatagram) {
        let path = datagram.path;
        let to = datagram.to;
        if self.closed.contains(&(to, path)) {
            self.with(datagram.from, |l, cx| l.refused(cx, path, address(to, path)));
        }

        if self.nodes[datagram.to as usize - 1].is_some() {
            let from = address(datagram.from, datagram.path);
            self.with(datagram.to, |l, cx| l.handle_datagram(cx, datagram.path, from, &datagram.bytes));
        }
    }

    fn run(&mut self, time: Duration) {
        let until = self.now() + time;
        loop {
            self.collect();
            let due = self.nodes.iter().flatten().map(Links::next_deadline).min().unwrap_or(Mono::NEVER);
            match self.time.next(due, until) {
                TimelineStep::Event(datagram) => self.deliver(&datagram),
                TimelineStep::Finished => return,
                TimelineStep::Deadline => {
                    let now = self.now();
                    for links in self.nodes.iter_mut().flatten().filter(|l| l.next_deadline() <= now) {
                        links.tick(&mut Cx { now, entropy: &mut self.random });
                    }
                }
            }
        }
    }

    fn send(&mut self, from: u32, bytes: &[u8]) -> Result<(), LinkSendError> {
        self.with(from, |links, cx| links.send(cx, NodeId(3 - from), bytes))
    }

    /// Returns the messages that node `id` has received since the last call.
    fn messages(&mut self, id: u32) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        self.events.retain_mut(|(_, at, event)| match event {
            LinkEvent::Message { bytes, .. } if *at == id => {
                messages.push(std::mem::take(bytes));
                false
            }
            _ => true,
        });
        messages
    }

    /// Returns the up and down events since the last call.
    fn changes(&mut self) -> Vec<String> {
        let name = |(_, id, event): (Mono, u32, LinkEvent)| match event {
            LinkEvent::Up { .. } => Some(format!("{id} up")),
            LinkEvent::Down { reason, .. } => Some(format!("{id} down: {reason}")),
            _ => None,
        };
        std::mem::take(&mut self.events).into_iter().filter_map(name).collect()
    }

    fn downs(&self) -> Vec<(u32, Duration)> {
        let down = |(at, id, event): &(Mono, u32, LinkEvent)| {
            matches!(event, LinkEvent::Down { .. }).then_some((*id, self.now().since(*at)))
        };
        self.events.iter().filter_map(down).collect()
    }
}

#[test]
fn small_message_is_sent_immediately_and_acks_are_piggybacked() {
    let mut net = Net::up(1);

    // Neither node's next keepalive is due soon.
    net.run(5 * MS);
    let before = net.log.len();
    net.send(1, b"request").unwrap();
    assert_eq!(net.log.len(), before + 1, "the message must be sent immediately");

    net.run(ONE_WAY_DELAY);
    assert_eq!(net.messages(2), [b"request"]);

    net.send(2, b"reply").unwrap();
    net.run(ONE_WAY_DELAY);
    assert_eq!(net.messages(1), [b"reply"]);
    assert!(net.with(1, |l, _| l.is_flushed()), "the reply must acknowledge the request");
    assert_eq!(net.log.len(), before + 2);
}

#[test]
fn messages_of_every_size_arrive_and_queue_is_bounded() {
    let mut net = Net::up(1);
    let message = |len: usize| (0..len).map(|n| (n * 31 + len) as u8).collect::<Vec<_>>();
    let sizes = [0, 1, 3, 1299, 1300, 1301, 100_000, MESSAGE_BYTES_MAX, 0, 7];
    for len in sizes.iter() {
        net.send(1, &message(*len)).unwrap();
    }

    net.run(2000 * MS);
    assert!(net.messages(2).into_iter().eq(sizes.map(message)));
    assert_eq!(
        net.send(1, &vec![0; MESSAGE_BYTES_MAX + 1]),
        Err(LinkSendError::TooLong(MESSAGE_BYTES_MAX + 1))
    );

    let mut taken = 0;
    while net.send(1, &message(MESSAGE_BYTES_MAX)).is_ok() {
        taken += 1;
    }

    assert_eq!(taken, QUEUE_BYTES_MAX / MESSAGE_BYTES_MAX - 1, "headers count toward the queue limit");
    assert_eq!(net.send(1, &message(MESSAGE_BYTES_MAX)), Err(LinkSendError::Full(NodeId(2))));

    net.run(5000 * MS);
    assert_eq!(net.messages(2).len(), taken);
    assert!(net.send(1, b"again").is_ok());
}

#[test]
fn lost_datagram_triggers_fast_retransmit() {
    let mut net = Net::up(1);
    net.run(5 * MS);
    net.send(1, &vec![5; 30_000]).unwrap();

    let mut n = 0;
    net.time.cancel_all(|_| (n += 1, n == 8).1);
    net.run(4 * ONE_WAY_DELAY);
    assert_eq!(net.messages(2), [vec![5; 30_000]]);
    assert_eq!(net.with(1, |l, _| l.status()[0].retransmit_count), 1);
}

#[test]
fn wrong_key_cluster_or_node_gets_no_reply() {
    let other_key = LinkConfig { key: ClusterKey::new([8; 32]), ..config(2, 1, 1) };
    let other_cluster = LinkConfig { cluster: "mycluster2".into(), ..config(2, 1, 1) };
    let other_node = LinkConfig { me: NodeId(7), peers: vec![peer(1, 1)], ..config(2, 1, 1) };

    for other in [other_key, other_cluster] {
        let mut net = Net::new([config(1, 1, 1), other]);
        net.run(2000 * MS);
        assert!(net.events.is_empty());
        assert!(
            net.log.iter().all(|sent| sent.bytes.len() < 40),
            "only the first datagrams of a handshake may be sent"
        );
        assert!(net.nodes.iter().flatten().all(|l| l.foreign_datagrams() > 5));
    }

    let mut net = Net::new([config(1, 1, 1), config(2, 1, 1)]);
    let mut cx = Cx { now: net.now(), entropy: &mut net.random };
    let mut unknown_node = Links::new(&mut cx, other_node);
    let knock = unknown_node.poll_datagram(&mut cx).unwrap();

    net.collect();
    let before = net.log.len();
    net.with(1, |l, cx| l.handle_datagram(cx, 0, address(7, 0), &knock.bytes));
    assert_eq!(net.log.len(), before);
}

#[test]
fn replayed_or_reflected_datagrams_have_no_effect() {
    let mut net = Net::up(2);
    net.send(1, b"once").unwrap();
    net.run(10 * MS);
    net.start(config(2, 2, 2));
    net.run(500 * MS);
    assert_eq!(net.messages(2), [b"once"]);
    assert_eq!(net.changes().len(), 3, "node 1 reports down and up, and the new incarnation reports up");

    let log = std::mem::take(&mut net.log);
    for datagram in &log {
        let reflected = InFlightDatagram { from: datagram.to, to: datagram.from, ..datagram.clone() };
        for replayed in [datagram, &reflected] {
            net.deliver(replayed);
        }
    }

    let handshakes = |log: &[InFlightDatagram]| log.iter().filter(|sent| sent.bytes[0] != SEALED).count();

    // A replayed `Connect` gets a reply, and a replayed `Knock` triggers at most one `Connect` per keepalive. Neither needs a key
    // computation.
    assert!(net.log.iter().all(|sent| sent.bytes.len() < 60 || sent.bytes[0] == SEALED));
    assert!(handshakes(&net.log) <= handshakes(&log));

    net.run(1000 * MS);
    assert_eq!(net.changes(), [""; 0]);

    net.send(2, b"still there").unwrap();
    net.run(MS);
    assert_eq!(net.messages(1), [b"still there"]);
}

#[test]
fn new_incarnation_replaces_old_one_immediately() {
    for id in [1, 2] {
        let mut net = Net::up(1);
        net.start(config(id, 2, 1));
        net.run(110 * MS);

        let other = 3 - id;
        let mut changes = net.changes();
        changes.sort();

        let mut expected =
            vec![format!("{id} up"), format!("{other} down: the peer restarted"), format!("{other} up")];
        expected.sort();
        assert_eq!(changes, expected);

        // An earlier incarnation cannot return.
        net.start(config(id, 1, 1));
        net.run(2000 * MS);
        assert_eq!(net.changes(), [format!("{other} down: no heartbeat for 500 ms")]);
        assert_eq!(net.with(other, |l, _| l.status()[0].refused), Some(Incarnation(1)));
    }
}

#[test]
fn silent_peer_is_declared_down_after_deadtime() {
    let mut net = Net::up(2);
    net.nodes[1] = None;

    let killed = net.now();
    net.run(600 * MS);

    let (at, _, _) = net.events.iter().find(|(_, _, e)| matches!(e, LinkEvent::Down { .. })).unwrap();
    let took = at.since(killed);
    assert!(took > 450 * MS - ONE_WAY_DELAY && took <= 500 * MS + ONE_WAY_DELAY, "{took:?}");
    assert!(net.events.iter().any(|(_, _, e)| matches!(e, LinkEvent::HeartbeatLate { .. })));
    assert_eq!(net.send(1, b"?"), Err(LinkSendError::Down(NodeId(2))));
}

#[test]
fn one_way_failure_is_detected_by_both_ends_within_deadtime() {
    for cut_off in [1, 2] {
        let mut net = Net::up(2);
        net.blocked_paths = vec![(3 - cut_off, 0), (3 - cut_off, 1)];
        net.run(500 * MS + 2 * ONE_WAY_DELAY);

        let mut downs: Vec<_> = net.downs().into_iter().map(|(id, _)| id).collect();
        downs.sort_unstable();
        assert_eq!(downs, [1, 2]);

        net.run(2000 * MS);
        assert_eq!(net.downs().len(), 2, "no link may come up while one end receives nothing");

        net.blocked_paths.clear();
        net.run(250 * MS);
        assert_eq!(net.changes().iter().filter(|c| c.ends_with("up")).count(), 2);
    }
}

/// A node's lease is measured from the last datagram that its peer is known to have received.
#[test]
fn node_tracks_last_datagram_its_peer_received() {
    let mut net = Net::up(2);
    net.run(200 * MS);

    let (sent, deadtime) = net.with(1, |l, _| l.last_acked_by_peer(NodeId(2))).unwrap();
    assert!(
        deadtime == 500 * MS && net.now().since(sent) <= 101 * MS,
        "the age is at most two keepalives plus the latency"
    );

    // Node 1 still receives from node 2.
    net.blocked_paths.extend([(1, 0), (1, 1)]);
    let last = net.now();
    net.run(400 * MS);

    let (sent, _) = net.with(1, |l, _| l.last_acked_by_peer(NodeId(2))).unwrap();
    assert!(sent <= last);

    net.run(200 * MS);
    let dead = net.events.iter().find(|e| e.1 == 2 && matches!(e.2, LinkEvent::Down { .. })).unwrap().0;
    assert!(dead >= sent + deadtime, "the peer must not declare the node dead before its lease expires");
    assert_eq!(net.with(1, |l, _| l.last_acked_by_peer(NodeId(2))), None);
}

#[test]
fn paused_node_detects_timeout_before_handling_queued_datagrams() {
    let mut net = Net::up(2);
    let paused_node = net.nodes[1].take();
    let paused_at = net.now();
    net.run(520 * MS);
    net.nodes[1] = paused_node;

    // Datagrams queued in the socket are handled before the tick.
    let queued: Vec<_> = net.log.iter().filter(|sent| sent.to == 2 && sent.at > paused_at).cloned().collect();
    assert!(queued.len() > 10);

    net.deliver(&queued[0]);
    let down = net.changes().pop().unwrap();
    let silent: u64 =
        down.strip_prefix("2 down: no heartbeat for ").unwrap().replace(" ms", "").parse().unwrap();

    assert!((520..=570).contains(&silent), "the pause, and the time since the last keepalive: {silent}");
    for datagram in queued.iter() {
        net.deliver(datagram);
    }

    assert_eq!(net.changes(), [""; 0]);
    net.run(300 * MS);
    assert_eq!(net.changes().len(), 2, "both ends must reconnect");
}

#[test]
fn path_failover_is_transparent() {
    for is_bidirectional in [false, true] {
        let mut net = Net::up(2);
        let active = |net: &mut Net| {
            net.with(1, |l, _| l.status()[0].paths.iter().position(|path| path.active).unwrap())
        };
        let first = active(&mut net);

        net.blocked_paths = if is_bidirectional { vec![(1, first), (2, first)] } else { vec![(1, first)] };
        for n in 0..100 {
            net.send(1, &[n]).unwrap();
            net.run(MS);
        }

        net.run(20 * MS);
        assert!(net.messages(2).into_iter().eq((0..100).map(|n| vec![n])));
        assert_ne!(active(&mut net), first);

        net.run(400 * MS);
        let is_path_down = |(_, _, e): &(Mono, u32, LinkEvent)| matches!(e, LinkEvent::Path { is_up: false, path, .. } if *path == first);
        assert_eq!(
            net.events.iter().filter(|e| is_path_down(e)).count(),
            2,
            "both ends must report the failed path"
        );

        net.blocked_paths.clear();
        net.run(200 * MS);

        let works = |l: &Links| l.status()[0].paths.iter().all(|path| path.is_up);
        assert!(net.nodes.iter().flatten().all(works));
        assert_eq!(net.changes(), [""; 0]);

        net.run(600 * MS);
        assert!(active(&mut net) == 0, "traffic must fail back to the first path");
    }
}

#[test]
fn graceful_disconnect_is_detected_immediately() {
    for id in [1, 2] {
        let mut net = Net::up(2);
        net.with(id, |l, cx| l.close(cx));
        assert_eq!(
            net.with(id, |l, cx| l.send(cx, NodeId(3 - id), b"late")),
            Err(LinkSendError::Down(NodeId(3 - id)))
        );

        net.run(ONE_WAY_DELAY);
        assert_eq!(net.changes(), [format!("{} down: the peer closed the connection", 3 - id)]);

        net.run(1000 * MS);
        assert_eq!(net.changes(), [""; 0]);
        assert_eq!(net.nodes[id as usize - 1].as_ref().unwrap().next_deadline(), Mono::NEVER);
    }
}

#[test]
fn rekeying_is_transparent() {
    let mut net = Net::up(1);
    let mut indexes = [0, 1].map(|_| std::collections::BTreeSet::new());

    for n in 0..700_u32 {
        net.log.clear();
        net.send(1 + n % 2, &n.to_le_bytes()).unwrap();
        net.run(3000 * MS);

        for sent in net.log.iter().filter(|sent| sent.bytes[0] == SEALED) {
            indexes[sent.from as usize - 1].insert(sent.bytes[1..5].to_vec());
        }
    }

    assert_eq!(net.messages(1).len() + net.messages(2).len(), 700);
    assert_eq!(net.changes(), [""; 0]);
    assert_eq!(indexes.map(|i| i.len()), [4, 4], "35 minutes: the first keys, and three more");
}

#[test]
fn new_keys_are_used_once_the_peer_has_them() {
    let mut net = Net::up(1);
    let index = |net: &Net| {
        net.log.iter().rev().find(|sent| sent.from == 2 && sent.bytes[0] == SEALED).unwrap().bytes[1..5]
            .to_vec()
    };

    let first = index(&net);
    net.run(599_890 * MS);

    // The reply to the rekey request is lost repeatedly, while the requester keeps sending.
    net.blocked_paths = vec![(2, 0)];
    for _ in 0..20 {
        net.send(1, b"more").unwrap();
        net.run(10 * MS);
    }

    assert_eq!(index(&net), first);
    net.blocked_paths.clear();
    net.run(400 * MS);
    assert_ne!(index(&net), first);
    assert_eq!(net.messages(2).len(), 20);
    assert_eq!(net.changes(), [""; 0]);
}

#[test]
fn peers_can_be_added_removed_and_readdressed() {
    let mut net = Net::up(1);
    net.send(1, b"before").unwrap();

    for id in [1, 2] {
        net.with(id, |l, cx| l.set_peers(cx, vec![peer(3 - id, 2), peer(id, 2)]));
    }

    net.run(100 * MS);
    assert_eq!(net.messages(2), [b"before"]);
    assert_eq!(net.changes(), [""; 0]);
    assert_eq!(net.with(1, |l, _| l.status()[0].paths.iter().filter(|p| p.is_up).count()), 2);

    net.with(1, |l, cx| l.set_peers(cx, vec![]));
    net.run(ONE_WAY_DELAY);
    assert_eq!(
        net.changes(),
        [
            "1 down: it was removed from the configuration",
            "2 down: this node is not in the peer's configuration"
        ]
    );

    net.run(1000 * MS);
    net.with(1, |l, cx| l.set_peers(cx, vec![peer(2, 1)]));
    net.run(250 * MS);
    assert_eq!(net.changes(), ["1 up", "2 up"]);
}

#[test]
fn corrupt_datagrams_are_ignored() {
    let mut net = Net::up(1);
    let mut random = SeededRandom::new(5);
    let log = net.log.clone();

    for _ in 0..20_000 {
        let mut bytes = log[random.below(log.len() as u64) as usize].bytes.clone();
        match random.below(3) {
            0 => random.fill(&mut bytes[1..]),
            1 => bytes.resize(random.below(3000) as usize, 0x56),
            _ => {
                let at = random.below(bytes.len() as u64) as usize;
                bytes[at] = bytes[at].wrapping_add(1 + random.below(255) as u8);
            }
        }

        let before = net.log.len();
        let path = random.below(3) as usize;
        net.with(1 + random.below(2) as u32, |l, cx| l.handle_datagram(cx, path, address(1, 0), &bytes));
        assert_eq!(net.log.len(), before, "unexpected reply to {bytes:x?}");
    }

    assert_eq!(net.changes(), [""; 0]);
}

/// Peers have different timers during a rolling restart with a new cluster.conf.
#[test]
fn longer_timers_apply_when_peers_disagree() {
    let slow = Timers { keepalive: 1000 * MS, warntime: 5000 * MS, deadtime: 10_000 * MS };
    for slower in [1, 2] {
        let with = |id| {
            let timers = if id == slower { slow } else { Timers::default() };
            LinkConfig { timers, ..config(id, 1, 2) }
        };

        let mut net = Net::new([with(1), with(2)]);
        net.run(1000 * MS);
        assert_eq!(net.changes(), ["1 up", "2 up"]);

        net.run(60_000 * MS);
        assert!(net.events.is_empty(), "{:?}", net.events);
        assert!((1..=2).all(|id| net.with(id, |l, _| l.status()[0].deadtime) == Some(slow.deadtime)));

        net.nodes[slower as usize - 1] = None;
        net.run(9000 * MS);
        assert_eq!(net.downs(), []);

        net.run(2100 * MS);
        assert_eq!(net.downs().len(), 1, "{:?}", net.events);
    }
}

/// Returns a configuration that detects a silent node after ten seconds, as RHCS does.
fn slow_config(id: u32) -> LinkConfig {
    let timers = Timers { keepalive: 250 * MS, warntime: 5000 * MS, deadtime: 10_000 * MS };
    LinkConfig { timers, ..config(id, 1, 2) }
}

#[test]
fn exited_process_is_detected_before_deadtime() {
    for closed in [&[(2, 0), (2, 1)][..], &[(2, 0)], &[]] {
        let mut net = Net::new([slow_config(1), slow_config(2)]);
        net.run(1000 * MS);
        assert_eq!(net.changes(), ["1 up", "2 up"]);

        net.nodes[1] = None;
        net.closed = closed.to_vec();
        net.run(1500 * MS);

        let all = closed.len() == 2;
        let expected =
            if all { vec!["1 down: its host is reachable, but the daemon has exited"] } else { vec![] };
        assert_eq!(net.changes(), expected, "the peer may still be alive behind a silent path");

        net.run(10_000 * MS);
        assert_eq!(net.changes().len(), usize::from(!all));
    }
}

#[test]
fn port_unreachable_is_ignored_while_peer_responds() {
    let mut net = Net::new([slow_config(1), slow_config(2)]);
    net.run(1000 * MS);
    net.changes();
    net.closed = vec![(2, 0), (2, 1)];
    net.run(60_000 * MS);
    assert_eq!(net.changes(), [""; 0]);
}

#[test]
fn pause_does_not_inflate_retransmission_timeout() {
    let mut net = Net::new([slow_config(1), slow_config(2)]);
    net.run(1000 * MS);

    let two = net.nodes[1].take();
    let before = net.log.len();
    net.run(3000 * MS);

    // The node's socket has queued the datagrams that arrived during the pause.
    let queued: Vec<InFlightDatagram> = net.log[before..].to_vec();
    net.nodes[1] = two;
    net.run(Duration::ZERO);

    for datagram in queued.iter() {
        net.deliver(datagram);
    }

    net.run(300 * MS);
    net.send(1, b"lost once").unwrap();
    net.time.cancel_all(|datagram| datagram.from == 1);
    net.run(1000 * MS);
    assert_eq!(net.messages(2), [b"lost once"]);
}
