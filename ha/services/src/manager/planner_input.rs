//! Builds the planner's input from the replicated state, this node's configuration, and its view of the nodes outside the group.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::Rm;

use crate::manager::catalog::Catalog;
use crate::manager::plan_progress::PlanProgress;
use crate::manager::replicated_state::{Absence, ReplicatedState};
use crate::planner::{Action, Instance, NodePresence, Plan, PlannerState, RunningInstance, StopReason, plan};

/// How long to wait for a cluster member to join the group.
pub const GROUP_JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A node's state in the cluster, whether or not it is in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeCondition {
    /// The node is a member, and is about to report what runs on it.
    Member,
    /// The node knows that it was evicted, and is stopping its services.
    Stale,
    /// The node is being fenced.
    Victim,
    /// Fencing powered off the node when the cluster started, and it has not been a member since.
    PoweredOff,
}

/// Each node's [`NodeCondition`], and the time at which the node entered that condition.
#[derive(Default)]
pub(crate) struct NodeConditions(BTreeMap<NodeId, (NodeCondition, Mono)>);

impl NodeConditions {
    /// Replaces the conditions, and returns whether they have changed.
    pub fn set(&mut self, now: Mono, conditions: &BTreeMap<NodeId, NodeCondition>) -> bool {
        let since = |node, condition| {
            self.0.get(&node).filter(|(old, _)| *old == condition).map_or(now, |(_, since)| *since)
        };
        let new = conditions
            .iter()
            .map(|(&node, &condition)| (node, (condition, since(node, condition))))
            .collect();

        std::mem::replace(&mut self.0, new) != self.0
    }

    /// Restarts the timer of a lost node, which may rejoin so quickly that its condition never appears to change.
    pub fn reset(&mut self, node: NodeId) {
        if matches!(self.0.get(&node), Some((NodeCondition::Member, _))) {
            self.0.remove(&node);
        }
    }

    /// Expires the timer of a node that has left the group, and is about to leave the cluster.
    pub fn stop_awaiting(&mut self, node: NodeId) {
        self.0.entry(node).and_modify(|(_, since)| *since = Mono::ZERO);
    }

    pub fn is_powered_off(&self, node: NodeId) -> bool {
        matches!(self.0.get(&node), Some((NodeCondition::PoweredOff, _)))
    }

    /// Returns the time until which to wait for cluster members that have not received the replicated state yet.
    pub fn join_deadline(&self, replicated: &ReplicatedState, now: Mono) -> Option<Mono> {
        let is_new = |node| !replicated.member(node).is_some_and(|member| member.has_state);
        let new = self
            .0
            .iter()
            .filter(|(node, (condition, _))| *condition == NodeCondition::Member && is_new(**node));

        new.map(|(_, (_, since))| *since + GROUP_JOIN_TIMEOUT).filter(|&ends| ends > now).max()
    }
}

/// The current time by each clock.
#[derive(Clone, Copy)]
pub(crate) struct ClockReadings {
    pub mono: Mono,
    pub unix_ms: u64,
    /// The time on the clock of [`PlannerState::now_ms`].
    pub cluster_time_ms: u64,
}

pub(crate) struct PlannerInput<'a> {
    pub rm: Cow<'a, Rm>,
    pub state: PlannerState,
    /// The fenced nodes from which no further report is expected.
    pub vacant: Vec<NodeId>,
    /// The time at which this input changes even without an event.
    pub until: Mono,
}

impl<'a> PlannerInput<'a> {
    pub fn of(
        replicated: &ReplicatedState,
        catalog: &'a Catalog,
        conditions: &NodeConditions,
        at: ClockReadings,
    ) -> PlannerInput<'a> {
        let settings = replicated.settings.clone();
        let state = PlannerState {
            now_ms: at.cluster_time_ms,
            quorate: true,
            skip_rebalancing: true,
            enabled: settings.enabled,
            frozen: settings.frozen,
            locked: settings.locked,
            attributes: replicated
                .extended
                .attributes
                .iter()
                .map(|(node, all)| (*node, all.effective_values()))
                .collect(),
            can_migrate: replicated.have_all_published(),
            ..replicated.state.clone()
        };

