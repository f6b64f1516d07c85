//! Stops a node's services without orders from the coordinator, because the node has no quorum, was evicted, or is shutting down.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::{NoQuorum, OnFail, Operation};

use crate::manager::actions::ManagerOutbox;
use crate::manager::catalog::Catalog;
use crate::manager::instance_key::InstanceKey;
use crate::manager::plan_progress::PlanProgress;
use crate::manager::worker::{PendingOrder, Worker};
use crate::planner::{Action, NodePresence, PlannerState, plan};

/// The delay before a failed stop is retried.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LocalStopReason {
    /// Follow `no-quorum-policy`.
    NoQuorum,
    /// Stop all managed resources.
    ShuttingDown,
    /// Like `ShuttingDown`, but stop the resources even if the node is in maintenance, because the other nodes take them over.
    Evicted,
}

#[derive(Default)]
pub(crate) struct LocalStop {
    progress: PlanProgress,
    /// The earliest time for a new plan.
    pub backoff_until: Mono,
}

impl LocalStop {
    pub fn on_step_finished(&mut self, key: &InstanceKey, me: NodeId, is_success: bool, now: Mono) {
        self.progress.on_step_finished(&key.on(me), is_success);
        if !is_success {
            self.backoff_until = now + STOP_RETRY_DELAY;
        }
    }

    /// Cancels the remaining steps.
    pub fn cancel(&mut self) {
        *self = LocalStop::default();
    }

    /// Issues the next orders. Returns whether there is nothing left to do.
    pub fn step(
        &mut self,
        reason: LocalStopReason,
        at: (NodeId, Mono),
        config: (&Catalog, &BTreeSet<String>),
        worker: &mut Worker,
        outbox: &mut ManagerOutbox,
    ) -> bool {
        let (me, now) = at;
        let (catalog, frozen) = config;
        worker.decline(outbox);

        if self.progress.is_finished() {
            if now < self.backoff_until {
                return false;
            }

            let mut rm = catalog.rm.clone();
            rm.policy.no_quorum = match (reason, rm.policy.no_quorum) {
                (LocalStopReason::NoQuorum, _) if catalog.survives_quorum_loss => NoQuorum::Freeze,
                // Nothing starts without the group.
                (LocalStopReason::NoQuorum, NoQuorum::Freeze | NoQuorum::Ignore) => NoQuorum::Freeze,
                (LocalStopReason::NoQuorum, NoQuorum::Demote) => NoQuorum::Demote,
                _ => NoQuorum::Stop,
            };

            for host in rm.hosts.iter_mut() {
                host.maintenance &= reason != LocalStopReason::Evicted;
            }

            // Override `on-fail`: no cluster is available to fence this node, and no other `on-fail` policy may block a stop.
            for op in rm.resources.iter_mut().flat_map(|resource| &mut resource.ops) {
                op.on_fail = Some(OnFail::Restart);
            }

            let state = PlannerState {
                nodes: [(me, NodePresence::Online)].into(),
                running: worker.running_instances().map(|(key, run)| (key.on(me), run)).collect(),
                attributes: [(me, worker.attributes().public_values())].into(),
                frozen: frozen.clone(),
                ..PlannerState::default()
            };

            self.progress = PlanProgress::new(&plan(&rm, &state), |action| {
                matches!(action, Action::Agent(Operation::Demote | Operation::Stop, _))
            });
        }

        while let Some((operation, instance)) = self.progress.next() {
            worker.order(InstanceKey::of(&instance), PendingOrder { operation, version: None }, outbox);
        }

        self.progress.is_finished() && worker.is_idle()
    }
}
