//! One peer: how an association with it is established and ended.
//!
//! The node with the lower ID initiates, so that a simultaneous open creates only one association. A message that could be a
//! replay is only a hint, and at most triggers a fresh challenge. A message that changes state must carry the other end's latest
//! nonce.
//!
//! ```text
//!   lower ID                                  higher ID
//!     │ ◀──────────── Knock ──────────────────── │   it has no association (a hint to send Connect)
//!     │ ─────────── Connect (nonce) ───────────▶ │
//!     │ ◀─ Ready (nonce, token, association) ─── │   its current association, if any
//!     │ ── Initiate (token, Noise) ────────────▶ │   candidate association
//!     │ ◀─ Accept (token, Noise) ─────────────── │
//!   Up│ ── an encrypted datagram ──────────────▶ │Up   the candidate replaces any previous association
//! ```
//!
//! Individual messages are not retransmitted. An initiator that gets no result starts again with a new `Connect`.

use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};

use crate::link::association::{Association, CloseCause, ScratchBuffers};
use crate::link::noise::{HandshakeContext, Hello, PendingHandshake};
use crate::link::shared::LinkShared;
use crate::link::wire::{CloseReason, DATAGRAM_BYTES_MAX, HandshakePacket};
use crate::link::{Cx, LinkEvent, PeerStatus};

/// The interval between connection attempts backs off up to this many heartbeat intervals.
const CONNECT_BACKOFF_KEEPALIVES_MAX: u32 = 4;

#[derive(Debug)]
pub(crate) struct Peer {
    pub id: NodeId,
    pub addresses: Vec<SocketAddr>,
    pub association: Option<Box<Association>>,
    /// An association that the peer has initiated but not used yet.
    candidate: Option<Box<Association>>,
    /// The highest incarnation of the peer seen so far.
    highest_incarnation: Incarnation,
    /// An incarnation older than `highest_incarnation` that tried to connect and was refused.
    refused: Option<Incarnation>,
    /// The nonce that a fresh reply must carry. It changes after each use.
    challenge: u64,
    pending_handshake: Option<(PendingHandshake, u64)>,
    last_connect_at: Mono,
    next_connect_at: Mono,
    connect_interval: Duration,
    /// The next deadline, as cached by [`Peer::refresh_deadlines`].
    next_deadline: Mono,
    /// When the association or candidate expires, as cached by [`Peer::refresh_deadlines`].
    dead_at: Mono,
}

impl Peer {
    pub fn new(cx: &mut Cx<'_>, shared: &mut LinkShared, id: NodeId, addresses: Vec<SocketAddr>) -> Self {
        let mut peer = Peer {
            id,
            addresses,
            association: None,
            candidate: None,
            highest_incarnation: Incarnation(0),
            refused: None,
            challenge: cx.entropy.next_u64(),
            pending_handshake: None,
            last_connect_at: Mono::ZERO,
            next_connect_at: cx.now,
            connect_interval: shared.timers.keepalive,
            next_deadline: Mono::ZERO,
            dead_at: Mono::NEVER,
        };

        peer.send_connect(cx.now, shared);
        peer.refresh_deadlines();
        peer
    }

    fn is_local_initiator(&self, shared: &LinkShared) -> bool {
        shared.me < self.id
    }

    /// Requests an association on every path, if a connection attempt is due.
    fn send_connect(&mut self, now: Mono, shared: &mut LinkShared) {
        if now < self.next_connect_at {
            return;
        }

        let handshake_packet = if self.is_local_initiator(shared) {
            HandshakePacket::Connect { nonce: self.challenge }
        } else {
            HandshakePacket::Knock
        };

        for (path, to) in self.addresses.iter().enumerate() {
            shared.send_handshake(self.id, path, *to, &handshake_packet);
        }

        self.last_connect_at = now;
        self.schedule_next_connect(now, shared);
    }

