//! Keeps the writes of a fenced initiator from landing after the I/O of the node that takes over.
//!
//! Power fencing does not cancel the writes that the target has already received. Three rules order such writes, provided that the
//! takeover begins more than about a second after the initiator's last packet:
//!
//! - A write holds its range lock, which delays overlapping commands from other sessions.
//! - A write can acquire its range lock late, after waiting for a rate limit, an ORDERED command, its own earlier step, or a stalled
//!   worker. So once the write holds the lock, it is submitted only if its initiator has sent something within [`SILENCE_MAX`].
//! - The range lock is local to a node. If other nodes serve the LUN too, [`target_core::scsi::shared_writes`] extends it to them.
//!
//! The kernel measures how long an initiator has been silent, because received data can wait in a socket before the worker reads it.
//! The target pings an idle initiator through its transport. The TCP acknowledgment of that ping is enough to show that the initiator is
//! running.

use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use target_core::scsi::shared_writes::SILENCE_MAX;
use target_core::scsi::{IoOp, LogicalUnit};

use super::liveness::{Liveness, PING_INTERVAL};
use super::{Executor, IdMap, Transport};

/// Once a ping has been unanswered for this long, deferred writes fail with a status that a running initiator retries. Deferred writes
/// hold their range locks, so this timeout must be well below the lease time of a quorum disk.
const PING_REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which deferred writes are retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A write that waits until its initiator is known to be running.
pub(super) struct DeferredWrite {
    pub key: usize,
    pub serial: u64,
    pub on: Option<Arc<LogicalUnit>>,
    /// `None` for [`target_core::scsi::TaskStep::Confirm`].
    pub op: Option<IoOp>,
}

/// One worker's deferred writes, by session.
pub(super) struct LateWrites<T: Transport> {
    deferred: IdMap<T::SessionId, Vec<DeferredWrite>>,
    retry_at: Option<Mono>,
}

impl<T: Transport> LateWrites<T> {
    pub(super) fn new() -> Self {
        LateWrites { deferred: IdMap::default(), retry_at: None }
    }

    pub(super) fn deadline(&self) -> Mono {
        self.retry_at.unwrap_or(Mono::NEVER)
    }

    pub(super) fn defer(&mut self, now: Mono, session: T::SessionId, write: DeferredWrite) {
        self.deferred.entry(session).or_default().push(write);
        self.retry_at.get_or_insert(now);
    }
}

impl<T: Transport> Executor<T> {
    /// Whether a write by `session` can be submitted now. It does not overtake the session's deferred writes.
    pub(super) fn may_write(&self, transport: &T, session: T::SessionId, liveness: &Liveness) -> bool {
        !self.late_writes.deferred.contains_key(&session)
            && (liveness.has_heard_within(PING_INTERVAL)
                || liveness.refresh(|| transport.silence(session)) < SILENCE_MAX)
    }

    /// Returns whether the initiator is alive, and pings it if it has been idle.
    fn probe(&mut self, transport: &mut T, session: T::SessionId) -> bool {
        let Some(liveness) = self.sessions.get(&session).map(|state| &state.owner.liveness) else {
            return false;
        };

        let silence = liveness.refresh(|| transport.silence(session));
        if liveness.start_ping(self.now, silence) {
            transport.ping(session);
        }

        silence < SILENCE_MAX
    }

    /// Retries the deferred writes, if that is due.
    pub(super) fn retry_deferred_writes(&mut self, transport: &mut T) {
        let now = self.now;
        let is_due = self.late_writes.retry_at.take_if(|at| *at <= now).is_some();
        if !is_due {
            return;
        }

        for (session, writes) in std::mem::take(&mut self.late_writes.deferred) {
            self.retry(transport, session, writes);
        }

        self.late_writes.retry_at = (!self.late_writes.deferred.is_empty()).then_some(now + RETRY_INTERVAL);
    }

    fn retry(&mut self, transport: &mut T, session: T::SessionId, mut writes: Vec<DeferredWrite>) {
        writes.retain(|write| self.tasks.get(write.key).is_some_and(|task| task.serial == write.serial));
        if writes.is_empty() {
            return;
        }

        if !self.probe(transport, session) {
            let Some(owner) = self.sessions.get(&session).map(|state| &state.owner) else {
                return self.discard(transport, writes);
            };

            let first_ping = owner.liveness.first_unanswered_ping();
            let has_timed_out = first_ping.is_some_and(|at| self.now.since(at) >= PING_REPLY_TIMEOUT);
            if has_timed_out {
                let initiator = &owner.initiator.name;
                let count = writes.len();
                tracing::warn!(%initiator, count, "initiator is not responding; delayed writes discarded");
                return self.discard(transport, writes);
            }

            self.late_writes.deferred.insert(session, writes);
            return;
        }

        let mut unserved = Vec::new();
        for write in writes {
            let Some(task) = self.tasks.get(write.key) else { continue };

            // The node's lease may have expired in the meantime.
            if !task.session_lun.unit.lu.is_served() {
                unserved.push(write);
                continue;
            }

            match write.op {
                Some(op) => self.submit(transport, write.key, write.on, op),
                None => self.confirm(transport, write.key),
            }
        }

        // Defer these last, because `may_write` refuses every write of a session that has deferred ones.
        for write in unserved {
            self.late_writes.defer(self.now, session, write);
        }
    }

    fn discard(&mut self, transport: &mut T, writes: Vec<DeferredWrite>) {
        for write in writes {
            self.discard_operation(transport, write.key);
        }
    }
}
