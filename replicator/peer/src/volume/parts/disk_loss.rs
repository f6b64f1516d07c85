//! Tracks the loss of either disk during the current connection, and whether the peer knows that this node has lost its own.

/// The disk losses of the current connection.
#[derive(Debug, Default)]
pub struct DiskLoss {
    /// One of the nodes has lost its disk, so replies to aborted requests may still arrive.
    has_occurred: bool,
    /// The local disk was lost, and no probe has followed the state packet yet.
    needs_probe: bool,
    unanswered_probes: u32,
    /// An epoch is waiting for the replies.
    is_holding_epoch: bool,
}

impl DiskLoss {
    /// Records that either node has lost its disk, or is about to.
    pub fn record(&mut self) {
        self.has_occurred = true;
    }

    pub fn has_occurred(&self) -> bool {
        self.has_occurred
    }

    /// Records that the peer must learn of the local disk's loss before the next epoch is acknowledged.
    pub fn require_probe(&mut self) {
        self.needs_probe = true;
    }

    /// Returns whether the caller must send a probe now.
    pub fn begin_probe(&mut self) -> bool {
        self.unanswered_probes += u32::from(self.needs_probe);
        std::mem::take(&mut self.needs_probe)
    }

    /// Records the reply to a probe. Returns false if none was outstanding.
    pub fn probe_answered(&mut self) -> bool {
        let was_outstanding = self.unanswered_probes > 0;
        self.unanswered_probes -= u32::from(was_outstanding);
        was_outstanding
    }

    /// Holds back an epoch while a probe is unanswered. Returns whether the epoch must wait.
    pub fn hold_epoch(&mut self) -> bool {
        self.is_holding_epoch = self.unanswered_probes > 0;
        self.is_holding_epoch
    }

    pub fn is_holding_epoch(&self) -> bool {
        self.is_holding_epoch
    }

    pub fn connection_lost(&mut self) {
        *self = DiskLoss::default();
    }
}