    fn schedule_next_connect(&mut self, now: Mono, shared: &LinkShared) {
        self.next_connect_at = now + self.connect_interval;
        self.connect_interval =
            (self.connect_interval * 2).min(shared.timers.keepalive * CONNECT_BACKOFF_KEEPALIVES_MAX);
    }

    /// Handles a handshake datagram whose authentication code has been verified.
    pub fn handle_handshake_datagram(
        &mut self,
        cx: &mut Cx<'_>,
        shared: &mut LinkShared,
        path: usize,
        handshake_packet: &HandshakePacket,
    ) {
        let Some(&to) = self.addresses.get(path) else { return };
        match (handshake_packet, self.is_local_initiator(shared)) {
            (HandshakePacket::Knock, true) => {
                self.next_connect_at =
                    self.next_connect_at.min(self.last_connect_at + shared.timers.keepalive);
                self.send_connect(cx.now, shared);
            }
            (HandshakePacket::Connect { nonce }, false) => {
                let association_id =
                    self.candidate.as_ref().or(self.association.as_ref()).map_or(0, |a| a.id);
                let ready = HandshakePacket::Ready {
                    nonce: *nonce,
                    token: self.challenge,
                    association: association_id,
                };

                shared.send_handshake(self.id, path, to, &ready);
            }
            (HandshakePacket::Ready { nonce, token, association }, true) if *nonce == self.challenge => {
                self.challenge = cx.entropy.next_u64();
                if self.association.as_ref().is_some_and(|a| a.id == *association) {
                    self.next_connect_at = Mono::NEVER;
                    self.connect_interval = shared.timers.keepalive;
                    return;
                }

                let local_hello = shared.hello();
                shared.handshakes += 1;

                let context =
                    HandshakeContext { from: shared.me, to: self.id, association: *token, generation: 0 };
                if let Some((pending_handshake, noise)) =
                    shared.secret.initiate(cx.entropy, context, local_hello)
                {
                    self.pending_handshake = Some((pending_handshake, *token));
                    shared.send_handshake(
                        self.id,
                        path,
                        to,
                        &HandshakePacket::Initiate { token: *token, noise },
                    );

                    self.schedule_next_connect(cx.now, shared);
                }
            }
            (HandshakePacket::Initiate { token, noise }, false) if *token == self.challenge => {
                let local_hello = shared.hello();
                shared.handshakes += 1;

                let context =
                    HandshakeContext { from: self.id, to: shared.me, association: *token, generation: 0 };
                let accepted = shared.secret.accept(cx.entropy, context, local_hello, noise);
                let Some((keys, peer_hello, noise)) = accepted else { return };

                self.challenge = cx.entropy.next_u64();
                if self.check_incarnation(shared, (path, to), peer_hello.incarnation) {
                    let paths = self.addresses.len();
                    let peer_hello =
                        Hello { timers: peer_hello.timers.max_per_timer(shared.timers), ..peer_hello };
                    let new = Association::new(cx.now, *token, self.id, keys, peer_hello, path, paths);

                    self.candidate = Some(Box::new(new));
                    shared.send_handshake(
                        self.id,
                        path,
                        to,
                        &HandshakePacket::Accept { token: *token, noise },
                    );
                }
            }
            (HandshakePacket::Accept { token, noise }, true) => {
                let Some((pending_handshake, _)) =
                    self.pending_handshake.take_if(|(_, pending_token)| pending_token == token)
                else {
                    return;
                };

                let Some((keys, peer_hello)) = pending_handshake.finish(noise) else { return };
                if self.check_incarnation(shared, (path, to), peer_hello.incarnation) {
                    let paths = self.addresses.len();
                    let peer_hello =
                        Hello { timers: peer_hello.timers.max_per_timer(shared.timers), ..peer_hello };
                    let new = Association::new(cx.now, *token, self.id, keys, peer_hello, path, paths);

                    self.establish(shared, Box::new(new.into_initiator()));
                }
            }
            // A replay is harmless: either this node has reached the named incarnation by now, or it is still outdated.
            (HandshakePacket::Outdated { latest }, _) if Incarnation(*latest) > shared.incarnation => {
                shared.event(LinkEvent::Outdated { peer: self.id, latest: Incarnation(*latest) });
            }
            _ => {}
        }
    }

