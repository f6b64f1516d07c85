//! The known state of nodes and resources, and how events change it.
//!
//! Resources are identified by name here, so that the state survives a configuration change.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_conf::rm::{FAIL_COUNT_MAX, Operation, Rm, Role, Score};
use serde::{Deserialize, Serialize};

use crate::planner::{Action, Instance, Plan};

/// The number of failures that are kept per resource and node: one more than the highest configurable limit.
const FAILURES_MAX: usize = FAIL_COUNT_MAX + 1;

/// All inputs to a plan other than the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannerState {
    /// A monotonic time that all nodes agree on.
    pub now_ms: u64,
    /// Whether these nodes have quorum.
    pub quorate: bool,
    /// The state of each node. A node that is not listed is proven to run nothing.
    pub nodes: BTreeMap<NodeId, NodePresence>,
    /// The instances that are or may be running.
    pub running: BTreeMap<Instance, RunningInstance>,
    /// The failures by resource and node, oldest first.
    pub failures: BTreeMap<(String, NodeId), Vec<Failure>>,
    /// The agents' promotion scores by service and node. An instance without a score is not promoted.
    pub promotion: BTreeMap<(String, NodeId), Score>,
    /// The services that an administrator has enabled or disabled, overriding `autostart`.
    pub enabled: BTreeMap<String, bool>,
    /// The services that an administrator has frozen. They are neither managed nor taken over.
    pub frozen: BTreeSet<String>,
    /// The services that an administrator has stopped temporarily.
    pub stopped: BTreeSet<String>,
    /// The services that an administrator is moving.
    pub moves: BTreeMap<String, MoveTarget>,
    /// Whether services are locked, so that nothing starts on a node on which it is not already running.
    pub locked: bool,
    /// Whether to skip moves that only balance the load. Pacemaker makes such moves, but each causes an outage, and every plan that
    /// follows an interrupted plan would move different services.
    #[serde(rename = "stays_put")]
    pub skip_rebalancing: bool,
    /// The transient attributes of each node. They are replicated separately.
    #[serde(skip)]
    pub attributes: BTreeMap<NodeId, BTreeMap<String, String>>,
    /// Whether all nodes can take part in a live migration.
    #[serde(skip)]
    pub can_migrate: bool,
}

/// The node on which an administrator wants a service to run. For a promotable clone, this applies to the promoted role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTarget {
    /// The node to move to, if possible.
    pub to: Option<NodeId>,
    /// The nodes to move away from.
    pub from: Vec<NodeId>,
}

/// A node's state for planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodePresence {
    /// The node has not reported yet what runs on it.
    Joining,
    /// The node accepts services.
    Online,
    /// The node is releasing its services in order to leave.
    Leaving,
    /// The node is lost and not fenced, so anything may be running on it.
    #[serde(rename = "Lost")]
    AwaitingFence,
}

/// The state of a running instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningInstance {
    /// The highest role that the instance may have.
    pub role: Role,
    /// The operation that failed, and the instance's role at the time.
    pub failed: Option<(Operation, Role)>,
    /// The instance's position in the start order. It is higher than the serial of every instance that was already running at its
    /// start. Resources that are removed from the configuration are stopped in reverse start order.
    pub serial: u64,
    /// Why the instance cannot stay as it is, although nothing has failed.
    pub flaw: Option<StopReason>,
}

/// A reason to restart or stop a healthy instance. See [`RunningInstance::flaw`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopReason {
    /// The instance was started with different parameters, or an administrator wants it restarted.
    Outdated,
    /// The instance's node was fenced, and the resource was started elsewhere. This instance is stopped, and the other one
    /// continues.
    LeftOver,
}

/// The scope of a failure, according to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Severity {
    /// A retry may succeed.
    Soft,
    /// The resource cannot run on this node.
    Hard,
    /// The resource cannot run on any node.
    Fatal,
}

/// A recorded failure of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The operation that failed.
    pub operation: Operation,
    /// The instance's role at the time.
    pub role: Role,
    /// The failure's scope.
    pub severity: Severity,
    /// The time of the failure.
    pub at_ms: u64,
    /// Whether the node has rejoined since the failure. If so, the failure no longer counts against the node. However, if the failure
    /// disabled a service, that service stays disabled.
    pub forgiven: bool,
}

