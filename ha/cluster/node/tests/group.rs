//! An example of how to use [`plinth_ha_node::group`]: a lock for three nodes. If the holder dies or is paused, the next node
//! gets the lock as soon as the holder is fenced, and not before.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Incarnation, Mono, NodeId};
use plinth_ha_node::group::{GroupEvent, GroupJoinError};
use plinth_ha_node::{
    Addresses, ClusterKey, ConfJobKind, Cx, FenceRun, Node, NodeConfig, NodeEvent, NodeOutput,
    PersistedMembership, StartupRecord, StoredConf,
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
    came: u64,
    /// While this node has just joined and lacks the queue: the nodes that know the queue or may still act on it.
    asks: BTreeSet<NodeId>,
    /// The events buffered since this node joined.
    later: Vec<GroupEvent>,
}

/// Returns the prefix of a message that sends the queue to the node that joined at position `place`.
fn state(place: u64) -> Vec<u8> {
    [&b"state"[..], &place.to_le_bytes()].concat()
}

impl Lock {
    /// Handles a group event, and returns the messages to send to the group.
    fn hear(&mut self, me: NodeId, news: GroupEvent) -> Vec<Vec<u8>> {
        match &news {
            GroupEvent::Active { .. } => self.active = true,
            GroupEvent::Suspended => self.active = false,
            // The other nodes have taken over or are about to, so the local state is obsolete.
            GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => *self = Lock::default(),
            GroupEvent::Members(members) if members.joined.iter().any(|life| life.node == me) => {
                self.came = members.place;
                let before = members.all.iter().filter(|&&id| id != me);
                self.asks = before.copied().chain(members.feared.iter().map(|life| life.node)).collect();
                self.members.clone_from(&members.all);
            }
            _ if self.asks.is_empty() => return self.change(news).into_iter().collect(),
            GroupEvent::Message { bytes, .. } if bytes.starts_with(&state(self.came)) => {
                self.queue = bytes[state(self.came).len()..].iter().map(|&id| NodeId(id.into())).collect();
                return self.catch_up();
            }
            GroupEvent::Harmless(life) if self.asks.remove(&life.node) && self.asks.is_empty() => {
                // All nodes that knew the queue are gone and fenced, so start with an empty queue.
                return self.catch_up();
            }
            _ => self.later.push(news),
        }
        Vec::new()
    }

    /// Applies the buffered events to the queue as it was when this node joined.
    fn catch_up(&mut self) -> Vec<Vec<u8>> {
        self.asks.clear();
        std::mem::take(&mut self.later).into_iter().filter_map(|news| self.change(news)).collect()
    }

    fn change(&mut self, news: GroupEvent) -> Option<Vec<u8>> {
        match news {
            GroupEvent::Message { from, bytes } if *bytes == *b"want" => self.queue.push_back(from),
            GroupEvent::Message { from, bytes } if *bytes == *b"done" => self.queue.retain(|id| *id != from),
            GroupEvent::Harmless(life) => self.queue.retain(|id| *id != life.node),
            // A node that left keeps its position until it is fenced, because it may still write.
            GroupEvent::Members(members) => {
                self.members = members.all;
                let queue = self.queue.iter().map(|id| id.0 as u8).collect::<Vec<_>>();
                return members.joined.first().map(|_| [state(members.place), queue].concat());
            }
            _ => {}
        }
        None
    }

    fn holder(&self) -> Option<NodeId> {
        self.queue.front().copied().filter(|_| self.asks.is_empty())
    }
}

struct SimHost {
    node: Node,
    lock: Lock,
    /// The node is paused until this time.
    paused: Mono,
    left: bool,
}

