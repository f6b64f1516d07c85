//! Parses, generates and rate-limits ICMP and ICMPv6 errors (RFC 792, RFC 4443).

use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use crate::packet::Ip;
use crate::packet::build::{self, icmp_sum};
use crate::packet::parse::number;

/// The size of an error's header.
pub(crate) const HEADER_BYTES: usize = 8;
/// The maximum burst of errors of one kind.
pub const ERROR_BURST_MAX: u32 = 50;
/// After a burst, one more error is allowed per this interval.
const ERROR_RATE_INTERVAL: Duration = Duration::from_millis(1);

/// The packet size that every IPv6 link must carry (RFC 8200 5), or that every IPv4 host must accept (RFC 791).
pub(crate) fn family_min_mtu(ip: IpAddr) -> usize {
    if ip.is_ipv4() { 576 } else { 1280 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IcmpErrorKind {
    Port,
    Host,
    Expired,
    TooBig(usize),
}

fn is_error(ip: &Ip, packet: &[u8]) -> bool {
    matches!(
        (ip.source, ip.protocol, ip.payload(packet).first()),
        (IpAddr::V4(_), number::ICMP, Some(3 | 4 | 11 | 12)) | (IpAddr::V6(_), number::ICMPV6, Some(..128))
    )
}

pub(crate) struct ReceivedIcmpError<'a> {
    /// The MTU, if the error reports that a packet was too big.
    pub(crate) mtu: Option<usize>,
    /// The start of the packet that caused the error.
    pub(crate) quote: &'a [u8],
    pub(crate) quoted_ip: Ip,
}

impl ReceivedIcmpError<'_> {
    /// Returns `None` unless the error is intact and addressed to the sender of the quoted packet.
    pub(crate) fn parse<'a>(ip: &Ip, packet: &'a [u8]) -> Option<ReceivedIcmpError<'a>> {
        let message = ip.payload(packet);
        if !is_error(ip, packet) || icmp_sum(ip.source, ip.destination, message).checksum() != 0 {
            return None;
        }

        let (header, quote) = message.split_first_chunk::<HEADER_BYTES>()?;
        let mtu = match (ip.protocol, *header) {
            (number::ICMP, [3, 4, .., high, low]) => Some(u16::from_be_bytes([high, low]).into()),
            (number::ICMPV6, [2, _, _, _, mtu @ ..]) => Some(u32::from_be_bytes(mtu) as usize),
            _ => None,
        };

        let quoted_ip = Ip::quoted(quote).filter(|quoted_ip| quoted_ip.source == ip.destination)?;
        Some(ReceivedIcmpError { mtu, quote, quoted_ip })
    }
}

fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_multicast() && !ip.is_unspecified() && !matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

/// Whether an error may be sent about this packet (RFC 1122 3.2.2, RFC 4443 2.4).
pub(crate) fn may_send_icmp_error(ip: &Ip, packet: &[u8]) -> bool {
    let is_first = ip.fragment.is_none_or(|fragment| fragment.offset == 0);
    is_first && is_unicast(ip.source) && is_unicast(ip.destination) && !is_error(ip, packet)
}

/// Builds the error for the sender of `packet`. `from` must be of the same address family.
pub(crate) fn build_error(from: IpAddr, error_kind: IcmpErrorKind, ip: &Ip, packet: &[u8]) -> Vec<u8> {
    let (v4, v6, word) = match error_kind {
        IcmpErrorKind::Port => ([3, 3], [1, 4], 0),
        IcmpErrorKind::Host => ([3, 1], [1, 3], 0),
        IcmpErrorKind::Expired => ([11, 0], [3, 0], 0),
        IcmpErrorKind::TooBig(mtu) => ([3, 4], [2, 0], mtu.min(0xffff) as u32),
    };

    let (kind, header_bytes) = if from.is_ipv4() { (v4, 20) } else { (v6, 40) };
    let bytes = packet.len().min(family_min_mtu(from) - header_bytes - HEADER_BYTES);
    build::icmp(from, ip.source, kind, word, &packet[..bytes])
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct IcmpRateLimiter {
    /// The time at which the full burst is available again.
    burst_refilled_at: Mono,
}

impl IcmpRateLimiter {
    pub(crate) const FULL_BURST: IcmpRateLimiter = IcmpRateLimiter { burst_refilled_at: Mono::ZERO };

    pub(crate) fn try_acquire(&mut self, now: Mono) -> bool {
        let next = self.burst_refilled_at.max(now) + ERROR_RATE_INTERVAL;
        let is_allowed = next.since(now) <= ERROR_RATE_INTERVAL * ERROR_BURST_MAX;
        if is_allowed {
            self.burst_refilled_at = next;
        }
        is_allowed
    }
}
