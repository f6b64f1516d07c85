//! An example of how to use [`ha_cluster::node::group`]: a lock for three nodes. If the holder dies or is paused, the next node
//! gets the lock as soon as the holder is fenced, and not before.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Incarnation, Mono, NodeId};
use ha_cluster::node::group::{GroupEvent, GroupJoinError};
use ha_cluster::node::{
    Addresses, ClusterKey, ClusterVersion, ConfJobKind, Cx, FenceRun, Node, NodeConfig, NodeEvent,
    NodeOutput, PersistedMembership, Release, StartupRecord, StoredConf,
};

const GROUP: &str = "lock";
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const MS: Duration = Duration::from_millis(1);

/// One node's copy of the lock state. Only group events change it, so it is the same on all nodes.
#[derive(Debug, Default)]
struct Lock {
    members: Vec<NodeId>,
    /// The nodes that requested the lock, in order. The first is the holder.
    queue: VecDeque<NodeId>,
    /// Whether this node may use the lock if it holds it.
    active: bool,
    /// The position in the total order at which this node joined. State sent for an earlier join is ignored.
    join_position: u64,
    /// The nodes that know the queue or may still act on it. Non-empty only while this node has just joined and lacks the queue.
    state_sources: BTreeSet<NodeId>,
    /// The events buffered since this node joined.
    buffered: Vec<GroupEvent>,
}

/// Returns the prefix of a message that sends the queue to the node that joined at position `position`.
fn state_prefix(position: u64) -> Vec<u8> {
    [&b"state"[..], &position.to_le_bytes()].concat()
}

impl Lock {
    /// Handles a group event, and returns the messages to send to the group.
    fn handle_event(&mut self, me: NodeId, event: GroupEvent) -> Vec<Vec<u8>> {
        match &event {
            GroupEvent::Active { .. } => self.active = true,
            GroupEvent::Suspended => self.active = false,
            // The other nodes have taken over or are about to, so the local state is obsolete.
            GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => *self = Lock::default(),
            GroupEvent::Members(members)
                if members.joined.iter().any(|incarnation| incarnation.node == me) =>
            {
                self.join_position = members.position;
                let existing = members.all.iter().filter(|&&id| id != me);
                self.state_sources = existing
                    .copied()
                    .chain(members.awaiting_fence.iter().map(|incarnation| incarnation.node))
                    .collect();

                self.members.clone_from(&members.all);
            }
            _ if self.state_sources.is_empty() => return self.apply(event).into_iter().collect(),
            GroupEvent::Message { bytes, .. } if bytes.starts_with(&state_prefix(self.join_position)) => {
                self.queue = bytes[state_prefix(self.join_position).len()..]
                    .iter()
                    .map(|&id| NodeId(id.into()))
                    .collect();
                return self.catch_up();
            }
            GroupEvent::Fenced(incarnation)
                if self.state_sources.remove(&incarnation.node) && self.state_sources.is_empty() =>
            {
                // All nodes that knew the queue are gone and fenced, so start with an empty queue.
                return self.catch_up();
            }
            _ => self.buffered.push(event),
        }
        Vec::new()
    }

    /// Applies the buffered events to the queue as it was when this node joined.
    fn catch_up(&mut self) -> Vec<Vec<u8>> {
        self.state_sources.clear();
        std::mem::take(&mut self.buffered).into_iter().filter_map(|event| self.apply(event)).collect()
    }

    fn apply(&mut self, event: GroupEvent) -> Option<Vec<u8>> {
        match event {
            GroupEvent::Message { from, bytes } if *bytes == *b"want" => self.queue.push_back(from),
            GroupEvent::Message { from, bytes } if *bytes == *b"done" => self.queue.retain(|id| *id != from),
            GroupEvent::Fenced(incarnation) => self.queue.retain(|id| *id != incarnation.node),
            // A node that left keeps its position until it is fenced, because it may still write.
            GroupEvent::Members(members) => {
                self.members = members.all;
                let queue = self.queue.iter().map(|id| id.0 as u8).collect::<Vec<_>>();
                return members.joined.first().map(|_| [state_prefix(members.position), queue].concat());
            }
            _ => {}
        }
        None
    }

