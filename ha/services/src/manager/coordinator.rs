//! The coordinator, which is the oldest member. It computes the plan, and issues each order when the steps before it have
//! finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::Operation;

use crate::manager::actions::{ManagerAction, ManagerOutbox};
use crate::manager::catalog::Catalog;
use crate::manager::event::{Level, ManagerEvent};
use crate::manager::extension::Extension;
use crate::manager::notifier::Notifier;
use crate::manager::plan_progress::PlanProgress;
use crate::manager::planner_input::{ClockReadings, NodeConditions, PlanSnapshot};
use crate::manager::remaining_plan::RemainingPlan;
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::takeover::Takeovers;
use crate::manager::wire::{BATCH_BYTES_MAX, ManagerMessage};
use crate::planner::{Action, Instance};

/// The delay before the coordinator repeats a fence request if the node has not been fenced.
const FENCE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The size of an order, excluding its resource's name.
const ORDER_BYTES: usize = 24;
/// The maximum number of a plan's steps that are logged.
const LOGGED_STEPS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Coordinator {
    /// The plan being executed, the state generation that it was made from, and its expiry.
    progress: Option<(PlanProgress, u64, Mono)>,
    remaining: Option<RemainingPlan>,
    /// Whether the coordinator's last message is still undelivered, so that the state does not reflect it yet.
    awaits_delivery: bool,
    /// When each fence was requested.
    fence_requested_at: BTreeMap<NodeId, Mono>,
    /// The steps of the last plan. A new plan is logged only if it has a step that the last plan did not have.
    logged: BTreeSet<Action>,
    notifier: Notifier,
}

impl Coordinator {
    pub fn deadline(&self) -> Mono {
        self.progress.as_ref().filter(|_| !self.awaits_delivery).map_or(Mono::NEVER, |(_, _, until)| *until)
    }

    /// Discards the plan after a change that the shared state does not reflect.
    pub fn invalidate_plan(&mut self) {
        self.progress = None;
        self.remaining = None;
    }

    /// Checks again which steps may start, because a notification has progressed.
    pub fn review_plan(&mut self) {
        self.progress = None;
    }

    /// Records that the coordinator's own message has been delivered.
    pub fn own_message_delivered(&mut self, is_applied: bool) {
        self.awaits_delivery = false;
        if !is_applied {
            self.invalidate_plan();
        }
    }

    pub fn on_order_done(&mut self, instance: &Instance, catalog: &Catalog) {
        // Notifications are sent between plans.
        let constraint_group = catalog.constraint_group_of(&instance.resource);
        if catalog
            .notifying_resources()
            .any(|resource| catalog.constraint_group_of(resource) == constraint_group)
        {
            self.progress = None;
        }

        self.progress
            .take_if(|(progress, ..)| !progress.on_step_finished(instance, true) || progress.is_finished());
    }

    pub fn step(
        &mut self,
        replicated: &ReplicatedState,
        catalog: &Catalog,
        absent: (&NodeConditions, &Takeovers),
        at: ClockReadings,
        outbox: &mut ManagerOutbox,
    ) {
        if self.awaits_delivery {
            return;
        }

        self.progress
            .take_if(|(_, generation, until)| *generation != replicated.generation || *until <= at.mono);

        let message =
            if self.progress.is_none() { self.plan(replicated, catalog, absent, at, outbox) } else { None };

        let message = message.or_else(|| self.next_orders(replicated.generation, catalog.version));
        self.awaits_delivery = message.is_some();

        if let Some(message) = message {
            outbox.broadcast(message);
        }
    }

    fn next_orders(&mut self, generation: u64, version: u64) -> Option<ManagerMessage> {
        let ((progress, ..), remaining) = self.progress.as_mut().zip(self.remaining.as_mut())?;
        let mut orders = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(order) = progress.next()
        {
            bytes += order.1.resource.len() + ORDER_BYTES;
            orders.push(order);
        }

        if !orders.is_empty() {
            remaining.mark_ordered(
                &orders.iter().map(|(operation, one)| Action::Agent(*operation, one.clone())).collect(),
            );
            return Some(ManagerMessage::Orders { generation, version, orders });
        }

        let (source, target) = progress.next_migration()?;
        remaining.mark_ordered(&[Action::Migrate(source.clone(), target)].into());
        Some(ManagerMessage::Extension(Extension::Migrate { generation, version, source, target }))
    }

