//! A node's simulated threads: the lock manager as ha_locks drives it, and the listener for other nodes' changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{Mono, NodeId, NodeIncarnation};
use clvm_cluster::{BroadcastAction, Broadcaster};
use clvm_metadata::Uuid;
use ha_dlm::{Dlm, LockEvent as Heard, Lockspace};
use ha_node::group::{GroupEvent, GroupSendError};
use world::RandomExt;

use super::activation::{ACTIVATIONS, Activation};
use super::commands::Command;
use super::engine::VolumeEngine;
use super::lock_clients::{CLIENTS_PER_NODE, LockClient};
use super::lock_model::ClientEvent;
use super::{ClientId, ClusterSim, LOCKSPACE, Mutation, NodeThread, VolumeEvent, VolumeSim, us};

/// The interval at which the lock manager checks the node's lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a running node.
pub(super) struct RunningNode {
    pub incarnation: u64,
    /// The incarnation as which the node acts.
    pub life: Option<NodeIncarnation>,
    pub dlm: Dlm,
    pub everywhere: Broadcaster,
    pub engine: VolumeEngine,
    /// The connections to other lock managers, the pending connection attempts, and the frames that wait for a connection.
    pub links: BTreeMap<NodeId, u64>,
    pub calls: BTreeSet<NodeId>,
    pub unsent: BTreeMap<NodeId, Vec<Vec<u8>>>,
    /// The messages waiting to be sent to the groups.
    outbox: VecDeque<(NodeThread, Vec<u8>)>,
    is_joined: bool,
    /// The writes in flight. Data writes carry their volume.
    pub flying: BTreeMap<u64, Option<Uuid>>,
    /// Whether each thread was told to release its state and has not done so yet.
    must_release: [bool; 2],
    /// Whether each thread will get no more events after that, because its node is leaving the cluster.
    ends: [bool; 2],
    pub command: Option<Command>,
    pub activations: [Option<Activation>; ACTIVATIONS],
    pub others: [Option<LockClient>; CLIENTS_PER_NODE],
    /// The most recently scheduled timer of each client.
    turns: BTreeMap<ClientId, u64>,
}

impl RunningNode {
    /// Whether the node has released its volumes permanently.
    pub fn has_ended(&self) -> bool {
        self.ends[NodeThread::Volumes as usize]
    }
}

impl VolumeSim {
    pub fn start(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let incarnation = cluster.machines[&node].incarnation;
        self.locks.forget(node, false);
        let mut dlm = Dlm::new(node);
        if let Err(error) = dlm.join(LOCKSPACE, 0) {
            cluster.check(Err(crate::Failure(format!("node {node}: {error}"))));
        }
        let live = RunningNode {
            incarnation,
            life: None,
            dlm,
            everywhere: Broadcaster::new(node, incarnation),
            engine: VolumeEngine::default(),
            links: BTreeMap::new(),
            calls: BTreeSet::new(),
            unsent: BTreeMap::new(),
            outbox: VecDeque::new(),
            is_joined: false,
            flying: BTreeMap::new(),
            must_release: [false; 2],
            ends: [false; 2],
            command: None,
            activations: Default::default(),
            others: Default::default(),
            turns: BTreeMap::new(),
        };
        self.nodes.insert(node, live);
        cluster.soon(LEASE_CHECK_INTERVAL, VolumeEvent::Look { node, incarnation });
        let all = [ClientId::Command].into_iter().chain((0..ACTIVATIONS).map(ClientId::Activation));
        for client in all.chain((0..CLIENTS_PER_NODE).map(ClientId::Other)) {
            self.turn(cluster, node, client, 20_000);
        }
    }

    pub fn stop(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        if self.nodes.remove(&node).is_some() {
            self.leave_lines(cluster, node);
        }
    }

    /// Schedules a client's next step within `most` microseconds.
    pub fn turn(&mut self, cluster: &mut ClusterSim, node: NodeId, client: ClientId, most: u64) {
        let after = self.random.time(us(10), us(most));
        let number = self.number();
        let Some(live) = self.nodes.get_mut(&node) else { return };
        live.turns.insert(client, number);
        cluster.soon(after, VolumeEvent::Turn { node, incarnation: live.incarnation, who: client, number });
    }

