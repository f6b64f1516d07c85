//! The interface that the lock manager needs from its node's cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use ha_stream::HandshakeParams;

/// The reason why the cluster cannot serve the lock manager.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The node has not joined a cluster.
    #[error("this node is not in a cluster; run `cman_tool join`")]
    NotJoined,
    /// The node was evicted, and has not rejoined.
    #[error("this node was evicted from its cluster and has not rejoined yet")]
    Evicted,
    /// The daemon is exiting.
    #[error("the daemon is stopping")]
    Exiting,
    /// The peer is not configured.
    #[error("cluster.conf has no node {0}")]
    UnknownNode(NodeId),
    /// An error from the cluster engine. It is text, because the engine's error types are in a higher layer.
    #[error("{0}")]
    Engine(String),
}

/// The cluster, as the lock manager sees it.
pub trait Cluster: Send + Sync + 'static {
    /// This node's ID.
    fn me(&self) -> Result<NodeId, ClusterError>;
    /// Joins a group.
    fn join(&self, group: &str) -> Result<Arc<dyn GroupMember>, ClusterError>;
    /// The parameters for a handshake with another node. May read files.
    fn terms(&self, peer: NodeId) -> Result<HandshakeParams, ClusterError>;
    /// The addresses of a node, which may be this one. May query a name service.
    fn addresses(&self, node: NodeId) -> Vec<IpAddr>;
}

/// This node's membership in a group, which lasts until it is dropped.
pub trait GroupMember: Send + Sync {
    /// The group's next event, or `None` if none arrives within `timeout`.
    fn next(&self, timeout: Duration) -> Option<GroupEvent>;
    /// Broadcasts a message to the group.
    fn send(&self, bytes: &[u8]) -> Result<(), GroupSendError>;
    /// Confirms that everything held before an eviction has been released.
    fn released(&self);
    /// The time at which the node's lease expires.
    fn lease_expiry(&self) -> Mono;
}