        let mut input =
            PlannerInput { rm: Cow::Borrowed(&catalog.rm), state, vacant: Vec::new(), until: Mono::NEVER };

        for member in &replicated.members {
            let presence = match member {
                _ if member.probed != Some(catalog.version) => NodePresence::Joining,
                _ if member.is_leaving || member.is_halted => NodePresence::Leaving,
                _ => NodePresence::Online,
            };
            input.state.nodes.insert(member.node, presence);
        }

        let non_members: BTreeSet<&NodeId> = replicated.absent.keys().chain(conditions.0.keys()).collect();
        for &node in non_members.into_iter().filter(|node| replicated.member(**node).is_none()) {
            input.add_non_member(replicated, node, conditions.0.get(&node).copied(), at.mono);
        }

        input.add_instance_faults(replicated, catalog);
        input.expire_locations(at);
        input
    }

    fn add_non_member(
        &mut self,
        replicated: &ReplicatedState,
        node: NodeId,
        condition: Option<(NodeCondition, Mono)>,
        now: Mono,
    ) {
        let ends = condition.map(|(_, since)| since + GROUP_JOIN_TIMEOUT).filter(|&ends| ends > now);
        self.until = self.until.min(ends.unwrap_or(Mono::NEVER));

        let is_awaited = ends.is_some();
        let has_running_instances = replicated.has_running_instances(node);
        let presence = match (replicated.absent.get(&node), condition.map(|(condition, _)| condition)) {
            (None, _) if replicated.left_cleanly.contains(&node) => return,
            (Some(Absence::AwaitingFence), _) | (_, Some(NodeCondition::Victim)) => {
                NodePresence::AwaitingFence
            }
            (Some(Absence::Detached { are_services_known: false }), _) => NodePresence::Joining,
            (Some(Absence::Detached { are_services_known: true }), _) => {
                let host = self.rm.to_mut().hosts.iter_mut().find(|host| host.id == node);
                if let Some(host) = host {
                    host.maintenance = true;
                }

                NodePresence::Online
            }
            (_, Some(NodeCondition::Member)) if is_awaited || has_running_instances => NodePresence::Joining,
            (_, Some(NodeCondition::Stale)) if is_awaited && has_running_instances => NodePresence::Joining,
            (Some(Absence::Fenced), _) => {
                self.vacant.push(node);
                NodePresence::AwaitingFence
            }
            (None, _) => return,
        };

        self.state.nodes.insert(node, presence);
    }

    fn add_instance_faults(&mut self, replicated: &ReplicatedState, catalog: &Catalog) {
        for (instance, run) in &mut self.state.running {
            // A failed probe on one node must not restart a resource that is healthy on another node.
            let is_suspect =
                |run: &RunningInstance| run.flaw == Some(StopReason::LeftOver) || run.failed.is_some();
            if is_suspect(run) {
                let on = |node| Instance { node: NodeId(node), ..instance.clone() };
                let mut all = replicated.state.running.range(on(0)..=on(u32::MAX));
                let has_other = catalog.is_single(&instance.resource)
                    && all.any(|(other, run)| !is_suspect(run) && replicated.member(other.node).is_some());

                run.flaw = if has_other {
                    Some(StopReason::LeftOver)
                } else {
                    run.flaw.filter(|&flaw| flaw != StopReason::LeftOver)
                };
            }

            let digest = replicated.instance_info.get(instance).map(|info| info.digest);
            if run.flaw.is_none() && digest.is_some() && digest != catalog.digest(&instance.resource) {
                run.flaw = Some(StopReason::Outdated);
            }
        }
    }

    fn expire_locations(&mut self, at: ClockReadings) {
        let remaining_ms = |unix: u64| unix.saturating_mul(1000).saturating_sub(at.unix_ms);
        let ends: Vec<u64> =
            self.rm.locations.iter().filter_map(|one| one.expires_unix).map(remaining_ms).collect();
        if ends.contains(&0) {
            self.rm
                .to_mut()
                .locations
                .retain(|one| one.expires_unix.is_none_or(|unix| remaining_ms(unix) > 0));
        }

        if let Some(ms) = ends.into_iter().filter(|&ms| ms > 0).min() {
            self.until = self.until.min(after(at.mono, ms));
        }
    }
}

