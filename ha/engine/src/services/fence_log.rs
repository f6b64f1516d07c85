//! Records when this node learned of each fence that may have left its victim running. The history's own times are on other nodes'
//! wall clocks, so no takeover can depend on them.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Mono, NodeId, lock};
use ha_cluster::fence::FenceRecord;
use ha_services::manager::NodeCondition;
use ha_services::manager::api::{LOCK_TAKEOVER_DELAY, LeaseStatus};
use reactor::clock;

use crate::services::Runner;
use crate::services::cluster_snapshot::ClusterSnapshot;

/// How long a command may keep running on a node that has rejoined. It needs up to a second to notice, and a second to be killed.
const REJOINED_LOCK_DELAY: Duration = Duration::from_millis(2500);

#[derive(Default)]
pub(crate) struct FenceLog(BTreeMap<NodeId, (FenceRecord, Mono)>);

impl FenceLog {
    /// Returns when each fence in `snapshot` was first seen.
    pub fn observe(&mut self, snapshot: &ClusterSnapshot) -> BTreeMap<NodeId, Mono> {
        let first_seen = |(node, record): (&NodeId, &FenceRecord)| {
            if self.0.get(node).is_none_or(|(known, _)| known != record) {
                self.0.insert(*node, (record.clone(), clock::now()));
            }

            (*node, self.0[node].1)
        };

        snapshot.unproven_fences.iter().map(first_seen).collect()
    }
}

impl Runner {
    /// Implements `services.lease`. Returns `None` if the cluster thread does not respond.
    pub(crate) fn lease_status(&self) -> Option<LeaseStatus> {
        let known_version = lock(&self.state).configured.0;
        let snapshot = ClusterSnapshot::of(&*(self.cluster)()?, known_version)?;
        let fences = lock(&self.fence_log).observe(&snapshot);

        let takeover =
            fences.into_iter().map(|(node, fenced_at)| match snapshot.node_conditions.get(&node) {
                Some(NodeCondition::Member) => fenced_at + REJOINED_LOCK_DELAY,
                _ => fenced_at + LOCK_TAKEOVER_DELAY,
            });

        let now = clock::now();
        let remaining_ms = |end: Option<Mono>| end.map_or(0, |end| end.since(now).as_millis() as u64);

        Some(LeaseStatus {
            daemon: self.started_at.as_nanos(),
            lease_ms: remaining_ms(snapshot.lease_expiry),
            takeover_delay_ms: remaining_ms(takeover.max()),
        })
    }
}
