//! Applies order constraints to a placement: which instances stay as they are, which restart, and which cannot run where they
//! were placed.

use ha_conf::rm::{Order, OrderKind, Rm, Role};

use crate::facts::PlacementFacts;
use crate::placement::{ALL_NODES, InstanceFault, NodeMask, PlacedInstance, Placement, beside, has, nodes};
use crate::reasons::PlacementReason;

/// The nodes on which resources were placed but cannot run. The next pass excludes those nodes.
pub(crate) struct NodeExclusions {
    /// For each order, the nodes on which its `then` side lacks its `first` side.
    pub by_order: Vec<NodeMask>,
    /// For each order, whether its bar has already been lifted once.
    is_lifted: Vec<bool>,
    /// For each resource, the nodes on which it may not start for another reason.
    pub unfit: Vec<Vec<(usize, PlacementReason)>>,
}

impl NodeExclusions {
    pub fn none(rm: &Rm) -> NodeExclusions {
        let orders = rm.orders.len();
        NodeExclusions {
            by_order: vec![0; orders],
            is_lifted: vec![false; orders],
            unfit: vec![Vec::new(); rm.resources.len()],
        }
    }

    /// Lifts the bars whose `first` side has been placed since, at most once per order. Returns whether any was lifted.
    pub fn lift_order_bars(&mut self, rm: &Rm, next: &Placement) -> bool {
        let mut any = false;
        for (index, order) in rm.orders.iter().enumerate() {
            let open = self.by_order[index] & served(rm, order, next, |seat| seat.fault.is_none());
            if open != 0 && !std::mem::replace(&mut self.is_lifted[index], true) {
                self.by_order[index] &= !open;
                any = true;
            }
        }
        any
    }
}

/// Returns the nodes on which the `then` side of `order` has its `first` side, considering only the instances that satisfy
/// `counts`.
fn served(rm: &Rm, order: &Order, next: &Placement, counts: fn(&PlacedInstance) -> bool) -> NodeMask {
    let there = nodes(&next[order.needed], order.first_role, counts);
    if there == 0 || rm.is_interleaved(order) { there } else { ALL_NODES }
}

/// Marks the instances in `next` that are kept, and removes those that are impossible. Returns whether all were possible.
pub(crate) fn settle(
    facts: &PlacementFacts,
    now: &Placement,
    next: &mut Placement,
    bars: &mut NodeExclusions,
) -> bool {
    let (rm, mut is_whole) = (facts.rm, true);
    for &(resource, role) in &rm.events {
        if next[resource].iter().all(|seat| seat.role < role) {
            continue;
        }
        let orders = facts.links.orders[resource].iter().map(|&index| (index, &rm.orders[index]));
        let orders =
            orders.filter(|(_, order)| order.kind == OrderKind::Mandatory && order.then_role == role);
        let restarts: Vec<(NodeMask, PlacementReason)> = orders
            .clone()
            .filter(|(_, order)| order.symmetrical)
            .map(|(index, order)| {
                (nodes_forced_to_stop(rm, order, now, next), PlacementReason::RestartsAfter(index))
            })
            .collect();
        let mut seats = std::mem::take(&mut next[resource]);
        let needs = rm.resources[resource].needs.map(|needs| (needs, next[needs].as_slice()));
        for seat in seats.iter_mut().filter(|seat| seat.role >= role) {
            keep(seat, role, &now[resource], needs, &restarts);
        }
        let is_free = |seat: &PlacedInstance| seat.role >= role && seat.held.is_none();
        // The nodes on which the resource could continue without a start.
        let stays = nodes(&now[resource], role, |seat| seat.fault.is_none())
            & !nodes(&seats, role, |seat| !seat.is_kept(role));
        let mut barred = 0;
        for (index, order) in orders {
            let to_stay = if order.symmetrical { served(rm, order, next, |_| true) } else { ALL_NODES };
            let lacking =
                ALL_NODES & !(served(rm, order, next, |seat| seat.fault.is_none()) | stays & to_stay);
            if nodes(&seats, role, is_free) & lacking != 0 {
                bars.by_order[index] |= lacking;
                barred |= lacking;
            }
        }
        seats.retain_mut(|seat| {
            if !is_free(seat) {
                return true;
            }
            let needed =
                needs.map(|(needs, seats)| (needs, beside(seats, seat).filter(|other| other.role >= role)));
            let unfit = match needed {
                _ if role == Role::Promoted || seat.is_kept(role) => None,
                _ if !facts.may_start => Some(PlacementReason::NoQuorum),
                Some((needs, Some(other))) if other.fault.is_some() => {
                    Some(PlacementReason::NeedsFailed(needs))
                }
                _ => None,
            };
            bars.unfit[resource].extend(unfit.map(|why| (seat.node, why)));
            if unfit.is_none() && !has(barred, seat.node) && !matches!(needed, Some((_, None))) {
                return true;
            }
            is_whole = false;
            seat.role = Role::Started;
            role == Role::Promoted
        });
        next[resource] = seats;
    }
    is_whole
}

/// Records whether `seat` already has `role` and keeps it. `needs` is the resource that it depends on, with that resource's
/// instances.
fn keep(
    seat: &mut PlacedInstance,
    role: Role,
    now: &[PlacedInstance],
    needs: Option<(usize, &[PlacedInstance])>,
    restarts: &[(NodeMask, PlacementReason)],
) {
    let there = beside(now, seat).filter(|there| there.role >= role);
    if role == Role::Started {
        (seat.kept, seat.replacement_reason, seat.held) = (None, None, there.and_then(|there| there.held));
    }
    let Some(there) = there.filter(|_| role == Role::Started || seat.kept.is_some()) else { return };
    let why = match there.fault {
        _ if there.held.is_some() => None,
        Some(InstanceFault::Twice) => Some(PlacementReason::Twice),
        Some(InstanceFault::Outdated) => Some(PlacementReason::Outdated),
        Some(fault) if fault != InstanceFault::Role || role == Role::Promoted => {
            Some(PlacementReason::Failed)
        }
        _ => needs
            .filter(|(_, seats)| beside(seats, seat).is_none_or(|needed| !needed.is_kept(role)))
            .map(|(needs, _)| PlacementReason::RestartsWith(needs))
            .or_else(|| restarts.iter().find(|(nodes, _)| has(*nodes, seat.node)).map(|(_, why)| *why)),
    };
    match why {
        None => seat.kept = Some(role),
        Some(_) => seat.replacement_reason = why,
    }
}

/// Returns the nodes on which the `then` side of `order` must stop because of changes to its `first` side.
fn nodes_forced_to_stop(rm: &Rm, order: &Order, now: &Placement, next: &Placement) -> NodeMask {
    let (role, now, next) = (order.first_role, &now[order.needed], &next[order.needed]);
    let steady = nodes(next, role, |seat| seat.is_kept(role));
    let coming = nodes(next, role, |seat| !seat.is_kept(role));
    let going = nodes(now, role, |seat| beside(next, seat).is_none_or(|wanted| !wanted.is_kept(role)));
    let is_between_clones =
        rm.service_of(order.needed).clone.is_some() && rm.service_of(order.then.start).clone.is_some();
    match () {
        () if rm.is_interleaved(order) => going | !steady,
        () if steady == 0 || is_between_clones && coming | going != 0 => ALL_NODES,
        () => going,
    }
}
