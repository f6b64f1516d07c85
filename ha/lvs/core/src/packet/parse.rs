//! Parses packet headers.

use std::net::{IpAddr, SocketAddr};

use base::bytes::be16;

use crate::model::{Protocol, TcpFlags, Tuple};
use crate::packet::checksum::OnesComplementSum;

/// IP protocol numbers.
pub mod number {
    /// RFC 8200 4.3
    pub const HOP_BY_HOP: u8 = 0;
    /// RFC 792
    pub const ICMP: u8 = 1;
    /// RFC 2003
    pub const IPV4: u8 = 4;
    /// RFC 9293
    pub const TCP: u8 = 6;
    /// RFC 768
    pub const UDP: u8 = 17;
    /// RFC 2473, RFC 4213
    pub const IPV6: u8 = 41;
    /// RFC 8200 4.4
    pub const ROUTING: u8 = 43;
    /// RFC 8200 4.5
    pub const FRAGMENT: u8 = 44;
    /// RFC 2784
    pub const GRE: u8 = 47;
    /// RFC 4443
    pub const ICMPV6: u8 = 58;
    /// RFC 8200 4.6
    pub const DESTINATION_OPTIONS: u8 = 60;
}

pub(crate) const DONT_FRAGMENT: u16 = 0x4000;
pub(crate) const MORE_FRAGMENTS: u16 = 0x2000;

fn address_at<const N: usize>(bytes: &[u8], at: usize) -> Option<IpAddr>
where
    IpAddr: From<[u8; N]>,
{
    bytes.get(at..)?.first_chunk::<N>().copied().map(IpAddr::from)
}

/// An IPv4 header with its options, or an IPv6 header with its extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ip {
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// The protocol of the payload.
    pub protocol: u8,
    /// The offset of the payload.
    pub header_bytes: usize,
    /// The packet's length according to the header.
    pub bytes: usize,
    /// The TTL or hop limit.
    pub ttl: u8,
    /// DSCP and ECN.
    pub class: u8,
    /// Whether routers may fragment the packet, that is, IPv4 without DF.
    pub may_fragment: bool,
    /// The position in the datagram, if the packet is a fragment.
    pub fragment: Option<Fragment>,
    /// For IPv6: the offset of the fragment header, and the offset of the next-header byte that refers to it. If the packet has no
    /// fragment header, these offsets say where to insert one.
    pub(crate) fragment_header_offsets: (usize, usize),
}

/// Which part of a datagram a packet is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// The datagram's identification.
    pub id: u32,
    /// The offset in bytes.
    pub offset: usize,
    /// Whether more fragments follow.
    pub has_more: bool,
}

impl Ip {
    /// Parses the header of a complete packet whose header checksum is correct. Trailing bytes are allowed.
    pub fn parse(packet: &[u8]) -> Option<Ip> {
        let ip = Ip::quoted(packet).filter(|ip| ip.bytes <= packet.len())?;
        (ip.source.is_ipv6() || OnesComplementSum::of(&packet[..ip.header_bytes]).checksum() == 0)
            .then_some(ip)
    }

    /// Parses the header of a possibly truncated packet, as quoted in an ICMP error.
    pub fn quoted(packet: &[u8]) -> Option<Ip> {
        let ip = match packet.first()? >> 4 {
            4 => Ip::v4(packet)?,
            6 => Ip::v6(packet)?,
            _ => return None,
        };
        (ip.header_bytes <= ip.bytes.min(packet.len())).then_some(ip)
    }

    fn v4(packet: &[u8]) -> Option<Ip> {
        let header: &[u8; 20] = packet.first_chunk()?;
        let id = be16(header, 4)?.into();
        let flags = be16(header, 6)?;
        let offset = usize::from(flags & 0x1fff) * 8;
        let has_more = flags & MORE_FRAGMENTS != 0;

        Some(Ip {
            source: address_at::<4>(header, 12)?,
            destination: address_at::<4>(header, 16)?,
            protocol: header[9],
            header_bytes: Some(usize::from(header[0] & 15) * 4).filter(|bytes| *bytes >= 20)?,
            bytes: be16(header, 2)?.into(),
            ttl: header[8],
            class: header[1],
            may_fragment: flags & DONT_FRAGMENT == 0,
            fragment: (offset != 0 || has_more).then_some(Fragment { id, offset, has_more }),
            fragment_header_offsets: (0, 0),
        })
    }