    pub fn has_turn(&mut self, node: NodeId, client: ClientId, number: u64) {
        if self.nodes.get(&node).is_some_and(|live| live.turns.get(&client) == Some(&number)) {
            self.told.push_back((node, client, ClientEvent::Turn));
        }
    }

    /// A node has joined the lockspace. If it is the only member, the value blocks are lost.
    fn joined(&mut self, cluster: &ClusterSim, node: NodeId) {
        let knows = |(other, live): (&NodeId, &RunningNode)| {
            let incarnation = live.life.as_ref().filter(|_| live.is_joined && *other != node);
            incarnation
                .is_some_and(|incarnation| !self.is_over(cluster, (*other, live.incarnation, incarnation)))
        };
        if !self.nodes.iter().any(knows) {
            self.locks.forget_values();
        }
        if let Some(live) = self.nodes.get_mut(&node) {
            live.is_joined = true;
        }
    }

    /// Calls a node's lock manager, after giving it the expiry time of the node's lease.
    pub fn call_locks<T>(
        &mut self,
        cluster: &ClusterSim,
        node: NodeId,
        call: impl FnOnce(&mut Dlm, Mono) -> T,
    ) -> Option<T> {
        let live = self.nodes.get_mut(&node)?;
        let now = cluster.machines[&node].clock().local(cluster.time.now());
        live.dlm.handle_lease(now, cluster.acts_until(node));
        Some(call(&mut live.dlm, now))
    }

    pub fn ask_locks<T>(
        &mut self,
        cluster: &ClusterSim,
        node: NodeId,
        query: impl FnOnce(&mut Lockspace, Mono) -> T,
    ) -> Option<T> {
        self.call_locks(cluster, node, |dlm, now| dlm.lockspace(LOCKSPACE).map(|space| query(space, now)))?
    }

    pub fn look(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        self.call_locks(cluster, node, |dlm, now| {
            if dlm.next_deadline() <= now {
                dlm.tick(now);
            }
        });
        self.connect_to_members(cluster, node);
        if let Some(live) = self.nodes.get(&node) {
            cluster.soon(LEASE_CHECK_INTERVAL, VolumeEvent::Look { node, incarnation: live.incarnation });
        }
    }

    /// Delivers a group event to a thread.
    pub fn hear(&mut self, cluster: &mut ClusterSim, node: NodeId, thread: NodeThread, event: &GroupEvent) {
        cluster.trace.say(cluster.time.now(), format_args!("{node}: {thread:?} receives {event:?}"));
        let Some(live) = self.nodes.get_mut(&node) else { return };
        if let GroupEvent::Active { life: incarnation, .. } = event {
            live.life = Some(incarnation.clone());
        }
        live.ends[thread as usize] |= matches!(event, GroupEvent::Ended { .. });
        if thread == NodeThread::Volumes {
            let actions = live.everywhere.hear(event);
            actions.into_iter().for_each(|action| self.execute_action(cluster, node, action));
            return;
        }
        self.call_locks(cluster, node, |dlm, now| dlm.handle_group_event(now, &thread.group(), event));
        if let (GroupEvent::Members(members), Some(Mutation::FreeEarly)) = (event, cluster.mutation) {
            for incarnation in &members.feared {
                let early = GroupEvent::Harmless(incarnation.clone());
                self.call_locks(cluster, node, |dlm, now| {
                    dlm.handle_group_event(now, &thread.group(), &early);
                });
            }
        }
        self.connect_to_members(cluster, node);
        if matches!(event, GroupEvent::Ended { .. }) {
            // Release even if the thread had no locks to lose.
            self.nodes.get_mut(&node).into_iter().for_each(|live| live.must_release[thread as usize] = true);
            self.settle(cluster);
            self.release(cluster, node);
        }
    }

