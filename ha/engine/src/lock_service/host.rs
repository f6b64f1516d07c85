//! What the lock manager needs from the node daemon.

use base::{NodeId, NodeIncarnation, Root};

use crate::cluster::Group;
use crate::locks::ClusterError;

/// Whether this node can expect locks to be granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumState {
    /// The node is not in a cluster.
    Outside,
    /// The node's partition has no quorum. The explanation starts with "no quorum".
    Inquorate(String),
    /// The cluster has quorum, but has not admitted the node yet.
    AwaitingAdmission,
    /// The node is a member of a quorate view.
    Member,
}

/// The node daemon, as the lock manager sees it.
pub trait LockHost: Send + Sync + 'static {
    /// The root of the configuration files.
    fn root(&self) -> &Root;
    /// This node's current incarnation. Fails with [`ClusterError::NotJoined`] or [`ClusterError::Evicted`].
    fn incarnation(&self) -> Result<NodeIncarnation, ClusterError>;
    /// Joins a group.
    fn join_group(&self, name: &str) -> Result<Group, ClusterError>;
    /// This node's state in its cluster.
    fn quorum(&self) -> QuorumState;
    /// See [`crate::cluster::PeerRestarts`].
    fn is_peer_restarting(&self) -> bool;
    /// The current members of the cluster.
    fn members(&self) -> Vec<NodeId>;
}
