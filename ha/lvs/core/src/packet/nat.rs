//! Rewrites addresses and ports, and passes the client's address and port to the server. Checksums are updated incrementally and
//! never recomputed.

use std::net::{IpAddr, SocketAddr};

use base::bytes::be16;

use crate::model::{Protocol, Tuple};
use crate::packet::build::{set_header_checksum, update_length, write_u16};
use crate::packet::checksum::{OnesComplementSum, adjusted, for_udp};
use crate::packet::{Headers, Ip};

/// The TCP option that carries the client's port and address, as DPVS writes it and the toa module reads it.
pub const CLIENT_OPTION: u8 = 254;
const TCP_OPTION_NOP: u8 = 1;
const TCP_BYTES: usize = 20;
const TCP_BYTES_MAX: usize = 60;
const TCP_CHECKSUM: usize = 16;

/// Writes both addresses, which must be of the packet's address family.
pub(crate) fn write_addresses(packet: &mut [u8], source: IpAddr, destination: IpAddr) {
    match (source, destination) {
        (IpAddr::V4(a), IpAddr::V4(b)) => {
            packet[12..20].copy_from_slice([a.octets(), b.octets()].as_flattened());
        }
        (IpAddr::V6(a), IpAddr::V6(b)) => {
            packet[8..40].copy_from_slice([a.octets(), b.octets()].as_flattened());
        }
        _ => {}
    }
    set_header_checksum(packet);
}

/// Rewrites a packet's endpoints from `old` to `new`. The packet may be truncated after its ports, as in an ICMP error.
pub(crate) fn translate(packet: &mut [u8], ip: &Ip, old: &Tuple, new: &Tuple) {
    write_addresses(packet, new.source.ip(), new.destination.ip());
    let header = &mut packet[ip.header_bytes..];
    write_u16(header, 0, new.source.port());
    write_u16(header, 2, new.destination.port());

    let sum = |endpoints: &Tuple| {
        [endpoints.source, endpoints.destination]
            .iter()
            .fold(OnesComplementSum::default(), |sum, end| sum.address(end.ip()).add_word(end.port()))
    };

    let update_checksum = |checksum| adjusted(checksum, sum(old), sum(new));
    match (old.protocol, be16(header, 6), be16(header, TCP_CHECKSUM)) {
        (Protocol::Udp, Some(checksum @ 1..), _) => write_u16(header, 6, for_udp(update_checksum(checksum))),
        (Protocol::Tcp, _, Some(checksum)) => write_u16(header, TCP_CHECKSUM, update_checksum(checksum)),
        _ => {}
    }
}

/// Overwrites any client address option with NOPs, so that a client cannot forge its address.
fn erase_client_option(options: &mut [u8]) {
    let mut at = 0;
    while let Some(&kind @ 1..) = options.get(at) {
        let bytes =
            if kind == TCP_OPTION_NOP { Some(1) } else { options.get(at + 1).copied().filter(|n| *n >= 2) };
        let end = bytes.map(|n| at + usize::from(n)).filter(|end| *end <= options.len());
        match end {
            Some(end) if kind == CLIENT_OPTION => options[at..end].fill(TCP_OPTION_NOP),
            Some(_) => {}
            // Clear everything from a malformed option onwards, so that a lenient parser finds nothing there.
            None => options[at..].fill(0),
        }

        at = end.unwrap_or(options.len());
    }
}

/// Removes any client address option that the client itself put into a TCP segment. Then, if `client` is `Some`, inserts an option
/// with that address, unless the packet would exceed `limit` bytes.
pub(crate) fn write_client_option(
    packet: &mut Vec<u8>,
    headers: &Headers,
    client: Option<SocketAddr>,
    limit: usize,
) {
    let at = headers.ip.header_bytes;
    let mut end = headers.data_at;
    let sum =
        |packet: &[u8], end| OnesComplementSum::of(&packet[at..end]).add_word((packet.len() - at) as u16);
    let checksum = be16(packet, at + TCP_CHECKSUM).unwrap_or(0);
    let old = sum(packet, end);

    erase_client_option(&mut packet[at + TCP_BYTES..end]);
    if let Some(client) = client {
        let mut option = [[CLIENT_OPTION, 0], client.port().to_be_bytes()].concat();
        match client.ip() {
            IpAddr::V4(ip) => option.extend(ip.octets()),
            IpAddr::V6(ip) => option.extend(ip.octets()),
        }

        option[1] = option.len() as u8;
        if end - at + option.len() <= TCP_BYTES_MAX && packet.len() + option.len() <= limit.min(0xffff) {
            end += option.len();
            packet[at + 12] += (option.len() as u8) << 2;
            packet.splice(at + TCP_BYTES..at + TCP_BYTES, option);
            update_length(packet);
        }
    }

    let checksum = adjusted(checksum, old, sum(packet, end));
    write_u16(packet, at + TCP_CHECKSUM, checksum);
}
