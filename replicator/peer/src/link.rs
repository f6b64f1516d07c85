//! The connection state that all volumes of a resource share.

use base::Mono;

use crate::api::ConnectionParameters;
use crate::epochs::{ReceivedEpochs, SentEpochs};

/// The negotiated parameters and write epochs of an established connection.
#[derive(Debug)]
pub(crate) struct LinkState {
    pub parameters: ConnectionParameters,
    pub sent: SentEpochs,
    pub received: ReceivedEpochs,
    /// The number of disks that are flushing one of the peer's epochs.
    pub flushes: u32,
    /// When the peer last acknowledged a request, or was sent its first request after an idle period.
    pub last_progress_at: Option<Mono>,
    /// A disconnect has been agreed or requested.
    pub is_disconnecting: bool,
}

impl LinkState {
    pub fn new(parameters: ConnectionParameters) -> LinkState {
        let (sent, received) = (SentEpochs::default(), ReceivedEpochs::default());
        LinkState { parameters, sent, received, flushes: 0, last_progress_at: None, is_disconnecting: false }
    }
}
