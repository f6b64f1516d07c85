//! System calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::io::Errno;

/// Writes `head`, followed by `unreadable` bytes from address 0. The kernel fails with EFAULT when it tries to read those bytes.
pub(crate) fn write_with_unreadable_tail(
    fd: BorrowedFd<'_>,
    head: &[u8],
    unreadable: usize,
) -> Result<(), Errno> {
    let parts = [
        libc::iovec { iov_base: head.as_ptr().cast_mut().cast(), iov_len: head.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: unreadable },
    ];
    // SAFETY: writev only reads these ranges, and the kernel checks each access.
    match unsafe { libc::writev(fd.as_raw_fd(), parts.as_ptr(), 2) } {
        0.. => Ok(()),
        _ => Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}
