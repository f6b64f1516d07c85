//! A forwarder with one connection, and a packet parser that shares no code with it.

use std::net::{IpAddr, SocketAddr};

use base::Mono;
use lvs_core::model::{
    Direction, FlowMatch, Flows, ForwardMethod, ForwardingInfo, PacketInfo, PacketVerdict, Protocol, Tuple,
};
use lvs_core::packet::build::{self, Segment};
use lvs_core::packet::{
    Forwarder, ForwarderContext, OutputPackets, PacketEgress, PacketOrigin, RouteInfo, RouteLookup,
};

pub fn host(is_v4: bool, last: u8) -> IpAddr {
    if is_v4 { format!("10.0.0.{last}") } else { format!("fd00::{last}") }.parse().unwrap()
}

pub const CLIENT: u8 = 1;
pub const VIRTUAL: u8 = 2;
pub const DIRECTOR: u8 = 3;
pub const SERVER: u8 = 4;
pub const ROUTER: u8 = 5;

pub fn forwarding_info(is_v4: bool, protocol: Protocol, forward: ForwardMethod) -> ForwardingInfo {
    let at = |last, port| SocketAddr::new(host(is_v4, last), port);
    ForwardingInfo {
        tuple: Tuple { protocol, source: at(CLIENT, 40_000), destination: at(VIRTUAL, 80) },
        destination: at(SERVER, if forward.translates() { 8080 } else { 80 }),
        forward,
        local: (forward == ForwardMethod::FullNat).then(|| at(DIRECTOR, 1025)),
    }
}

/// Returns the connection's tuple as the server sees it.
pub fn server_side_tuple(forwarding: &ForwardingInfo) -> Tuple {
    let translated = Tuple {
        source: forwarding.local.unwrap_or(forwarding.tuple.source),
        destination: forwarding.destination,
        ..forwarding.tuple
    };
    if forwarding.forward.translates() { translated } else { forwarding.tuple }
}

pub fn packet(tuple: &Tuple, options: &[u8], data: &[u8]) -> Vec<u8> {
    match tuple.protocol {
        Protocol::Udp => build::udp(tuple.source, tuple.destination, data),
        Protocol::Tcp => {
            let segment = Segment { flags: 16, sequence: 7, acknowledged: 9, options, data };
            build::tcp(tuple.source, tuple.destination, &segment)
        }
    }
}

pub struct SingleFlow {
    pub forwarding: ForwardingInfo,
    pub is_in_handshake: bool,
    pub default_verdict: PacketVerdict,
    pub received: Vec<PacketInfo>,
}

impl Flows for SingleFlow {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        self.received.push(*packet);
        self.find(&packet.tuple, now).map_or(self.default_verdict, PacketVerdict::Forward)
    }

    fn find(&mut self, tuple: &Tuple, _: Mono) -> Option<FlowMatch> {
        let is_reply =
            self.forwarding.forward.translates() && *tuple == server_side_tuple(&self.forwarding).reversed();
        let direction = if is_reply { Direction::Outbound } else { Direction::Inbound };
        (is_reply || *tuple == self.forwarding.tuple).then_some(FlowMatch {
            direction,
            forwarding: self.forwarding,
            is_in_handshake: self.is_in_handshake,
        })
    }
}

/// The MTU of all routes, or `None` if there is no route.
pub struct Mtu(pub Option<usize>);

impl RouteLookup for Mtu {
    fn to(&mut self, ip: IpAddr) -> Option<RouteInfo> {
        Some(RouteInfo { source: host(ip.is_ipv4(), DIRECTOR), mtu: self.0?, is_local: false })
    }
}

pub struct ForwarderFixture {
    pub forwarder: Forwarder,
    pub flows: SingleFlow,
    pub mtu: Mtu,
    pub now: Mono,
    pub origin: PacketOrigin,
}

impl ForwarderFixture {
    pub fn new(forwarding: ForwardingInfo) -> ForwarderFixture {
        let flows = SingleFlow {
            forwarding,
            is_in_handshake: false,
            default_verdict: PacketVerdict::Pass,
            received: Vec::new(),
        };
        ForwarderFixture {
            forwarder: Forwarder::new(1),
            flows,
            mtu: Mtu(Some(1500)),
            now: Mono::ZERO,
            origin: PacketOrigin::default(),
        }
    }

    pub fn forward_all(&mut self, packet: &[u8]) -> Vec<(PacketEgress, Vec<u8>)> {
        let mut output = OutputPackets::default();
        let mut cx = ForwarderContext {
            now: self.now,
            flows: &mut self.flows,
            routes: &mut self.mtu,
            output: &mut output,
        };

        self.forwarder.forward(&mut cx, packet, self.origin);
        output.iter().map(|(egress, packet)| (egress, packet.to_vec())).collect()
    }

    /// Forwards a packet and returns the single resulting packet, which must go to `to`.
    pub fn forward_one(&mut self, packet: &[u8], to: IpAddr) -> Vec<u8> {
        let mut all = self.forward_all(packet);
        assert_eq!(all.iter().map(|(egress, _)| *egress).collect::<Vec<_>>(), [PacketEgress::To(to)]);
        all.remove(0).1
    }
}

pub fn read_u16(bytes: &[u8], at: usize) -> usize {
    usize::from(bytes[at]) * 256 + usize::from(bytes[at + 1])
}

