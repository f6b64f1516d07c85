//! A node's simulated threads: the lock manager as ha_locks drives it, and the listener for other nodes' changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{Mono, NodeId, NodeIncarnation};
use clvm_core::cluster::{BroadcastAction, Broadcaster};
use clvm_formats::metadata::Uuid;
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use ha_locks::{Dlm, LockEvent, Lockspace};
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
    pub active_incarnation: Option<NodeIncarnation>,
    pub dlm: Dlm,
    pub broadcaster: Broadcaster,
    pub engine: VolumeEngine,
    /// The connections to other lock managers.
    pub links: BTreeMap<NodeId, u64>,
    /// The peers with a pending connection attempt.
    pub connecting: BTreeSet<NodeId>,
    /// The frames that wait for a connection.
    pub unsent: BTreeMap<NodeId, Vec<Vec<u8>>>,
    /// The messages waiting to be sent to the groups.
    outbox: VecDeque<(NodeThread, Vec<u8>)>,
    is_joined: bool,
    /// The writes in flight. Data writes carry their volume.
    pub writes_in_flight: BTreeMap<u64, Option<Uuid>>,
    /// Whether each thread was told to release its state and has not done so yet.
    must_release: [bool; 2],
    /// For each thread, whether its node is leaving the cluster. If so, the thread gets no more events after it has released its
    /// state.
    is_leaving: [bool; 2],
    pub command: Option<Command>,
    pub activations: [Option<Activation>; ACTIVATIONS],
    pub lock_clients: [Option<LockClient>; CLIENTS_PER_NODE],
    /// The most recently scheduled timer of each client.
    client_timers: BTreeMap<ClientId, u64>,
}

impl RunningNode {
    /// Whether the node has released its volumes permanently.
    pub fn has_ended(&self) -> bool {
        self.is_leaving[NodeThread::Volumes as usize]
    }
}

impl VolumeSim {
    pub fn start(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let incarnation = cluster.hosts[&node].incarnation;
        self.locks.remove_locks(node, false);

        let mut dlm = Dlm::new(node);
        if let Err(error) = dlm.join(LOCKSPACE, 0) {
            cluster.check(Err(crate::Failure(format!("node {node}: {error}"))));
        }

        let live = RunningNode {
            incarnation,
            active_incarnation: None,
            dlm,
            broadcaster: Broadcaster::new(node, incarnation),
            engine: VolumeEngine::default(),
            links: BTreeMap::new(),
            connecting: BTreeSet::new(),
            unsent: BTreeMap::new(),
            outbox: VecDeque::new(),
            is_joined: false,
            writes_in_flight: BTreeMap::new(),
            must_release: [false; 2],
            is_leaving: [false; 2],
            command: None,
            activations: Default::default(),
            lock_clients: Default::default(),
            client_timers: BTreeMap::new(),
        };

        self.nodes.insert(node, live);
        cluster.schedule_volume_event(LEASE_CHECK_INTERVAL, VolumeEvent::CheckTimers { node, incarnation });

        let all = [ClientId::Command].into_iter().chain((0..ACTIVATIONS).map(ClientId::Activation));
        for client in all.chain((0..CLIENTS_PER_NODE).map(ClientId::Other)) {
            self.schedule_client_step(cluster, node, client, 20_000);
        }
    }

    pub fn stop(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        if self.nodes.remove(&node).is_some() {
            self.break_all_connections(cluster, node);
        }
    }

    /// Schedules a client's next step within `most` microseconds.
    pub fn schedule_client_step(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        client: ClientId,
        most: u64,
    ) {
        let after = self.random.time(us(10), us(most));
        let number = self.number();
        let Some(live) = self.nodes.get_mut(&node) else { return };
        live.client_timers.insert(client, number);

        cluster.schedule_volume_event(
            after,
            VolumeEvent::ClientStep { node, incarnation: live.incarnation, client, number },
        );
    }

