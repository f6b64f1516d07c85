//! Simulates a cluster whose nodes take turns changing one volume group (VG). Meanwhile, nodes join, leave and fail. A failed
//! node keeps writing until it is fenced.

use std::collections::{BTreeMap, VecDeque};

use base::random::{Entropy, SeededRandom};
use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use world::{catch_panic, each_seed};

use super::*;

const NODES: u32 = 4;

/// A bug that is injected into the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    None,
    /// A failed node is reported as fenced immediately.
    ReportFencedEarly,
    /// The node that changes the VG does not ask the others to suspend first.
    SkipSuspend,
    /// The node that changes the VG reports completion before the others have reloaded.
    CompleteEarly,
}

/// The current phase of a node's change to the VG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangePhase {
    Suspending(u64),
    Writing,
    Reloading(u64),
}

struct SimNode {
    broadcaster: Broadcaster,
    inbox: VecDeque<GroupEvent>,
    /// The metadata seqno of the node's tables, if its volumes are active.
    table_seqno: Option<u32>,
    is_suspended: bool,
    change: Option<ChangePhase>,
    /// The node no longer receives events, and does not know it.
    has_failed: bool,
}

struct Simulation {
    random: SeededRandom,
    mutation: Mutation,
    nodes: BTreeMap<NodeId, SimNode>,
    incarnations: BTreeMap<NodeId, u64>,
    position: u64,
    /// The seqno of the metadata on disk.
    seqno: u32,
    /// The node that holds the VG lock.
    lock: Option<NodeId>,
    changes: u32,
    io_requests: u32,
}

impl Simulation {
    fn incarnation(&self, node: NodeId) -> NodeIncarnation {
        NodeIncarnation {
            cluster: "c".into(),
            node,
            incarnation: Incarnation(self.incarnations[&node]),
            epoch: Epoch(self.position),
        }
    }

    fn deliver(&mut self, event: &GroupEvent) {
        for node in self.nodes.values_mut().filter(|n| !n.has_failed) {
            node.inbox.push_back(event.clone());
        }
    }

    fn deliver_membership(&mut self, joined: Vec<NodeIncarnation>, left: Vec<NodeId>) {
        self.position += 1;
        let all = self.nodes.iter().filter(|(_, n)| !n.has_failed).map(|(id, _)| *id).collect();
        let failed = self.nodes.iter().filter(|(_, n)| n.has_failed).map(|(id, _)| *id).collect::<Vec<_>>();
        let awaiting_fence = failed.into_iter().map(|id| self.incarnation(id)).collect();

        self.deliver(&GroupEvent::Members(GroupMembers {
            position: self.position,
            all,
            joined,
            left,
            awaiting_fence,
        }));
    }

    fn start(&mut self, id: NodeId) {
        *self.incarnations.entry(id).or_default() += 1;
        let broadcaster = Broadcaster::new(id, self.incarnations[&id]);
        let node = SimNode {
            broadcaster,
            inbox: VecDeque::new(),
            table_seqno: None,
            is_suspended: false,
            change: None,
            has_failed: false,
        };

        self.nodes.insert(id, node);
        let incarnation = self.incarnation(id);
        self.deliver_membership(vec![incarnation.clone()], Vec::new());

        self.nodes
            .get_mut(&id)
            .unwrap()
            .inbox
            .push_back(GroupEvent::Active { incarnation, epoch: Epoch(self.position) });
    }

    fn partition_node(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().has_failed = true;
        self.deliver_membership(Vec::new(), vec![id]);

        if self.mutation == Mutation::ReportFencedEarly {
            self.deliver(&GroupEvent::Fenced(self.incarnation(id)));
        }
    }

    fn fence(&mut self, id: NodeId) {
        let incarnation = self.incarnation(id);
        self.nodes.remove(&id);

        if self.mutation != Mutation::ReportFencedEarly {
            self.deliver(&GroupEvent::Fenced(incarnation));
        }

        if self.lock == Some(id) {
            self.lock = None;
        }
    }