    fn execute_action(&mut self, cluster: &mut ClusterSim, node: NodeId, action: BroadcastAction) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        match action {
            BroadcastAction::Send(bytes) => live.outbox.push_back((NodeThread::Volumes, bytes)),
            BroadcastAction::RunTask(requester, task) => {
                live.engine.tasks.push_back((requester, task));
                self.work(cluster, node);
            }
            BroadcastAction::Answered(number, errors) => {
                self.told.push_back((
                    node,
                    ClientId::Command,
                    ClientEvent::Answered(number, errors.is_empty()),
                ));
            }
            BroadcastAction::GiveUp(_) => {
                live.engine = VolumeEngine::default();
                live.must_release[NodeThread::Volumes as usize] = true;
                self.release(cluster, node);
            }
        }
    }

    /// Sends a node's message to all nodes that have volumes.
    pub fn say_everywhere(&mut self, cluster: &mut ClusterSim, node: NodeId, action: BroadcastAction) {
        self.execute_action(cluster, node, action);
    }

    /// Processes outputs and client events until none are left.
    pub fn settle(&mut self, cluster: &mut ClusterSim) {
        loop {
            let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
            let mut moved = false;
            for node in nodes {
                moved |= self.drain(cluster, node);
            }
            while let Some((node, client, event)) = self.told.pop_front() {
                moved = true;
                if self.nodes.contains_key(&node) {
                    self.tell(cluster, node, client, event);
                }
            }
            if !moved {
                return;
            }
        }
    }

    fn drain(&mut self, cluster: &mut ClusterSim, node: NodeId) -> bool {
        let mut moved = false;
        while let Some(live) = self.nodes.get_mut(&node) {
            if let Some((to, frame)) = live.dlm.poll_frame() {
                self.send(cluster, node, to, frame);
            } else if let Some((_, message)) = live.dlm.poll_broadcast() {
                live.outbox.push_back((NodeThread::Locks, message));
            } else if let Some((_, event)) = live.dlm.poll_event() {
                self.handle_dlm_event(cluster, node, event);
            } else {
                break;
            }
            moved = true;
        }
        self.say(cluster, node);
        moved
    }

    /// Sends the queued group messages for as long as the node accepts them.
    fn say(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        while let Some(live) = self.nodes.get_mut(&node) {
            let Some((thread, message)) = live.outbox.pop_front() else { return };
            let result = cluster.with(node, |n, cx| n.send(cx, &thread.group(), &message));
            if result == Some(Err(GroupSendError::Full)) {
                live.outbox.push_front((thread, message));
                cluster.soon(us(1000), VolumeEvent::Say { node, incarnation: live.incarnation });
                return;
            }
            // Ignore other errors, because an evicted node is notified separately.
        }
    }

    fn handle_dlm_event(&mut self, cluster: &mut ClusterSim, node: NodeId, event: Heard) {
        match event {
            Heard::Done(done) => self.done(cluster, node, &done),
            Heard::Joined => self.joined(cluster, node),
            Heard::Lost { .. } => {
                let legal = self.locks.lose(node);
                cluster.check(legal);
                let Some(live) = self.nodes.get_mut(&node) else { return };
                live.is_joined = false;
                live.must_release[NodeThread::Locks as usize] = true;
                (live.command, live.activations, live.others) = Default::default();
                let unsent = std::mem::take(&mut live.unsent);
                let all: Vec<ClientId> = live.turns.keys().copied().collect();
                // Discard the unsent frames as the engine does, because they belong to a membership that has ended.
                for peer in unsent.into_keys() {
                    self.call_locks(cluster, node, |dlm, now| dlm.handle_connection_closed(now, peer));
                }
                all.into_iter().for_each(|client| self.turn(cluster, node, client, 20_000));
                self.release(cluster, node);
            }
            Heard::Deadlock(cycle) => {
                cluster.check(Err(crate::Failure(format!(
                    "a deadlock was reported although there is none: {cycle:?}"
                ))));
            }
            Heard::Blocks { .. } | Heard::Retired => {}
        }
    }

    /// Lets threads that were told to release their state confirm it, once they have no writes in flight.
    pub fn release(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        for thread in [NodeThread::Locks, NodeThread::Volumes] {
            // Active volumes rely on locks.
            let is_own = |volume: &Option<Uuid>| volume.is_some() || thread == NodeThread::Locks;
            let relies = thread == NodeThread::Locks && !live.engine.tables.is_empty();
            if live.must_release[thread as usize] && !relies && !live.flying.values().any(is_own) {
                live.must_release[thread as usize] = false;
                if thread == NodeThread::Locks {
                    self.locks.forget(node, true);
                }
                if live.ends[thread as usize] {
                    let incarnation = live.incarnation;
                    cluster.soon(us(10), VolumeEvent::Part { node, incarnation, thread });
                } else {
                    cluster.with(node, |n, cx| n.released(cx, &thread.group()));
                }
            }
        }
    }
}
