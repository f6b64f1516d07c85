//! Manages the resources on this node: executes orders, and runs probes and monitors. At most one agent runs for each instance at a
//! time.

mod migration;
mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId, SharedSort};
use ha_conf::rm::{Operation, Role, Score};

pub(crate) use self::migration::decline_migration;
use self::migration::{Migration, MigrationHold};
use crate::manager::actions::{ManagerAction, ManagerOutbox, Ticket};
use crate::manager::agent::{AgentOutcome, OcfCode};
use crate::manager::api::AttributeChange;
use crate::manager::attributes::{AttributeError, AttributeTable};
use crate::manager::catalog::{AgentSpec, Catalog};
use crate::manager::extension::Extension;
use crate::manager::instance_key::InstanceKey;
use crate::manager::persisted::{Ledger, LedgerEntry};
use crate::manager::wire::{AgentFailure, ManagerMessage, ProbeResult};
use crate::planner::RunningInstance;

/// The maximum number of concurrent agents that change a resource's state.
const CONCURRENT_CHANGES_MAX: usize = 64;
/// The maximum number of concurrent probes and monitors. They have their own limit, so that hung probes and monitors cannot keep a
/// service from starting.
const CONCURRENT_MONITORS_MAX: usize = 32;
/// The delay before checking again whether the node holds a valid lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct InstanceSlot {
    /// Set if the instance is or may be running.
    entry: Option<LedgerEntry>,
    order: Option<PendingOrder>,
    run: Option<RunningAgent>,
    /// The parameter digest at the last probe, and whether the instance was unmanaged then. `None` means that the instance must
    /// be probed.
    probed_config: Option<(u32, bool)>,
    /// When the next monitor is due.
    next_monitor_at: Mono,
    /// When the current series of monitor timeouts began, and the number of timeouts in it.
    monitor_timeouts: Option<(Mono, u32)>,
    /// The failure that was last reported to the other nodes. It is cleared when the instance recovers.
    agent_failure: Option<AgentFailure>,
    /// The variables of a notification that waits to be passed to the agent.
    notification: Option<Vec<(String, String)>>,
    /// Set while `order` is one half of a migration.
    migration: Option<Migration>,
    hold: Option<MigrationHold>,
    /// Whether the previous daemon exited during a change, which may have been a migration that is still running on its source.
    may_be_arriving: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct PendingOrder {
    pub operation: Operation,
    /// The `config_version` that the order was planned with, or `None` if this node issued the order itself.
    pub version: Option<u64>,
}

struct RunningAgent {
    spec: AgentSpec,
    operation: Operation,
    /// The meta attributes that only this run receives.
    meta: Vec<(String, String)>,
    since: Mono,
    /// The order being executed, or `None` for a probe, monitor or notification.
    order: Option<PendingOrder>,
    /// The monitor interval, which is 0 for a probe.
    interval_ms: u64,
    /// Whether a new probe has been requested since this run began.
    is_superseded: bool,
}

impl RunningAgent {
    fn new(spec: AgentSpec, operation: Operation, since: Mono) -> RunningAgent {
        RunningAgent {
            spec,
            operation,
            meta: Vec::new(),
            since,
            order: None,
            interval_ms: 0,
            is_superseded: false,
        }
    }
}

/// The context for one iteration of the worker.
pub(crate) struct WorkerContext<'a> {
    pub now: Mono,
    pub has_lease: bool,
    /// The frozen services, which are not monitored.
    pub frozen: &'a BTreeSet<String>,
    pub catalog: &'a Catalog,
}

pub(crate) struct Worker {
    me: NodeId,
    slots: BTreeMap<InstanceKey, InstanceSlot>,
    scores: BTreeMap<String, Score>,
    attributes: AttributeTable,
    tickets: BTreeMap<Ticket, InstanceKey>,
    next_ticket: u64,
    /// Whether the ledger has changed since it was last written.
    is_ledger_dirty: bool,
    /// The orders that have started since the manager last collected them.
    pub started_orders: Vec<(InstanceKey, Operation)>,
    /// The orders that have finished since the manager last collected them, each with whether it succeeded.
    pub finished_orders: Vec<(InstanceKey, PendingOrder, bool)>,
    pub deadline: Mono,
}

impl InstanceSlot {
    fn is_idle(&self) -> bool {
        self.order.is_none() && self.run.as_ref().is_none_or(|run| run.operation == Operation::Monitor)
    }

