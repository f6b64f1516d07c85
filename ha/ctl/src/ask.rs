//! Questions to plinthd.

use std::io::ErrorKind;

use base::Root;
use control::{CallError, Failure};
use ha_node::api::{Cluster, FenceDomain, NOT_JOINED};
use serde::Serialize;
use tool::{QUICK, SLOW, ask};

/// Asks something that answers `{}`.
pub fn order(root: &Root, op: &str, body: &impl Serialize) -> Result<(), CallError> {
    ask::<serde_json::Value>(root, op, body, SLOW).map(drop)
}

/// `cluster.status`, which members of the group `plinth` may ask too.
pub fn cluster(root: &Root) -> Result<Cluster, CallError> {
    tool::view(root, "cluster.status")
}

/// `fence.status`
pub fn fencing(root: &Root) -> Result<FenceDomain, CallError> {
    ask(root, "fence.status", &serde_json::json!({}), QUICK)
}

/// The daemon is in no cluster, or has no part that could be.
fn is_elsewhere(kind: &str) -> bool {
    kind == NOT_JOINED || kind == Failure::UNKNOWN_OP
}

/// Nobody is there who belongs to a cluster: no plinthd, or one that is in none.
pub fn is_absent(e: &CallError) -> bool {
    match e {
        CallError::NoDaemon { source, .. } => source.kind() != ErrorKind::PermissionDenied,
        CallError::Refused(failure) => is_elsewhere(&failure.kind),
        _ => false,
    }
}

/// Why there is no cluster to talk to, as perror(3) says it.
pub fn system_text(e: &CallError) -> String {
    match e {
        CallError::NoDaemon { source, .. } => {
            let text = source.to_string();
            text.split(" (os error").next().unwrap_or_default().to_owned()
        }
        // cman's socket is not there then.
        CallError::Refused(failure) if is_elsewhere(&failure.kind) => "No such file or directory".into(),
        other => other.to_string(),
    }
}
