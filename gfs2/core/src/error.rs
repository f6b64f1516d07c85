//! The reasons why an operation can stop without a result.

use gfs2_ondisk::FieldFault;

use crate::glock::{Glock, GlockMode};

/// An error that is returned to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// ENOENT
    #[error("there is no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("the name is taken")]
    Exists,
    /// ENOTEMPTY
    #[error("the directory is not empty")]
    NotEmpty,
    /// ENOTDIR
    #[error("it is not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("it is a directory")]
    IsDirectory,
    /// EINVAL
    #[error("that is not possible with this kind of file")]
    Invalid,
    /// ENOSPC
    #[error("the file system is full")]
    NoSpace,
    /// EDQUOT
    #[error("the owner has as many blocks as the quota allows")]
    Quota,
    /// ENAMETOOLONG
    #[error("the name is too long")]
    NameTooLong,
    /// EFBIG
    #[error("the file would be too large")]
    TooLarge,
    /// EMLINK
    #[error("the file has as many names as it can have")]
    TooManyLinks,
    /// ENODATA
    #[error("there is no such attribute")]
    NoAttribute,
    /// E2BIG
    #[error("the value of an attribute can have 65536 bytes, and less where blocks are small")]
    ValueTooLarge,
    /// EPERM
    #[error("only the owner of the file may do that")]
    NotOwner,
    /// EACCES
    #[error("permission denied")]
    AccessDenied,
    /// EPERM
    #[error("the file is marked as immutable or append-only")]
    Immutable,
    /// EOPNOTSUPP
    #[error("this format of the file system does not have that")]
    Unsupported,
    /// ESTALE
    #[error("the file is gone, and its block has another one")]
    Stale,
    /// EROFS
    #[error("the file system is mounted for reading")]
    ReadOnly,
    /// The caller waits until the file system is thawed.
    #[error("the file system is frozen")]
    Frozen,
    /// EIO, until the file system is mounted again.
    #[error("the file system was withdrawn from this node")]
    Withdrawn,
}

/// What must happen before the operation can be retried, or why it has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpError {
    /// Read these blocks, each listed with its glock, and pass them to [`crate::FileSystem::load`].
    Missing(Vec<(Glock, u64)>),
    /// Acquire this glock and pass it to [`crate::FileSystem::grant`].
    Lock(Glock, GlockMode),
    /// Commit and checkpoint, because the journal is full or because freed blocks become usable only afterwards.
    Commit,
    /// Call [`crate::file_data::go_on`] until this file's truncation has finished. It still has blocks past its end.
    Truncating(u64),
    /// Call [`crate::file_data::zero_gap`] for this file and offset until it finishes. The file has many blocks past its end.
    Gap(u64, u64),
    /// Call [`crate::quota::fold`] until it finishes. The node cannot hold any more unmerged quota changes.
    Quotas,
    /// The operation is not possible.
    Refused(UserError),
    /// The on-disk structures are corrupt.
    Damaged(FieldFault),
}

/// The result of an operation or of a part of one.
pub type OpResult<T> = Result<T, OpError>;

impl From<UserError> for OpError {
    fn from(refused: UserError) -> Self {
        OpError::Refused(refused)
    }
}

impl From<FieldFault> for OpError {
    fn from(fault: FieldFault) -> Self {
        OpError::Damaged(fault)
    }
}
