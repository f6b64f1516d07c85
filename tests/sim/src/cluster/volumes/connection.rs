//! Simulated connections between lock managers. Frames arrive once, in order and with a delay, or the connection breaks and each
//! end notices independently.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_locks::Mode;
use ha_locks::wire::{self, Message};
use world::RandomExt;

use super::{ClusterSim, LOCKSPACE, Mutation, VolumeEvent, VolumeSim, us};
use crate::Failure;

/// The delay before reconnecting to an unreachable node.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The retransmission interval.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(40);
/// The time without any delivery after which the connection breaks.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// One connection.
struct DlmConnection {
    ends: [NodeId; 2],
    /// The frames in flight to each end.
    in_flight: [VecDeque<Vec<u8>>; 2],
    /// The arrival time of the last frame at each end.
    last: [Mono; 2],
    /// Since when the network has failed to deliver.
    stalled_since: Option<Mono>,
}

impl DlmConnection {
    fn endpoint_index(&self, node: NodeId) -> usize {
        usize::from(self.ends[1] == node)
    }
}

/// All connections between lock managers.
#[derive(Default)]
pub(super) struct DlmConnections {
    all: BTreeMap<u64, DlmConnection>,
    /// No connection can be made before this time.
    cut_until: Mono,
    /// What to do with a frame whose sender has seen more group events than the receiver: close the connection if set, and otherwise
    /// read the frame later.
    closes_on_early_frame: bool,
}

impl DlmConnections {
    /// Creates an empty set of connections.
    pub fn new(closes_on_early_frame: bool) -> DlmConnections {
        DlmConnections { closes_on_early_frame, ..DlmConnections::default() }
    }
}

impl VolumeSim {
    fn can_deliver(&mut self, cluster: &ClusterSim, from: NodeId, to: NodeId) -> bool {
        let now = cluster.time.now();
        now >= self.connections.cut_until
            && !cluster.net.delivery_delays(now, from, to, 0, &mut self.random).is_empty()
    }

    /// Connects to the other members. The node with the lower ID initiates each connection.
    pub fn connect_to_members(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let Some(live) = self.nodes.get_mut(&node) else { return };
        let members: Vec<NodeId> =
            live.dlm.list().into_iter().flat_map(|(.., change)| change.members).collect();
        for peer in members.into_iter().filter(|peer| *peer > node) {
            if !live.links.contains_key(&peer) && live.connecting.insert(peer) {
                let after = self.random.time(us(100), us(3000));
                cluster.schedule_volume_event(
                    after,
                    VolumeEvent::Connect { node, incarnation: live.incarnation, peer },
                );
            }
        }
    }

    pub fn connect(&mut self, cluster: &mut ClusterSim, node: NodeId, peer: NodeId) {
        let peer_incarnation = self.nodes.get(&peer).map(|live| live.incarnation);
        let is_awake = cluster.hosts[&peer].paused_until <= cluster.now();
        let reaches = self.can_deliver(cluster, node, peer) && self.can_deliver(cluster, peer, node);
        let connection = self.number();
        let Some(live) = self.nodes.get_mut(&node) else { return };

        let Some(incarnation) = peer_incarnation.filter(|_| is_awake && reaches) else {
            live.connecting.remove(&peer);
            let is_member = live.dlm.list().iter().any(|(.., change)| change.members.contains(&peer));
            if is_member {
                live.connecting.insert(peer);
                cluster.schedule_volume_event(
                    RECONNECT_DELAY,
                    VolumeEvent::Connect { node, incarnation: live.incarnation, peer },
                );
            }

            return;
        };

        live.connecting.remove(&peer);
        let (in_flight, last) = Default::default();
        self.connections
            .all
            .insert(connection, DlmConnection { ends: [node, peer], in_flight, last, stalled_since: None });

        let after = self.random.time(us(50), us(5000));
        cluster.schedule_volume_event(
            after,
            VolumeEvent::Accept { node: peer, incarnation, peer: node, connection },
        );

        self.establish(cluster, node, peer, connection);
    }

    /// Accepts a connection that `peer` initiated.
    pub fn accept(&mut self, cluster: &mut ClusterSim, node: NodeId, peer: NodeId, connection: u64) {
        if self.connections.all.contains_key(&connection) {
            self.establish(cluster, node, peer, connection);
        }
    }

    fn establish(&mut self, cluster: &mut ClusterSim, node: NodeId, peer: NodeId, connection: u64) {
        if let Some(old) = self.nodes.get(&node).and_then(|live| live.links.get(&peer)).copied() {
            self.handle_connection_closed(cluster, node, peer);
            self.break_connection(cluster, old);
        }

        cluster
            .trace
            .log(cluster.time.now(), format_args!("{node}: connection {connection} to {peer} established"));

        let Some(live) = self.nodes.get_mut(&node) else { return };
        live.links.insert(peer, connection);

        let unsent = live.unsent.remove(&peer).unwrap_or_default();
        for frame in unsent {
            self.send(cluster, node, peer, frame);
        }
    }

    pub fn send(&mut self, cluster: &mut ClusterSim, from: NodeId, to: NodeId, frame: Vec<u8>) {
        let Some(live) = self.nodes.get_mut(&from) else { return };
        let Some(&number) = live.links.get(&to) else {
            live.unsent.entry(to).or_default().push(frame);
            return;
        };

        let frame = self.distort(cluster.mutation, frame);

        // The connection may already have broken.
        let Some(connection) = self.connections.all.get_mut(&number) else { return };
        let usual = self.random.time(us(30), us(600));
        let after = if self.random.one_in(50) { usual * 40 } else { usual };
        let end = connection.endpoint_index(to);
        let at = connection.last[end].max(cluster.time.now() + after);

        connection.last[end] = at;
        connection.in_flight[end].push_back(frame);
        cluster
            .time
            .at(at, super::ClusterEvent::Volumes(VolumeEvent::FrameArrived { to, from, connection: number }));
    }

