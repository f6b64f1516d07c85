//! One node's half of a live migration. To the replicated state, the source's half is a stop, and the target's half is a start.
//!
//! ```text
//!   target:  probe, update ledger ─Ready─┐                  ┌─▶ migrate_from ─Done─┐
//!   source:                              └─▶ migrate_to ─Sent                      └─▶ stop
//! ```
//!
//! Once `migrate_to` has begun, the source always stops the resource. If the migration does not complete, the target reports that
//! the resource may be running on it and must be restarted. The target stops it only after the source has, because an interrupted
//! migration could otherwise still arrive.

use base::{Mono, NodeId};
use ha_conf::rm::{OnFail, Operation, Role};

use super::results::agent_failure;
use super::{InstanceSlot, PendingOrder, RunningAgent, Worker, WorkerContext, probe_message};
use crate::manager::actions::ManagerOutbox;
use crate::manager::agent::{AgentOutcome, OcfCode};
use crate::manager::catalog::Catalog;
use crate::manager::extension::{Extension, MigrationSignal};
use crate::manager::instance_key::InstanceKey;
use crate::manager::persisted::LedgerEntry;
use crate::manager::planner_input::after;
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::wire::{AdminChange, AgentFailure, ManagerMessage, NO_TICKET};

#[derive(Clone, Copy, PartialEq, Eq)]
enum MigrationPhase {
    /// The target may probe the resource.
    Preparing,
    Probing,
    /// The target waits for `Sent`.
    Expecting,
    /// The target may call `migrate_from`.
    Arrived,
    /// The source waits for `Ready`.
    AwaitingTarget,
    /// The source may call `migrate_to`.
    Cleared,
    Sending,
    /// The source waits for the target to finish.
    Sent,
}

#[derive(Clone, Copy)]
pub(super) struct Migration {
    peer: NodeId,
    phase: MigrationPhase,
}

impl Migration {
    /// Whether this node can still withdraw without consequences.
    pub fn can_cancel(self) -> bool {
        matches!(
            self.phase,
            MigrationPhase::Preparing
                | MigrationPhase::Probing
                | MigrationPhase::AwaitingTarget
                | MigrationPhase::Cleared
        )
    }
}

/// Keeps the target of an interrupted migration from stopping or probing the resource while the resource may still arrive.
#[derive(Clone, Copy)]
pub(super) struct MigrationHold {
    source: NodeId,
    /// The time by which the source's agents have finished or timed out.
    pub until: Mono,
}

impl MigrationHold {
    fn new(key: &InstanceKey, source: NodeId, (now, catalog): (Mono, &Catalog)) -> MigrationHold {
        let timeouts =
            [Operation::MigrateTo, Operation::Stop].map(|one| catalog.timeout_ms(&key.resource, one));
        MigrationHold { source, until: after(now, timeouts[0].saturating_add(timeouts[1])) }
    }
}

/// Returns another node that may still be sending the resource: one that is stopping it, or that has failed and is not fenced yet.
fn possible_source(
    key: &InstanceKey,
    me: NodeId,
    replicated: &ReplicatedState,
    catalog: &Catalog,
) -> Option<NodeId> {
    catalog.resource(&key.resource).filter(|&resource| catalog.rm.migrates(resource))?;
    let mut others = replicated.instances_of(&key.resource).map(|(one, _)| one).filter(|one| one.node != me);
    let source = others.find(|one| {
        replicated.in_flight.get(*one) == Some(&Operation::Stop) || replicated.member(one.node).is_none()
    })?;

    Some(source.node)
}

/// Tells the group that this node will not carry out its half.
pub(crate) fn decline_migration(key: &InstanceKey, outbox: &mut ManagerOutbox) {
    outbox.broadcast_extension(Extension::Migration(key.clone(), MigrationSignal::Cancelled));
    outbox.broadcast(ManagerMessage::Declined(key.clone()));
}

/// Reports a failed migration as a failed monitor, because a failed stop causes a fence, and a failed start causes a ban. Returns
/// `None` if the agent has no migration actions, or if the monitor's `on-fail` policy would do more than restart the resource.
fn migration_failure(key: &InstanceKey, result: &AgentFailure, catalog: &Catalog) -> Option<AgentFailure> {
    let on_fail =
        catalog.rm.resources[catalog.resource(&key.resource)?].on_fail(Operation::Monitor, Role::Started);
    if result.code == OcfCode::Unimplemented || !matches!(on_fail, OnFail::Restart | OnFail::Ignore) {
        return None;
    }

    let reason =
        format!("{} failed ({}) {}", result.operation.as_str(), result.code.description(), result.reason);
    let reason = AgentOutcome::because(OcfCode::Error, &reason).reason;
    Some(AgentFailure { operation: Operation::Monitor, code: OcfCode::Error, reason, ..result.clone() })
}

