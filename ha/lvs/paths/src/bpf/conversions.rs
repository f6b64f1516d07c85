//! Conversions between the model's types and their representation in the maps.

use std::net::{IpAddr, SocketAddr};

use base::Mono;
use lvs_core::model::{
    Connection, Counters, Family, FlowState, ForwardMethod, Persistence, Protocol, Scheduler, SchedulerFlags,
    Service, ServiceKey, Tunnel, TunnelChecksum, Tuple,
};
use zerocopy::{FromZeros, IntoBytes, transmute};

use crate::bpf::layout::{Entry, Flow, Key, Plan, ServiceName, TrafficCounters, kind, method, plan, word};
use crate::bpf::maps::{FAMILIES, address_words, key_bytes, padded};

pub(crate) fn millis(now: Mono) -> u64 {
    now.as_nanos() / 1_000_000
}

pub(crate) fn address(ip: IpAddr) -> [u32; 4] {
    match ip {
        IpAddr::V4(ip) => padded(&ip.octets()),
        IpAddr::V6(ip) => padded(&ip.octets()),
    }
}

/// Reads an address from the start of `words`.
pub(crate) fn ip(family: Family, words: &[u32]) -> IpAddr {
    match family {
        Family::Inet => words[0].to_ne_bytes().into(),
        Family::Inet6 => padded::<[u8; 16]>(words[..4].as_bytes()).into(),
    }
}

pub(crate) fn family(is_inet6: bool) -> Family {
    FAMILIES[usize::from(is_inet6)]
}

/// Returns the values of [`Entry::method`] and [`Entry::port`].
pub(crate) fn encode_forward_method(forward: ForwardMethod) -> (u8, u16) {
    match forward {
        ForwardMethod::Nat => (method::NAT, 0),
        ForwardMethod::FullNat => (method::FULL_NAT, 0),
        ForwardMethod::Route => (method::ROUTE, 0),
        ForwardMethod::Tunnel(Tunnel::Ipip) => (method::IPIP, 0),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum }) => {
            (if checksum { method::GRE_CSUM } else { method::GRE }, 0)
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::None }) => {
            (method::GUE, port.to_be())
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Outer }) => {
            (method::GUE_CSUM, port.to_be())
        }
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Remote }) => {
            (method::GUE_REMOTE, port.to_be())
        }
    }
}

pub(crate) fn decode_forward_method(method: u8, port: u16) -> ForwardMethod {
    let gue = |checksum| ForwardMethod::Tunnel(Tunnel::Gue { port: u16::from_be(port), checksum });
    match method {
        method::NAT => ForwardMethod::Nat,
        method::FULL_NAT => ForwardMethod::FullNat,
        method::ROUTE => ForwardMethod::Route,
        method::IPIP => ForwardMethod::Tunnel(Tunnel::Ipip),
        method::GRE | method::GRE_CSUM => {
            ForwardMethod::Tunnel(Tunnel::Gre { checksum: method == method::GRE_CSUM })
        }
        method::GUE => gue(TunnelChecksum::None),
        method::GUE_CSUM => gue(TunnelChecksum::Outer),
        _ => gue(TunnelChecksum::Remote),
    }
}

impl Key {
    /// Returns `None` if the source and destination are of different address families.
    pub fn of(tuple: &Tuple, is_template: bool) -> Option<Key> {
        let ends = [tuple.source, tuple.destination];
        let family = Family::of(tuple.source.ip());
        let mut key = Key::new_zeroed();
        for (end, to) in ends.iter().zip(key.addresses.chunks_mut(address_words(family))) {
            to.copy_from_slice(&address(end.ip())[..address_words(family)]);
        }

        key.ports = ends.map(|end| end.port().to_be());
        key.kind = u32::from(tuple.protocol.number())
            | if is_template { kind::TEMPLATE } else { 0 }
            | if family == Family::Inet6 { kind::INET6 } else { 0 };

        (tuple.source.is_ipv4() == tuple.destination.is_ipv4()).then_some(key)
    }

    /// Returns the key of the reference count for this template, whose serial is `serial`.
    pub fn refcount_key_for(&self, serial: u32) -> Key {
        Key { ports: transmute!(serial), kind: kind::REFCOUNT | self.kind & kind::INET6, addresses: [0; 8] }
    }

    pub fn family(&self) -> Family {
        family(self.kind & kind::INET6 != 0)
    }

    /// The key as its map stores it.
    pub fn bytes(&self) -> &[u8] {
        &self.as_bytes()[..key_bytes(self.family())]
    }

    pub fn is_template(&self) -> bool {
        self.kind & kind::TEMPLATE != 0
    }

    pub fn tuple(&self) -> Tuple {
        let family = self.family();
        let end = |n: usize| {
            (ip(family, &self.addresses[n * address_words(family)..]), u16::from_be(self.ports[n])).into()
        };
        let protocol = Protocol::of((self.kind & kind::PROTOCOL) as u8).unwrap_or(Protocol::Tcp);

        Tuple { protocol, source: end(0), destination: end(1) }
    }
}

