//! A netlink socket for synchronous requests and replies.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

use crate::netlink::Message;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The receive buffer size. The kernel returns at most this many bytes per receive call.
const BUFFER_BYTES: usize = 32 * 1024;
/// How many times a dump is attempted if concurrent changes keep interrupting it.
const DUMP_ATTEMPTS_MAX: u32 = 10;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// Request flags.
pub mod flag {
    /// Marks the message as a request.
    pub const REQUEST: u16 = 1;
    /// Requests an acknowledgment.
    pub const ACK: u16 = 4;
    /// Requests all matching objects.
    pub const DUMP: u16 = 0x300;
    /// Replaces an existing object.
    pub const REPLACE: u16 = 0x100;
    /// Fails if the object already exists.
    pub const EXCL: u16 = 0x200;
    /// Creates the object if it does not exist.
    pub const CREATE: u16 = 0x400;
    /// In a reply: the dump is inconsistent because of a concurrent change.
    pub(crate) const DUMP_INTR: u16 = 0x10;
}

/// The kernel subsystem to talk to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Interfaces, addresses, routes.
    Route,
    /// Packet filters.
    Netfilter,
    /// The host's sockets (sock_diag).
    Sockets,
    /// Drivers: see [`crate::netlink::Family`].
    Generic,
}

/// A netlink socket. It handles one request at a time.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    sequence: AtomicU32,
}

impl Socket {
    /// Opens a socket for `protocol`.
    pub fn open(protocol: Protocol) -> io::Result<Socket> {
        let protocol = match protocol {
            // NETLINK_ROUTE is protocol 0.
            Protocol::Route => None,
            Protocol::Netfilter => Some(netlink::NETFILTER),
            Protocol::Sockets => Some(netlink::SOCK_DIAG),
            Protocol::Generic => Some(netlink::GENERIC),
        };

        let fd = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        set_socket_timeout(&fd, Timeout::Recv, Some(REPLY_TIMEOUT))?;
        Ok(Socket { fd, sequence: AtomicU32::new(0) })
    }

    /// Sends a request of type `kind` with `body`, and waits for its acknowledgment. Returns the replies that preceded it, or the
    /// kernel's errno. `flags` adds [`flag`]s to REQUEST and ACK.
    pub fn request(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Message>> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let flags = flags | flag::REQUEST | flag::ACK;
        let request = Message { kind, flags, sequence, body: body.to_vec() };
        send(&self.fd, &request.to_bytes(), SendFlags::empty())?;

        let mut replies = Vec::new();
        let mut buffer = vec![0; BUFFER_BYTES];

        loop {
            let receive = || recv(&self.fd, &mut buffer[..], RecvFlags::TRUNC);
            let (n, full_len) = retry_on_intr(receive)?;
            if n == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            if full_len > n {
                return Err(io::Error::other(format!(
                    "the kernel's netlink reply of {full_len} bytes exceeds the receive buffer"
                )));
            }

            let mut rest = &buffer[..n];
            while let Some(message) = Message::parse_next(&mut rest) {
                // Skip replies to an earlier, abandoned request.
                if message.sequence != sequence {
                    continue;
                }
                match (message.kind, message.body.first_chunk()) {
                    (NLMSG_ERROR | NLMSG_DONE, Some(code)) => {
                        return match i32::from_ne_bytes(*code) {
                            // The end of a dump may carry a positive value.
                            0.. => Ok(replies),
                            code => Err(io::Error::from_raw_os_error(code.wrapping_neg())),
                        };
                    }
                    (NLMSG_DONE, None) => return Ok(replies),
                    _ => replies.push(message),
                }
            }
        }
    }

    /// Returns a consistent snapshot of all objects of `kind` that `body` selects.
    pub fn dump(&self, kind: u16, body: &[u8]) -> io::Result<Vec<Message>> {
        for _ in 0..DUMP_ATTEMPTS_MAX {
            let all = self.request(kind, flag::DUMP, body)?;
            if all.iter().all(|message| message.flags & flag::DUMP_INTR == 0) {
                return Ok(all);
            }
        }
        Err(io::Error::other("the netlink dump was repeatedly interrupted by concurrent changes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTM_GETLINK: u16 = 18;
    const IFLA_IFNAME: u16 = 3;
    /// The size of `struct ifinfomsg`.
    const LINK_BYTES: usize = 16;

    #[test]
    fn links_can_be_dumped_and_queried_by_index() {
        let route = Socket::open(Protocol::Route).unwrap();
        let all = route.dump(RTM_GETLINK, &[0; LINK_BYTES]).unwrap();
        let name = |m: &Message| m.attributes(LINK_BYTES).text(IFLA_IFNAME).map(str::to_owned);
        assert!(all.iter().any(|m| name(m).as_deref() == Some("lo")), "{all:?}");

        let mut first = [0; LINK_BYTES];
        first[4] = 1;

        let one = route.request(RTM_GETLINK, 0, &first).unwrap();
        assert_eq!(one.iter().map(name).collect::<Vec<_>>(), [Some("lo".to_owned())]);

        first[4..8].copy_from_slice(&i32::MAX.to_ne_bytes());
        assert_eq!(route.request(RTM_GETLINK, 0, &first).unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }
}
