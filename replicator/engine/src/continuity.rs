//! Tracks since when this node's disk has had every write that completed on either node.
//!
//! A target passes that time on to its initiators, so that a failover fails none of their flushes. See
//! [`block::BlockDevice::intact_since`].

use base::Mono;
use block::BlockDevice as _;
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role};

use crate::io_gate::GatedVolume;

/// How a resource's writes reach this node while the peer is primary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replication {
    /// A write completes only after both nodes have it (protocol C).
    pub is_synchronous: bool,
    /// The cluster keeps a disconnected peer from completing writes, unless this node's data is outdated first.
    pub is_guarded: bool,
}

/// Whether the disk cannot miss a write across the change from `old` to `new`, or afterwards.
fn is_continuous(old: &ReplicaState, new: &ReplicaState, replication: Replication) -> bool {
    let is_only_writer = |state: &ReplicaState| state.role == Role::Primary && state.peer != Role::Primary;
    let follows_peer = |state: &ReplicaState| {
        replication.is_synchronous
            && (replication.is_guarded || state.connection >= ConnectionState::Connected)
    };
    let gets_all_writes = |state: &ReplicaState| {
        state.disk == DiskState::UpToDate && (is_only_writer(state) || follows_peer(state))
    };

    // A peer that was primary may continue alone.
    let has_lost_writer = old.peer == Role::Primary && !follows_peer(new);
    gets_all_writes(old) && gets_all_writes(new) && !has_lost_writer
}

/// Updates a volume's continuity after a state change.
pub(crate) fn track(
    gate: &GatedVolume,
    now: Mono,
    old: &ReplicaState,
    new: &ReplicaState,
    replication: Replication,
) {
    if !is_continuous(new, new, replication) {
        gate.set_intact_since(Mono::NEVER);
    } else if !is_continuous(old, new, replication) || gate.intact_since(now) == Mono::NEVER {
        gate.set_intact_since(now);
    }
}

#[cfg(test)]
mod tests {
    use replicator_core::peer::state_rules::UNCONFIGURED_STATE;

    use super::*;

    const CLUSTERED: Replication = Replication { is_synchronous: true, is_guarded: true };
    const MANUAL: Replication = Replication { is_guarded: false, ..CLUSTERED };
    const ASYNCHRONOUS: Replication = Replication { is_synchronous: false, ..CLUSTERED };

    fn state(role: Role, peer: Role) -> ReplicaState {
        let connection =
            if peer == Role::Unknown { ConnectionState::StandAlone } else { ConnectionState::Connected };
        ReplicaState { role, peer, connection, disk: DiskState::UpToDate, ..UNCONFIGURED_STATE }
    }

    fn survives(states: &[ReplicaState], replication: Replication) -> bool {
        states.windows(2).all(|pair| is_continuous(&pair[0], &pair[1], replication))
    }

    #[test]
    fn failover_is_continuous_only_in_a_cluster_with_protocol_c() {
        let failover = [
            state(Role::Secondary, Role::Primary),
            state(Role::Secondary, Role::Unknown),
            state(Role::Primary, Role::Unknown),
        ];

        assert!(survives(&failover, CLUSTERED));
        assert!(!survives(&failover, MANUAL) && !survives(&failover, ASYNCHRONOUS));
    }

    #[test]
    fn connected_handover_is_continuous_with_protocol_c() {
        let handover = [
            state(Role::Secondary, Role::Primary),
            state(Role::Secondary, Role::Secondary),
            state(Role::Primary, Role::Secondary),
        ];

        assert!(survives(&handover, MANUAL) && !survives(&handover, ASYNCHRONOUS));
    }

    #[test]
    fn primary_is_continuous_unless_the_lost_peer_was_primary_too() {
        let alone = state(Role::Primary, Role::Unknown);

        assert!(survives(&[state(Role::Primary, Role::Secondary), alone], ASYNCHRONOUS));
        assert!(!survives(&[state(Role::Primary, Role::Primary), alone], MANUAL));
    }

    #[test]
    fn outdated_disk_ends_continuity() {
        let current = state(Role::Secondary, Role::Unknown);
        let outdated = ReplicaState { disk: DiskState::Outdated, ..current };

        assert!(!survives(&[current, outdated], CLUSTERED) && !survives(&[outdated, current], CLUSTERED));
    }
}
