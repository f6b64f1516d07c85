//! Finds a stable placement.
//!
//! The current placement influences the next one, so a placement might be abandoned as soon as it is reached. This module
//! therefore assumes that a placement has been reached and decides again, until a placement repeats. The plan aims for the
//! repeated placement, because the cluster would choose it again after reaching it.

use crate::planner::blocked::mark_blocked;
use crate::planner::colocate::place_with_pins;
use crate::planner::facts::PlacementFacts;
use crate::planner::ordering::{NodeExclusions, enforce_ordering};
use crate::planner::placement::{Placement, has_same_instances};
use crate::planner::placement_pass::ColocationPin;
use crate::planner::placement_pass::{PlacementTrace, place};

/// The maximum number of placements that are tried. If none is stable, the last is used. Two or three tries are usually enough.
const ROUNDS_MAX: usize = 32;

pub(crate) struct PlacementDecision {
    /// The current placement.
    pub now: Placement,
    /// The desired placement.
    pub next: Placement,
    pub trace: PlacementTrace,
    /// Whether the trace comes from a round after the first. Such a round assumes that the previous round's placement has been
    /// reached.
    pub is_from_later_round: bool,
}

/// Decides the placement. `traced_service` selects the service to trace.
pub(crate) fn decide(facts: &PlacementFacts, traced_service: Option<usize>) -> PlacementDecision {
    let now = mark_blocked(facts, facts.now.clone());
    let mut rounds = vec![round(facts, &now, traced_service)];
    let stable = loop {
        let last = &rounds[rounds.len() - 1].0;
        let earlier = &rounds[..rounds.len() - 1];
        if let Some(first) = earlier.iter().position(|(other, _)| has_same_instances(other, last)) {
            break first;
        }
        if has_same_instances(&now, last) || rounds.len() == ROUNDS_MAX {
            break rounds.len() - 1;
        }

        rounds.push(round(facts, &mark_blocked(facts, last.clone()), traced_service));
    };

    // The stable placement may be unreachable from the current one. An intermediate round may have started a resource whose
    // dependency a later round stopped.
    let is_reachable = stable == 0
        || enforce_ordering(facts, &now, &mut rounds[stable].0, &mut NodeExclusions::empty(facts.rm));
    let chosen = if is_reachable { stable } else { 0 };
    let (next, trace) = rounds.swap_remove(chosen);

    PlacementDecision { now, next, trace, is_from_later_round: chosen > 0 }
}

fn round(
    facts: &PlacementFacts,
    now: &Placement,
    traced_service: Option<usize>,
) -> (Placement, PlacementTrace) {
    place_with_pins(facts, now, |pins| place_until_stable(facts, now, pins, traced_service))
}

/// Alternates between placing the services and applying the order constraints, until nothing changes. The loop terminates because each
/// pass except the last either excludes a resource from a node or lifts an order's exclusion. An exclusion is lifted at most once per
/// order.
fn place_until_stable(
    facts: &PlacementFacts,
    now: &Placement,
    pins: &[ColocationPin],
    traced_service: Option<usize>,
) -> (Placement, PlacementTrace) {
    let mut exclusions = NodeExclusions::empty(facts.rm);
    loop {
        let (mut next, trace) = place(facts, now, &exclusions, pins, traced_service);
        if enforce_ordering(facts, now, &mut next, &mut exclusions)
            && !exclusions.lift_order_exclusions(facts.rm, &next)
        {
            return (next, trace);
        }
    }
}
