//! One worker's part in enforcing a fence. See [`crate::engine::admission`].

use target_config::admission::FenceParams;
use target_core::session::{CloseMode, SessionId};

use super::Worker;
use super::nvme_transport::with_queues;
use super::transport::with_machine;
use crate::engine::message::FenceProgress;

impl Worker {
    /// Drops the sessions that `fence` matches, and reports the sessions and commands that have not ended yet. Logins that match the
    /// fence are already refused when this is called, so no new session can appear. A session exists until its last command has ended,
    /// including commands that this worker has not started yet.
    pub fn fence(&mut self, fence: &FenceParams) -> FenceProgress {
        let mut fenced_sessions: Vec<SessionId> = Vec::new();
        let mut progress = FenceProgress::default();

        for s in self
            .transport
            .machine
            .sessions()
            .filter(|s| fence.concerns(s.incarnation.as_ref(), s.key.initiator.as_str()))
        {
            fenced_sessions.push(s.id);
            progress.sessions += 1;
            progress.commands += s.tasks as usize;
        }

        for &id in &fenced_sessions {
            with_machine!(self.transport, close_session, id, CloseMode::Drop);
        }

        progress.sessions += self.detach_hosts(|host| fence.concerns(None, host));
        progress.busy_luns = self.executor.end_tasks_of(&mut self.transport, |owner| {
            fence.concerns(owner.incarnation.as_ref(), &owner.initiator.name)
        });
        progress.is_drained = progress.sessions == 0 && progress.busy_luns.is_empty();
        progress
    }

    /// Ends all sessions, sockets and tasks. Returns true once none of them is running.
    pub fn drain_all(&mut self) -> bool {
        let sessions: Vec<SessionId> = self.transport.machine.sessions().map(|s| s.id).collect();
        for &id in &sessions {
            with_machine!(self.transport, close_session, id, CloseMode::Drop);
        }

        with_queues!(self.transport, close_all);
        self.run_nvme_actions();
        self.shutdown_sockets();
        let busy_luns = self.executor.end_tasks_of(&mut self.transport, |_| true);

        sessions.is_empty() && busy_luns.is_empty()
    }
}