    fn holder(&self) -> Option<NodeId> {
        self.queue.front().copied().filter(|_| self.state_sources.is_empty())
    }
}

struct SimHost {
    node: Node,
    lock: Lock,
    /// The node is paused until this time.
    paused_until: Mono,
    has_left: bool,
}

/// Simulated hosts, a network with a latency of one millisecond, and a power switch.
struct World {
    now: Mono,
    random: SeededRandom,
    hosts: BTreeMap<NodeId, SimHost>,
    in_flight: VecDeque<(Mono, SocketAddr, SocketAddr, Vec<u8>)>,
    /// Pending requests to the power switch, each with the requesting node.
    fence_requests: Vec<(NodeId, FenceRun)>,
    /// Whether the power switch has stopped responding.
    is_switch_stuck: bool,
    /// What each node has on stable storage.
    stored: BTreeMap<NodeId, PersistedMembership>,
    /// A node whose outgoing datagrams are dropped.
    muted_node: Option<NodeId>,
}

fn address(id: NodeId) -> SocketAddr {
    ([10, 0, 0, id.0 as u8], 5405).into()
}

fn addresses() -> Addresses {
    NODES.iter().map(|&id| (id, vec![address(id)])).collect()
}

fn config(me: NodeId, incarnation: u64, stored: PersistedMembership) -> NodeConfig {
    let node = |id: &NodeId| {
        format!(
            "<clusternode name=\"n{id}\" nodeid=\"{id}\"><fence><method name=\"power\"><device name=\"pdu\" port=\"{id}\"/>\
             </method></fence></clusternode>"
        )
    };

    let nodes: String = NODES.iter().map(node).collect();
    let text = format!(
        "<cluster name=\"c\" config_version=\"1\"><totem token=\"500\"/><clusternodes>{nodes}</clusternodes>\
         <fencedevices><fencedevice name=\"pdu\" agent=\"fence_apc\"/></fencedevices></cluster>"
    );

    let conf = ha_conf::parse(&text).unwrap();
    NodeConfig {
        me,
        incarnation: Incarnation(incarnation),
        key: ClusterKey::new([1; 32]),
        addresses: addresses(),
        stored,
        mark: StartupRecord::default(),
        file: StoredConf::of(&conf),
        conf,
    }
}

impl World {
    /// Creates a cluster in which `members` are active in the group. The other nodes run, but do not join it.
    fn new(members: &[NodeId]) -> World {
        let mut world = World {
            now: Mono::from_nanos(1_000_000_000),
            random: SeededRandom::new(1),
            hosts: BTreeMap::new(),
            in_flight: VecDeque::new(),
            fence_requests: Vec::new(),
            is_switch_stuck: false,
            stored: BTreeMap::new(),
            muted_node: None,
        };

        for id in NODES {
            world.start(id, 1);
        }

        for &id in members {
            world.join(id);
        }

        let is_ready = |host: &SimHost| {
            host.lock.active && host.lock.members == members && host.lock.state_sources.is_empty()
        };
        world.run_until(|w| members.iter().all(|id| is_ready(&w.hosts[id])));
        world
    }

    fn start(&mut self, id: NodeId, incarnation: u64) {
        let stored = self.stored.get(&id).cloned().unwrap_or_default();
        let mut cx = Cx { now: self.now, unix: 0, entropy: &mut self.random };
        let node = Node::new(&mut cx, config(id, incarnation, stored));
        self.hosts
            .insert(id, SimHost { node, lock: Lock::default(), paused_until: Mono::ZERO, has_left: false });
    }

    fn join(&mut self, id: NodeId) {
        self.with_node(id, |node, cx| node.join(cx, GROUP)).unwrap();
    }

