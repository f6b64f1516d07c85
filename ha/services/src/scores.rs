//! A resource's own score for each node, independent of where other resources are placed.

use base::NODES_MAX;
use ha_conf::rm::{Role, Score};

use crate::facts::Facts;
use crate::seats::{ALL, Nodes, Placement, Seat, has, nodes, only};
use crate::settle::Bars;
use crate::why::Why;

/// The score for membership in a failover domain.
const MEMBER: i64 = 1000;
/// The score for each step of priority from 100 to 1.
const STEP: i64 = 10;
/// The score for staying under `nofailback`, which equals the largest difference between priorities.
const NO_FAILBACK: i64 = 100 * STEP;

/// A score for each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scores(pub [Score; NODES_MAX]);

/// A part of a score.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    pub nodes: Nodes,
    pub score: Score,
    pub why: Why,
}

impl Part {
    pub fn never(nodes: Nodes, why: Why) -> Part {
        Part { nodes, score: Score::NEVER, why }
    }
}

impl Scores {
    /// Returns neutral scores for a cluster of `hosts` nodes.
    pub fn zero(hosts: usize) -> Scores {
        Scores(std::array::from_fn(|node| if node < hosts { Score::ZERO } else { Score::NEVER }))
    }

    pub fn with(mut self, parts: &[Part]) -> Scores {
        for part in parts {
            for node in (0..NODES_MAX).filter(|&node| has(part.nodes, node)) {
                self.0[node] = self.0[node] + part.score;
            }
        }
        self
    }

    /// Returns the nodes whose score allows running there.
    pub fn open(&self) -> Nodes {
        (0..NODES_MAX).filter(|&node| self.0[node] >= Score::ZERO).fold(0, |all, node| all | only(node))
    }

    /// Adds other preferences unless they would leave no node. Returns whether they were added.
    pub fn consider(&mut self, other: &Scores) -> bool {
        let sum = Scores(std::array::from_fn(|node| self.0[node] + other.0[node]));
        let is_possible = sum.open() != 0;
        if is_possible {
            *self = sum;
        }
        is_possible
    }

    /// Scales these preferences for a service that is followed or avoided with `weight`. A dependent's dislike of a node is no
    /// reason for a service that it avoids to go there.
    pub fn weighted(&self, weight: Score) -> Scores {
        Scores(self.0.map(|wish| {
            if weight < Score::ZERO && wish < Score::ZERO { Score::ZERO } else { wish.weighted(weight) }
        }))
    }
}

/// Collects the score parts for running `resource`.
pub(crate) fn to_run(facts: &Facts, now: &Placement, bars: &Bars, resource: usize, parts: &mut Vec<Part>) {
    let (rm, service) = (facts.rm, facts.rm.service_of(resource));
    let home = nodes(&now[resource], Role::Started, Seat::is_at_home);
    parts.extend(
        facts.closed.iter().enumerate().filter_map(|(node, why)| Some(Part::never(only(node), (*why)?))),
    );
    parts.extend(facts.bans[resource].iter().map(|&(nodes, why)| Part::never(nodes, why)));
    constrained(facts, bars, resource, Role::Started, parts);
    if resource == service.resources.start && service.tree.is_none() && rm.policy.opt_in {
        let locations = service.resources.clone().flat_map(|member| &facts.links.locations[member]);
        let named =
            locations.map(|&index| &rm.locations[index]).filter(|location| location.role == Role::Started);
        parts.push(Part::never(named.fold(ALL, |rest, location| rest & !only(location.host)), Why::OptIn));
    }
    if let Some(index) =
        service.tree.and_then(|tree| tree.domain).filter(|_| resource == service.resources.start)
    {
        let (domain, mut members) = (&rm.domains[index], 0);
        for &(node, priority) in &domain.members {
            let priority = priority.filter(|_| domain.ordered);
            let score = Score::new(MEMBER + priority.map_or(0, |p| STEP * (101 - i64::from(p))));
            parts.push(Part { nodes: only(node), score, why: Why::Member { domain: index, priority } });
            members |= only(node);
        }
        if domain.restricted {
            parts.push(Part::never(ALL & !members, Why::Restricted(index)));
        }
        if domain.ordered && domain.nofailback {
            parts.push(Part {
                nodes: home & members,
                score: Score::new(NO_FAILBACK),
                why: Why::NoFailback(index),
            });
        }
    }
    parts.push(Part { nodes: home, score: rm.resources[resource].meta.stickiness, why: Why::Stickiness });
}

/// Collects the score parts for promoting the service whose first resource is `resource`.
pub(crate) fn to_promote(facts: &Facts, bars: &Bars, resource: usize, parts: &mut Vec<Part>) {
    let (rm, service) = (facts.rm, facts.rm.service_of(resource));
    for (node, host) in rm.hosts.iter().enumerate() {
        parts.push(match facts.state.promotion.get(&(service.name.clone(), host.id)) {
            Some(&score) => Part { nodes: only(node), score, why: Why::Fitness },
            None => Part::never(only(node), Why::NoFitness),
        });
    }
    if rm.resources[resource].meta.unpromoted {
        parts.push(Part::never(ALL, Why::Unpromoted));
    }
    if !facts.may_start {
        parts.push(Part::never(ALL, Why::NoQuorum));
    }
    constrained(facts, bars, resource, Role::Promoted, parts);
}

/// Collects the location constraints of `resource` in `role`.
pub(crate) fn located(facts: &Facts, resource: usize, role: Role, parts: &mut Vec<Part>) {
    for &index in &facts.links.locations[resource] {
        let location = &facts.rm.locations[index];
        if location.role == role {
            parts.push(Part { nodes: only(location.host), score: location.score, why: Why::Location(index) });
        }
    }
}

fn moved(facts: &Facts, resource: usize, role: Role, parts: &mut Vec<Part>) {
    let service = facts.rm.service_of(resource);
    let is_promotable = service.clone.is_some_and(|clone| clone.promoted_max.is_some());
    let counts = resource == service.resources.start && is_promotable == (role == Role::Promoted);
    let Some(wish) = facts.state.moves.get(&service.name).filter(|_| counts) else { return };
    // If the service has failed on the destination, moving straight back is better than going through a third node.
    let goal = facts.rm.hosts.iter().position(|host| wish.to == Some(host.id));
    let mut bans = facts.bans[service.resources.clone()].iter().flatten();
    let has_failed = |why| matches!(why, Why::StartFailed | Why::Unfit | Why::Threshold { .. });
    if goal.is_some_and(|goal| bans.any(|&(nodes, why)| has(nodes, goal) && has_failed(why))) {
        return;
    }
    for (node, host) in facts.rm.hosts.iter().enumerate() {
        if wish.from.contains(&host.id) {
            parts.push(Part::never(only(node), Why::MovedFrom));
        } else if wish.to == Some(host.id) {
            parts.push(Part { nodes: only(node), score: Score::ALWAYS, why: Why::MovedTo });
        }
    }
}

fn constrained(facts: &Facts, bars: &Bars, resource: usize, role: Role, parts: &mut Vec<Part>) {
    located(facts, resource, role, parts);
    moved(facts, resource, role, parts);
    for &index in
        facts.links.orders[resource].iter().filter(|&&index| facts.rm.orders[index].then_role == role)
    {
        parts.push(Part::never(bars.by_order[index], Why::Order(index)));
    }
    if role == Role::Started {
        parts.extend(bars.unfit[resource].iter().map(|&(node, why)| Part::never(only(node), why)));
    }
}