impl PlannerState {
    /// Returns the state of a cluster that has not started anything: all nodes are online, nothing runs, and all instances have
    /// the same promotion score.
    pub fn empty(rm: &Rm) -> PlannerState {
        let nodes = || rm.hosts.iter().map(|host| host.id);
        let promotable =
            rm.services.iter().filter(|s| s.clone.is_some_and(|clone| clone.promoted_max.is_some()));
        PlannerState {
            quorate: true,
            can_migrate: true,
            nodes: nodes().map(|node| (node, NodePresence::Online)).collect(),
            promotion: promotable
                .flat_map(|s| nodes().map(|node| ((s.name.clone(), node), Score::new(1))))
                .collect(),
            ..PlannerState::default()
        }
    }

    /// Records that `action` succeeded. A probe is assumed to have found nothing; see [`PlannerState::probed`].
    pub fn done(&mut self, action: &Action) {
        match action {
            Action::Barrier => {}
            Action::Probe(node) => self.probed(*node, &[]),
            Action::Fence(node) => self.mark_fenced(*node),
            Action::Migrate(source, target) => {
                self.running.remove(source);
                self.done(&Action::Agent(Operation::Start, Instance { node: *target, ..source.clone() }));
            }
            Action::Agent(Operation::Start, instance) => {
                let run = RunningInstance {
                    role: Role::Started,
                    failed: None,
                    serial: self.next_serial(),
                    flaw: None,
                };
                self.running.insert(instance.clone(), run);
            }
            Action::Agent(Operation::Stop, instance) => drop(self.running.remove(instance)),
            Action::Agent(operation, instance) => match (operation, self.running.get_mut(instance)) {
                (Operation::Promote, Some(run)) => {
                    *run = RunningInstance { role: Role::Promoted, failed: None, ..*run }
                }
                (Operation::Demote, Some(run)) => run.role = Role::Started,
                _ => {}
            },
        }
    }

    /// Records that all steps of `plan` succeeded.
    pub fn apply_plan(&mut self, plan: &Plan) {
        for step in plan.waves().into_iter().flatten() {
            self.done(&plan.steps[step].action);
        }
    }

    /// Records that `operation` failed or timed out. It may or may not have taken effect.
    pub fn failed(&mut self, instance: &Instance, operation: Operation, severity: Severity) {
        if operation == Operation::Start {
            self.done(&Action::Agent(operation, instance.clone()));
        }

        // Ignore a monitor result that arrives after the stop.
        let Some(run) = self.running.get_mut(instance) else { return };
        if operation == Operation::Monitor
            && run.failed.is_some_and(|(earlier, _)| earlier == Operation::Stop)
        {
            return;
        }

        if operation == Operation::Promote {
            run.role = Role::Promoted;
        }

        run.failed = Some((operation, run.role));
        let failures = self.failures.entry((instance.resource.clone(), instance.node)).or_default();
        if failures.len() == FAILURES_MAX {
            failures.remove(0);
        }

        failures.push(Failure { operation, role: run.role, severity, at_ms: self.now_ms, forgiven: false });
    }

    /// Records that `node` has joined or rejoined.
    pub fn joined(&mut self, node: NodeId) {
        self.nodes.insert(node, NodePresence::Joining);
        let on_node = self.failures.iter_mut().filter(|((_, on), _)| *on == node);
        for failure in on_node.flat_map(|(_, failures)| failures) {
            failure.forgiven = true;
        }
    }

    /// Records that exactly these resources run on `node`, each with its instance number and role.
    pub fn probed(&mut self, node: NodeId, found: &[(String, usize, Role)]) {
        let Some(presence @ NodePresence::Joining) = self.nodes.get_mut(&node) else { return };
        *presence = NodePresence::Online;
        self.running.retain(|instance, _| instance.node != node);

        for (serial, (resource, number, role)) in (self.next_serial()..).zip(found) {
            let instance = Instance { resource: resource.clone(), number: *number, node };
            self.running.insert(instance, RunningInstance { role: *role, failed: None, serial, flaw: None });
        }
    }

    /// Records that `node` is lost and not fenced yet.
    pub fn mark_awaiting_fence(&mut self, node: NodeId) {
        self.nodes.insert(node, NodePresence::AwaitingFence);
    }

    /// Records that `node` is proven to run nothing.
    pub fn mark_fenced(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.running.retain(|instance, _| instance.node != node);
        self.promotion.retain(|(_, on), _| *on != node);
    }

    /// Returns the [`RunningInstance::serial`] for the next instance that starts.
    pub fn next_serial(&self) -> u64 {
        self.running.values().map(|run| run.serial.saturating_add(1)).max().unwrap_or_default()
    }
}
