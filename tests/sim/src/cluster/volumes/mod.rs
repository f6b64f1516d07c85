//! Simulates nodes that take turns changing one volume group, and that activate each of its volumes on one node at a time.
//!
//! ```text
//!   clients: commands, activations, others (`commands`, `activation`, `others`)
//!     │ lock, unlock                │ ask(Suspend), ask(Reload)         │ metadata texts, data
//!     ▼                             ▼                                   ▼
//!   ha_dlm::Dlm ─ frames, `line`   clvm_cluster::Everywhere ─ `engine`   the shared disks, `disks`
//!     ▲ News                        ▲ News                              ▲ rejects fenced nodes
//!   ha_node::Node, with one group for each of the two state machines
//! ```
//!
//! The state machines, the metadata texts and the writes of each commit come from production code. The simulator supplies the
//! connections, the storage, the clients, and the threads between the state machines, each of which receives cluster events with
//! its own delay. A failed node continues all its work until the storage refuses it or it loses power.
//!
//! | invariant | checked in | violated by |
//! |---|---|---|
//! | no two nodes with valid leases hold incompatible locks | `locks` | `HideLock` |
//! | the locks of a failed node are released once it is fenced, and no earlier | `locks` | `FreeEarly` |
//! | a reader of a value block gets the last value written, or is told that it may be invalid | `locks` | `LoseValue` |
//! | each lock request completes exactly once | `locks` | `AnswerTwice` |
//! | no client waits forever, and no lock, request or task is left in the end | `checks` | `LoseUnlock` |
//! | the volume group's seqno increases with each text | `disks` | `KeepGroup` |
//! | the disks always hold the complete old or the complete new volume group | `disks` | `CommitAtOnce` |
//! | no node writes metadata without the volume group's lock | `storage` | `WriteUnlocked` |
//! | no write lands on an extent that the on-disk metadata does not assign to its volume | `storage` | `SkipSuspend` |
//! | a volume is exclusively active on at most one node | `activation` | `ActivateBusy` |
//! | after a successful change, all nodes have the new tables | `commands` | `SkipReload` |

mod activation;
mod checks;
mod commands;
mod disks;
mod engine;
mod line;
mod locks;
mod manager;
mod others;
mod storage;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Mono, NodeId};
use clvm_metadata::VolumeGroup;
use ha_dlm::group_name;
use ha_node::group::News;
use world::Dice;

use super::{Cluster, Mutation, What};
use disks::Disks;
use line::Lines;
use locks::{Locks, Told};
use manager::Live;
use storage::Write;

/// The lockspace of all locks in this simulation.
const LOCKSPACE: &str = "clvmd";

/// The threads of a node that receive cluster events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Thread {
    Locks,
    Volumes,
}

impl Thread {
    fn group(self) -> String {
        match self {
            Thread::Locks => group_name(LOCKSPACE),
            Thread::Volumes => clvm_cluster::GROUP.to_owned(),
        }
    }

    fn of(group: &str) -> Option<Thread> {
        [Thread::Locks, Thread::Volumes].into_iter().find(|thread| thread.group() == group)
    }
}

/// A client on a node. Each does one thing at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Who {
    /// A command that changes the volume group.
    Command,
    /// An activation of a volume.
    Activation(usize),
    /// A lock client that is unrelated to volumes.
    Other(usize),
}

/// A scheduled event. `incarnation` identifies the boot of the node that the event is meant for.
#[derive(Debug)]
pub(super) enum Event {
    /// A thread receives a group event.
    News { node: NodeId, incarnation: u64, thread: Thread, news: News },
    /// The lock manager checks its timers.
    Look { node: NodeId, incarnation: u64 },
    /// Sending to a group is retried.
    Say { node: NodeId, incarnation: u64 },
    /// A lock manager tries to connect to another one.
    Call { node: NodeId, incarnation: u64, peer: NodeId },
    /// The called lock manager accepts the connection.
    Accept { node: NodeId, incarnation: u64, peer: NodeId, line: u64 },
    /// The next frame arrives.
    Arrive { to: NodeId, from: NodeId, line: u64 },
    /// A node notices that a connection is gone.
    Notice { node: NodeId, peer: NodeId, line: u64 },
    /// A thread has stopped and leaves its group.
    Part { node: NodeId, incarnation: u64, thread: Thread },
    /// Stops a node that went down while another event was being handled.
    Over { node: NodeId, incarnation: u64 },
    /// A client takes its next step.
    Turn { node: NodeId, incarnation: u64, who: Who, number: u64 },
    /// A client has read the disks.
    Read { node: NodeId, incarnation: u64, who: Who },
    /// The node has read the disks in order to rebuild its tables.
    Reload { node: NodeId, incarnation: u64, task: u64 },
    /// A write arrives at the storage.
    Write(Write),
    /// A write reaches stable storage.
    Land(Write),
    /// A node receives the result of a write.
    Written { node: NodeId, incarnation: u64, number: u64, is_good: bool },
}

