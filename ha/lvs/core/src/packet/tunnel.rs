//! Encapsulates packets for tunnels to real servers.

use std::net::IpAddr;

use base::bytes::be16;

use crate::model::{Tunnel, TunnelChecksum, Tuple};
use crate::packet::Ip;
use crate::packet::build::{Header, write_u16};
use crate::packet::checksum::{OnesComplementSum, for_udp};
use crate::packet::parse::number;

const GRE_HAS_CHECKSUM: u8 = 0x80;

/// The number of bytes between the two IP headers.
fn encapsulation_bytes(tunnel: Tunnel) -> usize {
    match tunnel {
        Tunnel::Ipip => 0,
        Tunnel::Gre { checksum: false } => 4,
        Tunnel::Gre { checksum: true } => 8,
        Tunnel::Gue { .. } => 12,
    }
}

/// The encapsulation overhead for a packet to `server`.
pub fn tunnel_bytes(tunnel: Tunnel, server: IpAddr) -> usize {
    encapsulation_bytes(tunnel) + if server.is_ipv4() { 20 } else { 40 }
}

/// Returns the outer UDP source port. It is the same for all packets of a connection, so that routers keep them on one path and the
/// server keeps them on one processor.
fn source_port(tuple: &Tuple) -> u16 {
    let sum = OnesComplementSum::default().address(tuple.source.ip()).add_word(tuple.source.port());
    0xc000 | sum.add_word(tuple.destination.port()).folded().wrapping_mul(40503) >> 2
}

/// Encapsulates `inner`, a packet of the connection `tuple`, and writes the result to `buffer`. `outer` is the outer IP header, whose
/// protocol is ignored.
pub(crate) fn wrap(tunnel: Tunnel, outer: Header, tuple: &Tuple, inner: &[u8], buffer: &mut Vec<u8>) {
    let (kind, ether_type) =
        if tuple.source.is_ipv4() { (number::IPV4, 0x0800) } else { (number::IPV6, 0x86dd) };
    let protocol = match tunnel {
        Tunnel::Ipip => kind,
        Tunnel::Gre { .. } => number::GRE,
        Tunnel::Gue { .. } => number::UDP,
    };

    // Per RFC 3168 9.1.1, an earlier congestion mark is not copied to the outer header.
    let class = if outer.class & 3 == 3 { outer.class & !1 } else { outer.class };
    let bytes = encapsulation_bytes(tunnel) + inner.len();
    buffer.clear();
    Header { protocol, class, ..outer }.write(bytes, buffer);

    let at = buffer.len();
    buffer.resize(at + encapsulation_bytes(tunnel), 0);
    buffer.extend_from_slice(inner);

    let payload = &mut buffer[at..];
    match tunnel {
        Tunnel::Ipip => {}
        Tunnel::Gre { checksum } => {
            write_u16(payload, 2, ether_type);
            if checksum {
                payload[0] = GRE_HAS_CHECKSUM;
                write_u16(payload, 4, OnesComplementSum::of(payload).checksum());
            }
        }
        Tunnel::Gue { port, checksum } => {
            write_u16(payload, 0, source_port(tuple));
            write_u16(payload, 2, port);
            write_u16(payload, 4, bytes as u16);
            payload[9] = kind;

            // `Remote` is handled like `Outer`: the inner checksum is already complete, so the remote end has nothing left to compute.
            if checksum != TunnelChecksum::None {
                let sum = OnesComplementSum::pseudo(outer.source, outer.destination, protocol, bytes)
                    .bytes(payload);
                write_u16(payload, 6, for_udp(sum.checksum()));
            }
        }
    }
}

/// Returns the inner packet, if `packet` looks like the output of [`wrap`]. The packet may be truncated.
pub(crate) fn inner_packet<'a>(ip: &Ip, packet: &'a [u8]) -> Option<&'a [u8]> {
    let payload = ip.payload(packet);
    let at = match ip.protocol {
        _ if ip.fragment.is_some_and(|fragment| fragment.offset > 0) => return None,
        number::IPV4 | number::IPV6 => 0,
        number::GRE => {
            encapsulation_bytes(Tunnel::Gre { checksum: payload.first()? & GRE_HAS_CHECKSUM != 0 })
        }
        number::UDP if matches!(be16(payload, 8)?.to_be_bytes(), [0, number::IPV4 | number::IPV6]) => 12,
        _ => return None,
    };

    payload.get(at..)
}
