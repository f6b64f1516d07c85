//! How both nodes agree that a resync has ended.
//!
//! The target reports its new state, and the source sends a confirmation once it has persisted the end of the resync. Until then
//! the source could continue alone, so the target's data may not be read. DRBD sends no confirmation.

use replicator_wire::{DiskState, ReplicaState};

/// The source's confirmation, as the target sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    None,
    /// The resync has finished here, but the source has not confirmed that.
    Pending,
    /// The source considers this disk up to date, possibly before this node has finished.
    Received,
}

/// The state of the agreement, for both roles.
#[derive(Debug, Default)]
pub struct ResyncEnd {
    confirmation: Confirmation,
    /// The number of ping replies until a DRBD source is known to have processed the last acknowledgement of the resync.
    awaited_ping_acks: u32,
    /// The target has reported that it has everything.
    is_target_done: bool,
    /// This node, as the source, has yet to send its confirmation.
    must_confirm: bool,
}

impl ResyncEnd {
    // The target.

    /// Discards a confirmation that belongs to an earlier resync.
    pub fn target_started(&mut self) {
        if self.confirmation == Confirmation::Received {
            self.confirmation = Confirmation::None;
        }
    }

    pub fn target_finished(&mut self, is_drbd_peer: bool) {
        if self.confirmation != Confirmation::Received {
            self.confirmation = if is_drbd_peer { Confirmation::None } else { Confirmation::Pending };
        }
    }

    /// Schedules a repeat of the target's state for the reply to the newest of `unanswered_pings`.
    pub fn repeat_state_after(&mut self, unanswered_pings: u32) {
        self.awaited_ping_acks = unanswered_pings;
    }

    pub fn peer_state_received(&mut self, peer: &ReplicaState) {
        self.confirmation = match self.confirmation {
            _ if peer.peer_disk == DiskState::UpToDate => Confirmation::Received,
            // A diskless source cannot continue alone.
            Confirmation::Pending if peer.disk >= DiskState::Inconsistent => Confirmation::Pending,
            _ => Confirmation::None,
        };
    }

    pub fn awaits_confirmation(&self) -> bool {
        self.confirmation == Confirmation::Pending
    }

    /// Whether a DRBD source may not have noticed the end yet.
    pub fn is_repeating_state(&self) -> bool {
        self.awaited_ping_acks > 0
    }

    /// Returns whether the caller must repeat its state after a ping reply.
    pub fn take_state_repeat(&mut self) -> bool {
        let is_last = self.awaited_ping_acks == 1;
        self.awaited_ping_acks = self.awaited_ping_acks.saturating_sub(1);
        is_last
    }

    // The source.

    /// Records that the target reported the resync as complete while this node's bitmap still has bits set.
    pub fn target_reported(&mut self) {
        self.is_target_done = true;
    }

    pub fn has_target_report(&self) -> bool {
        self.is_target_done
    }

    /// Forgets the target's report, so that it is not mistaken for the end of the next resync.
    pub fn discard_target_report(&mut self) {
        self.is_target_done = false;
    }

    pub fn source_finished(&mut self, is_drbd_peer: bool) {
        self.must_confirm = !is_drbd_peer;
    }

    /// Returns whether the caller must send the confirmation now.
    pub fn take_due_confirmation(&mut self) -> bool {
        std::mem::take(&mut self.must_confirm)
    }

    pub fn must_confirm(&self) -> bool {
        self.must_confirm
    }

    /// Resets the state. Returns whether this node was still waiting for a confirmation.
    pub fn connection_lost(&mut self) -> bool {
        std::mem::take(self).awaits_confirmation()
    }
}
