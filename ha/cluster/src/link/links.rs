//! The top-level link state machine, which routes incoming datagrams to peers and serves the peers round-robin when sending.

use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};

use crate::link::association::ScratchBuffers;
use crate::link::noise::ClusterSecret;
use crate::link::outgoing::RecordKind;
use crate::link::peer::Peer;
use crate::link::shared::LinkShared;
use crate::link::wire::{self, CloseReason, Packet};
use crate::link::{Cx, Datagram, LinkConfig, LinkEvent, LinkSendError, MESSAGE_BYTES_MAX, PeerStatus};

/// One node's links to all its peers. `crate::link` documentation describes how to drive it.
#[derive(Debug)]
pub struct Links {
    shared: LinkShared,
    peers: Vec<Peer>,
    /// The round-robin position among the peers for sending.
    next_peer: usize,
    scratch: ScratchBuffers,
    foreign_datagrams: u64,
}

impl Links {
    /// Creates the links to every peer in `config`. They start connecting immediately.
    pub fn new(cx: &mut Cx<'_>, config: LinkConfig) -> Self {
        let secret = ClusterSecret::new(config.key, config.cluster);
        let index = cx.entropy.next_u64() as u32;
        let shared = LinkShared::new(config.me, config.incarnation, config.timers, secret, index);

        let mut links = Links {
            shared,
            peers: Vec::new(),
            next_peer: 0,
            scratch: ScratchBuffers::new(),
            foreign_datagrams: 0,
        };

        links.set_peers(cx, config.peers);
        links
    }

    /// Sets the key for later handshakes and rekeys.
    pub fn set_key(&mut self, key: crate::link::ClusterKey) {
        self.shared.secret.set_key(key);
    }

    /// Handles an untrusted datagram that arrived at the local address with index `path`. The sender is identified only by
    /// authenticating the datagram, because `_from` can be forged. Replies go to the configured addresses.
    pub fn handle_datagram(&mut self, cx: &mut Cx<'_>, path: usize, _from: SocketAddr, bytes: &[u8]) {
        self.expire(cx);
        match wire::parse(bytes) {
            Some(Packet::Sealed { index, number, head, ciphertext }) => {
                if let Some(peer) = self.peers.iter_mut().find(|peer| peer.owns(index)) {
                    peer.handle_encrypted_datagram(
                        cx,
                        &mut self.shared,
                        path,
                        (index, number),
                        (head, ciphertext),
                    );
                    peer.refresh_deadlines();
                }
            }
            Some(Packet::Handshake { from, to, handshake_packet, covered, code }) => {
                let peer = self.peers.iter_mut().find(|peer| peer.id == from && to == self.shared.me);
                match peer {
                    Some(peer) if self.shared.secret.verify_auth_code(covered, &code) => {
                        peer.handle_handshake_datagram(cx, &mut self.shared, path, &handshake_packet);
                        peer.refresh_deadlines();
                    }
                    _ => self.foreign_datagrams += 1,
                }
            }
            None => self.foreign_datagrams += 1,
        }
    }

