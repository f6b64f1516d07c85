//! The networks on which a resource reaches its peer.
//!
//! Each attempt dials the address in drbd.conf first, and then the peer's other cluster addresses. A connection stays on its path
//! until it fails, because a reconnect costs a resync.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use replicator_core::peer::handshake::SocketId;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use crate::net_config::NetConfig;
use crate::sockets::{SocketPurpose, SocketTable};

const BACKLOG: i32 = 16;
/// How long a path may take to connect if there are others.
const DIAL_TIMEOUT_MS: u32 = 1000;

/// The addresses on which a resource listens and dials. The methods take the resource's key, which its sockets carry.
#[derive(Default)]
pub(super) struct NetworkPaths {
    /// The peer is reachable on several networks, so an address that is absent must not prevent a connection.
    is_redundant: bool,
    /// Listens on the address in drbd.conf.
    listener: Option<SocketId>,
    /// The local and the peer's address of each other path.
    alternates: Vec<(IpAddr, IpAddr)>,
    alternate_listeners: Vec<SocketId>,
    /// How many of the other paths the current attempt has dialed.
    dialed: usize,
}

impl NetworkPaths {
    pub fn set_redundant(&mut self, is_redundant: bool) {
        self.is_redundant = is_redundant;
    }

    pub fn is_listening(&self) -> bool {
        self.listener.is_some()
    }

    /// Whether the peer connects from this address.
    pub fn is_peer(&self, net: &NetConfig, ip: IpAddr) -> bool {
        net.peer.ip().to_canonical() == ip || self.alternates.iter().any(|(_, peer)| *peer == ip)
    }

    /// Closes the listeners, and forgets the other paths.
    pub fn reset(&mut self, sockets: &mut SocketTable) {
        for listener in self.listener.take().into_iter().chain(self.alternate_listeners.drain(..)) {
            sockets.close(listener);
        }
        self.alternates.clear();
    }

    /// Listens on the address in drbd.conf.
    pub fn listen(&mut self, sockets: &mut SocketTable, key: u32, address: SocketAddr) -> io::Result<()> {
        self.listener = Some(self.open_listener(sockets, key, address)?);
        Ok(())
    }

    fn open_listener(
        &self,
        sockets: &mut SocketTable,
        key: u32,
        address: SocketAddr,
    ) -> io::Result<SocketId> {
        let fd = if self.is_redundant {
            listen_on_absent_address(address)?
        } else {
            reactor::net::listen(address, false)?
        };
        let listener = sockets.add(key, fd, SocketPurpose::Listening);
        sockets.accept(listener);

        Ok(listener)
    }

    /// Sets the other networks. Returns the local addresses on which it cannot listen; the next call tries them again.
    pub fn set_alternates(
        &mut self,
        sockets: &mut SocketTable,
        key: u32,
        port: u16,
        addresses: &[(IpAddr, IpAddr)],
    ) -> Vec<(IpAddr, io::Error)> {
        let mut failures = Vec::new();
        if self.alternates == addresses && self.alternate_listeners.len() == addresses.len() {
            return failures;
        }

        self.alternates = addresses.to_vec();
        self.is_redundant = !addresses.is_empty();
        for listener in self.alternate_listeners.drain(..) {
            sockets.close(listener);
        }

        for &(local, _) in addresses {
            match self.open_listener(sockets, key, SocketAddr::new(local, port)) {
                Ok(listener) => self.alternate_listeners.push(listener),
                Err(error) => failures.push((local, error)),
            }
        }

        failures
    }

    /// Starts an outgoing connection. Returns false if no path can be dialed.
    pub fn dial_first(&mut self, sockets: &mut SocketTable, key: u32, net: &NetConfig) -> bool {
        self.dialed = 0;
        self.dial(sockets, key, net.local.ip(), net.peer).is_ok() || self.dial_next(sockets, key, net)
    }

    /// Dials the next path of this attempt. Returns false if none is left.
    pub fn dial_next(&mut self, sockets: &mut SocketTable, key: u32, net: &NetConfig) -> bool {
        while let Some(&(local, peer)) = self.alternates.get(self.dialed) {
            self.dialed += 1;
            if self.dial(sockets, key, local, SocketAddr::new(peer, net.peer.port())).is_ok() {
                return true;
            }
        }

        false
    }

    fn dial(&self, sockets: &mut SocketTable, key: u32, local: IpAddr, peer: SocketAddr) -> io::Result<()> {
        // Bind to the configured address, on any port, because the peer identifies this node by its source address.
        let fd = reactor::net::client_socket(peer, Some(SocketAddr::new(local, 0)), None)?;
        if !self.alternates.is_empty() {
            sockopt::set_tcp_user_timeout(&fd, DIAL_TIMEOUT_MS)?;
        }
        sockets.dial(key, fd, peer);

        Ok(())
    }
}

/// Listens on an address that the host may lack while its link is down.
fn listen_on_absent_address(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;

    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ip_freebind(&socket, true)?;
    net::bind(&socket, &address)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket)
}