    fn with_node<T>(&mut self, id: NodeId, f: impl FnOnce(&mut Node, &mut Cx<'_>) -> T) -> T {
        let host = self.hosts.get_mut(&id).unwrap();
        let mut cx = Cx { now: self.now, unix: 0, entropy: &mut self.random };
        let result = f(&mut host.node, &mut cx);
        let mut messages = Vec::new();

        while let Some(output) = host.node.poll_output() {
            match output {
                NodeOutput::Persist { number, stored } => {
                    self.stored.insert(id, stored);
                    host.node.persisted(&mut cx, number);
                }
                NodeOutput::Configure(job) => {
                    let prepares = matches!(job.kind, ConfJobKind::Prepare { .. });
                    let found = if prepares { addresses() } else { Addresses::new() };
                    host.node.configured(&mut cx, job.number, Ok(found));
                }
                NodeOutput::Run(run) => self.fence_requests.push((id, run)),
                NodeOutput::Event(NodeEvent::Group { event, .. }) => {
                    messages.extend(host.lock.handle_event(id, event));
                }
                NodeOutput::Event(NodeEvent::Left) => host.has_left = true,
                _ => {}
            }
        }

        while let Some(datagram) = host.node.poll_datagram(&mut cx) {
            if self.muted_node != Some(id) {
                self.in_flight.push_back((self.now + MS, address(id), datagram.to, datagram.bytes));
            }
        }

        for message in messages {
            self.broadcast(id, &message);
        }
        result
    }

    /// Carries out the pending requests to the power switch.
    fn run_power_switch(&mut self) {
        while !self.is_switch_stuck
            && let Some((by, run)) = self.fence_requests.pop()
        {
            if let Some(victim) = self.hosts.remove(&run.node) {
                let lease = victim.node.lease_expiry();
                assert!(
                    lease.is_none_or(|until| until <= self.now),
                    "the node was fenced while it held a valid lease"
                );
            }
            self.with_node(by, |node, cx| node.device_done(cx, run.id, Ok(())));
        }
    }

    /// Advances the simulation by one millisecond.
    fn step(&mut self) {
        self.now = self.now + MS;
        self.run_power_switch();

        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            let due = |h: &SimHost| h.paused_until <= self.now && h.node.next_deadline() <= self.now;
            if self.hosts.get(&id).is_some_and(due) {
                self.with_node(id, |node, cx| node.tick(cx));
            }
        }

        while self.in_flight.front().is_some_and(|first| first.0 <= self.now) {
            let Some((_, from, to, bytes)) = self.in_flight.pop_front() else { return };
            let to = NODES.into_iter().find(|&id| address(id) == to).unwrap();
            if self.hosts.get(&to).is_some_and(|h| h.paused_until <= self.now) {
                self.with_node(to, |node, cx| node.handle_datagram(cx, 0, from, &bytes));
            }
        }

        self.check_leases();
    }

    /// Checks that no node considers a peer dead while that peer holds a valid lease.
    fn check_leases(&self) {
        let has_lease = |m: &&SimHost| m.node.lease_expiry().is_some_and(|until| until > self.now);
        for node in self.hosts.values().filter(has_lease).map(|m| &m.node) {
            let is_linked = |other: &Node| {
                other.network().links().iter().any(|l| l.id == node.me() && l.incarnation.is_some())
            };
            for other in node.view().unwrap().members.iter().filter(|m| m.id != node.me()) {
                let host = self.hosts.get(&other.id).filter(|m| !m.has_left);
                let same = host.filter(|m| m.node.incarnation().incarnation == other.incarnation);
                assert!(
                    same.is_none_or(|m| is_linked(&m.node)),
                    "{} holds a valid lease, but {} has declared it dead",
                    node.me(),
                    other.id
                );
            }
        }
    }

    fn run_until(&mut self, condition: impl Fn(&World) -> bool) {
        let limit = self.now + Duration::from_secs(60);
        while !condition(self) {
            assert!(self.now < limit, "{:#?}", self.hosts.values().map(|h| &h.lock).collect::<Vec<_>>());
            self.step();
        }
    }

