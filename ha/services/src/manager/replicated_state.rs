//! The replicated state that all managers share. Only group events change it. It does not depend on the configuration, because nodes
//! receive a new configuration at different times.

mod extensions;

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_cluster::node::group::GroupMembers;
use ha_conf::rm::{INSTANCES_MAX, Operation, RESOURCES_MAX, Resource};
use serde::{Deserialize, Serialize};

use crate::manager::agent::OcfCode;
use crate::manager::extension::ExtendedState;
use crate::manager::persisted::AdminSettings;
use crate::manager::unguarded::UnguardedNodes;
use crate::manager::wire::{AdminChange, AgentFailure, ManagerMessage, ProbeResult};
use crate::planner::{Action, Instance, MoveTarget, PlannerState, RunningInstance, Severity, StopReason};

/// The maximum size of each table. Reports beyond it are ignored.
const ENTRIES_MAX: usize = RESOURCES_MAX * INSTANCES_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicatedState {
    /// [`GroupMembers::position`].
    pub sequence: u64,
    /// A generation counter that increases with every change that invalidates a plan.
    pub generation: u64,
    /// The number of cleanups. After each one, all nodes probe again.
    pub cleanups: u64,
    /// The members, oldest first.
    pub members: Vec<Member>,
    /// Non-members on which resources may still be running.
    pub absent: BTreeMap<NodeId, Absence>,
    /// Nodes that left with nothing running, so the cluster does not wait for their report.
    pub left_cleanly: BTreeSet<NodeId>,
    /// Nodes that left voluntarily. The [`ReplicatedState::on_node_fenced`] call that follows proves nothing about their services.
    left_voluntarily: BTreeSet<NodeId>,
    pub settings: AdminSettings,
    /// The planner's state. Its node list and administrative settings are not used; they come from `members` and `settings`.
    pub state: PlannerState,
    pub in_flight: BTreeMap<Instance, Operation>,
    /// Details of the running instances.
    pub instance_info: BTreeMap<Instance, InstanceInfo>,
    /// The last failure and its time, by resource and node.
    pub last_failures: BTreeMap<(String, NodeId), (AgentFailure, u64)>,
    /// The last start or stop of each resource.
    pub last_transitions: BTreeMap<String, LastTransition>,
    /// Encoded separately, after the other fields.
    #[serde(skip)]
    pub extended: ExtendedState,
    /// Encoded separately, like `extended`.
    #[serde(skip)]
    pub unguarded: UnguardedNodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub node: NodeId,
    /// Whether the member has received the replicated state.
    pub has_state: bool,
    /// The `config_version` for which the member has reported its running resources.
    pub probed: Option<u64>,
    /// Whether the member has reported its running resources for any version.
    pub has_reported: bool,
    pub is_leaving: bool,
    /// Whether an administrator has halted the member's services, in preparation for all members leaving.
    pub is_halted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Absence {
    /// The node has not been fenced yet.
    AwaitingFence,
    /// The node's daemon is fenced. The node's services are still running if the daemon counts as fenced only because a new daemon has
    /// started.
    Fenced,
    /// The node left with its services running. `are_services_known` is false if the list of those services has been lost.
    Detached { are_services_known: bool },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstanceInfo {
    /// The digest of the parameters that the instance was started with.
    pub digest: u32,
    pub took_ms: u64,
}

/// A resource's last start or stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastTransition {
    pub at_ms: u64,
    /// The time of the last start.
    pub started_ms: u64,
    /// The node on which the resource ran before, and why it stopped running there.
    pub before: Option<(NodeId, StopCause)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StopCause {
    Stopped,
    Fenced,
}

impl ReplicatedState {
    /// Creates the initial state for a group in which no member has any state.
    pub fn initial_group_state(members: &GroupMembers, now_ms: u64) -> ReplicatedState {
        let mut replicated = ReplicatedState::default();
        replicated.state.now_ms = now_ms;
        replicated.on_membership_change(members, &members.all);
        replicated.mark_state_transferred();
        replicated
    }

    pub fn coordinator(&self) -> Option<NodeId> {
        self.members.iter().find(|member| member.has_state).map(|member| member.node)
    }

    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == node)
    }

    pub fn detached_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.absent
            .iter()
            .filter(|(_, absence)| matches!(absence, Absence::Detached { .. }))
            .map(|(node, _)| *node)
    }

    pub fn has_running_instances(&self, node: NodeId) -> bool {
        self.state.running.keys().any(|instance| instance.node == node)
    }

    pub fn instances_of(
        &self,
        resource: &str,
    ) -> impl Iterator<Item = (&Instance, &RunningInstance)> + use<'_> {
        let bound = |number, node| Instance { resource: resource.to_owned(), number, node: NodeId(node) };
        self.state.running.range(bound(0, 0)..=bound(usize::MAX, u32::MAX))
    }

    /// Whether the instance is known not to be running.
    pub fn is_known_stopped(&self, instance: &Instance) -> bool {
        let node = instance.node;
        !self.state.running.contains_key(instance)
            && self.member(node).map_or(!self.absent.contains_key(&node), |member| member.has_reported)
    }

    /// Whether an order or a notification is in flight.
    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty() || !self.extended.notifying.is_empty()
    }

    pub fn mark_state_transferred(&mut self) {
        for member in self.members.iter_mut() {
            member.has_state = true;
        }
    }

    pub fn on_membership_change(&mut self, members: &GroupMembers, joined: &[NodeId]) {
        self.sequence = members.position;
        self.generation = self.generation.wrapping_add(1);
        self.state.stopped.clear();
        self.state.moves.retain(|_, target| !target.from.is_empty());

        for &node in &members.left {
            if self.member(node).is_some() {
                // The node left unannounced. If it was fenced before its absence was noticed, it is no longer listed in `awaiting_fence`.
                self.remove_member(node, false);
                self.absent.insert(node, Absence::AwaitingFence);
            } else {
                self.left_voluntarily.insert(node);
            }
        }

        for node in members
            .awaiting_fence
            .iter()
            .map(|incarnation| incarnation.node)
            .filter(|node| !members.all.contains(node))
        {
            self.left_voluntarily.remove(&node);
            self.absent.insert(node, Absence::AwaitingFence);
        }

        for &node in joined {
            self.members.retain(|member| member.node != node);
            self.members.push(Member {
                node,
                has_state: false,
                probed: None,
                has_reported: false,
                is_leaving: false,
                is_halted: false,
            });

            self.extended.forget(node);
            self.unguarded.nodes.remove(&node);
            self.absent.remove(&node);
            self.left_cleanly.remove(&node);
            self.left_voluntarily.remove(&node);
            self.state.mark_fenced(node);
            self.instance_info.retain(|instance, _| instance.node != node);
            self.state.joined(node);
        }

        self.state.nodes.clear();
    }

    /// Removes `node` from the members. Its outstanding orders may be half done.
    fn remove_member(&mut self, node: NodeId, runs_nothing: bool) {
        let is_known = self.member(node).is_some_and(|member| member.has_reported);
        self.members.retain(|member| member.node != node);
        self.extended.forget(node);

        let (outstanding, others) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|(one, _)| one.node == node);
        self.in_flight = others;

        for (instance, operation) in BTreeMap::into_iter(outstanding) {
            if matches!(operation, Operation::Start | Operation::Promote) {
                self.state.done(&Action::Agent(operation, instance));
            }
        }

        if runs_nothing {
            self.clear_node_instances(node, StopCause::Stopped);
        } else {
            self.absent.insert(node, Absence::Detached { are_services_known: is_known });
        }
    }

    fn clear_node_instances(&mut self, node: NodeId, cause: StopCause) {
        for instance in self.state.running.keys().filter(|instance| instance.node == node) {
            let transition = self.last_transitions.entry(instance.resource.clone()).or_default();
            transition.at_ms = self.state.now_ms;
            transition.before = Some((node, cause));
        }

        self.state.mark_fenced(node);
        self.instance_info.retain(|instance, _| instance.node != node);
        self.absent.remove(&node);
        self.left_cleanly.insert(node);

        if self.settings.detached.remove(&node) {
            self.bump_settings_serial();
        }
    }

    pub fn on_node_fenced(&mut self, node: NodeId) {
        if !self.left_voluntarily.remove(&node) && self.absent.contains_key(&node) {
            self.absent.insert(node, Absence::Fenced);
            self.generation = self.generation.wrapping_add(1);
        }
    }

    /// Increments the serial of the settings, and raises it to at least the current time. Using the time ensures that the later change
    /// wins if two sets of nodes have changed the settings separately.
    fn bump_settings_serial(&mut self) {
        self.settings.serial = self.settings.serial.saturating_add(1).max(self.state.now_ms);
    }

    fn would_overflow(&self, message: &ManagerMessage) -> bool {
        let sizes = [
            self.state.running.len(),
            self.state.promotion.len(),
            self.last_failures.len(),
            self.last_transitions.len(),
        ];

        let adds_entry = matches!(
            message,
            ManagerMessage::InstanceProbed { .. }
                | ManagerMessage::Failed { .. }
                | ManagerMessage::Score { .. }
        );

        adds_entry && sizes.iter().any(|&size| size >= ENTRIES_MAX)
    }

    /// Applies a message, and returns whether it took effect.
    pub fn apply_message(&mut self, from: NodeId, at_ms: u64, message: &ManagerMessage) -> bool {
        let may_send =
            |member: &Member| member.has_state || matches!(message, ManagerMessage::Departed { .. });
        let Some(at) = self.members.iter().position(|member| member.node == from && may_send(member)) else {
            return false;
        };
        if self.would_overflow(message) {
            return false;
        }

        // Not every node applies these messages, so their timestamps must not advance the replicated clock.
        if !matches!(
            message,
            ManagerMessage::NoState { .. }
                | ManagerMessage::StateChunk { .. }
                | ManagerMessage::Extension(_)
                | ManagerMessage::Unguarded(_)
        ) {
            self.state.now_ms = self.state.now_ms.max(at_ms);
        }

        match message {
            ManagerMessage::NoState { .. } | ManagerMessage::StateChunk { .. } => return false,
            ManagerMessage::Extension(extension) => return self.apply_extension(from, extension),
            ManagerMessage::Unguarded(unguarded) => {
                self.merge_unguarded(unguarded);
                return true;
            }
            ManagerMessage::Orders { generation, .. }
            | ManagerMessage::MoveFinished { generation, .. }
            | ManagerMessage::Vacant { generation, .. }
            | ManagerMessage::Purge { generation, .. }
                if *generation != self.generation || self.coordinator() != Some(from) =>
            {
                return false;
            }
            ManagerMessage::Orders { orders, .. } => return self.apply_orders(orders),
            ManagerMessage::Done { key, operation, digest, took_ms } => {
                if self.apply_done(
                    &key.on(from),
                    *operation,
                    InstanceInfo { digest: *digest, took_ms: *took_ms },
                ) {
                    return true;
                }
            }
            ManagerMessage::Failed { key, digest, agent_failure } => {
                self.apply_failure(&key.on(from), *digest, agent_failure);
            }
            ManagerMessage::Declined(key) => drop(self.in_flight.remove(&key.on(from))),
            ManagerMessage::Recovered(key) => {
                if let Some(run) = self.state.running.get_mut(&key.on(from)) {
                    run.failed = None;
                }
            }
            ManagerMessage::Hello(settings) => self.merge_settings(settings),
            ManagerMessage::MaybeDetached(nodes) => {
                self.assume_services_running(nodes.iter().take(base::NODES_MAX));
            }
            ManagerMessage::Probing => self.members[at].probed = None,
            ManagerMessage::InstanceProbed { key, probe_result } => {
                self.apply_probe_result(key.on(from), probe_result.as_ref());
            }
            ManagerMessage::Probed { version, cleanups } => {
                self.members[at].probed = (*cleanups == self.cleanups).then_some(*version);
                self.members[at].has_reported = true;
                self.clear_detached_if_rejoined();
            }
            ManagerMessage::Score { service, score } => {
                let instance = (service.clone(), from);
                match score {
                    Some(score) => self.state.promotion.insert(instance, *score),
                    None => self.state.promotion.remove(&instance),
                };
            }
            ManagerMessage::AdminCommand { change, .. } => self.apply_admin_change(change),
            ManagerMessage::MoveFinished { service, pin_to, .. } => self.pin(service, *pin_to),
            ManagerMessage::Vacant { node, .. } if self.absent.get(node) == Some(&Absence::Fenced) => {
                self.clear_node_instances(*node, StopCause::Fenced);
            }
            ManagerMessage::Vacant { .. } => return false,
            ManagerMessage::Purge { names, .. } => self.purge_names(&names.iter().collect()),
            ManagerMessage::Leaving => self.members[at].is_leaving = true,
            ManagerMessage::Departed { runs_nothing } => self.on_node_departed(from, *runs_nothing),
        }

        self.generation = self.generation.wrapping_add(1);
        true
    }

    pub fn apply_orders(&mut self, orders: &[(Operation, Instance)]) -> bool {
        let is_possible = |(operation, instance): &(Operation, Instance)| {
            matches!(operation, Operation::Start | Operation::Stop | Operation::Promote | Operation::Demote)
                && self.member(instance.node).is_some()
                && !self.in_flight.contains_key(instance)
        };

        let is_accepted = orders.iter().all(is_possible) && self.in_flight.len() < ENTRIES_MAX;
        if is_accepted {
            self.in_flight.extend(orders.iter().map(|(operation, instance)| (instance.clone(), *operation)));
        }
        is_accepted
    }

    /// Records a completed operation. Returns whether it had been ordered, in which case the plan remains valid.
    fn apply_done(&mut self, instance: &Instance, operation: Operation, info: InstanceInfo) -> bool {
        let is_ordered = self.in_flight.get(instance) == Some(&operation);
        if is_ordered {
            self.in_flight.remove(instance);
        } else if operation == Operation::Start {
            return false;
        }

        self.state.done(&Action::Agent(operation, instance.clone()));
        let at_ms = self.state.now_ms;

        if self.state.running.contains_key(instance) {
            self.instance_info.insert(instance.clone(), info);
            if operation == Operation::Start {
                let transition = self.last_transitions.entry(instance.resource.clone()).or_default();
                transition.at_ms = at_ms;
                transition.started_ms = at_ms;
            }
        } else if self.instance_info.remove(instance).is_some() {
            let transition = self.last_transitions.entry(instance.resource.clone()).or_default();
            transition.at_ms = at_ms;
            transition.before = Some((instance.node, StopCause::Stopped));
        }

        is_ordered
    }

    fn apply_failure(&mut self, instance: &Instance, digest: u32, agent_failure: &AgentFailure) {
        if self.in_flight.get(instance) == Some(&agent_failure.operation) {
            self.in_flight.remove(instance);
        }

        let severity = match agent_failure.code {
            OcfCode::NotConfigured => Severity::Fatal,
            OcfCode::InvalidParameter
            | OcfCode::Unimplemented
            | OcfCode::NoPermission
            | OcfCode::NotInstalled => Severity::Hard,
            _ => Severity::Soft,
        };

        self.state.failed(instance, agent_failure.operation, severity);
        if self.state.running.contains_key(instance) {
            self.instance_info
                .insert(instance.clone(), InstanceInfo { digest, took_ms: agent_failure.took_ms });
            self.last_failures.insert(
                (instance.resource.clone(), instance.node),
                (agent_failure.clone(), self.state.now_ms),
            );
        }
    }

    fn apply_probe_result(&mut self, instance: Instance, probe_result: Option<&ProbeResult>) {
        let Some(probe_result) = probe_result else {
            self.state.running.remove(&instance);
            self.instance_info.remove(&instance);
            return;
        };

        let was_taken_over =
            |transition: &LastTransition| transition.before == Some((instance.node, StopCause::Fenced));
        let is_leftover = probe_result.is_started_by_manager
            && self.last_transitions.get(&instance.resource).is_some_and(was_taken_over);

        let new = RunningInstance {
            role: probe_result.role,
            failed: None,
            serial: probe_result.serial,
            flaw: is_leftover.then_some(StopReason::LeftOver),
        };

        let run = self.state.running.entry(instance.clone()).or_insert(new);
        run.role = probe_result.role;
        run.failed = None;
        self.instance_info.entry(instance).or_default().digest = probe_result.digest;
    }

    fn merge_settings(&mut self, settings: &AdminSettings) {
        if settings.serial <= self.settings.serial {
            return;
        }

        self.settings = settings.clone();
        self.assume_services_running(&settings.detached);
    }

    /// Adds what a joining node has stored, except about nodes whose end this group has seen itself.
    fn merge_unguarded(&mut self, stored: &UnguardedNodes) {
        for (&node, unguarded) in stored.nodes.iter().take(base::NODES_MAX) {
            if self.member(node).is_none() && !self.left_cleanly.contains(&node) {
                self.unguarded.add(node, unguarded.clone());
            }
        }
    }

    /// Assumes that services may be running on these nodes, unless their state is already known.
    fn assume_services_running<'a>(&mut self, nodes: impl IntoIterator<Item = &'a NodeId>) {
        for &node in nodes {
            if self.member(node).is_none() && !self.left_cleanly.contains(&node) {
                self.absent.entry(node).or_insert(Absence::Detached { are_services_known: false });
            }
        }
    }

    fn clear_detached_if_rejoined(&mut self) {
        let is_back = |node: &NodeId| self.member(*node).is_some_and(|member| member.has_reported);
        if !self.settings.detached.is_empty() && self.settings.detached.iter().all(is_back) {
            self.settings.detached.clear();
            self.bump_settings_serial();
        }
    }

    fn on_node_departed(&mut self, node: NodeId, runs_nothing: bool) {
        self.remove_member(node, runs_nothing);
        if !runs_nothing {
            self.settings.detached.insert(node);
            self.bump_settings_serial();
        }
    }

    fn pin(&mut self, service: &str, to: Option<NodeId>) {
        match to {
            Some(_) => self.state.moves.insert(service.to_owned(), MoveTarget { to, from: Vec::new() }),
            None => self.state.moves.remove(service),
        };
    }

    fn clear_failures(&mut self, matches: impl Fn(&String, NodeId) -> bool) {
        self.state.failures.retain(|(resource, node), _| !matches(resource, *node));
        self.last_failures.retain(|(resource, node), _| !matches(resource, *node));
    }

    fn request_reprobe(&mut self) {
        self.cleanups = self.cleanups.wrapping_add(1);
        for member in self.members.iter_mut() {
            member.probed = None;
        }
    }

    fn apply_admin_change(&mut self, change: &AdminChange) {
        let before = self.settings.clone();
        match change {
            AdminChange::Enable { service, resources, to } => {
                self.settings.enabled.insert(service.clone(), true);
                self.state.stopped.remove(service);
                self.clear_failures(|resource, _| resources.contains(resource));
                self.pin(service, *to);
            }
            AdminChange::Disable { service } => {
                self.settings.enabled.insert(service.clone(), false);
                self.pin(service, None);
            }
            AdminChange::Stop { service } => drop(self.state.stopped.insert(service.clone())),
            AdminChange::Move { service, target } => {
                self.state.stopped.remove(service);
                self.state.moves.insert(service.clone(), target.clone());
            }
            AdminChange::Restart { service, resource, pin_to } => {
                let all =
                    self.state.running.iter_mut().filter(|(instance, _)| instance.resource == *resource);
                for (_, run) in all {
                    run.flaw = run.flaw.or(Some(StopReason::Outdated));
                }

                self.pin(service, *pin_to);
            }
            AdminChange::Freeze { service, is_frozen: true } => {
                self.settings.frozen.insert(service.clone());
            }
            AdminChange::Freeze { service, is_frozen: false } => {
                self.settings.frozen.remove(service);
                self.request_reprobe();
            }
            AdminChange::Cleanup { resources, node } => {
                self.clear_failures(|resource, on| {
                    resources.as_ref().is_none_or(|all| all.contains(resource))
                        && node.is_none_or(|node| node == on)
                });
                self.request_reprobe();
            }
            AdminChange::Lock(is_locked) => self.settings.locked = *is_locked,
            AdminChange::Halt(is_halted) => {
                for member in self.members.iter_mut() {
                    member.is_halted = *is_halted;
                }
            }
            AdminChange::Release(node) => {
                self.unguarded.nodes.remove(node);
                if matches!(self.absent.get(node), Some(Absence::Detached { .. })) {
                    self.clear_node_instances(*node, StopCause::Fenced);
                }
            }
        }

        if self.settings != before {
            self.bump_settings_serial();
        }
    }

    /// Whether any of `resources` has failed since `resources[0]` last started.
    pub fn is_recovering(&self, resources: &[Resource]) -> bool {
        let transition = resources.first().and_then(|root| self.last_transitions.get(&root.name));
        let failures_of = |name: &String| {
            self.last_failures.range((name.clone(), NodeId(0))..=(name.clone(), NodeId(u32::MAX)))
        };
        let mut failures = resources.iter().flat_map(|resource| failures_of(&resource.name));

        failures.any(|(_, (_, at_ms))| transition.is_none_or(|transition| *at_ms > transition.started_ms))
    }

    /// Returns the names of all services and resources that have any recorded state.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        let settings = &self.settings;
        let state = &self.state;
        let pairs = state.failures.keys().map(|(name, _)| name);
        settings
            .enabled
            .keys()
            .chain(&settings.frozen)
            .chain(&state.stopped)
            .chain(state.moves.keys())
            .chain(pairs)
            .chain(self.last_transitions.keys())
    }

    fn purge_names(&mut self, names: &BTreeSet<&String>) {
        self.settings.enabled.retain(|name, _| !names.contains(name));
        self.settings.frozen.retain(|name| !names.contains(name));
        self.bump_settings_serial();
        self.state.stopped.retain(|name| !names.contains(name));
        self.state.moves.retain(|name, _| !names.contains(name));
        self.last_transitions.retain(|name, _| !names.contains(name));
        self.clear_failures(|resource, _| names.contains(resource));
    }
}
