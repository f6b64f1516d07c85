//! Repairs that need no operator. Each repair sends the same message as the equivalent operator command, so that all releases
//! understand it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::{Operation, OrderKind, Rm};

use super::{JoinState, Manager};
use crate::manager::event::Level;
use crate::manager::instance_key::InstanceKey;
use crate::manager::wire::{AdminChange, ManagerMessage, NO_TICKET};
use crate::planner::{Failure, Severity};

/// The maximum number of automatic cleanups of one resource between successful starts on this node.
const RETRIES_MAX: u8 = 3;
const START_RETRY_DELAY_MIN: Duration = Duration::from_secs(4);
const START_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct AutoRepair {
    /// The number of automatic cleanups of each resource.
    retries: BTreeMap<String, u8>,
    /// The detached nodes for which this node has already sent `AdminChange::Release`.
    released: BTreeSet<NodeId>,
    /// The storage resources that have failed to start on this node.
    backoffs: BTreeMap<String, StartBackoff>,
}

struct StartBackoff {
    delay: Duration,
    /// `None` while an attempt is in progress.
    retry_at: Option<Mono>,
}

fn is_retryable(failure: &Failure) -> bool {
    failure.operation == Operation::Start && !failure.forgiven && failure.severity != Severity::Fatal
}

/// Whether a resource has asked to run elsewhere, as a pool does while its node cannot reach Ceph.
fn has_left_node(failure: &Failure) -> bool {
    failure.operation == Operation::Monitor && !failure.forgiven && failure.severity == Severity::Hard
}

/// Returns the services that must start after `service` because of mandatory order constraints, directly or indirectly.
fn dependents(rm: &Rm, service: usize) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    let mut pending = vec![service];
    while let Some(first) = pending.pop() {
        let orders = rm.orders.iter().filter(|order| {
            order.kind == OrderKind::Mandatory && rm.resources[order.first.start].service == first
        });
        pending.extend(
            orders.map(|order| rm.resources[order.then.start].service).filter(|&then| found.insert(then)),
        );
    }

    found
}

impl Manager {
    /// Retries the failed starts of resources that depend on a newly promoted resource. A start often fails because the underlying
    /// replica has lost its data. Once that replica is promoted on this node again, the next start may succeed.
    pub(super) fn retry_dependents(&mut self, key: &InstanceKey, succeeded: Operation) {
        if succeeded == Operation::Start {
            self.auto_repair.retries.remove(&key.resource);
            self.auto_repair.backoffs.remove(&key.resource);
        }

        let (Operation::Promote, JoinState::Joined(replicated), Some(promoted)) =
            (succeeded, &self.join_state, self.catalog.resource(&key.resource))
        else {
            return;
        };

        let rm = &self.catalog.rm;
        let retries = &mut self.auto_repair.retries;
        retries.retain(|name, _| self.catalog.resource(name).is_some());

        let mut resources = Vec::new();
        for service in dependents(rm, rm.resources[promoted].service) {
            for name in rm.resources[rm.services[service].resources.clone()].iter().map(|one| &one.name) {
                let mut failures =
                    replicated.state.failures.get(&(name.clone(), self.me)).into_iter().flatten();
                if failures.any(is_retryable) && retries.get(name).is_none_or(|count| *count < RETRIES_MAX) {
                    *retries.entry(name.clone()).or_default() += 1;
                    resources.push(name.clone());
                }
            }
        }

        if !resources.is_empty() {
            let line = format!(
                "retrying the failed start of {}: {} was promoted again",
                resources.join(", "),
                key.resource
            );

            self.log_line(Level::Info, line);
            let change = AdminChange::Cleanup { resources: Some(resources), node: Some(self.me) };
            self.outbox.broadcast(ManagerMessage::AdminCommand { ticket: NO_TICKET, change });
        }
    }

    /// Retries the failed starts of pools, targets and their replicas with backoff, because disks and networks can appear late. A resource
    /// that runs on another node is left alone, because each attempt could move it.
    pub(super) fn retry_storage_starts(&mut self, now: Mono) {
        let JoinState::Joined(replicated) = &self.join_state else { return };
        let rm = &self.catalog.rm;
        self.auto_repair.backoffs.retain(|name, _| self.catalog.resource(name).is_some());

        let mut due = Vec::new();
        for ((name, node), failures) in &replicated.state.failures {
            let has_failed = *node == self.me
                && failures.iter().any(|failure| is_retryable(failure) || has_left_node(failure))
                && failures.iter().all(|failure| failure.operation != Operation::Stop);
            let Some(index) = self.catalog.resource(name).filter(|_| has_failed) else { continue };

            let service = rm.resources[index].service;
            let is_storage = dependents(rm, service)
                .into_iter()
                .chain([service])
                .any(|service| self.catalog.serves_storage(&rm.services[service]));
            let is_running = replicated.state.running.keys().any(|instance| {
                instance.resource == *name
                    && (instance.node == self.me || rm.services[service].clone.is_none())
            });
            if !is_storage || is_running {
                continue;
            }

            let backoff = self
                .auto_repair
                .backoffs
                .entry(name.clone())
                .or_insert(StartBackoff { delay: START_RETRY_DELAY_MIN, retry_at: None });
            let retry_at = *backoff.retry_at.get_or_insert(now + backoff.delay);
            if retry_at > now {
                self.deadline = self.deadline.min(retry_at);
            } else {
                *backoff =
                    StartBackoff { delay: (backoff.delay * 2).min(START_RETRY_DELAY_MAX), retry_at: None };
                due.push(name.clone());
            }
        }

        if !due.is_empty() {
            self.log_line(Level::Info, format!("retrying the failed start of {}", due.join(", ")));
            let change = AdminChange::Cleanup { resources: Some(due), node: Some(self.me) };
            self.outbox.broadcast(ManagerMessage::AdminCommand { ticket: NO_TICKET, change });
        }
    }

    /// Releases the detached nodes that fencing has powered off. They run nothing, so their services can be taken over.
    pub(super) fn release_powered_off(&mut self) {
        let JoinState::Joined(replicated) = &self.join_state else { return };
        let powered_off: BTreeSet<NodeId> =
            replicated.detached_nodes().filter(|node| self.node_conditions.is_powered_off(*node)).collect();
        let sent = std::mem::replace(&mut self.auto_repair.released, powered_off.clone());
        for &node in powered_off.difference(&sent) {
            let name = self.catalog.node_name(node);
            self.log_line(
                Level::Info,
                format!("releasing the services of detached node {name}: fencing has powered it off"),
            );

            self.outbox.broadcast(ManagerMessage::AdminCommand {
                ticket: NO_TICKET,
                change: AdminChange::Release(node),
            });
        }
    }
}
