//! The node's UDP sockets: one for each local address, and a connected one for each peer address.
//!
//! Linux prefers to deliver a datagram to a socket that is connected to the sender. Traffic from unknown senders therefore fills only
//! the queue of the unconnected socket, and heartbeats get through even during a flood. A connected socket also reports when the
//! peer's host refuses datagrams because nothing listens there any more.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};

use base::NodeId;
use rustix::event::{PollFd, PollFlags};
use rustix::net::sockopt::{set_ip_freebind, set_socket_reuseaddr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};

/// The maximum number of datagrams read from one socket before moving to the next.
const BATCH: usize = 64;
/// The receive buffer size, which exceeds any valid datagram.
const DATAGRAM_BYTES: usize = 2048;

/// An input from a remote address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketInput<'a> {
    Datagram(&'a [u8]),
    /// The remote host reports that nothing listens at the address.
    Refusal,
}

/// Creates a socket that can be bound while the host lacks the address, as it does while a link is down.
fn new_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;

    set_ip_freebind(&socket, true)?;
    Ok(socket)
}

/// Binds one of this node's addresses, which need not exist yet.
pub(super) fn bind_path(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = new_socket(address)?;

    bind(&socket, &address)?;
    Ok(socket.into())
}

/// The unconnected and per-peer sockets of a node.
pub(super) struct Sockets {
    bound: Vec<UdpSocket>,
    /// The connected sockets, each with the index of its local address and the peer's address.
    peers: Vec<(usize, SocketAddr, UdpSocket)>,
    /// The node addresses for which the connected sockets were created.
    addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
}

impl Sockets {
    /// Takes the sockets that are bound to this node's addresses.
    pub fn new(bound: Vec<UdpSocket>) -> Sockets {
        Sockets { bound, peers: Vec::new(), addresses: BTreeMap::new() }
    }

    /// Creates the connected sockets for each peer, and recreates them if the addresses have changed.
    pub fn update_peers(&mut self, me: NodeId, addresses: &BTreeMap<NodeId, Vec<SocketAddr>>) {
        if self.addresses == *addresses {
            return;
        }
        self.addresses.clone_from(addresses);
        self.peers.clear();
        if let Some(own) = addresses.get(&me) {
            self.rebind_alternatives(own);
        }

        for path in 0..self.bound.len() {
            let peers = addresses
                .iter()
                .filter(|(id, _)| **id != me)
                .filter_map(|(_, node_addresses)| node_addresses.get(path));
            for peer in peers.copied().collect::<Vec<_>>() {
                match self.connect_to_peer(path, peer) {
                    Ok(socket) => self.peers.push((path, peer, socket)),
                    // The peer's datagrams still arrive on the unconnected socket.
                    Err(e) => {
                        tracing::warn!(%peer, error = %e, "cannot create a dedicated UDP socket for the peer");
                    }
                }
            }
        }
    }

    /// Follows a change of this node's alternative addresses. The first address never changes.
    fn rebind_alternatives(&mut self, own: &[SocketAddr]) {
        let pairs = self.bound.iter().zip(own).skip(1);
        let unchanged = 1 + pairs
            .take_while(|(socket, address)| socket.local_addr().is_ok_and(|bound| bound == **address))
            .count();
        self.bound.truncate(unchanged);

        for &address in own.iter().skip(unchanged) {
            match bind_path(address) {
                Ok(socket) => self.bound.push(socket),
                // The status shows the path as down.
                Err(error) => {
                    return tracing::error!(%address, %error, "cannot use this node's new address until plinthd restarts");
                }
            }
        }
    }

    /// Creates a socket on this node's address that receives only from `peer`.
    fn connect_to_peer(&self, path: usize, peer: SocketAddr) -> io::Result<UdpSocket> {
        let unconnected = &self.bound[path];
        let local_address = unconnected.local_addr()?;
        let socket = new_socket(local_address)?;
        set_socket_reuseaddr(&socket, true)?;

        // Allow reuse only during the bind, so that no other program can take this address.
        set_socket_reuseaddr(unconnected, true)?;
        let bound = bind(&socket, &local_address);
        set_socket_reuseaddr(unconnected, false)?;
        bound.and_then(|()| connect(&socket, &peer))?;

        Ok(socket.into())
    }

