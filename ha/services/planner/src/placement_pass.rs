//! One placement pass over all services. Each takes the best nodes that it may have, after the services that it follows or
//! avoids.
//!
//! Mandatory rules (`INFINITY`, `-INFINITY`, `exclusive`) exclude nodes. Preferences are added one by one, each unless it would
//! leave no node. They come from a group's later members, from finite colocations, and from the services that follow or avoid
//! this one.

use std::cmp::Reverse;

use base::NODES_MAX;
use ha_conf::rm::{Rm, Role, Score, Service};

use crate::colocate::ColocationPin;
use crate::facts::PlacementFacts;
use crate::ordering::NodeExclusions;
use crate::placement::{ALL_NODES, NodeMask, PlacedInstance, Placement, beside, has, nodes, only};
use crate::reasons::PlacementReason;
use crate::scores::{ScorePart, Scores, located, placement_scores, promotion_score_parts};

/// A record of how one service's nodes were chosen.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlacementTrace {
    /// The number of services that were placed before this one.
    pub turn: usize,
    /// The number of resources on each node at that point.
    pub load: [usize; NODES_MAX],
    /// The score parts, each with its role, its resource, and whether it was counted.
    pub parts: Vec<(Role, usize, ScorePart, bool)>,
    /// The total scores for running and for promotion, each with the eligible nodes.
    pub sums: Vec<(Scores, NodeMask)>,
}

struct PlacementPass<'a> {
    facts: &'a PlacementFacts<'a>,
    rm: &'a Rm,
    now: &'a Placement,
    bars: &'a NodeExclusions,
    /// Each resource's own scores.
    own: Vec<Scores>,
    /// Each service's scores, combined from all its resources.
    wishes: Vec<Scores>,
    next: Placement,
    load: [usize; NODES_MAX],
    /// For each node, the number of non-clone services that still run there and have not been placed yet. `placed` counts those
    /// that have been placed there. Each pair holds the non-exclusive count, then the exclusive one.
    unplaced_running: [[usize; 2]; NODES_MAX],
    placed: [[usize; 2]; NODES_MAX],
    /// For each service, the last search for dependents that visited it.
    met: Vec<usize>,
    searches: usize,
    watch: Option<usize>,
    trace: PlacementTrace,
}

/// Returns the desired placement, and the trace for the service `watch`.
pub(crate) fn place(
    facts: &PlacementFacts,
    now: &Placement,
    bars: &NodeExclusions,
    pins: &[ColocationPin],
    watch: Option<usize>,
) -> (Placement, PlacementTrace) {
    let rm = facts.rm;
    let mut parts = Vec::new();
    let own = |resource| {
        parts.clear();
        placement_scores(facts, now, bars, resource, &mut parts);
        Scores::zero(rm.hosts.len()).with(&parts)
    };
    let mut pass = PlacementPass {
        facts,
        rm,
        now,
        bars,
        own: (0..rm.resources.len()).map(own).collect(),
        wishes: Vec::new(),
        next: vec![Vec::new(); rm.resources.len()],
        load: [0; NODES_MAX],
        unplaced_running: [[0; 2]; NODES_MAX],
        placed: [[0; 2]; NODES_MAX],
        met: vec![0; rm.services.len()],
        searches: 0,
        watch,
        trace: PlacementTrace::default(),
    };
    pass.wishes = rm.services.iter().map(|service| pass.wish(service)).collect();
    for pin in pins {
        let others = pass.wishes[pin.service].0.iter_mut().enumerate().filter(|(node, _)| *node != pin.node);
        others.for_each(|(_, score)| *score = Score::NEVER);
    }
    for service in &rm.services {
        pass.occupied_nodes(service, now).for_each(|(node, sort)| pass.unplaced_running[node][sort] += 1);
    }
    for (turn, service) in pass.turns().into_iter().enumerate() {
        if watch == Some(service) {
            (pass.trace.turn, pass.trace.load) = (turn, pass.load);
        }
        pass.choose(&rm.services[service]);
    }
    (pass.next, pass.trace)
}

