//! Resolves the names in the state to indexes into the configuration, and derives all facts that do not depend on the new
//! placement.

use std::collections::BTreeMap;

use base::{NodeId, SharedSort};
use ha_conf::rm::{NoQuorum, OnFail, Operation, Rm, Role, Score};

use crate::planner::failures::{FailureEffects, evaluate_failures, restart_scope};
use crate::planner::placement::{ALL_NODES, InstanceFault, NodeMask, PlacedInstance, Placement, nodes, only};
use crate::planner::reasons::PlacementReason;
use crate::planner::rules::rule_score;
use crate::planner::score_part::ScorePart;
use crate::planner::{Instance, NodePresence, PlannerState, RunningInstance, StopReason};

pub(crate) struct PlacementFacts<'a> {
    pub rm: &'a Rm,
    pub state: &'a PlannerState,
    /// Whether there is quorum, or the policy ignores it.
    pub may_start: bool,
    pub nodes_to_fence: BTreeMap<NodeId, PlacementReason>,
    /// For each node, the reason why it accepts no resources, if any.
    pub unavailable_reasons: Vec<Option<PlacementReason>>,
    /// For each resource, the nodes on which it may not run.
    pub bans: Vec<Vec<(NodeMask, PlacementReason)>>,
    /// For each resource, the reason why it is neither started nor stopped, if any.
    pub unmanaged_reasons: Vec<Option<PlacementReason>>,
    pub failure_effects: FailureEffects,
    /// For each resource, the scores from its location rules, each with the role that it applies to.
    pub rule_scores: Vec<Vec<(Role, ScorePart)>>,
    /// The current placement.
    pub now: Placement,
    /// The running instances that must be stopped because they are not configured or are left over.
    pub orphans: Vec<(&'a Instance, &'a RunningInstance)>,
    pub constraints: ConstraintIndex,
}

/// The constraints, indexed by what they refer to.
pub(crate) struct ConstraintIndex {
    /// The location constraints of each resource.
    pub locations: Vec<Vec<usize>>,
    /// The colocations of each dependent resource.
    pub colocations: Vec<Vec<usize>>,
    /// For each service, the colocations in which it is the primary. The dependent with the highest priority comes first.
    pub dependents: Vec<Vec<usize>>,
    /// The order constraints, indexed by the first resource of their `then` side.
    pub orders: Vec<Vec<usize>>,
}

impl ConstraintIndex {
    fn of(rm: &Rm) -> ConstraintIndex {
        let by = |count: usize, keys: &mut dyn Iterator<Item = usize>| {
            let mut lists = vec![Vec::new(); count];
            for (index, key) in keys.enumerate() {
                lists[key].push(index);
            }
            lists
        };

        let resources = rm.resources.len();
        let mut dependents =
            by(rm.services.len(), &mut rm.colocations.iter().map(|c| rm.resources[c.with].service));
        for list in &mut dependents {
            // Mandatory colocations come first, so that optional colocations cannot prevent them from being satisfied.
            list.shared_sort_by_key(|&index| {
                let c = &rm.colocations[index];
                (c.score != Score::ALWAYS, std::cmp::Reverse(rm.service_of(c.resource).priority))
            });
        }

        ConstraintIndex {
            locations: by(resources, &mut rm.locations.iter().map(|location| location.resource)),
            colocations: by(resources, &mut rm.colocations.iter().map(|colocation| colocation.resource)),
            dependents,
            orders: by(resources, &mut rm.orders.iter().map(|order| order.then.start)),
        }
    }
}

fn evaluate_rules(rm: &Rm, state: &PlannerState) -> Vec<Vec<(Role, ScorePart)>> {
    let mut all = vec![Vec::new(); rm.resources.len()];
    for (index, rule) in rm.rules.iter().enumerate() {
        for (node, host) in rm.hosts.iter().enumerate() {
            let part = |score| ScorePart { nodes: only(node), score, reason: PlacementReason::Rule(index) };
            all[rule.resource].extend(rule_score(state, rule, host).map(|score| (rule.role, part(score))));
        }
    }

    all
}

impl<'a> PlacementFacts<'a> {
    pub fn of(rm: &'a Rm, state: &'a PlannerState) -> PlacementFacts<'a> {
        let index: BTreeMap<&str, usize> =
            rm.resources.iter().enumerate().map(|(i, r)| (r.name.as_str(), i)).collect();
        let mut facts = PlacementFacts {
            rm,
            state,
            may_start: state.quorate || rm.policy.no_quorum == NoQuorum::Ignore,
            nodes_to_fence: BTreeMap::new(),
            unavailable_reasons: Vec::new(),
            bans: vec![Vec::new(); rm.resources.len()],
            unmanaged_reasons: Vec::new(),
            failure_effects: evaluate_failures(rm, state, &index),
            rule_scores: evaluate_rules(rm, state),
            now: vec![Vec::new(); rm.resources.len()],
            orphans: Vec::new(),
            constraints: ConstraintIndex::of(rm),
        };

