//! Interprets the results of agents.

use std::time::Duration;

use base::Mono;
use ha_conf::rm::{Operation, Role};

use super::{InstanceSlot, RunningAgent, Worker, WorkerContext, probe_message};
use crate::manager::actions::{ManagerOutbox, Ticket};
use crate::manager::agent::{AgentOutcome, OcfCode};
use crate::manager::event::{Level, ManagerEvent};
use crate::manager::extension::Extension;
use crate::manager::instance_key::InstanceKey;
use crate::manager::persisted::LedgerEntry;
use crate::manager::planner_input::after;
use crate::manager::wire::{AgentFailure, ManagerMessage};

/// The minimum number of consecutive monitor timeouts that counts as a failure.
const MONITOR_TIMEOUTS_MAX: u32 = 3;
/// How long monitors must keep timing out before the timeouts count as a failure.
const MONITOR_GRACE: Duration = Duration::from_secs(60);
/// Replaces `MONITOR_GRACE` on a host under CPU, memory or I/O pressure.
const LOADED_MONITOR_GRACE: Duration = Duration::from_secs(300);

/// Whether the agent failed before it could inspect or change the resource.
fn is_refusal(code: OcfCode) -> bool {
    matches!(
        code,
        OcfCode::InvalidParameter
            | OcfCode::Unimplemented
            | OcfCode::NoPermission
            | OcfCode::NotInstalled
            | OcfCode::NotConfigured
    )
}

/// Returns the role in which a monitor found the instance healthy.
fn role_of(code: OcfCode) -> Option<Role> {
    match code {
        OcfCode::Ok | OcfCode::Degraded => Some(Role::Started),
        OcfCode::Promoted | OcfCode::PromotedDegraded => Some(Role::Promoted),
        _ => None,
    }
}

pub(super) fn agent_failure(run: &RunningAgent, outcome: &AgentOutcome, now: Mono) -> AgentFailure {
    AgentFailure {
        operation: run.operation,
        code: outcome.code,
        reason: AgentOutcome::because(outcome.code, &outcome.reason).reason,
        interval_ms: run.interval_ms,
        took_ms: now.since(run.since).as_millis().try_into().unwrap_or(u64::MAX),
    }
}

impl Worker {
    pub fn on_agent_result(
        &mut self,
        ticket: Ticket,
        outcome: &AgentOutcome,
        is_overloaded: bool,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let Some(key) = self.tickets.remove(&ticket) else { return };
        let Some(run) = self.slots.get_mut(&key).and_then(|slot| slot.run.take()) else { return };

        if let Some(score) = outcome.promotion {
            self.set_score(&run.spec.service, score, outbox);
        }

        match run.order {
            Some(_) if run.operation == Operation::Monitor => {
                self.handle_target_probe(&key, run, outcome, context, outbox);
            }
            Some(_)
                if run.operation == Operation::MigrateTo
                    || run.operation == Operation::MigrateFrom && outcome.code != OcfCode::Ok =>
            {
                self.handle_migration_result(&key, &run, outcome, context, outbox);
            }
            None if run.operation == Operation::Notify => {
                // A failed notification is only logged. An agent need not implement the action at all.
                let expected =
                    if outcome.code == OcfCode::Unimplemented { outcome.code } else { OcfCode::Ok };
                self.report_result(
                    &key,
                    &agent_failure(&run, outcome, context.now),
                    expected,
                    context,
                    outbox,
                );

                outbox.broadcast_extension(Extension::Notified(key));
            }
            Some(_) => self.handle_order_result(&key, &run, outcome, context, outbox),
            None if run.is_superseded => {}
            None if self.should_retry_timeout(&key, &run, outcome, is_overloaded, context, outbox) => {}
            None if run.interval_ms == 0 => self.handle_probe_result(&key, &run, outcome, context, outbox),
            None => self.handle_monitor_result(&key, &run, outcome, context, outbox),
        }
    }

