//! What shared volume groups need from the node's cluster engine and lock manager.

use std::sync::Arc;

use base::NodeIncarnation;
use ha_engine::cluster::Group;
use ha_engine::locks::LockManager;

use crate::VolumeError;
use crate::daemon::BlockDeviceHost;

/// This node's status in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterMembership {
    /// The node is not in a cluster.
    NoCluster,
    /// The node has no quorum. The text is the cluster engine's explanation.
    NoQuorum(String),
    /// The node has quorum. It may still be waiting to be admitted.
    Quorate,
}

/// The node's cluster engine and lock manager.
pub trait ClusterHost: BlockDeviceHost {
    /// Returns this node's status.
    fn membership(&self) -> ClusterMembership;
    /// Joins the process group `name`, and returns it with this node's incarnation. Returns `None` if that is not possible now.
    fn join_group(&self, name: &str) -> Option<(NodeIncarnation, Group)>;
    /// Whether another node is restarting. Its volumes stay in use meanwhile, although it holds no locks.
    fn is_peer_restarting(&self) -> bool;

    /// Returns the lock manager.
    ///
    /// # Errors
    /// The node is not a cluster member, or the daemon is shutting down.
    fn lock_manager(&self) -> Result<Arc<LockManager>, VolumeError>;
}
