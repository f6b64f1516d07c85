//! One placement pass over all services. Each service gets the best nodes that it is allowed to use. It is placed after the
//! services that it follows or avoids.
//!
//! Mandatory rules (`INFINITY`, `-INFINITY`, `exclusive`) exclude nodes. Preferences are added one at a time, and a preference is
//! skipped if it would exclude every node. Preferences come from a group's later members, from colocations with finite scores, and
//! from the services that follow or avoid the service being placed.

use std::cmp::Reverse;

use base::{NODES_MAX, SharedSort};
use ha_conf::rm::{Rm, Role, Score, Service};

use crate::planner::facts::PlacementFacts;
use crate::planner::ordering::NodeExclusions;
use crate::planner::placement::{
    ALL_NODES, NodeMask, PlacedInstance, Placement, find_same_instance, has, nodes, only, primary_nodes,
};
use crate::planner::reasons::PlacementReason;
use crate::planner::score_part::ScorePart;
use crate::planner::scores::{Scores, location_score_parts, placement_scores, promotion_score_parts};

/// Restricts a service to one node while its primaries are placed, so that they choose that node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColocationPin {
    pub service: usize,
    pub node: usize,
}

/// A record of how one service's nodes were chosen.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlacementTrace {
    /// The number of services that were placed before this one.
    pub placement_order: usize,
    /// The number of resources on each node at that point.
    pub load: [usize; NODES_MAX],
    /// The score parts, each with its role, its resource, and whether it was counted.
    pub score_parts: Vec<(Role, usize, ScorePart, bool)>,
    /// The total scores for running and for promotion, each with the eligible nodes.
    pub total_scores: Vec<(Scores, NodeMask)>,
}

struct PlacementPass<'a> {
    facts: &'a PlacementFacts<'a>,
    rm: &'a Rm,
    now: &'a Placement,
    exclusions: &'a NodeExclusions,
    /// Each resource's own scores.
    resource_scores: Vec<Scores>,
    /// Each service's scores, combined from all its resources.
    service_scores: Vec<Scores>,
    next: Placement,
    load: [usize; NODES_MAX],
    /// For each node, the number of non-clone services that still run there and have not been placed yet. Each pair holds the
    /// non-exclusive count, then the exclusive one.
    unplaced_running: [[usize; 2]; NODES_MAX],
    /// For each node, the number of non-clone services that have been placed there, in the same format.
    placed: [[usize; 2]; NODES_MAX],
    /// For each service, the number of the last search for dependents that visited the service. `searches` counts those searches.
    last_visit: Vec<usize>,
    searches: usize,
    traced_service: Option<usize>,
    trace: PlacementTrace,
}

/// Returns the desired placement, and the trace for the service `traced_service`.
pub(crate) fn place(
    facts: &PlacementFacts,
    now: &Placement,
    exclusions: &NodeExclusions,
    pins: &[ColocationPin],
    traced_service: Option<usize>,
) -> (Placement, PlacementTrace) {
    let rm = facts.rm;
    let mut parts = Vec::new();
    let resource_scores = |resource| {
        parts.clear();
        placement_scores(facts, now, exclusions, resource, &mut parts);
        Scores::zero(rm.hosts.len()).with(&parts)
    };

    let mut pass = PlacementPass {
        facts,
        rm,
        now,
        exclusions,
        resource_scores: (0..rm.resources.len()).map(resource_scores).collect(),
        service_scores: Vec::new(),
        next: vec![Vec::new(); rm.resources.len()],
        load: [0; NODES_MAX],
        unplaced_running: [[0; 2]; NODES_MAX],
        placed: [[0; 2]; NODES_MAX],
        last_visit: vec![0; rm.services.len()],
        searches: 0,
        traced_service,
        trace: PlacementTrace::default(),
    };

    pass.service_scores = rm.services.iter().map(|service| pass.combined_scores(service)).collect();
    for pin in pins {
        let others =
            pass.service_scores[pin.service].0.iter_mut().enumerate().filter(|(node, _)| *node != pin.node);
        for (_, score) in others {
            *score = Score::NEVER;
        }
    }

    for service in &rm.services {
        for (node, kind) in pass.occupied_nodes(service, now) {
            pass.unplaced_running[node][kind] += 1;
        }
    }

    for (position, service) in pass.placement_order().into_iter().enumerate() {
        if traced_service == Some(service) {
            pass.trace.placement_order = position;
            pass.trace.load = pass.load;
        }
        pass.place_service(&rm.services[service]);
    }

    (pass.next, pass.trace)
}

