//! Clone notifications. The coordinator announces each kind of action on a clone before it orders the action, and again afterwards.
//!
//! Agents draw conclusions from the whole transition, such as "the promoted instance is demoted but not stopped, so this is a
//! switchover". A [`Transition`] therefore outlives the plan that it came from, as long as later plans only continue it.

use std::collections::BTreeMap;

use ha_conf::rm::{Operation, Role};

use crate::manager::catalog::Catalog;
use crate::manager::notifications::{CloneInstance, CloneSteps, Notification};
use crate::manager::plan_progress::PlanProgress;
use crate::manager::planner_input::PlanSnapshot;
use crate::manager::replicated_state::ReplicatedState;
use crate::planner::{Action, Instance};

/// The steps that take one resource's instances from one placement to the next.
struct Transition {
    active: BTreeMap<CloneInstance, Role>,
    steps: CloneSteps,
    /// The steps of the phases that have not ended. A phase consists of the steps with one operation.
    remaining: CloneSteps,
    /// The phase whose `pre` notification has been sent, and whose `post` notification has not.
    announced: Option<Operation>,
}

/// One resource, as the current plan sees it.
struct CloneView<'a> {
    resource: &'a str,
    replicated: &'a ReplicatedState,
    catalog: &'a Catalog,
}

impl CloneView<'_> {
    fn running(&self) -> BTreeMap<CloneInstance, Role> {
        self.replicated
            .instances_of(self.resource)
            .map(|(one, run)| ((one.node, one.number), run.role))
            .collect()
    }

    fn has_succeeded(&self, operation: Operation, (node, number): CloneInstance) -> bool {
        let run =
            self.replicated.state.running.get(&Instance { resource: self.resource.to_owned(), number, node });
        match operation {
            Operation::Stop => run.is_none(),
            Operation::Demote => run.is_none_or(|run| run.role == Role::Started),
            Operation::Promote => run.is_some_and(|run| run.role == Role::Promoted && run.failed.is_none()),
            _ => run.is_some_and(|run| run.failed.is_none()),
        }
    }

    /// Builds a notification for all running instances. Returns `None` if there is nothing to report, or no instance to notify.
    fn notification(
        &self,
        transition: &Transition,
        operation: Operation,
        is_post: bool,
    ) -> Option<Notification> {
        let mut steps = transition.steps.clone();
        steps.retain(|&(of, one)| !is_post || of != operation || self.has_succeeded(of, one));

        let is_reachable = |&(node, _): &CloneInstance| {
            self.replicated.member(node).is_some() && !self.catalog.is_unmanaged(self.resource, node)
        };
        let targets: Vec<CloneInstance> = self.running().into_keys().filter(is_reachable).collect();

        (!targets.is_empty() && steps.iter().any(|(of, _)| *of == operation)).then(|| Notification {
            resource: self.resource.to_owned(),
            operation,
            is_post,
            active: transition.active.clone(),
            steps,
            targets,
        })
    }
}

/// The coordinator's record of the notifications that it has sent and still owes.
#[derive(Default)]
pub(crate) struct Notifier {
    transitions: BTreeMap<String, Transition>,
    /// For each resource, the demotions and stops that the fencing of failed nodes implies.
    implied: BTreeMap<String, Transition>,
}

impl Notifier {
    /// Records the instances on failed nodes, so that the others are notified once those nodes are fenced.
    pub fn track_failed_nodes(&mut self, replicated: &ReplicatedState, catalog: &Catalog) {
        for resource in catalog.notifying_resources() {
            let active = CloneView { resource, replicated, catalog }.running();
            for (&one, &role) in active.iter().filter(|((node, _), _)| replicated.member(*node).is_none()) {
                let new = || Transition {
                    active: active.clone(),
                    steps: CloneSteps::new(),
                    remaining: CloneSteps::new(),
                    announced: None,
                };

                let implied = self.implied.entry(resource.to_owned()).or_insert_with(new);
                let steps = [(Operation::Stop, one)]
                    .into_iter()
                    .chain((role == Role::Promoted).then_some((Operation::Demote, one)));

                implied.steps.extend(steps.clone());
                implied.remaining.extend(steps);
            }
        }
    }