    fn broadcast(&mut self, id: NodeId, message: &[u8]) {
        self.with_node(id, |node, cx| node.send(cx, GROUP, message)).unwrap();
    }

    /// Returns the holder, if all running nodes agree on it.
    fn holder(&self) -> Option<NodeId> {
        self.holder_at(&self.hosts.keys().copied().collect::<Vec<_>>())
    }

    fn holder_at(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let mut all = nodes.iter().map(|id| self.hosts[id].lock.holder());
        let first = all.next()?;
        if all.all(|other| other == first) { first } else { None }
    }

    /// Makes all nodes request the lock, and returns the queue, holder first.
    fn request_on_all(&mut self) -> Vec<NodeId> {
        for &id in NODES.iter().rev() {
            self.broadcast(id, b"want");
        }

        self.run_until(|w| w.hosts.values().all(|h| h.lock.queue.len() == NODES.len()));
        let queue: Vec<NodeId> = self.hosts[&NODES[0]].lock.queue.iter().copied().collect();
        assert!(self.hosts.values().all(|h| h.lock.queue == queue), "all nodes must have the same queue");
        queue
    }
}

#[test]
fn lock_passes_on_only_after_the_failed_holder_is_fenced() {
    for dies in [true, false] {
        let mut world = World::new(&NODES);
        let [first, second, third] = world.request_on_all()[..] else { panic!("three nodes") };
        let holder = world.hosts.get_mut(&first).unwrap();

        // To the others, a hung node looks dead, but it still believes that it holds the lock.
        holder.paused_until = Mono::NEVER;
        if dies {
            world.hosts.remove(&first);
        }

        world.run_until(|w| !w.hosts[&second].lock.members.contains(&first));
        assert_eq!(world.hosts[&second].lock.holder(), Some(first), "the unfenced holder may still write");

        world.run_until(|w| w.holder() == Some(second));
        assert!(!world.hosts.contains_key(&first), "the holder must be powered off");

        world.run_until(|w| w.hosts[&second].lock.active);
        world.broadcast(second, b"done");
        world.run_until(|w| w.holder() == Some(third));
    }
}

#[test]
fn rejoining_node_learns_the_lock_holder() {
    for fenced in [true, false] {
        let mut world = World::new(&NODES);
        let [first, second, third] = world.request_on_all()[..] else { panic!("three nodes") };
        world.hosts.remove(&first);

        // If the node returns before it is fenced, its return proves that its previous incarnation is no longer active.
        if fenced {
            world.run_until(|w| w.holder() == Some(second));
        }

        world.start(first, 2);
        world.join(first);
        world.run_until(|w| {
            w.hosts[&first].lock.members == NODES && w.hosts[&first].lock.state_sources.is_empty()
        });
        assert_eq!(world.holder(), Some(second), "the old incarnation's queue position must be gone");

        world.run_until(|w| w.hosts.values().all(|h| h.lock.active));
        world.broadcast(first, b"want");
        world.broadcast(second, b"done");
        world.run_until(|w| w.holder() == Some(third));
        world.broadcast(third, b"done");
        world.run_until(|w| w.holder() == Some(first));
    }
}

#[test]
fn node_joining_during_fencing_sees_the_lock_handover() {
    let mut world = World::new(&NODES[..2]);
    let [first, second, third] = NODES;
    world.broadcast(first, b"want");
    world.run_until(|w| w.holder_at(&[first, second]) == Some(first));
    world.broadcast(second, b"want");
    world.hosts.remove(&first);
    world.is_switch_stuck = true;
    world.run_until(|w| !w.hosts[&second].lock.members.contains(&first));
    world.join(third);
    world.run_until(|w| w.hosts[&third].lock.holder().is_some());
    assert_eq!(world.holder(), Some(first), "the unfenced holder may still write");

    world.is_switch_stuck = false;
    world.run_until(|w| w.holder() == Some(second));
}

