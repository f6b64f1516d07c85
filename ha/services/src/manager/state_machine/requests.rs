//! Requests to the manager from administrators and agents.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_cluster::node::group::GroupMembers;
use ha_conf::rm::Score;

use super::{JoinState, Manager, ManagerSetup, ShutdownState, TimeAndLease};
use crate::manager::actions::{RefusedRequest, Ticket};
use crate::manager::admin_requests::{RequestValidator, state_after};
use crate::manager::api::{
    AdminRefusal, AdminRequest, ExplainReply, ExplainRequest, FailoverPhases, ManagerStatus, NodeState,
};
use crate::manager::catalog::Catalog;
use crate::manager::coordinator::moving_services;
use crate::manager::planner_input::{NodeCondition, PlanSnapshot, PlannerInput};
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::status::StatusBuilder;
use crate::manager::wire::ManagerMessage;
use crate::planner::{Action, NodePresence, Plan, explain, plan};

/// The maximum number of requests that callers can wait for concurrently.
pub(super) const PENDING_REQUESTS_MAX: usize = 256;

impl Manager {
    /// Creates a manager that only answers queries, for a node without services. It treats all cluster members as group members
    /// that run nothing.
    pub fn query_only(
        now: TimeAndLease,
        setup: ManagerSetup,
        conditions: &BTreeMap<NodeId, NodeCondition>,
        is_quorate: bool,
    ) -> Manager {
        let mut manager = Manager::new(now, setup);
        let all = conditions
            .iter()
            .filter(|(_, condition)| **condition == NodeCondition::Member)
            .map(|(node, _)| *node)
            .collect();

        let mut replicated = ReplicatedState::initial_group_state(
            &GroupMembers { all, ..GroupMembers::default() },
            now.unix_ms,
        );

        let version = manager.catalog.version;
        for member in replicated.members.iter_mut() {
            (member.probed, member.has_reported) = (Some(version), true);
        }

        replicated
            .extended
            .attributes
            .extend(replicated.members.iter().map(|member| (member.node, Default::default())));

        manager.update_node_conditions(now, conditions);
        manager.join_state = JoinState::Joined(Box::new(replicated));
        manager.probed = Some((version, 0));
        manager.inactive_grace_end = (!is_quorate).then_some(now.mono);
        manager
    }

    /// Returns the `config_version` in use.
    pub fn config_version(&self) -> u64 {
        self.catalog.version
    }

    /// Returns the services that have any resource running on this node.
    pub fn local_services(&self) -> Vec<String> {
        let all: BTreeSet<_> = self.worker.entries().map(|(_, entry)| &entry.spec.service).collect();
        all.into_iter().cloned().collect()
    }

    pub(super) fn replicated_state(&self) -> Result<&ReplicatedState, RefusedRequest> {
        let refuse = |refusal, message: &str| Err(RefusedRequest { refusal, message: message.to_owned() });
        match &self.join_state {
            _ if matches!(self.shutdown_state, ShutdownState::ShuttingDown | ShutdownState::Left) => {
                refuse(AdminRefusal::Pending, "this node is leaving the cluster")
            }
            JoinState::Evicted => refuse(
                AdminRefusal::NoQuorum,
                "this node was evicted, and is stopping its services before it rejoins",
            ),
            _ if self.inactive_grace_end.is_some() => refuse(
                AdminRefusal::NoQuorum,
                "this node has no quorum, or is waiting for fencing (see `plinth cluster explain`)",
            ),
            JoinState::Joined(replicated) => Ok(replicated),
            JoinState::NotJoined | JoinState::Joining(_) => {
                refuse(AdminRefusal::Pending, "this node has not received the cluster's service state yet")
            }
        }
    }

    /// Whether this node or another member has just joined, so that queries will have better answers shortly.
    pub fn has_joining_member(&self) -> bool {
        match &self.join_state {
            JoinState::NotJoined | JoinState::Joining(_) => self.shutdown_state == ShutdownState::Serving,
            JoinState::Joined(replicated) => {
                self.inactive_grace_end.is_some()
                    || replicated.members.iter().any(|member| !member.has_reported)
            }
            JoinState::Evicted => false,
        }
    }

    fn is_settled_by(
        &self,
        replicated: &ReplicatedState,
        snapshot: &PlanSnapshot,
        constraint_group: Option<usize>,
    ) -> bool {
        let is_in_group = |service| {
            constraint_group
                .is_none_or(|constraint_group| self.catalog.constraint_group(service) == constraint_group)
        };
        self.probed.is_some()
            && snapshot.is_settled(constraint_group)
            && !moving_services(replicated, &self.catalog).any(is_in_group)
    }

