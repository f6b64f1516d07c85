//! The checks that run after the faults have ended.

use base::NodeId;
use ha_locks::Lockspace;

use super::{ClusterSim, LOCKSPACE, VolumeSim};
use crate::cluster::{MS, S};
use crate::{Failure, fail};

/// The time allowed for clients to be served, and to finish their work.
const PROGRESS_TIMEOUT: u64 = 60 * S;
/// The number of changes and activations that demonstrates progress.
const PROGRESS_MIN: u32 = 10;

impl VolumeSim {
    /// Describes any work that has not finished yet.
    fn describe_unfinished_work(&mut self) -> Option<String> {
        if let Some((token, lock)) = self.locks.all.first_key_value() {
            return Some(format!("lock {token} still exists: {lock:?}"));
        }

        for (node, live) in &mut self.nodes {
            let counts = live.dlm.lockspace(LOCKSPACE).map(|space| Lockspace::counts(space));
            let (locks, local_locks, _) = counts.unwrap_or_default();
            if locks + local_locks > 0 {
                return Some(format!("node {node} still has {locks} locks"));
            }

            let (.., change) = live.dlm.list().into_iter().next()?;
            if change.sequence.0 != change.sequence.1 || !change.fencing.is_empty() {
                return Some(format!("node {node} has not finished its recovery: {change:?}"));
            }
            if !live.engine.is_idle() || !live.writes_in_flight.is_empty() {
                return Some(format!("node {node} has pending requests: {:?}", live.engine.tasks));
            }

            let is_busy = live.command.is_some() || live.activations.iter().any(Option::is_some);
            if is_busy || live.lock_clients.iter().any(Option::is_some) {
                return Some(format!("a client of node {node} has not finished"));
            }
        }

        None
    }

    /// Collects each node's explanation of why a lock is not granted.
    fn explain(&mut self, cluster: &ClusterSim) -> String {
        let Some(name) = self.locks.all.first_key_value().map(|(_, lock)| lock.name.clone()) else {
            return String::new();
        };

        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        let explanation = |node: NodeId| {
            self.query_locks(cluster, node, |space, now| space.contention_report(now, name.as_bytes()))
        };

        nodes.into_iter().map(explanation).map(|explanation| format!("; {explanation:?}")).collect()
    }
}

impl ClusterSim {
    /// Checks that all clients are served again, finish their work and leave nothing behind.
    pub(in crate::cluster) fn quiesce_volumes(&mut self) -> Result<(), Failure> {
        let Some(volumes) = &mut self.volumes else { return Ok(()) };
        volumes.changes = 0;
        volumes.activations = 0;

        let end = self.now() + PROGRESS_TIMEOUT;
        while self.volumes.as_ref().is_some_and(|v| v.changes.min(v.activations) < PROGRESS_MIN) {
            if self.now() >= end {
                let explanation =
                    self.with_volumes(|volumes, cluster| volumes.explain(cluster)).unwrap_or_default();
                fail!(
                    "{} s after the last fault, volume clients are still waiting{explanation}",
                    PROGRESS_TIMEOUT / S
                );
            }
            self.exchange_messages_for(100 * MS)?;
        }

        for volumes in self.volumes.iter_mut() {
            volumes.is_quiescing = true;
        }

        let end = self.now() + PROGRESS_TIMEOUT;
        while let Some(pending) = self.volumes.as_mut().and_then(|volumes| volumes.describe_unfinished_work())
        {
            if self.now() >= end {
                let explanation =
                    self.with_volumes(|volumes, cluster| volumes.explain(cluster)).unwrap_or_default();
                fail!(
                    "{} s after they stopped starting new work, volume clients are still waiting: {pending}{explanation}",
                    PROGRESS_TIMEOUT / S
                );
            }
            self.exchange_messages_for(100 * MS)?;
        }

        Ok(())
    }
}
