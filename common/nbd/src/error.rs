//! Protocol-level reasons to drop a connection.

use std::time::Duration;

use crate::wire::MalformedMessage;

/// Why the client cannot use its connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A reply cannot be parsed.
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    /// A reply matches no command in flight.
    #[error("the server answered what was not asked")]
    UnexpectedReply,
    /// Data arrives for a read that is no longer in flight.
    #[error("the server sent data that nobody waits for")]
    UnexpectedData,
    /// The server replied with `ESHUTDOWN`.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// A command has had no reply for this long.
    #[error("the server has not answered for {0:?}")]
    TimedOut(Duration),
    /// The export has a different size than on the previous connection.
    #[error("the export has {new} bytes now, and had {old}")]
    SizeChanged {
        /// The previous size in bytes.
        old: u64,
        /// The current size in bytes.
        new: u64,
    },
    /// The export's flags are incompatible with those on the previous connection.
    #[error("the export has the flags {new:#x} now, and had {old:#x}")]
    FlagsChanged {
        /// The previous transmission flags.
        old: u16,
        /// The current transmission flags.
        new: u16,
    },
    /// The export's block sizes are stricter than on the previous connection.
    #[error("the export has other block sizes now")]
    BlockSizesChanged,
}
