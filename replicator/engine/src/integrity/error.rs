//! The errors of requests about checksums.

use reactor::ReactorCallError;
use scrub::StoreError;

/// Why a request about checksums failed.
#[derive(Debug, thiserror::Error)]
pub enum IntegrityError {
    /// The volume does not exist, or is diskless.
    #[error("this node has no disk attached; run `drbdadm adjust`, or use the other node")]
    NoDisk,
    /// Checksums are off.
    #[error("checksums are off; turn them on with `integrity enable`")]
    Disabled,
    /// Damage cannot be accepted yet.
    #[error(
        "the peer may have an intact copy; connect it with a disk, and use the node whose disk is up to date"
    )]
    PeerNeeded,
    /// The scrubber still has the store.
    #[error("the checksums are still in use, or their disk has failed; try again")]
    Busy,
    /// The files are unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The engine does not reply.
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
}
