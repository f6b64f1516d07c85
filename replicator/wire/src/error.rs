//! Errors in decoding a peer's packets or in encoding packets for it.

use crate::{Command, ProtocolVersion, SocketKind};

/// A protocol error. The stream is unusable afterwards, so the connection must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A header has the wrong magic number.
    #[error("a header begins with {found:#010x}; {expected} would be right")]
    Magic {
        /// The received value.
        found: u32,
        /// The valid values.
        expected: &'static str,
    },
    /// Reserved bytes of a header are not zero.
    #[error("the last four bytes of a header are {found:#010x}; 0 would be right")]
    Padding {
        /// The received value.
        found: u32,
    },
    /// The packet type is not defined for this socket.
    #[error("packet {code:#06x} is none of the {socket} socket")]
    Unknown {
        /// Its number.
        code: u16,
        /// The socket on which it arrived.
        socket: SocketKind,
    },
    /// The packet type needs a version or feature that was not negotiated.
    #[error("{command} needs {needs}, which was not agreed on")]
    NotAgreed {
        /// The packet.
        command: Command,
        /// The feature or the version.
        needs: &'static str,
    },
    /// The length is invalid for the packet type.
    #[error("{command} with {len} bytes; {expected} would be right")]
    Length {
        /// The packet.
        command: Command,
        /// The length in its header.
        len: u32,
        /// The valid lengths.
        expected: &'static str,
    },
    /// A decoder was given more or fewer bytes than the header announced.
    #[error("{command}: {given} bytes were given in place of {expected}")]
    Given {
        /// The packet.
        command: Command,
        /// The number of bytes given.
        given: usize,
        /// The number of bytes expected.
        expected: usize,
    },
    /// A field has an invalid value.
    #[error("{command}: {field} is {value:#x}; {expected} would be right")]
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
    #[error("volume {volume} cannot be named in version {version}; volume 0 alone can")]
    Volume {
        /// The volume.
        volume: u16,
        /// The agreed version.
        version: ProtocolVersion,
    },
}