        facts.unmanaged_reasons =
            (0..rm.resources.len()).map(|resource| facts.unmanaged_reason(Some(resource))).collect();

        let known = |(instance, run): (&'a Instance, &'a RunningInstance)| {
            let resource = index.get(instance.resource.as_str()).copied();
            let is_managed = |&resource: &usize| {
                !facts.is_unmanaged_on_node(Some(resource), instance.node)
                    && facts.on_fail_policy(Some(resource), run) != Some(OnFail::Block)
            };

            (
                resource.filter(|resource| run.flaw != Some(StopReason::LeftOver) || !is_managed(resource)),
                instance,
                run,
            )
        };

        let running: Vec<_> = state.running.iter().map(known).collect();
        facts.find_nodes_to_fence(&running);
        facts.unavailable_reasons =
            (0..rm.hosts.len()).map(|node| facts.node_unavailable_reason(node)).collect();
        facts.find_bans();

        for &(resource, instance, run) in running.iter() {
            facts.add_running_instance(resource, instance, run);
        }

        for instances in facts.now.iter_mut() {
            instances.shared_sort_by_key(PlacedInstance::location);
        }

        facts.propagate_failures();
        if state.locked {
            for (bans, instances) in facts.bans.iter_mut().zip(&facts.now) {
                bans.push((
                    ALL_NODES & !nodes(instances, Role::Started, PlacedInstance::counts_for_stickiness),
                    PlacementReason::Locked,
                ));
            }
        }