    pub(super) fn report_result(
        &self,
        key: &InstanceKey,
        result: &AgentFailure,
        expected: OcfCode,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let AgentFailure { operation, code, reason, interval_ms, took_ms } = result.clone();
        let resource = key.resource.clone();
        let node = context.catalog.node_name(self.me);
        outbox.log_event(ManagerEvent::Result {
            resource,
            node,
            operation,
            interval_ms,
            code,
            expected,
            reason,
            took_ms,
        });
    }

    pub(super) fn handle_order_result(
        &mut self,
        key: &InstanceKey,
        run: &RunningAgent,
        outcome: &AgentOutcome,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let result = agent_failure(run, outcome, context.now);
        let digest = run.spec.digest;
        let (Some(order), Some(slot)) = (run.order, self.slots.get_mut(key)) else { return };

        // If the agent refused to start the resource, a refused stop counts as a success. Otherwise, an invalid parameter would cause
        // every node to be fenced in turn.
        let never_ran = slot
            .agent_failure
            .as_ref()
            .is_some_and(|failure| failure.operation == Operation::Start && is_refusal(failure.code));

        let is_success = match (order.operation, outcome.code) {
            (_, OcfCode::Ok) => true,
            (Operation::Stop, code) => code == OcfCode::NotRunning || never_ran && is_refusal(code),
            _ => false,
        };

        slot.next_monitor_at = Mono::ZERO;
        slot.monitor_timeouts = None;
        self.is_ledger_dirty = true;
        self.finished_orders.push((key.clone(), order, is_success));

        if !is_success {
            slot.agent_failure = Some(result.clone());
            self.report_result(key, &result, OcfCode::Ok, context, outbox);
            return outbox.broadcast(ManagerMessage::Failed {
                key: key.clone(),
                digest,
                agent_failure: result,
            });
        }

        match (order.operation, &mut slot.entry) {
            (Operation::Stop, _) => {
                slot.entry = None;
                slot.agent_failure = None;

                if context.catalog.digest(&key.resource).is_some_and(|new| new != digest) {
                    // The resource must not start on another node until it has been probed on this node with its new parameters.
                    slot.probed_config = None;
                    outbox.broadcast(ManagerMessage::Probing);
                }
            }
            (Operation::Demote, Some(entry)) => (entry.role, entry.is_incomplete) = (Role::Started, false),
            (_, Some(entry)) => (entry.is_incomplete, slot.agent_failure) = (false, None),
            (_, None) => {}
        }

        self.report_result(key, &result, outcome.code, context, outbox);
        outbox.broadcast(ManagerMessage::Done {
            key: key.clone(),
            operation: order.operation,
            digest,
            took_ms: result.took_ms,
        });
    }

    /// Whether a probe or monitor that timed out is retried instead of counting as a failure.
    fn should_retry_timeout(
        &mut self,
        key: &InstanceKey,
        run: &RunningAgent,
        outcome: &AgentOutcome,
        is_overloaded: bool,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) -> bool {
        let Some(slot) = self.slots.get_mut(key) else { return false };
        let (since, count) = slot.monitor_timeouts.take().unwrap_or((run.since, 0));
        if outcome.code != OcfCode::TimedOut || slot.agent_failure.is_some() {
            return false;
        }

        let grace = if is_overloaded { LOADED_MONITOR_GRACE } else { MONITOR_GRACE };

        // Retry a probe only once, because all services wait for it.
        let is_failure = if run.interval_ms == 0 {
            count > 0
        } else {
            count + 1 >= MONITOR_TIMEOUTS_MAX && context.now.since(since) >= grace
        };

        if count == 0 {
            let line =
                format!("monitor of {} timed out; retrying before counting it as a failure", key.resource);
            outbox.log_event(ManagerEvent::Message(Level::Warning, line));
        }

        slot.monitor_timeouts = (!is_failure).then_some((since, count.saturating_add(1)));
        !is_failure
    }

