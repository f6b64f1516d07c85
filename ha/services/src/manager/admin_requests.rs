//! Validates administrative requests and converts them to group messages.

use std::collections::BTreeSet;

use base::{NodeId, shell_command};
use ha_conf::rm::{Role, Score, Service};

use crate::manager::actions::RefusedRequest;
use crate::manager::api::{AdminRefusal, AdminRequest, unknown_node_message, unknown_service_message};
use crate::manager::catalog::Catalog;
use crate::manager::planner_input::{ClockReadings, NodeConditions, PlannerInput};
use crate::manager::replicated_state::{Absence, ReplicatedState};
use crate::manager::takeover::Takeovers;
use crate::manager::wire::{AdminChange, BATCH_BYTES_MAX, ManagerMessage};
use crate::planner::{Candidate, Instance, MoveTarget, NodePresence, PlannerState, explain, plan};

pub(crate) struct RequestValidator<'a> {
    pub replicated: &'a ReplicatedState,
    pub catalog: &'a Catalog,
    pub conditions: &'a NodeConditions,
    pub takeovers: &'a Takeovers,
    pub at: ClockReadings,
}

fn refuse<T>(refusal: AdminRefusal, message: String) -> Result<T, RefusedRequest> {
    Err(RefusedRequest { refusal, message })
}

impl Catalog {
    /// Returns the resources that `name` refers to.
    pub(crate) fn resources_by_name(&self, name: &str) -> Result<std::ops::Range<usize>, RefusedRequest> {
        let direct = self.resource(name).map(|at| at..at + 1);
        self.rm.resources_by_name(name).or(direct).ok_or_else(|| {
            let hint = self
                .config_error
                .iter()
                .map(|config_error| format!("; cluster.conf has an error: {config_error}"));
            RefusedRequest {
                refusal: AdminRefusal::UnknownService,
                message: unknown_service_message(&self.rm, name) + &hint.collect::<String>(),
            }
        })
    }

    pub(crate) fn service_by_name(&self, name: &str) -> Result<usize, RefusedRequest> {
        Ok(self.rm.resources[self.resources_by_name(name)?.start].service)
    }

    pub(crate) fn node_by_name(&self, name: &str) -> Result<NodeId, RefusedRequest> {
        let id = self.rm.host(name).map(|host| self.rm.hosts[host].id);
        id.ok_or_else(|| RefusedRequest {
            refusal: AdminRefusal::UnknownNode,
            message: unknown_node_message(&self.rm, name),
        })
    }
}

