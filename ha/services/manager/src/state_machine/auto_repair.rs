//! Repairs that need no operator. Each repair sends the same message as the equivalent operator command, so that all releases
//! understand it.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_conf::rm::{Operation, OrderKind, Rm};
use ha_services::{Failure, Severity};

use super::{JoinState, Manager};
use crate::event::Level;
use crate::wire::{AdminChange, InstanceKey, ManagerMessage, NO_TICKET};

/// The maximum number of automatic cleanups of one resource between successful starts on this node.
const RETRIES_MAX: u8 = 3;

#[derive(Default)]
pub(super) struct AutoRepair {
    /// The number of automatic cleanups of each resource.
    retries: BTreeMap<String, u8>,
    /// The detached nodes for which this node has already sent `AdminChange::Release`.
    released: BTreeSet<NodeId>,
}

/// Returns the services that must start after `service` because of mandatory order constraints, directly or indirectly.
fn dependents(rm: &Rm, service: usize) -> BTreeSet<usize> {
    let (mut found, mut pending) = (BTreeSet::new(), vec![service]);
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
        }
        let (Operation::Promote, JoinState::Joined(replicated), Some(promoted)) =
            (succeeded, &self.join_state, self.catalog.resource(&key.resource))
        else {
            return;
        };
        let (rm, retries) = (&self.catalog.rm, &mut self.auto_repair.retries);
        retries.retain(|name, _| self.catalog.resource(name).is_some());
        let is_retryable = |failure: &Failure| {
            failure.operation == Operation::Start && !failure.forgiven && failure.severity != Severity::Fatal
        };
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