    /// Iterates over all sockets, each with the index of its local address and, if it is connected, its peer's address.
    fn all_sockets(&self) -> impl Iterator<Item = (usize, Option<SocketAddr>, &UdpSocket)> {
        let peers = self.peers.iter().map(|(path, peer, socket)| (*path, Some(*peer), socket));
        peers.chain(self.bound.iter().enumerate().map(|(path, socket)| (path, None, socket)))
    }

    /// Returns the descriptors for poll(2).
    pub fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        self.all_sockets().map(|(_, _, socket)| PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::IN))
    }

    /// Reads a batch of datagrams from each socket, starting with the peers' sockets.
    pub fn receive(&self, mut on_input: impl FnMut(usize, SocketAddr, SocketInput<'_>)) {
        let mut buffer = [0; DATAGRAM_BYTES];
        for (path, peer, socket) in self.all_sockets() {
            for _ in 0..BATCH {
                match (socket.recv_from(&mut buffer), peer) {
                    (Ok((n, from)), _) => on_input(path, from, SocketInput::Datagram(&buffer[..n])),
                    (Err(e), Some(peer)) if e.kind() == io::ErrorKind::ConnectionRefused => {
                        on_input(path, peer, SocketInput::Refusal);
                    }
                    (Err(e), _) if e.kind() == io::ErrorKind::WouldBlock => break,
                    // The error concerns a datagram that was sent earlier. If the peer is unreachable, its heartbeats time out
                    // anyway.
                    (Err(_), _) => {}
                }
            }
        }
    }

    /// Sends from the local address with index `path`.
    pub fn send(&self, path: usize, to: SocketAddr, bytes: &[u8]) {
        // A failed send is like a packet lost on the network, and is retransmitted.
        if let Some(Err(e)) = self.bound.get(path).map(|s| s.send_to(bytes, to)) {
            tracing::debug!(peer = %to, error = %e, "cannot send a UDP datagram");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_datagrams_arrive_while_unknown_senders_fill_queue() {
        let [local, peer, unknown_sender] =
            [1, 2, 3].map(|n| UdpSocket::bind(SocketAddr::from(([127, 0, 0, n], 0))).unwrap());
        local.set_nonblocking(true).unwrap();
        let [local_address, peer_address] = [&local, &peer].map(|s| s.local_addr().unwrap());
        let mut sockets = Sockets::new(vec![local]);
        let addresses = [(NodeId(1), vec![local_address]), (NodeId(2), vec![peer_address])].into();
        sockets.update_peers(NodeId(1), &addresses);
        assert!(UdpSocket::bind(local_address).is_err(), "the address must stay reserved");
        // Send more datagrams than the kernel can buffer.
        for _ in 0..20_000 {
            assert_eq!(unknown_sender.send_to(&[0; 64], local_address).unwrap(), 64);
        }
        peer.send_to(b"alive", local_address).unwrap();
        let mut received = Vec::new();
        sockets.receive(|path, from, input| match input {
            SocketInput::Datagram(bytes) => received.push((path, from, bytes.to_vec())),
            SocketInput::Refusal => panic!("unexpected refusal from {from}"),
        });
        assert_eq!(received[0], (0, peer_address, b"alive".to_vec()));
        assert_eq!(received.len(), 1 + BATCH, "only one batch is read from unknown senders");
        sockets.send(0, peer_address, b"back");
        let mut buffer = [0; 8];
        assert_eq!(peer.recv_from(&mut buffer).unwrap(), (4, local_address));

        // The peer's process exits while its host stays up.
        drop(peer);
        sockets.send(0, peer_address, b"are you there?");
        let mut refused = Vec::new();
        while refused.is_empty() {
            sockets.receive(|path, from, input| {
                refused.extend((input == SocketInput::Refusal).then_some((path, from)));
            });
        }
        assert_eq!(refused, [(0, peer_address)]);
    }
}
