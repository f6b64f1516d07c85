//! The networks on which a resource reaches its peer.
//!
//! Each attempt dials the address in drbd.conf first, and then the peer's other cluster addresses. A connection stays on its path
//! until it fails, because a reconnect costs a resync.
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

const BACKLOG: i32 = 16;
/// How long a path may take to connect if there are others.
pub(crate) const DIAL_TIMEOUT_MS: u32 = 1000;

/// The paths of one connection, other than the one in drbd.conf.
#[derive(Default)]
pub(crate) struct AlternatePaths {
    /// The local and the peer's address of each.
    addresses: Vec<(IpAddr, IpAddr)>,
    /// How many of them the current attempt has dialed.
    dialed: usize,
}

impl AlternatePaths {
    /// Replaces the paths, and returns whether they have changed.
    pub fn replace(&mut self, addresses: &[(IpAddr, IpAddr)]) -> bool {
        std::mem::replace(&mut self.addresses, addresses.to_vec()) != addresses
    }

    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    pub fn has_peer(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(_, peer)| *peer == ip)
    }

    pub fn begin_attempt(&mut self) {
        self.dialed = 0;
    }

    /// The next path of this attempt.
    pub fn advance(&mut self) -> Option<(IpAddr, IpAddr)> {
        let path = self.addresses.get(self.dialed)?;
        self.dialed += 1;
        Some(*path)
    }
}

/// Listens on an address that the host may lack while its link is down.
pub(crate) fn listen_on_absent_address(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;

    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ip_freebind(&socket, true)?;
    net::bind(&socket, &address)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket)
}
