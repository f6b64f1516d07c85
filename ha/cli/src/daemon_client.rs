//! Requests to plinthd.

use base::Root;
use ha_cluster::node::api::{ClusterStatus, FenceDomain};
use ha_engine::cluster::operations::{GetClusterStatus, GetFenceStatus};
use runtime::control::{CallError, Done, Operation};
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT};

pub use ha_admin::error::is_not_in_cluster;
use ha_admin::error::is_not_joined;

/// Sends a request for an operation that has no result.
pub fn perform<O: Operation<Reply = Done>>(root: &Root, request: &O::Request) -> Result<(), CallError> {
    tool::request::<O>(root, request, LONG_REQUEST_TIMEOUT).map(drop)
}

/// Requests `cluster.status`, which is also open to members of the group `plinth`.
pub fn cluster(root: &Root) -> Result<ClusterStatus, CallError> {
    tool::query::<GetClusterStatus>(root)
}

/// Requests `fence.status`.
pub fn fencing(root: &Root) -> Result<FenceDomain, CallError> {
    tool::request::<GetFenceStatus>(root, &(), SHORT_REQUEST_TIMEOUT)
}

/// Explains why the cluster is unreachable, in the wording of perror(3).
pub fn perror_text(e: &CallError) -> String {
    match e {
        CallError::NoDaemon { source, .. } => base::text::strerror(source),
        // On a node that has not joined, cman's socket would not exist.
        CallError::Refused(failure) if is_not_joined(&failure.kind) => "No such file or directory".into(),
        other => other.to_string(),
    }
}