    /// Computes a new plan, or returns a message that must be delivered first.
    fn plan(
        &mut self,
        replicated: &ReplicatedState,
        catalog: &Catalog,
        (conditions, takeovers): (&NodeConditions, &Takeovers),
        at: ClockReadings,
        outbox: &mut ManagerOutbox,
    ) -> Option<ManagerMessage> {
        let mut snapshot = PlanSnapshot::of(replicated, catalog, conditions, at);
        let generation = replicated.generation;

        if let Some(remaining) = self.remaining.take() {
            remaining.resume(&mut snapshot, catalog, generation, at.mono);
        }

        self.remaining = Some(RemainingPlan::new(&snapshot, generation));
        self.notifier.track_failed_nodes(replicated, catalog);

        if let Some(&node) = snapshot.vacant.first() {
            return Some(ManagerMessage::Vacant { generation, node });
        }

        if let Some(message) = finish_move(replicated, catalog, &snapshot)
            .or_else(|| prune_unconfigured(replicated, catalog, &snapshot))
        {
            return Some(message);
        }

        let mut until = snapshot.until;
        let has_reported = |node| replicated.member(node).is_some_and(|member| member.has_reported);
        self.fence_requested_at
            .retain(|node, requested_at| has_reported(*node) && at.mono < *requested_at + FENCE_RETRY_DELAY);

        for step in &snapshot.plan.steps {
            // Fence only members that have probed with the current configuration, because another configuration may not require the
            // fence. Failed nodes need no request, because the cluster fences them automatically.
            let is_current =
                |node| replicated.member(node).is_some_and(|member| member.probed == Some(catalog.version));
            if let Action::Fence(node) = step.action
                && is_current(node)
            {
                let requested_at = *self.fence_requested_at.entry(node).or_insert_with(|| {
                    let line = format!(
                        "Cluster node {} will be fenced: a resource failed on it",
                        catalog.node_name(node)
                    );

                    outbox.log_event(ManagerEvent::Message(Level::Warning, line));
                    outbox.actions.push(ManagerAction::Fence(node));
                    at.mono
                });
                until = until.min(requested_at + FENCE_RETRY_DELAY);
            }
        }

        self.log_plan(replicated, catalog, &snapshot, outbox);

        // Agents rely on every instance being notified, so none is while a member is still joining.
        let notifies = replicated.have_all_published();
        if notifies && let Some(notification) = self.notifier.next(replicated, catalog, &snapshot) {
            return Some(ManagerMessage::Extension(Extension::Notify(notification)));
        }

        let delay = |action: &Action| takeovers.delay(replicated, catalog, action, at.mono);
        let delays = snapshot.plan.steps.iter().filter_map(|step| delay(&step.action));
        let until = delays.map(|(end, _)| end).fold(until, Mono::min);

        let progress = PlanProgress::new(&snapshot.plan, |action| {
            snapshot.can_start(catalog, action)
                && delay(action).is_none()
                && (!notifies || self.notifier.allows(catalog, action))
        });
        self.progress = Some((progress, generation, until));
        None
    }

