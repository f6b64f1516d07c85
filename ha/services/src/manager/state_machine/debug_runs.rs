//! Decides whether an administrator may run a resource's agent on this node, outside any plan.
//!
//! The caller freezes the service while it starts or stops a resource, so that no plan interferes. The freeze also excludes such runs
//! on other nodes, because the group's total order gives it exactly one owner.

use std::collections::BTreeSet;

use ha_conf::rm::Operation;

use super::{Manager, TimeAndLease};
use crate::manager::actions::RefusedRequest;
use crate::manager::agent::AgentCall;
use crate::manager::api::{AdminRefusal, DebugRequest};
use crate::manager::instance_key::InstanceKey;
use crate::manager::planner_input::PlanSnapshot;
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::wire::{AdminChange, ManagerMessage};
use crate::planner::{Action, NodePresence};

fn refuse<T>(refusal: AdminRefusal, message: String) -> Result<T, RefusedRequest> {
    Err(RefusedRequest { refusal, message })
}

/// Updates `own_freezes` for a message that `replicated` has not applied yet.
pub(super) fn track_freeze(
    own_freezes: &mut BTreeSet<String>,
    replicated: &ReplicatedState,
    is_own: bool,
    message: &ManagerMessage,
) {
    let ManagerMessage::AdminCommand { change: AdminChange::Freeze { service, is_frozen }, .. } = message
    else {
        return;
    };
    if *is_frozen && replicated.settings.frozen.contains(service) {
        return;
    }

    if *is_frozen && is_own {
        own_freezes.insert(service.clone());
    } else {
        own_freezes.remove(service);
    }
}

impl Manager {
    /// Returns the service that contains `resource`, and fails if that service is frozen.
    pub fn unfrozen_service(&self, resource: &str) -> Result<String, RefusedRequest> {
        let service = &self.catalog.rm.services[self.catalog.service_by_name(resource)?].name;
        if self.replicated_state()?.settings.frozen.contains(service) {
            return refuse(
                AdminRefusal::Frozen,
                format!("{service} is frozen; unfreeze it with `clusvcadm -U`"),
            );
        }

        Ok(service.clone())
    }

    /// Whether `service` is frozen because of this node's request. If several nodes freeze it concurrently, this is true on only one.
    pub fn owns_freeze(&self, service: &str) -> bool {
        self.own_freezes.contains(service)
    }

    /// Returns the agent call for `request`. A start is refused unless the resource is known to be stopped on all other nodes.
    pub fn debug_call(&self, now: TimeAndLease, request: &DebugRequest) -> Result<AgentCall, RefusedRequest> {
        let DebugRequest { resource, operation } = request;
        let key = InstanceKey { resource: resource.clone(), number: 0 };
        let Some(spec) = self.catalog.agent_spec(&key, self.me) else {
            return refuse(AdminRefusal::UnknownService, format!("unknown primitive {resource:?}"));
        };

        match operation {
            Operation::Start => self.check_stopped_elsewhere(now, &key)?,
            Operation::Stop | Operation::Monitor => {}
            other => {
                return refuse(
                    AdminRefusal::Impossible,
                    format!("only the cluster can run {}", other.as_str()),
                );
            }
        }

        Ok(spec.build_call(&key, *operation, 0, &self.catalog))
    }

    fn check_stopped_elsewhere(&self, now: TimeAndLease, key: &InstanceKey) -> Result<(), RefusedRequest> {
        let replicated = self.replicated_state()?;
        let resource = &key.resource;
        if !now.has_lease {
            return refuse(
                AdminRefusal::NoQuorum,
                format!("cannot start {resource}: this node holds no valid lease"),
            );
        }

        // A second instance of a clone on this node would be just as unplanned.
        let mut instances = replicated.state.running.keys().chain(replicated.in_flight.keys());
        let own = key.on(self.me);
        if let Some(other) = instances.find(|one| one.resource == *resource && **one != own) {
            let node = self.catalog.node_name(other.node);
            return refuse(
                AdminRefusal::Running,
                format!("it is not safe to start {resource} here: it is already active on {node}"),
            );
        }

        let snapshot =
            PlanSnapshot::of(replicated, &self.catalog, &self.node_conditions, self.clock_readings(now));
        let unreported = snapshot
            .nodes
            .iter()
            .filter(|(_, presence)| matches!(presence, NodePresence::Joining | NodePresence::AwaitingFence))
            .map(|(node, _)| *node);

        let start = Action::Agent(Operation::Start, own);
        let unguarded =
            self.takeovers.delay(replicated, &self.catalog, &start, now.mono).map(|(_, node)| node);

        match unreported.chain(replicated.detached_nodes()).chain(unguarded).next() {
            None => Ok(()),
            Some(node) => refuse(
                AdminRefusal::Pending,
                format!(
                    "it is not safe to start {resource} here: the cluster does not know yet what runs on {}",
                    self.catalog.node_name(node)
                ),
            ),
        }
    }
}