impl InstanceSlot {
    pub(super) fn cancel_migration(&mut self, key: &InstanceKey, outbox: &mut ManagerOutbox) {
        self.migration = None;
        self.order = None;
        decline_migration(key, outbox);
    }

    /// Turns the source's half into a stop that cannot be declined.
    fn stop_after_migration(&mut self) {
        self.migration = None;
        self.order = Some(PendingOrder { operation: Operation::Stop, version: None });
    }
}

impl Worker {
    /// Accepts this node's half of a migration. `order` is a stop on the source, and a start on the target.
    pub fn order_migration(
        &mut self,
        key: InstanceKey,
        order: PendingOrder,
        peer: NodeId,
        outbox: &mut ManagerOutbox,
    ) {
        let is_source = order.operation == Operation::Stop;
        let phase = if is_source { MigrationPhase::AwaitingTarget } else { MigrationPhase::Preparing };
        self.order(key.clone(), order, outbox);
        self.slots.entry(key).or_default().migration = Some(Migration { peer, phase });
    }

    pub fn on_migration_signal(
        &mut self,
        from: NodeId,
        key: &InstanceKey,
        signal: MigrationSignal,
        outbox: &mut ManagerOutbox,
    ) {
        let Some(slot) = self.slots.get_mut(key) else { return };
        let Some(migration) = slot.migration.as_mut().filter(|migration| migration.peer == from) else {
            return;
        };

        match (migration.phase, signal) {
            (MigrationPhase::AwaitingTarget, MigrationSignal::Ready) => {
                migration.phase = MigrationPhase::Cleared;
            }
            (MigrationPhase::Expecting, MigrationSignal::Sent) => migration.phase = MigrationPhase::Arrived,
            (MigrationPhase::Expecting, MigrationSignal::Cancelled) => {
                slot.entry = None;
                self.is_ledger_dirty = true;
                slot.cancel_migration(key, outbox);
            }
            _ => {}
        }
    }

    /// Continues or ends the migrations whose other half has ended. Without `replicated`, ends all migrations, because the peers can
    /// no longer be reached.
    pub fn review_migrations(
        &mut self,
        replicated: Option<&ReplicatedState>,
        (now, catalog): (Mono, &Catalog),
        outbox: &mut ManagerOutbox,
    ) {
        for (key, slot) in &mut self.slots {
            if let Some(replicated) = replicated
                && std::mem::take(&mut slot.may_be_arriving)
                && slot.entry.is_some()
            {
                let source = possible_source(key, self.me, replicated, catalog);
                slot.hold = source.map(|source| MigrationHold::new(key, source, (now, catalog)));
            }

            if let Some(migration @ Migration { peer, phase }) = slot.migration
                && replicated.is_none_or(|replicated| !replicated.in_flight.contains_key(&key.on(peer)))
            {
                match phase {
                    _ if migration.can_cancel() => slot.cancel_migration(key, outbox),
                    MigrationPhase::Arrived | MigrationPhase::Sending if replicated.is_some() => {}
                    MigrationPhase::Sending | MigrationPhase::Sent => slot.stop_after_migration(),
                    _ => {
                        slot.hold = (phase == MigrationPhase::Expecting)
                            .then(|| MigrationHold::new(key, peer, (now, catalog)));
                        request_restart(slot, key, self.me, None, outbox);
                    }
                }
            }

            slot.hold.take_if(|hold| {
                hold.until <= now
                    || replicated.is_some_and(|replicated| replicated.is_known_stopped(&key.on(hold.source)))
            });
        }
    }

    /// Performs the next step of a migration, and returns the agent to run for it.
    pub(super) fn next_migration_step(
        &mut self,
        key: &InstanceKey,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) -> Option<RunningAgent> {
        let catalog = context.catalog;
        let slot = self.slots.get_mut(key)?;
        let (Migration { peer, phase }, order) = slot.migration.zip(slot.order)?;
        if !matches!(phase, MigrationPhase::Preparing | MigrationPhase::Cleared | MigrationPhase::Arrived) {
            return None;
        }

        if !context.has_lease {
            self.deadline = self.deadline.min(context.now + super::LEASE_POLL_INTERVAL);
            return None;
        }

        let is_valid = order.version == Some(catalog.version) && slot.agent_failure.is_none();
        let (operation, nodes, entry) = match (phase, &mut slot.entry, catalog.agent_spec(key, self.me)) {
            (MigrationPhase::Preparing, None, Some(spec)) if is_valid => {
                slot.migration = Some(Migration { peer, phase: MigrationPhase::Probing });
                return Some(RunningAgent {
                    order: Some(order),
                    ..RunningAgent::new(spec, Operation::Monitor, context.now)
                });
            }
            (MigrationPhase::Cleared, Some(entry), _) if is_valid => {
                slot.migration = Some(Migration { peer, phase: MigrationPhase::Sending });
                (Operation::MigrateTo, [self.me, peer], entry)
            }
            (MigrationPhase::Arrived, Some(entry), _) => {
                slot.migration = None;
                slot.order = None;
                (Operation::MigrateFrom, [peer, self.me], entry)
            }
            _ => {
                slot.cancel_migration(key, outbox);
                return None;
            }
        };

        entry.is_incomplete = true;
        self.is_ledger_dirty = true;

        let meta = ["migrate_source", "migrate_target"].into_iter().zip(nodes);
        Some(RunningAgent {
            order: Some(order),
            meta: meta.map(|(name, node)| (name.to_owned(), catalog.node_name(node))).collect(),
            ..RunningAgent::new(entry.spec.clone(), operation, context.now)
        })
    }

