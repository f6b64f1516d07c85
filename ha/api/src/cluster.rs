//! The cluster's operations on the control socket, and the kinds of their failures.

use ha_cluster::node::api::{
    ClusterQuery, ClusterStatus, ConfigureReply, ConfigureRequest, DrillCheck, ExpectedVotesRequest,
    FenceDomain, LeaveRequest, NodeRequest, NodeVotesRequest,
};
use runtime::control::{self, Done, FailureKind};

use crate::local::key_file::{KeyFile, KeyRequest};

control::operations! {
    /// Makes this node start to look for the others.
    JoinCluster = "cluster.join": () => Done;
    /// Replies once this node has left. Fails with [`runtime::control::Failure::BUSY`] if something still uses the cluster.
    LeaveCluster = "cluster.leave": LeaveRequest => Done;
    /// Returns the members and votes. Users with view-only access may send it.
    GetClusterStatus = "cluster.status": () => ClusterStatus;
    /// Overrides the expected votes.
    SetExpectedVotes = "cluster.expected": ExpectedVotesRequest => Done;
    /// Changes a node's votes. Replies once every member has the changed cluster.conf.
    SetNodeVotes = "cluster.votes": NodeVotesRequest => ConfigureReply;
    /// Makes the other members fence a node.
    KillNode = "cluster.kill": NodeRequest => Done;
    /// Replaces cluster.conf. Replies once every member has the file.
    ConfigureCluster = "cluster.configure": ConfigureRequest => ConfigureReply;
    /// Explains the state of the cluster or of one node, as a list of sentences.
    ExplainCluster = "cluster.explain": ClusterQuery => Vec<String>;
    /// Reads a cluster's key or advances its rotation, on a node, a witness or a storage server.
    RotateKey = "cluster.key": KeyRequest => KeyFile;
    /// Returns the state of fencing.
    GetFenceStatus = "fence.status": () => FenceDomain;
    /// Starts to fence a node. [`GetFenceStatus`] shows the progress.
    FenceNode = "fence.node": NodeRequest => Done;
    /// Confirms that a node is powered off.
    AcknowledgeFence = "fence.acknowledge": NodeRequest => Done;
    /// Tests all fence devices, and reports [`ha_cluster::node::api::DrillProgress`] until it has finished.
    RunFenceDrill = "fence.drill": () => Vec<DrillCheck>;
    /// Returns the latest lines of the fencing log, oldest first, each with its Unix time.
    GetFenceLog = "fence.log": () => Vec<String>;
}

/// This node is not in a cluster. Any operation except [`JoinCluster`] can fail with it.
pub const NOT_JOINED: FailureKind = FailureKind::new("not_joined");
/// This node is already in a cluster.
pub const JOINED: FailureKind = FailureKind::new("joined");
/// cluster.conf has no node with that name.
pub const UNKNOWN_NODE: FailureKind = FailureKind::new("unknown_node");
/// The proposed `config_version` is not greater than the current one.
pub const NOT_NEWER: FailureKind = FailureKind::new("not_newer");
/// The proposed cluster.conf belongs to another cluster.
pub const OTHER_CLUSTER: FailureKind = FailureKind::new("other_cluster");
/// The request was refused for any other reason.
pub const REFUSED: FailureKind = FailureKind::new("refused");
