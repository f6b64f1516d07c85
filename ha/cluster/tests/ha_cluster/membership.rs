//! A simulation of nodes that crash and restart, on a network that partitions, delays and heals. It checks that views agree, that
//! all nodes deliver the same messages, and that all nodes eventually form one view.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, Mono, NodeId, ViewId};
use ha_cluster::membership::{
    Cx, MemberStanding, Membership, MembershipConfig, MembershipOutput, PersistedMembership, QuorumInput,
    QuorumPolicy, QuorumVerdict, View,
};
use world::{RandomExt, Timeline, TimelineStep, each_seed};

const MS: Duration = Duration::from_millis(1);

/// Grants quorum to more than half of all nodes.
struct Majority(usize);

impl QuorumPolicy for Majority {
    fn encoded_state(&self) -> Vec<u8> {
        Vec::new()
    }
    fn evaluate(&mut self, input: &QuorumInput<'_>) -> QuorumVerdict {
        QuorumVerdict { quorate: input.members.len() * 2 > self.0, encoded_state: Vec::new() }
    }
    fn adopt_state(&mut self, _: &[u8]) {}
    fn installed(&mut self, _: &View) {}
}

enum SimEvent {
    Message { from: NodeId, to: NodeId, link: u64, bytes: Vec<u8> },
    Persisted { node: NodeId, incarnation: u64, number: u64, stored: PersistedMembership },
    Up { node: NodeId, peer: NodeId, link: u64 },
    Down { node: NodeId, peer: NodeId },
}

struct Node {
    state_machine: Option<Membership>,
    incarnation: u64,
    stored: PersistedMembership,
    /// When the node's latest write will complete.
    write_completes_at: Mono,
    /// The link number for each peer, as known to this node.
    links: BTreeMap<NodeId, u64>,
    view: Option<View>,
    /// The latest quorate view.
    primary: Option<View>,
    /// Whether the node was in the group when that view began.
    was_in_group: bool,
    /// The messages delivered since the latest quorate view.
    delivered: Vec<u64>,
    seen_messages: BTreeSet<u64>,
    sent: BTreeSet<u64>,
    highest_epoch: Epoch,
}

struct World {
    time: Timeline<SimEvent>,
    random: SeededRandom,
    nodes: BTreeMap<NodeId, Node>,
    /// Whether writes may take longer than a round's timeout.
    disks_hang: bool,
    /// Pairs of nodes that cannot communicate.
    blocked_pairs: BTreeSet<(NodeId, NodeId)>,
    /// Link ends that have not yet noticed that their link is down.
    closing: BTreeSet<(NodeId, NodeId)>,
    /// The latest arrival time for each link and direction, which keeps links ordered. `None` if nothing more arrives.
    last_arrival: BTreeMap<(u64, NodeId), Option<Mono>>,
    next_link: u64,
    next_message: u64,
    /// The messages that continuing members delivered between two quorate views.
    delivered_between_views: BTreeMap<(ViewId, ViewId), Vec<u64>>,
    quorate_views: BTreeMap<Epoch, View>,
}

impl World {
    fn new(n: u32, seed: u64) -> World {
        let node = |id| {
            let node = Node {
                state_machine: None,
                incarnation: 0,
                stored: PersistedMembership::default(),
                write_completes_at: Mono::ZERO,
                links: BTreeMap::new(),
                view: None,
                primary: None,
                was_in_group: false,
                delivered: Vec::new(),
                seen_messages: BTreeSet::new(),
                sent: BTreeSet::new(),
                highest_epoch: Epoch(0),
            };
            (NodeId(id), node)
        };

        let mut world = World {
            time: Timeline::default(),
            random: SeededRandom::new(seed),
            nodes: (1..=n).map(node).collect(),
            disks_hang: true,
            blocked_pairs: BTreeSet::new(),
            closing: BTreeSet::new(),
            last_arrival: BTreeMap::new(),
            next_link: 1,
            next_message: 1,
            delivered_between_views: BTreeMap::new(),
            quorate_views: BTreeMap::new(),
        };

        for id in world.ids() {
            world.start(id);
        }
        world
    }

    fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn with_node(&mut self, id: NodeId, f: impl FnOnce(&mut Membership, &mut Cx<'_>)) {
        let mut judge = Majority(self.nodes.len());
        let now = self.time.now();
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(membership) = &mut node.state_machine else { return };

        f(membership, &mut Cx { now, judge: &mut judge });
        self.execute_outputs(id);
    }

    fn start(&mut self, id: NodeId) {
        let nodes = self.nodes.len();
        let mut judge = Majority(nodes);
        let now = self.time.now();
        let node = self.nodes.get_mut(&id).unwrap();

        node.incarnation += 1;
        let config = MembershipConfig {
            nodes,
            me: id,
            incarnation: Incarnation(node.incarnation),
            votes: 1,
            stored: node.stored.clone(),
            consensus: Duration::from_millis(50),
            persist_timeout: Duration::from_millis(200),
            settle_delay: Duration::from_millis(5),
            detection_skew: Duration::from_millis(5),
            silence: Duration::from_millis(20),
            join: Duration::from_millis(100),
        };

        node.state_machine = Some(Membership::new(&mut Cx { now, judge: &mut judge }, config));
        node.view = None;
        node.primary = None;
        (node.delivered, node.seen_messages, node.sent) = Default::default();
        self.with_node(id, |m, cx| m.join(cx, "all"));

        for peer in self.ids() {
            self.connect(id, peer);
        }
    }

    fn connect(&mut self, a: NodeId, b: NodeId) {
        let running = |id: &NodeId| self.nodes[id].state_machine.is_some();
        let blocked = self.blocked_pairs.contains(&(a.min(b), a.max(b)));
        let closing = self.closing.contains(&(a, b)) || self.closing.contains(&(b, a));
        if closing
            || a == b
            || !running(&a)
            || !running(&b)
            || blocked
            || self.nodes[&a].links.contains_key(&b)
        {
            return;
        }

        let link = self.next_link;
        self.next_link += 1;

        for (node, peer) in [(a, b), (b, a)] {
            self.nodes.get_mut(&node).unwrap().links.insert(peer, link);
            let at = self.time.now() + self.random.time(Duration::ZERO, 3 * MS);
            self.last_arrival.insert((link, node), Some(at));
            self.time.at(at, SimEvent::Up { node, peer, link });
        }
    }

    /// Breaks a link. Each end notices after its own delay, and messages in flight may arrive until then.
    fn disconnect(&mut self, a: NodeId, b: NodeId) {
        for (node, peer) in [(a, b), (b, a)] {
            if let Some(link) = self.nodes.get_mut(&node).unwrap().links.remove(&peer) {
                self.last_arrival.insert((link, node), None);
                self.closing.insert((node, peer));
                self.time.after(self.random.time(Duration::ZERO, 30 * MS), SimEvent::Down { node, peer });
            }
        }
    }

    fn crash(&mut self, id: NodeId) {
        for peer in self.ids() {
            if peer != id {
                self.disconnect(id, peer);
            }
        }

        let node = self.nodes.get_mut(&id).unwrap();
        node.state_machine = None;
        node.view = None;
    }

    fn execute_outputs(&mut self, id: NodeId) {
        while let Some(output) =
            self.nodes.get_mut(&id).unwrap().state_machine.as_mut().and_then(|m| m.poll_output())
        {
            match output {
                MembershipOutput::Send { to, bytes } => {
                    let Some(&link) = self.nodes[&id].links.get(&to) else { continue };
                    let last = self.last_arrival.get(&(link, to)).copied().unwrap_or(Some(Mono::ZERO));
                    let Some(last) = last else { continue };
                    let max_delay = if self.random.one_in(50) { 20 * MS } else { MS };
                    let at = last.max(self.time.now() + self.random.time(Duration::ZERO, max_delay));

                    self.last_arrival.insert((link, to), Some(at));
                    self.time.at(at, SimEvent::Message { from: id, to, link, bytes: bytes.into() });
                }
                MembershipOutput::Persist { number, stored } => {
                    let max_delay =
                        if self.disks_hang && self.random.one_in(100) { 500 * MS } else { 4 * MS };
                    let completes_at = self.time.now() + self.random.time(Duration::ZERO, max_delay);
                    let node = self.nodes.get_mut(&id).unwrap();

                    node.write_completes_at = node.write_completes_at.max(completes_at);
                    self.time.at(
                        node.write_completes_at,
                        SimEvent::Persisted { node: id, incarnation: node.incarnation, number, stored },
                    );
                }
                MembershipOutput::View { view, .. } => self.check_view(id, &view),
                MembershipOutput::Deliver { from, bytes, .. } => {
                    let message = u64::from_le_bytes(bytes.try_into().unwrap());
                    assert_eq!(message >> 32, u64::from(from.0));

                    let node = self.nodes.get_mut(&id).unwrap();
                    assert!(node.primary.is_some(), "{id}: a message before any quorate view");
                    assert!(node.seen_messages.insert(message), "{id}: message {message:x} twice");

                    node.delivered.push(message);
                }
                MembershipOutput::Group { members, .. } => {
                    let view = self.nodes[&id].primary.as_ref().unwrap();
                    assert!(
                        members.iter().all(|m| view.member(*m).is_some()),
                        "{id}: the group has a member outside the view"
                    );
                }
                MembershipOutput::Interrupted | MembershipOutput::Log(_) => {}
            }
        }
    }

    fn check_view(&mut self, id: NodeId, view: &View) {
        let node = self.nodes.get_mut(&id).unwrap();
        assert!(
            view.id.epoch > node.highest_epoch,
            "{id}: epoch {} after {}",
            view.id.epoch,
            node.highest_epoch
        );

        node.highest_epoch = view.id.epoch;
        let standing = view.member(id).unwrap().standing;
        node.view = Some(view.clone());

        if view.quorate && standing != MemberStanding::Stale {
            let delivered = std::mem::take(&mut node.delivered);
            let before = node.primary.replace(view.clone());
            let was_in_group = std::mem::replace(
                &mut node.was_in_group,
                standing == MemberStanding::Continuing
                    && node.state_machine.as_ref().unwrap().group("all").contains(&id),
            );

            if let Some(before) = before.filter(|_| standing == MemberStanding::Continuing) {
                let transition = (before.id, view.id);
                let same = match self.delivered_between_views.get(&transition) {
                    Some(same) if was_in_group => *same == delivered,
                    Some(same) => same.ends_with(&delivered),
                    None if was_in_group => {
                        self.delivered_between_views.insert(transition, delivered).is_none()
                    }
                    None => true,
                };

                assert!(
                    same,
                    "{id}: delivered different messages than the other nodes within {transition:?}"
                );
            }
        }

        if view.quorate {
            let same = self.quorate_views.entry(view.id.epoch).or_insert_with(|| view.clone());
            assert_eq!(same, view, "two quorate views have the same epoch");
        }

        if standing == MemberStanding::Stale {
            self.with_node(id, |m, cx| m.reset(cx));
        }
    }

    fn run(&mut self, time: Duration) {
        let until = self.time.now() + time;
        loop {
            let due =
                self.nodes.values().filter_map(|n| n.state_machine.as_ref()).map(Membership::next_deadline);
            match self.time.next(due.min().unwrap_or(Mono::NEVER), until) {
                TimelineStep::Event(event) => self.dispatch(event),
                TimelineStep::Deadline => {
                    for id in self.ids() {
                        self.with_node(id, |m, cx| {
                            if m.next_deadline() <= cx.now {
                                m.tick(cx);
                            }
                        });
                    }
                }
                TimelineStep::Finished => return,
            }
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Message { from, to, link, bytes } => {
                if self.nodes[&to].links.get(&from) == Some(&link) {
                    self.with_node(to, |m, cx| m.handle_message(cx, from, &bytes));
                }
            }
            SimEvent::Persisted { node, incarnation, number, stored } => {
                let n = self.nodes.get_mut(&node).unwrap();
                if n.incarnation == incarnation && n.state_machine.is_some() {
                    n.stored = stored;
                    self.with_node(node, |m, cx| m.persisted(cx, number));
                }
            }
            SimEvent::Up { node, peer, link } => {
                if self.nodes[&node].links.get(&peer) == Some(&link) {
                    let incarnation = self.nodes[&peer].incarnation;
                    self.with_node(node, |m, cx| m.peer_up(cx, peer, Incarnation(incarnation)));
                }
            }
            SimEvent::Down { node, peer } => {
                self.closing.remove(&(node, peer));
                self.with_node(node, |m, cx| m.peer_down(cx, peer));
            }
        }
    }

    fn inject_fault(&mut self) {
        let ids = self.ids();
        let [one, other] = [0; 2].map(|_| self.random.pick(&ids));

        match self.random.below(8) {
            0 if self.nodes[&one].state_machine.is_some() => self.crash(one),
            0..=2 if self.nodes[&one].state_machine.is_none() => self.start(one),
            1 | 3 if one != other => {
                self.blocked_pairs.insert((one.min(other), one.max(other)));
                self.disconnect(one, other);
            }
            4 => {
                let side: Vec<bool> = ids.iter().map(|_| self.random.one_in(2)).collect();
                for (a, b) in (0..ids.len()).flat_map(|a| (a + 1..ids.len()).map(move |b| (a, b))) {
                    if side[a] != side[b] {
                        self.blocked_pairs.insert((ids[a], ids[b]));
                        self.disconnect(ids[a], ids[b]);
                    }
                }
            }
            5 | 6 => self.heal(),
            _ => {}
        }
    }

    fn heal(&mut self) {
        self.blocked_pairs.clear();
        let ids = self.ids();
        for &a in &ids {
            for &b in &ids {
                self.connect(a, b);
            }
        }
    }

    /// Makes each node broadcast a message with a probability of one in `one_in`.
    fn broadcast_randomly(&mut self, one_in: u64) {
        for id in self.ids() {
            if self.nodes[&id].state_machine.is_some() && self.random.one_in(one_in) {
                let message = u64::from(id.0) << 32 | self.next_message;
                self.next_message += 1;

                let mut is_accepted = false;
                self.with_node(id, |m, cx| {
                    is_accepted = m.broadcast(cx, "all", message.to_le_bytes().to_vec()).is_ok();
                });

                if is_accepted {
                    self.nodes.get_mut(&id).unwrap().sent.insert(message);
                }
            }
        }
    }
}

fn simulate(n: u32, seed: u64) {
    let mut world = World::new(n, seed);
    for _ in 0..40 {
        let until = world.time.now() + world.random.time(Duration::ZERO, 300 * MS);
        while world.time.now() < until {
            world.broadcast_randomly(3);
            world.run(until.since(world.time.now()).min(5 * MS));
        }

        world.inject_fault();
    }

    for id in world.ids() {
        if world.nodes[&id].state_machine.is_none() {
            world.start(id);
        }
    }

    world.disks_hang = false;

    // Repeat, because a broken link is re-established only after both ends have noticed the break.
    for _ in 0..10 {
        world.heal();
        world.run(500 * MS);
    }

    let last = world.nodes[&NodeId(1)].view.clone();
    for (id, node) in &world.nodes {
        let view = node.view.as_ref().unwrap_or_else(|| panic!("{id} has no view"));
        assert_eq!(Some(view), last.as_ref(), "{id} has a different final view");
        assert!(view.quorate && view.members.len() == n as usize, "{id}: {view:?}");
        assert!(node.state_machine.as_ref().unwrap().is_operational(), "{id} is not operational");
    }

    world.broadcast_randomly(1);
    world.run(200 * MS);

    for (id, node) in &world.nodes {
        let last_sent = node.sent.iter().max().unwrap();
        assert!(
            world.nodes.values().all(|n| n.seen_messages.contains(last_sent)),
            "not all nodes received the last message of {id}"
        );
    }
}

#[test]
fn clusters_of_all_sizes_agree_long_running() {
    each_seed(60, |seed| [1, 2, 3, 4, 5].into_iter().for_each(|n| simulate(n, seed)));
}

#[test]
fn sixteen_nodes_agree_long_running() {
    for seed in 1..4 {
        simulate(16, seed);
    }
}