/// Returns the time `ms` after `now`, capped at one day so that a distant deadline is re-evaluated.
pub(crate) fn after(now: Mono, ms: u64) -> Mono {
    now + Duration::from_millis(ms.min(24 * 3600 * 1000))
}

/// The plan, and which constraint groups are busy.
pub(crate) struct PlanSnapshot {
    /// The plan for the state in which all operations in flight have succeeded.
    pub plan: Plan,
    /// The constraint groups that have operations in flight. Their part of the plan is speculative, and is not started. `None`
    /// stands for all groups.
    pub busy: BTreeSet<Option<usize>>,
    /// The busy constraint groups, and the groups that have planned steps.
    pub unsettled_groups: BTreeSet<Option<usize>>,
    pub vacant: Vec<NodeId>,
    pub nodes: BTreeMap<NodeId, NodePresence>,
    /// The time at which the plan changes even without an event.
    pub until: Mono,
}

impl PlanSnapshot {
    pub fn of(
        replicated: &ReplicatedState,
        catalog: &Catalog,
        conditions: &NodeConditions,
        at: ClockReadings,
    ) -> PlanSnapshot {
        let PlannerInput { rm, mut state, vacant, until } =
            PlannerInput::of(replicated, catalog, conditions, at);

        // An operation on a leftover or unconfigured instance belongs to no constraint group, and all steps wait for it.
        let constraint_group = |state: &PlannerState, instance: &Instance| {
            let is_leftover =
                state.running.get(instance).is_some_and(|run| run.flaw == Some(StopReason::LeftOver));
            catalog.constraint_group_of(&instance.resource).filter(|_| !is_leftover)
        };

        let notifying =
            replicated.extended.notifying.iter().map(|one| catalog.constraint_group_of(&one.resource));
        let busy: BTreeSet<_> = replicated
            .in_flight
            .keys()
            .map(|instance| constraint_group(&state, instance))
            .chain(notifying)
            .collect();

        for (instance, operation) in &replicated.in_flight {
            state.done(&Action::Agent(*operation, instance.clone()));
        }

        let plan = plan(&rm, &state);
        let steps = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Agent(_, instance) | Action::Migrate(instance, _) => {
                Some(constraint_group(&state, instance))
            }
            Action::Probe(_) | Action::Fence(_) => Some(None),
            Action::Barrier => None,
        });

        let recheck =
            plan.recheck_ms.map_or(Mono::NEVER, |ms| after(at.mono, ms.saturating_sub(at.cluster_time_ms)));
        PlanSnapshot {
            unsettled_groups: steps.chain(busy.clone()).collect(),
            busy,
            plan,
            vacant,
            nodes: state.nodes,
            until: until.min(recheck),
        }
    }

    /// Whether nothing is left to do for a constraint group. `None` checks all groups.
    pub fn is_settled(&self, constraint_group: Option<usize>) -> bool {
        match constraint_group {
            Some(_) => {
                !self.unsettled_groups.contains(&None) && !self.unsettled_groups.contains(&constraint_group)
            }
            None => self.unsettled_groups.is_empty(),
        }
    }

    /// Whether a step of this constraint group is ready to start. `None` checks all groups.
    pub fn has_ready_step(&self, catalog: &Catalog, constraint_group: Option<usize>) -> bool {
        PlanProgress::new(&self.plan, |_| true).ready_actions().iter().filter_map(Action::instance).any(
            |one| {
                constraint_group.is_none() || catalog.constraint_group_of(&one.resource) == constraint_group
            },
        )
    }

    pub fn can_start(&self, catalog: &Catalog, action: &Action) -> bool {
        action.instance().is_some_and(|instance| self.is_idle(catalog, &instance.resource))
    }

    /// Whether nothing that could affect `resource` is in flight.
    pub fn is_idle(&self, catalog: &Catalog, resource: &str) -> bool {
        let constraint_group = catalog.constraint_group_of(resource);
        // Stopping a resource that is no longer configured may affect anything.
        !self.busy.contains(&None)
            && constraint_group.map_or(self.busy.is_empty(), |_| !self.busy.contains(&constraint_group))
    }
}
