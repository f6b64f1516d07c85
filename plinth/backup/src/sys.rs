//! System calls that have no safe wrapper.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// `_IOWR('X', 119, int)` and `_IOWR('X', 120, int)` from linux/fs.h.
const FIFREEZE: u64 = 0xc004_5877;
const FITHAW: u64 = 0xc004_5878;

/// Freezes or thaws the file system that a file is on.
pub fn set_frozen(file: &File, is_frozen: bool) -> io::Result<()> {
    let request = if is_frozen { FIFREEZE } else { FITHAW };
    // SAFETY: the descriptor is open, and neither request looks at its argument.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request as _, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