    pub fn handle_client_timer(&mut self, node: NodeId, client: ClientId, number: u64) {
        if self.nodes.get(&node).is_some_and(|live| live.client_timers.get(&client) == Some(&number)) {
            self.client_events.push_back((node, client, ClientEvent::Timer));
        }
    }

    /// A node has joined the lockspace. If it is the only member, the value blocks are lost.
    fn joined(&mut self, cluster: &ClusterSim, node: NodeId) {
        let knows = |(other, live): (&NodeId, &RunningNode)| {
            let incarnation = live.active_incarnation.as_ref().filter(|_| live.is_joined && *other != node);
            incarnation.is_some_and(|incarnation| {
                !self.is_incarnation_defunct(cluster, (*other, live.incarnation, incarnation))
            })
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
        let now = cluster.hosts[&node].clock().local(cluster.time.now());
        live.dlm.handle_lease(now, cluster.lease_expiry(node));
        Some(call(&mut live.dlm, now))
    }

    pub fn query_locks<T>(
        &mut self,
        cluster: &ClusterSim,
        node: NodeId,
        query: impl FnOnce(&mut Lockspace, Mono) -> T,
    ) -> Option<T> {
        self.call_locks(cluster, node, |dlm, now| dlm.lockspace(LOCKSPACE).map(|space| query(space, now)))?
    }

    pub fn check_lock_timers(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        self.call_locks(cluster, node, |dlm, now| {
            if dlm.next_deadline() <= now {
                dlm.tick(now);
            }
        });

        self.connect_to_members(cluster, node);
        if let Some(live) = self.nodes.get(&node) {
            cluster.schedule_volume_event(
                LEASE_CHECK_INTERVAL,
                VolumeEvent::CheckTimers { node, incarnation: live.incarnation },
            );
        }
    }

    /// Delivers a group event to a thread.
    pub fn handle_group_event(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        thread: NodeThread,
        event: &GroupEvent,
    ) {
        cluster.trace.log(cluster.time.now(), format_args!("{node}: {thread:?} receives {event:?}"));
        let Some(live) = self.nodes.get_mut(&node) else { return };

        if let GroupEvent::Active { incarnation, .. } = event {
            live.active_incarnation = Some(incarnation.clone());
        }

        live.is_leaving[thread as usize] |= matches!(event, GroupEvent::Ended { .. });
        if thread == NodeThread::Volumes {
            let actions = live.broadcaster.handle_event(event);
            for action in actions {
                self.execute_action(cluster, node, action);
            }

            return;
        }

        self.call_locks(cluster, node, |dlm, now| dlm.handle_group_event(now, &thread.group(), event));
        if let (GroupEvent::Members(members), Some(Mutation::FreeEarly)) = (event, cluster.mutation) {
            for incarnation in &members.awaiting_fence {
                let early = GroupEvent::Fenced(incarnation.clone());
                self.call_locks(cluster, node, |dlm, now| {
                    dlm.handle_group_event(now, &thread.group(), &early);
                });
            }
        }

        self.connect_to_members(cluster, node);
        if matches!(event, GroupEvent::Ended { .. }) {
            // Release even if the thread had no locks to lose.
            if let Some(live) = self.nodes.get_mut(&node) {
                live.must_release[thread as usize] = true;
            }

            self.run_until_idle(cluster);
            self.release(cluster, node);
        }
    }

    fn execute_action(&mut self, cluster: &mut ClusterSim, node: NodeId, action: BroadcastAction) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        match action {
            BroadcastAction::Send(bytes) => live.outbox.push_back((NodeThread::Volumes, bytes)),
            BroadcastAction::RunTask(requester, task) => {
                live.engine.tasks.push_back((requester, task));
                self.advance_task(cluster, node);
            }
            BroadcastAction::Completed(number, errors) => {
                self.client_events.push_back((
                    node,
                    ClientId::Command,
                    ClientEvent::Replied(number, errors.is_empty()),
                ));
            }
            BroadcastAction::ReleaseVolumes(_) => {
                live.engine = VolumeEngine::default();
                live.must_release[NodeThread::Volumes as usize] = true;
                self.release(cluster, node);
            }
        }
    }

