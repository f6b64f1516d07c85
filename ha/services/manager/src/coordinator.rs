//! The coordinator, which is the oldest member. It computes the plan and issues each order once that is ready.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::rm::Operation;
use ha_services::{Action, Instance};

use crate::actions::{ManagerAction, ManagerOutbox};
use crate::catalog::Catalog;
use crate::event::{Level, ManagerEvent};
use crate::plan_progress::PlanProgress;
use crate::planner_input::{ClockReadings, NodeConditions, PlanSnapshot};
use crate::replicated_state::ReplicatedState;
use crate::wire::{BATCH_BYTES_MAX, ManagerMessage};

/// The delay before a fence that has not happened is requested again.
const FENCE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The size of an order, excluding its resource's name.
const ORDER_BYTES: usize = 24;
/// The maximum number of a plan's steps that are logged.
const LOGGED_STEPS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Coordinator {
    /// The plan being executed, the state generation that it was made from, and its expiry.
    progress: Option<(PlanProgress, u64, Mono)>,
    /// Whether the coordinator's last message is still undelivered, so that the state does not reflect it yet.
    awaits: bool,
    /// When each fence was requested.
    fence_requested_at: BTreeMap<NodeId, Mono>,
    /// The steps of the last plan. A plan is logged only if it has other steps.
    logged: BTreeSet<Action>,
}

impl Coordinator {
    pub fn deadline(&self) -> Mono {
        self.progress.as_ref().filter(|_| !self.awaits).map_or(Mono::NEVER, |(_, _, until)| *until)
    }

    /// Discards the plan after a change that the shared state does not reflect.
    pub fn invalidate_plan(&mut self) {
        self.progress = None;
    }

    /// Reports that the coordinator's own message has been delivered.
    pub fn own_message_delivered(&mut self, is_applied: bool) {
        self.awaits = false;
        if !is_applied {
            self.progress = None;
        }
    }

    pub fn done(&mut self, instance: &Instance) {
        self.progress.take_if(|(progress, ..)| !progress.ended(instance, true) || progress.is_finished());
    }

    pub fn step(
        &mut self,
        agreed: &ReplicatedState,
        catalog: &Catalog,
        signs: &NodeConditions,
        at: ClockReadings,
        out: &mut ManagerOutbox,
    ) {
        if self.awaits {
            return;
        }
        self.progress.take_if(|(_, turn, until)| *turn != agreed.generation || *until <= at.mono);
        let message = if self.progress.is_none() { self.plan(agreed, catalog, signs, at, out) } else { None };
        let message = message.or_else(|| self.orders(agreed.generation, catalog.version));
        self.awaits = message.is_some();
        message.into_iter().for_each(|message| out.broadcast(message));
    }

    fn orders(&mut self, turn: u64, version: u64) -> Option<ManagerMessage> {
        let (progress, ..) = self.progress.as_mut()?;
        let (mut orders, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES_MAX
            && let Some(order) = progress.next()
        {
            bytes += order.1.resource.len() + ORDER_BYTES;
            orders.push(order);
        }
        (!orders.is_empty()).then_some(ManagerMessage::Orders { generation: turn, version, orders })
    }

    /// Computes a new plan, or returns a message that must be delivered first.
    fn plan(
        &mut self,
        agreed: &ReplicatedState,
        catalog: &Catalog,
        signs: &NodeConditions,
        at: ClockReadings,
        out: &mut ManagerOutbox,
    ) -> Option<ManagerMessage> {
        let snapshot = PlanSnapshot::of(agreed, catalog, signs, at);
        let turn = agreed.generation;
        if let Some(&node) = snapshot.vacant.first() {
            return Some(ManagerMessage::Vacant { generation: turn, node });
        }
        if let Some(message) =
            finish_move(agreed, catalog, &snapshot).or_else(|| prune_unconfigured(agreed, catalog, &snapshot))
        {
            return Some(message);
        }
        let mut until = snapshot.until;
        let has_reported = |node| agreed.member(node).is_some_and(|member| member.has_reported);
        self.fence_requested_at
            .retain(|node, requested_at| has_reported(*node) && at.mono < *requested_at + FENCE_RETRY_DELAY);
        for step in &snapshot.plan.steps {
            // The cluster fences lost nodes on its own. A node with a different configuration may not need the fence.
            let is_current =
                |node| agreed.member(node).is_some_and(|member| member.probed == Some(catalog.version));
            if let Action::Fence(node) = step.action
                && is_current(node)
            {
                let requested_at = *self.fence_requested_at.entry(node).or_insert_with(|| {
                    let line = format!(
                        "Cluster node {} will be fenced: a resource failed on it",
                        catalog.node_name(node)
                    );
                    out.log_event(ManagerEvent::Message(Level::Warning, line));
                    out.actions.push(ManagerAction::Fence(node));
                    at.mono
                });
                until = until.min(requested_at + FENCE_RETRY_DELAY);
            }
        }
        self.log(agreed, catalog, &snapshot, out);
        let progress = PlanProgress::new(&snapshot.plan, |_, instance| snapshot.can_start(catalog, instance));
        self.progress = Some((progress, turn, until));
        None
    }

    fn log(
        &mut self,
        agreed: &ReplicatedState,
        catalog: &Catalog,
        snapshot: &PlanSnapshot,
        out: &mut ManagerOutbox,
    ) {
        let actions = snapshot
            .plan
            .steps
            .iter()
            .map(|step| &step.action)
            .filter(|action| matches!(action, Action::Agent(..)));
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
            out.log_event(ManagerEvent::Message(Level::Info, format!("Actions: {}", texts.join(", "))));
        }
        for action in actions.iter().filter(|action| !self.logged.contains(action)) {
            relocation(agreed, catalog, action)
                .into_iter()
                .for_each(|line| out.log_event(ManagerEvent::Message(Level::Info, line)));
        }
        self.logged = actions.into_iter().cloned().collect();
    }
}

