//! Detects immediately when a firewall reload deletes tables. Until the trap's rules are back, the kernel refuses new
//! connections.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use linux::netlink::Message;
use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};

const NFNLGRP_NFTABLES: u32 = 7;
const NFT_MSG_DELTABLE: u16 = 10 << 8 | 2;

/// A subscription to nftables changes in the caller's network namespace.
pub struct FlushWatcher(OwnedFd);

impl FlushWatcher {
    /// Opens the subscription.
    pub fn open() -> io::Result<FlushWatcher> {
        let socket =
            socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(NETFILTER))?;
        bind(&socket, &SocketAddrNetlink::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
        Ok(FlushWatcher(socket))
    }

    /// Waits for `duration`, and calls `on_flush` whenever a table may have been deleted.
    pub fn watch(&self, duration: Duration, mut on_flush: impl FnMut()) -> io::Result<()> {
        let began = Instant::now();
        let mut buffer = vec![0; 1 << 15];

        while let Some(left) = duration.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
            set_socket_timeout(&self.0, Timeout::Recv, Some(left))?;
            match rustix::io::read(&self.0, &mut buffer[..]) {
                Ok(bytes) => {
                    let mut rest = &buffer[..bytes];
                    if std::iter::from_fn(|| Message::parse_next(&mut rest))
                        .any(|event| event.kind == NFT_MSG_DELTABLE)
                    {
                        on_flush();
                    }
                }
                // The kernel has dropped events, as it does for a large flush.
                Err(Errno::NOBUFS) => on_flush(),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }

        Ok(())
    }
}
