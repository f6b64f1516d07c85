//! Requests to plinthd.

use std::io::ErrorKind;

use base::Root;
use control::{CallError, Failure};
use ha_node::api::{ClusterStatus, FenceDomain, NOT_JOINED};
use serde::Serialize;
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, ask};

/// Sends a request whose reply is `{}`.
pub fn order(root: &Root, op: &str, body: &impl Serialize) -> Result<(), CallError> {
    ask::<serde_json::Value>(root, op, body, LONG_REQUEST_TIMEOUT).map(drop)
}

/// Requests `cluster.status`, which is also open to members of the group `plinth`.
pub fn cluster(root: &Root) -> Result<ClusterStatus, CallError> {
    tool::view(root, "cluster.status")
}

/// Requests `fence.status`.
pub fn fencing(root: &Root) -> Result<FenceDomain, CallError> {
    ask(root, "fence.status", &serde_json::json!({}), SHORT_REQUEST_TIMEOUT)
}

/// Whether the failure means that the daemon is not in a cluster, or has no cluster engine.
fn is_elsewhere(kind: &control::FailureKind) -> bool {
    *kind == NOT_JOINED || *kind == Failure::UNKNOWN_OP
}

/// Whether this host has no cluster member: plinthd is not running, or is not in a cluster.
pub fn is_not_in_cluster(e: &CallError) -> bool {
    match e {
        CallError::NoDaemon { source, .. } => source.kind() != ErrorKind::PermissionDenied,
        CallError::Refused(failure) => is_elsewhere(&failure.kind),
        _ => false,
    }
}

/// Explains why the cluster is unreachable, in the wording of perror(3).
pub fn perror_text(e: &CallError) -> String {
    match e {
        CallError::NoDaemon { source, .. } => {
            let text = source.to_string();
            text.split(" (os error").next().unwrap_or_default().to_owned()
        }
        // In this case, cman's socket would not exist.
        CallError::Refused(failure) if is_elsewhere(&failure.kind) => "No such file or directory".into(),
        other => other.to_string(),
    }
}