impl PlacementPass<'_> {
    fn blocked_nodes(&self, resource: usize, role: Role) -> NodeMask {
        nodes(&self.now[resource], role, |instance| instance.blocked_reason.is_some())
    }

    fn sticky_nodes(&self, service: &Service, role: Role) -> NodeMask {
        nodes(&self.now[service.resources.start], role, PlacedInstance::counts_for_stickiness)
    }

    fn combined_scores(&self, service: &Service) -> Scores {
        let blocked = service
            .resources
            .clone()
            .fold(0, |all, resource| all | self.blocked_nodes(resource, Role::Started));
        if blocked != 0 && service.clone.is_none() {
            return Scores(std::array::from_fn(|node| {
                if has(blocked, node) { Score::ALWAYS } else { Score::NEVER }
            }));
        }

        let mut sum = self.resource_scores[service.resources.start];
        if service.tree.is_none() && sum.eligible_nodes() != 0 {
            service
                .resources
                .clone()
                .skip(1)
                .all(|member| sum.add_if_feasible(&self.resource_scores[member]));
        }

        sum
    }

    /// Returns the nodes that a non-clone service occupies in `placement`. Each node is paired with 1 if the service is exclusive, or
    /// 0 if it is not.
    fn occupied_nodes(
        &self,
        service: &Service,
        placement: &Placement,
    ) -> impl Iterator<Item = (usize, usize)> + use<> {
        let on = service.resources.clone().filter(|_| service.clone.is_none());
        let on = on.fold(0, |all, resource| {
            all | nodes(&placement[resource], Role::Started, PlacedInstance::counts_for_stickiness)
        });
        let kind = usize::from(service.tree.is_some_and(|tree| tree.exclusive));

        (0..NODES_MAX).filter(move |&node| has(on, node)).map(move |node| (node, kind))
    }

    /// Returns the order in which services are placed. They are sorted by priority, then with exclusive services first, then by their
    /// score on their current node. Each service comes after the services that it follows or avoids.
    fn placement_order(&self) -> Vec<usize> {
        let rm = self.rm;
        let mut waiting: Vec<(usize, bool)> =
            (0..rm.services.len()).map(|service| (service, false)).collect();
        waiting.sort_by_cached_key(|&(index, _)| {
            let service = &rm.services[index];
            let preference = self.service_scores[index];
            let current_nodes = self.sticky_nodes(service, Role::Started);
            let current_score =
                (0..NODES_MAX).find(|&node| has(current_nodes, node)).map(|node| preference.0[node]);

            (
                service.priority,
                service.tree.is_some_and(|tree| tree.exclusive),
                current_score,
                preference,
                Reverse(index),
            )
        });

        let mut sequence = Vec::new();
        let mut is_visited = vec![false; rm.services.len()];

        while let Some((service, is_due)) = waiting.pop() {
            if is_due {
                sequence.push(service);
            } else if !std::mem::replace(&mut is_visited[service], true) {
                waiting.push((service, true));
                let colocations = rm.services[service]
                    .resources
                    .clone()
                    .flat_map(|r| &self.facts.constraints.colocations[r]);

                waiting.extend(
                    colocations.rev().map(|&index| (rm.resources[rm.colocations[index].with].service, false)),
                );
            }
        }

        sequence
    }

    fn trace_score_parts(&mut self, role: Role, resource: usize, parts: &[ScorePart], is_counted: bool) {
        if self.traced_service == Some(self.rm.resources[resource].service) {
            self.trace.score_parts.extend(parts.iter().map(|part| (role, resource, *part, is_counted)));
        }
    }

    /// Returns the nodes that colocations exclude for `resource` in `role`.
    fn colocation_bans(&self, resource: usize, role: Role) -> Vec<ScorePart> {
        let rm = self.rm;
        let constraints = &self.facts.constraints;
        let mut parts = Vec::new();

        for &index in &constraints.colocations[resource] {
            let c = &rm.colocations[index];
            if c.role == role && c.score.is_infinite() {
                let existing = primary_nodes(&self.next, c);
                parts.push(ScorePart::never(
                    if c.score == Score::ALWAYS { ALL_NODES & !existing } else { existing },
                    PlacementReason::Colocation(index),
                ));
            }
        }

        for &index in &constraints.dependents[rm.resources[resource].service] {
            let c = &rm.colocations[index];
            if (c.with, c.with_role, c.score) == (resource, role, Score::NEVER) && !c.with_unpromoted {
                parts.push(ScorePart::never(
                    self.blocked_nodes(c.resource, c.role),
                    PlacementReason::Avoided(index),
                ));
            }
        }

        parts
    }

    /// Returns the nodes that `exclusive` rules out. A running service can only be displaced by another service that already runs on
    /// the same node.
    fn exclusive_ban(&mut self, service: &Service) -> Option<ScorePart> {
        let mut current_nodes = 0;
        for (node, kind) in self.occupied_nodes(service, self.now) {
            self.unplaced_running[node][kind] -= 1;
            current_nodes |= only(node);
        }

        let is_exclusive = service.tree.is_some_and(|tree| tree.exclusive);
        let conflicts = |count: [usize; 2]| count[1] + if is_exclusive { count[0] } else { 0 };
        let is_taken = |&node: &usize| {
            conflicts(self.placed[node]) > 0
                || !has(current_nodes, node) && conflicts(self.unplaced_running[node]) > 0
        };

        let taken = (0..NODES_MAX).filter(is_taken).fold(0, |all, node| all | only(node));
        service.clone.is_none().then(|| {
            ScorePart::never(
                taken,
                if is_exclusive { PlacementReason::Occupied } else { PlacementReason::Exclusive },
            )
        })
    }

    /// Adds the finite colocations of `resource`.
    fn add_colocation_preferences(&mut self, sum: &mut Scores, resource: usize, role: Role) {
        for &index in &self.facts.constraints.colocations[resource] {
            let c = &self.rm.colocations[index];
            if c.role == role && !c.score.is_infinite() {
                let existing = primary_nodes(&self.next, c);
                let part = [ScorePart {
                    nodes: existing,
                    score: c.score,
                    reason: PlacementReason::Colocation(index),
                }];

                let is_counted = sum.add_if_feasible(&Scores::zero(NODES_MAX).with(&part));
                self.trace_score_parts(role, resource, &part, is_counted);
            }
        }
    }

    /// Adds the preferences of the dependents of `leader`'s service, which are the services that follow or avoid it. The preferences
    /// of their own dependents are added recursively.
    fn add_dependent_preferences(&mut self, sum: &mut Scores, leader: usize, role: Role) {
        let rm = self.rm;
        let dependents = &self.facts.constraints.dependents;
        let service = rm.resources[leader].service;
        self.searches += 1;

        let direct =
            dependents[service].iter().rev().filter(|&&index| rm.colocations[index].with_role >= role);
        let mut waiting: Vec<(usize, Score)> = direct.map(|&index| (index, Score::ALWAYS)).collect();
        while let Some((index, share)) = waiting.pop() {
            let c = &rm.colocations[index];
            let dependent = rm.resources[c.resource].service;
            let weight = c.score.weighted(share);
            let can_run = self.resource_scores[c.resource].eligible_nodes()
                | self.blocked_nodes(c.resource, Role::Started)
                != 0;
            if !can_run || std::mem::replace(&mut self.last_visit[dependent], self.searches) == self.searches
            {
                continue;
            }

            let preferences = self.service_scores[dependent].weighted(weight);
            let is_counted = sum.add_if_feasible(&preferences);

            if self.traced_service == Some(service) {
                let eligible =
                    (0..NODES_MAX).filter(|&node| self.facts.unavailable_reasons.get(node) == Some(&None));
                let part = |node| ScorePart {
                    nodes: only(node),
                    score: preferences.0[node],
                    reason: PlacementReason::Dependent(index),
                };

                self.trace_score_parts(role, leader, &eligible.map(part).collect::<Vec<_>>(), is_counted);
            }

            if is_counted {
                // If A avoids B and B avoids this service, then A has no preference about this service's node.
                let further = dependents[dependent].iter().rev();
                let further =
                    further.filter(|&&next| weight > Score::ZERO || rm.colocations[next].score > Score::ZERO);
                waiting.extend(further.map(|&next| (next, weight)));
            }
        }
    }

    fn place_service(&mut self, service: &Service) {
        let leader = service.resources.start;
        let is_traced = self.traced_service == Some(self.rm.resources[leader].service);
        let mut member_scores = Vec::new();
        let mut sum = self.resource_scores[leader];
        let mut is_counted = true;

        for resource in service.resources.clone() {
            let mut parts = self.colocation_bans(resource, Role::Started);
            if resource == leader {
                parts.extend(self.exclusive_ban(service));
            }

            let scores = self.resource_scores[resource].with(&parts);
            member_scores.push(scores);

            if resource == leader {
                sum = scores;
            } else {
                // A ban on one of its subtrees never makes an rgmanager service move.
                is_counted = is_counted && service.tree.is_none() && sum.add_if_feasible(&scores);
            }

            if is_traced {
                let mut resource_parts = Vec::new();
                placement_scores(self.facts, self.now, self.exclusions, resource, &mut resource_parts);
                self.trace_score_parts(
                    Role::Started,
                    resource,
                    &[resource_parts, parts].concat(),
                    is_counted,
                );
            }

            if is_counted {
                self.add_colocation_preferences(&mut sum, resource, Role::Started);
            }
        }

        let eligible = member_scores[0].eligible_nodes() | sum.eligible_nodes();
        if eligible != 0 {
            self.add_dependent_preferences(&mut sum, leader, Role::Started);
        }

        // Other services' preferences only choose among the eligible nodes, and never make a node eligible.
        let slots = self.choose_nodes(service, &sum, eligible);
        for (resource, scores) in service.resources.clone().zip(&member_scores) {
            let is_eligible = |instance: &&PlacedInstance| {
                if resource == leader {
                    has(eligible, instance.node)
                } else {
                    scores.0[instance.node] != Score::NEVER
                }
            };

            let offered = self.rm.resources[resource].needs.map_or(&slots, |needs| &self.next[needs]);
            self.next[resource] =
                self.select_instances(service, resource, offered.iter().filter(is_eligible));

            if resource == leader || service.tree.is_none() {
                for instance in self.next[resource].iter() {
                    self.load[instance.node] += 1;
                }
            }
        }

        for (node, kind) in self.occupied_nodes(service, &self.next) {
            self.placed[node][kind] += 1;
        }

        if is_traced {
            self.trace.total_scores.push((sum, eligible));
        }

        if let Some(max) = service.clone.and_then(|clone| clone.promoted_max) {
            self.promote(service, max);
        }
    }

    /// Returns the instances of `resource`: its blocked instances, plus as many of those `offered` as its instance limit allows.
    fn select_instances<'s>(
        &self,
        service: &Service,
        resource: usize,
        offered: impl Iterator<Item = &'s PlacedInstance>,
    ) -> Vec<PlacedInstance> {
        let mut instances: Vec<PlacedInstance> =
            self.now[resource].iter().filter(|instance| instance.blocked_reason.is_some()).copied().collect();
        let (max, is_anonymous) = service.clone.map_or((1, false), |clone| (clone.max, !clone.unique));

        for instance in offered {
            let is_same = |other: &PlacedInstance| {
                other.number == instance.number && (!is_anonymous || other.node == instance.node)
            };
            if instances.len() < max && !instances.iter().any(is_same) {
                instances.push(PlacedInstance::new(instance.node, instance.number));
            }
        }

        instances.shared_sort_by_key(PlacedInstance::location);
        instances
    }

    /// Returns the nodes in `eligible`, best first.
    fn ranked(&self, service: &Service, sum: &Scores, eligible: NodeMask) -> Vec<usize> {
        let index = self.rm.resources[service.resources.start].service;
        let current_nodes = self.sticky_nodes(service, Role::Started);
        let mut ranked: Vec<usize> = (0..NODES_MAX).filter(|&node| has(eligible, node)).collect();
        ranked.sort_by_cached_key(|&node| {
            let score = sum.0[node];
            let is_current = has(current_nodes, node);

            // As in Pacemaker, a service with no preference at all goes to the least loaded node.
            let stays = is_current && (score > Score::ZERO || self.facts.state.skip_rebalancing);
            (
                self.facts.failure_effects.avoided_since.get(&(index, node)),
                Reverse(score),
                !stays,
                self.load[node],
                !is_current,
            )
        });
        ranked
    }

    fn choose_nodes(&self, service: &Service, sum: &Scores, eligible: NodeMask) -> Vec<PlacedInstance> {
        let (max, node_max, is_unique) =
            service.clone.map_or((1, 1, false), |c| (c.max, c.node_max, c.unique));
        let mut slots: Vec<PlacedInstance> = Vec::new();

        for instance in service.resources.clone().flat_map(|resource| &self.now[resource]) {
            if instance.blocked_reason.is_some() && find_same_instance(&slots, instance).is_none() {
                slots.push(*instance);
            }
        }

        let existing = &self.now[service.resources.start];
        let on = |instances: &[PlacedInstance], node: usize| {
            instances.iter().filter(|instance| instance.node == node).count()
        };
        let mut ranked = self.ranked(service, sum, eligible);
        let mut wanted = Vec::new();

        // No node gets a second instance while another could get its first.
        for round in 0..node_max {
            let free = ranked.iter().filter(|&&node| on(&slots, node) <= round);
            wanted.extend(free.take(max.saturating_sub(slots.len() + wanted.len())));
            ranked.shared_sort_by_key(|&node| on(existing, node) <= round + 1);
        }

        if is_unique {
            for instance in
                existing.iter().filter(|instance| instance.counts_for_stickiness() && instance.number < max)
            {
                let at = wanted.iter().position(|&node| node == instance.node);
                if let Some(at) = at.filter(|_| slots.iter().all(|other| other.number != instance.number)) {
                    wanted.remove(at);
                    slots.push(*instance);
                }
            }
        }

        for node in wanted {
            let free = (0..).find(|&number| !is_unique || slots.iter().all(|other| other.number != number));
            slots.push(PlacedInstance::new(node, free.unwrap_or_default()));
        }
        slots
    }

    fn promote(&mut self, service: &Service, max: usize) {
        let leader = service.resources.start;
        let role = Role::Promoted;
        let mut parts = Vec::new();
        promotion_score_parts(self.facts, self.exclusions, leader, &mut parts);
        parts.extend(self.colocation_bans(leader, role));

        let blocked = |role| {
            service.resources.clone().fold(0, |all, resource| all | self.blocked_nodes(resource, role))
        };
        let fixed = blocked(Role::Started);
        let promoted = blocked(role);
        let complete = nodes(&self.next[service.resources.end - 1], Role::Started, |_| true);
        let running =
            if complete != 0 { complete } else { nodes(&self.next[leader], Role::Started, |_| true) };

        parts.extend([
            ScorePart::never(ALL_NODES & !running, PlacementReason::Partial),
            ScorePart::never(fixed, PlacementReason::RoleBlocked),
        ]);

        self.trace_score_parts(role, leader, &parts, true);
        let mut sum = Scores::zero(self.rm.hosts.len()).with(&parts);
        let mut eligible = sum.eligible_nodes();
        self.add_colocation_preferences(&mut sum, leader, role);
        eligible |= sum.eligible_nodes();
        parts.clear();
        location_score_parts(self.facts, leader, Role::Started, &mut parts);

        let is_counted = sum.add_if_feasible(&Scores::zero(NODES_MAX).with(&parts));
        self.trace_score_parts(role, leader, &parts, is_counted);
        self.add_dependent_preferences(&mut sum, leader, role);

        let is_promoted = self.sticky_nodes(service, role);
        let is_started = self.sticky_nodes(service, Role::Started);
        let mut ranked: Vec<usize> = (0..NODES_MAX).filter(|&node| has(eligible, node)).collect();
        ranked.shared_sort_by_key(|&node| {
            (Reverse(sum.0[node]), !has(is_promoted, node), !has(is_started, node))
        });

        for node in ranked.into_iter().take(max.saturating_sub(promoted.count_ones() as usize)) {
            let was_promoted = |instance: &PlacedInstance| {
                find_same_instance(&self.now[leader], instance).is_some_and(|existing| existing.role == role)
            };
            if let Some(instance) = self.next[leader]
                .iter_mut()
                .filter(|instance| instance.node == node)
                .min_by_key(|instance| !was_promoted(instance))
            {
                instance.role = role;
            }
        }

        for member in service.resources.clone().skip(1) {
            let (before, rest) = self.next.split_at_mut(member);
            for instance in rest[0].iter_mut().filter(|instance| instance.blocked_reason.is_none()) {
                instance.role = find_same_instance(&before[member - 1], instance)
                    .map_or(Role::Started, |needed| needed.role);
            }
        }

        if self.traced_service == Some(self.rm.resources[leader].service) {
            self.trace.total_scores.push((sum, eligible));
        }
    }
}
