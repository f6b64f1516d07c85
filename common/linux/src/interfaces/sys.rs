//! System calls that have no safe wrapper.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Sends `payload` with the EtherType `protocol` on a packet(7) datagram socket, without blocking.
pub fn send_frame(socket: &OwnedFd, link: u32, to: [u8; 6], protocol: u16, payload: &[u8]) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: link as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [to[0], to[1], to[2], to[3], to[4], to[5], 0, 0],
    };

    let to = (&raw const address).cast();
    let to_bytes = size_of_val(&address) as libc::socklen_t;

    // SAFETY: the payload and the address are valid for these lengths until the call returns.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            payload.as_ptr().cast(),
            payload.len(),
            libc::MSG_DONTWAIT,
            to,
            to_bytes,
        )
    };

    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
