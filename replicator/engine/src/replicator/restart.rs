//! Decides whether the users of guarded replicas can survive a planned restart of this node's daemon.
//!
//! The stopping daemon demotes such a replica, and its peer continues. The next daemon keeps the I/O gate closed and the users waiting
//! until it has promoted the replica again. Their caches stay valid, because the peer refuses every promotion during the restart. A peer
//! that is primary already may write, as it could before.

use replicator_formats::conf::options::Protocol;
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role};

use super::Replicator;
use crate::persisted_config::PersistedConfig;

/// Why a replica prevents a restart.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartObstacle {
    /// The engine did not reply.
    #[error("the replicator is not responding")]
    NoReply,
    /// The cluster does not guard the resource, so nothing keeps the peer from being promoted.
    #[error("replica {0} is a service whose peer is not a cluster node: move the service first")]
    ForeignPeer(String),
    /// The demotion would cut off writes that have completed only on this node.
    #[error("replica {0} does not use protocol C: demote it first")]
    Asynchronous(String),
    /// A demotion by the cluster ends the promoting block device.
    #[error("replica {0} uses auto-promote: demote it first")]
    AutoPromote(String),
    /// The allowance may expire during the restart.
    #[error("replica {0} allows two primaries temporarily: wait until that has ended")]
    TemporaryGrant(String),
    /// The next daemon might be unable to promote the resource.
    #[error("replica {0} is not up to date here, or is waiting for the cluster: wait for it, or demote it")]
    NotCurrent(String),
    /// The peer's users would lose access to their data.
    #[error("replica {0} is also primary on its peer, whose disk is not up to date: wait for the resync")]
    PeerNeedsDisk(String),
}

/// Whether a volume in this state can be promoted again after the restart, without waiting for an absent peer.
fn can_return(state: &ReplicaState) -> bool {
    let is_peer_known =
        state.connection >= ConnectionState::Connected || state.peer_disk <= DiskState::Outdated;

    state.role == Role::Primary && state.disk == DiskState::UpToDate && is_peer_known
}

impl Replicator {
    /// Checks that the next daemon can promote the guarded replicas again for their present users.
    pub fn check_return_after_restart(&self) -> Result<(), RestartObstacle> {
        let config = self.persisted_config();

        for resource in self.view().ok_or(RestartObstacle::NoReply)? {
            let name = resource.name;
            let primaries = Vec::from_iter(resource.volumes.iter().filter(|v| config.is_primary(v.minor)));
            if primaries.is_empty() {
                continue;
            }

            if self.is_guarded_now(&config, &name) {
                check_options(&config, &name)?;
                if !primaries.iter().all(|volume| can_return(&volume.state)) {
                    return Err(RestartObstacle::NotCurrent(name));
                }
            } else if self.cluster.is_service(&name) {
                return Err(RestartObstacle::ForeignPeer(name));
            }
        }

        Ok(())
    }

    /// Checks that no second primary reads from this node's disk, as it does during the resync after its own restart.
    pub fn check_peers_during_restart(&self) -> Result<(), RestartObstacle> {
        let needs_disk = |state: &ReplicaState| {
            [state.role, state.peer] == [Role::Primary; 2] && state.peer_disk != DiskState::UpToDate
        };

        // A restart is the remedy for a replicator that does not respond.
        let mut resources = self.view().into_iter().flatten();
        let needed = resources.find(|resource| resource.volumes.iter().any(|v| needs_disk(&v.state)));

        needed.map_or(Ok(()), |resource| Err(RestartObstacle::PeerNeedsDisk(resource.name)))
    }

    /// Like [`Replicator::will_be_guarded`], for a resource that is running.
    fn is_guarded_now(&self, config: &PersistedConfig, resource: &str) -> bool {
        self.needs_guard(config, resource)
            && config.connection(resource).is_some_and(|c| self.cluster.is_cluster_peer(resource, c.peer))
    }
}

fn check_options(config: &PersistedConfig, resource: &str) -> Result<(), RestartObstacle> {
    let name = resource.to_owned();

    if config.connection(resource).is_some_and(|connection| connection.options.protocol != Protocol::C) {
        Err(RestartObstacle::Asynchronous(name))
    } else if config.auto_promote.contains_key(resource) {
        Err(RestartObstacle::AutoPromote(name))
    } else if config.dual_primary_grants.contains_key(resource) {
        Err(RestartObstacle::TemporaryGrant(name))
    } else {
        Ok(())
    }
}