    /// Returns the status, with every field set except `configured_unix`.
    pub fn status(&self, now: TimeAndLease) -> ManagerStatus {
        let at = self.clock_readings(now);
        let catalog = &self.catalog;
        let known = self.replicated_state();
        let local_state;

        let replicated = match known {
            Ok(replicated) => replicated,
            Err(_) => {
                local_state = self.local_only_state();
                &local_state
            }
        };

        let mut snapshot = PlanSnapshot::of(replicated, catalog, &self.node_conditions, at);
        if known.is_err() {
            snapshot.plan.steps.clear();
        }

        let restarting_node = self.restarting_node;
        let mut status =
            StatusBuilder { replicated, catalog, snapshot: &snapshot, at, restarting_node }.status();
        status.notices.extend(self.takeover_notices(replicated, &snapshot.plan, now.mono));
        status.quorate = self.inactive_grace_end.is_none();
        status.settled = known.is_ok() && self.is_settled_by(replicated, &snapshot, None);

        if let Err(refused) = known {
            status.coordinator = None;
            status.problems.clear();
            status.problem_devices.clear();
            status.notices = vec![format!("{}; showing only the services on this node", refused.message)];

            for node in &mut status.nodes {
                node.state = match node.state {
                    _ if node.id == self.me => NodeState::Online,
                    NodeState::Offline if !status.quorate => NodeState::Unclean,
                    other => other,
                };
            }
        }

        status.notices.splice(0..0, self.config_error());
        status
    }

    /// Returns the state that this node knows without the group.
    fn local_only_state(&self) -> ReplicatedState {
        let mut replicated = ReplicatedState::default();
        replicated.settings = self.persisted_settings.clone();
        replicated.state.running = self
            .worker
            .running_instances()
            .map(|(key, run)| (key.on(self.me), crate::planner::RunningInstance { failed: None, ..run }))
            .collect();
        replicated
    }

    /// Submits an administrative request to the group. The caller must call [`Manager::abandon_request`] when it stops waiting for the
    /// result.
    pub fn submit_request(
        &mut self,
        now: TimeAndLease,
        request: &AdminRequest,
    ) -> Result<Ticket, RefusedRequest> {
        let replicated = self.replicated_state()?;
        let pending = |message: &str| {
            Err(RefusedRequest { refusal: AdminRefusal::Pending, message: message.to_owned() })
        };

        if self.pending_requests.len() >= PENDING_REQUESTS_MAX {
            return pending("too many commands are waiting to complete");
        }

        if replicated.members.iter().any(|member| !member.has_reported) {
            // A member that has not reported yet may have the latest version of the persisted administrative settings.
            return pending("a node has not reported its running resources yet");
        }

        let (change, service) = RequestValidator {
            replicated,
            catalog: &self.catalog,
            conditions: &self.node_conditions,
            takeovers: &self.takeovers,
            at: self.clock_readings(now),
        }
        .validate(request)?;

        self.last_request_ticket = self.last_request_ticket.wrapping_add(1);
        let service = service.map(|service| self.catalog.rm.services[service].name.clone());
        self.pending_requests.insert(Ticket(self.last_request_ticket), (service, false));
        self.outbox.broadcast(ManagerMessage::AdminCommand { ticket: self.last_request_ticket, change });

        Ok(Ticket(self.last_request_ticket))
    }

    /// Whether all actions that result from a request have finished. Actions that wait for a fence count as finished, because the
    /// fence may never happen.
    pub fn is_request_complete(&self, now: TimeAndLease, ticket: Ticket) -> Result<bool, RefusedRequest> {
        if self.inactive_grace_end.is_some_and(|until| now.mono < until) {
            return Ok(false);
        }

        let replicated = self.replicated_state()?;
        let Some((service, is_delivered)) = self.pending_requests.get(&ticket) else {
            return Err(RefusedRequest {
                refusal: AdminRefusal::NoQuorum,
                message: "this node was evicted while the request was in progress".into(),
            });
        };

        let constraint_group = service
            .as_ref()
            .and_then(|name| self.catalog.service(name))
            .map(|service| self.catalog.constraint_group(service));

        let is_busy = |instance: &crate::planner::Instance| {
            constraint_group.is_none()
                || self.catalog.constraint_group_of(&instance.resource) == constraint_group
        };
        if !is_delivered || replicated.in_flight.keys().any(is_busy) {
            return Ok(false);
        }

        let snapshot =
            PlanSnapshot::of(replicated, &self.catalog, &self.node_conditions, self.clock_readings(now));
        let steps = || snapshot.plan.steps.iter().map(|step| &step.action);
        let is_stuck = steps().any(|action| matches!(action, Action::Fence(_)))
            && !snapshot.has_ready_step(&self.catalog, constraint_group);

        Ok(is_stuck || self.is_settled_by(replicated, &snapshot, constraint_group))
    }

