//! The state of a former primary that is to be promoted again after its daemon restarts.

use base::Mono;
use replicator_wire::{ReplicaState, Role, UuidFlags};

use crate::api::RoleRecovery;

/// The node that was primary most recently, as far as this node has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastPrimary {
    /// Neither node has been primary since this daemon started.
    #[default]
    Unknown,
    Local,
    Peer,
    /// Both nodes were primary together, and this node still is.
    Both,
}

impl LastPrimary {
    /// Records a state change.
    pub fn update(&mut self, old: &ReplicaState, new: &ReplicaState) {
        *self = match (new.role, new.peer) {
            (Role::Primary, Role::Primary) => LastPrimary::Both,
            (_, Role::Primary) => LastPrimary::Peer,
            _ if old.role != new.role => LastPrimary::Local,
            _ => *self,
        };
    }

    /// Adds the flag that reports this value to the peer.
    pub fn add_to(self, flags: UuidFlags) -> UuidFlags {
        flags
            .with(UuidFlags::RECEIVER_WAS_LAST_PRIMARY, self == LastPrimary::Peer)
            .with(UuidFlags::SENDER_WAS_LAST_PRIMARY, self == LastPrimary::Local)
            .with(UuidFlags::BOTH_WERE_PRIMARY, self == LastPrimary::Both)
    }
}

/// Whether a node is returning as primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrimaryReturn {
    #[default]
    No,
    /// The node was demoted for a daemon restart.
    Leaving,
    /// Promote as soon as that is safe. While the peer is disconnected, wait at least until this time.
    Scheduled(Mono),
    /// The promotion was refused in the current state.
    Refused,
    /// The node stays secondary until it is promoted explicitly.
    Abandoned(RoleRecovery),
}

impl PrimaryReturn {
    /// Whether the peer must not take over, because this node's applications are waiting for it to become primary again.
    pub fn retains_role(self) -> bool {
        matches!(self, PrimaryReturn::Leaving | PrimaryReturn::Scheduled(_))
    }

    /// Retries a refused promotion, because the peer's state has changed.
    pub fn retry(&mut self) {
        if *self == PrimaryReturn::Refused {
            *self = PrimaryReturn::Scheduled(Mono::ZERO);
        }
    }

    /// When the wait for an absent peer expires.
    pub fn deadline(self) -> Option<Mono> {
        match self {
            PrimaryReturn::Scheduled(due) if due > Mono::ZERO => Some(due),
            _ => None,
        }
    }

    /// Expires the wait for the peer.
    pub fn tick(&mut self, now: Mono) {
        if self.deadline().is_some_and(|due| due <= now) {
            *self = PrimaryReturn::Scheduled(Mono::ZERO);
        }
    }
}
