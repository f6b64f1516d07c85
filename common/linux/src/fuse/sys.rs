//! System calls that have no safe wrapper.
#![allow(unsafe_code)]

use std::io;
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
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}

/// Returns the number of a free loop device (LOOP_CTL_GET_FREE).
pub(crate) fn free_loop_device(control: BorrowedFd<'_>) -> io::Result<i32> {
    // SAFETY: this request takes no argument.
    match unsafe { libc::ioctl(control.as_raw_fd(), 0x4c82) } {
        number @ 0.. => Ok(number),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Binds a loop device to `file` until the device's last user closes it (LOOP_CONFIGURE with LO_FLAGS_AUTOCLEAR).
pub(crate) fn configure_autoclear_loop(device: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    // `struct loop_config` has 304 bytes, with `fd` at byte 0 and `info.lo_flags` at byte 60.
    let mut config = [0_i32; 76];
    (config[0], config[15]) = (file.as_raw_fd(), 4);

    // SAFETY: `config` has the size of the argument, which the kernel only reads.
    match unsafe { libc::ioctl(device.as_raw_fd(), 0x4c0a, config.as_ptr()) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
