//! Simulates nodes that take turns changing one volume group, and that activate each of its volumes on one node at a time.
//!
//! ```text
//!   clients: commands, activations, others (`commands`, `activation`, `lock_clients`)
//!     │ lock, unlock                      │ broadcast Suspend, Reload              │ metadata texts, data
//!     ▼                                   ▼                                        ▼
//!   ha_locks::Dlm ─ frames, `connection`   clvm_core::cluster::Broadcaster ─ `engine`    the shared disks, `disks`
//!     ▲ GroupEvent                        ▲ GroupEvent                             ▲ rejects fenced nodes
//!   ha_cluster::node::Node, with one group for each of the two state machines
//! ```
//!
//! The state machines, the metadata texts and the writes of each commit come from production code. The simulator supplies the
//! connections, the storage, the clients, and the threads between the state machines, each of which receives cluster events with
//! its own delay. A failed node continues all its work until the storage refuses it or it loses power.
//!
//! | invariant | checked in | violated by |
//! |---|---|---|
//! | no two nodes with valid leases hold incompatible locks | `lock_model` | `HideLock` |
//! | the locks of a failed node are released once it is fenced, and no earlier | `lock_model` | `FreeEarly` |
//! | a reader of a value block gets the last value written, or is told that it may be invalid | `lock_model` | `LoseValue` |
//! | each lock request completes exactly once | `lock_model` | `AnswerTwice` |
//! | no client waits forever, and no lock, request or task is left in the end | `final_checks` | `LoseUnlock` |
//! | the volume group's seqno increases with each text | `disks` | `KeepGroup` |
//! | the disks always hold the complete old or the complete new volume group | `disks` | `CommitUnordered` |
//! | no node writes metadata without the volume group's lock | `write_path` | `WriteUnlocked` |
//! | no write lands on an extent that the on-disk metadata does not assign to its volume | `write_path` | `SkipSuspend` |
//! | a volume is exclusively active on at most one node | `activation` | `ActivateBusy` |
//! | after a successful change, all nodes have the new tables | `commands` | `SkipReload` |

mod activation;
mod commands;
mod connection;
mod disks;
mod engine;
mod final_checks;
mod lock_clients;
mod lock_manager;
mod lock_model;
mod write_path;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Mono, NodeId};
use clvm_formats::metadata::VolumeGroup;
use connection::DlmConnections;
use disks::SharedDisks;
use ha_cluster::node::group::GroupEvent;
use ha_locks::group_name;
use lock_manager::RunningNode;
use lock_model::{ClientEvent, LockModel};
use world::RandomExt;
use write_path::InFlightWrite;

use super::{ClusterEvent, ClusterSim, Mutation};

/// The lockspace of all locks in this simulation.
const LOCKSPACE: &str = "clvmd";

/// The threads of a node that receive cluster events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeThread {
    Locks,
    Volumes,
}

impl NodeThread {
    fn group(self) -> String {
        match self {
            NodeThread::Locks => group_name(LOCKSPACE),
            NodeThread::Volumes => clvm_core::cluster::PROCESS_GROUP.to_owned(),
        }
    }

    fn of(group: &str) -> Option<NodeThread> {
        [NodeThread::Locks, NodeThread::Volumes].into_iter().find(|thread| thread.group() == group)
    }
}

/// A client on a node. Each does one thing at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientId {
    /// A command that changes the volume group.
    Command,
    /// An activation of a volume.
    Activation(usize),
    /// A lock client that is unrelated to volumes.
    Other(usize),
}

/// A scheduled event. `incarnation` identifies the boot of the node that the event is meant for.
#[derive(Debug)]
pub(super) enum VolumeEvent {
    /// A thread receives a group event.
    Group { node: NodeId, incarnation: u64, thread: NodeThread, event: GroupEvent },
    /// The lock manager checks its timers.
    CheckTimers { node: NodeId, incarnation: u64 },
    /// Sending to a group is retried.
    RetrySend { node: NodeId, incarnation: u64 },
    /// A lock manager tries to connect to another one.
    Connect { node: NodeId, incarnation: u64, peer: NodeId },
    /// A lock manager accepts a connection that `peer` initiated.
    Accept { node: NodeId, incarnation: u64, peer: NodeId, connection: u64 },
    /// The next frame arrives.
    FrameArrived { to: NodeId, from: NodeId, connection: u64 },
    /// A node notices that a connection is gone.
    Notice { node: NodeId, peer: NodeId, connection: u64 },
    /// A thread has stopped and leaves its group.
    LeaveGroup { node: NodeId, incarnation: u64, thread: NodeThread },
    /// Stops a node that went down while another event was being handled.
    StopNode { node: NodeId, incarnation: u64 },
    /// A client takes its next step.
    ClientStep { node: NodeId, incarnation: u64, client: ClientId, number: u64 },
    /// A client has read the disks.
    Read { node: NodeId, incarnation: u64, client: ClientId },
    /// The node has read the disks in order to rebuild its tables.
    Reload { node: NodeId, incarnation: u64, task: u64 },
    /// A write arrives at the storage.
    Write(InFlightWrite),
    /// A write reaches stable storage.
    WritePersisted(InFlightWrite),
    /// A node receives the result of a write.
    WriteCompleted { node: NodeId, incarnation: u64, number: u64, succeeded: bool },
}

