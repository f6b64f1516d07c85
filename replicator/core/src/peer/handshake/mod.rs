//! The connection handshake, which establishes the data and meta sockets between two nodes.
//!
//! ```text
//!   [Pairing]     both sides connect and listen; a connection's first packet identifies it as the data or the meta socket
//!        │        both sockets are connected, and stay up for one ping-timeout
//!   [Features]    both sides announce what they support; the highest common version is used
//!        │        only with a shared-secret:
//!   [Challenge]   both sides send random bytes,
//!   [Response]    and receive their HMAC
//!        │
//!   [Protocol]    both sides send the settings that must match, and compare them
//!        ▼
//!   HandshakeOutcome::Connected, or HandshakeOutcome::Failed with what to do next
//! ```
//!
//! If both nodes connect simultaneously, their first packets cross. Each node then adopts the peer's connection and closes its own,
//! so both connections are lost. A random backoff decides which node retries first.
//!
//! Once the nodes are connected, write conflicts between two primaries are resolved by the node that accepted the meta socket.
//!
//! The state machine handles one attempt. During the attempt, the engine listens, passes every connection from the peer's address to
//! the state machine, and executes the actions that [`Handshake::poll_action`] returns. The engine reads at most
//! [`Handshake::bytes_to_read`] bytes from a connection, so that whatever follows the handshake stays in the socket for the next
//! reader.

mod failure;
mod negotiation;
mod settings;
mod socket_pairing;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use base::{Entropy, Mono};
pub use failure::{HandshakeFailure, ReconnectDecision};
use negotiation::{Negotiation, NegotiationStep};
use replicator_formats::wire::auth::SharedSecret;
use replicator_formats::wire::hello::NegotiatedFeatures;
use replicator_formats::wire::packet::ProtocolSettings;
use replicator_formats::wire::{Algorithm, FeatureOffer, Hello, WireFormat};
pub use settings::SettingMismatch;
use socket_pairing::{SocketPair, SocketPairing};

/// The engine's ID for a TCP connection. It is unique within one handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SocketId(pub u64);

/// This node's handshake parameters.
#[derive(Clone, Debug)]
pub struct HandshakeConfig {
    /// The supported versions and features.
    pub offer: FeatureOffer,
    /// The settings that must match the peer's.
    pub settings: ProtocolSettings,
    /// cram-hmac-alg and shared-secret.
    pub secret: Option<SharedSecret>,
    /// ping-timeout. The reply to a packet may take four times as long.
    pub ping_timeout: Duration,
    /// socket-check-timeout: how long both connections must stay open before they are used. 0 means ping-timeout.
    pub socket_check_timeout: Duration,
    /// connect-int: how long this node waits for the peer's connection before it connects again.
    pub connect_int: Duration,
}

/// An action for the engine to perform, in order. Actions for a connection that has since closed are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeAction {
    /// Connect to the peer, then call [`Handshake::handle_connected`] or [`Handshake::handle_connect_failed`].
    Connect,
    /// Send these bytes.
    Send(SocketId, Vec<u8>),
    /// Close the connection after sending the queued data. Keep draining the socket meanwhile, or the kernel resets the connection
    /// and the peer may not receive that data.
    Close(SocketId),
    /// The handshake has finished and takes no more input.
    Done(HandshakeOutcome),
}

/// The result of a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeOutcome {
    /// The nodes agree. The connections now belong to the engine.
    Connected(Box<NegotiatedSockets>),
    /// The handshake failed, and all connections are closed.
    Failed {
        /// The reason.
        reason: HandshakeFailure,
        /// What to do next.
        next: ReconnectDecision,
    },
}

/// The two connections and their negotiated parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NegotiatedSockets {
    /// The data socket. SYNC_PARAM, SIZES, UUIDS and STATE of each volume come next.
    pub data: SocketId,
    /// The meta socket.
    pub meta: SocketId,
    /// Version and features.
    pub negotiated: NegotiatedFeatures,
    /// The format of outgoing packets, including their headers.
    pub sends: WireFormat,
    /// The format of incoming packets.
    pub receives: WireFormat,
    /// This node accepted the meta socket, so it resolves conflicts between concurrent writes.
    pub resolves_conflicts: bool,
    /// The peer's settings, including its flags for this connection.
    pub peer: ProtocolSettings,
}