    /// Stops tracking a request that no caller waits for any more.
    pub fn abandon_request(&mut self, ticket: Ticket) {
        self.pending_requests.remove(&ticket);
    }

    /// Explains a service's placement.
    pub fn explain(
        &self,
        now: TimeAndLease,
        request: &ExplainRequest,
    ) -> Result<ExplainReply, RefusedRequest> {
        let service = self.catalog.service_by_name(&request.service)?;
        let replicated = self.replicated_state()?;
        let PlannerInput { rm, mut state, .. } =
            PlannerInput::of(replicated, &self.catalog, &self.node_conditions, self.clock_readings(now));

        for name in &request.without {
            state
                .nodes
                .entry(self.catalog.node_by_name(name)?)
                .and_modify(|presence| *presence = NodePresence::AwaitingFence);
        }

        let explanation = explain(&rm, &state, service);
        state.apply_plan(&plan(&rm, &state));

        let is_planned =
            |host: &&ha_conf::rm::Host| explanation.planned.iter().any(|location| location.node == host.name);
        let mut start_ms = None;

        let after_failure = |host: &ha_conf::rm::Host| {
            let mut after = state.clone();
            after.mark_awaiting_fence(host.id);
            start_ms = start_ms.max(self.estimate_duration_ms(replicated, &plan(&rm, &after), service));
            (host.name.clone(), explain(&rm, &after, service))
        };

        let failover_plans = rm.hosts.iter().filter(is_planned).map(after_failure).collect();
        let budget = start_ms.map(|start_ms| FailoverPhases { start_ms, ..FailoverPhases::default() });
        Ok(ExplainReply { explanation, failover_plans, budget })
    }

    /// Estimates how long the steps for a service's constraint group will take. Each step is assumed to take as long as the last
    /// operation of the resource's slowest instance. Returns `None` if there are no steps.
    fn estimate_duration_ms(&self, replicated: &ReplicatedState, plan: &Plan, service: usize) -> Option<u64> {
        let step_ms = |step: usize| match &plan.steps[step].action {
            Action::Agent(_, one)
                if self.catalog.constraint_group_of(&one.resource)
                    == Some(self.catalog.constraint_group(service)) =>
            {
                let instances =
                    replicated.instance_info.iter().filter(|(other, _)| other.resource == one.resource);
                Some(instances.map(|(_, info)| info.took_ms).max().unwrap_or_default())
            }
            _ => None,
        };
        plan.waves()
            .into_iter()
            .filter_map(|wave| wave.into_iter().filter_map(step_ms).max())
            .reduce(u64::saturating_add)
    }

    /// Returns the steps that would result from applying `catalog` and `request`, in waves of concurrent steps.
    pub fn preview(
        &self,
        now: TimeAndLease,
        catalog: Option<&Catalog>,
        request: Option<&AdminRequest>,
    ) -> Result<Vec<Vec<String>>, RefusedRequest> {
        let mut replicated = self.replicated_state()?.clone();
        let catalog = catalog.unwrap_or(&self.catalog);
        let at = self.clock_readings(now);

        // Assume that probes find nothing new.
        for member in replicated.members.iter_mut() {
            member.probed = Some(catalog.version);
        }

        if let Some(request) = request {
            replicated = state_after(
                &replicated,
                &RequestValidator {
                    replicated: &replicated,
                    catalog,
                    conditions: &self.node_conditions,
                    takeovers: &self.takeovers,
                    at,
                }
                .validate(request)?
                .0,
            );
        }

        let plan = PlanSnapshot::of(&replicated, catalog, &self.node_conditions, at).plan;
        let texts = |wave: Vec<usize>| {
            wave.into_iter().map(|step| plan.steps[step].action.text(&catalog.rm)).collect()
        };

        Ok(plan.waves().into_iter().map(texts).collect())
    }

    /// Returns the name of the service that `resource` belongs to, even if the resource only runs and is no longer configured.
    pub(super) fn service_of_resource(&self, resource: &str) -> Result<String, RefusedRequest> {
        match self.worker.entries().find(|(key, _)| key.resource == resource) {
            Some((_, entry)) => Ok(entry.spec.service.clone()),
            None => Ok(self.catalog.rm.services[self.catalog.service_by_name(resource)?].name.clone()),
        }
    }

    /// Sets the promotion score of this node's instance, if `score` is given, and returns the current score.
    pub fn score(&mut self, resource: &str, score: Option<Score>) -> Result<Option<Score>, RefusedRequest> {
        let service = self.service_of_resource(resource)?;
        if let Some(score) = score {
            self.worker.set_score(&service, score, &mut self.outbox);
        }

        Ok(self.worker.score(&service))
    }
}
