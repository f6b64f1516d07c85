//! Encodes and decodes a connection. [`crate::sync::wire`] documents the layout.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::model::{
    Connection, Family, FlowState, ForwardMethod, Protocol, ServiceKey, Tunnel, TunnelChecksum, Tuple,
};
use crate::sync::codec::{DatagramReader, put_address};

const TEMPLATE: u8 = 1;
const ADOPTED: u8 = 2;
const UDP: u8 = 4;
const INET6: u8 = 8;
const SERVER_INET6: u8 = 16;
const ALL_PORTS: u8 = 32;
const MARK: u8 = 64;

/// The forwarding methods, indexed by their wire numbers. The GUE port is encoded separately.
const fn forward_methods(port: u16) -> [ForwardMethod; 9] {
    [
        ForwardMethod::Nat,
        ForwardMethod::Route,
        ForwardMethod::FullNat,
        ForwardMethod::Tunnel(Tunnel::Ipip),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum: false }),
        ForwardMethod::Tunnel(Tunnel::Gre { checksum: true }),
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::None }),
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Outer }),
        ForwardMethod::Tunnel(Tunnel::Gue { port, checksum: TunnelChecksum::Remote }),
    ]
}

fn gue_port(forward: ForwardMethod) -> Option<u16> {
    if let ForwardMethod::Tunnel(Tunnel::Gue { port, .. }) = forward { Some(port) } else { None }
}

/// Whether the connection's fields are consistent, so that a plane can hold it. An inconsistent connection is never sent to a peer or
/// passed to a plane.
pub(crate) fn is_self_consistent(c: &Connection) -> bool {
    let Tuple { protocol, source, destination } = c.tuple;
    let matches_service = match c.service {
        ServiceKey::Mark { mark, family } => mark != 0 && family == Family::of(source.ip()),
        ServiceKey::Port { protocol: service_protocol, address } => {
            service_protocol == protocol
                && address.ip() == destination.ip()
                && [0, destination.port()].contains(&address.port())
        }
    };

    let has_nat_source = c.local.is_some_and(|local| local.is_ipv4() == c.server.is_ipv4());
    matches_service
        && source.is_ipv4() == destination.is_ipv4()
        && (source.is_ipv4() == c.server.is_ipv4() || matches!(c.forward, ForwardMethod::Tunnel(_)))
        && (c.is_template || (c.state == FlowState::Udp) == (protocol == Protocol::Udp))
        && (c.is_template
            || if c.forward == ForwardMethod::FullNat { has_nat_source } else { c.local.is_none() })
}

fn encode_connection(buffer: &mut Vec<u8>, c: &Connection) {
    let mark = if let ServiceKey::Mark { mark, .. } = c.service { Some(mark) } else { None };
    let flags = [
        (TEMPLATE, c.is_template),
        (ADOPTED, c.is_adopted),
        (UDP, c.tuple.protocol == Protocol::Udp),
        (INET6, c.tuple.source.is_ipv6()),
        (SERVER_INET6, c.server.is_ipv6()),
        (ALL_PORTS, mark.is_none() && c.service.port() == 0),
        (MARK, mark.is_some()),
    ];

    let port = gue_port(c.forward);
    let method = forward_methods(port.unwrap_or(0)).iter().take_while(|method| **method != c.forward).count();
    buffer.extend([
        flags.iter().map(|(flag, is_set)| flag * u8::from(*is_set)).sum(),
        c.state as u8,
        method as u8,
    ]);

    buffer.extend(port.into_iter().flat_map(u16::to_be_bytes));
    buffer.extend(mark.into_iter().flat_map(u32::to_be_bytes));
    buffer.extend_from_slice(&c.expires_ms.to_be_bytes());

    for address in [c.tuple.source, c.tuple.destination, c.server] {
        put_address(buffer, address);
    }

    if let Some(local) = c.local.filter(|_| !c.is_template) {
        put_address(buffer, local);
    }
}

fn decode_connection(r: &mut DatagramReader<'_>) -> Option<Connection> {
    let [flags, state, method] = r.array()?;
    let has = |flag| flags & flag != 0;
    let port = if gue_port(*forward_methods(0).get(usize::from(method))?).is_some() { r.u16()? } else { 0 };
    let mark = if has(MARK) { Some(r.u32()?) } else { None };
    let expires_ms = r.u32()?;
    let forward = forward_methods(port)[usize::from(method)];

    let protocol = if has(UDP) { Protocol::Udp } else { Protocol::Tcp };
    let tuple = Tuple { protocol, source: r.address(has(INET6))?, destination: r.address(has(INET6))? };
    let server = r.address(has(SERVER_INET6))?;

    let local = if forward == ForwardMethod::FullNat && !has(TEMPLATE) {
        Some(r.address(has(SERVER_INET6))?)
    } else {
        None
    };

    let service = match mark {
        Some(mark) => ServiceKey::Mark { mark, family: Family::of(tuple.source.ip()) },
        None if has(ALL_PORTS) => {
            ServiceKey::Port { protocol, address: SocketAddr::new(tuple.destination.ip(), 0) }
        }
        None => ServiceKey::Port { protocol, address: tuple.destination },
    };

    let state = FlowState::of(state)?;
    let is_template = has(TEMPLATE);
    let is_adopted = has(ADOPTED);
    let c = Connection { service, tuple, server, forward, local, state, expires_ms, is_template, is_adopted };

    (flags < 128 && is_self_consistent(&c)).then_some(c)
}

/// Encodes connections into chunks of at most `bytes_max` bytes. Returns each chunk with the number of connections in it.
pub(crate) fn pack(connections: &[Connection], bytes_max: usize) -> Vec<(Arc<[u8]>, usize)> {
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut count = 0;

    for connection in connections.iter().filter(|c| is_self_consistent(c)) {
        let before = chunk.len();
        encode_connection(&mut chunk, connection);

        if chunk.len() > bytes_max {
            chunks.push((chunk[..before].into(), std::mem::take(&mut count)));
            chunk.drain(..before);
        }

        count += 1;
    }

    chunks.extend((count > 0).then(|| (chunk.into(), count)));
    chunks
}

pub(crate) fn unpack(bytes: &[u8]) -> Option<Vec<Connection>> {
    let mut r = DatagramReader(bytes);
    let mut connections = Vec::with_capacity(bytes.len() / 24);

    while !r.0.is_empty() {
        connections.push(decode_connection(&mut r)?);
    }

    Some(connections)
}