impl Event {
    /// Returns the node that must be running to process the event.
    pub fn needs(&self) -> Option<NodeId> {
        match self {
            Event::Write(_) | Event::Land(_) | Event::Over { .. } => None,
            Event::News { node, .. }
            | Event::Look { node, .. }
            | Event::Say { node, .. }
            | Event::Part { node, .. }
            | Event::Call { node, .. }
            | Event::Accept { node, .. }
            | Event::Arrive { to: node, .. }
            | Event::Notice { node, .. }
            | Event::Turn { node, .. }
            | Event::Read { node, .. }
            | Event::Reload { node, .. }
            | Event::Written { node, .. } => Some(*node),
        }
    }

    /// Returns the incarnation that the event is meant for.
    fn incarnation(&self) -> Option<u64> {
        match self {
            Event::News { incarnation, .. }
            | Event::Look { incarnation, .. }
            | Event::Say { incarnation, .. }
            | Event::Part { incarnation, .. }
            | Event::Call { incarnation, .. }
            | Event::Accept { incarnation, .. }
            | Event::Turn { incarnation, .. }
            | Event::Read { incarnation, .. }
            | Event::Reload { incarnation, .. }
            | Event::Written { incarnation, .. } => Some(*incarnation),
            _ => None,
        }
    }
}

/// The state that a cluster node shares with both threads directly, without a message.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Post {
    /// Whether the lock manager's group may act while the node's lease is valid.
    acts: bool,
    /// The delivery time of each thread's last queued event.
    last: [Mono; 2],
}

/// The state of the clustered volume simulation.
pub(super) struct Volumes {
    nodes: BTreeMap<NodeId, Live>,
    lines: Lines,
    disks: Disks,
    locks: Locks,
    /// The events waiting to be delivered to clients.
    told: VecDeque<(NodeId, Who, Told)>,
    /// A counter for unique numbers.
    count: u64,
    /// Clients start no new work.
    rests: bool,
    /// The numbers of successful changes and activations.
    changes: u32,
    activations: u32,
    /// The volume group as each node first read it ([`Mutation::KeepGroup`]).
    known: BTreeMap<NodeId, VolumeGroup>,
    random: SeededRandom,
}

fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

impl Volumes {
    /// Creates an empty volume group, with all nodes off.
    pub fn new(seed: u64) -> Volumes {
        let mut random = SeededRandom::new(seed ^ 0x6c76_6d32);
        Volumes {
            nodes: BTreeMap::new(),
            lines: Lines::new(random.one_in(2)),
            disks: Disks::new(&mut random),
            locks: Locks::default(),
            told: VecDeque::new(),
            count: 0,
            rests: false,
            changes: 0,
            activations: 0,
            known: BTreeMap::new(),
            random,
        }
    }