/// Simulated hosts, a network with a latency of one millisecond, and a power switch.
struct World {
    now: Mono,
    random: SeededRandom,
    machines: BTreeMap<NodeId, SimHost>,
    in_flight: VecDeque<(Mono, SocketAddr, SocketAddr, Vec<u8>)>,
    /// Pending requests to the power switch, each with the requesting node.
    runs: Vec<(NodeId, FenceRun)>,
    /// The power switch is currently not responding.
    stuck: bool,
    /// What each node has on stable storage.
    stored: BTreeMap<NodeId, PersistedMembership>,
    /// A node whose outgoing datagrams are dropped.
    mute: Option<NodeId>,
}

fn address(id: NodeId) -> SocketAddr {
    ([10, 0, 0, id.0 as u8], 5405).into()
}

fn addresses() -> Addresses {
    NODES.iter().map(|&id| (id, vec![address(id)])).collect()
}

fn config(me: NodeId, start: u64, stored: PersistedMembership) -> NodeConfig {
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
        incarnation: Incarnation(start),
        key: ClusterKey([1; 32]),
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
            machines: BTreeMap::new(),
            in_flight: VecDeque::new(),
            runs: Vec::new(),
            stuck: false,
            stored: BTreeMap::new(),
            mute: None,
        };
        NODES.into_iter().for_each(|id| world.start(id, 1));
        for &id in members {
            world.join(id);
        }
        let whole = |m: &SimHost| m.lock.active && m.lock.members == members && m.lock.asks.is_empty();
        world.until(|w| members.iter().all(|id| whole(&w.machines[id])));
        world
    }

    fn start(&mut self, id: NodeId, start: u64) {
        let stored = self.stored.get(&id).cloned().unwrap_or_default();
        let mut cx = Cx { now: self.now, unix: 0, entropy: &mut self.random };
        let node = Node::new(&mut cx, config(id, start, stored));
        self.machines.insert(id, SimHost { node, lock: Lock::default(), paused: Mono::ZERO, left: false });
    }

    fn join(&mut self, id: NodeId) {
        self.call(id, |node, cx| node.join(cx, GROUP)).unwrap();
    }

    fn call<T>(&mut self, id: NodeId, f: impl FnOnce(&mut Node, &mut Cx<'_>) -> T) -> T {
        let machine = self.machines.get_mut(&id).unwrap();
        let mut cx = Cx { now: self.now, unix: 0, entropy: &mut self.random };
        let result = f(&mut machine.node, &mut cx);
        let mut words = Vec::new();
        while let Some(output) = machine.node.poll_output() {
            match output {
                NodeOutput::Persist { number, stored } => {
                    self.stored.insert(id, stored);
                    machine.node.persisted(&mut cx, number);
                }
                NodeOutput::Configure(job) => {
                    let prepares = matches!(job.work, ConfJobKind::Prepare { .. });
                    let found = if prepares { addresses() } else { Addresses::new() };
                    machine.node.configured(&mut cx, job.number, Ok(found));
                }
                NodeOutput::Run(run) => self.runs.push((id, run)),
                NodeOutput::Event(NodeEvent::News { news, .. }) => words.extend(machine.lock.hear(id, news)),
                NodeOutput::Event(NodeEvent::Left) => machine.left = true,
                _ => {}
            }
        }
        while let Some(datagram) = machine.node.poll_datagram(&mut cx) {
            if self.mute != Some(id) {
                self.in_flight.push_back((self.now + MS, address(id), datagram.to, datagram.bytes));
            }
        }
        for word in words {
            self.say(id, &word);
        }
        result
    }

    /// Carries out the pending requests to the power switch.
    fn turn_off(&mut self) {
        while !self.stuck
            && let Some((by, run)) = self.runs.pop()
        {
            if let Some(off) = self.machines.remove(&run.node) {
                let lease = off.node.acts_until();
                assert!(lease.is_none_or(|until| until <= self.now), "it is fenced while it may act");
            }
            self.call(by, |node, cx| node.device_done(cx, run.id, Ok(())));
        }
    }

    /// Advances the simulation by one millisecond.
    fn step(&mut self) {
        self.now = self.now + MS;
        self.turn_off();
        for id in self.machines.keys().copied().collect::<Vec<_>>() {
            let due = |m: &SimHost| m.paused <= self.now && m.node.next_deadline() <= self.now;
            if self.machines.get(&id).is_some_and(due) {
                self.call(id, |node, cx| node.tick(cx));
            }
        }
        while self.in_flight.front().is_some_and(|first| first.0 <= self.now) {
            let Some((_, from, to, bytes)) = self.in_flight.pop_front() else { return };
            let to = NODES.into_iter().find(|&id| address(id) == to).unwrap();
            if self.machines.get(&to).is_some_and(|m| m.paused <= self.now) {
                self.call(to, |node, cx| node.handle_datagram(cx, 0, from, &bytes));
            }
        }
        self.look();
    }

    /// Checks that no node considers a peer dead while that peer holds a valid lease.
    fn look(&self) {
        let acts = |m: &&SimHost| m.node.acts_until().is_some_and(|until| until > self.now);
        for node in self.machines.values().filter(acts).map(|m| &m.node) {
            let knows =
                |other: &Node| other.links().iter().any(|l| l.id == node.me() && l.incarnation.is_some());
            for other in node.view().unwrap().members.iter().filter(|m| m.id != node.me()) {
                let machine = self.machines.get(&other.id).filter(|m| !m.left);
                let same = machine.filter(|m| m.node.life().incarnation == other.incarnation);
                assert!(
                    same.is_none_or(|m| knows(&m.node)),
                    "{} acts, and is dead to {}",
                    node.me(),
                    other.id
                );
            }
        }
    }

    fn until(&mut self, is_there: impl Fn(&World) -> bool) {
        let limit = self.now + Duration::from_secs(60);
        while !is_there(self) {
            assert!(self.now < limit, "{:#?}", self.machines.values().map(|m| &m.lock).collect::<Vec<_>>());
            self.step();
        }
    }

    fn say(&mut self, id: NodeId, word: &[u8]) {
        self.call(id, |node, cx| node.send(cx, GROUP, word)).unwrap();
    }

    /// Returns the holder, if all running nodes agree on it.
    fn holder(&self) -> Option<NodeId> {
        self.holder_at(&self.machines.keys().copied().collect::<Vec<_>>())
    }

    fn holder_at(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let mut all = nodes.iter().map(|id| self.machines[id].lock.holder());
        let first = all.next()?;
        if all.all(|other| other == first) { first } else { None }
    }

    /// Makes all nodes request the lock, and returns the queue, holder first.
    fn all_want_it(&mut self) -> Vec<NodeId> {
        NODES.iter().rev().for_each(|&id| self.say(id, b"want"));
        self.until(|w| w.machines.values().all(|m| m.lock.queue.len() == NODES.len()));
        let queue: Vec<NodeId> = self.machines[&NODES[0]].lock.queue.iter().copied().collect();
        assert!(self.machines.values().all(|m| m.lock.queue == queue), "one order");
        queue
    }
}

