//! The cluster engine, and the state of the membership.
use std::sync::Arc;

use base::NodeId;
use ha_engine::cluster::{CONF_PATH, Group};
use member::JoinGroupError;
pub use member::is_configured;
pub use member::{ClusterMember, MembershipStatus};
use runtime::control::Failure;

use crate::node::context::NodeContext;

/// Joins a cluster group. Fails if this node is not in a cluster.
pub fn join(context: &NodeContext, group: &str) -> Result<Group, JoinGroupError> {
    context.state::<ClusterMember>().join_group(group)
}

/// Returns the cluster engine, or an error if this node is not in a cluster.
pub fn engine(context: &NodeContext) -> Result<Arc<ha_engine::cluster::Engine>, Failure> {
    context.state::<ClusterMember>().engine()
}

/// This node's current membership status.
pub fn membership_status(context: &NodeContext) -> MembershipStatus {
    context.state::<ClusterMember>().status()
}

/// Whether this node was told to leave its cluster, and has not been told to join again.
pub fn has_left(context: &NodeContext) -> bool {
    context.state::<ClusterMember>().has_left()
}

/// The current members, including this node. Empty if it is not in a cluster.
pub fn members(context: &NodeContext) -> Vec<NodeId> {
    context.state::<ClusterMember>().members()
}

/// The text of the cluster.conf that this node uses, or will use when it joins.
pub fn configuration(context: &NodeContext) -> Option<String> {
    let read_file = || ha_conf::text(&std::fs::read(context.root.join(CONF_PATH)).ok()?).ok();
    context.state::<ClusterMember>().configuration().or_else(read_file)
}
