//! Why an operation ended without a result.

use gfs2_ondisk::Fault;

use crate::glock::{Glock, Mode};

/// What the user is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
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
    /// It waits until the file system is thawed.
    #[error("the file system is frozen")]
    Frozen,
    /// EIO, until it is mounted anew.
    #[error("the file system was withdrawn from this node")]
    Withdrawn,
}

/// What has to happen before the operation can be run again, or why it cannot be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// These blocks of these glocks have to be given to [`crate::FileSystem::load`].
    Missing(Vec<(Glock, u64)>),
    /// This has to be given to [`crate::FileSystem::grant`].
    Lock(Glock, Mode),
    /// What was changed has to be committed and brought to its place: the journal has no room, or what is free is so only then.
    Commit,
    /// [`crate::files::go_on`] has to be called until this file is cut: blocks behind its end are still there.
    Truncating(u64),
    /// [`crate::files::zero_gap`] has to be called for this file and offset until it is done: it has many blocks behind its end.
    Gap(u64, u64),
    /// [`crate::quota::fold`] has to be called until it is done: the node has noted as many changes of quotas as it can.
    Quotas,
    /// It cannot be done.
    Refused(Refused),
    /// What is on the disk contradicts itself.
    Damaged(Fault),
}

/// An operation, or a part of one.
pub type Step<T> = Result<T, Stop>;

impl From<Refused> for Stop {
    fn from(refused: Refused) -> Self {
        Stop::Refused(refused)
    }
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Stop::Damaged(fault)
    }
}