    /// Issues an I/O request to the node's volumes.
    fn issue_io(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        if let Some(table_seqno) = node.table_seqno.filter(|_| !node.is_suspended) {
            assert_eq!(table_seqno, self.seqno, "node {id} writes to extents that belong to another volume");
            self.io_requests += 1;
        }
    }

    fn request_task(&mut self, id: NodeId, task: &VolumeTask) -> Option<u64> {
        let (number, action) = self.nodes.get_mut(&id).unwrap().broadcaster.broadcast(task).ok()?;
        self.apply_action(id, action);
        Some(number)
    }

    fn apply_action(&mut self, id: NodeId, action: BroadcastAction) {
        let node = self.nodes.get_mut(&id).unwrap();
        match action {
            BroadcastAction::Send(_) if node.has_failed => {}
            BroadcastAction::Send(bytes) => {
                self.deliver(&GroupEvent::Message { from: id, bytes: bytes.into() });
            }
            BroadcastAction::RunTask(requester, task) => {
                match task {
                    VolumeTask::Suspend { .. } => node.is_suspended = true,
                    _ => {
                        node.table_seqno = node.table_seqno.map(|_| self.seqno);
                        node.is_suspended = false;
                    }
                }

                let reply = requester.and_then(|requester| node.broadcaster.done(requester, Ok(())));
                if let Some(reply) = reply {
                    self.apply_action(id, reply);
                }
            }
            BroadcastAction::Completed(number, node_errors) => {
                let is_ok = node_errors.is_empty();
                match node.change {
                    Some(ChangePhase::Suspending(pending)) if pending == number => {
                        node.change = is_ok.then_some(ChangePhase::Writing);
                    }
                    Some(ChangePhase::Reloading(pending)) if pending == number => {
                        node.change = None;
                        if is_ok {
                            self.changes += 1;
                            self.finish_change(id);
                        }
                    }
                    change => panic!("unexpected reply to request {number} in phase {change:?}"),
                }
            }
            BroadcastAction::ReleaseVolumes(_) => (node.table_seqno, node.is_suspended) = (None, false),
        }
    }

    /// Ends the command, and checks that every node that can write has the new tables.
    fn finish_change(&mut self, id: NodeId) {
        self.lock = self.lock.filter(|holder| *holder != id);
        for (other, node) in &self.nodes {
            assert!(
                node.table_seqno.is_none_or(|table_seqno| table_seqno == self.seqno),
                "node {other} was not notified of the change"
            );
        }
    }

    /// Advances the node's change to the VG by one step.
    fn advance_change(&mut self, id: NodeId) {
        let group = || "g".to_owned();
        match self.nodes[&id].change {
            None if self.lock.is_none() && !self.nodes[&id].has_failed => {
                // Activation builds the tables from the metadata on disk, under the lock.
                if self.nodes[&id].table_seqno.is_none() {
                    let node = self.nodes.get_mut(&id).unwrap();
                    node.table_seqno = node.inbox.is_empty().then_some(self.seqno);
                    return;
                }

                let change = match self.mutation {
                    Mutation::SkipSuspend => Some(ChangePhase::Writing),
                    _ => self
                        .request_task(id, &VolumeTask::Suspend { group: group(), volumes: Vec::new() })
                        .map(ChangePhase::Suspending),
                };

                self.lock = change.map(|_| id);
                self.nodes.get_mut(&id).unwrap().change = change;
            }
            Some(ChangePhase::Writing) => {
                self.seqno += 1;
                let change =
                    self.request_task(id, &VolumeTask::Reload { group: group() }).map(ChangePhase::Reloading);
                self.nodes.get_mut(&id).unwrap().change = change;

                if self.mutation == Mutation::CompleteEarly {
                    self.finish_change(id);
                }
            }
            _ => {}
        }
    }