/// Returns a log line if `action` relocates a healthy rgmanager service from a node that is staying, without an administrator's
/// request.
fn relocation(agreed: &ReplicatedState, catalog: &Catalog, action: &Action) -> Option<String> {
    let Action::Agent(Operation::Start, instance) = action else { return None };
    let resource = catalog.resource(&instance.resource)?;
    let service = catalog.rm.service_of(resource);
    let resources = &catalog.rm.resources[service.resources.clone()];
    let is_root = service.tree.is_some() && resource == service.resources.start;
    let runs_on = |node| {
        node != instance.node && agreed.state.running.contains_key(&Instance { node, ..instance.clone() })
    };
    let is_free_choice = is_root
        && agreed
            .members
            .iter()
            .any(|member| !member.is_leaving && !member.is_halted && runs_on(member.node))
        && agreed.state.moves.get(&service.name).is_none_or(|target| target.from.is_empty())
        && !agreed.is_recovering(resources);
    is_free_choice
        .then(|| format!("Relocating {} to better node {}", service.name, catalog.node_name(instance.node)))
}

/// Returns the services that have an unfinished move.
pub(crate) fn moving_services<'a>(
    agreed: &'a ReplicatedState,
    catalog: &'a Catalog,
) -> impl Iterator<Item = usize> {
    agreed.state.moves.iter().filter_map(|(name, target)| {
        let service = catalog.service(name)?;
        (catalog.rm.services[service].tree.is_none() || !target.from.is_empty()).then_some(service)
    })
}

/// Ends a move once nothing more can be done for it, whatever the outcome.
fn finish_move(
    agreed: &ReplicatedState,
    catalog: &Catalog,
    snapshot: &PlanSnapshot,
) -> Option<ManagerMessage> {
    let service = moving_services(agreed, catalog)
        .find(|&service| snapshot.is_settled(Some(catalog.constraint_group(service))))?;
    let service = &catalog.rm.services[service];
    let root = &catalog.rm.resources[service.resources.start].name;
    let owner = agreed.state.running.keys().find(|instance| instance.resource == *root);
    let stays = owner.filter(|_| service.tree.is_some()).map(|instance| instance.node);
    Some(ManagerMessage::MoveFinished {
        generation: agreed.generation,
        service: service.name.clone(),
        pin_to: stays,
    })
}

/// Drops the state for names that are no longer configured, so that it cannot affect a future service or resource with the same
/// name.
fn prune_unconfigured(
    agreed: &ReplicatedState,
    catalog: &Catalog,
    snapshot: &PlanSnapshot,
) -> Option<ManagerMessage> {
    if catalog.config_error.is_some() || !snapshot.is_settled(None) {
        return None;
    }
    let unconfigured: BTreeSet<&String> =
        agreed.names().filter(|name| catalog.resource(name).or(catalog.service(name)).is_none()).collect();
    let mut bytes = 0;
    let fits = |name: &&String| {
        bytes += name.len() + ORDER_BYTES;
        bytes < BATCH_BYTES_MAX
    };
    let names: Vec<String> = unconfigured.into_iter().take_while(fits).cloned().collect();
    (!names.is_empty()).then_some(ManagerMessage::Purge { generation: agreed.generation, names })
}
