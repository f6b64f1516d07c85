//! Parses version 1 of the ip_vs sync protocol. Plinth never sends it, and accepts it only if no key is configured.
//!
//! Parsing it lets a Plinth director take over the connections of a stock director that it replaces. A stock director announces every
//! connection that has traffic, starting at the connection's third packet.
//!
//! ```text
//! datagram  0, sync id: u8, length: u16, count: u8, 1, 0 0, ENTRY.. (each padded to a multiple of four bytes)
//! ENTRY     IPv6: u8, protocol: u8, length: u16, flags: u32, state: u16, ports of client, service and server: 3 u16, mark: u32,
//!           seconds: u32, addresses of client, service and server, options (kind: u8, length: u8, bytes)
//! ```

use std::net::{IpAddr, SocketAddr};

use crate::model::{Connection, Family, FlowState, ForwardMethod, Protocol, ServiceKey, Tunnel, Tuple};
use crate::sync::codec::DatagramReader;
use crate::sync::record::is_self_consistent;
use crate::sync::services::ServiceCache;

const FORWARD_METHOD_MASK: u32 = 7;
const TEMPLATE: u32 = 0x1000;
/// The flags of connections that Plinth cannot take over: those with sequence numbers shifted for FTP, with an unknown client port, or
/// with one-packet scheduling.
const UNSUPPORTED_FLAGS: u32 = 0x0600 | 0x0800 | 0x2000;
const INVALIDATED_PORT: u16 = 0xffff;
const FTP_PORT: u16 = 21;

/// An ip_vs sync entry, which does not identify its service.
pub(crate) struct IpvsSyncEntry {
    protocol: u8,
    flags: u32,
    state: u16,
    mark: u32,
    seconds: u32,
    client: SocketAddr,
    service: SocketAddr,
    server: SocketAddr,
}

/// Returns the sync ID and the entries. Entries with options, which only the FTP and SIP helpers create, are skipped.
pub(crate) fn parse(bytes: &[u8]) -> Option<(u8, Vec<IpvsSyncEntry>)> {
    let mut r = DatagramReader(bytes);
    let [0, id, high, low, count, 1, 0, 0] = r.array()? else { return None };
    if usize::from(u16::from_be_bytes([high, low])) != bytes.len() {
        return None;
    }

    let mut entries = Vec::new();
    for _ in 0..count {
        let ([family @ 0..=1, protocol], length @ 4..0x1000) = (r.array()?, r.u16()?) else { return None };
        let mut fields = DatagramReader(r.take(usize::from(length) - 4)?);
        r.take(usize::from(length.next_multiple_of(4) - length).min(r.0.len()))?;

        let flags = fields.u32()?;
        let state = fields.u16()?;
        let ports = [fields.u16()?, fields.u16()?, fields.u16()?];
        let mark = fields.u32()?;
        let seconds = fields.u32()?;
        let [client, service, server] =
            ports.map(|port| Some(SocketAddr::new(fields.ip(family == 1)?, port)));

        let entry = IpvsSyncEntry {
            protocol,
            flags,
            state,
            mark,
            seconds,
            client: client?,
            service: service?,
            server: server?,
        };

        entries.extend(fields.0.is_empty().then_some(entry));
    }

    Some((id, entries))
}

impl IpvsSyncEntry {
    fn service_key(&self, protocol: Protocol, services: &ServiceCache) -> ServiceKey {
        let ip = self.service.ip();
        let port = self.service.port();
        let by_mark = |mark| ServiceKey::Mark { mark, family: Family::of(ip) };
        let by_port = |port| ServiceKey::Port { protocol, address: SocketAddr::new(ip, port) };

        let keys = match ip {
            // A firewall mark's template has the mark as its address, and no protocol.
            IpAddr::V4(ip) if self.protocol == 0 => return by_mark(ip.to_bits()),
            IpAddr::V6(ip) if self.protocol == 0 => return by_mark((ip.to_bits() >> 96) as u32),
            _ if self.flags & TEMPLATE != 0 => {
                [by_port(port), by_port(if port == 0 { FTP_PORT } else { port }), by_port(port)]
            }
            _ => [by_mark(self.mark), by_port(port), by_port(0)],
        };

        keys.into_iter().find(|key| services.by_key.contains_key(key)).unwrap_or(by_port(port))
    }

    /// Converts the entry to a connection of one of the local `services`, or of a service that may be added later.
    pub fn connection(&self, services: &ServiceCache) -> Option<Connection> {
        let is_template = self.flags & TEMPLATE != 0;
        if self.flags & UNSUPPORTED_FLAGS != 0 || is_template && self.service.port() == INVALIDATED_PORT {
            return None;
        }

        let protocol =
            if is_template && self.protocol == 0 { Protocol::Tcp } else { Protocol::of(self.protocol)? };
        let service = self.service_key(protocol, services);
        let servers = services
            .by_key
            .get(&service)
            .into_iter()
            .flat_map(|stats| &stats.servers)
            .map(|stats| stats.server);

        let candidates = servers.filter(|local_server| local_server.address.ip() == self.server.ip());
        let any_port = is_template || self.flags & FORWARD_METHOD_MASK != 0;
        let local_server = (candidates.clone().find(|local_server| local_server.address == self.server))
            .or_else(|| candidates.clone().find(|local_server| any_port || local_server.address.port() == 0));
        let forward =
            match (self.flags & FORWARD_METHOD_MASK, local_server.map(|local_server| local_server.forward)) {
                (0, _) => ForwardMethod::Nat,
                (1 | 3, _) => ForwardMethod::Route,
                (2, Some(tunnel @ ForwardMethod::Tunnel(_))) => tunnel,
                (2, _) => ForwardMethod::Tunnel(Tunnel::Ipip),
                _ => return None,
            };

        let (tuple, state) = match protocol {
            _ if is_template => {
                let full_mask = Family::of(self.client.ip()).mask(128);
                (Connection::template_tuple(&service, self.client.ip(), full_mask), FlowState::None)
            }
            Protocol::Udp => {
                (Tuple { protocol, source: self.client, destination: self.service }, FlowState::Udp)
            }
            Protocol::Tcp => {
                let state = FlowState::of(self.state.try_into().ok()?)?;
                (Tuple { protocol, source: self.client, destination: self.service }, state)
            }
        };

        let seconds = if self.seconds == 0 { services.timeouts.of(state) } else { self.seconds };
        let server = local_server.map_or(self.server, |local_server| local_server.address);
        let expires_ms = seconds.saturating_mul(1000);
        let local = None;
        let is_adopted = false;

        Some(Connection {
            service,
            tuple,
            server,
            forward,
            local,
            state,
            expires_ms,
            is_template,
            is_adopted,
        })
        .filter(is_self_consistent)
    }
}