    /// Sends a node's message to all nodes that have volumes.
    pub fn broadcast(&mut self, cluster: &mut ClusterSim, node: NodeId, action: BroadcastAction) {
        self.execute_action(cluster, node, action);
    }

    /// Processes outputs and client events until none are left.
    pub fn run_until_idle(&mut self, cluster: &mut ClusterSim) {
        loop {
            let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
            let mut moved = false;

            for node in nodes {
                moved |= self.drain(cluster, node);
            }

            while let Some((node, client, event)) = self.client_events.pop_front() {
                moved = true;
                if self.nodes.contains_key(&node) {
                    self.notify_client(cluster, node, client, event);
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

        self.send_queued_messages(cluster, node);
        moved
    }

    /// Sends the queued group messages for as long as the node accepts them.
    fn send_queued_messages(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        while let Some(live) = self.nodes.get_mut(&node) {
            let Some((thread, message)) = live.outbox.pop_front() else { return };
            let result = cluster.with(node, |n, cx| n.send(cx, &thread.group(), &message));
            if result == Some(Err(GroupSendError::Full)) {
                live.outbox.push_front((thread, message));
                cluster.schedule_volume_event(
                    us(1000),
                    VolumeEvent::RetrySend { node, incarnation: live.incarnation },
                );

                return;
            }
            // Ignore other errors, because an evicted node is notified separately.
        }
    }

    fn handle_dlm_event(&mut self, cluster: &mut ClusterSim, node: NodeId, event: LockEvent) {
        match event {
            LockEvent::Done(done) => self.done(cluster, node, &done),
            LockEvent::Joined => self.joined(cluster, node),
            LockEvent::Lost { .. } => {
                let checked = self.locks.mark_locks_lost(node);
                cluster.check(checked);

                let Some(live) = self.nodes.get_mut(&node) else { return };
                live.is_joined = false;
                live.must_release[NodeThread::Locks as usize] = true;
                (live.command, live.activations, live.lock_clients) = Default::default();

                let unsent = std::mem::take(&mut live.unsent);
                let all: Vec<ClientId> = live.client_timers.keys().copied().collect();

                // Discard the unsent frames as the engine does, because they belong to a membership that has ended.
                for peer in unsent.into_keys() {
                    self.call_locks(cluster, node, |dlm, now| dlm.handle_connection_closed(now, peer));
                }

                for client in all {
                    self.schedule_client_step(cluster, node, client, 20_000);
                }

                self.release(cluster, node);
            }
            LockEvent::Deadlock(cycle) => {
                cluster.check(Err(crate::Failure(format!(
                    "a deadlock was reported although there is none: {cycle:?}"
                ))));
            }
            LockEvent::Blocks { .. } | LockEvent::Retired => {}
        }
    }

    /// Confirms the release for each thread that was told to release its state and has no more writes in flight.
    pub fn release(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        for thread in [NodeThread::Locks, NodeThread::Volumes] {
            // Active volumes rely on locks.
            let is_own = |volume: &Option<Uuid>| volume.is_some() || thread == NodeThread::Locks;
            let relies = thread == NodeThread::Locks && !live.engine.tables.is_empty();
            if live.must_release[thread as usize] && !relies && !live.writes_in_flight.values().any(is_own) {
                live.must_release[thread as usize] = false;
                if thread == NodeThread::Locks {
                    self.locks.remove_locks(node, true);
                }

                if live.is_leaving[thread as usize] {
                    let incarnation = live.incarnation;
                    cluster
                        .schedule_volume_event(us(10), VolumeEvent::LeaveGroup { node, incarnation, thread });
                } else {
                    cluster.with(node, |n, cx| n.released(cx, &thread.group()));
                }
            }
        }
    }
}
