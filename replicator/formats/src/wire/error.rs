//! Errors in decoding a peer's packets or in encoding packets for it.

use crate::wire::{Command, ProtocolVersion, SocketKind};

/// A protocol error. The stream is unusable afterwards, so the connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A header has the wrong magic number.
    #[error("invalid header magic {found:#010x}: expected {expected}")]
    Magic {
        /// The received value.
        found: u32,
        /// The valid values.
        expected: &'static str,
    },
    /// Reserved bytes of a header are not zero.
    #[error("invalid header padding {found:#010x}: expected 0")]
    Padding {
        /// The received value.
        found: u32,
    },
    /// The packet type is not defined for this socket.
    #[error("unknown packet type {code:#06x} on the {socket} socket")]
    Unknown {
        /// Its number.
        code: u16,
        /// The socket on which it arrived.
        socket: SocketKind,
    },
    /// The packet type needs a version or feature that was not negotiated.
    #[error("{command} requires {needs}, which was not negotiated")]
    NotNegotiated {
        /// The packet.
        command: Command,
        /// The feature or the version.
        needs: &'static str,
    },
    /// The length is invalid for the packet type.
    #[error("{command}: invalid length of {len} bytes, expected {expected}")]
    Length {
        /// The packet.
        command: Command,
        /// The length in its header.
        len: u32,
        /// The valid lengths.
        expected: &'static str,
    },
    /// A decoder was given more or fewer bytes than the header announced.
    #[error("{command}: got {actual} bytes, expected {expected}")]
    HeadLength {
        /// The packet.
        command: Command,
        /// The number of bytes given.
        actual: usize,
        /// The number of bytes expected.
        expected: usize,
    },
    /// A field has an invalid value.
    #[error("{command}: invalid {field} {value:#x}, expected {expected}")]
    Field {
        /// The packet.
        command: Command,
        /// The field.
        field: &'static str,
        /// The received value.
        value: u64,
        /// The valid values.
        expected: &'static str,
    },
    /// A volume other than 0 requires version 100.
    #[error("cannot address volume {volume}: protocol version {version} supports only volume 0")]
    Volume {
        /// The volume.
        volume: u16,
        /// The agreed version.
        version: ProtocolVersion,
    },
}