impl VolumeEvent {
    /// Returns the node that must be running to process the event.
    pub fn required_node(&self) -> Option<NodeId> {
        match self {
            VolumeEvent::Write(_) | VolumeEvent::WritePersisted(_) | VolumeEvent::StopNode { .. } => None,
            VolumeEvent::Group { node, .. }
            | VolumeEvent::CheckTimers { node, .. }
            | VolumeEvent::RetrySend { node, .. }
            | VolumeEvent::LeaveGroup { node, .. }
            | VolumeEvent::Connect { node, .. }
            | VolumeEvent::Accept { node, .. }
            | VolumeEvent::FrameArrived { to: node, .. }
            | VolumeEvent::Notice { node, .. }
            | VolumeEvent::ClientStep { node, .. }
            | VolumeEvent::Read { node, .. }
            | VolumeEvent::Reload { node, .. }
            | VolumeEvent::WriteCompleted { node, .. } => Some(*node),
        }
    }

    /// Returns the incarnation that the event is meant for.
    fn incarnation(&self) -> Option<u64> {
        match self {
            VolumeEvent::Group { incarnation, .. }
            | VolumeEvent::CheckTimers { incarnation, .. }
            | VolumeEvent::RetrySend { incarnation, .. }
            | VolumeEvent::LeaveGroup { incarnation, .. }
            | VolumeEvent::Connect { incarnation, .. }
            | VolumeEvent::Accept { incarnation, .. }
            | VolumeEvent::ClientStep { incarnation, .. }
            | VolumeEvent::Read { incarnation, .. }
            | VolumeEvent::Reload { incarnation, .. }
            | VolumeEvent::WriteCompleted { incarnation, .. } => Some(*incarnation),
            _ => None,
        }
    }
}

/// The state that a cluster node shares with both threads directly, without a message.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct VolumeSharedState {
    /// Whether the lock manager's group may act while the node's lease is valid.
    is_active: bool,
    /// The delivery time of each thread's last queued event.
    last: [Mono; 2],
}

/// The state of the clustered volume simulation.
pub(super) struct VolumeSim {
    nodes: BTreeMap<NodeId, RunningNode>,
    connections: DlmConnections,
    disks: SharedDisks,
    locks: LockModel,
    /// The events waiting to be delivered to clients.
    client_events: VecDeque<(NodeId, ClientId, ClientEvent)>,
    /// A counter for unique numbers.
    count: u64,
    /// Clients start no new work.
    is_quiescing: bool,
    /// The number of successful changes.
    changes: u32,
    /// The number of successful activations.
    activations: u32,
    /// The volume group as each node first read it ([`Mutation::KeepGroup`]).
    first_read_groups: BTreeMap<NodeId, VolumeGroup>,
    random: SeededRandom,
}

fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

impl VolumeSim {
    /// Creates an empty volume group, with all nodes off.
    pub fn new(seed: u64) -> VolumeSim {
        let mut random = SeededRandom::new(seed ^ 0x6c76_6d32);
        VolumeSim {
            nodes: BTreeMap::new(),
            connections: DlmConnections::new(random.one_in(2)),
            disks: SharedDisks::new(&mut random),
            locks: LockModel::default(),
            client_events: VecDeque::new(),
            count: 0,
            is_quiescing: false,
            changes: 0,
            activations: 0,
            first_read_groups: BTreeMap::new(),
            random,
        }
    }