    /// Handles the target's probe, which shows that its agent works. Otherwise, the target could not stop a resource that arrives. A
    /// failed probe counts as a failed start, and leaves the source untouched.
    pub(super) fn handle_target_probe(
        &mut self,
        key: &InstanceKey,
        run: RunningAgent,
        outcome: &AgentOutcome,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let serial = self.next_serial();
        let Some(slot) = self.slots.get_mut(key) else { return };
        let Some(migration) =
            slot.migration.as_mut().filter(|migration| migration.phase == MigrationPhase::Probing)
        else {
            return;
        };

        let spec = run.spec.clone();
        slot.entry = Some(LedgerEntry {
            spec,
            role: Role::Started,
            is_started_by_manager: true,
            is_incomplete: true,
            serial,
        });

        self.is_ledger_dirty = true;
        if outcome.code == OcfCode::NotRunning {
            migration.phase = MigrationPhase::Expecting;
            return outbox.broadcast_extension(Extension::Migration(key.clone(), MigrationSignal::Ready));
        }

        slot.migration = None;
        slot.order = None;

        let outcome = match outcome.code {
            OcfCode::Ok => {
                &AgentOutcome::because(OcfCode::Error, "it is already running on the target of its migration")
            }
            _ => outcome,
        };

        self.handle_order_result(
            key,
            &RunningAgent { operation: Operation::Start, ..run },
            outcome,
            context,
            outbox,
        );
    }

    /// Handles the result of `migrate_to`, or a failure of `migrate_from`.
    pub(super) fn handle_migration_result(
        &mut self,
        key: &InstanceKey,
        run: &RunningAgent,
        outcome: &AgentOutcome,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let result = agent_failure(run, outcome, context.now);
        self.report_result(key, &result, OcfCode::Ok, context, outbox);

        let Some(slot) = self.slots.get_mut(key) else { return };
        let failure = migration_failure(key, &result, context.catalog);

        if run.operation == Operation::MigrateFrom {
            request_restart(slot, key, self.me, failure, outbox);
        } else if outcome.code == OcfCode::Ok {
            for migration in slot.migration.iter_mut() {
                migration.phase = MigrationPhase::Sent;
            }
            outbox.broadcast_extension(Extension::Migration(key.clone(), MigrationSignal::Sent));
        } else {
            if let Some(agent_failure) = failure {
                let key = key.clone();
                let digest = run.spec.digest;
                outbox.broadcast(ManagerMessage::Failed { key, digest, agent_failure });
            }
            slot.stop_after_migration();
        }
    }
}

/// Ends the target's half unsuccessfully. The resource is restarted whatever its `on-fail` policy is, on this node if possible.
fn request_restart(
    slot: &mut InstanceSlot,
    key: &InstanceKey,
    me: NodeId,
    failure: Option<AgentFailure>,
    outbox: &mut ManagerOutbox,
) {
    slot.migration = None;
    slot.order.take_if(|order| order.version.is_some());

    if let Some(entry) = &slot.entry {
        outbox.broadcast(probe_message(key, Some(entry)));
        let service = entry.spec.service.clone();
        let resource = key.resource.clone();
        let change = AdminChange::Restart { service, resource, pin_to: Some(me) };

        outbox.broadcast(ManagerMessage::AdminCommand { ticket: NO_TICKET, change });
        if let Some(agent_failure) = failure.clone() {
            outbox.broadcast(ManagerMessage::Failed {
                key: key.clone(),
                digest: entry.spec.digest,
                agent_failure,
            });
        }

        // If this node is evicted before the messages are delivered, it reports this failure when it rejoins.
        slot.agent_failure = failure.or(Some(AgentFailure::interrupted("the migration was interrupted")));
    }

    outbox.broadcast(ManagerMessage::Declined(key.clone()));
}
