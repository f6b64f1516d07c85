//! Builds the graph of steps that leads from the current placement to the desired one.
//!
//! Upward steps (start, promote) wait for each other in the order of `Rm::events`. Downward steps (demote, stop) wait for each other
//! in another order that has no cycle. No downward step waits for an upward step, so the graph has no cycle.

use std::cmp::Reverse;
use std::ops::Range;

use base::SharedSort;
use ha_conf::rm::Operation::{self, Demote, Promote, Start, Stop};
use ha_conf::rm::{OrderKind, Rm, Role, Score, Sequence, Service};

use crate::planner::converge::{PlacementDecision, decide};
use crate::planner::facts::PlacementFacts;
use crate::planner::migration::merge_into_migration;
use crate::planner::placement::{
    ALL_NODES, InstanceFault, NodeMask, PlacedInstance, find_same_instance, has, only,
};
use crate::planner::{Action, Instance, NodePresence, Plan, PlannerState, Step};

const DOWNWARD_OPERATIONS: &[Operation] = &[Demote, Stop];

/// Computes the plan for `state`.
pub fn plan(rm: &Rm, state: &PlannerState) -> Plan {
    let facts = PlacementFacts::of(rm, state);
    graph(&facts, &decide(&facts, None))
}

/// One of a resource's steps.
#[derive(Clone, Copy)]
struct ResourceStep {
    operation: Operation,
    /// The node and the instance number.
    location: (usize, usize),
    step: usize,
}

struct Graph<'a> {
    rm: &'a Rm,
    steps: Vec<Step>,
    resource_steps: Vec<Vec<ResourceStep>>,
}

pub(crate) fn graph(facts: &PlacementFacts, decision: &PlacementDecision) -> Plan {
    let rm = facts.rm;
    let mut graph = Graph { rm, steps: Vec::new(), resource_steps: vec![Vec::new(); rm.resources.len()] };
    let fences: Vec<usize> =
        facts.nodes_to_fence.keys().map(|&node| graph.add(Action::Fence(node), Vec::new())).collect();
    let joining = facts.state.nodes.iter().filter(|(node, presence)| {
        **presence == NodePresence::Joining && !facts.nodes_to_fence.contains_key(node)
    });
    let probes: Vec<usize> = joining.map(|(&node, _)| graph.add(Action::Probe(node), Vec::new())).collect();
    let first = graph.add_orphan_stops(facts, &probes);

    for (resource, (now, next)) in decision.now.iter().zip(&decision.next).enumerate() {
        for instance in now {
            let fence = facts
                .nodes_to_fence
                .keys()
                .position(|&node| node == rm.hosts[instance.node].id)
                .map(|at| fences[at]);
            graph.add_downward_steps(resource, instance, find_same_instance(next, instance), fence);
        }
        for instance in next {
            for (role, operation) in [(Role::Started, Start), (Role::Promoted, Promote)] {
                if instance.role >= role && !instance.retains_role(role) {
                    graph.add_resource_step(resource, operation, instance, None);
                }
            }
        }
    }

    let all = 0..rm.resources.len();
    graph.link(&first, &graph.steps_of(all.clone(), DOWNWARD_OPERATIONS, ALL_NODES));
    graph.link(&[first, fences].concat(), &graph.steps_of(all, &[Start, Promote], ALL_NODES));

    for service in rm.services.iter() {
        graph.link_service(service);
    }

    graph.link_orders();
    graph.link_stop_orders();
    graph.link_colocations();
    graph.link_exclusive_services();
    graph.add_migrations(facts, decision);

    for step in &mut graph.steps {
        step.after.sort_unstable();
        step.after.dedup();
    }

    Plan { steps: graph.steps, recheck_ms: facts.failure_effects.recheck_ms }
}

fn upward_operations(role: Role) -> &'static [Operation] {
    if role == Role::Promoted { &[Promote] } else { &[Start] }
}