    fn schedule_reprobe(&mut self) {
        self.probed_config = None;
        for run in self.run.iter_mut() {
            run.is_superseded = true;
        }
    }
}

impl Worker {
    pub fn new(me: NodeId, ledger: Ledger) -> Worker {
        let slot = |entry: LedgerEntry| {
            let agent_failure = AgentFailure::interrupted("the daemon exited before the agent succeeded");
            let (probed_config, agent_failure) =
                entry.is_incomplete.then_some(((entry.spec.digest, false), agent_failure)).unzip();
            let may_be_arriving = entry.is_incomplete;
            let entry = Some(entry);

            InstanceSlot { probed_config, agent_failure, may_be_arriving, entry, ..InstanceSlot::default() }
        };
        Worker {
            me,
            // Attributes outlive a daemon only together with the resources that maintain them.
            attributes: if ledger.is_empty() { AttributeTable::default() } else { ledger.attributes },
            slots: ledger.entries.into_iter().map(|(key, entry)| (key, slot(entry))).collect(),
            scores: ledger.scores,
            tickets: BTreeMap::new(),
            next_ticket: 0,
            is_ledger_dirty: false,
            started_orders: Vec::new(),
            finished_orders: Vec::new(),
            deadline: Mono::NEVER,
        }
    }

    pub fn entries(&self) -> impl Iterator<Item = (&InstanceKey, &LedgerEntry)> {
        self.slots.iter().filter_map(|(key, slot)| Some((key, slot.entry.as_ref()?)))
    }

    /// Whether the instance is running and its last change succeeded.
    pub fn is_up(&self, key: &InstanceKey) -> bool {
        self.slots.get(key).and_then(|slot| slot.entry.as_ref()).is_some_and(|entry| !entry.is_incomplete)
    }

    /// Returns the running instances for a node-local plan, in which a failed stop is retried.
    pub fn running_instances(&self) -> impl Iterator<Item = (&InstanceKey, RunningInstance)> {
        self.slots.iter().filter_map(|(key, slot)| {
            let entry = slot.entry.as_ref()?;
            let is_stuck = |agent_failure: &&AgentFailure| {
                matches!(agent_failure.operation, Operation::Demote | Operation::Stop)
            };
            let failed =
                slot.agent_failure.as_ref().filter(is_stuck).map(|_| (Operation::Demote, entry.role));

            Some((key, RunningInstance { role: entry.role, failed, serial: entry.serial, flaw: None }))
        })
    }

    /// Whether no order is queued or running.
    pub fn is_idle(&self) -> bool {
        self.slots.values().all(InstanceSlot::is_idle)
    }

    /// Whether an order that this node issued itself is queued or running.
    pub fn has_local_orders(&self) -> bool {
        let orders =
            |slot: &InstanceSlot| slot.order.into_iter().chain(slot.run.as_ref().and_then(|run| run.order));
        self.slots.values().flat_map(orders).any(|order| order.version.is_none())
    }

    /// Whether all instances have been probed.
    pub fn is_fully_probed(&self) -> bool {
        self.slots.values().all(|slot| slot.probed_config.is_some())
    }

    pub fn configure(&mut self, catalog: &Catalog) {
        for key in catalog.keys() {
            _ = self.slots.entry(key).or_default();
        }

        for (key, slot) in &mut self.slots {
            let spec = catalog.agent_spec(key, self.me);
            let is_unmanaged = catalog.is_unmanaged(&key.resource, self.me);

            if let Some((entry, spec)) = slot.entry.as_mut().zip(spec.as_ref()) {
                let before = entry.spec.clone();
                if entry.spec.digest == spec.digest {
                    entry.spec = spec.clone();
                } else {
                    entry.spec.copy_timings_from(spec);
                }

                if entry.spec != before {
                    self.is_ledger_dirty = true;
                    slot.next_monitor_at = Mono::ZERO;
                }
            }

            let digest =
                slot.entry.as_ref().map(|entry| &entry.spec).or(spec.as_ref()).map(|spec| spec.digest);

            match &mut slot.probed_config {
                Some((probed_digest, was_unmanaged))
                    if Some(*probed_digest) == digest && (is_unmanaged || !*was_unmanaged) =>
                {
                    *was_unmanaged = is_unmanaged;
                }
                _ => slot.schedule_reprobe(),
            }
        }

        let is_unconfigured =
            |service: &String| catalog.config_error.is_none() && catalog.service(service).is_none();
        self.scores.retain(|service, _| !is_unconfigured(service));
    }