#[derive(Debug)]
enum HandshakeStage {
    Pairing(SocketPairing),
    Negotiating {
        pair: SocketPair,
        negotiation: Negotiation,
        until: Mono,
        /// The meta socket has closed. The data socket may still deliver a packet that explains the close.
        is_meta_closed: bool,
    },
    Finished,
}

/// The state machine for one connection attempt.
#[derive(Debug)]
pub struct Handshake {
    config: HandshakeConfig,
    integrity: Option<Algorithm>,
    stage: HandshakeStage,
    actions: VecDeque<HandshakeAction>,
}

impl Handshake {
    /// Starts a handshake. This node connects immediately.
    pub fn new(now: Mono, config: HandshakeConfig) -> Handshake {
        let name = config.settings.integrity;
        let integrity = Algorithm::from_name(name.as_str());
        let mut handshake =
            Handshake { config, integrity, stage: HandshakeStage::Finished, actions: VecDeque::new() };

        if integrity.is_none() && !name.is_none() {
            let reason = HandshakeFailure::Integrity(name.as_str().to_owned());
            handshake.actions.push_back(HandshakeAction::Done(HandshakeOutcome::Failed {
                reason,
                next: ReconnectDecision::StandAlone,
            }));
        } else {
            handshake.stage =
                HandshakeStage::Pairing(SocketPairing::new(now, &handshake.config, &mut handshake.actions));
        }

        handshake
    }

    /// What the engine has to do next.
    pub fn poll_action(&mut self) -> Option<HandshakeAction> {
        self.actions.pop_front()
    }

    /// When to call [`Handshake::handle_deadline`].
    pub fn next_deadline(&self) -> Mono {
        match &self.stage {
            HandshakeStage::Pairing(pairing) => pairing.next_deadline(),
            HandshakeStage::Negotiating { until, .. } => *until,
            HandshakeStage::Finished => Mono::NEVER,
        }
    }

    /// How many bytes to read from a connection now. If it is 0, the engine leaves data in the socket and only watches for the
    /// connection to close.
    pub fn bytes_to_read(&self, conn: SocketId) -> usize {
        match &self.stage {
            HandshakeStage::Pairing(pairing) => pairing.bytes_to_read(conn),
            HandshakeStage::Negotiating { pair, negotiation, .. } if pair.data == conn => {
                negotiation.bytes_to_read()
            }
            _ => 0,
        }
    }

    /// The connection that [`HandshakeAction::Connect`] requested is established.
    pub fn handle_connected(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId) {
        match &mut self.stage {
            HandshakeStage::Pairing(pairing) => pairing.connected(now, entropy, conn, &mut self.actions),
            _ => self.actions.push_back(HandshakeAction::Close(conn)),
        }
    }

    /// The connection that [`HandshakeAction::Connect`] requested has failed.
    pub fn handle_connect_failed(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        if let HandshakeStage::Pairing(pairing) = &mut self.stage {
            pairing.connect_failed(now, entropy);
        }
    }

    /// Handles an incoming connection from the peer.
    pub fn handle_accepted(&mut self, now: Mono, conn: SocketId) {
        match &mut self.stage {
            HandshakeStage::Pairing(pairing) => pairing.accepted(now, conn, &mut self.actions),
            _ => self.actions.push_back(HandshakeAction::Close(conn)),
        }
    }

    /// Handles received bytes, at most the connection's [`Handshake::bytes_to_read`].
    pub fn handle_received(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId, bytes: &[u8]) {
        debug_assert!(
            bytes.len() <= self.bytes_to_read(conn),
            "received {} bytes on {conn:?}, more than were requested",
            bytes.len()
        );
        match &mut self.stage {
            HandshakeStage::Pairing(pairing) => {
                pairing.received(now, entropy, conn, bytes, &mut self.actions);
            }
            HandshakeStage::Negotiating { pair, negotiation, until, is_meta_closed } if pair.data == conn => {
                let step = negotiation.received(&self.config, entropy, bytes);
                if !*is_meta_closed && !matches!(step, Ok(NegotiationStep::Incomplete)) {
                    *until = now + self.config.ping_timeout * 4;
                }

                self.apply_step(entropy, step);
            }
            _ => {}
        }
    }