    /// Returns the notification that must be delivered before the plan can continue.
    pub fn next(
        &mut self,
        replicated: &ReplicatedState,
        catalog: &Catalog,
        snapshot: &PlanSnapshot,
    ) -> Option<Notification> {
        let notifies = |name: &String| catalog.notifying_resources().any(|resource| resource == name);
        self.transitions.retain(|name, _| notifies(name));
        self.implied.retain(|name, _| notifies(name));
        catalog.notifying_resources().next()?;

        let ready =
            PlanProgress::new(&snapshot.plan, |action| snapshot.can_start(catalog, action)).ready_actions();
        catalog.notifying_resources().filter(|resource| snapshot.is_idle(catalog, resource)).find_map(
            |resource| {
                let view = CloneView { resource, replicated, catalog };
                let own_step = |action: &Action| match action {
                    Action::Agent(operation, one) if one.resource == resource => {
                        Some((*operation, (one.node, one.number)))
                    }
                    _ => None,
                };

                let planned: CloneSteps =
                    snapshot.plan.steps.iter().filter_map(|step| own_step(&step.action)).collect();
                let ready: Vec<Operation> =
                    ready.iter().filter_map(own_step).map(|(operation, _)| operation).collect();

                self.end_phase(&view, &planned, &ready)
                    .or_else(|| self.report_fenced_instances(&view))
                    .or_else(|| self.begin_phase(&view, planned, ready.first().copied()))
            },
        )
    }

    /// Whether `action` may start, because it needs no notification or has been announced.
    pub fn allows(&self, catalog: &Catalog, action: &Action) -> bool {
        let Action::Agent(operation, instance) = action else { return true };
        !catalog.resource(&instance.resource).is_some_and(|resource| catalog.rm.notifies(resource))
            || self.transitions.get(&instance.resource).is_some_and(|one| one.announced == Some(*operation))
    }

    /// Ends the announced phase if `planned` has no more steps of it, or does not continue the transition. It also ends if
    /// only other operations are `ready`, because its remaining steps may be waiting for those.
    fn end_phase(
        &mut self,
        view: &CloneView,
        planned: &CloneSteps,
        ready: &[Operation],
    ) -> Option<Notification> {
        let transition = self.transitions.get_mut(view.resource)?;
        let phase = transition.announced?;
        let continues = planned.is_subset(&transition.remaining)
            && transition.remaining.difference(planned).all(|(of, _)| *of == phase);
        if continues
            && (ready.is_empty() || ready.contains(&phase))
            && planned.iter().any(|(of, _)| *of == phase)
        {
            return None;
        }

        transition.announced = None;
        transition.remaining.retain(|(of, _)| *of != phase);
        view.notification(transition, phase, true)
    }

    fn report_fenced_instances(&mut self, view: &CloneView) -> Option<Notification> {
        let implied = self.implied.get_mut(view.resource)?;

        // A node that has rejoined may still run its instance, which is known once the node has reported.
        if view.running().keys().any(|(node, _)| view.replicated.member(*node).is_none())
            || view.replicated.members.iter().any(|member| !member.has_reported)
        {
            return None;
        }

        for phase in [Operation::Demote, Operation::Stop] {
            let count = implied.remaining.len();
            implied.remaining.retain(|(of, _)| *of != phase);

            if implied.remaining.len() < count
                && let Some(notification) = view.notification(implied, phase, true)
            {
                return Some(notification);
            }
        }

        self.implied.remove(view.resource);
        None
    }

    fn begin_phase(
        &mut self,
        view: &CloneView,
        planned: CloneSteps,
        phase: Option<Operation>,
    ) -> Option<Notification> {
        let is_replaced =
            |old: &Transition| old.announced.is_none() && (old.remaining != planned || planned.is_empty());
        if self.transitions.get(view.resource).is_some_and(is_replaced) {
            self.transitions.remove(view.resource);
        }

        let phase = phase?;
        let new = || Transition {
            active: view.running(),
            steps: planned.clone(),
            remaining: planned,
            announced: None,
        };

        let transition = self.transitions.entry(view.resource.to_owned()).or_insert_with(new);
        if transition.announced.is_some() {
            return None;
        }

        transition.announced = Some(phase);
        view.notification(transition, phase, false)
    }
}