    /// Schedules the matching resources to be probed again.
    pub fn schedule_reprobe(&mut self, matches: impl Fn(&String) -> bool) {
        for (_, slot) in self.slots.iter_mut().filter(|(key, _)| matches(&key.resource)) {
            slot.schedule_reprobe();
        }
    }

    /// Reports the complete local state to a group that knows nothing about this node.
    pub fn report(&self, outbox: &mut ManagerOutbox) {
        self.publish_attributes(outbox);
        for (key, slot) in self.slots.iter().filter(|(_, slot)| slot.probed_config.is_some()) {
            let Some(entry) = &slot.entry else { continue };
            outbox.broadcast(probe_message(key, Some(entry)));

            if let Some(agent_failure) = &slot.agent_failure {
                // A failed stop has already caused its fence, so report it as a failed monitor.
                let agent_failure = AgentFailure { operation: Operation::Monitor, ..agent_failure.clone() };
                outbox.broadcast(ManagerMessage::Failed {
                    key: key.clone(),
                    digest: entry.spec.digest,
                    agent_failure,
                });
            }
        }

        for (service, score) in &self.scores {
            outbox.broadcast(ManagerMessage::Score { service: service.clone(), score: Some(*score) });
        }
    }

    pub fn order(&mut self, key: InstanceKey, order: PendingOrder, outbox: &mut ManagerOutbox) {
        let slot = self.slots.entry(key.clone()).or_default();
        if slot.order.replace(order).is_some_and(|earlier| earlier.version.is_some()) {
            outbox.broadcast(ManagerMessage::Declined(key));
        }
    }

    /// Declines the coordinator's orders and notifications that have not started.
    pub fn decline(&mut self, outbox: &mut ManagerOutbox) {
        for (key, slot) in &mut self.slots {
            if slot.notification.take().is_some() {
                outbox.broadcast_extension(Extension::Notified(key.clone()));
            }
            match slot.migration {
                Some(migration) if migration.can_cancel() => slot.cancel_migration(key, outbox),
                None if slot.order.take_if(|order| order.version.is_some()).is_some() => {
                    outbox.broadcast(ManagerMessage::Declined(key.clone()));
                }
                _ => {}
            }
        }
    }

    /// Queues a notification with these variables for an instance.
    pub fn notify(&mut self, key: InstanceKey, variables: Vec<(String, String)>, outbox: &mut ManagerOutbox) {
        match self.slots.get_mut(&key) {
            Some(slot) => slot.notification = Some(variables),
            None => outbox.broadcast_extension(Extension::Notified(key)),
        }
    }

    pub fn attributes(&self) -> &AttributeTable {
        &self.attributes
    }

    fn publish_attributes(&self, outbox: &mut ManagerOutbox) {
        outbox.broadcast_extension(Extension::Attributes(self.attributes.clone()));
    }

    pub fn change_attribute(
        &mut self,
        name: &str,
        change: &AttributeChange,
        outbox: &mut ManagerOutbox,
    ) -> Result<(), AttributeError> {
        if self.attributes.change(name, change)? {
            self.is_ledger_dirty = true;
            self.publish_attributes(outbox);
        }
        Ok(())
    }

    /// Drops the attributes, because the node has left the group.
    pub fn clear_attributes(&mut self) {
        self.is_ledger_dirty |= !std::mem::take(&mut self.attributes).is_empty();
    }

    /// Returns the position in the start order for the next instance.
    fn next_serial(&self) -> u64 {
        self.entries().map(|(_, entry)| entry.serial.saturating_add(1)).max().unwrap_or_default()
    }

    pub fn score(&self, service: &str) -> Option<Score> {
        self.scores.get(service).copied()
    }

    pub fn set_score(&mut self, service: &str, score: Score, outbox: &mut ManagerOutbox) {
        let score = (score != Score::NEVER).then_some(score);
        if self.score(service) != score {
            match score {
                Some(score) => self.scores.insert(service.to_owned(), score),
                None => self.scores.remove(service),
            };

            self.is_ledger_dirty = true;
            outbox.broadcast(ManagerMessage::Score { service: service.to_owned(), score });
        }
    }