    /// Returns whether the peer's incarnation is acceptable, and reports it if not. Incarnations only increase, so an older one is
    /// stale or belongs to another host with the same ID.
    fn check_incarnation(
        &mut self,
        shared: &mut LinkShared,
        (path, to): (usize, SocketAddr),
        incarnation: Incarnation,
    ) -> bool {
        let is_current = incarnation >= self.highest_incarnation;
        let refused = (!is_current).then_some(incarnation);
        if std::mem::replace(&mut self.refused, refused) != refused && !is_current {
            shared.event(LinkEvent::Refused { peer: self.id, incarnation, latest: self.highest_incarnation });
        }

        // If the later incarnation is still connected, the sender is a second host with the same ID. That host gets no reply, so that
        // it cannot advance its incarnation and displace the connected host.
        if !is_current && self.association.is_none() {
            shared.send_handshake(
                self.id,
                path,
                to,
                &HandshakePacket::Outdated { latest: self.highest_incarnation.0 },
            );
        }

        is_current
    }

    fn establish(&mut self, shared: &mut LinkShared, new: Box<Association>) {
        if let Some(old) = self.association.take() {
            let reason = if old.incarnation == new.incarnation {
                "the peer lost the connection and reconnected"
            } else {
                "the peer restarted"
            };
            shared.event(LinkEvent::Down { peer: self.id, reason: reason.into() });
        }

        self.highest_incarnation = new.incarnation;
        shared.event(LinkEvent::Up { peer: self.id, incarnation: new.incarnation });
        self.association = Some(new);
        self.next_connect_at = Mono::NEVER;
        self.connect_interval = shared.timers.keepalive;
    }

    /// Whether encrypted datagrams with this key index belong to this peer.
    pub fn owns(&self, index: u32) -> bool {
        [&self.association, &self.candidate].into_iter().flatten().any(|a| a.owns(index))
    }

    /// Handles an encrypted datagram for which [`Peer::owns`] returned true.
    pub fn handle_encrypted_datagram(
        &mut self,
        cx: &mut Cx<'_>,
        shared: &mut LinkShared,
        path: usize,
        (index, number): (u32, u64),
        (head, ciphertext): (&[u8], &[u8]),
    ) {
        let mut out = [0; DATAGRAM_BYTES_MAX];
        let is_candidate = self.candidate.as_ref().is_some_and(|a| a.owns(index));
        let slot = if is_candidate { &mut self.candidate } else { &mut self.association };
        let Some(association) = slot else { return };
        let opened = association.open(cx.now, (index, number), (head, ciphertext), &mut out);
        let Some(body) = opened else { return };

        if is_candidate && let Some(new) = self.candidate.take() {
            self.establish(shared, new);
        }

        let Some(association) = &mut self.association else { return };
        if let Err(cause) = association.handle(cx, shared, path, body) {
            self.close_association(cx, shared, cause);
        }
    }

    /// Reports that nothing listens at the peer's address on `path`, according to its host.
    pub fn record_refusal(&mut self, cx: &mut Cx<'_>, shared: &mut LinkShared, path: usize) {
        if let Some(association) = &mut self.association
            && let Err(cause) = association.record_refusal(cx.now, path)
        {
            self.close_association(cx, shared, cause);
        }
    }

