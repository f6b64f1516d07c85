//! The connection state that all volumes of a resource share.

use std::time::Duration;

use base::Mono;
use replicator_formats::wire::{MetaPacket, Protocol};

use crate::peer::api::{ConnectionParameters, EngineAction};
use crate::peer::capabilities::Capabilities;
use crate::peer::epochs::{ReceivedEpochs, SentEpochs};

/// The negotiated parameters and write epochs of an established connection.
#[derive(Debug)]
pub struct LinkState {
    pub parameters: ConnectionParameters,
    pub capabilities: Capabilities,
    pub sent: SentEpochs,
    pub received: ReceivedEpochs,
    /// The number of disks that are flushing one of the peer's epochs.
    pub flushes: u32,
    /// When the peer last acknowledged a request, or was sent its first request after an idle period.
    pub last_progress_at: Option<Mono>,
    /// A disconnect has been agreed or requested.
    pub is_disconnecting: bool,
    /// A ping has no identifier, so replies are matched by counting them.
    pub unanswered_pings: u32,
    /// A write has failed because the peer cannot acknowledge it.
    pub has_refused_write: bool,
}

impl LinkState {
    pub fn new(parameters: ConnectionParameters) -> LinkState {
        LinkState {
            parameters,
            capabilities: Capabilities::of(
                parameters.dialect,
                parameters.policies.rules,
                parameters.has_copies,
            ),
            sent: SentEpochs::default(),
            received: ReceivedEpochs::default(),
            flushes: 0,
            last_progress_at: None,
            is_disconnecting: false,
            unanswered_pings: 0,
            has_refused_write: false,
        }
    }

    /// Whether the peer cannot be asked for the result of a write.
    pub fn lacks_write_acks(&self) -> bool {
        self.parameters.protocol != Protocol::C && !self.capabilities.write_acks
    }

    /// When the peer has left all requests unanswered for `timeout`.
    pub fn request_deadline(&self, timeout: Option<Duration>) -> Option<Mono> {
        Some(self.last_progress_at? + timeout?)
    }

    /// Counts a ping, and returns the action that sends it.
    pub fn ping(&mut self) -> EngineAction {
        self.unanswered_pings = self.unanswered_pings.saturating_add(1);
        EngineAction::Meta { volume: 0, packet: MetaPacket::Ping }
    }
}
