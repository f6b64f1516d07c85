//! Builds packets from scratch, with correct checksums. Both addresses must be of the same family, and the packet must be smaller
//! than 64 KiB.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::packet::checksum::{OnesComplementSum, for_udp};
use crate::packet::parse::{DONT_FRAGMENT, number};

/// An IP header without options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// The protocol of the payload.
    pub protocol: u8,
    /// The TTL or hop limit.
    pub ttl: u8,
    /// DSCP and ECN.
    pub class: u8,
    /// For IPv4, whether DF is clear.
    pub may_fragment: bool,
    /// The IPv4 identification.
    pub id: u16,
}

impl Header {
    /// Creates a header with a TTL of 64 and DF set.
    pub fn new(source: IpAddr, destination: IpAddr, protocol: u8) -> Header {
        Header { source, destination, protocol, ttl: 64, class: 0, may_fragment: false, id: 0 }
    }

    /// Builds a packet from this header and `payload`.
    pub fn packet(&self, payload: &[u8]) -> Vec<u8> {
        let mut packet = Vec::with_capacity(40 + payload.len());
        self.write(payload.len(), &mut packet);
        packet.extend_from_slice(payload);
        packet
    }

    pub(crate) fn write(&self, payload_bytes: usize, to: &mut Vec<u8>) {
        let at = to.len();
        if let (IpAddr::V4(source), IpAddr::V4(destination)) = (self.source, self.destination) {
            to.extend([0x45, self.class]);
            let flags = if self.may_fragment { 0 } else { DONT_FRAGMENT };
            to.extend([(20 + payload_bytes) as u16, self.id, flags].map(u16::to_be_bytes).as_flattened());
            to.extend([self.ttl, self.protocol, 0, 0]);
            to.extend([source.octets(), destination.octets()].as_flattened());
            set_header_checksum(&mut to[at..]);
        } else {
            to.extend((6 << 28 | u32::from(self.class) << 20).to_be_bytes());
            to.extend((payload_bytes as u16).to_be_bytes());
            to.extend([self.protocol, self.ttl]);
            to.extend([self.source, self.destination].map(|ip| to_ipv6(ip).octets()).as_flattened());
        }
    }
}

fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

pub(crate) fn write_u16(bytes: &mut [u8], at: usize, word: u16) {
    bytes[at..at + 2].copy_from_slice(&word.to_be_bytes());
}

/// Computes the checksum of the IPv4 header at the start of `packet`. IPv6 has no header checksum.
pub fn set_header_checksum(packet: &mut [u8]) {
    if let Some(first @ 0x45..=0x4f) = packet.first().copied()
        && let Some(header) = packet.get_mut(..usize::from(first & 15) * 4)
    {
        write_u16(header, 10, 0);
        let checksum = OnesComplementSum::of(header).checksum();
        write_u16(header, 10, checksum);
    }
}

/// Writes the length of `packet` into its header, and recomputes the header checksum.
pub(crate) fn update_length(packet: &mut [u8]) {
    let (at, bytes) = if packet[0] >> 4 == 4 { (2, packet.len()) } else { (4, packet.len() - 40) };
    write_u16(packet, at, bytes as u16);
    set_header_checksum(packet);
}

/// A UDP datagram in an IP packet.
pub fn udp(source: SocketAddr, destination: SocketAddr, data: &[u8]) -> Vec<u8> {
    let header = [source.port(), destination.port(), (8 + data.len()) as u16, 0].map(u16::to_be_bytes);
    let mut payload = [header.as_flattened(), data].concat();
    let sum =
        OnesComplementSum::pseudo(source.ip(), destination.ip(), number::UDP, payload.len()).bytes(&payload);

    write_u16(&mut payload, 6, for_udp(sum.checksum()));
    Header::new(source.ip(), destination.ip(), number::UDP).packet(&payload)
}

/// The contents of a TCP segment, apart from its ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Segment<'a> {
    /// The bits of [`crate::model::TcpFlags`].
    pub flags: u8,
    /// The sequence number.
    pub sequence: u32,
    /// The acknowledgement number.
    pub acknowledged: u32,
    /// At most 40 bytes. The last word is padded with zeros.
    pub options: &'a [u8],
    /// The payload.
    pub data: &'a [u8],
}

/// A TCP segment in an IP packet.
pub fn tcp(source: SocketAddr, destination: SocketAddr, segment: &Segment<'_>) -> Vec<u8> {
    let header_bytes = 20 + segment.options.len().next_multiple_of(4);
    let mut payload = [source.port(), destination.port()].map(u16::to_be_bytes).concat();
    payload.extend([segment.sequence, segment.acknowledged].map(u32::to_be_bytes).as_flattened());
    payload.extend([(header_bytes as u8) << 2, segment.flags, 0xff, 0xff, 0, 0, 0, 0]);
    payload.extend(segment.options);
    payload.resize(header_bytes, 0);
    payload.extend(segment.data);

    let sum =
        OnesComplementSum::pseudo(source.ip(), destination.ip(), number::TCP, payload.len()).bytes(&payload);
    write_u16(&mut payload, 16, sum.checksum());

    Header::new(source.ip(), destination.ip(), number::TCP).packet(&payload)
}

/// Builds an ICMP or ICMPv6 packet from its type and code, the word after its checksum, and its body.
pub fn icmp(source: IpAddr, destination: IpAddr, kind: [u8; 2], word: u32, body: &[u8]) -> Vec<u8> {
    let mut payload = [&kind[..], &[0, 0], &word.to_be_bytes(), body].concat();
    let checksum = icmp_sum(source, destination, &payload).checksum();
    write_u16(&mut payload, 2, checksum);

    let protocol = if source.is_ipv4() { number::ICMP } else { number::ICMPV6 };
    Header { may_fragment: true, ..Header::new(source, destination, protocol) }.packet(&payload)
}

pub(crate) fn icmp_sum(source: IpAddr, destination: IpAddr, message: &[u8]) -> OnesComplementSum {
    if source.is_ipv4() {
        return OnesComplementSum::of(message);
    }
    OnesComplementSum::pseudo(source, destination, number::ICMPV6, message.len()).bytes(message)
}