impl Entry {
    /// Builds the entry for a connection received from another director, with the server in `slot`.
    pub fn adopted(remote: &Connection, slot: usize, now_ms: u64) -> Entry {
        let (method, port) = encode_forward_method(remote.forward);
        Entry {
            word: (now_ms + u64::from(remote.expires_ms)) << word::EXPIRY_SHIFT
                | (slot as u64) << word::SLOT_SHIFT
                | (word::ADOPTED | word::SHARED | remote.state as u64),
            method,
            port: remote.local.map_or(port, |local| local.port().to_be()),
            local: remote.local.map_or([0; 4], |local| address(local.ip())),
            ..Entry::new_zeroed()
        }
    }

    pub fn expires_ms(&self) -> u64 {
        self.word >> word::EXPIRY_SHIFT
    }

    pub fn slot(&self) -> usize {
        ((self.word & word::SLOT) >> word::SLOT_SHIFT) as usize
    }

    pub fn state(&self) -> FlowState {
        FlowState::of((self.word & word::STATE) as u8).unwrap_or(FlowState::None)
    }

    pub fn has(&self, flag: u64) -> bool {
        self.word & flag != 0
    }
}

impl Flow {
    /// Whether this is a connection or a template that is not being removed.
    pub fn is_entry(&self) -> bool {
        self.is_or_was_entry() && self.entry.word != word::DEAD
    }

    pub fn is_or_was_entry(&self) -> bool {
        self.key.kind & kind::REFCOUNT == 0 && self.entry.word != word::REPLY
    }

    pub fn connection(&self, (service, server): (ServiceKey, SocketAddr), left_ms: u64) -> Connection {
        let Flow { key, entry, .. } = self;
        let local = SocketAddr::new(ip(key.family(), &entry.local), u16::from_be(entry.port));
        Connection {
            service,
            tuple: key.tuple(),
            server,
            forward: decode_forward_method(entry.method, entry.port),
            local: (entry.method == method::FULL_NAT && !key.is_template()).then_some(local),
            state: entry.state(),
            expires_ms: left_ms.try_into().unwrap_or(u32::MAX),
            is_template: key.is_template(),
            is_adopted: entry.has(word::ADOPTED),
        }
    }
}

impl ServiceName {
    pub fn of(key: &ServiceKey) -> ServiceName {
        let (address, protocol) = match key {
            ServiceKey::Port { protocol, address: end } => (address(end.ip()), protocol.number()),
            ServiceKey::Mark { mark, .. } => ([mark.to_be(), 0, 0, 0], 0),
        };
        ServiceName {
            address,
            port: key.port().to_be(),
            protocol,
            is_inet6: (key.family() == Family::Inet6).into(),
        }
    }

    pub fn key(&self) -> ServiceKey {
        let family = family(self.is_inet6 != 0);
        let address = SocketAddr::new(ip(family, &self.address), u16::from_be(self.port));

        match Protocol::of(self.protocol) {
            Some(protocol) => ServiceKey::Port { protocol, address },
            None => ServiceKey::Mark { mark: u32::from_be(self.address[0]), family },
        }
    }
}

impl Plan {
    /// Builds a plan with an empty server list.
    pub fn of(service: &Service) -> Plan {
        let SchedulerFlags { fallback, port, third } = service.flags;
        let flags = [
            (fallback, plan::FALLBACK),
            (port, plan::PORT),
            (third, plan::THIRD),
            (service.one_packet, plan::ONE_PACKET),
            (service.persistence.is_some(), plan::PERSISTENT),
        ];

        let mut plan = Plan {
            name: ServiceName::of(&service.key),
            scheduler: service.scheduler as u16,
            flags: flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum(),
            timeout_ms: service.persistence.map_or(0, |persistence| u64::from(persistence.timeout_s) * 1000),
            mask: service.persistence.map_or([0; 4], |persistence| address(persistence.mask)),
            local_count: service.local_addresses.len() as u32,
            ..Plan::new_zeroed()
        };

        for (to, local) in plan.locals.iter_mut().zip(&service.local_addresses) {
            *to = address(*local);
        }
        plan
    }

    pub fn service(&self) -> Option<Service> {
        let key = self.name.key();
        let has = |flag| self.flags & flag != 0;
        let persistence =
            Persistence { timeout_s: (self.timeout_ms / 1000) as u32, mask: ip(key.family(), &self.mask) };

        Some(Service {
            key,
            scheduler: Scheduler::ALL.get(usize::from(self.scheduler))?.0,
            flags: SchedulerFlags {
                fallback: has(plan::FALLBACK),
                port: has(plan::PORT),
                third: has(plan::THIRD),
            },
            persistence: has(plan::PERSISTENT).then_some(persistence),
            one_packet: has(plan::ONE_PACKET),
            local_addresses: self
                .locals
                .get(..self.local_count as usize)?
                .iter()
                .map(|a| ip(key.family(), a))
                .collect(),
        })
    }
}

impl From<TrafficCounters> for Counters {
    fn from(counters: TrafficCounters) -> Counters {
        let TrafficCounters { connections, packets: [in_packets, out_packets], bytes: [in_bytes, out_bytes] } =
            counters;
        Counters { connections, in_packets, out_packets, in_bytes, out_bytes }
    }
}

impl From<Counters> for TrafficCounters {
    fn from(c: Counters) -> TrafficCounters {
        TrafficCounters {
            connections: c.connections,
            packets: [c.in_packets, c.out_packets],
            bytes: [c.in_bytes, c.out_bytes],
        }
    }
}
