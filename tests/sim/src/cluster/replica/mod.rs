//! Simulates a dual-primary replicated device on two of three nodes. The third node has no disk and only votes.
//!
//! ```text
//!   clients ─▶ replicator_core::cluster::ResourceGuard ─▶ replicator_core::peer::ReplicatedResource ─▶ disk, packets to the other node
//!                       ▲ ClusterVerdict
//!   ha_cluster::node::Node ─ GroupEvent ─▶ replicator_core::cluster::ReplicaArbiter ─ messages ─▶ ha_cluster::node::Node
//! ```
//!
//! These components are production code. The simulator supplies the threads between them (`node`), the connection (`connection`) and
//! the clients (`clients`).
//!
//! | invariant | checked in | violated by |
//! |---|---|---|
//! | the clients of both nodes see one disk: no acknowledged write is lost, and no read returns stale data | `clients` | `CompleteWithoutLease` |
//! | there is never a split brain | `node`, when the nodes refuse each other | `KeepPrimary` |
//! | both disks are identical in the end | `final_checks` | `LoseCopy` |
//! | both nodes are primary again after the faults have ended | `final_checks` | `LoseFenceVerdict` |

mod clients;
mod connection;
mod faults;
mod final_checks;
mod node;

use std::collections::BTreeMap;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono, NodeId};
use clients::ReplicaClients;
use connection::ReplicaConnection;
use ha_cluster::node::Node as ClusterNode;
use ha_cluster::node::group::GroupEvent;
use node::ReplicaNode;
use world::RandomExt;

use super::{ClusterEvent, ClusterSim, Mutation};

/// The group in which the nodes agree on which of them continues.
pub(super) const GROUP: &str = "replicas";
/// The nodes that have a disk.
const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// A scheduled event. Nodes are identified by their index in [`NODES`].
#[derive(Debug)]
pub(super) enum ReplicaEvent {
    /// The group's listener thread gets a message for one incarnation of a node.
    Message { node: usize, incarnation: u64, message: ListenerMessage },
    /// Both nodes try to connect.
    Connect,
    /// A node has finished its part of the handshake.
    Join { node: usize, connection: u32 },
    /// The next packet arrives on the data socket (if `data` is set) or on the meta socket.
    PacketArrived { to: usize, connection: u32, data: bool },
    /// The peer has closed the connection, and all earlier packets have been read.
    Closed { node: usize, connection: u32 },
    /// A client of a node issues a request.
    ClientRequest(usize),
    /// A failed disk is attached again.
    Attach { node: usize, incarnation: u64 },
}

/// A message to the group's listener thread.
#[derive(Clone, Debug)]
pub(super) enum ListenerMessage {
    Group(GroupEvent),
    /// The resource is waiting for a verdict.
    AwaitingVerdict,
}

impl ReplicaEvent {
    /// Returns the node that must be running to process the event.
    pub fn required_node(&self) -> Option<NodeId> {
        match self {
            ReplicaEvent::Connect => None,
            ReplicaEvent::Message { node, .. }
            | ReplicaEvent::Join { node, .. }
            | ReplicaEvent::PacketArrived { to: node, .. }
            | ReplicaEvent::Closed { node, .. }
            | ReplicaEvent::ClientRequest(node)
            | ReplicaEvent::Attach { node, .. } => Some(NODES[*node]),
        }
    }
}

/// The state that a cluster node shares with the replicator directly, without the listener thread.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplicaSharedState {
    /// The group may act while the node's lease is valid.
    is_active: bool,
    /// The delivery time of the last queued message.
    last: Mono,
}

/// The two replica nodes, with their connections and clients.
pub(super) struct ReplicaSim {
    nodes: [ReplicaNode; 2],
    /// The connections that have at least one open end.
    connections: BTreeMap<u32, ReplicaConnection>,
    /// The number of connections so far.
    count: u32,
    is_connect_scheduled: bool,
    /// No connection can be made before this time.
    cut_until: Mono,
    clients: ReplicaClients,
    /// The disks are new, and nothing has been written yet.
    is_new: bool,
    random: SeededRandom,
}

fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

impl ReplicaSim {
    /// Creates both nodes, powered off and with new disks.
    pub fn new(cluster: &ClusterSim, seed: u64) -> ReplicaSim {
        let mut random = SeededRandom::new(seed ^ 0x7265_706c);
        let is_volatile = random.one_in(2);
        ReplicaSim {
            nodes: NODES
                .map(|id| ReplicaNode::new(cluster.hosts[&id].clock(), random.next_u64(), is_volatile)),
            connections: BTreeMap::new(),
            count: 0,
            is_connect_scheduled: false,
            cut_until: Mono::ZERO,
            clients: ReplicaClients::new(is_volatile),
            is_new: true,
            random,
        }
    }

    /// Whether a node is running and not paused.
    fn is_running(&self, cluster: &ClusterSim, node: usize) -> bool {
        self.nodes[node].live.is_some() && cluster.hosts[&NODES[node]].paused_until <= cluster.now()
    }

