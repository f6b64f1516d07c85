//! Requests to plinthd.

use std::io::ErrorKind;

use base::Root;
use control::{CallError, Done, Failure, Operation};
use ha_engine::operations::{GetClusterStatus, GetFenceStatus, NOT_JOINED};
use ha_node::api::{ClusterStatus, FenceDomain};
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT};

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

/// Whether the failure means that the daemon is not in a cluster, or has no cluster engine.
fn is_not_joined(kind: &control::FailureKind) -> bool {
    *kind == NOT_JOINED || *kind == Failure::UNKNOWN_OP
}

/// Whether the error means that this host is not a cluster member: plinthd is not running, or is not in a cluster.
pub fn is_not_in_cluster(e: &CallError) -> bool {
    match e {
        CallError::NoDaemon { source, .. } => source.kind() != ErrorKind::PermissionDenied,
        CallError::Refused(failure) => is_not_joined(&failure.kind),
        _ => false,
    }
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
