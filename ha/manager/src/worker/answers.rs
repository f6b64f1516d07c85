//! Interprets the results of agents.

use std::time::Duration;

use base::Mono;
use ha_conf::rm::{Operation, Role};

use super::{Around, Running, Slot, Worker, found};
use crate::acts::{Out, Ticket};
use crate::agent::{Code, Outcome};
use crate::event::{Event, Level};
use crate::stored::Entry;
use crate::view::after;
use crate::wire::{Key, Message, Trouble};

/// The number of consecutive monitor timeouts that is needed for a failure.
const LATE_MAX: u32 = 3;
/// How long those timeouts must also have lasted.
const SILENCE: Duration = Duration::from_secs(60);
/// Replaces `SILENCE` on a host under CPU, memory or I/O pressure.
const SILENCE_UNDER_STRAIN: Duration = Duration::from_secs(300);

/// Whether the agent failed before it could inspect or change the resource.
fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidParameter
            | Code::Unimplemented
            | Code::NoPermission
            | Code::NotInstalled
            | Code::NotConfigured
    )
}

/// Returns the role in which a monitor found the instance healthy.
fn role_of(code: Code) -> Option<Role> {
    match code {
        Code::Ok | Code::Degraded => Some(Role::Started),
        Code::Promoted | Code::PromotedDegraded => Some(Role::Promoted),
        _ => None,
    }
}

fn trouble(run: &Running, outcome: &Outcome, now: Mono) -> Trouble {
    Trouble {
        operation: run.order.map_or(Operation::Monitor, |order| order.operation),
        code: outcome.code,
        reason: Outcome::because(outcome.code, &outcome.reason).reason,
        interval_ms: run.interval_ms,
        took_ms: now.since(run.since).as_millis().try_into().unwrap_or(u64::MAX),
    }
}

impl Worker {
    /// Handles an agent's result.
    pub fn answered(
        &mut self,
        ticket: Ticket,
        outcome: &Outcome,
        is_strained: bool,
        around: &Around,
        out: &mut Out,
    ) {
        let Some(key) = self.tickets.remove(&ticket) else { return };
        let Some(run) = self.slots.get_mut(&key).and_then(|slot| slot.run.take()) else { return };
        if let Some(score) = outcome.promotion {
            self.set_score(&run.job.service, score, out);
        }
        match run.order {
            Some(_) => self.changed(&key, &run, outcome, around, out),
            None if run.is_void => {}
            None if self.is_patient(&key, &run, outcome, is_strained, around, out) => {}
            None if run.interval_ms == 0 => self.probed(&key, &run, outcome, around, out),
            None => self.monitored(&key, &run, outcome, around, out),
        }
    }

    fn tell(&self, key: &Key, what: &Trouble, expected: Code, around: &Around, out: &mut Out) {
        let Trouble { operation, code, reason, interval_ms, took_ms } = what.clone();
        let (resource, node) = (key.resource.clone(), around.catalog.node_name(self.me));
        out.tell(Event::Result { resource, node, operation, interval_ms, code, expected, reason, took_ms });
    }

    pub(super) fn changed(
        &mut self,
        key: &Key,
        run: &Running,
        outcome: &Outcome,
        around: &Around,
        out: &mut Out,
    ) {
        let (what, digest) = (trouble(run, outcome, around.now), run.job.digest);
        let (Some(order), Some(slot)) = (run.order, self.slots.get_mut(key)) else { return };
        // A mistake in a parameter is no reason to fence one node after another.
        let never_ran =
            slot.trouble.as_ref().is_some_and(|t| t.operation == Operation::Start && is_refusal(t.code));
        let is_success = match (order.operation, outcome.code) {
            (_, Code::Ok) => true,
            (Operation::Stop, code) => code == Code::NotRunning || never_ran && is_refusal(code),
            _ => false,
        };
        (slot.due, slot.late) = (Mono::ZERO, None);
        self.is_changed = true;
        self.ended.push((key.clone(), order, is_success));
        if !is_success {
            slot.trouble = Some(what.clone());
            self.tell(key, &what, Code::Ok, around, out);
            return out.say(Message::Failed { key: key.clone(), digest, trouble: what });
        }
        match (order.operation, &mut slot.entry) {
            (Operation::Stop, _) => {
                (slot.entry, slot.trouble) = (None, None);
                if around.catalog.digest(&key.resource).is_some_and(|new| new != digest) {
                    // The resource has not been probed here with its new parameters, and must not start elsewhere until it has.
                    slot.known = None;
                    out.say(Message::Probing);
                }
            }
            (Operation::Demote, Some(entry)) => (entry.role, entry.is_torn) = (Role::Started, false),
            (_, Some(entry)) => (entry.is_torn, slot.trouble) = (false, None),
            (_, None) => {}
        }
        self.tell(key, &what, outcome.code, around, out);
        out.say(Message::Done {
            key: key.clone(),
            operation: order.operation,
            digest,
            took_ms: what.took_ms,
        });
    }

