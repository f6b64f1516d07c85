//! The errors of a node's operations.

use block::IoError;
use gfs2_formats::journal::FsReadError;
use gfs2_formats::ondisk::FieldFault;

use crate::fs::UserError;

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The file system refused the operation.
    #[error("{0}")]
    Refused(#[from] UserError),
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] IoError),
    /// The file system is corrupt.
    #[error("{0}; run fsck.gfs2")]
    Corrupt(#[from] FieldFault),
    /// EAGAIN
    #[error("the lock is held by another owner")]
    Busy,
    /// EINTR
    #[error("the operation was interrupted")]
    Interrupted,
    /// ENOLCK
    #[error("this node has reached its limit of locks on the file")]
    TooManyLocks,
    /// ENOLCK
    #[error("another node has the directory open, and this node cannot block local locks on it")]
    NoGuard,
    /// Any other error, as a message.
    #[error("{0}")]
    Other(String),
}

impl From<FsReadError> for NodeError {
    fn from(error: FsReadError) -> NodeError {
        match error {
            FsReadError::Io(e) => e.into(),
            FsReadError::Corrupt(fault) => fault.into(),
            missing @ FsReadError::Missing { .. } => NodeError::Other(missing.to_string()),
        }
    }
}