#[test]
fn lock_passes_on_only_after_the_failed_holder_is_fenced() {
    for dies in [true, false] {
        let mut world = World::new(&NODES);
        let [first, second, third] = world.all_want_it()[..] else { panic!("three nodes") };
        let holder = world.machines.get_mut(&first).unwrap();
        // To the others, a hung node looks dead, but it still believes that it holds the lock.
        holder.paused = Mono::NEVER;
        if dies {
            world.machines.remove(&first);
        }
        world.until(|w| !w.machines[&second].lock.members.contains(&first));
        assert_eq!(world.machines[&second].lock.holder(), Some(first), "it may still write");
        world.until(|w| w.holder() == Some(second));
        assert!(!world.machines.contains_key(&first), "it is off");
        world.until(|w| w.machines[&second].lock.active);
        world.say(second, b"done");
        world.until(|w| w.holder() == Some(third));
    }
}

#[test]
fn rejoining_node_learns_the_lock_holder() {
    for fenced in [true, false] {
        let mut world = World::new(&NODES);
        let [first, second, third] = world.all_want_it()[..] else { panic!("three nodes") };
        world.machines.remove(&first);
        // If the node returns before it is fenced, its return proves that its previous incarnation is no longer active.
        if fenced {
            world.until(|w| w.holder() == Some(second));
        }
        world.start(first, 2);
        world.join(first);
        world.until(|w| w.machines[&first].lock.members == NODES && w.machines[&first].lock.asks.is_empty());
        assert_eq!(world.holder(), Some(second), "its place of before is gone");
        world.until(|w| w.machines.values().all(|m| m.lock.active));
        world.say(first, b"want");
        world.say(second, b"done");
        world.until(|w| w.holder() == Some(third));
        world.say(third, b"done");
        world.until(|w| w.holder() == Some(first));
    }
}

