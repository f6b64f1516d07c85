//! What a pool reports about its usage and its health.

use base::invariant::Violation;
use block::{IoError, IoErrorKind};

use crate::thin::layout::PoolCorruption;

/// Why a pool's metadata has become read-only. Mapped blocks can still be read. They can also be written, unless a snapshot shares
/// them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadOnlyCause {
    /// The metadata is full. Changes that need no more of it still succeed.
    #[error("the pool metadata is full: extend the metadata volume")]
    Full,
    /// The `needs_check` flag is set, because corruption was found or suspected.
    #[error("the pool metadata needs a check: run thin_check, and thin_repair if it finds errors")]
    NeedsCheck,
    /// The metadata is corrupt.
    #[error("{0}")]
    Corrupt(PoolCorruption),
    /// A write or flush of the metadata or of the data failed.
    #[error("the pool metadata could not be written: {0}")]
    Io(IoError),
    /// A newer program has enabled features that Plinth would break if it changed the metadata.
    #[error("the pool metadata is read-only because it uses unsupported features ({0:#x})")]
    Features(u32),
    /// Plinth has a bug. Nothing more is committed, so the disk keeps the last consistent metadata.
    #[error("the pool metadata is read-only until the pool is activated again, because of a {0}")]
    BrokenInvariant(Violation),
}

impl ReadOnlyCause {
    /// The error of a request that would change the metadata.
    pub(super) fn error_kind(&self) -> IoErrorKind {
        match self {
            ReadOnlyCause::Full => IoErrorKind::NoSpace,
            // A target does not report these errors to initiators, because a retry on another node can succeed.
            ReadOnlyCause::Io(IoError {
                kind: kind @ (IoErrorKind::Fenced | IoErrorKind::Frozen), ..
            }) => *kind,
            _ => IoErrorKind::ReadOnly,
        }
    }
}

/// A pool's usage and status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolStatus {
    /// The transaction ID, from which the VG can tell which messages the pool has processed.
    pub transaction_id: u64,
    /// The used and total data blocks.
    pub data: (u64, u64),
    /// The used and total metadata blocks of 4 KiB. As in the kernel, the reserve for commits counts as used. So do the blocks
    /// that reservations may need, so the first number can exceed the second.
    pub metadata: (u64, u64),
    /// Why the metadata is read-only, if it is.
    pub read_only: Option<ReadOnlyCause>,
    /// Writes are waiting for space, or failing for lack of it.
    pub is_full: bool,
}
