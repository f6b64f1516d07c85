//! Stops using a LUN or its device, because the LUN is deleted, gets another backing store, or moves to another node.

use std::sync::Arc;

use runtime::task::ReplySender;
use target_config::backend::LunHandle;

use super::{Executor, Transport};
use crate::ledger_driver::{CompletionGuard, LunOperation};

/// The requests that wait for a LUN's tasks to end.
#[derive(Default)]
pub(super) struct PendingLunCloses {
    closing_units: Vec<(LunHandle, ReplySender<()>)>,
    /// LUNs whose sessions were dropped, but whose tasks have not ended yet.
    draining_luns: Vec<(LunHandle, Arc<CompletionGuard>)>,
}

impl PendingLunCloses {
    pub fn is_closing(&self, unit: LunHandle) -> bool {
        self.closing_units.iter().any(|(closing, _)| *closing == unit)
    }
}

impl<T: Transport> Executor<T> {
    /// Closes a LUN on this worker.
    pub(super) fn close_unit(&mut self, transport: &mut T, unit: LunHandle, reply: ReplySender<()>) {
        let mut aborts = Vec::new();
        for (&id, state) in &mut self.sessions {
            let Some(at) = state.luns.iter().position(|p| p.unit.handle == unit) else { continue };
            let session_lun = state.luns.remove(at);
            session_lun.detach(state.nexus.id);
            aborts.extend(T::lun_field(session_lun.lun).map(|field| (id, field)));
        }

        for (id, field) in aborts {
            // Nothing waits for this job number: the close waits for the tasks themselves to end.
            let number = self.jobs.next_number();
            transport.abort_commands(id, field, number);
        }

        // End the background tasks too. A sanitize operation shows as failed when the LUN is reopened.
        let background = self.task_keys(|task| task.id.is_none() && task.is_on(unit));
        self.end_tasks(transport, &background);

        self.fail_copies_using(unit);
        self.closes.closing_units.push((unit, reply));
        self.finish_pending_lun_closes();
    }

    /// Completes the close of each LUN that no task on this worker uses any more.
    pub(super) fn finish_pending_lun_closes(&mut self) {
        let tasks = &self.tasks;
        self.closes.draining_luns.retain(|(unit, _)| tasks.iter().any(|(_, t)| t.is_on(*unit)));

        if self.closes.closing_units.is_empty() {
            return;
        }

        let mut waiting = std::mem::take(&mut self.closes.closing_units);
        waiting.retain(|(unit, reply)| {
            if self.tasks.iter().any(|(_, t)| t.is_on(*unit)) {
                return true;
            }

            self.channels.remove(unit);
            self.stalls.channel_closed(*unit);
            reply.send(());
            false
        });

        self.closes.closing_units.append(&mut waiting);
    }

    /// Handles a change of the LUN's backing store. Existing tasks were meant for the previous one.
    pub(super) fn reopen_unit(&mut self, unit: LunHandle) {
        self.channels.remove(&unit);
        self.stalls.channel_closed(unit);

        for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.is_on(unit)) {
            t.is_medium_gone = true;
        }

        self.fail_copies_using(unit);
    }

    /// Fails the remaining I/O of EXTENDED COPY commands that were sent to other LUNs but refer to this one.
    fn fail_copies_using(&mut self, unit: LunHandle) {
        let Some(unit) = self.units.get(unit) else { return };
        for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.names(&unit)) {
            t.is_medium_gone = true;
        }
    }

    /// Counts the LUN's own tasks, and the EXTENDED COPY commands that refer to it.
    pub(super) fn count_lun_tasks(&self, unit: LunHandle) -> usize {
        let Some(unit) = self.units.get(unit) else { return 0 };
        self.tasks.iter().filter(|(_, t)| t.is_on(unit.handle) || t.names(&unit)).count()
    }

    /// Performs an operation on behalf of the cluster, and drops `completion` once the affected tasks have ended.
    pub(super) fn execute_lun_operation(
        &mut self,
        transport: &mut T,
        unit: LunHandle,
        operation: LunOperation,
        completion: Arc<CompletionGuard>,
    ) {
        match operation {
            LunOperation::Abort(victims) => self.abort_for_cluster(transport, unit, victims, completion),
            LunOperation::DropSessions => {
                let affected =
                    self.sessions.iter().filter(|(_, s)| s.luns.iter().any(|p| p.unit.handle == unit));
                for (&id, _) in affected {
                    transport.reset_session(id);
                }

                // Include background work that outlives its command.
                let tasks = self.task_keys(|task| task.is_on(unit));
                self.end_tasks(transport, &tasks);
                self.closes.draining_luns.push((unit, completion));
                self.finish_pending_lun_closes();
            }
        }
    }
}
