//! The placement that lasts.
//!
//! Where things run has a part in where they are put, so a placement may be given up as soon as it is reached. It is therefore
//! taken for reached, and decided again, until one comes that was there before. That one is planned for; deciding from it leads back
//! to it.

use crate::facts::Facts;
use crate::gather::{Pin, gathered};
use crate::hold::marked;
use crate::place::{Trace, place};
use crate::seats::{Placement, are_alike};
use crate::settle::{Bars, settle};

/// Placements that are tried. Two or three are usual; after so many the last one is taken.
const ROUNDS_MAX: usize = 32;

pub(crate) struct Decision {
    /// What runs.
    pub now: Placement,
    /// What is to run.
    pub next: Placement,
    pub trace: Trace,
    /// The trace is of a round in which an earlier placement was taken for reached.
    pub is_second_thought: bool,
}

/// `watch`: the service whose trace is wanted.
pub(crate) fn decide(facts: &Facts, watch: Option<usize>) -> Decision {
    let now = marked(facts, facts.now.clone());
    let mut rounds = vec![round(facts, &now, watch)];
    let lasting = loop {
        let (last, earlier) = (&rounds[rounds.len() - 1].0, &rounds[..rounds.len() - 1]);
        if let Some(first) = earlier.iter().position(|(other, _)| are_alike(other, last)) {
            break first;
        }
        if are_alike(&now, last) || rounds.len() == ROUNDS_MAX {
            break rounds.len() - 1;
        }
        rounds.push(round(facts, &marked(facts, last.clone()), watch));
    };
    // What was started on the way there, after something that has stopped since, cannot be started now.
    let is_reachable = lasting == 0 || settle(facts, &now, &mut rounds[lasting].0, &mut Bars::none(facts.rm));
    let chosen = if is_reachable { lasting } else { 0 };
    let (next, trace) = rounds.swap_remove(chosen);
    Decision { now, next, trace, is_second_thought: chosen > 0 }
}

fn round(facts: &Facts, now: &Placement, watch: Option<usize>) -> (Placement, Trace) {
    gathered(facts, now, |pins| settled(facts, now, pins, watch))
}

/// Ends, as each pass but the last bars a resource from a node, or lifts the bar of an order for the only time.
fn settled(facts: &Facts, now: &Placement, pins: &[Pin], watch: Option<usize>) -> (Placement, Trace) {
    let mut bars = Bars::none(facts.rm);
    loop {
        let (mut next, trace) = place(facts, now, &bars, pins, watch);
        if settle(facts, now, &mut next, &mut bars) && !bars.lift(facts.rm, &next) {
            return (next, trace);
        }
    }
}