    /// Starts all agents that are ready to run.
    pub fn start_ready_agents(&mut self, context: &WorkerContext, outbox: &mut ManagerOutbox) {
        let catalog = context.catalog;
        self.slots.retain(|key, slot| {
            slot.entry.is_some()
                || slot.order.is_some()
                || slot.run.is_some()
                || slot.notification.is_some()
                || catalog.has(key)
        });

        let changes = self
            .slots
            .values()
            .filter(|slot| slot.run.as_ref().is_some_and(|run| run.operation != Operation::Monitor))
            .count();

        let mut capacity = [
            CONCURRENT_CHANGES_MAX.saturating_sub(changes),
            CONCURRENT_MONITORS_MAX.saturating_sub(self.tickets.len() - changes),
        ];

        let has_work = |slot: &InstanceSlot| {
            slot.order.is_some()
                || slot.notification.is_some()
                || slot.probed_config.is_none()
                || slot.entry.is_some()
        };

        let mut available: Vec<_> =
            self.slots.iter().filter(|(_, slot)| slot.run.is_none() && has_work(slot)).collect();

        // Run probes first, because everything waits for them. Then run monitors in order of their due times, so that a monitor that
        // is always due cannot starve the others.
        available.shared_sort_by_key(|(_, slot)| (slot.probed_config.is_some(), slot.next_monitor_at));
        let available: Vec<InstanceKey> = available.into_iter().map(|(key, _)| key.clone()).collect();
        let mut calls = Vec::new();
        self.deadline = Mono::NEVER;

        for key in available {
            let slot = &self.slots[&key];
            let is_monitor = slot.order.is_none() && slot.notification.is_none();
            if capacity[usize::from(is_monitor)] == 0 {
                continue;
            }

            if let Some((run, slot)) = self.next_agent(&key, context, outbox).zip(self.slots.get_mut(&key)) {
                let mut call = run.spec.build_call(&key, run.operation, run.interval_ms, catalog);
                call.meta.extend(run.meta.iter().cloned());
                self.next_ticket += 1;
                calls.push(ManagerAction::Run(Ticket(self.next_ticket), call));
                slot.run = Some(run);
                self.tickets.insert(Ticket(self.next_ticket), key);
                capacity[usize::from(is_monitor)] -= 1;
            }
        }

        if std::mem::take(&mut self.is_ledger_dirty) {
            let entries = self.entries().map(|(key, entry)| (key.clone(), entry.clone())).collect();
            let scores = self.scores.clone();
            let attributes = self.attributes.clone();
            outbox.actions.push(ManagerAction::SaveLedger(Ledger { entries, scores, attributes }));
        }

        outbox.actions.extend(calls);
    }

    fn next_agent(
        &mut self,
        key: &InstanceKey,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) -> Option<RunningAgent> {
        let slot = self.slots.get_mut(key)?;
        if let Some(meta) = slot.notification.take() {
            match &slot.entry {
                Some(entry) => {
                    return Some(RunningAgent {
                        meta,
                        ..RunningAgent::new(entry.spec.clone(), Operation::Notify, context.now)
                    });
                }
                None => outbox.broadcast_extension(Extension::Notified(key.clone())),
            }
        }

        match (slot.hold, slot.migration, slot.order) {
            (Some(hold), ..) => {
                self.deadline = self.deadline.min(hold.until);
                None
            }
            (None, Some(_), _) => self.next_migration_step(key, context, outbox),
            (None, None, Some(_)) => self.next_change(key, context, outbox),
            (None, None, None) => self.next_monitor(key, context),
        }
    }

    fn next_monitor(&mut self, key: &InstanceKey, context: &WorkerContext) -> Option<RunningAgent> {
        let slot = &self.slots[key];
        let running = |spec, interval_ms| RunningAgent {
            interval_ms,
            ..RunningAgent::new(spec, Operation::Monitor, context.now)
        };

        if slot.probed_config.is_none() {
            let spec = slot.entry.as_ref().map(|entry| entry.spec.clone());
            return Some(running(spec.or_else(|| context.catalog.agent_spec(key, self.me))?, 0));
        }

        let entry = slot.entry.as_ref().filter(|entry| !entry.is_incomplete)?;
        let is_monitored =
            !context.frozen.contains(&entry.spec.service) && !context.catalog.is_in_maintenance(self.me);
        let interval_ms = entry.spec.interval_ms(entry.role).filter(|_| is_monitored)?;

        if slot.next_monitor_at > context.now {
            self.deadline = self.deadline.min(slot.next_monitor_at);
            return None;
        }

        Some(running(entry.spec.clone(), interval_ms))
    }

