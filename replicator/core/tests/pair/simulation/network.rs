//! The two connections between the nodes. Each delays packets, keeps them in order, and can break at any moment.

use std::time::Duration;

use base::Entropy;
use block::Bufs;
use replicator_core::peer::ConnectionParameters;
use replicator_core::peer::generation::ComparisonRules;
use replicator_core::peer::sync_decision::SplitBrainPolicies;
use replicator_formats::wire::{
    Algorithm, ConnectionState as Conn, DataPacket, DiskState, Features, MetaPacket, Protocol,
    ProtocolVersion, Role, WireFormat,
};
use world::RandomExt;

use super::{PairSimulation, SimEvent, SimPacket, SimPlan, trace_event, us};
use crate::mutation::Mutation;

impl PairSimulation {
    /// Schedules a connection once both nodes are ready for one.
    pub(super) fn schedule_connect(&mut self) {
        let is_down = (self.is_up, self.is_powered_off) == ([false; 2], [false; 2]);
        let ready = !self.is_link_down && !self.is_connecting && self.pending_fences == 0 && is_down;
        if ready && self.refused.is_empty() && self.nodes.iter_mut().all(|n| n.resource.can_connect()) {
            self.is_connecting = true;
            let after = self.random.time(us(100), us(5000));
            self.time.after(after, SimEvent::Connect);
        }
    }

    pub(super) fn connect(&mut self) {
        self.is_connecting = false;
        if self.is_link_down
            || self.pending_fences > 0
            || self.is_powered_off != [false; 2]
            || !self.nodes.iter_mut().all(|n| n.resource.can_connect())
        {
            return;
        }

        trace_event!(self, "connected");
        self.disconnected_gracefully = false;
        self.sockets = Default::default();
        self.connection_number += 1;
        self.is_up = [true; 2];
        self.is_connection_lost = false;

        if self.flaps > 0 {
            // Break during the initial exchange, during a resync, or much later.
            self.flaps -= 1;
            let max_packets = self.random.pick(&[20, 80, 1000]);
            self.breaks_in = Some(self.random.below(max_packets));
        }

        let now = self.time.now();

        // Each connection determines again which node resolves conflicts.
        let resolver = self.connection_number as usize / 2 % 2;
        for node in 0..2 {
            let mut parameters = connection_parameters(node == resolver, self.plan);
            parameters.discard_my_data = self.discard_my_data == Some(node);
            self.nodes[node].call(now, |r, cx| r.connected(cx, parameters));
        }
    }

    pub(super) fn send(&mut self, to: usize, sim_packet: SimPacket) {
        // Packets sent on a broken connection are lost.
        if !self.is_up[1 - to] || self.is_connection_lost {
            return;
        }

        if self.breaks_in.take_if(|left| *left == 0).is_some() {
            trace_event!(self, "the link breaks before {sim_packet:?}");
            return self.drop_connection();
        }

        self.breaks_in = self.breaks_in.map(|left| left - 1);
        let Some(sim_packet) = self.mutate_outgoing_packet(to, sim_packet) else { return };
        trace_event!(self, "{} sends {sim_packet:?}", 1 - to);

        if let SimPacket::Data(DataPacket::State(state), _) = &sim_packet
            && self.plan.duplicates_states
            && self.random.one_in(3)
        {
            let duplicate = SimPacket::Data(DataPacket::State(*state), Vec::new());
            self.schedule_delivery(to, duplicate);
        }

        self.schedule_delivery(to, sim_packet);
    }

    /// Queues a packet for delivery. Each socket keeps its own order and has its own delay.
    fn schedule_delivery(&mut self, to: usize, sim_packet: SimPacket) {
        let data = matches!(sim_packet, SimPacket::Data(..));
        let socket = usize::from(data);
        let delay = self.random.time(us(20), us(400)) + self.lags[to][socket];
        let at = (self.time.now() + delay).max(self.arrivals[to][socket]);

        self.arrivals[to][socket] = at;
        self.sockets[to][socket].push_back(sim_packet);
        self.time.at(at, SimEvent::Deliver { to, data, connection: self.connection_number });
    }

    pub(super) fn deliver(&mut self, to: usize, data: bool, connection: u32) {
        if connection != self.connection_number || !self.is_up[to] {
            return;
        }

        let now = self.time.now();
        if data && self.nodes[to].resource.is_busy() {
            // The busy node does not read its data socket.
            self.time.after(us(200), SimEvent::Deliver { to, data, connection });
            return;
        }

        let Some(sim_packet) = self.sockets[to][usize::from(data)].pop_front() else { return };
        match sim_packet {
            SimPacket::Data(packet, mut bytes) => {
                self.mutate_incoming_packet(to, &packet, &mut bytes);
                let node = &mut self.nodes[to];
                let mut payload = Bufs::new();

                if !bytes.is_empty() {
                    payload.push(node.buffer(&bytes));
                }

                node.call(now, |r, cx| r.received(cx, 0, &packet, payload));
            }
            SimPacket::Meta(MetaPacket::Ping) => self.send(1 - to, SimPacket::Meta(MetaPacket::PingAck)),
            SimPacket::Meta(packet) => self.nodes[to].call(now, |r, cx| r.handle_meta_packet(cx, 0, &packet)),
        }
    }

