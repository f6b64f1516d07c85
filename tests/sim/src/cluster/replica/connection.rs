//! The simulated replication connection. It delivers in order with delays, and one end may notice a disconnect before the other.
//!
//! Data sent before an end closes still arrives. Data that a partitioned network drops is retransmitted until one end times out.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use block::Bufs;
use replicator_core::peer::ConnectionParameters;
use replicator_core::peer::generation::ComparisonRules;
use replicator_core::peer::sync_decision::SplitBrainPolicies;
use replicator_formats::wire::{
    Algorithm, ConnectionState as Conn, DataPacket, Features, MetaPacket, Protocol, ProtocolVersion,
    WireFormat,
};
use world::RandomExt;

use super::node::RunningReplica;
use super::{ClusterSim, NODES, ReplicaEvent, ReplicaSim, us};

/// The interval between pings.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The time without a reply after which the connection is closed.
const PING_TIMEOUT: Duration = Duration::from_millis(1800);
/// The retransmission interval.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(40);

#[derive(Debug)]
pub(super) enum SocketPacket {
    Data(DataPacket, Bufs),
    Meta(MetaPacket),
}

/// One connection.
#[derive(Default)]
pub(super) struct ReplicaConnection {
    /// Which nodes still have their end open.
    is_open: [bool; 2],
    /// The packets in flight to each node on the meta and data sockets.
    sockets: [[VecDeque<SocketPacket>; 2]; 2],
    /// The arrival time of the last packet on each of these sockets.
    arrivals: [[Mono; 2]; 2],
}

impl RunningReplica {
    /// Returns the time of the next ping.
    pub fn next_ping_at(&self) -> Mono {
        if self.connection.or(self.handshaking).is_some() {
            self.pinged_at + PING_INTERVAL
        } else {
            Mono::NEVER
        }
    }
}

fn connection_parameters(resolves_conflicts: bool) -> ConnectionParameters {
    ConnectionParameters {
        dialect: WireFormat::new(ProtocolVersion::MAX, Features::ALL),
        has_copies: true,
        resolves_conflicts,
        protocol: Protocol::C,
        two_primaries: true,
        policies: SplitBrainPolicies {
            rules: ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true },
            ..SplitBrainPolicies::default()
        },
        discard_my_data: false,
        tentative: false,
        csums: Some(Algorithm::Crc32c),
        verify: None,
    }
}

impl ReplicaSim {
    /// Whether the network currently delivers from one node to the other.
    fn can_deliver(&mut self, cluster: &ClusterSim, from: usize) -> bool {
        let now = cluster.time.now();
        now >= self.cut_until
            && !cluster.net.delivery_delays(now, NODES[from], NODES[1 - from], 0, &mut self.random).is_empty()
    }

    fn can_connect_now(&mut self, cluster: &ClusterSim, node: usize) -> bool {
        let state = self.nodes[node].state();
        self.is_running(cluster, node)
            && self.nodes[node].live.as_mut().is_some_and(|live| {
                live.connection.or(live.handshaking).is_none()
                    && live.guard.may_connect(&[(0, state)])
                    && live.state_machine.resource.can_connect()
            })
    }

    pub fn schedule_connect(&mut self, cluster: &mut ClusterSim) {
        if !self.is_connect_scheduled && self.can_connect_now(cluster, 0) && self.can_connect_now(cluster, 1)
        {
            self.is_connect_scheduled = true;
            let after = self.random.time(us(1000), us(60_000));
            cluster.plan(after, ReplicaEvent::Connect);
        }
    }

    pub fn connect(&mut self, cluster: &mut ClusterSim) {
        self.is_connect_scheduled = false;
        let ready = self.can_connect_now(cluster, 0) && self.can_connect_now(cluster, 1);
        if !(ready && self.can_deliver(cluster, 0) && self.can_deliver(cluster, 1)) {
            return;
        }

        self.clients.record_handshake();
        self.count += 1;

        let connection = self.count;
        self.connections
            .insert(connection, ReplicaConnection { is_open: [true; 2], ..ReplicaConnection::default() });

        for node in 0..2 {
            if let Some(live) = &mut self.nodes[node].live {
                live.handshaking = Some(connection);
                live.last_reply_at = cluster.time.now();
                live.pinged_at = cluster.time.now();
            }

            let after = self.random.time(us(100), us(5000));
            cluster.plan(after, ReplicaEvent::Join { node, connection });
        }
    }

    pub fn join(&mut self, cluster: &mut ClusterSim, node: usize, connection: u32) {
        let Some(live) = self.nodes[node].live.as_mut().filter(|live| live.handshaking == Some(connection))
        else {
            return;
        };

        live.handshaking = None;
        live.connection = Some(connection);
        cluster
            .trace
            .log(cluster.time.now(), format_args!("replica {node}: connection {connection} established"));
        self.nodes[node].call(cluster.time.now(), |r, cx| r.connected(cx, connection_parameters(node == 0)));
    }

