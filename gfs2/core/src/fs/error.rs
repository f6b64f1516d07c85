//! The reasons why an operation can stop without a result.

use gfs2_formats::ondisk::FieldFault;

use crate::fs::glock::{Glock, GlockMode};

/// An error that is returned to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// ENOENT
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("file exists")]
    Exists,
    /// ENOTEMPTY
    #[error("directory not empty")]
    NotEmpty,
    /// ENOTDIR
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("is a directory")]
    IsDirectory,
    /// EINVAL
    #[error("invalid operation for this file type")]
    Invalid,
    /// ENOSPC
    #[error("no space left on the file system")]
    NoSpace,
    /// EDQUOT
    #[error("disk quota exceeded")]
    Quota,
    /// ENAMETOOLONG
    #[error("file name too long")]
    NameTooLong,
    /// EFBIG
    #[error("file too large")]
    TooLarge,
    /// EMLINK
    #[error("too many links")]
    TooManyLinks,
    /// ENODATA
    #[error("no such attribute")]
    NoAttribute,
    /// E2BIG
    #[error("attribute value too large: the limit is 65536 bytes, or less with small block sizes")]
    ValueTooLarge,
    /// EPERM
    #[error("operation permitted only for the file's owner")]
    NotOwner,
    /// EACCES
    #[error("permission denied")]
    AccessDenied,
    /// EPERM
    #[error("the file is marked as immutable or append-only")]
    Immutable,
    /// EOPNOTSUPP
    #[error("operation not supported by this file system format")]
    Unsupported,
    /// ESTALE
    #[error("stale file handle: the file was deleted and its block was reused")]
    Stale,
    /// EROFS
    #[error("the file system is mounted read-only")]
    ReadOnly,
    /// The caller waits until the file system is thawed.
    #[error("the file system is frozen")]
    Frozen,
    /// EIO, until the file system is mounted again.
    #[error("the file system has been withdrawn on this node")]
    Withdrawn,
}

/// What must happen before the operation can be retried, or why it has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpError {
    /// Read these blocks, each listed with its glock, and pass them to [`crate::fs::FileSystem::load`].
    Missing(Vec<(Glock, u64)>),
    /// Acquire this glock and pass it to [`crate::fs::FileSystem::grant`].
    Lock(Glock, GlockMode),
    /// Commit and checkpoint, because the journal is full or because the operation needs freed blocks that become usable only after
    /// a commit.
    Commit,
    /// This file still has blocks past its end. Call [`crate::fs::file_data::continue_truncate`] until the truncation has finished.
    Truncating(u64),
    /// This file has more blocks past its end than one change can zero. Call [`crate::fs::file_data::zero_gap`] with the file and the
    /// offset until it returns true.
    ZeroGap(u64, u64),
    /// The node cannot hold any more unmerged quota changes. Call [`crate::fs::quota::merge_changes`] until it returns true.
    Quotas,
    /// The operation is not possible.
    Refused(UserError),
    /// The on-disk structures are corrupt.
    Corrupt(FieldFault),
}

/// The result of an operation or of a part of one.
pub type OpResult<T> = Result<T, OpError>;

impl From<UserError> for OpError {
    fn from(user_error: UserError) -> Self {
        OpError::Refused(user_error)
    }
}

impl From<FieldFault> for OpError {
    fn from(fault: FieldFault) -> Self {
        OpError::Corrupt(fault)
    }
}

pub(crate) fn corruption_error(block: u64, field: &'static str, found: u64, expected: &str) -> OpError {
    OpError::Corrupt(FieldFault { block, field, found, expected: expected.into() })
}