    fn number(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    fn happen(&mut self, cluster: &mut Cluster, event: Event) {
        let start = event.incarnation();
        if event.needs().is_some_and(|node| {
            self.nodes.get(&node).is_none_or(|live| start.is_some_and(|start| start != live.incarnation))
        }) {
            return;
        }
        match event {
            Event::News { node, thread, news, .. } => self.hear(cluster, node, thread, &news),
            Event::Look { node, .. } => self.look(cluster, node),
            Event::Say { .. } => {}
            Event::Part { node, thread, .. } => {
                cluster.with(node, |n, cx| n.part(cx, &thread.group()));
            }
            Event::Over { node, incarnation } => {
                if self.nodes.get(&node).is_some_and(|live| live.incarnation == incarnation) {
                    self.stop(cluster, node);
                }
            }
            Event::Call { node, peer, .. } => self.call(cluster, node, peer),
            Event::Accept { node, peer, line, .. } => self.accept(cluster, node, peer, line),
            Event::Arrive { to, from, line } => self.arrive(cluster, to, from, line),
            Event::Notice { node, peer, line } => self.notice(cluster, node, peer, line),
            Event::Turn { node, who, number, .. } => self.has_turn(node, who, number),
            Event::Read { node, who, .. } => self.told.push_back((node, who, Told::Read)),
            Event::Reload { node, task, .. } => self.reload(cluster, node, task),
            Event::Write(write) => self.comes_to_storage(cluster, write),
            Event::Land(write) => self.land(cluster, write),
            Event::Written { node, number, is_good, .. } => self.written(cluster, node, number, is_good),
        }
        self.settle(cluster);
    }

    /// Delivers an event to a client.
    fn tell(&mut self, cluster: &mut Cluster, node: NodeId, who: Who, told: Told) {
        match who {
            Who::Command => self.go_on_with_command(cluster, node, told),
            Who::Activation(at) => self.go_on_with_activation(cluster, node, at, told),
            Who::Other(at) => self.go_on_with_other(cluster, node, at, told),
        }
    }
}

impl Cluster {
    /// Calls the volume simulation, if the scenario has one.
    fn clustered<T>(&mut self, call: impl FnOnce(&mut Volumes, &mut Cluster) -> T) -> Option<T> {
        let mut volumes = self.volumes.take()?;
        let result = call(&mut volumes, self);
        self.volumes = Some(volumes);
        Some(result)
    }

    fn soon(&mut self, after: Duration, event: Event) {
        self.time.after(after, What::Volumes(event));
    }

    /// Delivers an event to the volume simulation.
    pub(super) fn at_volumes(&mut self, event: Event) {
        self.clustered(|volumes, cluster| volumes.happen(cluster, event));
    }

    /// Starts the threads of a node whose host has booted.
    pub(super) fn volumes_start(&mut self, id: NodeId) {
        if self.volumes.is_none() {
            return;
        }
        for thread in [Thread::Locks, Thread::Volumes] {
            self.with(id, |n, cx| n.join(cx, &thread.group()));
        }
        self.clustered(|volumes, cluster| volumes.start(cluster, id));
    }

    /// Stops the threads of a node that has lost power or whose process has exited.
    pub(super) fn volumes_stop(&mut self, id: NodeId) {
        self.machine(id).threads = Post::default();
        if self.scenario.volumes && self.clustered(|volumes, cluster| volumes.stop(cluster, id)).is_none() {
            let incarnation = self.machines[&id].incarnation;
            self.soon(Duration::ZERO, Event::Over { node: id, incarnation });
        }
    }

    /// Queues a group event for its thread. Returns false if the group belongs to neither thread.
    pub(super) fn volumes_hear(&mut self, id: NodeId, group: &str, news: &News) -> bool {
        let Some(thread) = Thread::of(group) else { return false };
        let late = self.random.time(us(20), us(3000));
        let late = if self.random.one_in(30) { late * 20 } else { late };
        let now = self.time.now();
        let machine = self.machine(id);
        if thread == Thread::Locks {
            match news {
                News::Active { .. } => machine.threads.acts = true,
                News::Suspended | News::Evicted { .. } | News::Ended { .. } => machine.threads.acts = false,
                _ => {}
            }
        }
        let last = &mut machine.threads.last[thread as usize];
        *last = (now + late).max(*last);
        let (at, incarnation) = (*last, machine.incarnation);
        let event = Event::News { node: id, incarnation, thread, news: news.clone() };
        self.time.at(at, What::Volumes(event));
        true
    }

    /// Returns when a node's lease expires, on its own clock.
    fn acts_until(&self, id: NodeId) -> Mono {
        let machine = &self.machines[&id];
        let until = machine.node.as_ref().and_then(ha_node::Node::acts_until);
        until.filter(|_| machine.threads.acts).unwrap_or(Mono::ZERO)
    }

    /// Whether a node's lease is valid now.
    fn may_use_locks(&self, id: NodeId) -> bool {
        self.machines[&id].clock().local(self.time.now()) < self.acts_until(id)
    }
}