    fn deliver_next_event(&mut self, id: NodeId) {
        let Some(event) = self.nodes.get_mut(&id).and_then(|node| node.inbox.pop_front()) else { return };
        let actions = self.nodes.get_mut(&id).unwrap().broadcaster.handle_event(&event);
        for action in actions {
            self.apply_action(id, action);
        }
    }
}

fn run(seed: u64, mutation: Mutation) -> Simulation {
    let mut simulation = Simulation {
        random: SeededRandom::new(seed),
        mutation,
        nodes: BTreeMap::new(),
        incarnations: BTreeMap::new(),
        position: 0,
        seqno: 1,
        lock: None,
        changes: 0,
        io_requests: 0,
    };

    for id in 1..=NODES {
        simulation.start(NodeId(id));
    }

    for _ in 0..3000 {
        let id = NodeId(simulation.random.below(NODES.into()) as u32 + 1);
        let roll = simulation.random.below(400);
        match (simulation.nodes.get(&id).map(|node| node.has_failed), roll) {
            (None, 0..20) => simulation.start(id),
            (None, _) => {}
            (Some(true), 0..20) => simulation.fence(id),
            (Some(false), 0..2) => simulation.partition_node(id),
            (Some(_), 2..100) => simulation.issue_io(id),
            (Some(_), 100..200) => simulation.advance_change(id),
            (Some(_), _) => simulation.deliver_next_event(id),
        }
    }

    // Run all pending work to completion.
    let failed: Vec<NodeId> =
        simulation.nodes.iter().filter(|(_, n)| n.has_failed).map(|(id, _)| *id).collect();
    for id in failed {
        simulation.fence(id);
    }

    while simulation
        .nodes
        .values()
        .any(|node| !node.inbox.is_empty() || node.change == Some(ChangePhase::Writing))
    {
        for id in (1..=NODES).map(NodeId).filter(|id| simulation.nodes.contains_key(id)).collect::<Vec<_>>() {
            simulation.deliver_next_event(id);
            if simulation.nodes[&id].change == Some(ChangePhase::Writing) {
                simulation.advance_change(id);
            }
        }
    }

    for (id, node) in &simulation.nodes {
        assert!(!node.is_suspended && node.change.is_none(), "node {id} waits forever: {:?}", node.change);
    }
    simulation
}

#[test]
fn change_reaches_all_nodes_before_io_resumes() {
    let mut changes = 0;
    let mut io_requests = 0;
    each_seed(300, |seed| {
        let simulation = run(seed, Mutation::None);
        changes += simulation.changes;
        io_requests += simulation.io_requests;
    });
    assert!(changes > 0 && io_requests > 0);
}

#[test]
fn simulator_detects_every_mutation() {
    for mutation in [Mutation::ReportFencedEarly, Mutation::SkipSuspend, Mutation::CompleteEarly] {
        assert!((0..300).any(|seed| catch_panic(|| run(seed, mutation)).is_err()), "{mutation:?}");
    }
}