    fn handle_probe_result(
        &mut self,
        key: &InstanceKey,
        run: &RunningAgent,
        outcome: &AgentOutcome,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let serial = self.next_serial();
        let Some(slot) = self.slots.get_mut(key) else { return };
        let result = agent_failure(run, outcome, context.now);
        let catalog = context.catalog;

        let never_ran = slot
            .agent_failure
            .as_ref()
            .is_some_and(|failure| failure.operation == Operation::Start && is_refusal(failure.code));

        let is_absent = outcome.code == OcfCode::NotRunning
            || is_refusal(outcome.code) && (slot.entry.is_none() || never_ran);
        let is_outdated = catalog.digest(&key.resource).is_some_and(|new| new != run.spec.digest);
        slot.probed_config = (!(is_absent && is_outdated))
            .then_some((run.spec.digest, catalog.is_unmanaged(&key.resource, self.me)));
        slot.agent_failure = None;
        slot.next_monitor_at = Mono::ZERO;

        if is_absent {
            if slot.entry.take().is_some() {
                self.is_ledger_dirty = true;
                outbox.broadcast(probe_message(key, None));
                self.report_result(key, &result, outcome.code, context, outbox);
            }
            return;
        }

        let healthy_role = role_of(outcome.code);
        let new = LedgerEntry {
            spec: run.spec.clone(),
            role: Role::Started,
            is_started_by_manager: false,
            is_incomplete: false,
            serial,
        };

        let is_new = slot.entry.is_none();
        let entry = slot.entry.get_or_insert(new);
        entry.role = healthy_role.unwrap_or(if outcome.code == OcfCode::PromotedFailed {
            Role::Promoted
        } else {
            entry.role
        });

        entry.is_incomplete = false;
        slot.next_monitor_at = after(context.now, entry.spec.interval_ms(entry.role).unwrap_or_default());
        self.is_ledger_dirty = true;
        outbox.broadcast(probe_message(key, Some(entry)));

        if healthy_role.is_none() {
            record_failure(slot, key, &result, outbox);
        }

        if is_new || healthy_role.is_none() || !result.reason.is_empty() {
            self.report_result(
                key,
                &result,
                if healthy_role.is_some() { outcome.code } else { OcfCode::NotRunning },
                context,
                outbox,
            );
        }
    }

    fn handle_monitor_result(
        &mut self,
        key: &InstanceKey,
        run: &RunningAgent,
        outcome: &AgentOutcome,
        context: &WorkerContext,
        outbox: &mut ManagerOutbox,
    ) {
        let Some(slot) = self.slots.get_mut(key) else { return };
        let Some(entry) = &mut slot.entry else { return };
        let result = agent_failure(run, outcome, context.now);
        let role = role_of(outcome.code);
        let expected = if entry.role == Role::Promoted { OcfCode::Promoted } else { OcfCode::Ok };

        slot.next_monitor_at = after(context.now, run.interval_ms);
        match (role == Some(entry.role), slot.agent_failure.is_some()) {
            (true, true) => {
                slot.agent_failure = None;
                outbox.broadcast(ManagerMessage::Recovered(key.clone()));
                self.report_result(key, &result, outcome.code, context, outbox);
            }
            (false, false) => {
                if entry.role == Role::Started && (role.is_some() || outcome.code == OcfCode::PromotedFailed)
                {
                    entry.role = Role::Promoted;
                    self.is_ledger_dirty = true;
                    outbox.broadcast(probe_message(key, Some(entry)));
                }

                record_failure(slot, key, &result, outbox);
                self.report_result(key, &result, expected, context, outbox);
            }
            _ => {}
        }
    }
}

fn record_failure(
    slot: &mut InstanceSlot,
    key: &InstanceKey,
    result: &AgentFailure,
    outbox: &mut ManagerOutbox,
) {
    slot.agent_failure = Some(result.clone());
    let digest = slot.entry.as_ref().map_or(0, |entry| entry.spec.digest);
    outbox.broadcast(ManagerMessage::Failed { key: key.clone(), digest, agent_failure: result.clone() });
}
