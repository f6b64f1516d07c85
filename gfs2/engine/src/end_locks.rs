//! Corrects fcntl(2) locks that are relative to the end of a file.
//!
//! The kernel turns `SEEK_END` into an offset with its cached size, before it sends the request. If that size may be outdated, the
//! mount reads the caller's `struct flock`, and computes the range again.

use std::fs::File;
use std::os::unix::fs::FileExt;

use gfs2_core::node::{FileId, Node, NodeError, UserError};
use linux::fuse::wire::Lock;

use crate::syscall_inspect::{self, SYNC_BLOCK_TIMEOUT, Syscall};

/// The last byte of a lock that has no end.
const OFFSET_MAX: i64 = i64::MAX;

/// The fields `l_start` and `l_len` of a lock whose `l_whence` is `SEEK_END`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RangeFromEnd {
    start: i64,
    len: i64,
}

impl RangeFromEnd {
    /// Returns `None` if the thread has asked for another kind of range, or is not a 64-bit program in fcntl(2).
    fn of(thread: u32) -> Option<RangeFromEnd> {
        let call = Syscall::of(thread, SYNC_BLOCK_TIMEOUT).filter(|call| call.number == libc::SYS_fcntl)?;
        let mut flock = [[0; 8]; 3];
        let memory = File::open(format!("/proc/{thread}/mem")).ok()?;
        memory.read_exact_at(flock.as_flattened_mut(), call.arguments[2]).ok()?;

        let [header, start, len] = flock;
        let whence = i16::from_ne_bytes([header[2], header[3]]);
        (i32::from(whence) == libc::SEEK_END)
            .then(|| RangeFromEnd { start: i64::from_ne_bytes(start), len: i64::from_ne_bytes(len) })
    }

    /// The first and the last byte in a file of this size. `None` if they are not valid offsets.
    fn resolve(self, size: u64) -> Option<(u64, u64)> {
        let origin = i64::try_from(size).ok()?.checked_add(self.start)?;
        let (first, last) = match self.len {
            0 => (origin, OFFSET_MAX),
            1.. => (origin, origin.checked_add(self.len - 1)?),
            ..0 => (origin.checked_add(self.len)?, origin.checked_sub(1)?),
        };

        u64::try_from(first).ok().zip(u64::try_from(last).ok())
    }
}

/// The lock that `thread` means, given the file's current size.
pub async fn correct(node: &Node, file: FileId, lock: Lock, thread: u32) -> Result<Lock, NodeError> {
    if lock.whole_file || !node.cache.may_have_used_stale_size(file).await? {
        return Ok(lock);
    }

    let range = syscall_inspect::in_background(node, move || RangeFromEnd::of(thread)).await;
    let Some(range) = range.flatten() else { return Ok(lock) };

    let size = node.cache.stat(file).await?.size;
    let (start, end) = range.resolve(size).ok_or(UserError::Invalid)?;
    Ok(Lock { start, end, ..lock })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_the_rules_of_fcntl() {
        let resolve = |start, len| RangeFromEnd { start, len }.resolve(1000);

        assert_eq!(resolve(0, 1), Some((1000, 1000)));
        assert_eq!(resolve(-10, 0), Some((990, i64::MAX as u64)));
        assert_eq!(resolve(5, -10), Some((995, 1004)));
        assert_eq!([resolve(-1001, 1), resolve(0, -1001), resolve(0, i64::MAX)], [None; 3]);
    }
}
