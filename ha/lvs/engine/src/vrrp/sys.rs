//! The system calls that have no safe API.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// The size of `struct cmsghdr`.
const CONTROL_HEADER_BYTES: usize = size_of::<libc::cmsghdr>();
const WORD_BYTES: usize = size_of::<usize>();

/// A word-aligned buffer for control messages.
#[repr(C, align(8))]
struct CmsgBuffer([u8; 128]);

pub struct ReceivedDatagram {
    pub bytes: usize,
    /// The sender's `struct sockaddr`.
    pub from: [u8; 32],
    control: CmsgBuffer,
    control_bytes: usize,
}

impl ReceivedDatagram {
    /// Returns the payload of the control message with this level and type.
    pub fn control(&self, level: i32, kind: i32) -> Option<&[u8]> {
        let mut rest = self.control.0.get(..self.control_bytes)?;
        loop {
            let bytes = usize::from_ne_bytes(*rest.first_chunk()?);
            let payload = rest.get(CONTROL_HEADER_BYTES..bytes)?;
            if rest[WORD_BYTES..CONTROL_HEADER_BYTES] == [level.to_ne_bytes(), kind.to_ne_bytes()].concat() {
                return Some(payload);
            }

            rest = rest.get(bytes.next_multiple_of(WORD_BYTES)..)?;
        }
    }
}

fn header(name: &mut [u8], iovec: &mut libc::iovec, control: &mut [u8]) -> libc::msghdr {
    // SAFETY: the struct holds only integers and pointers, for all of which zero is valid.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_name = name.as_mut_ptr().cast();
    header.msg_namelen = name.len() as _;
    header.msg_iov = iovec;
    header.msg_iovlen = 1;
    header.msg_control = control.as_mut_ptr().cast();
    header.msg_controllen = control.len() as _;
    header
}

/// Receives the next datagram without blocking.
pub fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<ReceivedDatagram> {
    let mut from = [0; 32];
    let mut control = CmsgBuffer([0; 128]);
    let mut iovec = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let mut header = header(&mut from, &mut iovec, &mut control.0);

    // SAFETY: everything that the header points to is valid for these lengths until the call returns.
    let bytes = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, libc::MSG_DONTWAIT) };
    let bytes = usize::try_from(bytes).map_err(|_| io::Error::last_os_error())?;
    Ok(ReceivedDatagram { bytes, from, control, control_bytes: header.msg_controllen as _ })
}

/// Sends a datagram with one control message to the `struct sockaddr` in `to`, without blocking.
pub fn send(
    socket: &OwnedFd,
    to: &mut [u8],
    (level, kind, value): (i32, i32, &[u8]),
    payload: &[u8],
) -> io::Result<()> {
    let bytes = CONTROL_HEADER_BYTES + value.len();
    let mut control = CmsgBuffer([0; 128]);
    let message = [&bytes.to_ne_bytes()[..], &level.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    control.0[..bytes].copy_from_slice(&message);

    let mut iovec = libc::iovec { iov_base: payload.as_ptr().cast_mut().cast(), iov_len: payload.len() };
    let header = header(to, &mut iovec, &mut control.0[..bytes.next_multiple_of(WORD_BYTES)]);

    // SAFETY: everything that the header points to is valid for these lengths until the call returns, and is only read.
    let sent = unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const header, libc::MSG_DONTWAIT) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// setsockopt(2)
pub fn set_option(socket: &OwnedFd, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    // SAFETY: the value is valid for this length until the call returns.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            value.as_ptr().cast(),
            value.len() as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