impl RequestValidator<'_> {
    /// Validates a request, and returns the change and the service that it affects.
    pub fn validate(&self, request: &AdminRequest) -> Result<(AdminChange, Option<usize>), RefusedRequest> {
        let catalog = self.catalog;
        let name = match request {
            AdminRequest::Enable { service, .. }
            | AdminRequest::Disable { service }
            | AdminRequest::Stop { service }
            | AdminRequest::Move { service, .. }
            | AdminRequest::Restart { resource: service }
            | AdminRequest::Freeze { service }
            | AdminRequest::Unfreeze { service } => service,
            AdminRequest::Cleanup { resource, node } => {
                let resources = resource.as_ref().map(|name| catalog.resources_by_name(name)).transpose()?;
                let service = resources.as_ref().map(|all| catalog.rm.resources[all.start].service);
                let node = node.as_ref().map(|name| catalog.node_by_name(name)).transpose()?;
                return Ok((
                    AdminChange::Cleanup { resources: resources.map(|all| self.resource_names(all)), node },
                    service,
                ));
            }
            AdminRequest::Lock | AdminRequest::Unlock => {
                return Ok((AdminChange::Lock(*request == AdminRequest::Lock), None));
            }
            AdminRequest::Halt | AdminRequest::Resume => {
                return Ok((AdminChange::Halt(*request == AdminRequest::Halt), None));
            }
            AdminRequest::Release { node: name } => {
                let node = catalog.node_by_name(name)?;
                if !matches!(self.replicated.absent.get(&node), Some(Absence::Detached { .. }))
                    && !self.takeovers.running_nodes(self.replicated, catalog).contains_key(&node)
                {
                    return refuse(AdminRefusal::Impossible, format!("{name} is not detached"));
                }

                return Ok((AdminChange::Release(node), None));
            }
        };

        let index = catalog.service_by_name(name)?;
        Ok((self.validate_service_request(request, index)?, Some(index)))
    }

    fn resource_names(&self, resources: std::ops::Range<usize>) -> Vec<String> {
        self.catalog.rm.resources[resources].iter().map(|resource| resource.name.clone()).collect()
    }

    fn validate_service_request(
        &self,
        request: &AdminRequest,
        index: usize,
    ) -> Result<AdminChange, RefusedRequest> {
        let settings = &self.replicated.settings;
        let configured = &self.catalog.rm.services[index];
        let service = configured.name.clone();
        let resources = self.resource_names(configured.resources.clone());
        let is_new = !settings.enabled.contains_key(&service) && !settings.frozen.contains(&service);
        let bytes: usize = settings.enabled.keys().chain(&settings.frozen).map(|name| name.len() + 4).sum();
        if is_new && bytes > BATCH_BYTES_MAX {
            let message = "too many services are manually enabled, disabled or frozen; use autostart or target-role instead";
            return refuse(AdminRefusal::Impossible, message.into());
        }

        if let AdminRequest::Freeze { .. } | AdminRequest::Unfreeze { .. } = request {
            return Ok(AdminChange::Freeze {
                service,
                is_frozen: matches!(request, AdminRequest::Freeze { .. }),
            });
        }

        if settings.frozen.contains(&service) {
            return refuse(
                AdminRefusal::Frozen,
                format!("{service} is frozen; unfreeze it with `clusvcadm -U`"),
            );
        }

        match request {
            AdminRequest::Disable { .. } => return Ok(AdminChange::Disable { service }),
            AdminRequest::Stop { .. } => return Ok(AdminChange::Stop { service }),
            _ if settings.locked => {
                return refuse(
                    AdminRefusal::Locked,
                    "services are locked; unlock them with `clusvcadm -u`".into(),
                );
            }
            _ if self.replicated.members.iter().all(|member| member.is_halted) => {
                return refuse(
                    AdminRefusal::Locked,
                    "services are halted; resume them with `plinth service resume`".into(),
                );
            }
            _ => {}
        }

        let input = PlannerInput::of(self.replicated, self.catalog, self.conditions, self.at);
        if let Some((&node, _)) =
            input.state.nodes.iter().find(|(_, presence)| **presence == NodePresence::AwaitingFence)
        {
            return refuse(
                AdminRefusal::Pending,
                format!("{} has not been fenced yet", self.catalog.node_name(node)),
            );
        }

        let owners = self.owners(configured, &input.state);
        match request {
            AdminRequest::Enable { node, .. } => {
                let is_stopped =
                    settings.enabled.get(&service) == Some(&false) || input.state.stopped.contains(&service);
                let is_fully_running = resources.iter().all(|name| {
                    input.state.running.iter().any(|(one, run)| one.resource == *name && run.failed.is_none())
                });
                if is_fully_running && !is_stopped {
                    return refuse(AdminRefusal::Running, format!("{service} is already running"));
                }

                Ok(AdminChange::Enable { service, resources, to: self.member_by_name(node.as_deref())? })
            }
            AdminRequest::Move { node, .. } => {
                self.validate_move(index, &owners, self.member_by_name(node.as_deref())?, &input.state)
            }
            AdminRequest::Restart { resource } if !owners.is_empty() => {
                let resource =
                    self.catalog.rm.resources[self.catalog.resources_by_name(resource)?.start].name.clone();
                let is_unmanaged = |one: &Instance| {
                    one.resource == resource
                        && (self.catalog.is_unmanaged(&resource, one.node)
                            || self.replicated.member(one.node).is_none())
                };
                if input.state.running.keys().any(is_unmanaged) {
                    return refuse(
                        AdminRefusal::Impossible,
                        format!(
                            "cannot restart {resource}: it is unmanaged, in maintenance, or on a detached node"
                        ),
                    );
                }

                let pin_to = owners.first().copied().filter(|_| owners.len() == 1);
                Ok(AdminChange::Restart { service, resource, pin_to })
            }
            _ => refuse(AdminRefusal::NotRunning, format!("{service} is not currently running")),
        }
    }

    fn member_by_name(&self, name: Option<&str>) -> Result<Option<NodeId>, RefusedRequest> {
        let Some(name) = name else { return Ok(None) };
        let node = self.catalog.node_by_name(name)?;
        match self.replicated.member(node) {
            Some(_) => Ok(Some(node)),
            None => refuse(AdminRefusal::UnknownNode, format!("{name} is not a cluster member")),
        }
    }

    /// Returns the nodes on which the service runs or, if it is promotable, is promoted.
    fn owners(&self, service: &Service, state: &PlannerState) -> BTreeSet<NodeId> {
        let is_promotable = service.clone.is_some_and(|clone| clone.promoted_max.is_some());
        let root = &self.catalog.rm.resources[service.resources.start].name;
        let role = if is_promotable { Role::Promoted } else { Role::Started };
        state
            .running
            .iter()
            .filter(|(one, run)| one.resource == *root && run.role >= role)
            .map(|(one, _)| one.node)
            .collect()
    }

    /// Validates a move by simulating it, so that nothing is stopped for a move that cannot succeed.
    fn validate_move(
        &self,
        index: usize,
        owners: &BTreeSet<NodeId>,
        to: Option<NodeId>,
        state: &PlannerState,
    ) -> Result<AdminChange, RefusedRequest> {
        let catalog = self.catalog;
        let service = &self.catalog.rm.services[index];
        let name = &service.name;

        if let Some(to) = to.filter(|to| owners.contains(to)) {
            return refuse(
                AdminRefusal::Running,
                format!("{name} is already running on {}", catalog.node_name(to)),
            );
        }

        if owners.is_empty() && !state.stopped.contains(name) {
            return refuse(AdminRefusal::NotRunning, format!("{name} is not currently running"));
        }

        if owners.len() > 1 {
            return refuse(
                AdminRefusal::Impossible,
                format!(
                    "cannot move {name}: it is running on {} nodes; ban it from the node that it should leave",
                    owners.len()
                ),
            );
        }

        let change = AdminChange::Move {
            service: name.clone(),
            target: MoveTarget { to, from: owners.iter().copied().collect() },
        };

        let after = state_after(self.replicated, &change);
        let PlannerInput { rm, mut state, .. } = PlannerInput::of(&after, catalog, self.conditions, self.at);
        let explanation = explain(&rm, &state, index);
        state.apply_plan(&plan(&rm, &state));

        let new_owners = self.owners(service, &state);
        if to.map_or_else(|| new_owners.difference(owners).next().is_some(), |to| new_owners.contains(&to)) {
            state.moves.remove(name);
            state.apply_plan(&plan(&rm, &state));

            if service.tree.is_none() && self.owners(service, &state) == *owners {
                let message = format!(
                    "cannot move {name}: its scores would move it back immediately (see `{}`); ban it from \
                     its current node, or increase its stickiness",
                    shell_command!("plinth service explain {}", name)
                );
                return refuse(AdminRefusal::Impossible, message);
            }

            return Ok(change);
        }

        let is_destination = |node: &str| match to {
            Some(to) => catalog.node_name(to) == node,
            None => owners.iter().all(|&owner| catalog.node_name(owner) != node),
        };

        let promotion_nodes = explanation.promotion.iter().map(|one| &one.node).collect::<Vec<_>>();
        let candidates = explanation
            .nodes
            .iter()
            .filter(|one| !promotion_nodes.contains(&&one.node))
            .chain(&explanation.promotion);

        let describe = |one: &Candidate| {
            let negative = one.terms.iter().find(|term| term.counted && term.score < Score::ZERO);
            format!("; {}: {}", one.node, negative.map_or(&one.verdict, |term| &term.reason))
        };

        let reasons = candidates.filter(|one| is_destination(&one.node)).map(describe);
        refuse(
            AdminRefusal::Impossible,
            format!("cannot move {name}, so it stays where it is{}", reasons.collect::<String>()),
        )
    }
}

/// Returns the state after `change`, assuming that any resulting probes find nothing new.
pub(crate) fn state_after(replicated: &ReplicatedState, change: &AdminChange) -> ReplicatedState {
    let mut after = replicated.clone();
    if let Some(from) = replicated.coordinator() {
        after.apply_message(from, 0, &ManagerMessage::AdminCommand { ticket: 0, change: change.clone() });
    }

    after.members.clone_from(&replicated.members);
    after
}