    pub(super) fn send(&mut self, cluster: &mut ClusterSim, from: usize, wire: SocketPacket) {
        let to = 1 - from;
        let Some(number) = self.nodes[from].live.as_ref().and_then(|live| live.connection) else { return };
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let data = matches!(wire, SocketPacket::Data(..));

        cluster.trace.log(cluster.time.now(), format_args!("replica {from}: sends {wire:?}"));
        let late = self.random.time(us(20), us(400));
        let last = &mut connection.arrivals[to][usize::from(data)];
        *last = (cluster.time.now() + late).max(*last);
        connection.sockets[to][usize::from(data)].push_back(wire);

        cluster.time.at(
            *last,
            super::ClusterEvent::Replica(ReplicaEvent::PacketArrived { to, connection: number, data }),
        );
    }

    pub fn deliver_packet(&mut self, cluster: &mut ClusterSim, to: usize, connection: u32, data: bool) {
        let Some(live) = self.nodes[to].live.as_ref() else { return };
        if live.connection != Some(connection) {
            if live.handshaking == Some(connection) {
                // The packet is read after the handshake has finished.
                cluster.plan(us(200), ReplicaEvent::PacketArrived { to, connection, data });
            }
            return;
        }

        // The state machine does not read its data socket while it waits for its bitmap to load or its backlog to shrink.
        if data && live.state_machine.resource.is_busy() {
            return cluster.plan(us(200), ReplicaEvent::PacketArrived { to, connection, data });
        }
        if !self.can_deliver(cluster, 1 - to) {
            return cluster.plan(RETRANSMIT_INTERVAL, ReplicaEvent::PacketArrived { to, connection, data });
        }

        let socket = self
            .connections
            .get_mut(&connection)
            .map(|connection| &mut connection.sockets[to][usize::from(data)]);

        let now = cluster.time.now();
        match socket.and_then(VecDeque::pop_front) {
            Some(SocketPacket::Data(packet, payload)) => {
                self.nodes[to].call(now, |r, cx| r.received(cx, 0, &packet, payload));
            }
            Some(SocketPacket::Meta(MetaPacket::Ping)) => {
                self.send(cluster, to, SocketPacket::Meta(MetaPacket::PingAck));
            }
            Some(SocketPacket::Meta(packet)) => {
                self.nodes[to].call(now, |r, cx| r.handle_meta_packet(cx, 0, &packet));
            }
            None => {}
        }
    }

    /// A node closes its connection or aborts its handshake. The peer reads the earlier packets and then sees the close.
    pub fn close_peer_link(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let Some(live) = &mut self.nodes[node].live else { return };
        let was_connected = live.connection.is_some();
        let Some(connection) = live.connection.take().or(live.handshaking.take()) else { return };
        let last = self.connections.get(&connection).map(|connection| connection.arrivals[1 - node]);
        let last = last.into_iter().flatten().max().unwrap_or(now).max(now);

        cluster.time.at(
            last + us(50),
            super::ClusterEvent::Replica(ReplicaEvent::Closed { node: 1 - node, connection }),
        );

        self.drop_connection(Some(connection), node);
        if was_connected {
            cluster.trace.log(now, format_args!("replica {node}: closes connection {connection}"));
            self.nodes[node].call(now, |r, cx| r.disconnected(cx, Conn::WFConnection));
        }
    }

    /// Drops a node's end of the connection without notifying the peer.
    pub fn drop_connection(&mut self, number: Option<u32>, node: usize) {
        let Some(number) = number else { return };
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.is_open[node] = false;
            if connection.is_open == [false; 2] {
                self.connections.remove(&number);
            }
        }
    }

    pub fn closed(&mut self, cluster: &mut ClusterSim, node: usize, connection: u32) {
        let is_open = self.nodes[node]
            .live
            .as_ref()
            .is_some_and(|live| live.connection.or(live.handshaking) == Some(connection));
        if !is_open {
            return;
        }

        let unread = self
            .connections
            .get(&connection)
            .is_some_and(|connection| connection.sockets[node].iter().any(|s| !s.is_empty()));
        if unread || !self.can_deliver(cluster, 1 - node) {
            return cluster.plan(RETRANSMIT_INTERVAL, ReplicaEvent::Closed { node, connection });
        }

        self.close_peer_link(cluster, node);
    }

    /// Pings the peer, and closes the connection if the peer has not replied for too long.
    pub fn ping_peer(&mut self, cluster: &mut ClusterSim, node: usize) {
        let now = cluster.time.now();
        let Some(live) = &mut self.nodes[node].live else { return };
        if now < live.next_ping_at() {
            return;
        }

        live.pinged_at = now;
        let connection = live.connection.or(live.handshaking);
        let last_reply = live.last_reply_at;
        let other =
            self.nodes[1 - node].live.as_ref().and_then(|other| other.connection.or(other.handshaking));
        let peer_replies = other == connection && self.is_running(cluster, 1 - node);

        if peer_replies && self.can_deliver(cluster, node) && self.can_deliver(cluster, 1 - node) {
            if let Some(live) = &mut self.nodes[node].live {
                live.last_reply_at = now;
            }
        } else if now.since(last_reply) > PING_TIMEOUT {
            self.close_peer_link(cluster, node);
        }
    }
}
