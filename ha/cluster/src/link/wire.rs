//! The datagram format. All numbers are little-endian. The diagram gives each field's size in bytes.
//!
//! ```text
//! handshake:              kind 1 | from 4 | to 4 | fields | code 16        (the code authenticates with the cluster key)
//!   Knock     "I have no association with you"                             higher ID to lower
//!   Connect   nonce 8                                                      lower ID to higher
//!   Ready     nonce 8 | token 8 | association 8                            higher to lower
//!   Initiate  token 8 | Noise message 72                                   lower to higher
//!   Accept    token 8 | Noise message 72                                   higher to lower
//!   Outdated  latest incarnation 8                                         to a refused node
//!
//! with session keys:      kind 1 | index 4 | number 8 | encrypted body | tag 16
//!   body    stamp 8 | echo 8 | echo delay 4 | next 8 | flags 1 | reason 1 or words 8 each | sequence 8 | segment
//! ```
//!
//! A body contains its send time (`stamp`), the peer's last timestamp received on the same path (`echo`), and the microseconds
//! since that timestamp arrived (`echo delay`). It acknowledges all segments before `next`, and those whose bit is set in the
//! bitmap `words`.

use base::NodeId;

/// The maximum datagram size, which fits any Ethernet, even inside a tunnel.
pub(crate) const DATAGRAM_BYTES_MAX: usize = 1400;
/// The size of an authentication code or tag.
pub(crate) const TAG_BYTES: usize = 16;
/// The size of a Noise handshake message's payload.
pub(crate) const HELLO_BYTES: usize = 24;
/// The size of a Noise handshake message: an ephemeral key, a payload and a tag.
pub(crate) const NOISE_MESSAGE_BYTES: usize = 32 + HELLO_BYTES + TAG_BYTES;
/// The size of the header before an encrypted body. The header is authenticated with the body.
pub(crate) const SEALED_HEADER_BYTES: usize = 13;
/// The size of a body without optional parts.
const BODY_MIN: usize = 29;
/// The maximum size of a body.
pub(crate) const BODY_BYTES_MAX: usize = DATAGRAM_BYTES_MAX - SEALED_HEADER_BYTES - TAG_BYTES;
/// The maximum size of a segment, which leaves space for [`PIGGYBACK_WORDS_MAX`] acknowledgement words.
pub(crate) const SEGMENT_BYTES_MAX: usize = BODY_BYTES_MAX - BODY_MIN - 8 - 8 * PIGGYBACK_WORDS_MAX;
/// The number of acknowledgement words that fit alongside a full segment.
const PIGGYBACK_WORDS_MAX: usize = 4;
/// The maximum number of words in an acknowledgement.
pub(crate) const ACK_WORDS_MAX: usize = 16;
/// The maximum number of segments in flight: one per bit of `SelectiveAck::bitmap`.
pub(crate) const WINDOW_MAX: usize = 64 * ACK_WORDS_MAX;

const _: () = assert!(BODY_MIN + 8 * ACK_WORDS_MAX + 8 <= BODY_BYTES_MAX);
const _: () = assert!(SEGMENT_BYTES_MAX >= 1024);

const KNOCK: u8 = 0x51;
const CONNECT: u8 = 0x52;
const READY: u8 = 0x53;
const INITIATE: u8 = 0x54;
const ACCEPT: u8 = 0x55;
const SEALED: u8 = 0x56;
const OUTDATED: u8 = 0x57;

const FLAG_SEGMENT: u8 = 0x80;
const FLAG_CLOSE: u8 = 0x40;
const ACK_WORDS_MASK: u8 = 0x1f;

/// Reads consecutive fields from a byte slice.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take::<1>().map(|b| b[0])
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
}

/// The content of a handshake datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandshakePacket {
    Knock,
    Connect { nonce: u64 },
    Ready { nonce: u64, token: u64, association: u64 },
    Initiate { token: u64, noise: [u8; NOISE_MESSAGE_BYTES] },
    Accept { token: u64, noise: [u8; NOISE_MESSAGE_BYTES] },
    Outdated { latest: u64 },
}

/// The parts of a datagram that can be read without a key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Packet<'a> {
    Handshake {
        from: NodeId,
        to: NodeId,
        handshake_packet: HandshakePacket,
        covered: &'a [u8],
        code: [u8; TAG_BYTES],
    },
    Sealed {
        index: u32,
        number: u64,
        head: &'a [u8],
        ciphertext: &'a [u8],
    },
}

/// Parses a datagram. Returns `None` if it is not in this protocol's format.
pub(crate) fn parse(bytes: &[u8]) -> Option<Packet<'_>> {
    if bytes.len() > DATAGRAM_BYTES_MAX {
        return None;
    }

    let mut r = FieldReader(bytes);
    let kind = r.u8()?;
    if kind == SEALED {
        let index = r.u32()?;
        let number = r.u64()?;
        if r.0.len() < BODY_MIN + TAG_BYTES {
            return None;
        }

        return Some(Packet::Sealed { index, number, head: &bytes[..SEALED_HEADER_BYTES], ciphertext: r.0 });
    }

    let from = NodeId(r.u32()?);
    let to = NodeId(r.u32()?);
    let handshake_packet = match kind {
        KNOCK => HandshakePacket::Knock,
        CONNECT => HandshakePacket::Connect { nonce: r.u64()? },
        READY => HandshakePacket::Ready { nonce: r.u64()?, token: r.u64()?, association: r.u64()? },
        INITIATE => HandshakePacket::Initiate { token: r.u64()?, noise: r.take()? },
        ACCEPT => HandshakePacket::Accept { token: r.u64()?, noise: r.take()? },
        OUTDATED => HandshakePacket::Outdated { latest: r.u64()? },
        _ => return None,
    };

    let code = r.take()?;
    r.0.is_empty().then_some(())?;
    Some(Packet::Handshake { from, to, handshake_packet, covered: &bytes[..bytes.len() - TAG_BYTES], code })
}

