//! The grace timer of a primary that has lost the peer that holds its only data. A restarting daemon returns quickly, so
//! application I/O waits for the timer before it fails.

use std::time::Duration;

use base::Mono;
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use super::ReplicatedVolume;

/// How long to wait for a peer that has the data.
const PEER_GRACE_PERIOD: Duration = Duration::from_secs(10);

fn has_data(state: &ReplicaState) -> bool {
    state.disk == DiskState::UpToDate
        || state.connection >= Conn::Connected && state.peer_disk == DiskState::UpToDate
}

impl ReplicatedVolume {
    /// Starts or cancels the grace timer after a state change.
    pub(super) fn update_grace_timer(&mut self, now: Mono, old: &ReplicaState, new: &ReplicaState) {
        if new.role == Role::Primary && has_data(old) && !has_data(new) {
            self.peer_grace_deadline = Some(now + PEER_GRACE_PERIOD);
        } else if has_data(new) || new.role != Role::Primary {
            self.cancel_grace_timer();
        }
    }

    /// Cancels the grace timer, so that waiting requests proceed or fail.
    pub(super) fn cancel_grace_timer(&mut self) {
        self.may_resume_requests |= self.peer_grace_deadline.take().is_some();
    }

    /// Expires the grace timer.
    pub(super) fn check_grace_timer(&mut self, now: Mono) {
        if self.peer_grace_deadline.is_some_and(|until| until <= now) {
            self.cancel_grace_timer();
        }
    }
}
