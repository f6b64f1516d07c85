//! The system call that has no safe API.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Restricts the socket to one interface, for sending and receiving. Otherwise it would receive a group's datagrams from every
/// interface on which any socket has joined the group.
pub fn bind_to_link(socket: &OwnedFd, link: u32) -> io::Result<()> {
    let value = (&raw const link).cast();
    let bytes = size_of_val(&link) as libc::socklen_t;

    // SAFETY: the value is valid for this length until the call returns.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, value, bytes)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
