//! Ends this executor's tasks without a reply. A request in the kernel cannot be cancelled, so its task ends only after it.

use super::session::SessionOwner;
use super::violations::{TASK_EXISTS, check, required};
use super::{Executor, Transport};

impl<T: Transport> Executor<T> {
    /// Aborts a task. A request in the kernel cannot be cancelled, so the abort waits for it.
    pub fn abort_task(&mut self, transport: &mut T, id: T::CommandId) {
        let key = self.by_task.get(T::command_slot(id)).copied().unwrap_or(usize::MAX);
        let Some(running) = self.tasks.get_mut(key).filter(|t| t.id == Some(id)) else {
            // The task has just ended, and the transport already knows.
            return;
        };

        let closing = self.closes.is_closing(running.session_lun.unit.handle);
        if !closing && running.task.outlives_abort() {
            // A sanitize operation continues without its command.
            running.id = None;
            transport.command_aborted(id);
            return;
        }

        self.end_tasks(transport, &[key]);
    }

    /// Ends tasks, either immediately or when the kernel has finished their requests.
    pub(super) fn end_tasks(&mut self, transport: &mut T, keys: &[usize]) {
        for &key in keys {
            let Some(running) = self.tasks.get_mut(key) else { continue };
            running.aborted = true;

            // The initiator may repeat the write through another node immediately.
            if let Some(write) = &running.shared_write {
                write.set_barrier();
            }

            if !running.busy {
                self.finish_aborted(transport, key);
            } else if let Some(channel) = self.channels.get(&running.active_unit().handle) {
                // Cancel the request. If it is queued at a frozen I/O gate, it would block whoever waits for this task, and that
                // waiter may be the one that has to open the gate.
                channel.cancel(key as u64);
            }
        }
    }

    pub(super) fn finish_aborted(&mut self, transport: &mut T, key: usize) {
        let Some(running) = required(self.tasks.try_remove(key), TASK_EXISTS) else { return };
        check(running.submitted.is_none(), "an aborted task waits for its request");
        let (id, session) = (running.id, running.session);

        // Release the range lock and the LUN state before reporting that the task has ended.
        drop(running);
        self.release_idle_luns(session);
        if let Some(id) = id {
            transport.command_aborted(id);
        }

        self.finish_pending_lun_closes();
    }

    /// Ends the tasks of the initiators that `is_selected`, including background work that outlives its command or its session.
    /// Returns the names of the LUNs on which some are still running.
    pub fn end_tasks_of(
        &mut self,
        transport: &mut T,
        is_selected: impl Fn(&SessionOwner) -> bool,
    ) -> Vec<String> {
        let selected = self.task_keys(|task| is_selected(&task.session_lun.owner));
        let to_end = self.task_keys(|task| is_selected(&task.session_lun.owner) && !task.settles());
        self.end_tasks(transport, &to_end);

        let remaining = selected.iter().filter_map(|&key| self.tasks.get(key));
        let mut busy_luns: Vec<String> = remaining.map(|task| task.active_unit().name()).collect();
        busy_luns.sort();
        busy_luns.dedup();
        busy_luns
    }
}