    fn log_plan(
        &mut self,
        replicated: &ReplicatedState,
        catalog: &Catalog,
        snapshot: &PlanSnapshot,
        outbox: &mut ManagerOutbox,
    ) {
        let actions =
            snapshot.plan.steps.iter().map(|step| &step.action).filter(|action| action.instance().is_some());
        let actions: Vec<&Action> = actions.collect();
        let is_probed = !snapshot.plan.steps.iter().any(|step| matches!(step.action, Action::Probe(_)));
        if !is_probed {
            return;
        }

        if actions.iter().any(|action| !self.logged.contains(action)) {
            let mut texts: Vec<String> =
                actions.iter().take(LOGGED_STEPS_MAX).map(|action| action.text(&catalog.rm)).collect();
            texts.extend(
                (actions.len() > LOGGED_STEPS_MAX)
                    .then(|| format!("{} more", actions.len() - LOGGED_STEPS_MAX)),
            );

            outbox.log_event(ManagerEvent::Message(Level::Info, format!("Actions: {}", texts.join(", "))));
        }

        for action in actions.iter().filter(|action| !self.logged.contains(action)) {
            if let Some(line) = relocation_message(replicated, catalog, action) {
                outbox.log_event(ManagerEvent::Message(Level::Info, line));
            }
        }

        self.logged = actions.into_iter().cloned().collect();
    }
}

/// Returns a log line if `action` relocates an rgmanager service only because a better node is available: the service is healthy,
/// its node is not leaving, and no administrator requested the move.
fn relocation_message(replicated: &ReplicatedState, catalog: &Catalog, action: &Action) -> Option<String> {
    let Action::Agent(Operation::Start, instance) = action else { return None };
    let resource = catalog.resource(&instance.resource)?;
    let service = catalog.rm.service_of(resource);
    let resources = &catalog.rm.resources[service.resources.clone()];
    let is_root = service.tree.is_some() && resource == service.resources.start;
    let runs_on = |node| {
        node != instance.node && replicated.state.running.contains_key(&Instance { node, ..instance.clone() })
    };
    let is_free_choice = is_root
        && replicated
            .members
            .iter()
            .any(|member| !member.is_leaving && !member.is_halted && runs_on(member.node))
        && replicated.state.moves.get(&service.name).is_none_or(|target| target.from.is_empty())
        && !replicated.is_recovering(resources);

    is_free_choice
        .then(|| format!("Relocating {} to better node {}", service.name, catalog.node_name(instance.node)))
}

/// Returns the services that have an unfinished move.
pub(crate) fn moving_services<'a>(
    replicated: &'a ReplicatedState,
    catalog: &'a Catalog,
) -> impl Iterator<Item = usize> {
    replicated.state.moves.iter().filter_map(|(name, target)| {
        let service = catalog.service(name)?;
        (catalog.rm.services[service].tree.is_none() || !target.from.is_empty()).then_some(service)
    })
}

/// Ends a move, successful or not, once the service's constraint group has settled.
fn finish_move(
    replicated: &ReplicatedState,
    catalog: &Catalog,
    snapshot: &PlanSnapshot,
) -> Option<ManagerMessage> {
    let service = moving_services(replicated, catalog)
        .find(|&service| snapshot.is_settled(Some(catalog.constraint_group(service))))?;
    let service = &catalog.rm.services[service];
    let root = &catalog.rm.resources[service.resources.start].name;
    let owner = replicated.state.running.keys().find(|instance| instance.resource == *root);
    let pin_to = owner.filter(|_| service.tree.is_some()).map(|instance| instance.node);

    Some(ManagerMessage::MoveFinished {
        generation: replicated.generation,
        service: service.name.clone(),
        pin_to,
    })
}

/// Drops the state for names that are no longer configured, so that it cannot affect a future service or resource with the same
/// name.
fn prune_unconfigured(
    replicated: &ReplicatedState,
    catalog: &Catalog,
    snapshot: &PlanSnapshot,
) -> Option<ManagerMessage> {
    if catalog.config_error.is_some() || !snapshot.is_settled(None) {
        return None;
    }

    let unconfigured: BTreeSet<&String> = replicated
        .names()
        .filter(|name| catalog.resource(name).or(catalog.service(name)).is_none())
        .collect();

    let mut bytes = 0;
    let fits = |name: &&String| {
        bytes += name.len() + ORDER_BYTES;
        bytes < BATCH_BYTES_MAX
    };

    let names: Vec<String> = unconfigured.into_iter().take_while(fits).cloned().collect();
    (!names.is_empty()).then_some(ManagerMessage::Purge { generation: replicated.generation, names })
}
