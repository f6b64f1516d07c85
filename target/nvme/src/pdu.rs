//! The headers of the PDUs that a host sends (NVMe/TCP 1.0, 3.6).

use crate::entry::{Entry, field, le16, le32};

pub(crate) const DIGEST_BYTES: usize = 4;
pub(crate) const HEADER_DIGEST_FLAG: u8 = 1;
pub(crate) const DATA_DIGEST_FLAG: u8 = 2;
/// The size of ICReq and ICResp, and of the longest header.
pub(crate) const INITIALIZATION_BYTES: usize = 128;

const COMMON_BYTES: usize = 8;

/// What ICReq has negotiated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Format {
    pub has_header_digest: bool,
    pub has_data_digest: bool,
    /// The host's HPDA: data for it starts at a multiple of this number of dwords plus one.
    pub alignment: u8,
}

/// A fatal error, which ends the connection with C2HTermReq.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("the header field at byte {0} is invalid")]
    HeaderField(u32),
    #[error("a PDU came out of sequence")]
    Sequence,
    #[error("a header digest is wrong")]
    HeaderDigest,
    #[error("data lies outside the requested range")]
    DataOutOfRange,
    #[error("a PDU has too much data")]
    DataLimit,
    #[error("the parameter at byte {0} is not supported")]
    Unsupported(u32),
}

impl Violation {
    /// The fatal error status, and its information.
    pub fn code(self) -> (u16, u32) {
        match self {
            Violation::HeaderField(at) => (1, at),
            Violation::Sequence => (2, 0),
            Violation::HeaderDigest => (3, 0),
            Violation::DataOutOfRange => (4, 0),
            Violation::DataLimit => (5, 0),
            Violation::Unsupported(at) => (6, at),
        }
    }
}

pub(crate) enum Pdu {
    /// ICReq.
    Initialize(Format),
    /// H2CTermReq, with its status.
    Terminate(u16),
    /// CapsuleCmd.
    Command(Entry),
    /// H2CData.
    Data { command: u16, tag: u16, offset: u32 },
}

pub(crate) struct Header {
    pub pdu: Pdu,
    /// The bytes before the data, including the digest and the padding.
    pub len: usize,
    pub data_len: u32,
}

/// Parses the header at the start of `bytes`. Returns `None` if it has not arrived completely.
#[inline]
pub(crate) fn parse(bytes: &[u8], format: Format) -> Result<Option<Header>, Violation> {
    let Some(&[kind, flags, header_len, data_offset, ..]) = bytes.first_chunk::<COMMON_BYTES>() else {
        return Ok(None);
    };
    let (header_len, total) = (usize::from(header_len), le32(bytes, 4) as usize);

    let expected_len = match kind {
        0 => INITIALIZATION_BYTES,
        2 | 6 => 24,
        4 => 72,
        _ => return Err(Violation::HeaderField(0)),
    };
    if header_len != expected_len {
        return Err(Violation::HeaderField(2));
    }
    if kind < 4 {
        return parse_without_digests(bytes, header_len, total);
    }

    if (flags & HEADER_DIGEST_FLAG != 0) != format.has_header_digest {
        return Err(Violation::HeaderField(1));
    }
    let digest_end = header_len + if format.has_header_digest { DIGEST_BYTES } else { 0 };
    let Some(header) = bytes.get(..digest_end) else { return Ok(None) };
    if format.has_header_digest && crc32c::crc32c(&header[..header_len]) != le32(header, header_len) {
        return Err(Violation::HeaderDigest);
    }

    let (len, data_len) = if total == digest_end {
        (digest_end, 0)
    } else {
        (usize::from(data_offset), data_len(total, flags, usize::from(data_offset), digest_end, format)?)
    };
    if bytes.len() < len {
        return Ok(None);
    }

    let pdu = match kind {
        4 => Pdu::Command(Entry(field(header, COMMON_BYTES))),
        _ if data_len == 0 || le32(header, 16) != data_len => return Err(Violation::HeaderField(16)),
        _ => Pdu::Data { command: le16(header, 8), tag: le16(header, 10), offset: le32(header, 12) },
    };
    Ok(Some(Header { pdu, len, data_len }))
}

#[inline]
fn data_len(
    total: usize,
    flags: u8,
    offset: usize,
    header_len: usize,
    format: Format,
) -> Result<u32, Violation> {
    if (flags & DATA_DIGEST_FLAG != 0) != format.has_data_digest {
        return Err(Violation::HeaderField(1));
    }

    let overhead = offset + if format.has_data_digest { DIGEST_BYTES } else { 0 };
    if total <= overhead.max(header_len) {
        return Err(Violation::HeaderField(4));
    }
    if offset < header_len {
        return Err(Violation::HeaderField(3));
    }

    Ok((total - overhead) as u32)
}

#[cold]
fn parse_without_digests(bytes: &[u8], len: usize, total: usize) -> Result<Option<Header>, Violation> {
    let Some(header) = bytes.get(..len) else { return Ok(None) };

    let pdu = match *header {
        [2, ..] => Pdu::Terminate(le16(header, 8)),
        _ if total != INITIALIZATION_BYTES => return Err(Violation::HeaderField(4)),
        _ if le16(header, 8) != 0 => return Err(Violation::Unsupported(8)),
        _ if header[10] > 31 => return Err(Violation::HeaderField(10)),
        _ => Pdu::Initialize(Format {
            has_header_digest: header[11] & HEADER_DIGEST_FLAG != 0,
            has_data_digest: header[11] & DATA_DIGEST_FLAG != 0,
            alignment: header[10],
        }),
    };
    Ok(Some(Header { pdu, len, data_len: 0 }))
}
