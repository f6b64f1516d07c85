//! Updates the table for each packet.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use base::{Entropy, Mono};

use crate::model::{
    Connection, Counters, Direction, Family, FlowMatch, FlowState, Flows, ForwardMethod, ForwardingInfo,
    PacketInfo, PacketVerdict, Protocol, ServiceKey, TcpFlags, Tuple,
};
use crate::table::connection_table::{Table, VirtualService, millis};
use crate::table::entries::Entry;
use crate::table::real_server::ServerPool;
use crate::table::tcp_state::next_state;

/// The source ports for full NAT. They are below the ephemeral ports that the kernel assigns to the host's own connections, such as
/// health checks.
pub const FULL_NAT_PORTS: RangeInclusive<u16> = 1024..=32_767;
/// Maximum number of random (source address, port) pairs that full NAT tries per connection. This is enough until 97% of the pairs are
/// in use.
const SOURCE_ATTEMPTS_MAX: usize = 256;
/// Number of timers that each new connection processes, so that expiry keeps up with any connection rate.
const TIMERS_PER_CONNECTION: usize = 4;

impl Flows for Table {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        let now_ms = millis(now);
        let is_syn = packet.flags.has(TcpFlags::SYN) && !packet.flags.has(TcpFlags::RST);

        match self.look_up(&packet.tuple) {
            Some((number, _)) if self.entries[number].is_expired_and_unused(now_ms) => {
                self.remove_expired(number);
            }
            Some((number, Direction::Inbound)) if self.must_reschedule(number, is_syn) => {
                self.remove_and_announce(number);
            }
            Some((number, _)) if self.real_server_of(number).service.is_none() => return PacketVerdict::Drop,
            Some((number, direction)) => {
                return PacketVerdict::Forward(self.track_packet(number, direction, packet, now_ms));
            }
            None => {}
        }

        let can_open_connection = is_syn || packet.tuple.protocol == Protocol::Udp;
        let Some(service) = self.service_for(packet).filter(|_| can_open_connection) else {
            return PacketVerdict::Pass;
        };

        let verdict = self
            .create_connection(service, packet, now_ms)
            .map_or_else(|verdict| verdict, PacketVerdict::Forward);
        self.expire(TIMERS_PER_CONNECTION, now_ms);
        verdict
    }

    fn find(&mut self, tuple: &Tuple, now: Mono) -> Option<FlowMatch> {
        let (number, direction) = self.look_up(tuple)?;
        let entry = &self.entries[number];
        (!entry.is_expired_and_unused(millis(now))).then(|| flow_match(entry, direction))
    }
}

fn flow_match(entry: &Entry, direction: Direction) -> FlowMatch {
    let Entry { tuple, destination, forward, local, state, .. } = *entry;
    let is_in_handshake =
        matches!(state, FlowState::None | FlowState::SynRecv | FlowState::SynSent | FlowState::SynAck);
    FlowMatch {
        direction,
        forwarding: ForwardingInfo { tuple, destination, forward, local },
        is_in_handshake,
    }
}

fn count(counters: &mut Counters, direction: Direction, bytes: u32) {
    let (packets, all_bytes) = match direction {
        Direction::Inbound => (&mut counters.in_packets, &mut counters.in_bytes),
        Direction::Outbound => (&mut counters.out_packets, &mut counters.out_bytes),
    };

    *packets = packets.wrapping_add(1);
    *all_bytes = all_bytes.wrapping_add(bytes.into());
}

impl Entry {
    pub(crate) fn of(connection: &Connection, real: usize, now_ms: u64) -> Entry {
        Entry {
            tuple: connection.tuple,
            destination: connection.destination(),
            local: connection.local,
            forward: connection.forward,
            real: real as u32,
            state: connection.state,
            is_template: connection.is_template,
            is_adopted: false,
            is_shared: connection.is_template || connection.state == FlowState::Udp,
            is_queued: false,
            template: None,
            users: 0,
            expires_ms: now_ms + u64::from(connection.expires_ms),
            peer_copies_expire_ms: 0,
            reannounce_at_ms: 0,
        }
    }
}

impl Table {
    fn look_up(&self, tuple: &Tuple) -> Option<(usize, Direction)> {
        let inbound = self.entries.find(tuple, false).map(|number| (number, Direction::Inbound));
        inbound.or_else(|| self.entries.find_reply(tuple).map(|number| (number, Direction::Outbound)))
    }

    fn service_for(&self, packet: &PacketInfo) -> Option<usize> {
        let Tuple { protocol, destination: address, .. } = packet.tuple;
        let marked = ServiceKey::Mark { mark: packet.mark, family: Family::of(address.ip()) };
        let ports =
            [address, SocketAddr::new(address.ip(), 0)].map(|address| ServiceKey::Port { protocol, address });

        (packet.mark != 0)
            .then_some(&marked)
            .into_iter()
            .chain(&ports)
            .find_map(|key| self.by_key.get(key).copied())
    }

    /// Whether a client's packet must be rescheduled, although it matches this connection.
    pub(crate) fn must_reschedule(&self, number: usize, is_syn: bool) -> bool {
        let entry = &self.entries[number];
        let real = self.real_server_of(number);

        match entry.state {
            FlowState::Udp => real.service.is_none(),
            _ if !is_syn => false,
            _ if real.service.is_none() => true,
            _ if real.stats.server.weight == 0 => true,
            FlowState::TimeWait | FlowState::Close => entry.template.is_none(),
            _ => false,
        }
    }

