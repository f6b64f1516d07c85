//! The transmission phase of the NBD protocol (NetworkBlockDevice/nbd, doc/proto.md), with simple replies: for clients and servers.

use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The size of a request header.
pub const REQUEST_BYTES: usize = 28;
/// The size of a reply header.
pub const REPLY_BYTES: usize = 16;
/// The maximum size of a READ or WRITE: the kernel's own limit (`blk_queue_max_hw_sectors` in drivers/block/nbd.c).
pub const TRANSFER_BYTES_MAX: u32 = 32 << 20;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const FLAG_FUA: u16 = 1 << 0;
const FLAG_NO_HOLE: u16 = 1 << 1;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RequestBytes {
    magic: U32,
    flags: U16,
    kind: U16,
    cookie: U64,
    offset: U64,
    len: U32,
}

const _: () = assert!(size_of::<RequestBytes>() == REQUEST_BYTES);

/// The command of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NbdCommand {
    /// Reads data.
    Read,
    /// Writes the data that follows the header.
    Write {
        /// Whether the data must be on stable storage before the reply.
        fua: bool,
    },
    /// Ends the connection. No reply is expected.
    Disconnect,
    /// Flushes completed writes to stable storage.
    Flush,
    /// Discards a range.
    Trim,
    /// Zeroes a range.
    WriteZeroes {
        /// Whether the range's space may be freed.
        unmap: bool,
    },
    /// A command that was not negotiated.
    Other(u16),
}

/// A request header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    /// The request's ID, which the reply repeats.
    pub cookie: u64,
    /// The command.
    pub kind: NbdCommand,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub len: u32,
}

/// The error for an invalid request or reply, after which the connection is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer sent a malformed NBD message")]
pub struct MalformedMessage;

/// Parses a request header.
pub fn parse(bytes: &[u8; REQUEST_BYTES]) -> Result<RequestHeader, MalformedMessage> {
    let r = RequestBytes::read_from_bytes(bytes).map_err(|_| MalformedMessage)?;
    if r.magic.get() != REQUEST_MAGIC {
        return Err(MalformedMessage);
    }

    let flags = r.flags.get();
    let kind = match r.kind.get() {
        0 => NbdCommand::Read,
        1 => NbdCommand::Write { fua: flags & FLAG_FUA != 0 },
        2 => NbdCommand::Disconnect,
        3 => NbdCommand::Flush,
        4 => NbdCommand::Trim,
        6 => NbdCommand::WriteZeroes { unmap: flags & FLAG_NO_HOLE == 0 },
        other => NbdCommand::Other(other),
    };

    if matches!(kind, NbdCommand::Read | NbdCommand::Write { .. }) && r.len.get() > TRANSFER_BYTES_MAX {
        return Err(MalformedMessage);
    }

    Ok(RequestHeader { cookie: r.cookie.get(), kind, offset: r.offset.get(), len: r.len.get() })
}

/// Encodes a request header.
pub fn request(header: RequestHeader) -> [u8; REQUEST_BYTES] {
    let (kind, flags) = match header.kind {
        NbdCommand::Read => (0, 0),
        NbdCommand::Write { fua } => (1, if fua { FLAG_FUA } else { 0 }),
        NbdCommand::Disconnect => (2, 0),
        NbdCommand::Flush => (3, 0),
        NbdCommand::Trim => (4, 0),
        NbdCommand::WriteZeroes { unmap } => (6, if unmap { 0 } else { FLAG_NO_HOLE }),
        NbdCommand::Other(other) => (other, 0),
    };
    zerocopy::transmute!(RequestBytes {
        magic: REQUEST_MAGIC.into(),
        flags: flags.into(),
        kind: kind.into(),
        cookie: header.cookie.into(),
        offset: header.offset.into(),
        len: header.len.into(),
    })
}

/// Parses a reply header into its cookie and its error number, which is 0 on success.
pub fn parse_reply(bytes: &[u8; REPLY_BYTES]) -> Result<(u64, u32), MalformedMessage> {
    let whole = u128::from_be_bytes(*bytes);
    if (whole >> 96) as u32 == REPLY_MAGIC {
        Ok((whole as u64, (whole >> 64) as u32))
    } else {
        Err(MalformedMessage)
    }
}

/// Encodes a reply header. `errno` is 0 on success.
pub fn reply(cookie: u64, errno: i32) -> [u8; REPLY_BYTES] {
    let mut bytes = [0; REPLY_BYTES];
    bytes[..4].copy_from_slice(&REPLY_MAGIC.to_be_bytes());
    bytes[4..8].copy_from_slice(&errno.to_be_bytes());
    bytes[8..].copy_from_slice(&cookie.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(magic: u32, flags: u16, kind: u16, len: u32) -> [u8; REQUEST_BYTES] {
        let r = RequestBytes {
            magic: magic.into(),
            flags: flags.into(),
            kind: kind.into(),
            cookie: 7.into(),
            offset: 4096.into(),
            len: len.into(),
        };
        r.as_bytes().try_into().unwrap()
    }

    #[test]
    fn requests_parse_and_replies_echo_cookie() {
        let write = parse(&bytes(REQUEST_MAGIC, 1, 1, 512)).unwrap();
        assert_eq!(
            write,
            RequestHeader { cookie: 7, kind: NbdCommand::Write { fua: true }, offset: 4096, len: 512 }
        );
        assert!(parse(&bytes(REQUEST_MAGIC, 0, 0, TRANSFER_BYTES_MAX + 1)).is_err());
        assert!(parse(&bytes(1, 0, 0, 512)).is_err());
        assert_eq!(parse(&bytes(REQUEST_MAGIC, 0, 9, 0)).unwrap().kind, NbdCommand::Other(9));
        assert_eq!(reply(7, 5), [0x67, 0x44, 0x66, 0x98, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(parse_reply(&reply(7, 5)), Ok((7, 5)));
        assert_eq!(request(write), bytes(REQUEST_MAGIC, 1, 1, 512));
    }

    proptest! {
        #[test]
        fn arbitrary_request_is_rejected_or_within_size_limit(mut raw: [u8; REQUEST_BYTES], real: bool) {
            if real {
                raw[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
            }
            if let Ok(RequestHeader { kind: NbdCommand::Read | NbdCommand::Write { .. }, len, .. }) = parse(&raw) {
                prop_assert!(len <= TRANSFER_BYTES_MAX);
            }
        }
    }
}