impl World {
    /// Creates a cluster in which the first node failed while holding the lock, and its fencing is stuck. The second node has then
    /// joined the empty group.
    fn with_failed_holder() -> World {
        let mut world = World::new(&NODES[..1]);
        let [first, second, _] = NODES;
        world.broadcast(first, b"want");
        world.run_until(|w| w.hosts[&first].lock.holder() == Some(first));
        world.hosts.remove(&first);
        world.is_switch_stuck = true;
        world.run_until(|w| w.hosts[&second].node.view().unwrap().member(first).is_none());
        world.join(second);
        world.run_until(|w| w.hosts[&second].lock.active);
        world
    }
}

#[test]
fn lock_is_not_granted_until_possible_holders_are_fenced() {
    let mut world = World::with_failed_holder();
    let [_, second, third] = NODES;
    world.broadcast(second, b"want");
    world.run_until(|w| w.hosts[&second].lock.buffered.len() == 1);
    world.join(third);
    world.run_until(|w| !w.hosts[&third].lock.state_sources.is_empty());
    assert_eq!(world.holder(), None);

    world.is_switch_stuck = false;
    world.run_until(|w| w.holder() == Some(second));
}

#[test]
fn leaving_node_releases_the_lock_before_it_passes_on() {
    let mut world = World::new(&NODES);
    let [first, second, _] = world.request_on_all()[..] else { panic!("three nodes") };
    world.with_node(first, |node, cx| node.leave(cx));
    assert_eq!(world.hosts[&first].lock.members, [], "the member must be notified immediately");
    assert_eq!(world.with_node(first, |node, cx| node.join(cx, "other")), Err(GroupJoinError::Leaving));

    let end = world.now + Duration::from_secs(10);
    world.run_until(|w| w.now > end);
    assert_eq!(world.hosts[&second].lock.holder(), Some(first), "the holder has not released the lock yet");
    assert!(
        world.hosts[&first].node.lease_expiry() > Some(world.now),
        "the lease must stay valid so that the holder can flush"
    );

    world.broadcast(first, b"done");
    world.run_until(|w| w.hosts[&second].lock.holder() == Some(second));
    world.with_node(first, |node, cx| node.leave_group(cx, GROUP));
    assert_eq!(world.hosts[&first].node.lease_expiry(), None);

    world.run_until(|w| w.hosts[&first].has_left);
    assert!(world.fence_requests.is_empty(), "a node that left cleanly must not be fenced");
}

#[test]
fn briefly_paused_node_resumes_once_its_lease_is_renewed() {
    let mut world = World::new(&NODES);
    let first = world.request_on_all()[0];
    let lease = world.hosts[&first].node.lease_expiry().unwrap();
    let view = world.hosts[&first].node.view().unwrap().id;

    world.hosts.get_mut(&first).unwrap().paused_until = lease;
    world.run_until(|w| w.now >= lease);
    assert!(!world.hosts[&first].lock.active, "the lease has not been renewed yet");

    world.run_until(|w| w.hosts[&first].lock.active);
    assert_eq!(world.hosts[&first].node.view().unwrap().id, view);
    assert_eq!(
        (world.hosts.len(), world.holder()),
        (NODES.len(), Some(first)),
        "the node must keep the lock"
    );
}

#[test]
fn muted_node_suspends_before_it_is_declared_dead() {
    let mut world = World::new(&NODES);
    let [first, second, _] = world.request_on_all()[..] else { panic!("three nodes") };

    // The node still receives from the others throughout.
    world.muted_node = Some(first);
    world.run_until(|w| !w.hosts[&first].lock.active);
    assert_eq!(world.hosts[&second].lock.members, NODES);

    world.run_until(|w| w.hosts[&second].lock.holder() == Some(second));
}