#[test]
fn evicted_node_is_notified_and_releases_its_volumes() {
    let mut broadcaster = Broadcaster::new(NodeId(1), 7);
    let reload = || VolumeTask::Reload { group: "g".into() };
    assert_eq!(broadcaster.broadcast(&reload()), Err(BroadcastError::Inactive));

    let incarnation = NodeIncarnation {
        cluster: "c".into(),
        node: NodeId(1),
        incarnation: Incarnation(1),
        epoch: Epoch(1),
    };

    broadcaster.handle_event(&GroupEvent::Active { incarnation, epoch: Epoch(1) });
    let oversized = VolumeTask::Activate { group: "g".into(), volumes: vec!["v".repeat(127); 2000] };
    assert_eq!(broadcaster.broadcast(&oversized), Err(BroadcastError::TooLong));

    let (number, _) = broadcaster.broadcast(&reload()).unwrap();
    let actions = broadcaster.handle_event(&GroupEvent::Evicted { reason: "it was fenced".into() });
    let reply = BroadcastAction::Completed(number, vec![(NodeId(1), "it was fenced".into())]);
    assert_eq!(actions, [reply, BroadcastAction::ReleaseVolumes("it was fenced".into())]);
    assert_eq!(broadcaster.broadcast(&reload()), Err(BroadcastError::Inactive));

    // A later release sends an unknown request.
    let incarnation = NodeIncarnation {
        cluster: "c".into(),
        node: NodeId(1),
        incarnation: Incarnation(2),
        epoch: Epoch(2),
    };

    let members = GroupMembers {
        all: vec![NodeId(1), NodeId(2)],
        joined: vec![incarnation],
        ..GroupMembers::default()
    };

    broadcaster.handle_event(&GroupEvent::Members(members));
    let unknown_request =
        message::BroadcastMessage::Request { incarnation: 1, number: 1, task: vec![99] }.encode().unwrap();
    let actions =
        broadcaster.handle_event(&GroupEvent::Message { from: NodeId(2), bytes: unknown_request.into() });

    assert!(matches!(&actions[..], [BroadcastAction::Send(_)]), "{actions:?}");
    assert_eq!(
        broadcaster
            .handle_event(&GroupEvent::Message { from: NodeId(2), bytes: vec![VERSION + 1, 0, 0].into() }),
        []
    );
}

#[test]
fn deferred_reload_does_not_end_another_nodes_suspension() {
    let mut broadcaster = Broadcaster::new(NodeId(1), 7);
    let members = GroupMembers { all: (1..=3).map(NodeId).collect(), ..GroupMembers::default() };
    broadcaster.handle_event(&GroupEvent::Members(members));

    let mut is_run = |from: u32, task: &VolumeTask| {
        let request =
            message::BroadcastMessage::Request { incarnation: 1, number: 1, task: task.encode().unwrap() };
        let event = GroupEvent::Message { from: NodeId(from), bytes: request.encode().unwrap().into() };
        match &broadcaster.handle_event(&event)[..] {
            [BroadcastAction::RunTask(..)] => true,
            [BroadcastAction::Send(_)] => false,
            actions => panic!("expected a task or a reply: {actions:?}"),
        }
    };

    let suspend = VolumeTask::Suspend { group: "g".into(), volumes: Vec::new() };
    let reload = VolumeTask::Reload { group: "g".into() };
    assert!(is_run(2, &suspend) && is_run(3, &suspend));
    assert!(!is_run(2, &reload), "node 2 resumed the volumes during the change of node 3");
    assert!(is_run(3, &reload) && is_run(2, &reload));
    assert!(is_run(2, &suspend) && is_run(1, &suspend));
    assert!(is_run(2, &reload), "the volumes that node 2 suspended here would never resume");
}

#[test]
fn support_check_fails_only_for_an_unknown_feature() {
    use crate::cluster::message::BroadcastMessage;

    let mut node = Broadcaster::new(NodeId(2), 1);
    let all = vec![NodeId(1), NodeId(2)];
    node.handle_event(&GroupEvent::Members(GroupMembers {
        position: 1,
        all,
        joined: Vec::new(),
        left: Vec::new(),
        awaiting_fence: Vec::new(),
    }));
    let known = VolumeTask::CheckSupport(VolumeFeature::Mirror).encode().unwrap();
    assert_eq!(known, [5, 0], "release 0.4 sends these bytes");
    for (task, is_supported) in [(known, true), (vec![5, 100], false)] {
        let bytes = BroadcastMessage::Request { incarnation: 1, number: 1, task }.encode().unwrap();
        let actions = node.handle_event(&GroupEvent::Message { from: NodeId(1), bytes: bytes.into() });
        let [BroadcastAction::Send(reply)] = &actions[..] else { panic!("{actions:?}") };
        let Some(BroadcastMessage::Reply { error, .. }) = BroadcastMessage::decode(reply) else {
            panic!("no reply")
        };

        assert_eq!(error.is_none(), is_supported);
    }
}