/// Encodes a handshake datagram without its authentication code, which the caller appends.
pub(crate) fn encode_handshake(from: NodeId, to: NodeId, handshake_packet: &HandshakePacket) -> Vec<u8> {
    let mut b = Vec::with_capacity(9 + 8 + NOISE_MESSAGE_BYTES + TAG_BYTES);
    let kind = match handshake_packet {
        HandshakePacket::Knock => KNOCK,
        HandshakePacket::Connect { .. } => CONNECT,
        HandshakePacket::Ready { .. } => READY,
        HandshakePacket::Initiate { .. } => INITIATE,
        HandshakePacket::Accept { .. } => ACCEPT,
        HandshakePacket::Outdated { .. } => OUTDATED,
    };

    b.push(kind);
    b.extend(from.0.to_le_bytes());
    b.extend(to.0.to_le_bytes());

    match handshake_packet {
        HandshakePacket::Knock => {}
        HandshakePacket::Connect { nonce: number } | HandshakePacket::Outdated { latest: number } => {
            b.extend(number.to_le_bytes());
        }
        HandshakePacket::Ready { nonce, token, association } => {
            for n in [nonce, token, association] {
                b.extend(n.to_le_bytes());
            }
        }
        HandshakePacket::Initiate { token, noise } | HandshakePacket::Accept { token, noise } => {
            b.extend(token.to_le_bytes());
            b.extend(noise);
        }
    }

    b
}

/// Encodes the header that precedes an encrypted body.
pub(crate) fn encrypted_header(index: u32, number: u64) -> [u8; SEALED_HEADER_BYTES] {
    let mut head = [0; SEALED_HEADER_BYTES];
    head[0] = SEALED;
    head[1..5].copy_from_slice(&index.to_le_bytes());
    head[5..].copy_from_slice(&number.to_le_bytes());
    head
}

/// The reason that a peer gives for closing an association.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The peer is stopping.
    Closing = 1,
    /// The peer has received nothing from this node for `deadtime`.
    TimedOut = 2,
    /// The peer's configuration no longer lists this node.
    Removed = 3,
    /// This node violated the protocol.
    Violation = 4,
}

/// A selective acknowledgement of segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SelectiveAck {
    /// All segments before this one have arrived.
    pub next: u64,
    /// A bitmap in which bit n means that segment `next + n` has arrived.
    pub bitmap: [u64; ACK_WORDS_MAX],
    /// The number of words in use.
    pub len: usize,
}

/// The decrypted content of a datagram.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DatagramBody<'a> {
    pub stamp: u64,
    pub echo: u64,
    pub echo_delay_us: u32,
    pub close_notice: Option<CloseReason>,
    pub sack: SelectiveAck,
    pub segment: Option<(u64, &'a [u8])>,
}

impl<'a> DatagramBody<'a> {
    /// Parses an authenticated body. Returns `None` if the peer speaks a different protocol.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut r = FieldReader(bytes);
        let stamp = r.u64()?;
        let echo = r.u64()?;
        let echo_delay_us = r.u32()?;
        let next = r.u64()?;
        let flags = r.u8()?;
        let close_notice = match flags & FLAG_CLOSE {
            0 => None,
            _ => Some(match r.u8()? {
                1 => CloseReason::Closing,
                2 => CloseReason::TimedOut,
                3 => CloseReason::Removed,
                4 => CloseReason::Violation,
                _ => return None,
            }),
        };

        let len = usize::from(flags & ACK_WORDS_MASK);
        let mut sack = SelectiveAck { next, bitmap: [0; ACK_WORDS_MAX], len };
        for word in sack.bitmap.get_mut(..len)? {
            *word = r.u64()?;
        }

        let segment = match flags & FLAG_SEGMENT {
            0 if r.0.is_empty() => None,
            0 => return None,
            _ => Some((r.u64()?, r.0)).filter(|(_, s)| !s.is_empty() && s.len() <= SEGMENT_BYTES_MAX),
        };
        if flags & FLAG_SEGMENT != 0 && segment.is_none() {
            return None;
        }

        Some(DatagramBody { stamp, echo, echo_delay_us, close_notice, sack, segment })
    }

    /// Writes the body to `out`. Returns whether all acknowledgement words fitted alongside the segment.
    pub fn write(&self, out: &mut Vec<u8>) -> bool {
        let segment_bytes = self.segment.map_or(0, |(_, bytes)| 8 + bytes.len());
        let words = self.sack.len.min(BODY_BYTES_MAX.saturating_sub(BODY_MIN + segment_bytes) / 8);
        let flag = |on, flag| if on { flag } else { 0 };
        out.clear();
        out.extend(self.stamp.to_le_bytes());
        out.extend(self.echo.to_le_bytes());
        out.extend(self.echo_delay_us.to_le_bytes());
        out.extend(self.sack.next.to_le_bytes());

        out.push(
            words as u8
                | flag(self.close_notice.is_some(), FLAG_CLOSE)
                | flag(self.segment.is_some(), FLAG_SEGMENT),
        );

        out.extend(self.close_notice.map(|reason| reason as u8));
        for word in self.sack.bitmap[..words].iter() {
            out.extend(word.to_le_bytes());
        }

        if let Some((sequence, bytes)) = self.segment {
            out.extend(sequence.to_le_bytes());
            out.extend(bytes);
        }

        words == self.sack.len
    }
}
