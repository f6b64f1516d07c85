//! Protocol-level reasons to drop a connection.

use std::time::Duration;

use crate::nbd::wire::MalformedMessage;

/// Why the client cannot use its connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A reply cannot be parsed.
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    /// A reply matches no command in flight.
    #[error("the server sent a reply that matches no request")]
    UnexpectedReply,
    /// Data arrives for a read that is no longer in flight.
    #[error("the server sent data for a read that is no longer in flight")]
    UnexpectedData,
    /// The server replied with `ESHUTDOWN`.
    #[error("the server is shutting down")]
    ShuttingDown,
    /// A command has had no reply for this long.
    #[error("the server has not replied for {0:?}")]
    TimedOut(Duration),
    /// The export has a different size than on the previous connection.
    #[error("the export's size changed from {old} to {new} bytes")]
    SizeChanged {
        /// The previous size in bytes.
        old: u64,
        /// The current size in bytes.
        new: u64,
    },
    /// The export's flags are incompatible with those on the previous connection.
    #[error("the export's flags changed from {old:#x} to {new:#x}")]
    FlagsChanged {
        /// The previous transmission flags.
        old: u16,
        /// The current transmission flags.
        new: u16,
    },
    /// The export's block sizes are stricter than on the previous connection.
    #[error("the export's block sizes changed")]
    BlockSizesChanged,
}