    /// Reports that the host at `to` refuses datagrams from the local address `path` because nothing listens there (ICMP port
    /// unreachable).
    pub fn refused(&mut self, cx: &mut Cx<'_>, path: usize, to: SocketAddr) {
        self.expire(cx);
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.addresses.get(path) == Some(&to)) {
            peer.record_refusal(cx, &mut self.shared, path);
            peer.refresh_deadlines();
        }
    }

    /// Queues a message for `peer`.
    pub fn send(&mut self, cx: &mut Cx<'_>, peer: NodeId, bytes: &[u8]) -> Result<(), LinkSendError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(LinkSendError::TooLong(bytes.len()));
        }

        self.expire(cx);
        let to = self.peers.iter_mut().find(|p| p.id == peer);
        let association = to.and_then(|p| p.association.as_mut()).ok_or(LinkSendError::Down(peer))?;
        if !association.outgoing.has_capacity(bytes.len()) {
            return Err(LinkSendError::Full(peer));
        }

        association.outgoing.push(RecordKind::Message, bytes);
        Ok(())
    }

    /// Ends the associations that have timed out. This runs before any input is handled, so that after a stall neither a message
    /// nor a datagram buffered in the socket can revive an association.
    fn expire(&mut self, cx: &mut Cx<'_>) {
        if self.peers.iter().any(|peer| peer.dead_at() <= cx.now) {
            self.tick(cx);
        }
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: &mut Cx<'_>) {
        self.shared.tick(cx.now);
        for peer in &mut self.peers {
            peer.tick(cx, &mut self.shared);
            peer.refresh_deadlines();
        }
    }

    /// Returns the latest time at which [`Links::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let peers = self.peers.iter().map(Peer::deadline).min();
        peers.unwrap_or(Mono::NEVER).min(self.shared.deadline())
    }

    /// Returns the next datagram to send. After any other call, call this until it returns `None`.
    pub fn poll_datagram(&mut self, cx: &mut Cx<'_>) -> Option<Datagram> {
        if let Some(datagram) = self.shared.next_datagram() {
            return Some(datagram);
        }

        for _ in 0..self.peers.len() {
            self.next_peer = (self.next_peer + 1) % self.peers.len();
            let peer = self.peers.get_mut(self.next_peer)?;
            if let Some((path, bytes)) = peer.poll(cx.now, &mut self.scratch)
                && let Some(&to) = peer.addresses.get(path)
            {
                return Some(Datagram { path, to, bytes });
            }
        }

        None
    }

    /// Returns the next event, in order.
    pub fn poll_event(&mut self) -> Option<LinkEvent> {
        self.shared.next_event()
    }

    /// Replaces the set of peers. Associations with the remaining peers continue, even if their addresses change.
    pub fn set_peers(&mut self, cx: &mut Cx<'_>, peers: Vec<crate::link::PeerConfig>) {
        let (retained, removed) = std::mem::take(&mut self.peers)
            .into_iter()
            .partition(|old| peers.iter().any(|new| new.id == old.id));
        self.peers = retained;

        for mut peer in removed {
            peer.send_close(cx.now, &mut self.shared, CloseReason::Removed);
            if peer.association.is_some() {
                let reason = "it was removed from the configuration".into();
                self.shared.event(LinkEvent::Down { peer: peer.id, reason });
            }
        }

        for new in peers {
            match self.peers.iter_mut().find(|old| old.id == new.id) {
                Some(old) if old.addresses == new.addresses => {}
                Some(old) => {
                    old.readdress(cx.now, new.addresses);
                    old.refresh_deadlines();
                }
                None if new.id == self.shared.me => {}
                None => self.peers.push(Peer::new(cx, &mut self.shared, new.id, new.addresses)),
            }
        }
    }

    /// Closes all links, so that the peers learn immediately that this incarnation has ended. No further events follow. The caller
    /// should still send the remaining datagrams. If it keeps calling [`Links::tick`], the close notifications are repeated for
    /// `deadtime`.
    pub fn close(&mut self, cx: &mut Cx<'_>) {
        for mut peer in std::mem::take(&mut self.peers) {
            peer.send_close(cx.now, &mut self.shared, CloseReason::Closing);
        }
    }

    /// Returns the send time of the last datagram that `peer` is known to have received, and the peer's `deadtime`. The peer cannot
    /// time this node out before that send time plus `deadtime`, even if all further datagrams are lost. Returns `None` if there is no
    /// association or nothing has been echoed yet.
    pub fn last_acked_by_peer(&self, peer: NodeId) -> Option<(Mono, Duration)> {
        let association = self.peers.iter().find(|p| p.id == peer)?.association.as_ref()?;
        Some((association.last_acked_send_time()?, association.deadtime()))
    }

    /// Returns the time at which this incarnation of `peer` is declared dead unless a datagram arrives. Returns `None` if it has
    /// already been declared dead.
    pub fn dead_at(&self, peer: NodeId, incarnation: Incarnation) -> Option<Mono> {
        let association = self.peers.iter().find(|p| p.id == peer)?.association.as_ref()?;
        (association.incarnation == incarnation).then(|| association.dead_at())
    }

    /// Whether every message has been acknowledged, or its association has ended.
    pub fn is_flushed(&self) -> bool {
        self.peers
            .iter()
            .filter_map(|peer| peer.association.as_ref())
            .all(|a| a.outgoing.unacknowledged_bytes() == 0)
    }

    /// Returns the status of each peer.
    pub fn status(&self) -> Vec<PeerStatus> {
        self.peers.iter().map(Peer::status).collect()
    }

    /// Returns the number of datagrams that came from no peer: they were from another cluster, used another key, or were malformed.
    pub fn foreign_datagrams(&self) -> u64 {
        self.foreign_datagrams
    }

    /// Returns the number of handshakes computed. Only a sender that has the key can cause one.
    pub fn handshakes(&self) -> u64 {
        self.shared.handshakes
    }

    /// For [`crate::link::fuzz`]: returns `bytes` with a valid authentication code appended.
    #[cfg(feature = "fuzzing")]
    pub(crate) fn with_auth_code(&mut self, bytes: &[u8]) -> Vec<u8> {
        let code = self.shared.secret.auth_code(bytes);
        [bytes, &code].concat()
    }

    /// For [`crate::link::fuzz`]: encrypts an arbitrary body for the first peer.
    #[cfg(feature = "fuzzing")]
    pub(crate) fn seal_for_first_peer(&mut self, body: &[u8]) -> Option<Vec<u8>> {
        self.peers.first_mut()?.association.as_mut()?.seal(body)
    }
}
