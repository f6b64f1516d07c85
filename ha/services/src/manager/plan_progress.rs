//! Tracks the execution of a plan, and determines which steps may start.

use std::collections::{BTreeMap, VecDeque};

use base::NodeId;
use ha_conf::rm::Operation;

use crate::planner::{Action, Instance, Plan};

#[derive(Default)]
pub(crate) struct PlanProgress {
    /// For each step: its action, the number of steps that it still waits for, and the steps that wait for it.
    steps: Vec<(Action, usize, Vec<usize>)>,
    ready: VecDeque<usize>,
    /// The migrations that are ready, each with its target.
    ready_migrations: VecDeque<(Instance, NodeId)>,
    running_steps: BTreeMap<Instance, usize>,
}

impl PlanProgress {
    /// Prepares a plan for execution. A step never starts if it is not `allowed`, or if it depends on such a step. Probe and fence
    /// steps never start here either, because their completion leads to a new plan.
    pub fn new(plan: &Plan, allowed: impl Fn(&Action) -> bool) -> PlanProgress {
        let mut progress = PlanProgress::default();
        for step in &plan.steps {
            let is_allowed = match &step.action {
                Action::Agent(..) | Action::Migrate(..) => allowed(&step.action),
                other => *other == Action::Barrier,
            };
            progress.steps.push((
                step.action.clone(),
                step.after.len() + usize::from(!is_allowed),
                Vec::new(),
            ));
        }

        for (index, step) in plan.steps.iter().enumerate() {
            for &before in step.after.iter() {
                progress.steps[before].2.push(index);
            }
        }

        progress.ready = (0..progress.steps.len()).filter(|&step| progress.steps[step].1 == 0).collect();
        progress
    }

    /// Returns a step that is ready, and marks it as started.
    pub fn next(&mut self) -> Option<(Operation, Instance)> {
        loop {
            let step = self.ready.pop_front()?;
            match &self.steps[step].0 {
                Action::Agent(operation, instance) => {
                    self.running_steps.insert(instance.clone(), step);
                    return Some((*operation, instance.clone()));
                }
                Action::Migrate(source, target) => self.ready_migrations.push_back((source.clone(), *target)),
                _ => self.finish(step),
            }
        }
    }

    /// Returns a migration that [`PlanProgress::next`] has passed over. Its completion leads to a new plan.
    pub fn next_migration(&mut self) -> Option<(Instance, NodeId)> {
        self.ready_migrations.pop_front()
    }

    /// Returns all steps that can start now.
    pub fn ready_actions(mut self) -> Vec<Action> {
        let mut all: Vec<Action> = std::iter::from_fn(|| self.next())
            .map(|(operation, one)| Action::Agent(operation, one))
            .collect();
        all.extend(self.ready_migrations.into_iter().map(|(source, target)| Action::Migrate(source, target)));
        all
    }

    /// Records that the step for `instance` has finished, and returns whether it belonged to this plan. A failed step does not
    /// release its dependents.
    pub fn on_step_finished(&mut self, instance: &Instance, is_success: bool) -> bool {
        let step = self.running_steps.remove(instance);
        if let Some(step) = step.filter(|_| is_success) {
            self.finish(step);
        }

        step.is_some()
    }

    fn finish(&mut self, step: usize) {
        for later in std::mem::take(&mut self.steps[step].2) {
            self.steps[later].1 -= 1;
            if self.steps[later].1 == 0 {
                self.ready.push_back(later);
            }
        }
    }

    /// Whether no step is running or can start.
    pub fn is_finished(&self) -> bool {
        self.ready.is_empty() && self.ready_migrations.is_empty() && self.running_steps.is_empty()
    }
}
