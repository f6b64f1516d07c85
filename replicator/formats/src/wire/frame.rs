//! A decoded header, with the sizes of the parts that follow it. All sizes are validated, so a receiver can allocate buffers
//! without further checks.

use crate::wire::algorithm_name::NAME_BYTES_MAX;
use crate::wire::auth::{CHALLENGE_BYTES, CHALLENGE_BYTES_MAX};
use crate::wire::block::{BLOCK_BYTES, SECTOR_BYTES};
use crate::wire::digest::DIGEST_BYTES_MAX;
use crate::wire::version::{BIG_HEADER, INTEGRITY};
use crate::wire::{Command, Features, SocketKind, WireError, WireFormat};

/// The size of the longest fixed part, which is SYNC_PARAM89's.
pub const FIXED_BYTES_MAX: usize = 148;

/// A packet's type and the sizes of its parts, which follow each other in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The packet type.
    pub command: Command,
    /// The volume number. It is 0 for packets that concern the connection.
    pub volume: u16,
    /// The size of the fixed fields; at most [`FIXED_BYTES_MAX`].
    pub fixed_len: u32,
    /// The size of the digest; at most [`DIGEST_BYTES_MAX`].
    pub digest: u32,
    /// The size of the data or bitmap; at most [`WireFormat::request_bytes_max`].
    pub payload: u32,
}

/// A frame, the bytes of its head, and the remaining bytes.
pub type SplitFrame<'a> = (Frame, &'a [u8], &'a [u8]);

/// The sizes of the fixed part, the digest and the payload, or a description of the valid sizes.
type PartSizes = Result<(u32, u32, u32), &'static str>;

impl Frame {
    /// Decodes a header of [`WireFormat::header_len`] bytes.
    ///
    /// # Errors
    /// The header belongs to another version, the packet type is unknown or was not negotiated, or the sizes are invalid.
    #[inline]
    pub fn decode(format: &WireFormat, socket: SocketKind, header: &[u8]) -> Result<Frame, WireError> {
        let header = format.read_header(header)?;
        let command = Command::from_code(header.code, socket);
        let command = command.ok_or(WireError::Unknown { code: header.code, socket })?;
        format.check_command(command)?;

        let parts = part_sizes(command, format, header.len);
        let length = |expected| WireError::Length { command, len: header.len, expected };
        let (fixed, digest, payload) = parts.map_err(length)?;
        Ok(Frame { command, volume: header.volume, fixed_len: fixed, digest, payload })
    }

    /// Splits the packet at the start of `bytes` into its frame, its head and the remaining bytes. `None` while the head is
    /// incomplete.
    ///
    /// # Errors
    /// As for [`Frame::decode`].
    #[inline]
    pub fn split<'a>(
        format: &WireFormat,
        socket: SocketKind,
        bytes: &'a [u8],
    ) -> Result<Option<SplitFrame<'a>>, WireError> {
        let Some((header, rest)) = bytes.split_at_checked(format.header_len()) else { return Ok(None) };
        let frame = Frame::decode(format, socket, header)?;
        Ok(rest.split_at_checked(frame.head_len()).map(|(head, rest)| (frame, head, rest)))
    }

    /// The size of the fixed part and the digest, which is what [`crate::wire::DataPacket::decode`] takes.
    pub const fn head_len(&self) -> usize {
        (self.fixed_len + self.digest) as usize
    }

    /// The packet's size without the header.
    pub const fn len(&self) -> u32 {
        self.fixed_len + self.digest + self.payload
    }

    /// Whether the packet consists only of its header.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The digest within `head`.
    pub fn digest_of<'a>(&self, head: &'a [u8]) -> &'a [u8] {
        head.get(self.fixed_len as usize..self.head_len()).unwrap_or_default()
    }
}

/// Validates the sizes of a packet's parts, and returns its length.
#[inline]
pub(crate) fn check_parts(
    command: Command,
    format: &WireFormat,
    (fixed, digest, payload): (u32, u32, u32),
) -> Result<u32, WireError> {
    let len = (fixed + digest).saturating_add(payload);
    match part_sizes(command, format, len) {
        Ok(valid) if valid == (fixed, digest, payload) => Ok(len),
        Ok(_) => Err(WireError::Length { command, len, expected: "a different digest or payload size" }),
        Err(expected) => Err(WireError::Length { command, len, expected }),
    }
}

/// A packet of fixed size.
fn exactly(len: u32, fixed: u32, expected: &'static str) -> PartSizes {
    if len == fixed { Ok((fixed, 0, 0)) } else { Err(expected) }
}

/// Fixed fields and a digest, whose length identifies the algorithm.
fn with_digest(len: u32) -> PartSizes {
    match len.checked_sub(24) {
        Some(digest @ 1..) if digest as usize <= DIGEST_BYTES_MAX => Ok((24, digest, 0)),
        _ => Err("24 bytes and a digest of 1 to 64 bytes"),
    }
}

