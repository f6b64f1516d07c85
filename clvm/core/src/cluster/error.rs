//! Why a request cannot be broadcast.

/// The maximum number of outstanding requests from this node.
pub const PENDING_REQUESTS_MAX: usize = 256;

/// The reason why a request was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BroadcastError {
    /// The node has no quorum or is being fenced.
    #[error("this node's cluster partition has no quorum")]
    Inactive,
    /// [`PENDING_REQUESTS_MAX`] requests are already outstanding.
    #[error("too many volume group changes: {PENDING_REQUESTS_MAX} are already in progress on this node")]
    TooManyPending,
    /// The names do not fit in one message.
    #[error("too many names to fit in one cluster message")]
    TooLong,
}
