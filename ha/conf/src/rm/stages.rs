//! Which neighbours in a service need not wait for each other.
//!
//! Files say "one after the other" of everything. That is kept wherever it can matter; addresses, exports, LUNs, and file systems that
//! do not lie in each other go at once.

use std::path::Path;

use super::{Resource, Sequence};

/// A resource with all that is in it.
pub(super) struct Branch {
    pub resource: usize,
    pub sequence: Sequence,
}

const APART: &[&str] = &[
    "ip",
    "nfsclient",
    "ocf:heartbeat:IPaddr2",
    "ocf:heartbeat:IPv6addr",
    "ocf:plinth:IPaddr2",
    "ocf:plinth:iSCSILogicalUnit",
];
const MOUNTS: &[&str] = &["fs", "clusterfs", "netfs", "ocf:heartbeat:Filesystem", "ocf:plinth:Filesystem"];

/// `branches` in their order, those at once that can.
pub(super) fn staged(resources: &[Resource], branches: Vec<Branch>) -> Vec<Sequence> {
    let mut stages: Vec<Vec<Branch>> = Vec::new();
    for branch in branches {
        match stages.last_mut() {
            Some(stage) if stage.iter().all(|other| are_apart(resources, other, &branch)) => {
                stage.push(branch);
            }
            _ => stages.push(vec![branch]),
        }
    }
    stages
        .into_iter()
        .map(|stage| Sequence::AtOnce(stage.into_iter().map(|b| b.sequence).collect()))
        .collect()
}

fn are_apart(resources: &[Resource], a: &Branch, b: &Branch) -> bool {
    // What is in one branch may count on anything that is in an earlier one.
    if !matches!((&a.sequence, &b.sequence), (Sequence::One(_), Sequence::One(_))) {
        return false;
    }
    let (a, b) = (&resources[a.resource], &resources[b.resource]);
    let agent = a.agent.as_str();
    agent == b.agent
        && (APART.contains(&agent) || MOUNTS.contains(&agent) && is_outside(a, b) && is_outside(b, a))
}

/// Whether no path of `inner`, be it its mount point or its device, lies in the mount `outer`.
fn is_outside(inner: &Resource, outer: &Resource) -> bool {
    let mountpoint = outer.parameters.iter().find(|(name, _)| name == "mountpoint" || name == "directory");
    mountpoint
        .is_some_and(|(_, at)| !inner.parameters.iter().any(|(_, value)| Path::new(value).starts_with(at)))
}
