//! The connection state that all volumes of a resource share.

use base::Mono;

use crate::api::Agreement;
use crate::epochs::{Received, Sent};

/// The negotiated parameters and write epochs of an established connection.
#[derive(Debug)]
pub(crate) struct Line {
    pub agreed: Agreement,
    pub sent: Sent,
    pub received: Received,
    /// The number of disks that are flushing one of the peer's epochs.
    pub flushes: u32,
    /// When the peer last acknowledged a request, or was sent its first request after an idle period.
    pub heard: Option<Mono>,
    /// A disconnect has been agreed or requested.
    pub is_ending: bool,
}

impl Line {
    pub fn new(agreed: Agreement) -> Line {
        let (sent, received) = (Sent::default(), Received::default());
        Line { agreed, sent, received, flushes: 0, heard: None, is_ending: false }
    }
}
