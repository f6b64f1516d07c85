//! The negotiated protocol parameters, and the headers and limits that follow from them.

use crate::wire::digest::Algorithm;
use crate::wire::version::{BIG_HEADER, OUT_OF_SYNC, VOLUMES};
use crate::wire::{Command, Features, ProtocolVersion, WireError};

pub(crate) const MAGIC_80: u32 = 0x8374_0267;
const MAGIC_95: u16 = 0x835a;
const MAGIC_100: u32 = 0x8620_ec20;

/// The size of the longest header.
pub const HEADER_MAX: usize = 16;
/// The maximum packet size with header 80. A larger packet needs header 95.
const HEADER_80_BYTES_MAX: u32 = 32 * 1024;
/// The maximum size of a bitmap packet, including its header.
pub const BITMAP_PACKET_MAX: usize = 4096;
/// The maximum data size of one write, read or resync request.
pub const REQUEST_BYTES_MAX: u32 = 1024 * 1024;
/// The maximum range of one discard, ZEROES or WSAME.
pub const DISCARD_BYTES_MAX: u32 = 128 * 1024 * 1024;

/// A header format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HeaderForm {
    /// 8 bytes, for at most 32 KiB. Used for all packets until FEATURES has been answered, and for all packets up to version 94.
    H80,
    /// 8 bytes. Used for larger packets in versions 95 to 99, alongside [`HeaderForm::H80`].
    H95,
    /// 16 bytes, including a volume number. Used for all packets from version 100 on.
    H100,
}

/// The negotiated packet format for one direction. The sender's algorithm determines the integrity digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireFormat {
    /// The version.
    pub version: ProtocolVersion,
    /// The features that both nodes support.
    pub features: Features,
    /// The sender's data-integrity-alg.
    pub integrity: Option<Algorithm>,
}

/// A raw header whose packet type has not been checked yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RawHeader {
    pub(crate) volume: u16,
    pub(crate) code: u16,
    pub(crate) len: u32,
}

impl WireFormat {
    /// Rejects a packet type that the negotiated version or features lack.
    #[inline]
    pub(crate) fn check_command(&self, command: Command) -> Result<(), WireError> {
        match command.missing_requirement(self.version.get(), self.features) {
            None => Ok(()),
            Some(needs) => Err(WireError::NotNegotiated { command, needs }),
        }
    }

    /// Creates a format without integrity digests.
    pub const fn new(version: ProtocolVersion, features: Features) -> Self {
        WireFormat { version, features, integrity: None }
    }

    /// Sets the sender's data-integrity-alg. Versions before 87 have no integrity digests.
    #[must_use]
    pub const fn with_integrity(self, integrity: Option<Algorithm>) -> Self {
        let is_supported = self.version.get() >= crate::wire::version::INTEGRITY;
        WireFormat { integrity: if is_supported { integrity } else { None }, ..self }
    }

    /// The size of each header.
    pub const fn header_len(&self) -> usize {
        if self.version.get() >= VOLUMES { 16 } else { 8 }
    }

    /// The header format for a packet with `len` bytes after the header.
    pub const fn header_form(&self, len: u32) -> HeaderForm {
        match self.version.get() {
            VOLUMES.. => HeaderForm::H100,
            BIG_HEADER.. if len > HEADER_80_BYTES_MAX => HeaderForm::H95,
            _ => HeaderForm::H80,
        }
    }

    /// The maximum data size of one write, read or resync request.
    pub const fn request_bytes_max(&self) -> u32 {
        match self.version.get() {
            VOLUMES.. => REQUEST_BYTES_MAX,
            BIG_HEADER.. => 128 * 1024,
            _ => HEADER_80_BYTES_MAX,
        }
    }

    /// Whether the version has `OUT_OF_SYNC`. That packet tells the peer that a block was written but not replicated.
    pub const fn has_out_of_sync(&self) -> bool {
        self.version.get() >= OUT_OF_SYNC
    }

    /// Whether disconnecting has dedicated packets. Otherwise, it is requested like a volume's state change.
    pub const fn has_connection_changes(&self) -> bool {
        self.version.get() >= VOLUMES
    }

    /// The maximum range of one discard.
    pub const fn discard_bytes_max(&self) -> u32 {
        if self.features.has(Features::WSAME) { DISCARD_BYTES_MAX } else { 4 * 1024 * 1024 }
    }

    /// The maximum bitmap payload of one packet.
    pub const fn bitmap_bytes_max(&self) -> usize {
        BITMAP_PACKET_MAX - self.header_len()
    }

    /// Reads a header of [`WireFormat::header_len`] bytes.
    #[inline]
    pub(crate) fn read_header(&self, bytes: &[u8]) -> Result<RawHeader, WireError> {
        if let Ok(&[m0, m1, m2, m3, v0, v1, c0, c1, l0, l1, l2, l3, pad @ ..]) = <&[u8; 16]>::try_from(bytes)
        {
            let magic = u32::from_be_bytes([m0, m1, m2, m3]);
            if magic != MAGIC_100 {
                return Err(WireError::Magic { found: magic, expected: "0x8620ec20 (header 100)" });
            }

            let pad = u32::from_be_bytes(pad);
            if pad != 0 {
                return Err(WireError::Padding { found: pad });
            }

            return Ok(RawHeader {
                volume: u16::from_be_bytes([v0, v1]),
                code: u16::from_be_bytes([c0, c1]),
                len: u32::from_be_bytes([l0, l1, l2, l3]),
            });
        }

        let Ok(&[m0, m1, a0, a1, b0, b1, c0, c1]) = <&[u8; 8]>::try_from(bytes) else {
            return Err(WireError::Magic { found: 0, expected: "a header of 8 or 16 bytes" });
        };

        let big = self.version.get() >= BIG_HEADER;
        if big && u16::from_be_bytes([m0, m1]) == MAGIC_95 {
            let len = u32::from_be_bytes([b0, b1, c0, c1]);
            return Ok(RawHeader { volume: 0, code: u16::from_be_bytes([a0, a1]), len });
        }

        let magic = u32::from_be_bytes([m0, m1, a0, a1]);
        if magic != MAGIC_80 {
            let expected =
                if big { "0x83740267 (header 80) or 0x835a (header 95)" } else { "0x83740267 (header 80)" };
            return Err(WireError::Magic { found: magic, expected });
        }

        let len = u32::from(u16::from_be_bytes([c0, c1]));
        Ok(RawHeader { volume: 0, code: u16::from_be_bytes([b0, b1]), len })
    }