    pub fn deliver_frame(&mut self, cluster: &mut ClusterSim, to: NodeId, from: NodeId, number: u64) {
        let Some(live) = self.nodes.get(&to) else { return };
        let link = live.links.get(&from).copied();
        if !self.connections.all.contains_key(&number) || link.is_some_and(|link| link > number) {
            return;
        }

        let reads = link == Some(number)
            && (self.connections.closes_on_early_frame || live.dlm.can_accept_frames(from));
        if !reads {
            // The receiver has not accepted the connection yet, or must first receive the events that the sender has seen.
            return cluster
                .schedule_volume_event(us(1000), VolumeEvent::FrameArrived { to, from, connection: number });
        }

        let now = cluster.time.now();
        let can_deliver = self.can_deliver(cluster, from, to);
        let Some(connection) = self.connections.all.get_mut(&number) else { return };

        if !can_deliver {
            if now.since(*connection.stalled_since.get_or_insert(now)) > STALL_TIMEOUT {
                return self.break_connection(cluster, number);
            }
            return cluster.schedule_volume_event(
                RETRANSMIT_INTERVAL,
                VolumeEvent::FrameArrived { to, from, connection: number },
            );
        }

        connection.stalled_since = None;
        let end = connection.endpoint_index(to);
        let Some(frame) = connection.in_flight[end].pop_front() else { return };
        cluster.trace_event("frame", &[u64::from(from.0), u64::from(to.0), frame.len() as u64]);

        if let Some(Err(error)) = self.call_locks(cluster, to, |dlm, now| dlm.handle_frame(now, from, &frame))
        {
            cluster.check(Err(Failure(format!("node {to} cannot parse a frame from node {from}: {error}"))));
        }

        if self.nodes.get(&to).is_some_and(|live| !live.dlm.can_accept_frames(from)) {
            self.handle_connection_closed(cluster, to, from);
            self.break_connection(cluster, number);
        }
    }

    /// Breaks a connection. Frames in flight are lost, and each end notices later.
    fn break_connection(&mut self, cluster: &mut ClusterSim, number: u64) {
        let Some(connection) = self.connections.all.remove(&number) else { return };
        for (node, peer) in
            [(connection.ends[0], connection.ends[1]), (connection.ends[1], connection.ends[0])]
        {
            let most = if self.random.one_in(8) { 2_000_000 } else { 60_000 };
            let after = self.random.time(us(10), us(most));
            cluster.schedule_volume_event(after, VolumeEvent::Notice { node, peer, connection: number });
        }
    }

    /// Breaks all connections of a node.
    pub fn break_all_connections(&mut self, cluster: &mut ClusterSim, node: NodeId) {
        let affected = self.connections.all.iter().filter(|(_, connection)| connection.ends.contains(&node));
        let affected: Vec<u64> = affected.map(|(number, _)| *number).collect();
        for number in affected {
            self.break_connection(cluster, number);
        }
    }

    pub fn notice(&mut self, cluster: &mut ClusterSim, node: NodeId, peer: NodeId, connection: u64) {
        if self.nodes.get(&node).is_some_and(|live| live.links.get(&peer) == Some(&connection)) {
            self.handle_connection_closed(cluster, node, peer);
        }
    }

    fn handle_connection_closed(&mut self, cluster: &mut ClusterSim, node: NodeId, peer: NodeId) {
        cluster.trace.log(cluster.time.now(), format_args!("{node}: the connection to {peer} closed"));
        if let Some(live) = self.nodes.get_mut(&node) {
            live.links.remove(&peer);
            live.unsent.remove(&peer);

            if peer > node && live.connecting.insert(peer) {
                cluster.schedule_volume_event(
                    RECONNECT_DELAY,
                    VolumeEvent::Connect { node, incarnation: live.incarnation, peer },
                );
            }
        }

        self.call_locks(cluster, node, |dlm, now| dlm.handle_connection_closed(now, peer));
    }

    /// Corrupts a frame if a mutation calls for it.
    fn distort(&mut self, mutation: Option<Mutation>, frame: Vec<u8>) -> Vec<u8> {
        let Some(bug) = mutation else { return frame };
        if !matches!(bug, Mutation::HideLock | Mutation::LoseValue | Mutation::LoseUnlock) {
            return frame;
        }

        let mut other =
            wire::head(ha_locks::lockspace_id(LOCKSPACE), wire::epoch(&frame).unwrap_or_default());
        for message in wire::messages(&frame) {
            let Ok(mut message) = message else { return frame.clone() };
            match (bug, &mut message) {
                (Mutation::HideLock, Message::Lock { mode: Some(mode), .. }) => *mode = Mode::Nl,
                (Mutation::LoseValue, Message::Unlock { value, .. }) => *value = None,
                (Mutation::LoseUnlock, Message::Unlock { .. }) if self.random.one_in(30) => continue,
                _ => {}
            }

            wire::append(&mut other, &message);
        }

        other
    }
}

impl ClusterSim {
    /// Breaks the connections of a node's lock manager, and blocks all new connections for `time`.
    pub(in crate::cluster) fn cut_dlm_connections(&mut self, node: NodeId, time: Duration) {
        self.with_volumes(|volumes, cluster| {
            volumes.connections.cut_until = cluster.time.now() + time;
            volumes.break_all_connections(cluster, node);
        });
    }
}
