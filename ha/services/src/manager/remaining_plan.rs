//! The part of a plan that has not been ordered yet.
//!
//! Notifications and migrations make the coordinator plan again after each step. A half-finished transition can favor another
//! placement, so following each new plan could move services back and forth forever. The coordinator therefore completes its plan
//! unless something unexpected happens.

use std::collections::BTreeSet;

use base::Mono;

use crate::manager::catalog::Catalog;
use crate::manager::planner_input::PlanSnapshot;
use crate::planner::{Action, Plan};

pub(crate) struct RemainingPlan {
    /// The plan, in which barriers have replaced the ordered steps. Like a new plan, it assumes that those succeed.
    plan: Plan,
    generation: u64,
    until: Mono,
}

impl RemainingPlan {
    pub fn new(snapshot: &PlanSnapshot, generation: u64) -> RemainingPlan {
        RemainingPlan { plan: snapshot.plan.clone(), generation, until: snapshot.until }
    }

    pub fn mark_ordered(&mut self, actions: &BTreeSet<Action>) {
        let ordered = self.plan.steps.iter_mut().filter(|step| actions.contains(&step.action));
        for step in ordered {
            step.action = Action::Barrier;
        }
    }

    /// Replaces the snapshot's plan, if this one is still valid and both have work for the same constraint groups. All nodes
    /// therefore still agree on which groups have settled.
    pub fn resume(self, snapshot: &mut PlanSnapshot, catalog: &Catalog, generation: u64, now: Mono) {
        let groups = |plan: &Plan| -> BTreeSet<Option<usize>> {
            let instances = plan.steps.iter().filter_map(|step| step.action.instance());
            instances.map(|instance| catalog.constraint_group_of(&instance.resource)).collect()
        };
        if self.generation == generation && now < self.until && groups(&self.plan) == groups(&snapshot.plan) {
            (snapshot.plan, snapshot.until) = (self.plan, self.until.min(snapshot.until));
        }
    }
}
