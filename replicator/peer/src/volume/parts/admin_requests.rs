//! Administrative requests that have not been answered yet.

use std::ops::Range;

use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, StateChange};

/// A state change that was requested from the peer.
#[derive(Clone, Debug, Default)]
pub struct PendingStateChange {
    pub change: StateChange,
    /// Promote regardless of the state of this node's data.
    pub forced: bool,
    /// The blocks to verify.
    pub range: Range<u64>,
    /// A request from the peer that arrived before the reply to this one.
    pub deferred_peer_request: Option<StateChange>,
}

impl PendingStateChange {
    pub fn is_for(&self, connection: Conn) -> bool {
        self.change.connection == Some(connection)
    }

    pub fn needs_peer(&self) -> bool {
        self.change.connection.is_some()
    }
}

/// The changes that were granted to the peer, and that it has not reported yet. Until the reply arrives, it reports its old state.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnreportedGrants {
    pub promotion: bool,
    pub detach: bool,
}

/// The requests that wait for the peer's consent, or for their effect to be persisted.
#[derive(Debug, Default)]
pub struct AdminRequests {
    /// At most one change is negotiated at a time.
    pending_change: Option<PendingStateChange>,
    grants: UnreportedGrants,
    /// Replies that are held until the superblock is on stable storage.
    replies: Vec<Result<(), StateChangeReply>>,
}

impl AdminRequests {
    /// Records a change that was sent to the peer.
    pub fn await_consent(&mut self, change: PendingStateChange) {
        self.pending_change = Some(change);
    }

    pub fn pending_change(&self) -> Option<&PendingStateChange> {
        self.pending_change.as_ref()
    }

    /// Holds the peer's request until the pending change is answered. Returns false if none is pending, or one is held already.
    pub fn defer_peer_request(&mut self, change: StateChange) -> bool {
        match &mut self.pending_change {
            Some(PendingStateChange { deferred_peer_request: slot @ None, .. }) => *slot = Some(change),
            _ => return false,
        }
        true
    }

    pub fn take_pending_change(&mut self) -> Option<PendingStateChange> {
        self.pending_change.take()
    }

    /// Records that the peer may apply `change` to `state`. Both are from this node's point of view.
    pub fn record_grant(&mut self, state: &ReplicaState, change: StateChange) {
        self.grants.promotion |= change.peer == Some(Role::Primary) && state.peer != Role::Primary;
        self.grants.detach |=
            change.peer_disk == Some(DiskState::Failed) && state.peer_disk > DiskState::Failed;
    }

    pub fn peer_state_received(&mut self, peer: &ReplicaState) {
        self.grants.promotion &= peer.role != Role::Primary;
        self.grants.detach &= peer.disk >= DiskState::Inconsistent;
    }

    pub fn unreported_grants(&self) -> UnreportedGrants {
        self.grants
    }

    /// Forgets the grants. Returns the change that will no longer be answered.
    pub fn connection_lost(&mut self) -> Option<PendingStateChange> {
        self.grants = UnreportedGrants::default();
        self.pending_change.take()
    }

    pub fn queue_reply(&mut self, reply: Result<(), StateChangeReply>) {
        self.replies.push(reply);
    }

    pub fn take_replies(&mut self) -> Vec<Result<(), StateChangeReply>> {
        std::mem::take(&mut self.replies)
    }
}