    fn number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn dispatch_event(&mut self, cluster: &mut ClusterSim, event: VolumeEvent) {
        let incarnation = event.incarnation();
        if event.required_node().is_some_and(|node| {
            self.nodes.get(&node).is_none_or(|live| incarnation.is_some_and(|n| n != live.incarnation))
        }) {
            return;
        }

        match event {
            VolumeEvent::Group { node, thread, event: group_event, .. } => {
                self.handle_group_event(cluster, node, thread, &group_event);
            }
            VolumeEvent::CheckTimers { node, .. } => self.check_lock_timers(cluster, node),
            VolumeEvent::RetrySend { .. } => {}
            VolumeEvent::LeaveGroup { node, thread, .. } => {
                cluster.with(node, |n, cx| n.leave_group(cx, &thread.group()));
            }
            VolumeEvent::StopNode { node, incarnation } => {
                if self.nodes.get(&node).is_some_and(|live| live.incarnation == incarnation) {
                    self.stop(cluster, node);
                }
            }
            VolumeEvent::Connect { node, peer, .. } => self.connect(cluster, node, peer),
            VolumeEvent::Accept { node, peer, connection, .. } => {
                self.accept(cluster, node, peer, connection);
            }
            VolumeEvent::FrameArrived { to, from, connection } => {
                self.deliver_frame(cluster, to, from, connection);
            }
            VolumeEvent::Notice { node, peer, connection } => self.notice(cluster, node, peer, connection),
            VolumeEvent::ClientStep { node, client, number, .. } => {
                self.handle_client_timer(node, client, number);
            }
            VolumeEvent::Read { node, client, .. } => {
                self.client_events.push_back((node, client, ClientEvent::Read));
            }
            VolumeEvent::Reload { node, task, .. } => self.reload(cluster, node, task),
            VolumeEvent::Write(write) => self.handle_storage_write(cluster, write),
            VolumeEvent::WritePersisted(write) => self.persist_write(cluster, write),
            VolumeEvent::WriteCompleted { node, number, succeeded, .. } => {
                self.complete_write(cluster, node, number, succeeded);
            }
        }

        self.run_until_idle(cluster);
    }

    /// Delivers an event to a client.
    fn notify_client(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        client: ClientId,
        event: ClientEvent,
    ) {
        match client {
            ClientId::Command => self.handle_command_event(cluster, node, event),
            ClientId::Activation(at) => self.handle_activation_event(cluster, node, at, event),
            ClientId::Other(at) => self.handle_lock_client_event(cluster, node, at, event),
        }
    }
}

impl ClusterSim {
    /// Calls the volume simulation, if the scenario has one.
    fn with_volumes<T>(&mut self, call: impl FnOnce(&mut VolumeSim, &mut ClusterSim) -> T) -> Option<T> {
        let mut volumes = self.volumes.take()?;
        let result = call(&mut volumes, self);
        self.volumes = Some(volumes);
        Some(result)
    }

    fn schedule_volume_event(&mut self, after: Duration, event: VolumeEvent) {
        self.time.after(after, ClusterEvent::Volumes(event));
    }

    /// Delivers an event to the volume simulation.
    pub(super) fn handle_volume_event(&mut self, event: VolumeEvent) {
        self.with_volumes(|volumes, cluster| volumes.dispatch_event(cluster, event));
    }

    /// Starts the threads of a node whose host has booted.
    pub(super) fn start_volumes(&mut self, id: NodeId) {
        if self.volumes.is_none() {
            return;
        }

        for thread in [NodeThread::Locks, NodeThread::Volumes] {
            self.with(id, |n, cx| n.join(cx, &thread.group()));
        }

        self.with_volumes(|volumes, cluster| volumes.start(cluster, id));
    }

    /// Stops the threads of a node that has lost power or whose process has exited.
    pub(super) fn stop_volumes(&mut self, id: NodeId) {
        self.host_mut(id).threads = VolumeSharedState::default();
        if self.scenario.volumes && self.with_volumes(|volumes, cluster| volumes.stop(cluster, id)).is_none()
        {
            let incarnation = self.hosts[&id].incarnation;
            self.schedule_volume_event(Duration::ZERO, VolumeEvent::StopNode { node: id, incarnation });
        }
    }

    /// Queues a group event for its thread. Returns false if the group belongs to neither thread.
    pub(super) fn queue_volume_group_event(
        &mut self,
        id: NodeId,
        group: &str,
        group_event: &GroupEvent,
    ) -> bool {
        let Some(thread) = NodeThread::of(group) else { return false };
        let late = self.random.time(us(20), us(3000));
        let late = if self.random.one_in(30) { late * 20 } else { late };
        let now = self.time.now();
        let host = self.host_mut(id);

        if thread == NodeThread::Locks {
            match group_event {
                GroupEvent::Active { .. } => host.threads.is_active = true,
                GroupEvent::Suspended | GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => {
                    host.threads.is_active = false;
                }
                _ => {}
            }
        }

        let last = &mut host.threads.last[thread as usize];
        *last = (now + late).max(*last);

        let at = *last;
        let incarnation = host.incarnation;
        let event = VolumeEvent::Group { node: id, incarnation, thread, event: group_event.clone() };
        self.time.at(at, ClusterEvent::Volumes(event));
        true
    }

    /// Returns when a node's lease expires, on its own clock.
    fn lease_expiry(&self, id: NodeId) -> Mono {
        let host = &self.hosts[&id];
        let until = host.node.as_ref().and_then(ha_cluster::node::Node::lease_expiry);
        until.filter(|_| host.threads.is_active).unwrap_or(Mono::ZERO)
    }

    /// Whether a node's lease is valid now.
    fn has_lock_lease(&self, id: NodeId) -> bool {
        self.hosts[&id].clock().local(self.time.now()) < self.lease_expiry(id)
    }
}