/// Fixed fields and data, with the sender's integrity digest between them.
#[inline]
fn with_data(len: u32, fixed: u32, format: &WireFormat, max: u32, expected: &'static str) -> PartSizes {
    let digest = format.integrity.map_or(0, |algorithm| algorithm.digest_len() as u32);
    match len.checked_sub(fixed + digest) {
        Some(data) if data <= max && data.is_multiple_of(SECTOR_BYTES) => Ok((fixed, digest, data)),
        _ => Err(expected),
    }
}

#[inline]
fn part_sizes(command: Command, format: &WireFormat, len: u32) -> PartSizes {
    let version = format.version.get();
    let bitmap_max = format.bitmap_bytes_max() as u32;

    match command {
        Command::Data | Command::DataReply | Command::RsDataReply => {
            let expected = "24 bytes, a digest if data-integrity-alg is set, and whole sectors up to the maximum request size";
            with_data(len, 24, format, format.request_bytes_max(), expected)
        }
        Command::WriteSame => {
            let expected = "28 bytes, a digest if data-integrity-alg is set, and one logical block";
            with_data(len, 28, format, BLOCK_BYTES, expected)
        }
        Command::Copy => {
            let format = &format.with_integrity(None);
            with_data(
                len,
                44,
                format,
                format.request_bytes_max(),
                "44 bytes and whole sectors up to the maximum request size",
            )
        }
        Command::Trim | Command::Zeroes => exactly(len, 28, "28 bytes"),
        Command::DataRequest | Command::RsDataRequest | Command::RsThinReq | Command::OvRequest => {
            exactly(len, 24, "24 bytes")
        }
        Command::CsumRsRequest | Command::OvReply => with_digest(len),
        Command::OutOfSync | Command::RsDeallocated => exactly(len, 16, "16 bytes"),
        Command::Bitmap if len <= bitmap_max && len.is_multiple_of(8) => Ok((0, 0, len)),
        Command::Bitmap => Err("a multiple of 8 bytes, at most 4096 including the header"),
        Command::CompressedBitmap | Command::IntegrityReport if (2..=bitmap_max).contains(&len) => {
            Ok((0, 0, len))
        }
        Command::CompressedBitmap | Command::IntegrityReport => {
            Err("at least 2 bytes, and at most 4096 including the header")
        }
        Command::SyncParam if version < 88 => exactly(len, 4, "4 bytes"),
        Command::SyncParam if (5..=4 + NAME_BYTES_MAX as u32).contains(&len) => Ok((len, 0, 0)),
        Command::SyncParam => Err("4 bytes and a name of 1 to 64 bytes"),
        Command::SyncParam89 if version < BIG_HEADER => exactly(len, 132, "132 bytes"),
        Command::SyncParam89 => exactly(len, 148, "148 bytes"),
        Command::Protocol | Command::ProtocolUpdate if version < INTEGRITY => exactly(len, 24, "24 bytes"),
        Command::Protocol | Command::ProtocolUpdate if (25..=24 + NAME_BYTES_MAX as u32).contains(&len) => {
            Ok((len, 0, 0))
        }
        Command::Protocol | Command::ProtocolUpdate => Err("24 bytes and a name of 1 to 64 bytes"),
        Command::Uuids => exactly(len, 48, "48 bytes"),
        Command::Sizes if format.features.has(Features::WSAME) => {
            exactly(len, 56, "56 bytes, because the feature WSAME was negotiated")
        }
        Command::Sizes => exactly(len, 32, "32 bytes, because the feature WSAME was not negotiated"),
        Command::AuthChallenge if (CHALLENGE_BYTES..=CHALLENGE_BYTES_MAX).contains(&(len as usize)) => {
            Ok((len, 0, 0))
        }
        Command::AuthChallenge => Err("64 to 128 bytes"),
        Command::AuthResponse if (1..=DIGEST_BYTES_MAX).contains(&(len as usize)) => Ok((len, 0, 0)),
        Command::AuthResponse => Err("1 to 64 bytes"),
        Command::UnplugRemote | Command::Ping | Command::PingAck => exactly(len, 0, "0 bytes"),
        Command::State | Command::StateChgReply | Command::ConnStChgReply => exactly(len, 4, "4 bytes"),
        Command::Barrier
        | Command::BarrierAck
        | Command::SyncUuid
        | Command::StateChgReq
        | Command::ConnStChgReq
        | Command::DelayProbe => exactly(len, 8, "8 bytes"),
        Command::RecvAck
        | Command::WriteAck
        | Command::RsWriteAck
        | Command::Superseded
        | Command::RetryWrite
        | Command::NegAck
        | Command::NegDreply
        | Command::NegRsDreply
        | Command::RsIsInSync
        | Command::RsCancel
        | Command::OvResult => exactly(len, 24, "24 bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::wire_format::RawHeader;
    use crate::wire::{Algorithm, ProtocolVersion};

    fn decode(format: &WireFormat, command: Command, len: u32) -> Result<Frame, WireError> {
        let mut bytes = [0; 16];
        let header = RawHeader { volume: 0, code: command.code(), len };
        let n = format.write_header(header, &mut bytes).unwrap();
        let socket = [SocketKind::Data, SocketKind::Meta];
        let socket = socket.into_iter().find(|&s| Command::from_code(command.code(), s).is_some());

        Frame::decode(format, socket.unwrap(), &bytes[..n])
    }

    #[test]
    fn decoded_frame_lengths_never_exceed_buffer_limits() {
        for version in 86..=101 {
            for integrity in [None, Some(Algorithm::Sha512)] {
                let format = WireFormat::new(ProtocolVersion::new(version).unwrap(), Features::ALL);
                let format = format.with_integrity(integrity);

                for command in Command::ALL {
                    let mut lens: Vec<u32> = (0..300).collect();
                    lens.extend([4064, 4080, 4088, 4096, 32_792, 65_535]);

                    if version >= 100 {
                        lens.extend([(1 << 20) + 24, (1 << 20) + 88, (1 << 20) + 536, u32::MAX]);
                    }

                    for len in lens {
                        let Ok(frame) = decode(&format, command, len) else { continue };
                        assert_eq!(frame.len(), len);
                        assert!(frame.fixed_len as usize <= FIXED_BYTES_MAX && frame.digest <= 64);
                        assert!(frame.payload <= format.request_bytes_max());
                    }
                }
            }
        }
    }

    #[test]
    fn frame_splits_once_header_and_fixed_fields_have_arrived() {
        let format = WireFormat::new(ProtocolVersion::MAX, Features::ALL);
        let mut stream = vec![0; 16 + 24 + 512];
        let mut header = [0; 16];
        format.write_header(RawHeader { volume: 2, code: 0, len: 24 + 512 }, &mut header).unwrap();
        stream[..16].copy_from_slice(&header);

        for len in 0..stream.len() {
            let split = Frame::split(&format, SocketKind::Data, &stream[..len]).unwrap();
            let rest = split.map(|(frame, head, rest)| (frame.volume, head.len(), rest.len()));
            assert_eq!(rest, len.checked_sub(40).map(|rest| (2, 24, rest)));
        }

        assert!(Frame::split(&format, SocketKind::Meta, &stream).is_err());
    }

    #[test]
    fn digest_is_between_fixed_fields_and_payload() {
        let format =
            WireFormat::new(ProtocolVersion::MAX, Features::ALL).with_integrity(Some(Algorithm::Sha1));
        let frame = decode(&format, Command::Data, 24 + 20 + 4096).unwrap();
        assert_eq!((frame.fixed_len, frame.digest, frame.payload), (24, 20, 4096));
        assert!(decode(&format, Command::Data, 24 + 4096).is_err(), "no digest");

        let zeroes = decode(&format, Command::Zeroes, 28).unwrap();
        assert_eq!((zeroes.digest, zeroes.payload), (0, 0), "a packet without data has no digest");

        let old = WireFormat::new(ProtocolVersion::MIN, Features::NONE).with_integrity(Some(Algorithm::Sha1));
        assert_eq!(decode(&old, Command::Data, 24 + 4096).unwrap().digest, 0);
    }

    #[test]
    fn valid_packet_lengths_depend_on_version() {
        let check = |version, features, command, len: u32, is_valid: bool| {
            let format = WireFormat::new(ProtocolVersion::new(version).unwrap(), features);
            assert_eq!(decode(&format, command, len).is_ok(), is_valid, "{command} {len} in {version}");
        };

        let none = Features::NONE;
        let all = Features::ALL;
        check(86, none, Command::Protocol, 24, true);
        check(86, none, Command::Protocol, 25, false);
        check(87, none, Command::Protocol, 24, false);
        check(87, none, Command::Protocol, 25, true);
        check(87, none, Command::SyncParam, 4, true);
        check(88, none, Command::SyncParam, 4, false);
        check(88, none, Command::SyncParam, 8, true);
        check(94, none, Command::SyncParam89, 132, true);
        check(95, none, Command::SyncParam89, 148, true);
        check(101, none, Command::Sizes, 32, true);
        check(101, all, Command::Sizes, 32, false);
        check(101, all, Command::Sizes, 56, true);
        check(94, none, Command::Data, 24 + 32 * 1024, true);
        check(94, none, Command::Data, 24 + 33 * 1024, false);
        check(99, none, Command::Data, 24 + 128 * 1024, true);
        check(99, none, Command::Data, 24 + 129 * 1024, false);
        check(100, none, Command::Bitmap, 4080, true);
        check(100, none, Command::Bitmap, 4088, false);
        check(99, none, Command::Bitmap, 4088, true);

        let refused = decode(&WireFormat::new(ProtocolVersion::MAX, all), Command::State, 5).unwrap_err();
        assert_eq!(refused.to_string(), "STATE: invalid length of 5 bytes, expected 4 bytes");
    }
}
