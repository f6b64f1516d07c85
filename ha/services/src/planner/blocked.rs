//! Marks as blocked the instances that must be left unchanged, and everything that they depend on. Also marks the instances that
//! are active on several nodes.

use std::ops::Range;

use ha_conf::rm::{OrderKind, Score};

use crate::planner::facts::PlacementFacts;
use crate::planner::placement::{InstanceFault, Placement};
use crate::planner::reasons::PlacementReason;

/// Returns `now` with those marks applied.
pub(crate) fn mark_blocked(facts: &PlacementFacts, mut now: Placement) -> Placement {
    let rm = facts.rm;
    let mut blocked: Vec<(usize, usize)> = Vec::new();

    for (resource, instances) in now.iter_mut().enumerate() {
        for instance in
            instances.iter_mut().filter(|instance| instance.fault != Some(InstanceFault::AwaitingFence))
        {
            instance.blocked_reason = facts.unmanaged_reasons[resource]
                .or(rm.hosts[instance.node].maintenance.then_some(PlacementReason::NodeMaintenance))
                .or((instance.fault == Some(InstanceFault::Blocked)).then_some(PlacementReason::Blocked));
            blocked.extend(instance.blocked_reason.map(|_| (resource, instance.node)));
        }
    }

    while let Some((resource, node)) = blocked.pop() {
        for (needed, is_local) in dependencies(facts, resource) {
            for other in needed {
                // If the dependency is a clone, block only its instance on the same node.
                let is_local = is_local || now[other].iter().any(|instance| instance.node == node);
                let unblocked = now[other].iter_mut().filter(|instance| {
                    instance.blocked_reason.is_none() && instance.fault != Some(InstanceFault::AwaitingFence)
                });
                for instance in unblocked.filter(|instance| !is_local || instance.node == node) {
                    instance.blocked_reason = Some(PlacementReason::BlockedBy(resource));
                    blocked.push((other, instance.node));
                }
            }
        }
    }

    for (resource, instances) in now.iter_mut().enumerate() {
        if instances.len() < 2 || rm.service_of(resource).clone.is_some_and(|clone| !clone.unique) {
            continue;
        }

        let alive: Vec<usize> = instances
            .iter()
            .filter(|s| s.fault != Some(InstanceFault::AwaitingFence))
            .map(|instance| instance.number)
            .collect();

        for instance in instances.iter_mut().filter(|instance| instance.blocked_reason.is_none()) {
            let is_duplicate = alive.iter().filter(|number| **number == instance.number).count() > 1;
            if is_duplicate
                && !matches!(instance.fault, Some(InstanceFault::AwaitingFence | InstanceFault::DemoteFailed))
            {
                instance.fault = Some(InstanceFault::MultipleActive);
            }
        }
    }

    now
}

/// Returns the resources that `resource` depends on, each with whether only the instances on its own node matter.
fn dependencies(facts: &PlacementFacts, resource: usize) -> Vec<(Range<usize>, bool)> {
    let rm = facts.rm;
    let affected_resources = |other: usize| {
        let service = rm.service_of(other);
        if service.tree.is_some() { service.resources.clone() } else { other..other + 1 }
    };

    let orders = facts.constraints.orders[resource].iter().map(|&index| &rm.orders[index]);
    let colocations = facts.constraints.colocations[resource].iter().map(|&index| &rm.colocations[index]);
    orders
        .filter(|order| order.kind == OrderKind::Mandatory && order.symmetrical)
        .map(|order| (order.first.clone(), rm.is_interleaved(order)))
        .chain(colocations.filter(|c| c.score == Score::ALWAYS).map(|c| (affected_resources(c.with), true)))
        .chain(rm.resources[resource].needs.map(|parent| (parent..parent + 1, true)))
        .collect()
}
