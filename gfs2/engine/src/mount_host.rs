//! What mounts need from the rest of the node daemon.

use std::path::PathBuf;
use std::sync::Arc;

use block::BlockDevice;
use ha_engine::cluster::PeerRestarts;
use ha_engine::locks::LockManager;
use runtime::control::Failure;

use crate::probes::DeviceCheck;

/// This node's cluster membership, which determines whether it can check the mounts of other nodes.
pub enum ClusterState {
    /// The node is not in a cluster.
    Outside,
    /// The node belongs to a cluster, but is not a member of a quorate view.
    Inquorate {
        /// The cluster's name, or `None` if cluster.conf cannot be read. Any clustered file system may then belong to this cluster.
        cluster: Option<String>,
        /// Why the node is not a member of a quorate view.
        reason: String,
    },
    /// The node is a member of a quorate view.
    Member {
        /// The lock manager.
        locks: Arc<LockManager>,
        /// The cluster's name.
        cluster: String,
    },
}

/// The services that mounts need from the node daemon.
pub trait MountHost {
    /// Looks up a name or a path in the registry. Returns the device with its registry name.
    fn device(&self, name: &str) -> Option<(String, Arc<dyn BlockDevice>)>;
    /// The lock manager and the cluster's name, or the reason why no lock manager is available.
    fn locks(&self) -> Result<(Arc<LockManager>, String), Failure>;
    /// This node's state in its cluster.
    fn cluster(&self) -> ClusterState;
    /// Returns a function that checks whether `device`, which was opened as `name`, is still in the registry under any name.
    fn check_registered(&self, name: &str, device: &Arc<dyn BlockDevice>) -> DeviceCheck;
    /// Keeps other programs from formatting or mounting the block device of the registry's device `name`, until the result is dropped.
    fn hold_block_device(&self, name: &str) -> Box<dyn Send>;
    /// Checks that fencing this node stops its writes to the device `name`.
    fn check_fencing(&self, name: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>>;
    /// The restarts of other nodes.
    fn peer_restarts(&self) -> PeerRestarts;
    /// A directory for sockets.
    fn socket_directory(&self) -> PathBuf;
}
