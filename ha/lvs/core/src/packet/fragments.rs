//! Reassembles and fragments datagrams (RFC 791, RFC 8200 4.5).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;
use base::bytes::be16;

use crate::packet::build::{update_length, write_u16};
use crate::packet::parse::{DONT_FRAGMENT, MORE_FRAGMENTS, number};
use crate::packet::{Fragment, Ip, PacketOrigin};

/// The memory limit for fragments awaiting reassembly. The oldest datagrams are evicted.
pub const FRAGMENT_BYTES_MAX: usize = 4 << 20;
/// The reassembly timeout.
pub const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of fragments per datagram.
const FRAGMENTS_MAX: usize = 256;
/// The assumed overhead per fragment, in addition to its data.
const FRAGMENT_OVERHEAD_BYTES: usize = 512;

/// Source, destination, IPv4 protocol, identification, and whether this host sent the datagram.
type ReassemblyKey = (IpAddr, IpAddr, u8, u32, bool);

/// What is remembered about a reassembled datagram's fragments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FragmentHistory {
    /// The size of the largest fragment.
    pub(crate) largest: usize,
    pub(crate) id: u32,
}

struct PartialDatagram {
    sequence: u64,
    /// The first fragment's header, converted into the whole datagram's header.
    head: Option<(Vec<u8>, PacketOrigin)>,
    pieces: BTreeMap<usize, Vec<u8>>,
    received_bytes: usize,
    /// The length of the payload, once the last fragment has arrived.
    end: Option<usize>,
    largest: usize,
    memory_bytes: usize,
}

impl PartialDatagram {
    /// Adds a fragment. Returns `None` if it conflicts with the others, because an overlap discards the datagram (RFC 5722).
    fn add(&mut self, packet: &[u8], ip: &Ip, fragment: Fragment, origin: PacketOrigin) -> Option<()> {
        let data = ip.payload(packet);
        let offset = fragment.offset;
        let end = offset + data.len();

        if self.pieces.get(&offset).is_some_and(|existing| existing == data) {
            return Some(());
        }

        let end_of = |(at, piece): (&usize, &Vec<u8>)| at + piece.len();
        let overlaps = self.pieces.range(..end).next_back().is_some_and(|before| end_of(before) > offset);
        let fits = if fragment.has_more {
            data.len().is_multiple_of(8) && self.end.is_none_or(|total_bytes| end < total_bytes)
        } else {
            self.end.replace(end).is_none() && self.pieces.last_key_value().map_or(0, end_of) <= offset
        };
        if overlaps || !fits || data.is_empty() || self.pieces.len() == FRAGMENTS_MAX {
            return None;
        }

        if offset == 0 {
            let mut head = packet[..ip.header_bytes].to_vec();
            if ip.source.is_ipv4() {
                let flags = be16(&head, 6)? & DONT_FRAGMENT;
                write_u16(&mut head, 6, flags);
            } else {
                head.truncate(ip.fragment_header_offsets.0);
                head[ip.fragment_header_offsets.1] = ip.protocol;
            }

            self.head = Some((head, origin));
        }

        self.pieces.insert(offset, data.to_vec());
        self.received_bytes += data.len();
        self.largest = self.largest.max(ip.bytes);
        self.memory_bytes += ip.bytes + FRAGMENT_OVERHEAD_BYTES;
        Some(())
    }
}

/// Incomplete datagrams.
#[derive(Default)]
pub(crate) struct Reassembly {
    partials: BTreeMap<ReassemblyKey, PartialDatagram>,
    by_age: BTreeMap<u64, (ReassemblyKey, Mono)>,
    last_sequence: u64,
    pub(crate) bytes: usize,
    pub(crate) discarded_count: u64,
}

