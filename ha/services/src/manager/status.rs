//! Builds the status report for administrators.

use std::collections::{BTreeMap, BTreeSet};

use base::{NodeId, SharedSort, shell_command};
use ha_conf::rm::{Operation, PROMOTION_ATTRIBUTE_PREFIX, Service};

use crate::manager::api::{
    FailureStatus, InstanceStatus, ManagerStatus, NodeState, NodeStatus, ServiceState, ServiceStatus,
};
use crate::manager::catalog::Catalog;
use crate::manager::planner_input::{ClockReadings, PlanSnapshot};
use crate::manager::replicated_state::{Absence, ReplicatedState};
use crate::planner::{Action, Instance, NodePresence, disabled_by_failures};

pub(crate) struct StatusBuilder<'a> {
    pub replicated: &'a ReplicatedState,
    pub catalog: &'a Catalog,
    pub snapshot: &'a PlanSnapshot,
    pub at: ClockReadings,
    pub restarting_node: Option<NodeId>,
}

#[derive(Default)]
struct ServiceActivity {
    owners: BTreeSet<NodeId>,
    failed: BTreeSet<Operation>,
    in_flight_operations: BTreeSet<Operation>,
    /// The operations that are planned but have not started.
    planned: BTreeSet<Operation>,
}

impl StatusBuilder<'_> {
    pub fn status(&self) -> ManagerStatus {
        let replicated = self.replicated;
        let catalog = self.catalog;
        let node = |host: &ha_conf::rm::Host| NodeStatus {
            id: host.id,
            name: host.name.clone(),
            state: self.node(host.id),
        };

        let mut nodes: Vec<NodeStatus> = catalog.rm.hosts.iter().map(node).collect();
        nodes.shared_sort_by_key(|node| node.id);

        let status = ManagerStatus {
            config_version: catalog.version,
            coordinator: replicated.coordinator().map(|node| catalog.node_name(node)),
            locked: replicated.settings.locked,
            services: self.services(),
            instances: self.instances(),
            failures: self.failures(),
            notices: self.notices(&nodes),
            attributes: self.attributes(),
            nodes,
            ..ManagerStatus::default()
        };

        let problems = self.problems(&status.services);
        ManagerStatus {
            problems: problems.iter().map(|(message, _)| message.clone()).collect(),
            problem_devices: problems.into_iter().filter(|(_, devices)| !devices.is_empty()).collect(),
            ..status
        }
    }

    fn attributes(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let replicated = self.replicated;
        let catalog = self.catalog;
        let published = replicated.extended.attributes.iter();
        let mut all: BTreeMap<_, _> =
            published.map(|(node, one)| (catalog.node_name(*node), one.effective_values())).collect();

        for ((service, node), score) in &replicated.state.promotion {
            let Some(service) = catalog.service(service) else { continue };
            let resource = &catalog.rm.resources[catalog.rm.services[service].resources.start].name;
            let attributes = all.entry(catalog.node_name(*node)).or_default();
            attributes.insert(format!("{PROMOTION_ATTRIBUTE_PREFIX}{resource}"), score.to_string());
        }

        all.retain(|_, attributes| !attributes.is_empty());
        all
    }

    fn unix_seconds(&self, ms: u64) -> u64 {
        self.at.unix_ms.saturating_sub(self.at.cluster_time_ms.saturating_sub(ms)) / 1000
    }

    fn node(&self, node: NodeId) -> NodeState {
        match self.snapshot.nodes.get(&node) {
            _ if matches!(self.replicated.absent.get(&node), Some(Absence::Detached { .. })) => {
                NodeState::Detached
            }
            // A member that is only probing again for a new configuration is still online.
            Some(NodePresence::Joining)
                if self.replicated.member(node).is_some_and(|member| member.has_reported) =>
            {
                NodeState::Online
            }
            Some(NodePresence::Joining) => NodeState::Pending,
            Some(NodePresence::Online) => NodeState::Online,
            Some(NodePresence::Leaving) => NodeState::Leaving,
            Some(NodePresence::AwaitingFence) => NodeState::Unclean,
            None => NodeState::Offline,
        }
    }

    fn activities(&self) -> BTreeMap<usize, ServiceActivity> {
        let mut all: BTreeMap<usize, ServiceActivity> = BTreeMap::new();
        let service_of = |instance: &Instance| {
            self.catalog.resource(&instance.resource).map(|at| self.catalog.rm.resources[at].service)
        };

        for (instance, run) in &self.replicated.state.running {
            let Some(activity) = service_of(instance).map(|service| all.entry(service).or_default()) else {
                continue;
            };

            activity.owners.insert(instance.node);
            activity.failed.extend(run.failed.map(|(operation, _)| operation));
        }

        for (instance, operation) in &self.replicated.in_flight {
            let Some(activity) = service_of(instance).map(|service| all.entry(service).or_default()) else {
                continue;
            };

            activity.owners.insert(instance.node);
            activity.in_flight_operations.insert(*operation);
        }

        for step in &self.snapshot.plan.steps {
            if let Action::Agent(operation, instance) = &step.action
                && let Some(service) = service_of(instance)
            {
                _ = all.entry(service).or_default().planned.insert(*operation);
            }
        }

        all
    }

    fn services(&self) -> Vec<ServiceStatus> {
        let replicated = self.replicated;
        let rm = &self.catalog.rm;
        let mut activity = self.activities();
        let disabled = disabled_by_failures(rm, &replicated.state);

        let one = |(index, service): (usize, &Service)| {
            let activity = activity.remove(&index).unwrap_or_default();
            let resources = &rm.resources[service.resources.clone()];
            let transition = replicated.last_transitions.get(&resources[0].name);
            let locations =
                resources.iter().flat_map(|one| activity.owners.iter().map(|&node| (one.name.clone(), node)));
            let failures = locations.filter_map(|key| replicated.state.failures.get(&key)).flatten();

            ServiceStatus {
                name: service.name.clone(),
                state: self.state(service, &activity, disabled.contains(&service.resources.start)),
                owners: activity.owners.iter().map(|&node| self.catalog.node_name(node)).collect(),
                last_owner: transition
                    .and_then(|transition| transition.before)
                    .map(|(node, _)| self.catalog.node_name(node)),
                frozen: replicated.settings.frozen.contains(&service.name),
                restarts: failures.filter(|failure| !failure.forgiven).count(),
                changed_unix: transition.map_or(0, |transition| self.unix_seconds(transition.at_ms)),
            }
        };

        rm.services.iter().enumerate().map(one).collect()
    }

    fn state(
        &self,
        service: &Service,
        activity: &ServiceActivity,
        is_disabled_by_failure: bool,
    ) -> ServiceState {
        let resources = &self.catalog.rm.resources[service.resources.clone()];
        let is_lost = |node: &NodeId| self.snapshot.nodes.get(node) == Some(&NodePresence::AwaitingFence);
        let runs = !activity.owners.is_empty();
        let is_state_change_pending =
            !activity.in_flight_operations.is_empty() || runs && !activity.planned.is_empty();
        let enabled = self.replicated.settings.enabled.get(&service.name).copied();
        let is_disabled =
            !enabled.unwrap_or(service.tree.is_none_or(|tree| tree.autostart)) || resources[0].meta.stopped;

        let has = |operation| {
            activity.in_flight_operations.contains(&operation)
                || activity.in_flight_operations.is_empty() && activity.planned.contains(&operation)
        };

        match () {
            () if activity.failed.contains(&Operation::Stop) => ServiceState::Failed,
            () if runs && activity.owners.iter().all(is_lost) => ServiceState::Recoverable,
            () if is_state_change_pending
                && (!activity.failed.is_empty()
                    || has(Operation::Start) && self.replicated.is_recovering(resources)) =>
            {
                ServiceState::Recovering
            }
            () if is_state_change_pending && has(Operation::Stop) => ServiceState::Stopping,
            () if is_state_change_pending && has(Operation::Start) => ServiceState::Starting,
            () if runs => ServiceState::Started,
            () if is_disabled || is_disabled_by_failure => ServiceState::Disabled,
            () => ServiceState::Stopped,
        }
    }

    fn instances(&self) -> Vec<InstanceStatus> {
        let replicated = self.replicated;
        let all: BTreeSet<&Instance> =
            replicated.state.running.keys().chain(replicated.in_flight.keys()).collect();

        let one = |instance: &Instance| {
            let run = replicated.state.running.get(instance);
            InstanceStatus {
                resource: instance.resource.clone(),
                number: instance.number,
                node: self.catalog.node_name(instance.node),
                role: run.map(|run| run.role),
                in_flight: replicated.in_flight.get(instance).copied(),
                failed: run.and_then(|run| run.failed).map(|(operation, _)| operation),
                took_ms: replicated.instance_info.get(instance).map_or(0, |info| info.took_ms),
            }
        };

        all.into_iter().map(one).collect()
    }

    fn failures(&self) -> Vec<FailureStatus> {
        let mut all = Vec::new();
        for (key @ (resource, node), (agent_failure, at_ms)) in &self.replicated.last_failures {
            let timeout_ms = self
                .catalog
                .resource(resource)
                .and_then(|at| self.catalog.rm.resources[at].meta.failure_timeout_ms);

            let failures = self.replicated.state.failures.get(key).into_iter().flatten();
            let count = failures.filter(|failure| !failure.forgiven).count();
            if count > 0 && timeout_ms.is_none_or(|ms| self.at.cluster_time_ms < at_ms.saturating_add(ms)) {
                all.push(FailureStatus {
                    resource: resource.clone(),
                    node: self.catalog.node_name(*node),
                    count,
                    operation: agent_failure.operation,
                    interval_ms: agent_failure.interval_ms,
                    code: agent_failure.code,
                    reason: agent_failure.reason.clone(),
                    unix: self.unix_seconds(*at_ms),
                    took_ms: agent_failure.took_ms,
                });
            }
        }

        all.shared_sort_by_key(|failure| failure.unix);
        all
    }

    fn notices(&self, nodes: &[NodeStatus]) -> Vec<String> {
        let replicated = self.replicated;
        let catalog = self.catalog;
        let mut all = Vec::from_iter(catalog.rm.third_party_resources.iter().map(|(element, line)| {
            format!("<{element}> on line {line} of cluster.conf is ignored: move it into a <service>, or remove it")
        }));

        for NodeStatus { id, name, state } in nodes {
            let is_fenced = self.snapshot.plan.steps.iter().any(|step| step.action == Action::Fence(*id));
            all.extend(match state {
                NodeState::Unclean => Some(format!("nothing starts until {name} is fenced (see `{}`)", shell_command!("plinth cluster explain {}", name))),
                _ if is_fenced => Some(format!("a resource has failed on {name}: nothing starts until that node is fenced")),
                NodeState::Pending => Some(format!("nothing starts or stops until {name} has reported its running resources")),
                NodeState::Detached if self.restarting_node == Some(*id) => Some(format!(
                    "{name} is restarting its daemon: its services keep running, and are monitored again when it returns")),
                NodeState::Detached if replicated.absent.get(id) == Some(&Absence::Detached { are_services_known: false }) => Some(format!(
                    "{name} may have left with services running: nothing starts until it rejoins or you run `{}`", shell_command!("plinth service release {}", name))),
                NodeState::Detached => Some(format!(
                    "{name} left with services running, and they are not monitored; if it is powered off, run `{}`", shell_command!("plinth service release {}", name))),
                _ => None,
            });
        }

        let halted =
            nodes.iter().filter(|node| replicated.member(node.id).is_some_and(|member| member.is_halted));
        let halted: Vec<&str> = halted.map(|node| node.name.as_str()).collect();
        if !halted.is_empty() {
            all.push(format!(
                "services are halted on {} until you run `plinth service resume`",
                halted.join(", ")
            ));
        }

        let frozen = replicated.settings.frozen.iter();
        all.extend(frozen.map(|name| {
            format!(
                "{name} is frozen: it is neither monitored nor failed over until you run `{}`",
                shell_command!("clusvcadm -U {}", name)
            )
        }));

        all.extend(
            replicated
                .settings
                .locked
                .then(|| "services are locked: nothing fails over until you run `clusvcadm -u`".to_owned()),
        );

        let mut locations: BTreeMap<(&String, usize), Vec<String>> = BTreeMap::new();

        // The source of a migration is stopped after the resource has arrived on the target.
        let stays = |one: &&Instance| {
            replicated.member(one.node).is_some() && replicated.in_flight.get(*one) != Some(&Operation::Stop)
        };
        for instance in replicated.state.running.keys().filter(stays) {
            locations
                .entry((&instance.resource, instance.number))
                .or_default()
                .push(catalog.node_name(instance.node));
        }

        for ((resource, _), nodes) in locations.into_iter().filter(|(_, nodes)| nodes.len() > 1) {
            if catalog.is_single(resource) {
                all.push(format!("{resource} is active on {} nodes: {}", nodes.len(), nodes.join(", ")));
            }
        }
        all
    }
}