    /// Whether a probe or monitor that timed out is retried instead of counting as a failure.
    fn is_patient(
        &mut self,
        key: &Key,
        run: &Running,
        outcome: &Outcome,
        is_strained: bool,
        around: &Around,
        out: &mut Out,
    ) -> bool {
        let Some(slot) = self.slots.get_mut(key) else { return false };
        let (since, count) = slot.late.take().unwrap_or((run.since, 0));
        if outcome.code != Code::Late || slot.trouble.is_some() {
            return false;
        }
        let silence = if is_strained { SILENCE_UNDER_STRAIN } else { SILENCE };
        // Retry a probe only once, because all services wait for it.
        let is_over = if run.interval_ms == 0 {
            count > 0
        } else {
            count + 1 >= LATE_MAX && around.now.since(since) >= silence
        };
        if count == 0 {
            let line =
                format!("The monitor of {} is late; that is no failure yet, it is asked again", key.resource);
            out.tell(Event::Line(Level::Warning, line));
        }
        slot.late = (!is_over).then_some((since, count.saturating_add(1)));
        !is_over
    }

    fn probed(&mut self, key: &Key, run: &Running, outcome: &Outcome, around: &Around, out: &mut Out) {
        let serial =
            self.entries().map(|(_, entry)| entry.serial.saturating_add(1)).max().unwrap_or_default();
        let Some(slot) = self.slots.get_mut(key) else { return };
        let (what, catalog) = (trouble(run, outcome, around.now), around.catalog);
        let never_ran =
            slot.trouble.as_ref().is_some_and(|t| t.operation == Operation::Start && is_refusal(t.code));
        let is_absent = outcome.code == Code::NotRunning
            || is_refusal(outcome.code) && (slot.entry.is_none() || never_ran);
        let is_outdated = catalog.digest(&key.resource).is_some_and(|new| new != run.job.digest);
        slot.known = (!(is_absent && is_outdated))
            .then_some((run.job.digest, catalog.is_unmanaged(&key.resource, self.me)));
        (slot.trouble, slot.due) = (None, Mono::ZERO);
        if is_absent {
            if slot.entry.take().is_some() {
                self.is_changed = true;
                out.say(found(key, None));
                self.tell(key, &what, outcome.code, around, out);
            }
            return;
        }
        let well = role_of(outcome.code);
        let new = Entry { job: run.job.clone(), role: Role::Started, is_ours: false, is_torn: false, serial };
        let is_new = slot.entry.is_none();
        let entry = slot.entry.get_or_insert(new);
        entry.role =
            well.unwrap_or(if outcome.code == Code::PromotedFailed { Role::Promoted } else { entry.role });
        entry.is_torn = false;
        slot.due = after(around.now, entry.job.interval_ms(entry.role).unwrap_or_default());
        self.is_changed = true;
        out.say(found(key, Some(entry)));
        if well.is_none() {
            fail(slot, key, &what, out);
        }
        if is_new || well.is_none() || !what.reason.is_empty() {
            self.tell(key, &what, if well.is_some() { outcome.code } else { Code::NotRunning }, around, out);
        }
    }

    fn monitored(&mut self, key: &Key, run: &Running, outcome: &Outcome, around: &Around, out: &mut Out) {
        let Some(slot) = self.slots.get_mut(key) else { return };
        let Some(entry) = &mut slot.entry else { return };
        let (what, role) = (trouble(run, outcome, around.now), role_of(outcome.code));
        let expected = if entry.role == Role::Promoted { Code::Promoted } else { Code::Ok };
        slot.due = after(around.now, run.interval_ms);
        match (role == Some(entry.role), slot.trouble.is_some()) {
            (true, true) => {
                slot.trouble = None;
                out.say(Message::Well(key.clone()));
                self.tell(key, &what, outcome.code, around, out);
            }
            (false, false) => {
                if entry.role == Role::Started && (role.is_some() || outcome.code == Code::PromotedFailed) {
                    (entry.role, self.is_changed) = (Role::Promoted, true);
                    out.say(found(key, Some(entry)));
                }
                fail(slot, key, &what, out);
                self.tell(key, &what, expected, around, out);
            }
            _ => {}
        }
    }
}

fn fail(slot: &mut Slot, key: &Key, what: &Trouble, out: &mut Out) {
    slot.trouble = Some(what.clone());
    let digest = slot.entry.as_ref().map_or(0, |entry| entry.job.digest);
    out.say(Message::Failed { key: key.clone(), digest, trouble: what.clone() });
}