impl Reassembly {
    /// Adds a fragment, and returns the datagram if it is now complete. The datagram has the `PacketOrigin` of its first fragment.
    pub(crate) fn add(
        &mut self,
        packet: &[u8],
        ip: &Ip,
        origin: PacketOrigin,
        now: Mono,
    ) -> Option<(Vec<u8>, PacketOrigin, FragmentHistory)> {
        let fragment = ip.fragment?;
        self.expire(now);

        let protocol = if ip.source.is_ipv4() { ip.protocol } else { 0 };
        let key = (ip.source, ip.destination, protocol, fragment.id, origin.is_local);
        let partial = self.partials.entry(key).or_insert_with(|| {
            self.last_sequence += 1;
            self.by_age.insert(self.last_sequence, (key, now));

            let sequence = self.last_sequence;
            let pieces = BTreeMap::new();
            PartialDatagram {
                sequence,
                head: None,
                pieces,
                received_bytes: 0,
                end: None,
                largest: 0,
                memory_bytes: 0,
            }
        });

        let before = partial.memory_bytes;
        if partial.add(packet, ip, fragment, origin).is_none() {
            self.discard_datagram(&key);
            return None;
        }

        self.bytes += partial.memory_bytes - before;
        if partial.end != Some(partial.received_bytes) {
            self.expire(now);
            return None;
        }

        let partial = self.remove_partial(&key)?;
        let (mut whole, origin) = partial.head?;
        if whole.len() + partial.received_bytes > 0xffff + if ip.source.is_ipv4() { 0 } else { 40 } {
            self.discarded_count += 1;
            return None;
        }

        for piece in partial.pieces.values() {
            whole.extend_from_slice(piece);
        }

        update_length(&mut whole);
        Some((whole, origin, FragmentHistory { largest: partial.largest, id: fragment.id }))
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        while let Some((_, &(key, since))) = self.by_age.first_key_value()
            && (now.since(since) >= REASSEMBLY_TIMEOUT || self.bytes > FRAGMENT_BYTES_MAX)
        {
            self.discard_datagram(&key);
        }
    }

    fn discard_datagram(&mut self, key: &ReassemblyKey) {
        self.remove_partial(key);
        self.discarded_count += 1;
    }

    fn remove_partial(&mut self, key: &ReassemblyKey) -> Option<PartialDatagram> {
        let partial = self.partials.remove(key)?;
        self.by_age.remove(&partial.sequence);
        self.bytes -= partial.memory_bytes;
        Some(partial)
    }
}

/// Builds the IPv4 header for the fragments after the first, with only the options that must be copied.
fn later_fragment_header(header: &[u8]) -> Vec<u8> {
    let mut later = header.to_vec();
    let mut at = 20;
    while let Some(&kind @ 1..) = header.get(at) {
        let bytes = if kind == 1 { 1 } else { header.get(at + 1).map_or(1, |n| usize::from(*n).max(2)) };
        let end = header.len().min(at + bytes);

        if kind & 0x80 == 0 {
            later[at..end].fill(1);
        }

        at = end;
    }

    later
}

/// Passes the whole `packet`, or fragments of at most `limit` bytes, to `emit`. Returns `None` if the headers leave no space for
/// data.
///
/// `id` is the fragment identification for IPv6. It is also used for IPv4 if the packet's identification is 0, because a raw socket
/// would replace the 0 with a different value in each fragment.
pub(crate) fn fragment_packet(
    packet: &[u8],
    limit: usize,
    id: u32,
    emit: &mut dyn FnMut(&[u8]),
) -> Option<()> {
    if packet.len() <= limit {
        emit(packet);
        return Some(());
    }

    let ip = Ip::quoted(packet)?;
    let is_v4 = ip.source.is_ipv4();
    let (head, data) = packet.split_at(if is_v4 { ip.header_bytes } else { ip.fragment_header_offsets.0 });
    let payload_bytes = Some(limit.checked_sub(head.len() + if is_v4 { 0 } else { 8 })? & !7)
        .filter(|payload_bytes| *payload_bytes > 0)?;
    let flags = be16(head, 6)? & DONT_FRAGMENT;

    let later = is_v4.then(|| later_fragment_header(head));
    let mut fragment = Vec::with_capacity(limit);

    for (n, piece) in data.chunks(payload_bytes).enumerate() {
        let offset = (n * payload_bytes) as u16;
        let has_more = (n + 1) * payload_bytes < data.len();
        fragment.clear();
        fragment.extend_from_slice(later.as_deref().filter(|_| n > 0).unwrap_or(head));

        if is_v4 {
            write_u16(&mut fragment, 6, flags | (offset / 8) | if has_more { MORE_FRAGMENTS } else { 0 });
            if head[4..6] == [0, 0] {
                write_u16(&mut fragment, 4, (id as u16).max(1));
            }
        } else {
            fragment[ip.fragment_header_offsets.1] = number::FRAGMENT;
            fragment.extend([head[ip.fragment_header_offsets.1], 0]);
            fragment.extend((offset | u16::from(has_more)).to_be_bytes());
            fragment.extend(id.to_be_bytes());
        }

        fragment.extend_from_slice(piece);
        update_length(&mut fragment);
        emit(&fragment);
    }

    Some(())
}