    /// Handles a connection that has closed or failed. First deliver any bytes that are still unread, up to
    /// [`Handshake::bytes_to_read`].
    pub fn handle_closed(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId) {
        match &mut self.stage {
            HandshakeStage::Pairing(pairing) => pairing.closed(now, entropy, conn),
            HandshakeStage::Negotiating { pair, negotiation, .. } if pair.data == conn => {
                let reason = HandshakeFailure::Closed(negotiation.expected_packet());
                self.fail(entropy, reason);
                self.actions.retain(|action| *action != HandshakeAction::Close(conn));
            }
            HandshakeStage::Negotiating { pair, until, is_meta_closed, .. } if pair.meta == conn => {
                *is_meta_closed = true;
                *until = now + self.config.ping_timeout;
            }
            _ => {}
        }
    }

    /// Call this when [`Handshake::next_deadline`] is reached.
    pub fn handle_deadline(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        match &mut self.stage {
            HandshakeStage::Pairing(pairing) => {
                if let Some(pair) = pairing.handle_deadline(now, &mut self.actions) {
                    let hello = Hello::Features(self.config.offer).encode();
                    self.actions.push_back(HandshakeAction::Send(pair.data, hello));

                    let until = now + self.config.ping_timeout * 4;
                    self.stage = HandshakeStage::Negotiating {
                        pair,
                        negotiation: Negotiation::new(),
                        until,
                        is_meta_closed: false,
                    };
                }
            }
            HandshakeStage::Negotiating { negotiation, until, is_meta_closed, .. } if *until <= now => {
                let awaited = negotiation.expected_packet();
                let reason = if *is_meta_closed {
                    HandshakeFailure::Closed(awaited)
                } else {
                    HandshakeFailure::Timeout(awaited)
                };

                self.fail(entropy, reason);
            }
            _ => {}
        }
    }

    /// Aborts the handshake and closes all its connections.
    pub fn handle_disconnect(&mut self) {
        self.close_all();
    }

    fn apply_step(&mut self, entropy: &mut dyn Entropy, step: Result<NegotiationStep, HandshakeFailure>) {
        let HandshakeStage::Negotiating { pair, is_meta_closed, .. } = &self.stage else { return };
        let pair = *pair;

        match step {
            Ok(NegotiationStep::Done(..)) if *is_meta_closed => {
                self.fail(entropy, HandshakeFailure::Closed("PROTOCOL"));
            }
            Ok(NegotiationStep::Incomplete) => {}
            Ok(NegotiationStep::Send(packets)) => {
                self.actions.extend(packets.into_iter().map(|bytes| HandshakeAction::Send(pair.data, bytes)));
            }
            Ok(NegotiationStep::Done(negotiated, peer)) => {
                let format =
                    WireFormat::new(negotiated.version, negotiated.features).with_integrity(self.integrity);
                let connected = NegotiatedSockets {
                    data: pair.data,
                    meta: pair.meta,
                    negotiated,
                    sends: format,
                    // The algorithm names were compared, so the peer uses the same digest.
                    receives: format,
                    resolves_conflicts: pair.meta_accepted,
                    peer,
                };

                self.stage = HandshakeStage::Finished;
                self.actions
                    .push_back(HandshakeAction::Done(HandshakeOutcome::Connected(Box::new(connected))));
            }
            Err(reason) => self.fail(entropy, reason),
        }
    }

    fn close_all(&mut self) {
        let open = match std::mem::replace(&mut self.stage, HandshakeStage::Finished) {
            HandshakeStage::Pairing(pairing) => pairing.connections(),
            HandshakeStage::Negotiating { pair, is_meta_closed: true, .. } => vec![pair.data],
            HandshakeStage::Negotiating { pair, .. } => vec![pair.data, pair.meta],
            HandshakeStage::Finished => vec![],
        };
        self.actions.extend(open.into_iter().map(HandshakeAction::Close));
    }

    fn fail(&mut self, entropy: &mut dyn Entropy, reason: HandshakeFailure) {
        self.close_all();
        let next = if reason.is_final() {
            ReconnectDecision::StandAlone
        } else {
            ReconnectDecision::Retry(with_jitter(self.config.connect_int, entropy))
        };

        self.actions.push_back(HandshakeAction::Done(HandshakeOutcome::Failed { reason, next }));
    }
}

/// Adds a jitter of up to a seventh in either direction, so that the nodes do not stay in lockstep.
fn with_jitter(time: Duration, entropy: &mut dyn Entropy) -> Duration {
    let seventh = time / 7;
    time - seventh + Duration::from_nanos(entropy.below(seventh.as_nanos() as u64 * 2 + 1))
}
