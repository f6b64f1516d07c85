//! Applies order constraints to a placement: which instances stay as they are, which restart, and which cannot run where they
//! were placed.

use ha_conf::rm::{Order, OrderKind, Rm, Role};

use crate::planner::facts::PlacementFacts;
use crate::planner::placement::{
    ALL_NODES, InstanceFault, NodeMask, PlacedInstance, Placement, find_same_instance, has, nodes,
};
use crate::planner::reasons::PlacementReason;

/// The nodes on which resources were placed but cannot run. The next pass excludes those nodes.
pub(crate) struct NodeExclusions {
    /// For each order, the nodes on which its `then` side cannot run because its `first` side is not placed.
    pub by_order: Vec<NodeMask>,
    /// For each order, whether its exclusion has already been lifted once.
    is_lifted: Vec<bool>,
    /// For each resource, the nodes on which it may not start for another reason.
    pub ineligible: Vec<Vec<(usize, PlacementReason)>>,
}

impl NodeExclusions {
    pub fn empty(rm: &Rm) -> NodeExclusions {
        let orders = rm.orders.len();
        NodeExclusions {
            by_order: vec![0; orders],
            is_lifted: vec![false; orders],
            ineligible: vec![Vec::new(); rm.resources.len()],
        }
    }

    /// Lifts the exclusions of each order whose `first` side is now placed, at most once per order. Returns whether any was
    /// lifted.
    pub fn lift_order_exclusions(&mut self, rm: &Rm, next: &Placement) -> bool {
        let mut is_any_lifted = false;
        for (index, order) in rm.orders.iter().enumerate() {
            let lifted =
                self.by_order[index] & satisfied_nodes(rm, order, next, |instance| instance.fault.is_none());
            if lifted != 0 && !std::mem::replace(&mut self.is_lifted[index], true) {
                self.by_order[index] &= !lifted;
                is_any_lifted = true;
            }
        }

        is_any_lifted
    }
}

/// Returns the nodes on which the `first` side of `order` allows the `then` side to run. Only the instances that satisfy `counts`
/// are considered.
fn satisfied_nodes(
    rm: &Rm,
    order: &Order,
    next: &Placement,
    counts: fn(&PlacedInstance) -> bool,
) -> NodeMask {
    let current = nodes(&next[order.needed], order.first_role, counts);
    if current == 0 || rm.is_interleaved(order) { current } else { ALL_NODES }
}

/// Marks the instances in `next` that keep running, and removes those that cannot run. Returns whether all instances can run as
/// placed.
pub(crate) fn enforce_ordering(
    facts: &PlacementFacts,
    now: &Placement,
    next: &mut Placement,
    exclusions: &mut NodeExclusions,
) -> bool {
    let rm = facts.rm;
    let mut is_feasible = true;

    for &(resource, role) in &rm.events {
        if next[resource].iter().all(|instance| instance.role < role) {
            continue;
        }

        let orders = facts.constraints.orders[resource].iter().map(|&index| (index, &rm.orders[index]));
        let orders =
            orders.filter(|(_, order)| order.kind == OrderKind::Mandatory && order.then_role == role);
        let restarts: Vec<(NodeMask, PlacementReason)> = orders
            .clone()
            .filter(|(_, order)| order.symmetrical)
            .map(|(index, order)| {
                (nodes_forced_to_stop(rm, order, now, next), PlacementReason::RestartsAfter(index))
            })
            .collect();

        let mut instances = std::mem::take(&mut next[resource]);
        let needs = rm.resources[resource].needs.map(|needs| (needs, next[needs].as_slice()));

        for instance in instances.iter_mut().filter(|instance| instance.role >= role) {
            mark_retained(instance, role, &now[resource], needs, &restarts);
        }

        let is_movable =
            |instance: &PlacedInstance| instance.role >= role && instance.blocked_reason.is_none();

        // The nodes on which the resource could continue without a start.
        let staying_nodes = nodes(&now[resource], role, |instance| instance.fault.is_none())
            & !nodes(&instances, role, |instance| !instance.retains_role(role));
        let mut excluded = 0;

        for (index, order) in orders {
            let to_stay =
                if order.symmetrical { satisfied_nodes(rm, order, next, |_| true) } else { ALL_NODES };
            let lacking = ALL_NODES
                & !(satisfied_nodes(rm, order, next, |instance| instance.fault.is_none())
                    | staying_nodes & to_stay);

            if nodes(&instances, role, is_movable) & lacking != 0 {
                exclusions.by_order[index] |= lacking;
                excluded |= lacking;
            }
        }

        instances.retain_mut(|instance| {
            if !is_movable(instance) {
                return true;
            }

            let needed = needs.map(|(needs, instances)| {
                (needs, find_same_instance(instances, instance).filter(|other| other.role >= role))
            });
            let ineligible_reason = match needed {
                _ if role == Role::Promoted || instance.retains_role(role) => None,
                _ if !facts.may_start => Some(PlacementReason::NoQuorum),
                Some((needs, Some(other))) if other.fault.is_some() => {
                    Some(PlacementReason::NeedsFailed(needs))
                }
                _ => None,
            };

            exclusions.ineligible[resource].extend(ineligible_reason.map(|reason| (instance.node, reason)));
            if ineligible_reason.is_none()
                && !has(excluded, instance.node)
                && !matches!(needed, Some((_, None)))
            {
                return true;
            }

            is_feasible = false;
            instance.role = Role::Started;
            role == Role::Promoted
        });

        next[resource] = instances;
    }

    is_feasible
}