    /// Runs both nodes until neither can make progress.
    fn run_until_idle(&mut self, cluster: &mut ClusterSim) {
        loop {
            let mut moved = false;
            for node in 0..2 {
                if self.is_running(cluster, node) {
                    moved |= self.run_iteration(cluster, node);
                }
            }

            if !moved {
                break;
            }
        }
        self.schedule_connect(cluster);
    }

    /// Returns when the next timer expires.
    fn next_deadline(&self, cluster: &ClusterSim) -> Mono {
        let of = |node: usize| {
            let paused_until = Mono::from_nanos(cluster.hosts[&NODES[node]].paused_until);
            self.nodes[node].next_deadline().max(paused_until)
        };
        of(0).min(of(1))
    }

    fn dispatch_event(&mut self, cluster: &mut ClusterSim, event: ReplicaEvent) {
        match event {
            ReplicaEvent::Message { node, incarnation, message } => {
                if cluster.hosts[&NODES[node]].incarnation == incarnation {
                    self.handle_listener_message(cluster, node, message);
                }
            }
            ReplicaEvent::Connect => self.connect(cluster),
            ReplicaEvent::Join { node, connection } => self.join(cluster, node, connection),
            ReplicaEvent::PacketArrived { to, connection, data } => {
                self.deliver_packet(cluster, to, connection, data);
            }
            ReplicaEvent::Closed { node, connection } => self.closed(cluster, node, connection),
            ReplicaEvent::ClientRequest(node) => self.issue_request(cluster, node),
            ReplicaEvent::Attach { node, incarnation } => {
                if cluster.hosts[&NODES[node]].incarnation == incarnation {
                    self.nodes[node].attach(cluster.time.now());
                }
            }
        }
        self.run_until_idle(cluster);
    }
}

impl ClusterSim {
    /// Calls the replica pair, if the scenario has one.
    fn with_replicas<T>(&mut self, call: impl FnOnce(&mut ReplicaSim, &mut ClusterSim) -> T) -> Option<T> {
        let mut pair = self.replica_pair.take()?;
        let result = call(&mut pair, self);
        self.replica_pair = Some(pair);
        Some(result)
    }

    fn plan(&mut self, after: Duration, event: ReplicaEvent) {
        self.time.after(after, ClusterEvent::Replica(event));
    }

    /// Returns when the pair's next timer expires.
    pub(super) fn replica_deadline(&self) -> Mono {
        self.replica_pair.as_ref().map_or(Mono::NEVER, |pair| pair.next_deadline(self))
    }

    /// Delivers an event to the pair. `None` means that a timer has expired.
    pub(super) fn handle_replica_event(&mut self, event: Option<ReplicaEvent>) {
        self.with_replicas(|pair, cluster| match event {
            Some(event) => pair.dispatch_event(cluster, event),
            None => pair.run_until_idle(cluster),
        });
    }

    /// Starts the replicator of a node whose host has booted.
    pub(super) fn start_replica(&mut self, id: NodeId) {
        let Some(node) = NODES.iter().position(|&n| n == id).filter(|_| self.replica_pair.is_some()) else {
            return;
        };

        self.with(id, |n, cx| n.join(cx, GROUP));
        self.with_replicas(|pair, cluster| pair.start(cluster, node));
    }

    /// Stops the replicator of a node whose host has lost power.
    pub(super) fn stop_replica(&mut self, id: NodeId) {
        let Some(node) = NODES.iter().position(|&n| n == id) else { return };
        self.host_mut(id).replica_state = ReplicaSharedState::default();
        self.with_replicas(|pair, cluster| pair.crash(cluster, node));
    }

    /// Handles a group event on a node, and queues it for the listener thread.
    pub(super) fn handle_replica_group_event(&mut self, id: NodeId, event: GroupEvent) {
        let Some(node) = NODES.iter().position(|&n| n == id) else { return };
        match event {
            GroupEvent::Active { .. } => self.host_mut(id).replica_state.is_active = true,
            GroupEvent::Suspended | GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => {
                self.host_mut(id).replica_state.is_active = false;
            }
            _ => {}
        }

        self.queue_listener_message(node, ListenerMessage::Group(event));
    }

    /// Queues a message for a node's listener thread, which processes messages in order.
    fn queue_listener_message(&mut self, node: usize, message: ListenerMessage) {
        let late = self.random.time(us(20), us(3000));
        let now = self.time.now();
        let host = self.host_mut(NODES[node]);
        host.replica_state.last = host.replica_state.last.max(now + late);

        let at = host.replica_state.last;
        let incarnation = host.incarnation;
        self.time.at(at, ClusterEvent::Replica(ReplicaEvent::Message { node, incarnation, message }));
    }

    /// Whether a node may complete client requests now, as in `ha_engine::Group::has_lease`.
    fn has_lease(&self, node: usize) -> bool {
        let host = &self.hosts[&NODES[node]];
        let until =
            host.node.as_ref().and_then(ClusterNode::lease_expiry).filter(|_| host.replica_state.is_active);
        self.mutation == Some(Mutation::CompleteWithoutLease)
            || until.is_some_and(|until| host.when(until) > self.now())
    }
}