    fn v6(packet: &[u8]) -> Option<Ip> {
        let header: &[u8; 40] = packet.first_chunk()?;
        let mut ip = Ip {
            source: address_at::<16>(header, 8)?,
            destination: address_at::<16>(header, 24)?,
            protocol: header[6],
            header_bytes: 40,
            bytes: 40 + usize::from(be16(header, 4)?),
            ttl: header[7],
            class: (be16(header, 0)? >> 4) as u8,
            may_fragment: false,
            fragment: None,
            fragment_header_offsets: (40, 6),
        };

        let mut next_header_at = 6;
        loop {
            let at = ip.header_bytes;
            let extension = || packet.get(at..)?.first_chunk::<8>();

            match ip.protocol {
                // If the Segments Left field is nonzero, the packet has not reached its final destination, and its checksum covers a
                // different address.
                number::ROUTING if extension()?[3] != 0 => return Some(ip),
                number::HOP_BY_HOP | number::ROUTING | number::DESTINATION_OPTIONS => {
                    ip.header_bytes += 8 + usize::from(extension()?[1]) * 8;
                    if ip.protocol != number::DESTINATION_OPTIONS {
                        ip.fragment_header_offsets = (ip.header_bytes, at);
                    }

                    ip.protocol = extension()?[0];
                    next_header_at = at;
                }
                number::FRAGMENT => {
                    let [next, _, high, low, id @ ..] = *extension()?;
                    let offset = usize::from(u16::from_be_bytes([high, low & !7]));
                    let fragment = Fragment { id: u32::from_be_bytes(id), offset, has_more: low & 1 != 0 };
                    let fragment = Some(fragment);
                    let fragment_header_offsets = (at, next_header_at);

                    return Some(Ip {
                        protocol: next,
                        header_bytes: at + 8,
                        fragment,
                        fragment_header_offsets,
                        ..ip
                    });
                }
                _ => return Some(ip),
            }
        }
    }

    /// The payload of `packet`, as far as it is present.
    pub fn payload<'a>(&self, packet: &'a [u8]) -> &'a [u8] {
        packet.get(self.header_bytes..self.bytes.min(packet.len())).unwrap_or_default()
    }

    /// The tuple of `packet`, if it is TCP or UDP and includes its ports.
    pub fn tuple(&self, packet: &[u8]) -> Option<Tuple> {
        let protocol = Protocol::of(self.protocol).filter(|_| self.fragment.is_none_or(|f| f.offset == 0))?;
        let payload = self.payload(packet);
        let source = SocketAddr::new(self.source, be16(payload, 0)?);
        Some(Tuple { protocol, source, destination: SocketAddr::new(self.destination, be16(payload, 2)?) })
    }
}

/// The headers of a complete TCP or UDP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers {
    /// The IP header.
    pub ip: Ip,
    /// The protocol and endpoints.
    pub tuple: Tuple,
    /// The TCP flags. Empty for UDP.
    pub flags: TcpFlags,
    /// The offset of the data.
    pub data_at: usize,
}

impl Headers {
    /// Returns `None` for other protocols and for fragments. The TCP or UDP checksum is not verified.
    pub fn parse(packet: &[u8]) -> Option<Headers> {
        Headers::from_ip(Ip::parse(packet)?, packet)
    }

    /// Like [`Self::parse`], for a packet whose IP header is already parsed.
    pub(crate) fn from_ip(ip: Ip, packet: &[u8]) -> Option<Headers> {
        let tuple = ip.tuple(packet)?;
        let payload = ip.payload(packet);
        let (bytes, flags) = match tuple.protocol {
            Protocol::Tcp => {
                (Some(usize::from(payload.get(12)? >> 4) * 4).filter(|n| *n >= 20)?, *payload.get(13)?)
            }
            Protocol::Udp => (8, 0),
        };

        let headers = Headers { ip, tuple, flags: TcpFlags(flags), data_at: ip.header_bytes + bytes };
        (ip.fragment.is_none() && bytes <= payload.len()).then_some(headers)
    }

    /// Whether the TCP or UDP checksum is correct, or is omitted in UDP over IPv4.
    pub fn is_intact(&self, packet: &[u8]) -> bool {
        let ip = &self.ip;
        let payload = self.ip.payload(packet);
        if ip.protocol == number::UDP && be16(payload, 6) == Some(0) {
            return ip.source.is_ipv4();
        }

        OnesComplementSum::pseudo(ip.source, ip.destination, ip.protocol, payload.len())
            .bytes(payload)
            .checksum()
            == 0
    }
}
