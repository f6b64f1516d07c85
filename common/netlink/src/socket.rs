//! Questions and their answers.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

use crate::Message;

/// How long the kernel may take.
const ANSWER: Duration = Duration::from_secs(10);
/// The kernel fills so much at once where there is room.
const BUFFER_BYTES: usize = 32 * 1024;
/// How often a dump begins again because what it shows was changed meanwhile.
const DUMPS_MAX: u32 = 10;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// Flags of a question.
pub mod flag {
    /// It is one.
    pub const REQUEST: u16 = 1;
    /// Its end is told.
    pub const ACK: u16 = 4;
    /// Everything that there is.
    pub const DUMP: u16 = 0x300;
    /// A new one takes the place of what is there.
    pub const REPLACE: u16 = 0x100;
    /// What is there already is an error.
    pub const EXCL: u16 = 0x200;
    /// What is not there is made.
    pub const CREATE: u16 = 0x400;
    /// Of an answer: the dump shows a state that there never was.
    pub(crate) const DUMP_INTR: u16 = 0x10;
}

/// Whom one talks to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Interfaces, addresses, routes.
    Route,
    /// Packet filters.
    Netfilter,
    /// The sockets of the machine.
    Sockets,
    /// Drivers: see [`crate::Family`].
    Generic,
}

/// A way to the kernel. Questions are asked one after the other.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    sequence: AtomicU32,
}

impl Socket {
    /// Opens one.
    pub fn open(protocol: Protocol) -> io::Result<Socket> {
        let protocol = match protocol {
            // Its number is 0.
            Protocol::Route => None,
            Protocol::Netfilter => Some(netlink::NETFILTER),
            Protocol::Sockets => Some(netlink::SOCK_DIAG),
            Protocol::Generic => Some(netlink::GENERIC),
        };
        let fd = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        set_socket_timeout(&fd, Timeout::Recv, Some(ANSWER))?;
        Ok(Socket { fd, sequence: AtomicU32::new(0) })
    }

    /// Asks for `kind` with `body`, and waits until it is done; gives what was answered before its end. [`flag`]s beyond the usual ones
    /// are in `flags`. An error has the kernel's number.
    pub fn ask(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Message>> {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let flags = flags | flag::REQUEST | flag::ACK;
        let question = Message { kind, flags, sequence, body: body.to_vec() };
        send(&self.fd, &question.to_bytes(), SendFlags::empty())?;
        let mut answers = Vec::new();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let receive = || recv(&self.fd, &mut buffer[..], RecvFlags::TRUNC);
            let (n, whole) = retry_on_intr(receive)?;
            if n == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if whole > n {
                return Err(io::Error::other(format!("the kernel answered {whole} bytes at once")));
            }
            let mut rest = &buffer[..n];
            while let Some(message) = Message::take(&mut rest) {
                // Of a question that nobody waits for any more.
                if message.sequence != sequence {
                    continue;
                }
                match (message.kind, message.body.first_chunk()) {
                    (NLMSG_ERROR | NLMSG_DONE, Some(code)) => {
                        return match i32::from_ne_bytes(*code) {
                            // The end of a dump may say more than 0.
                            0.. => Ok(answers),
                            code => Err(io::Error::from_raw_os_error(code.wrapping_neg())),
                        };
                    }
                    (NLMSG_DONE, None) => return Ok(answers),
                    _ => answers.push(message),
                }
            }
        }
    }

    /// Everything of `kind` that `body` selects, as it was at one moment.
    pub fn dump(&self, kind: u16, body: &[u8]) -> io::Result<Vec<Message>> {
        for _ in 0..DUMPS_MAX {
            let all = self.ask(kind, flag::DUMP, body)?;
            if all.iter().all(|message| message.flags & flag::DUMP_INTR == 0) {
                return Ok(all);
            }
        }
        Err(io::Error::other("what the kernel was to show changed all the time"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTM_GETLINK: u16 = 18;
    const IFLA_IFNAME: u16 = 3;
    /// struct ifinfomsg
    const LINK_BYTES: usize = 16;

    #[test]
    fn links_are_dumped_and_one_is_asked_for() {
        let route = Socket::open(Protocol::Route).unwrap();
        let all = route.dump(RTM_GETLINK, &[0; LINK_BYTES]).unwrap();
        let name = |m: &Message| m.attributes(LINK_BYTES).text(IFLA_IFNAME).map(str::to_owned);
        assert!(all.iter().any(|m| name(m).as_deref() == Some("lo")), "{all:?}");
        let mut first = [0; LINK_BYTES];
        first[4] = 1;
        let one = route.ask(RTM_GETLINK, 0, &first).unwrap();
        assert_eq!(one.iter().map(name).collect::<Vec<_>>(), [Some("lo".to_owned())]);
        first[4..8].copy_from_slice(&i32::MAX.to_ne_bytes());
        assert_eq!(route.ask(RTM_GETLINK, 0, &first).unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }
}