impl PlacementPass<'_> {
    fn held(&self, resource: usize, role: Role) -> NodeMask {
        nodes(&self.now[resource], role, |seat| seat.held.is_some())
    }

    fn home(&self, service: &Service, role: Role) -> NodeMask {
        nodes(&self.now[service.resources.start], role, PlacedInstance::counts_for_stickiness)
    }

    fn wish(&self, service: &Service) -> Scores {
        let held =
            service.resources.clone().fold(0, |all, resource| all | self.held(resource, Role::Started));
        if held != 0 && service.clone.is_none() {
            return Scores(std::array::from_fn(
                |node| if has(held, node) { Score::ALWAYS } else { Score::NEVER },
            ));
        }
        let mut sum = self.own[service.resources.start];
        if service.tree.is_none() && sum.open() != 0 {
            service.resources.clone().skip(1).all(|member| sum.consider(&self.own[member]));
        }
        sum
    }

    /// Returns the nodes that a non-clone service occupies in `placement`, each with 1 if the service is exclusive and otherwise 0.
    fn occupied_nodes(
        &self,
        service: &Service,
        placement: &Placement,
    ) -> impl Iterator<Item = (usize, usize)> + use<> {
        let on = service.resources.clone().filter(|_| service.clone.is_none());
        let on = on.fold(0, |all, resource| {
            all | nodes(&placement[resource], Role::Started, PlacedInstance::counts_for_stickiness)
        });
        let sort = usize::from(service.tree.is_some_and(|tree| tree.exclusive));
        (0..NODES_MAX).filter(move |&node| has(on, node)).map(move |node| (node, sort))
    }

    /// Returns the placement order: by priority, then by which service has the most to lose. Each service comes after those that
    /// it follows or avoids.
    fn turns(&self) -> Vec<usize> {
        let rm = self.rm;
        let mut waiting: Vec<(usize, bool)> =
            (0..rm.services.len()).map(|service| (service, false)).collect();
        waiting.sort_by_cached_key(|&(index, _)| {
            let (service, wish) = (&rm.services[index], self.wishes[index]);
            let home = self.home(service, Role::Started);
            let at_home = (0..NODES_MAX).find(|&node| has(home, node)).map(|node| wish.0[node]);
            (service.priority, service.tree.is_some_and(|tree| tree.exclusive), at_home, wish, Reverse(index))
        });
        let (mut turns, mut is_met) = (Vec::new(), vec![false; rm.services.len()]);
        while let Some((service, is_due)) = waiting.pop() {
            if is_due {
                turns.push(service);
            } else if !std::mem::replace(&mut is_met[service], true) {
                waiting.push((service, true));
                let colocations =
                    rm.services[service].resources.clone().flat_map(|r| &self.facts.links.colocations[r]);
                waiting.extend(
                    colocations.rev().map(|&index| (rm.resources[rm.colocations[index].with].service, false)),
                );
            }
        }
        turns
    }

    fn note(&mut self, role: Role, resource: usize, parts: &[ScorePart], is_counted: bool) {
        if self.watch == Some(self.rm.resources[resource].service) {
            self.trace.parts.extend(parts.iter().map(|part| (role, resource, *part, is_counted)));
        }
    }

    /// Returns the nodes that colocations exclude for `resource` in `role`.
    fn rules(&self, resource: usize, role: Role) -> Vec<ScorePart> {
        let (rm, links) = (self.rm, &self.facts.links);
        let mut parts = Vec::new();
        for &index in &links.colocations[resource] {
            let c = &rm.colocations[index];
            if c.role == role && c.score.is_infinite() {
                let there = nodes(&self.next[c.with], c.with_role, |_| true);
                parts.push(ScorePart::never(
                    if c.score == Score::ALWAYS { ALL_NODES & !there } else { there },
                    PlacementReason::Colocation(index),
                ));
            }
        }
        for &index in &links.dependents[rm.resources[resource].service] {
            let c = &rm.colocations[index];
            if (c.with, c.with_role, c.score) == (resource, role, Score::NEVER) {
                parts.push(ScorePart::never(self.held(c.resource, c.role), PlacementReason::Avoided(index)));
            }
        }
        parts
    }

    /// Returns the nodes that `exclusive` rules out. A service is never displaced by one that is not already on its node.
    fn exclusion(&mut self, service: &Service) -> Option<ScorePart> {
        let mut home = 0;
        for (node, sort) in self.occupied_nodes(service, self.now) {
            self.unplaced_running[node][sort] -= 1;
            home |= only(node);
        }
        let is_exclusive = service.tree.is_some_and(|tree| tree.exclusive);
        let rivals = |count: [usize; 2]| count[1] + if is_exclusive { count[0] } else { 0 };
        let is_taken = |&node: &usize| {
            rivals(self.placed[node]) > 0 || !has(home, node) && rivals(self.unplaced_running[node]) > 0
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
    fn prefer(&mut self, sum: &mut Scores, resource: usize, role: Role) {
        for &index in &self.facts.links.colocations[resource] {
            let c = &self.rm.colocations[index];
            if c.role == role && !c.score.is_infinite() {
                let there = nodes(&self.next[c.with], c.with_role, |_| true);
                let part =
                    [ScorePart { nodes: there, score: c.score, why: PlacementReason::Colocation(index) }];
                let is_counted = sum.consider(&Scores::zero(NODES_MAX).with(&part));
                self.note(role, resource, &part, is_counted);
            }
        }
    }

    /// Adds the preferences of the services that follow or avoid the service of `leader`, and transitively those of their
    /// dependents.
    fn listen(&mut self, sum: &mut Scores, leader: usize, role: Role) {
        let (rm, dependents) = (self.rm, &self.facts.links.dependents);
        let service = rm.resources[leader].service;
        self.searches += 1;
        let direct =
            dependents[service].iter().rev().filter(|&&index| rm.colocations[index].with_role >= role);
        let mut waiting: Vec<(usize, Score)> = direct.map(|&index| (index, Score::ALWAYS)).collect();
        while let Some((index, share)) = waiting.pop() {
            let c = &rm.colocations[index];
            let (dependent, weight) = (rm.resources[c.resource].service, c.score.weighted(share));
            let can_run = self.own[c.resource].open() | self.held(c.resource, Role::Started) != 0;
            if !can_run || std::mem::replace(&mut self.met[dependent], self.searches) == self.searches {
                continue;
            }
            let wishes = self.wishes[dependent].weighted(weight);
            let is_counted = sum.consider(&wishes);
            if self.watch == Some(service) {
                let open = (0..NODES_MAX).filter(|&node| self.facts.closed.get(node) == Some(&None));
                let part = |node| ScorePart {
                    nodes: only(node),
                    score: wishes.0[node],
                    why: PlacementReason::Dependent(index),
                };
                self.note(role, leader, &open.map(part).collect::<Vec<_>>(), is_counted);
            }
            if is_counted {
                // A service that avoids one that avoids this service has no preference about this one's node.
                let further = dependents[dependent].iter().rev();
                let further =
                    further.filter(|&&next| weight > Score::ZERO || rm.colocations[next].score > Score::ZERO);
                waiting.extend(further.map(|&next| (next, weight)));
            }
        }
    }

    fn choose(&mut self, service: &Service) {
        let leader = service.resources.start;
        let is_watched = self.watch == Some(self.rm.resources[leader].service);
        let (mut sheets, mut sum, mut is_heard) = (Vec::new(), self.own[leader], true);
        for resource in service.resources.clone() {
            let mut parts = self.rules(resource, Role::Started);
            if resource == leader {
                parts.extend(self.exclusion(service));
            }
            let sheet = self.own[resource].with(&parts);
            sheets.push(sheet);
            if resource == leader {
                sum = sheet;
            } else {
                // A tree does not move for the sake of a subtree that it has abandoned.
                is_heard = is_heard && service.tree.is_none() && sum.consider(&sheet);
            }
            if is_watched {
                let mut own = Vec::new();
                placement_scores(self.facts, self.now, self.bars, resource, &mut own);
                self.note(Role::Started, resource, &[own, parts].concat(), is_heard);
            }
            if is_heard {
                self.prefer(&mut sum, resource, Role::Started);
            }
        }
        let open = sheets[0].open() | sum.open();
        if open != 0 {
            self.listen(&mut sum, leader, Role::Started);
        }
        // Other services' preferences only choose among the eligible nodes, and never make a node eligible.
        let places = self.places(service, &sum, open);
        for (resource, sheet) in service.resources.clone().zip(&sheets) {
            let may = |seat: &&PlacedInstance| {
                if resource == leader { has(open, seat.node) } else { sheet.0[seat.node] != Score::NEVER }
            };
            let offered = self.rm.resources[resource].needs.map_or(&places, |needs| &self.next[needs]);
            self.next[resource] = self.seats(service, resource, offered.iter().filter(may));
            if resource == leader || service.tree.is_none() {
                self.next[resource].iter().for_each(|seat| self.load[seat.node] += 1);
            }
        }
        self.occupied_nodes(service, &self.next).for_each(|(node, sort)| self.placed[node][sort] += 1);
        if is_watched {
            self.trace.sums.push((sum, open));
        }
        if let Some(max) = service.clone.and_then(|clone| clone.promoted_max) {
            self.promote(service, max);
        }
    }

    /// Returns the instances of `resource`: those that are held, and as many of those `offered` as it may have in addition.
    fn seats<'s>(
        &self,
        service: &Service,
        resource: usize,
        offered: impl Iterator<Item = &'s PlacedInstance>,
    ) -> Vec<PlacedInstance> {
        let mut seats: Vec<PlacedInstance> =
            self.now[resource].iter().filter(|seat| seat.held.is_some()).copied().collect();
        let (max, is_anonymous) = service.clone.map_or((1, false), |clone| (clone.max, !clone.unique));
        for seat in offered {
            let is_same = |other: &PlacedInstance| {
                other.number == seat.number && (!is_anonymous || other.node == seat.node)
            };
            if seats.len() < max && !seats.iter().any(is_same) {
                seats.push(PlacedInstance::new(seat.node, seat.number));
            }
        }
        seats.sort_by_key(PlacedInstance::place);
        seats
    }

    /// Returns the nodes in `open`, best first.
    fn ranked(&self, service: &Service, sum: &Scores, open: NodeMask) -> Vec<usize> {
        let (index, home) =
            (self.rm.resources[service.resources.start].service, self.home(service, Role::Started));
        let mut ranked: Vec<usize> = (0..NODES_MAX).filter(|&node| has(open, node)).collect();
        ranked.sort_by_cached_key(|&node| {
            let (score, is_home) = (sum.0[node], has(home, node));
            // As in Pacemaker, a service with no preference at all goes to the least loaded node.
            let stays = is_home && (score > Score::ZERO || self.facts.state.stays_put);
            (
                self.facts.verdicts.shunned.get(&(index, node)),
                Reverse(score),
                !stays,
                self.load[node],
                !is_home,
            )
        });
        ranked
    }

    /// Chooses the nodes for the instances of `service`.
    fn places(&self, service: &Service, sum: &Scores, open: NodeMask) -> Vec<PlacedInstance> {
        let (max, node_max, is_unique) =
            service.clone.map_or((1, 1, false), |c| (c.max, c.node_max, c.unique));
        let mut places: Vec<PlacedInstance> = Vec::new();
        for seat in service.resources.clone().flat_map(|resource| &self.now[resource]) {
            if seat.held.is_some() && beside(&places, seat).is_none() {
                places.push(*seat);
            }
        }
        let there = &self.now[service.resources.start];
        let on =
            |seats: &[PlacedInstance], node: usize| seats.iter().filter(|seat| seat.node == node).count();
        let (mut ranked, mut wanted) = (self.ranked(service, sum, open), Vec::new());
        // No node gets a second instance while another could get its first.
        for round in 0..node_max {
            let free = ranked.iter().filter(|&&node| on(&places, node) <= round);
            wanted.extend(free.take(max.saturating_sub(places.len() + wanted.len())));
            ranked.sort_by_key(|&node| on(there, node) <= round + 1);
        }
        if is_unique {
            for seat in there.iter().filter(|seat| seat.counts_for_stickiness() && seat.number < max) {
                let at = wanted.iter().position(|&node| node == seat.node);
                if let Some(at) = at.filter(|_| places.iter().all(|other| other.number != seat.number)) {
                    wanted.remove(at);
                    places.push(*seat);
                }
            }
        }
        for node in wanted {
            let free = (0..).find(|&number| !is_unique || places.iter().all(|other| other.number != number));
            places.push(PlacedInstance::new(node, free.unwrap_or_default()));
        }
        places
    }

    fn promote(&mut self, service: &Service, max: usize) {
        let (leader, role) = (service.resources.start, Role::Promoted);
        let mut parts = Vec::new();
        promotion_score_parts(self.facts, self.bars, leader, &mut parts);
        parts.extend(self.rules(leader, role));
        let held = |role| service.resources.clone().fold(0, |all, resource| all | self.held(resource, role));
        let (fixed, promoted) = (held(Role::Started), held(role));
        let whole = nodes(&self.next[service.resources.end - 1], Role::Started, |_| true);
        let running = if whole != 0 { whole } else { nodes(&self.next[leader], Role::Started, |_| true) };
        parts.extend([
            ScorePart::never(ALL_NODES & !running, PlacementReason::Partial),
            ScorePart::never(fixed, PlacementReason::RoleHeld),
        ]);
        self.note(role, leader, &parts, true);
        let mut sum = Scores::zero(self.rm.hosts.len()).with(&parts);
        let mut open = sum.open();
        self.prefer(&mut sum, leader, role);
        open |= sum.open();
        parts.clear();
        located(self.facts, leader, Role::Started, &mut parts);
        let is_counted = sum.consider(&Scores::zero(NODES_MAX).with(&parts));
        self.note(role, leader, &parts, is_counted);
        self.listen(&mut sum, leader, role);
        let (is_promoted, is_started) = (self.home(service, role), self.home(service, Role::Started));
        let mut ranked: Vec<usize> = (0..NODES_MAX).filter(|&node| has(open, node)).collect();
        ranked.sort_by_key(|&node| (Reverse(sum.0[node]), !has(is_promoted, node), !has(is_started, node)));
        for node in ranked.into_iter().take(max.saturating_sub(promoted.count_ones() as usize)) {
            let was = |seat: &PlacedInstance| {
                beside(&self.now[leader], seat).is_some_and(|there| there.role == role)
            };
            if let Some(seat) =
                self.next[leader].iter_mut().filter(|seat| seat.node == node).min_by_key(|seat| !was(seat))
            {
                seat.role = role;
            }
        }
        for member in service.resources.clone().skip(1) {
            let (before, rest) = self.next.split_at_mut(member);
            for seat in rest[0].iter_mut().filter(|seat| seat.held.is_none()) {
                seat.role = beside(&before[member - 1], seat).map_or(Role::Started, |needed| needed.role);
            }
        }
        if self.watch == Some(self.rm.resources[leader].service) {
            self.trace.sums.push((sum, open));
        }
    }
}
