//! The interface that the lock manager needs from its node's cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_node::group::GroupEvent;
use ha_stream::HandshakeParams;

/// The cluster, as the lock manager sees it.
pub trait Cluster: Send + Sync + 'static {
    /// This node's ID.
    fn me(&self) -> Result<NodeId, String>;
    /// Joins a group.
    fn join(&self, group: &str) -> Result<Arc<dyn GroupMember>, String>;
    /// The parameters for a handshake with another node. May read files.
    fn terms(&self, peer: NodeId) -> Result<HandshakeParams, String>;
    /// The addresses of a node, which may be this one. May query a name service.
    fn addresses(&self, node: NodeId) -> Vec<IpAddr>;
}

/// This node's membership in a group, which lasts until it is dropped.
pub trait GroupMember: Send + Sync {
    /// The group's next event, or `None` if none arrives within `patience`.
    fn next(&self, patience: Duration) -> Option<GroupEvent>;
    /// Broadcasts a message to the group.
    fn send(&self, bytes: &[u8]) -> Result<(), String>;
    /// Confirms that everything held before an eviction has been released.
    fn released(&self);
    /// The time at which the node's lease expires.
    fn acts_until(&self) -> Mono;
}