/// Records whether `instance` already has `role` and keeps it. `needs` holds the resource that `instance` depends on, and that
/// resource's instances.
fn mark_retained(
    instance: &mut PlacedInstance,
    role: Role,
    now: &[PlacedInstance],
    needs: Option<(usize, &[PlacedInstance])>,
    restarts: &[(NodeMask, PlacementReason)],
) {
    let current = find_same_instance(now, instance).filter(|current| current.role >= role);
    if role == Role::Started {
        instance.retained_role = None;
        instance.replacement_reason = None;
        instance.blocked_reason = current.and_then(|current| current.blocked_reason);
    }

    let Some(current) = current.filter(|_| role == Role::Started || instance.retained_role.is_some()) else {
        return;
    };

    let reason = match current.fault {
        _ if current.blocked_reason.is_some() => None,
        Some(InstanceFault::MultipleActive) => Some(PlacementReason::MultipleActive),
        Some(InstanceFault::Outdated) => Some(PlacementReason::Outdated),
        Some(fault) if fault != InstanceFault::Role || role == Role::Promoted => {
            Some(PlacementReason::Failed)
        }
        _ => needs
            .filter(|(_, instances)| {
                find_same_instance(instances, instance).is_none_or(|needed| !needed.retains_role(role))
            })
            .map(|(needs, _)| PlacementReason::RestartsWith(needs))
            .or_else(|| {
                restarts.iter().find(|(nodes, _)| has(*nodes, instance.node)).map(|(_, reason)| *reason)
            }),
    };

    match reason {
        None => instance.retained_role = Some(role),
        Some(_) => instance.replacement_reason = reason,
    }
}

/// Returns the nodes on which the `then` side of `order` must stop because of changes to its `first` side.
fn nodes_forced_to_stop(rm: &Rm, order: &Order, now: &Placement, next: &Placement) -> NodeMask {
    let role = order.first_role;
    let now = &now[order.needed];
    let next = &next[order.needed];
    let steady = nodes(next, role, |instance| instance.retains_role(role));
    let starting = nodes(next, role, |instance| !instance.retains_role(role));
    let stopping = nodes(now, role, |instance| {
        find_same_instance(next, instance).is_none_or(|wanted| !wanted.retains_role(role))
    });

    let is_between_clones =
        rm.service_of(order.needed).clone.is_some() && rm.service_of(order.then.start).clone.is_some();

    match () {
        () if rm.is_interleaved(order) => stopping | !steady,
        () if steady == 0 || is_between_clones && starting | stopping != 0 => ALL_NODES,
        () => stopping,
    }
}
