//! Decides whether application I/O waits or fails when a primary loses access to its data.
//!
//! If only the peer has up-to-date data and the primary loses that peer, the primary starts a grace timer. A restarting daemon
//! returns quickly, so application I/O waits for the timer before it fails.

use std::time::Duration;

use base::Mono;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

/// How long to wait for a peer that has the data.
const PEER_GRACE_PERIOD: Duration = Duration::from_secs(10);

fn has_data(state: &ReplicaState) -> bool {
    state.disk == DiskState::UpToDate
        || state.connection >= Conn::Connected && state.peer_disk == DiskState::UpToDate
}

/// The reasons for which application I/O waits for data, or fails instead.
#[derive(Debug, Default)]
pub struct IoPolicy {
    /// When the grace period ends. Until then, I/O waits for the only copy of the data to become reachable again.
    grace_deadline: Option<Mono>,
    /// An administrator chose errors instead of waiting for inaccessible data.
    fails_without_data: bool,
}

impl IoPolicy {
    /// Applies a state change. Returns whether it ended the grace period.
    pub fn state_changed(&mut self, now: Mono, old: &ReplicaState, new: &ReplicaState) -> bool {
        if new.disk == DiskState::UpToDate || new.peer_disk == DiskState::UpToDate {
            self.fails_without_data = false;
        }

        if new.role != Role::Primary || has_data(new) {
            return self.grace_deadline.take().is_some();
        }

        if has_data(old) {
            self.grace_deadline = Some(now + PEER_GRACE_PERIOD);
        }
        false
    }

    /// Applies an administrator's request to resume I/O. Returns whether it ended the grace period.
    pub fn resume(&mut self, state: &ReplicaState) -> bool {
        self.fails_without_data |= state.suspended_no_data;
        self.grace_deadline.take().is_some()
    }

    /// Expires the grace timer. Returns whether it ended the grace period.
    pub fn tick(&mut self, now: Mono) -> bool {
        self.grace_deadline.take_if(|deadline| *deadline <= now).is_some()
    }

    pub fn grace_deadline(&self) -> Option<Mono> {
        self.grace_deadline
    }

    pub fn fails_without_data(&self) -> bool {
        self.fails_without_data
    }
}
