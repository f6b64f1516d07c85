//! Maps the error of a failed request to an errno for the kernel.

use block::{IoError, IoErrorKind};

/// Returns the errno that the block layer converts to the matching status (`errno_to_blk_status` in block/blk-core.c). A
/// reservation conflict is EBADE, which the kernel does not retry on another path.
pub fn of(error: &IoError) -> i32 {
    match error.kind {
        IoErrorKind::NoSpace => libc::ENOSPC,
        IoErrorKind::ReadOnly => libc::EROFS,
        IoErrorKind::Misaligned => libc::EINVAL,
        IoErrorKind::Unsupported => libc::EOPNOTSUPP,
        IoErrorKind::ReservationConflict => libc::EBADE,
        IoErrorKind::Gone => libc::ENODEV,
        IoErrorKind::TimedOut | IoErrorKind::Frozen => libc::ETIMEDOUT,
        IoErrorKind::Medium | IoErrorKind::OutOfRange | IoErrorKind::Fenced | IoErrorKind::Other => libc::EIO,
    }
}