fn downward_operations(role: Role) -> &'static [Operation] {
    if role == Role::Promoted { &[Demote] } else { &[Stop] }
}

/// Whether the action's instance has failed. With `on-fail="ignore"` that is not a fault, but its node still refuses to migrate it.
fn has_ignored_failure(facts: &PlacementFacts, action: &Action) -> bool {
    action.instance().and_then(|one| facts.state.running.get(one)).is_some_and(|run| run.failed.is_some())
}

impl Graph<'_> {
    fn add(&mut self, action: Action, after: Vec<usize>) -> usize {
        self.steps.push(Step { action, after });
        self.steps.len() - 1
    }

    /// Adds a step for an instance. If `fence` is set, fencing the node already stops the instance. The new step is then only a
    /// barrier, so that order constraints on the instance still apply.
    fn add_resource_step(
        &mut self,
        resource: usize,
        operation: Operation,
        instance: &PlacedInstance,
        fence: Option<usize>,
    ) {
        let name = &self.rm.resources[resource].name;
        let node = self.rm.hosts[instance.node].id;
        let action = match fence {
            Some(_) => Action::Barrier,
            None => {
                Action::Agent(operation, Instance { resource: name.clone(), number: instance.number, node })
            }
        };

        let step = self.add(action, fence.into_iter().collect());
        self.resource_steps[resource].push(ResourceStep { operation, location: instance.location(), step });
    }

    fn add_downward_steps(
        &mut self,
        resource: usize,
        instance: &PlacedInstance,
        wanted: Option<&PlacedInstance>,
        fence: Option<usize>,
    ) {
        let is_retained = |role| wanted.is_some_and(|wanted| wanted.retains_role(role));
        if instance.role == Role::Promoted
            && !is_retained(Role::Promoted)
            && instance.fault != Some(InstanceFault::DemoteFailed)
        {
            self.add_resource_step(resource, Demote, instance, fence);
        }

        if !is_retained(Role::Started) {
            self.add_resource_step(resource, Stop, instance, fence);
        }
    }

    /// Stops the orphans after the `probes`, one at a time on each node. Returns the steps that all others wait for.
    fn add_orphan_stops(&mut self, facts: &PlacementFacts, probes: &[usize]) -> Vec<usize> {
        let mut orphans = facts.orphans.clone();
        orphans.shared_sort_by_key(|(instance, run)| (instance.node, Reverse(run.serial)));

        let mut ends = probes.to_vec();
        for on_node in orphans.chunk_by(|a, b| a.0.node == b.0.node) {
            let mut after = probes.to_vec();
            for (instance, run) in on_node {
                let is_promoted = run.role == Role::Promoted && !matches!(run.failed, Some((Demote, _)));
                for &operation in if is_promoted { DOWNWARD_OPERATIONS } else { &[Stop] } {
                    after = vec![self.add(Action::Agent(operation, (*instance).clone()), after)];
                }
            }

            ends.extend(after);
        }

        ends
    }

    /// Returns the steps of `resources` on `nodes` that perform one of `operations`.
    fn steps_of(&self, resources: Range<usize>, operations: &[Operation], nodes: NodeMask) -> Vec<usize> {
        let entries = self.resource_steps[resources].iter().flatten();
        entries
            .filter(|entry| operations.contains(&entry.operation) && has(nodes, entry.location.0))
            .map(|entry| entry.step)
            .collect()
    }

    /// Makes all steps in `later` wait for all steps in `earlier`.
    fn link(&mut self, earlier: &[usize], later: &[usize]) {
        let earlier = if earlier.len() > 1 && later.len() > 1 {
            &[self.add(Action::Barrier, earlier.to_vec())]
        } else {
            earlier
        };
        for &step in later.iter() {
            self.steps[step].after.extend(earlier);
        }
    }

    fn link_service(&mut self, service: &Service) {
        let all = &service.resources;
        let mut earlier = Vec::new();

        for (operation, sequence) in [
            (Demote, &service.stop),
            (Stop, &service.stop),
            (Start, &service.start),
            (Promote, &service.start),
        ] {
            let entries = self.resource_steps[all.clone()]
                .iter()
                .flatten()
                .filter(|entry| entry.operation == operation);

            let (mut locations, steps): (Vec<_>, Vec<_>) =
                entries.map(|entry| (entry.location, entry.step)).unzip();
            if steps.is_empty() {
                continue;
            }

            self.link(&earlier, &steps);
            earlier = steps;
            locations.sort_unstable_by_key(|&(node, number)| (number, node));
            locations.dedup();

            if DOWNWARD_OPERATIONS.contains(&operation) {
                locations.reverse();
            }

            let mut before = Vec::new();
            for location in locations {
                let ends = self.chain_steps(sequence, operation, location, std::mem::take(&mut before));
                if service.clone.is_some_and(|clone| clone.ordered) {
                    before = ends;
                }
            }
        }
    }

    /// Chains one instance's steps in the order of `sequence`, starting after the steps in `before`. Returns the steps at the end of
    /// the chain.
    fn chain_steps(
        &mut self,
        sequence: &Sequence,
        operation: Operation,
        location: (usize, usize),
        before: Vec<usize>,
    ) -> Vec<usize> {
        match sequence {
            Sequence::Resource(resource) => {
                let entry = self.resource_steps[*resource]
                    .iter()
                    .find(|entry| (entry.operation, entry.location) == (operation, location));
                let Some(&ResourceStep { step, .. }) = entry else { return before };

                self.steps[step].after.extend(before);
                vec![step]
            }
            Sequence::Sequential(all) => {
                all.iter().fold(before, |before, next| self.chain_steps(next, operation, location, before))
            }
            Sequence::Concurrent(all) => {
                let mut ends: Vec<usize> = all
                    .iter()
                    .flat_map(|one| self.chain_steps(one, operation, location, before.clone()))
                    .collect();

                ends.sort_unstable();
                ends.dedup();
                ends
            }
        }
    }

    /// Returns one set per node if `is_local`, or else a single set of all nodes.
    fn scopes(&self, is_local: bool) -> Vec<NodeMask> {
        if is_local { (0..self.rm.hosts.len()).map(only).collect() } else { vec![ALL_NODES] }
    }

    fn link_orders(&mut self) {
        for order in &self.rm.orders {
            for nodes in self.scopes(self.rm.is_interleaved(order)) {
                let first =
                    |graph: &Graph, operations| graph.steps_of(order.first.clone(), operations, nodes);
                let then = |graph: &Graph, operations| graph.steps_of(order.then.clone(), operations, nodes);
                self.link(
                    &first(self, upward_operations(order.first_role)),
                    &then(self, upward_operations(order.then_role)),
                );

                if order.symmetrical {
                    self.link(
                        &then(self, downward_operations(order.then_role)),
                        &first(self, downward_operations(order.first_role)),
                    );
                }

                if order.kind == OrderKind::Serialize {
                    self.link(
                        &then(self, DOWNWARD_OPERATIONS),
                        &first(self, upward_operations(order.first_role)),
                    );
                    self.link(
                        &first(self, DOWNWARD_OPERATIONS),
                        &then(self, upward_operations(order.then_role)),
                    );
                }
            }
        }
    }

    fn link_stop_orders(&mut self) {
        for order in &self.rm.stop_orders {
            let then = if order.is_then_upward { upward_operations } else { downward_operations };
            for nodes in self.scopes(self.rm.are_interleaved(order.first.start, order.then.start)) {
                self.link(
                    &self.steps_of(order.first.clone(), downward_operations(order.first_role), nodes),
                    &self.steps_of(order.then.clone(), then(order.then_role), nodes),
                );
            }
        }
    }

    /// Migrates the healthy resources that move and allow it.
    fn add_migrations(&mut self, facts: &PlacementFacts, decision: &PlacementDecision) {
        for resource in (0..self.rm.resources.len()).filter(|&resource| self.rm.migrates(resource)) {
            let steps = |operation| self.steps_of(resource..resource + 1, &[operation], ALL_NODES);
            let stops = steps(Stop);
            let starts = steps(Start);
            if let ([source], [target], [stop], [start]) =
                (&decision.now[resource][..], &decision.next[resource][..], &stops[..], &starts[..])
                && facts.state.can_migrate
                && source.fault.is_none()
                && !has_ignored_failure(facts, &self.steps[*stop].action)
                && source.node != target.node
                && source.number == target.number
                && !self.has_failed_dependency(decision, resource, source.node)
            {
                merge_into_migration(&mut self.steps, *stop, *start);
            }

            // An interrupted migration can deliver the resource to another node until its source is fenced.
            let (implied, real): (Vec<usize>, Vec<usize>) =
                stops.iter().partition(|&&stop| self.steps[stop].action == Action::Barrier);
            self.link(&implied, &real);
        }
    }

    /// Whether a resource that `resource` is ordered after has failed on `node`. A restart is then part of the recovery.
    fn has_failed_dependency(&self, decision: &PlacementDecision, resource: usize, node: usize) -> bool {
        let orders = self.rm.orders.iter().filter(|order| {
            order.kind == OrderKind::Mandatory && order.symmetrical && order.then.contains(&resource)
        });
        let mut instances = orders.flat_map(|order| decision.now[order.first.clone()].iter().flatten());

        instances.any(|instance| instance.node == node && instance.fault == Some(InstanceFault::Failed))
    }

    /// Orders the steps so that mandatory colocations hold throughout. Neither resource starts until the other's old instance has
    /// stopped. Colocated resources therefore never run on different nodes, and anti-colocated ones never share a node.
    fn link_colocations(&mut self) {
        for c in self.rm.colocations.iter().filter(|c| c.score.is_infinite()) {
            let is_everywhere =
                |resource, role| role == Role::Started && self.rm.service_of(resource).clone.is_some();

            // A resource that must run with an unpromoted instance avoids the promoted ones.
            let avoids_promoted = c.score == Score::ALWAYS && c.with_unpromoted;
            let with_role = if avoids_promoted { Role::Promoted } else { c.with_role };
            if c.score == Score::ALWAYS && is_everywhere(c.with, with_role) {
                continue;
            }

            let one = c.resource..c.resource + 1;
            let other = c.with..c.with + 1;

            for nodes in self.scopes(c.score == Score::NEVER || avoids_promoted) {
                self.link(
                    &self.steps_of(one.clone(), DOWNWARD_OPERATIONS, nodes),
                    &self.steps_of(other.clone(), upward_operations(with_role), nodes),
                );
                self.link(
                    &self.steps_of(other.clone(), DOWNWARD_OPERATIONS, nodes),
                    &self.steps_of(one.clone(), upward_operations(c.role), nodes),
                );
            }
        }
    }

    fn link_exclusive_services(&mut self) {
        let is_exclusive = |service: &Service| service.tree.is_some_and(|tree| tree.exclusive);
        if !self.rm.services.iter().any(is_exclusive) {
            return;
        }

        for nodes in self.scopes(true) {
            let steps = |graph: &Graph, operation, only_exclusive: bool| -> Vec<usize> {
                let services = graph
                    .rm
                    .services
                    .iter()
                    .filter(|s| s.clone.is_none() && (!only_exclusive || is_exclusive(s)));
                services
                    .flat_map(|service| graph.steps_of(service.resources.clone(), &[operation], nodes))
                    .collect()
            };

            self.link(&steps(self, Stop, true), &steps(self, Start, false));
            self.link(&steps(self, Stop, false), &steps(self, Start, true));
        }
    }
}
