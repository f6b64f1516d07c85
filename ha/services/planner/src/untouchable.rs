//! Marks the instances that must not be touched, everything that they depend on, and the instances that are running twice.

use std::ops::Range;

use ha_conf::rm::{OrderKind, Score};

use crate::facts::PlacementFacts;
use crate::placement::{InstanceFault, Placement};
use crate::reasons::PlacementReason;

/// Returns `now` with those marks applied.
pub(crate) fn marked(facts: &PlacementFacts, mut now: Placement) -> Placement {
    let rm = facts.rm;
    let mut held: Vec<(usize, usize)> = Vec::new();
    for (resource, seats) in now.iter_mut().enumerate() {
        for seat in seats.iter_mut().filter(|seat| seat.fault != Some(InstanceFault::Lost)) {
            seat.held = facts.untouched[resource]
                .or(rm.hosts[seat.node].maintenance.then_some(PlacementReason::NodeMaintenance))
                .or((seat.fault == Some(InstanceFault::Blocked)).then_some(PlacementReason::Blocked));
            held.extend(seat.held.map(|_| (resource, seat.node)));
        }
    }
    while let Some((resource, node)) = held.pop() {
        for (needed, is_local) in needs(facts, resource) {
            for other in needed {
                // Of a clone, the instance on the same node is enough.
                let is_local = is_local || now[other].iter().any(|seat| seat.node == node);
                let free = now[other]
                    .iter_mut()
                    .filter(|seat| seat.held.is_none() && seat.fault != Some(InstanceFault::Lost));
                for seat in free.filter(|seat| !is_local || seat.node == node) {
                    seat.held = Some(PlacementReason::HeldBy(resource));
                    held.push((other, seat.node));
                }
            }
        }
    }
    for (resource, seats) in now.iter_mut().enumerate() {
        if seats.len() < 2 || rm.service_of(resource).clone.is_some_and(|clone| !clone.unique) {
            continue;
        }
        let alive: Vec<usize> =
            seats.iter().filter(|s| s.fault != Some(InstanceFault::Lost)).map(|seat| seat.number).collect();
        for seat in seats.iter_mut().filter(|seat| seat.held.is_none()) {
            let is_twice = alive.iter().filter(|number| **number == seat.number).count() > 1;
            if is_twice && !matches!(seat.fault, Some(InstanceFault::Lost | InstanceFault::Stuck)) {
                seat.fault = Some(InstanceFault::Twice);
            }
        }
    }
    now
}

/// Returns the resources that `resource` depends on, each with whether only the instances on its own node matter.
fn needs(facts: &PlacementFacts, resource: usize) -> Vec<(Range<usize>, bool)> {
    let rm = facts.rm;
    let whole = |other: usize| {
        let service = rm.service_of(other);
        if service.tree.is_some() { service.resources.clone() } else { other..other + 1 }
    };
    let orders = facts.links.orders[resource].iter().map(|&index| &rm.orders[index]);
    let colocations = facts.links.colocations[resource].iter().map(|&index| &rm.colocations[index]);
    orders
        .filter(|order| order.kind == OrderKind::Mandatory && order.symmetrical)
        .map(|order| (order.first.clone(), rm.is_interleaved(order)))
        .chain(colocations.filter(|c| c.score == Score::ALWAYS).map(|c| (whole(c.with), true)))
        .chain(rm.resources[resource].needs.map(|parent| (parent..parent + 1, true)))
        .collect()
}