#[test]
fn node_joining_during_fencing_sees_the_lock_handover() {
    let mut world = World::new(&NODES[..2]);
    let [first, second, third] = NODES;
    world.say(first, b"want");
    world.until(|w| w.holder_at(&[first, second]) == Some(first));
    world.say(second, b"want");
    world.machines.remove(&first);
    world.stuck = true;
    world.until(|w| !w.machines[&second].lock.members.contains(&first));
    world.join(third);
    world.until(|w| w.machines[&third].lock.holder().is_some());
    assert_eq!(world.holder(), Some(first), "it may still write");
    world.stuck = false;
    world.until(|w| w.holder() == Some(second));
}

impl World {
    /// Creates a cluster in which the first node failed while holding the lock, and its fencing is stuck. The second node has
    /// restarted the group.
    fn whose_holder_died() -> World {
        let mut world = World::new(&NODES[..1]);
        let [first, second, _] = NODES;
        world.say(first, b"want");
        world.until(|w| w.machines[&first].lock.holder() == Some(first));
        world.machines.remove(&first);
        world.stuck = true;
        world.until(|w| w.machines[&second].node.view().unwrap().member(first).is_none());
        world.join(second);
        world.until(|w| w.machines[&second].lock.active);
        world
    }
}

#[test]
fn lock_is_not_granted_until_possible_holders_are_fenced() {
    let mut world = World::whose_holder_died();
    let [_, second, third] = NODES;
    world.say(second, b"want");
    world.until(|w| w.machines[&second].lock.later.len() == 1);
    world.join(third);
    world.until(|w| !w.machines[&third].lock.asks.is_empty());
    assert_eq!(world.holder(), None);
    world.stuck = false;
    world.until(|w| w.holder() == Some(second));
}

#[test]
fn leaving_node_releases_the_lock_before_it_passes_on() {
    let mut world = World::new(&NODES);
    let [first, second, _] = world.all_want_it()[..] else { panic!("three nodes") };
    world.call(first, |node, cx| node.leave(cx));
    assert_eq!(world.machines[&first].lock.members, [], "it hears the end at once");
    assert_eq!(world.call(first, |node, cx| node.join(cx, "other")), Err(GroupJoinError::Leaving));
    let end = world.now + Duration::from_secs(10);
    world.until(|w| w.now > end);
    assert_eq!(world.machines[&second].lock.holder(), Some(first), "its user is not done yet");
    assert!(world.machines[&first].node.acts_until() > Some(world.now), "it may flush what it has");
    world.say(first, b"done");
    world.until(|w| w.machines[&second].lock.holder() == Some(second));
    world.call(first, |node, cx| node.part(cx, GROUP));
    assert_eq!(world.machines[&first].node.acts_until(), None);
    world.until(|w| w.machines[&first].left);
    assert!(world.runs.is_empty(), "nobody fences it");
}