    /// Writes a header and returns its size. The rest of `out` is unchanged.
    #[inline]
    pub(crate) fn write_header(
        &self,
        header: RawHeader,
        out: &mut [u8; HEADER_MAX],
    ) -> Result<usize, WireError> {
        let RawHeader { volume, code, len } = header;
        let form = self.header_form(len);
        if volume != 0 && form != HeaderForm::H100 {
            return Err(WireError::Volume { volume, version: self.version });
        }

        let code = code.to_be_bytes();
        let len = len.to_be_bytes();

        match form {
            HeaderForm::H80 => {
                out[..4].copy_from_slice(&MAGIC_80.to_be_bytes());
                out[4..6].copy_from_slice(&code);
                out[6..8].copy_from_slice(&len[2..]);
            }
            HeaderForm::H95 => {
                out[..2].copy_from_slice(&MAGIC_95.to_be_bytes());
                out[2..4].copy_from_slice(&code);
                out[4..8].copy_from_slice(&len);
            }
            HeaderForm::H100 => {
                out[..4].copy_from_slice(&MAGIC_100.to_be_bytes());
                out[4..6].copy_from_slice(&volume.to_be_bytes());
                out[6..8].copy_from_slice(&code);
                out[8..12].copy_from_slice(&len);
                out[12..16].fill(0);
            }
        }

        Ok(self.header_len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire_format(version: u32) -> WireFormat {
        WireFormat::new(ProtocolVersion::new(version).unwrap(), Features::ALL)
    }

    fn encoded_header(version: u32, header: RawHeader) -> Vec<u8> {
        let mut out = [0xa5; HEADER_MAX];
        let len = wire_format(version).write_header(header, &mut out).unwrap();
        out[..len].to_vec()
    }

    #[test]
    fn header_format_depends_on_version_and_length() {
        let small = RawHeader { volume: 0, code: 0x16, len: 24 };
        let large = RawHeader { volume: 0, code: 0, len: 65_560 };
        let cases: [(u32, RawHeader, &[u8]); 5] = [
            (86, small, &[0x83, 0x74, 0x02, 0x67, 0, 0x16, 0, 24]),
            (95, small, &[0x83, 0x74, 0x02, 0x67, 0, 0x16, 0, 24]),
            (99, large, &[0x83, 0x5a, 0, 0, 0, 1, 0, 24]),
            (100, small, &[0x86, 0x20, 0xec, 0x20, 0, 0, 0, 0x16, 0, 0, 0, 24, 0, 0, 0, 0]),
            (101, large, &[0x86, 0x20, 0xec, 0x20, 0, 0, 0, 0, 0, 1, 0, 24, 0, 0, 0, 0]),
        ];

        for (version, header, bytes) in cases {
            assert_eq!(encoded_header(version, header), bytes, "version {version}");
            assert_eq!(wire_format(version).read_header(bytes), Ok(header), "version {version}");
        }
    }

    #[test]
    fn headers_of_other_versions_are_refused() {
        let read = |version, bytes: &[u8]| wire_format(version).read_header(bytes).unwrap_err().to_string();
        let big = encoded_header(95, RawHeader { volume: 0, code: 0, len: 65_560 });
        let refused = "invalid header magic 0x835a0000: expected 0x83740267 (header 80)";
        assert_eq!(read(94, &big), refused);

        let mut last = encoded_header(101, RawHeader { volume: 3, code: 0, len: 4 });
        last[15] = 1;
        assert_eq!(read(101, &last), "invalid header padding 0x00000001: expected 0");

        last[0] = 0;
        assert_eq!(read(101, &last), "invalid header magic 0x0020ec20: expected 0x8620ec20 (header 100)");

        let volume = wire_format(99).write_header(RawHeader { volume: 1, code: 0, len: 0 }, &mut [0; 16]);
        let refused = "cannot address volume 1: protocol version 99 supports only volume 0";
        assert_eq!(volume.unwrap_err().to_string(), refused);
    }

    #[test]
    fn unnegotiated_command_is_rejected_with_reason() {
        let old = WireFormat::new(ProtocolVersion::new(94).unwrap(), Features::ALL);
        let refused = old.check_command(Command::OutOfSync).unwrap_err();
        assert_eq!(refused.to_string(), "OUT_OF_SYNC requires version 96, which was not negotiated");
        assert!(
            old.check_command(Command::SyncParam).is_err() && old.check_command(Command::SyncParam89).is_ok()
        );

        let plain = WireFormat::new(ProtocolVersion::MAX, Features::TRIM);
        assert!(plain.check_command(Command::Trim).is_ok());

        let refused = plain.check_command(Command::Zeroes).unwrap_err();
        assert_eq!(refused.to_string(), "ZEROES requires the feature WZEROES, which was not negotiated");
    }
}