    fn next_change(
        &mut self,
        key: &InstanceKey,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) -> Option<RunningAgent> {
        let catalog = context.catalog;
        let slot = &self.slots[key];
        let order = slot.order?;
        let needs_lease = matches!(order.operation, Operation::Start | Operation::Promote);
        if needs_lease && !context.has_lease {
            self.deadline = self.deadline.min(context.now + LEASE_POLL_INTERVAL);
            return None;
        }

        let spec = slot.entry.as_ref().map(|entry| entry.spec.clone());
        let spec =
            spec.or_else(|| catalog.agent_spec(key, self.me).filter(|_| order.operation == Operation::Start));
        let sharers: Vec<&InstanceSlot> =
            spec.as_ref().map_or(Vec::new(), |spec| self.sharers(key, spec).collect());
        if sharers.iter().any(|other| other.run.as_ref().is_some_and(|run| run.order.is_some())) {
            return None;
        }

        let is_still_shared = order.operation == Operation::Stop && !sharers.is_empty();
        let serial = self.next_serial();
        let slot = self.slots.get_mut(key)?;
        slot.order = None;

        let Some(spec) = spec.filter(|_| order.version.is_none_or(|version| version == catalog.version))
        else {
            if order.version.is_some() {
                outbox.broadcast(ManagerMessage::Declined(key.clone()));
            }

            self.finished_orders.push((key.clone(), order, order.version.is_none()));
            self.deadline = context.now;
            return None;
        };

        let new = LedgerEntry {
            spec: spec.clone(),
            role: Role::Started,
            is_started_by_manager: true,
            is_incomplete: true,
            serial,
        };

        let entry = slot.entry.get_or_insert(new);
        entry.is_incomplete = true;

        if order.operation == Operation::Promote {
            entry.role = Role::Promoted;
        }

        self.is_ledger_dirty = true;
        self.started_orders.push((key.clone(), order.operation));

        let run =
            RunningAgent { order: Some(order), ..RunningAgent::new(spec, order.operation, context.now) };
        if is_still_shared {
            self.handle_order_result(
                key,
                &run,
                &AgentOutcome::because(OcfCode::Ok, "still in use by another service"),
                context,
                outbox,
            );

            self.deadline = context.now;
            return None;
        }

        Some(run)
    }

    /// Returns the other services' instances of the same shared rgmanager resource.
    fn sharers<'a>(
        &'a self,
        key: &'a InstanceKey,
        spec: &'a AgentSpec,
    ) -> impl Iterator<Item = &'a InstanceSlot> {
        let others = spec.shared.iter().flat_map(|_| &self.slots).filter(move |(other, _)| *other != key);
        others
            .map(|(_, slot)| slot)
            .filter(|slot| slot.entry.as_ref().is_some_and(|entry| entry.spec.shared == spec.shared))
    }

    /// Assigns shared resources to services after probing. Probes find a shared resource once for each service that uses it, but it
    /// belongs only to the services that are running.
    pub fn assign_shared_resources(&mut self, outbox: &mut ManagerOutbox) {
        let has_root =
            |entry: &LedgerEntry| self.is_up(&InstanceKey { resource: entry.spec.root.clone(), number: 0 });
        let belongs_to_other_service = |(key, entry): &(&InstanceKey, &LedgerEntry)| {
            !entry.is_started_by_manager
                && !has_root(entry)
                && self.slots[*key].is_idle()
                && self.sharers(key, &entry.spec).filter_map(|slot| slot.entry.as_ref()).any(has_root)
        };

        let keys: Vec<InstanceKey> =
            self.entries().filter(belongs_to_other_service).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.slots.entry(key.clone()).and_modify(|slot| (slot.entry, slot.agent_failure) = (None, None));
            self.is_ledger_dirty = true;
            outbox.broadcast(probe_message(&key, None));
        }
    }
}

fn probe_message(key: &InstanceKey, entry: Option<&LedgerEntry>) -> ManagerMessage {
    let probe_result = |entry: &LedgerEntry| ProbeResult {
        role: entry.role,
        digest: entry.spec.digest,
        is_started_by_manager: entry.is_started_by_manager,
        serial: entry.serial,
    };
    ManagerMessage::InstanceProbed { key: key.clone(), probe_result: entry.map(probe_result) }
}