/// Returns the ones' complement sum, which is 0 if the checksum is correct.
pub fn checksum_residue(bytes: &[u8]) -> usize {
    bytes.iter().enumerate().map(|(at, byte)| usize::from(*byte) * [256, 1][at % 2]).sum::<usize>() % 0xffff
}

/// A parsed packet whose length and header checksum have been verified.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedPacket {
    pub endpoints: (IpAddr, IpAddr),
    pub ttl: u8,
    pub protocol: u8,
    pub payload: Vec<u8>,
    /// [`checksum_residue`] of the payload, including the pseudo-header if the protocol has one.
    pub checksum_residue: usize,
}

pub fn read(packet: &[u8]) -> ParsedPacket {
    let (addresses, ttl, mut protocol, mut at) = if packet[0] >> 4 == 4 {
        let at = usize::from(packet[0] & 15) * 4;
        assert_eq!((read_u16(packet, 2), checksum_residue(&packet[..at])), (packet.len(), 0));
        (&packet[12..20], packet[8], packet[9], at)
    } else {
        assert_eq!(read_u16(packet, 4) + 40, packet.len());
        (&packet[8..40], packet[7], packet[6], 40)
    };

    while [0, 43, 60].contains(&protocol) {
        protocol = packet[at];
        at = at + 8 + 8 * usize::from(packet[at + 1]);
    }

    let payload = packet[at..].to_vec();
    let pseudo = if [1, 47].contains(&protocol) {
        0
    } else {
        checksum_residue(addresses) + usize::from(protocol) + payload.len()
    };

    let ip = |bytes: &[u8]| {
        <[u8; 4]>::try_from(bytes).map_or_else(|_| <[u8; 16]>::try_from(bytes).unwrap().into(), IpAddr::from)
    };
    let (source, destination) = addresses.split_at(addresses.len() / 2);

    ParsedPacket {
        endpoints: (ip(source), ip(destination)),
        ttl,
        protocol,
        checksum_residue: (pseudo + checksum_residue(&payload)) % 0xffff,
        payload,
    }
}

/// Fixes the length field and header checksum after a change to the header or the length.
pub fn with_fixed_header(mut packet: Vec<u8>) -> Vec<u8> {
    let (at, bytes) = if packet[0] >> 4 == 4 { (2, packet.len()) } else { (4, packet.len() - 40) };
    packet[at..at + 2].copy_from_slice(&(bytes as u16).to_be_bytes());
    build::set_header_checksum(&mut packet);
    packet
}

pub fn with_ttl(mut packet: Vec<u8>, ttl: u8) -> Vec<u8> {
    let at = if packet[0] >> 4 == 4 { 8 } else { 7 };
    packet[at] = ttl;
    with_fixed_header(packet)
}

/// For IPv4, adds a timestamp option and an option that is copied into fragments. For IPv6, adds hop-by-hop, routing and destination
/// headers.
pub fn with_extras(mut packet: Vec<u8>) -> Vec<u8> {
    if packet[0] >> 4 == 4 {
        packet[0] = 0x47;
        packet.splice(20..20, [68, 4, 5, 0, 148, 4, 0, 0]);
    } else {
        let last = std::mem::replace(&mut packet[6], 0);
        packet.splice(
            40..40,
            [[43, 0, 1, 4, 0, 0, 0, 0], [60, 0, 4, 0, 0, 0, 0, 0], [last, 0, 1, 4, 0, 0, 0, 0]].concat(),
        );
    }
    with_fixed_header(packet)
}

/// Builds the fragment with payload bytes `from..to`. The packet must have no options or extension headers.
pub fn fragment(packet: &[u8], id: u16, from: usize, to: usize) -> Vec<u8> {
    let (head, payload) = packet.split_at(if packet[0] >> 4 == 4 { 20 } else { 40 });
    let mut head = head.to_vec();
    let more = u16::from(to < payload.len());

    if head.len() == 20 {
        head[4..8].copy_from_slice(&[id, more << 13 | (from as u16 / 8)].map(u16::to_be_bytes).concat());
    } else {
        let next = std::mem::replace(&mut head[6], 44);
        head.extend([u16::from(next) << 8, from as u16 | more, 0, id].map(u16::to_be_bytes).concat());
    }

    with_fixed_header([&head, &payload[from..to.min(payload.len())]].concat())
}

/// Reassembles the payload of fragments, which must be in order and belong to one datagram.
pub fn reassemble(fragments: &[Vec<u8>]) -> Vec<u8> {
    let mut whole = Vec::new();
    let mut ids = Vec::new();

    for (n, fragment) in fragments.iter().enumerate() {
        let payload = read(fragment).payload;
        let (offset, more, id, data) = match fragment[0] >> 4 {
            4 => (
                read_u16(fragment, 6) % 0x2000 * 8,
                fragment[6] & 0x20 != 0,
                read_u16(fragment, 4),
                &payload[..],
            ),
            _ => (read_u16(&payload, 2) & !7, payload[3] & 1 != 0, read_u16(&payload, 6), &payload[8..]),
        };

        assert_eq!((offset, more), (whole.len(), n + 1 < fragments.len()));
        whole.extend(data);
        ids.push(id);
    }

    assert!(ids.iter().all(|id| *id == ids[0] && *id != 0), "{ids:?}");
    whole
}
