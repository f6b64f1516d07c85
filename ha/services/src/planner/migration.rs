//! Replaces the stop and the start of a moving resource with one live migration.
//!
//! A migration waits for everything that either step waited for. It is therefore impossible if the start waits for a step that itself
//! waits for the stop, as when the resource's storage moves with it. The resource is then stopped and started as usual.

use std::collections::BTreeSet;

use ha_conf::rm::Operation;

use crate::planner::{Action, Step};

/// Turns the step `stop` into a migration to the node of the step `start`, if the other steps allow that.
pub(crate) fn merge_into_migration(steps: &mut [Step], stop: usize, start: usize) {
    let (Action::Agent(Operation::Stop, source), Action::Agent(Operation::Start, target)) =
        (&steps[stop].action, &steps[start].action)
    else {
        return;
    };

    let migration = Action::Migrate(source.clone(), target.node);
    let is_barrier = |step: usize| steps[step].action == Action::Barrier;
    let mut prerequisites = ancestors(steps, steps[start].after.clone(), is_barrier);
    prerequisites.retain(|&step| step != stop && !is_barrier(step));

    if ancestors(steps, prerequisites.iter().copied().collect(), |_| true).contains(&stop) {
        return;
    }

    steps[stop].action = migration;
    steps[stop].after.extend(prerequisites);
    steps[start].action = Action::Barrier;
}

/// Returns `pending` and the steps that they wait for, searching only beyond the steps that `should_expand` accepts.
fn ancestors(
    steps: &[Step],
    mut pending: Vec<usize>,
    should_expand: impl Fn(usize) -> bool,
) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    while let Some(step) = pending.pop() {
        if found.insert(step) && should_expand(step) {
            pending.extend(&steps[step].after);
        }
    }
    found
}