#[test]
fn briefly_paused_node_resumes_once_its_lease_is_renewed() {
    let mut world = World::new(&NODES);
    let first = world.all_want_it()[0];
    let lease = world.machines[&first].node.acts_until().unwrap();
    let view = world.machines[&first].node.view().unwrap().id;
    world.machines.get_mut(&first).unwrap().paused = lease;
    world.until(|w| w.now >= lease);
    assert!(!world.machines[&first].lock.active, "nobody has told it yet that it is heard");
    world.until(|w| w.machines[&first].lock.active);
    assert_eq!(world.machines[&first].node.view().unwrap().id, view);
    assert_eq!((world.machines.len(), world.holder()), (NODES.len(), Some(first)), "it lost nothing");
}

#[test]
fn muted_node_suspends_before_it_is_declared_dead() {
    let mut world = World::new(&NODES);
    let [first, second, _] = world.all_want_it()[..] else { panic!("three nodes") };
    // The node still receives from the others throughout.
    world.mute = Some(first);
    world.until(|w| !w.machines[&first].lock.active);
    assert_eq!(world.machines[&second].lock.members, NODES);
    world.until(|w| w.machines[&second].lock.holder() == Some(second));
}

#[test]
fn node_that_leaves_a_group_during_eviction_can_rejoin() {
    let mut world = World::new(&NODES);
    let [first, others @ ..] = NODES;
    world.call(first, |node, cx| node.refused(cx));
    world.call(first, |node, cx| node.part(cx, GROUP));
    world.call(first, |node, cx| node.confirm_state_discarded(cx));
    world.until(|w| w.machines[&first].node.is_active() && w.machines[&first].node.is_usable(first));
    let end = world.now + Duration::from_secs(5);
    world.until(|w| w.now > end);
    assert!(others.iter().all(|id| world.machines[id].lock.members == others), "nobody uses the group there");
    world.join(first);
    world.until(|w| w.machines.values().all(|m| m.lock.members == NODES && m.lock.active));
}

#[test]
fn paused_lone_node_stays_inactive_on_any_call_until_a_new_view() {
    let mut world = World::new(&NODES[..1]);
    let [first, others @ ..] = NODES;
    for id in others {
        world.call(id, |node, cx| node.resign(cx));
        world.until(|w| w.machines[&id].left);
    }
    let calls: [fn(&mut Node, &mut Cx<'_>); 7] = [
        |node, cx| node.send(cx, GROUP, b"want").unwrap(),
        |node, cx| node.join(cx, "other").unwrap(),
        |node, cx| node.released(cx, GROUP),
        |node, cx| node.part(cx, "other"),
        |node, cx| node.confirm_state_discarded(cx),
        |node, cx| node.set_expected(cx, 1).unwrap(),
        |node, cx| node.found(cx, Addresses::new()),
    ];
    for call in calls {
        let is_alone = |w: &World| w.machines[&first].node.view().unwrap().members.len() == 1;
        world.until(|w| w.machines[&first].lock.active && is_alone(w));
        world.now = world.machines[&first].node.acts_until().unwrap();
        world.call(first, call);
        assert_eq!(world.machines[&first].node.acts_until(), None, "others may have begun without it");
        assert!(!world.machines[&first].lock.active);
    }
}

#[test]
fn rejoining_node_ignores_lock_queue_sent_for_its_earlier_join() {
    let mut world = World::whose_holder_died();
    let [_, second, third] = NODES;
    world.join(third);
    world.until(|w| w.machines[&third].lock.active);
    world.say(second, b"want");
    world.until(|w| w.machines[&third].lock.later.len() == 1);
    world.start(third, 2);
    world.join(third);
    world.until(|w| w.machines[&third].lock.active);
    assert!([second, third].iter().all(|id| !world.machines[id].lock.asks.is_empty()), "both wait");
    world.say(third, b"want");
    world.stuck = false;
    world.until(|w| w.machines.values().all(|m| m.lock.asks.is_empty() && m.lock.queue.len() == 2));
    assert!(world.machines.values().all(|m| m.lock.queue == [second, third]), "one queue");
}