    fn close_association(&mut self, cx: &mut Cx<'_>, shared: &mut LinkShared, cause: CloseCause) {
        let (reason, close_notice) = match cause {
            CloseCause::TimedOut(silence) => {
                (format!("no heartbeat for {} ms", silence.as_millis()), Some(CloseReason::TimedOut))
            }
            CloseCause::Closed => {
                ("its host is reachable, but the daemon has exited".into(), Some(CloseReason::TimedOut))
            }
            CloseCause::Violation => {
                ("the peer violated the link protocol".into(), Some(CloseReason::Violation))
            }
            CloseCause::ClosedByPeer(CloseReason::Closing) => ("the peer closed the connection".into(), None),
            CloseCause::ClosedByPeer(CloseReason::TimedOut) => {
                ("the peer receives no heartbeats from this node".into(), None)
            }
            CloseCause::ClosedByPeer(CloseReason::Removed) => {
                ("this node is not in the peer's configuration".into(), None)
            }
            CloseCause::ClosedByPeer(CloseReason::Violation) => {
                ("the peer reports that this node violated the link protocol".into(), None)
            }
        };

        if let Some(close_notice) = close_notice {
            self.send_close(cx.now, shared, close_notice);
        }

        if self.association.take().is_some() {
            shared.event(LinkEvent::Down { peer: self.id, reason });
        }

        self.connect_interval = shared.timers.keepalive;
        self.next_connect_at = self.last_connect_at + self.connect_interval;
        self.send_connect(cx.now, shared);
    }

    /// Tells the peer that its association and any candidate have ended.
    pub fn send_close(&mut self, now: Mono, shared: &mut LinkShared, reason: CloseReason) {
        for association in [&mut self.association, &mut self.candidate].into_iter().flatten() {
            if let Some(bytes) = association.close_notice(now, reason) {
                shared.send_close(now, self.id, &self.addresses, &bytes);
            }
        }
    }

    /// Returns the time at which the association or candidate expires unless a datagram arrives.
    pub fn dead_at(&self) -> Mono {
        self.dead_at
    }

    /// Refreshes the cached deadlines. Call it after every method that changes the peer. The deadlines are cached because there are
    /// many peers and only one changes at a time.
    pub fn refresh_deadlines(&mut self) {
        let both = [&self.association, &self.candidate].into_iter().flatten();
        self.dead_at = both.map(|a| a.dead_at()).min().unwrap_or(Mono::NEVER);
        let association = self.association.as_ref().map_or(Mono::NEVER, |a| a.deadline());
        self.next_deadline = association.min(self.dead_at).min(self.next_connect_at);
    }

    pub fn tick(&mut self, cx: &mut Cx<'_>, shared: &mut LinkShared) {
        self.candidate.take_if(|a| a.dead_at() <= cx.now);
        if let Some(association) = &mut self.association
            && let Err(cause) = association.tick(cx, shared)
        {
            self.close_association(cx, shared, cause);
        }

        self.send_connect(cx.now, shared);
    }

    /// Returns the latest time at which [`Peer::tick`] must be called.
    pub fn deadline(&self) -> Mono {
        self.next_deadline
    }

    pub fn poll(&mut self, now: Mono, scratch: &mut ScratchBuffers) -> Option<(usize, Vec<u8>)> {
        let datagram = self.association.as_mut()?.poll(now, scratch)?;
        self.refresh_deadlines();
        Some(datagram)
    }

    pub fn readdress(&mut self, now: Mono, addresses: Vec<SocketAddr>) {
        let is_unchanged: Vec<_> =
            addresses.iter().enumerate().map(|(n, a)| self.addresses.get(n) == Some(a)).collect();
        self.addresses = addresses;

        for association in [&mut self.association, &mut self.candidate].into_iter().flatten() {
            association.readdress(now, &is_unchanged);
        }
    }

    pub fn status(&self) -> PeerStatus {
        let association = self.association.as_ref();
        PeerStatus {
            id: self.id,
            incarnation: association.map(|a| a.incarnation),
            refused: self.refused,
            deadtime: association.map(|a| a.deadtime()),
            paths: association.map(|a| a.paths()).unwrap_or_default(),
            waiting_bytes: association.map_or(0, |a| a.outgoing.unacknowledged_bytes()),
            retransmit_count: association.map_or(0, |a| a.outgoing.retransmit_count),
        }
    }
}