        facts
    }

    fn node(&self, id: NodeId) -> Option<usize> {
        self.rm.hosts.iter().position(|host| host.id == id)
    }

    fn unmanaged_reason(&self, resource: Option<usize>) -> Option<PlacementReason> {
        let rm = self.rm;
        let policy = self.rm.policy;
        [
            (policy.maintenance, PlacementReason::Maintenance),
            (!self.may_start && policy.no_quorum == NoQuorum::Freeze, PlacementReason::NoQuorum),
            (resource.is_some_and(|r| rm.resources[r].meta.unmanaged), PlacementReason::Unmanaged),
            (
                resource.is_some_and(|r| self.state.frozen.contains(&rm.service_of(r).name)),
                PlacementReason::Frozen,
            ),
        ]
        .into_iter()
        .find_map(|(applies, reason)| applies.then_some(reason))
    }

    fn is_unmanaged_on_node(&self, resource: Option<usize>, node: NodeId) -> bool {
        self.unmanaged_reason(resource).is_some()
            || self.node(node).is_some_and(|node| self.rm.hosts[node].maintenance)
    }

    fn on_fail_policy(&self, resource: Option<usize>, run: &RunningInstance) -> Option<OnFail> {
        let (operation, role) = run.failed?;
        let default = if operation == Operation::Stop { OnFail::Fence } else { OnFail::Restart };
        Some(resource.map_or(default, |resource| self.rm.resources[resource].on_fail(operation, role)))
    }

    fn find_nodes_to_fence(&mut self, running: &[(Option<usize>, &Instance, &RunningInstance)]) {
        let is_suicide = !self.may_start && self.rm.policy.no_quorum == NoQuorum::Suicide;
        for (&node, &presence) in &self.state.nodes {
            match presence {
                // A partition without quorum does not fence other nodes.
                NodePresence::AwaitingFence if self.may_start => {
                    self.nodes_to_fence.insert(node, PlacementReason::NodeFailed);
                }
                NodePresence::AwaitingFence => {}
                _ if is_suicide => drop(self.nodes_to_fence.insert(node, PlacementReason::NoQuorum)),
                _ => {}
            }
        }

        for &(resource, instance, run) in running {
            let Some((operation, _)) = run.failed.filter(|_| self.is_reachable(instance.node)) else {
                continue;
            };
            if self.on_fail_policy(resource, run) == Some(OnFail::Fence)
                && !self.is_unmanaged_on_node(resource, instance.node)
            {
                self.nodes_to_fence.insert(instance.node, PlacementReason::FencedAfter(operation));
            }
        }
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|presence| *presence != NodePresence::AwaitingFence)
    }

    fn node_unavailable_reason(&self, node: usize) -> Option<PlacementReason> {
        let host = &self.rm.hosts[node];
        let after_failure =
            self.failure_effects.standby.iter().find(|(standby_node, _)| *standby_node == node);
        self.nodes_to_fence.get(&host.id).copied().or(match self.state.nodes.get(&host.id) {
            None => Some(PlacementReason::NotMember),
            Some(NodePresence::AwaitingFence) => Some(PlacementReason::NodeFailed),
            _ if host.maintenance => Some(PlacementReason::NodeMaintenance),
            Some(NodePresence::Leaving) => Some(PlacementReason::Leaving),
            _ if host.standby => Some(PlacementReason::Standby),
            _ => after_failure.map(|&(_, resource)| PlacementReason::StandbyAfter(resource)),
        })
    }

    fn find_bans(&mut self) {
        let rm = self.rm;
        for &(resource, nodes, reason) in &self.failure_effects.bans {
            self.bans[resource].push((nodes, reason));
        }

        for (index, resource) in rm.resources.iter().enumerate() {
            let everywhere =
                self.unmanaged_reasons[index].or(resource.meta.stopped.then_some(PlacementReason::Stopped));
            self.bans[index].extend(everywhere.map(|reason| (ALL_NODES, reason)));
        }

        for service in &rm.services {
            let is_promotable = service.clone.is_some_and(|clone| clone.promoted_max.is_some());
            let keeps_running = self.may_start
                || rm.policy.no_quorum == NoQuorum::Freeze
                || rm.policy.no_quorum == NoQuorum::Demote && is_promotable;

            let reason = match self.state.enabled.get(&service.name) {
                _ if !keeps_running => Some(PlacementReason::NoQuorum),
                Some(false) => Some(PlacementReason::Disabled),
                _ if self.state.stopped.contains(&service.name) => Some(PlacementReason::TemporarilyStopped),
                None if service.tree.is_some_and(|tree| !tree.autostart) => {
                    Some(PlacementReason::NoAutostart)
                }
                _ => None,
            };

            self.bans[service.resources.start].extend(reason.map(|reason| (ALL_NODES, reason)));
        }
    }

    fn add_running_instance(
        &mut self,
        resource: Option<usize>,
        instance: &'a Instance,
        run: &'a RunningInstance,
    ) {
        let is_fenced = self.nodes_to_fence.contains_key(&instance.node);
        if !is_fenced && !self.is_reachable(instance.node) {
            return;
        }

        let Some((resource, node)) = resource.zip(self.node(instance.node)) else {
            if !is_fenced && !self.is_unmanaged_on_node(None, instance.node) {
                self.orphans.push((instance, run));
            }
            return;
        };

        let fault = match self.on_fail_policy(Some(resource), run) {
            _ if is_fenced => Some(InstanceFault::AwaitingFence),
            None | Some(OnFail::Ignore) => {
                let is_managed = || !self.is_unmanaged_on_node(Some(resource), instance.node);
                (run.flaw == Some(StopReason::Outdated) && is_managed()).then_some(InstanceFault::Outdated)
            }
            Some(OnFail::Demote) => (run.role == Role::Promoted).then_some(InstanceFault::Role),
            Some(OnFail::Block) => Some(InstanceFault::Blocked),
            Some(_) if matches!(run.failed, Some((Operation::Demote | Operation::Stop, _))) => {
                Some(InstanceFault::DemoteFailed)
            }
            Some(_) => Some(InstanceFault::Failed),
        };

        self.now[resource].push(PlacedInstance {
            role: run.role,
            fault,
            ..PlacedInstance::new(node, instance.number)
        });
    }

    /// Marks the enclosing subtree or service as failed, because a tree restarts more than the resource that failed.
    fn propagate_failures(&mut self) {
        let rm = self.rm;
        for resource in (0..rm.resources.len()).filter(|&resource| rm.service_of(resource).tree.is_some()) {
            let failed =
                self.now[resource].iter().filter(|placed| placed.fault == Some(InstanceFault::Failed));
            for node in failed.map(|placed| placed.node).collect::<Vec<_>>() {
                let subtree = restart_scope(rm, resource);
                let is_escalated = self.failure_effects.escalated.contains(&(subtree, node));
                let restarted = if is_escalated { rm.service_of(resource).resources.start } else { subtree };
                for placed in self.now[restarted].iter_mut().filter(|placed| placed.node == node) {
                    placed.fault.get_or_insert(InstanceFault::Failed);
                }
            }
        }
    }
}