    pub(super) fn drop_connection(&mut self) {
        for node in 0..2 {
            if self.is_up[node] {
                let after = self.random.time(us(10), us(3000));
                self.time.after(after, SimEvent::NoticeDisconnect(node, self.connection_number));
            }
        }

        self.sockets = Default::default();
        self.connection_number += 1;
        self.is_connection_lost = true;
    }

    /// A node notices that its connection is lost.
    pub(super) fn notice_disconnect(&mut self, node: usize, connection: u32) {
        let drops_event = self.has_mutation(Mutation::DropDisconnectEvent) && node == 0;
        if connection + 1 == self.connection_number && self.is_up[node] && !drops_event {
            trace_event!(self, "{node} notices that the connection is gone");
            self.disconnect_node(node);
        }
    }

    fn disconnect_node(&mut self, node: usize) {
        let now = self.time.now();
        self.is_up[node] = false;

        let state = self.state(node);
        self.nodes[node].call(now, |r, cx| r.disconnected(cx, Conn::WFConnection));

        // A resync target becomes outdated if the source has not confirmed the end.
        if state.peer == Role::Primary && state.disk.min(self.state(node).disk) < DiskState::UpToDate {
            self.primary_lost_at[node] = self.clock;
        }
    }

    pub(super) fn fail_link(&mut self) {
        trace_event!(self, "the link is cut");
        self.is_link_down = true;
        self.drop_connection();

        let after = self.random.time(us(100), us(40_000));
        self.time.after(after, SimEvent::LinkUp);
    }

    /// Slows down one direction of the link, on both sockets or on only one.
    pub(super) fn lag(&mut self) {
        let to = self.random.below(2) as usize;
        let socket = self.random.below(3) as usize;
        let delay = self.random.time(us(1000), us(20_000));
        trace_event!(self, "packets to {to} on socket {socket} take {delay:?} longer");

        match self.lags[to].get_mut(socket) {
            Some(lag) => *lag = delay,
            None => self.lags[to] = [delay; 2],
        }

        let after = self.random.time(us(1000), us(30_000));
        self.time.after(after, SimEvent::EndLag);
    }

    /// A node's ping times out, so it closes the connection. The packets that it has already sent still reach its peer.
    pub(super) fn time_out(&mut self) {
        let node = self.random.below(2) as usize;
        if self.is_connection_lost || self.is_up != [true; 2] {
            return;
        }

        trace_event!(self, "{node} timed out waiting for a ping reply");
        self.disconnect_node(node);

        let last = self.arrivals[1 - node].into_iter().max().unwrap_or_default().max(self.time.now());
        let after = last.since(self.time.now()) + self.random.time(Duration::ZERO, us(30_000));
        self.time.after(after, SimEvent::PeerClosed(1 - node, self.connection_number));
    }

    /// A node has read everything from a connection that its peer has closed.
    pub(super) fn handle_peer_close(&mut self, node: usize, connection: u32) {
        if connection == self.connection_number && self.is_up[node] && !self.is_up[1 - node] {
            trace_event!(self, "{node} reaches the end of a closed connection");
            self.connection_number += 1;
            self.is_connection_lost = true;
            self.disconnect_node(node);
        }
    }
}

/// Returns the protocol version and features that both nodes use. Some seeds model an older node with fewer features.
pub(super) fn wire_format(plan: SimPlan) -> WireFormat {
    let (version, features) = match plan.seed % 7 {
        3 => (ProtocolVersion::new(95), Features::NONE),
        5 => (ProtocolVersion::new(100), Features::TRIM),
        _ => (Some(ProtocolVersion::MAX), Features::ALL),
    };
    WireFormat::new(version.unwrap_or(ProtocolVersion::MAX), features)
}

pub fn connection_parameters(resolves_conflicts: bool, plan: SimPlan) -> ConnectionParameters {
    let rules = if plan.drbd {
        ComparisonRules::Drbd
    } else {
        ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true }
    };
    ConnectionParameters {
        dialect: wire_format(plan),
        has_copies: !plan.drbd,
        resolves_conflicts,
        protocol: if plan.ahead { Protocol::A } else { Protocol::C },
        two_primaries: plan.primaries == 2 || plan.unbatched,
        policies: SplitBrainPolicies { rules, ..SplitBrainPolicies::default() },
        discard_my_data: false,
        tentative: false,
        csums: (plan.seed % 2 == 1).then_some(Algorithm::Crc32c),
        verify: Some(Algorithm::Crc32c),
    }
}
