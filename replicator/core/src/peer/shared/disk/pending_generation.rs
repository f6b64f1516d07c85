//! Tracks whether a new data generation must start before the next write completes.

#[derive(Debug, Default)]
pub struct PendingGeneration {
    /// The data has changed without the peer, and no generation records that yet.
    is_due: bool,
    /// The connection was lost during a resync from this node. If the target finished the resync, it already has the current
    /// generation.
    resync_may_have_finished: bool,
}

impl PendingGeneration {
    pub fn is_due(&self) -> bool {
        self.is_due
    }

    /// Records that the peer is missing writes. No new generation is needed if the bitmap already has a base generation, unless the
    /// peer may have caught up with the current generation.
    pub fn schedule(&mut self, has_bitmap_base: bool) {
        if !has_bitmap_base || self.resync_may_have_finished {
            self.is_due = true;
            self.resync_may_have_finished = false;
        }
    }

    /// Records that the generation has started, or must not start.
    pub fn clear(&mut self) {
        self.is_due = false;
    }

    pub fn connection_lost(&mut self, resync_may_have_finished: bool) {
        self.resync_may_have_finished = resync_may_have_finished;
    }

    /// Records the start of a handshake, which shows whether the target finished its resync.
    pub fn handshake_started(&mut self) {
        self.resync_may_have_finished = false;
    }
}
