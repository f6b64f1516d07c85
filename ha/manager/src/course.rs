//! A plan on its way: which steps may begin.

use std::collections::{BTreeMap, VecDeque};

use ha_conf::rm::Operation;
use ha_services::{Action, Instance, Plan};

#[derive(Default)]
pub(crate) struct Course {
    /// By step: what it is, how many it still waits for, and which wait for it.
    steps: Vec<(Action, usize, Vec<usize>)>,
    ready: VecDeque<usize>,
    begun: BTreeMap<Instance, usize>,
}

impl Course {
    /// Steps that are not `allowed` never begin, nor do those that wait for them. Probes and fences are never allowed: once they are
    /// done, there is another plan.
    pub fn new(plan: &Plan, allowed: impl Fn(Operation, &Instance) -> bool) -> Course {
        let mut course = Course::default();
        for step in &plan.steps {
            let is_allowed = match &step.action {
                Action::Agent(operation, instance) => allowed(*operation, instance),
                other => *other == Action::Barrier,
            };
            course.steps.push((step.action.clone(), step.after.len() + usize::from(!is_allowed), Vec::new()));
        }
        for (index, step) in plan.steps.iter().enumerate() {
            step.after.iter().for_each(|&before| course.steps[before].2.push(index));
        }
        course.ready = (0..course.steps.len()).filter(|&step| course.steps[step].1 == 0).collect();
        course
    }

    /// A step that waits for nothing. It is begun.
    pub fn next(&mut self) -> Option<(Operation, Instance)> {
        loop {
            let step = self.ready.pop_front()?;
            if let Action::Agent(operation, instance) = &self.steps[step].0 {
                self.begun.insert(instance.clone(), step);
                return Some((*operation, instance.clone()));
            }
            self.finish(step);
        }
    }

    /// The step of `instance` is over; whether it was one of this plan's. Nothing follows one that has failed.
    pub fn ended(&mut self, instance: &Instance, is_success: bool) -> bool {
        let step = self.begun.remove(instance);
        step.filter(|_| is_success).into_iter().for_each(|step| self.finish(step));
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

    /// Nothing more can be done.
    pub fn is_over(&self) -> bool {
        self.ready.is_empty() && self.begun.is_empty()
    }
}
