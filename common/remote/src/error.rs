//! Errors in naming and opening remote disks.

use std::io;
use std::sync::Arc;

use crate::{nbd, rbd};

/// A remote disk's name is invalid, or the disk cannot be opened.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{name}: {reason}")]
pub struct RemoteError {
    /// The disk's name. The options of an invalid image name are omitted, because a user may have put a secret key there.
    pub name: String,
    /// What went wrong.
    pub reason: RemoteErrorReason,
}

/// The reason for a [`RemoteError`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum RemoteErrorReason {
    /// The name is not a valid NBD URI.
    #[error(transparent)]
    NbdAddress(nbd::AddressError),
    /// The name is not a valid image name.
    #[error(transparent)]
    RbdAddress(rbd::AddressError),
    /// No attempt was made, because the server timed out a moment ago.
    #[error("not retrying yet, because the server did not answer a moment ago")]
    RecentlyUnresponsive,
    /// The process has reached this limit on remote disks.
    #[error("a process can open at most {0} remote disks")]
    TooManyDisks(usize),
    /// A pool holds the image's lock.
    #[error("a shared pool has locked this image; stop the pool, or use a snapshot of the image")]
    Locked,
    /// The attempt did not finish within this many seconds.
    #[error("timed out after {0} s")]
    TimedOut(u64),
    /// The attempt failed. All callers that waited for it share the error.
    #[error("{0}")]
    Io(Arc<io::Error>),
}

impl RemoteErrorReason {
    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            RemoteErrorReason::Io(error) => error.kind() == io::ErrorKind::TimedOut,
            other => matches!(other, RemoteErrorReason::TimedOut(_)),
        }
    }
}

/// The error for a disk that only one node at a time may write to. It holds the disk's name.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{0} is an NBD export, which is safe only for one node at a time: a write from one node's broken connection could still \
     overwrite another node's newer data"
)]
pub struct NotShareable(pub(crate) String);
