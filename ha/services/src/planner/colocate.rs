//! Places two or more services on the same node if another service must be colocated with all of them.
//!
//! In a colocation, the *dependent* service follows the *primary* one, which is placed first. Two primaries of the same dependent
//! can therefore choose different nodes, which leaves the dependent *stranded* without a node. This pass repeats the placement
//! with each stranded service pinned to one candidate node, so that its primaries follow it there. A pin is kept only if it
//! starts its service and stops no other.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use base::SharedSort;
use ha_conf::rm::{Role, Score, Service};

use crate::planner::facts::PlacementFacts;
use crate::planner::ordering::NodeExclusions;
use crate::planner::placement::{PlacedInstance, Placement, has, nodes, primary_nodes};
use crate::planner::placement_pass::{ColocationPin, PlacementTrace};
use crate::planner::scores::{Scores, placement_scores};

/// Returns the result of `place`, called with the pins that allow stranded services to start. Calls `place` once without pins, and
/// then at most twice per node.
pub(crate) fn place_with_pins(
    facts: &PlacementFacts,
    now: &Placement,
    place: impl Fn(&[ColocationPin]) -> (Placement, PlacementTrace),
) -> (Placement, PlacementTrace) {
    let services = &facts.rm.services;
    let mut best = place(&[]);
    let mut pins = Vec::new();

    let mut stranded: Vec<(usize, Vec<usize>)> = (0..services.len())
        .filter(|&service| is_stranded(facts, &best.0, &services[service]))
        .map(|service| (service, candidates(facts, now, &services[service])))
        .collect();

    for attempt in 0..facts.rm.hosts.len() {
        stranded.retain(|(service, nodes)| {
            attempt < nodes.len() && is_stranded(facts, &best.0, &services[*service])
        });

        if stranded.is_empty() {
            break;
        }

        let mut added: Vec<ColocationPin> = stranded
            .iter()
            .map(|(service, nodes)| ColocationPin { service: *service, node: nodes[attempt] })
            .collect();

        let mut trial = place(&[&pins[..], &added].concat());
        added.retain(|pin| is_placed(facts, &trial.0, &services[pin.service]));

        if added.is_empty() {
            continue;
        }

        if added.len() < stranded.len() {
            trial = place(&[&pins[..], &added].concat());
        }

        if is_improvement(&best.0, &trial.0) {
            best = trial;
            pins.extend(added);
        }
    }

    best
}

/// Returns the mandatory colocations of a service with others.
fn colocations<'a>(
    facts: &'a PlacementFacts,
    service: &Service,
) -> impl Iterator<Item = &'a ha_conf::rm::Colocation> {
    let all = service.resources.clone().flat_map(|resource| &facts.constraints.colocations[resource]);
    all.map(|&index| &facts.rm.colocations[index]).filter(|colocation| colocation.score == Score::ALWAYS)
}

fn is_placed(facts: &PlacementFacts, next: &Placement, service: &Service) -> bool {
    colocations(facts, service).all(|colocation| !next[colocation.resource].is_empty())
}

/// Whether the service is not placed although it has several primaries and all of them are placed.
fn is_stranded(facts: &PlacementFacts, next: &Placement, service: &Service) -> bool {
    let primaries = || colocations(facts, service).map(|c| facts.rm.resources[c.with].service);
    !is_placed(facts, next, service)
        && primaries().collect::<BTreeSet<_>>().len() > 1
        && colocations(facts, service).all(|c| primary_nodes(next, c) != 0)
}

/// Returns the nodes that the service and all of its primaries accept. The service's current node comes first, and the rest are sorted
/// by combined score.
fn candidates(facts: &PlacementFacts, now: &Placement, service: &Service) -> Vec<usize> {
    let hosts = facts.rm.hosts.len();
    let exclusions = NodeExclusions::empty(facts.rm);
    let mut parts = Vec::new();
    let involved = colocations(facts, service).flat_map(|c| [c.resource, c.with]);
    for resource in involved.chain([service.resources.start]).collect::<BTreeSet<_>>() {
        placement_scores(facts, now, &exclusions, resource, &mut parts);
    }

    let scores = Scores::zero(hosts).with(&parts);
    let current_nodes =
        nodes(&now[service.resources.start], Role::Started, PlacedInstance::counts_for_stickiness);
    let mut all: Vec<usize> = (0..hosts).filter(|&node| scores.0[node] != Score::NEVER).collect();

    all.shared_sort_by_key(|&node| (!has(current_nodes, node), Reverse(scores.0[node])));
    all
}

/// Whether `after` runs more instances than `before`, and no resource has fewer instances in any role.
fn is_improvement(before: &Placement, after: &Placement) -> bool {
    let count = |instances: &[PlacedInstance], role| {
        instances.iter().filter(|instance| instance.role >= role).count()
    };
    let loses_nothing = before.iter().zip(after).all(|(before, after)| {
        [Role::Started, Role::Promoted].into_iter().all(|role| count(after, role) >= count(before, role))
    });

    loses_nothing && before.iter().zip(after).any(|(before, after)| after.len() > before.len())
}