#[test]
fn node_that_leaves_a_group_during_eviction_can_rejoin() {
    let mut world = World::new(&NODES);
    let [first, others @ ..] = NODES;
    world.with_node(first, |node, cx| node.refused(cx));
    world.with_node(first, |node, cx| node.leave_group(cx, GROUP));
    world.with_node(first, |node, cx| node.confirm_state_discarded(cx));
    world.run_until(|w| w.hosts[&first].node.is_active() && w.hosts[&first].node.is_usable(first));

    let end = world.now + Duration::from_secs(5);
    world.run_until(|w| w.now > end);
    assert!(
        others.iter().all(|id| world.hosts[id].lock.members == others),
        "the node must no longer be in the group"
    );

    world.join(first);
    world.run_until(|w| w.hosts.values().all(|h| h.lock.members == NODES && h.lock.active));
}

#[test]
fn paused_lone_node_stays_inactive_on_any_call_until_a_new_view() {
    let mut world = World::new(&NODES[..1]);
    let [first, others @ ..] = NODES;
    for id in others {
        world.with_node(id, |node, cx| node.resign(cx));
        world.run_until(|w| w.hosts[&id].has_left);
    }

    let calls: [fn(&mut Node, &mut Cx<'_>); 7] = [
        |node, cx| node.send(cx, GROUP, b"want").unwrap(),
        |node, cx| node.join(cx, "other").unwrap(),
        |node, cx| node.released(cx, GROUP),
        |node, cx| node.leave_group(cx, "other"),
        |node, cx| node.confirm_state_discarded(cx),
        |node, cx| node.set_expected(cx, 1).unwrap(),
        |node, cx| node.update_addresses(cx, Addresses::new()),
    ];

    for call in calls {
        let is_alone = |w: &World| w.hosts[&first].node.view().unwrap().members.len() == 1;
        world.run_until(|w| w.hosts[&first].lock.active && is_alone(w));
        world.now = world.hosts[&first].node.lease_expiry().unwrap();
        world.with_node(first, call);
        assert_eq!(
            world.hosts[&first].node.lease_expiry(),
            None,
            "the other nodes may have started without it"
        );
        assert!(!world.hosts[&first].lock.active);
    }
}

#[test]
fn rejoining_node_ignores_lock_queue_sent_for_its_earlier_join() {
    let mut world = World::with_failed_holder();
    let [_, second, third] = NODES;
    world.join(third);
    world.run_until(|w| w.hosts[&third].lock.active);
    world.broadcast(second, b"want");
    world.run_until(|w| w.hosts[&third].lock.buffered.len() == 1);
    world.start(third, 2);
    world.join(third);
    world.run_until(|w| w.hosts[&third].lock.active);
    assert!(
        [second, third].iter().all(|id| !world.hosts[id].lock.state_sources.is_empty()),
        "both nodes must wait for the queue"
    );

    world.broadcast(third, b"want");
    world.is_switch_stuck = false;
    world.run_until(|w| w.hosts.values().all(|h| h.lock.state_sources.is_empty() && h.lock.queue.len() == 2));
    assert!(
        world.hosts.values().all(|h| h.lock.queue == [second, third]),
        "all nodes must have the same queue"
    );
}

#[test]
fn node_that_is_off_counts_with_its_last_announced_release() {
    let [first, second, third] = NODES;
    let version = |world: &World, id| world.hosts[&id].node.cluster_version();
    let current = ClusterVersion { members: Release::CURRENT, all_nodes: Release::CURRENT };

    let mut world = World::new(&NODES);
    assert_eq!(NODES.map(|id| version(&world, id)), [current; 3]);

    world.hosts.remove(&third);
    world.run_until(|w| w.hosts[&first].lock.members == [first, second]);
    assert_eq!(version(&world, first), current);

    // After a restart, a node cannot know what the absent one runs.
    world.is_switch_stuck = true;
    world.start(second, 2);
    assert_eq!(version(&world, second), ClusterVersion::default());

    world.run_until(|w| w.hosts[&second].node.view().is_some_and(|view| view.members.len() == 2));
    assert_eq!(version(&world, second), ClusterVersion { all_nodes: Release::OLDEST, ..current });
}