    fn track_packet(
        &mut self,
        number: usize,
        direction: Direction,
        packet: &PacketInfo,
        now_ms: u64,
    ) -> FlowMatch {
        if std::mem::take(&mut self.entries[number].is_adopted) {
            self.link_template(number);
        }

        let entry = &self.entries[number];
        let found = flow_match(entry, direction);
        let old = entry.state;
        let state = next_state(old, direction, entry.forward.translates(), packet.flags);
        let real = &mut self.reals[entry.real as usize];

        count(&mut real.stats.counters, direction, packet.bytes);
        if let Some(service) = real.service {
            count(&mut self.services[service].counters, direction, packet.bytes);
        }

        let entry = &mut self.entries[number];
        entry.expires_ms = now_ms + u64::from(self.timeouts.of(state)) * 1000;

        if state != old {
            entry.is_shared |= state == FlowState::Established;
            self.set_state(number, state);
            self.queue_change(number);
        }

        self.set_timer(number, now_ms);
        found
    }

    pub(crate) fn set_state(&mut self, number: usize, state: FlowState) {
        *self.server_counter_of(number) -= 1;
        self.entries[number].state = state;
        *self.server_counter_of(number) += 1;
    }

    pub(crate) fn has_capacity(&mut self, entries: usize, now_ms: u64) -> bool {
        if self.entries.len() + entries > self.capacity {
            self.expire(16 * TIMERS_PER_CONNECTION, now_ms);
        }
        self.entries.len() + entries <= self.capacity
    }

    #[allow(
        clippy::result_large_err,
        reason = "the error is as large as the success value, and boxing it would allocate"
    )]
    fn create_connection(
        &mut self,
        service: usize,
        packet: &PacketInfo,
        now_ms: u64,
    ) -> Result<FlowMatch, PacketVerdict> {
        let config = &self.services[service].service;
        let is_udp = packet.tuple.protocol == Protocol::Udp;
        let key = config.key;
        let persistence = config.persistence;
        let needs_entry = !(config.one_packet && is_udp);

        let lacks_template = persistence.is_some()
            && self
                .template(service, &packet.tuple)
                .is_none_or(|template| self.entries[template].is_expired_and_unused(now_ms));
        if !self.has_capacity(usize::from(needs_entry) + usize::from(lacks_template), now_ms) {
            self.dropped_full += 1;
            return Err(PacketVerdict::Drop);
        }

        let template = self.template(service, &packet.tuple);
        let usable_template = template.filter(|template| self.is_template_usable(*template, service, now_ms));
        for stale in template.into_iter().filter(|_| usable_template.is_none()) {
            self.remove_and_announce(stale);
        }

        let real = match usable_template {
            Some(template) => self.entries[template].real as usize,
            None => {
                let VirtualService { service, list, scheduler, .. } = &mut self.services[service];
                let index =
                    scheduler.pick(service, ServerPool { list, reals: &self.reals }, &packet.tuple, now_ms);
                list[index.ok_or(PacketVerdict::Reject)?]
            }
        };

        let server = self.reals[real].stats.server;
        let mut new = Connection {
            service: key,
            tuple: packet.tuple,
            server: server.address,
            forward: server.forward,
            local: None,
            state: if is_udp { FlowState::Udp } else { FlowState::None },
            expires_ms: u32::MAX,
            is_template: false,
            is_adopted: false,
        };

        if new.forward == ForwardMethod::FullNat {
            new.local = Some(self.pick_full_nat_source(service, &new, now_ms).ok_or(PacketVerdict::Drop)?);
        }

        if let Some(persistence) = persistence {
            let template = usable_template.unwrap_or_else(|| {
                let tuple = Connection::template_tuple(&key, packet.tuple.source.ip(), persistence.mask);
                let template =
                    Connection { tuple, local: None, state: FlowState::None, is_template: true, ..new };
                self.insert(Entry::of(&template, real, now_ms))
            });

            let entry = &mut self.entries[template];
            entry.is_adopted = false;
            entry.expires_ms = now_ms + u64::from(persistence.timeout_s) * 1000;
            self.set_timer(template, now_ms);
        }

        self.services[service].counters.connections += 1;
        self.reals[real].stats.counters.connections += 1;

        let number = self.insert(Entry { is_shared: is_udp && needs_entry, ..Entry::of(&new, real, now_ms) });
        self.link_template(number);

        let found = self.track_packet(number, Direction::Inbound, packet, now_ms);
        if !needs_entry {
            self.remove(number);
        }
        Ok(found)
    }

    /// Picks a source address and port that no other connection to the same server uses.
    fn pick_full_nat_source(&mut self, service: usize, new: &Connection, now_ms: u64) -> Option<SocketAddr> {
        let server = new.destination();
        let protocol = new.tuple.protocol;
        let configured = self.services[service].service.local_addresses.iter();
        let configured = configured.filter(|ip| ip.is_ipv4() == server.is_ipv4());
        let addresses = configured.clone().count() as u64;
        let ports = FULL_NAT_PORTS.count() as u64;

        for _ in 0..SOURCE_ATTEMPTS_MAX {
            let configured = configured.clone().nth(self.random.below(addresses.max(1)) as usize);
            let Some(ip) = configured.or_else(|| self.sources.get(&server.ip())) else { break };
            let destination = SocketAddr::new(*ip, FULL_NAT_PORTS.start() + self.random.below(ports) as u16);
            if self.entries.find_reply(&Tuple { protocol, source: server, destination }).is_none() {
                return Some(destination);
            }
        }

        self.source_exhausted = Some((new.server, now_ms));
        None
    }
}
