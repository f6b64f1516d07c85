//! Grants write buffers to waiting commands, and closes the sessions that keep others waiting.

use super::SessionMachine;
use crate::session::api::MachineContext;
use crate::session::session_state::TargetSessionState;
use crate::session::stalls::longest_stalled_session;
use crate::session::write_buffers::ReserveOutcome;

impl SessionMachine {
    /// Grants the available buffer space to the sessions that wait for it.
    pub(super) fn grant_buffer_credit(&mut self, cx: &mut MachineContext<'_>) {
        // A granted command may fail immediately and release its space. The loop that is already running then grants it.
        if !self.write_budget.begin_granting() {
            return;
        }

        while let Some(least) = self.write_budget.next_waiter(|id| self.sessions.get(id).map(|s| &s.buffers))
        {
            let session = self.sessions.get_mut(least).filter(|s| s.state == TargetSessionState::LoggedIn);
            let outcome = session.map_or(ReserveOutcome::None, |s| {
                self.write_budget.reserve_for_next_task(&mut s.buffers, &mut self.tasks, cx.now)
            });

            match outcome {
                ReserveOutcome::Reserved(task) => self.advance_task(cx, task),
                ReserveOutcome::None => self.write_budget.remove_waiter(least),
                ReserveOutcome::Blocked => {
                    self.write_budget.arm_stall_check(cx.now, &mut self.timers);
                    break;
                }
            }
        }

        self.write_budget.end_granting();
    }

    /// Closes stalled sessions that hold buffer space while others wait.
    pub(super) fn on_stall_check_timer(&mut self, cx: &mut MachineContext<'_>) {
        self.grant_buffer_credit(cx);

        while self.write_budget.has_waiters() {
            let Some((session, _)) =
                longest_stalled_session(&self.sessions, &self.conns, &self.tasks, cx.now)
            else {
                return self.write_budget.arm_stall_check(cx.now, &mut self.timers);
            };
            self.abort_session(
                cx,
                session,
                "the session held write buffers without progress while other sessions waited",
            );
        }
    }

    /// Frees `bytes` of the thread's buffers by closing sessions that hold buffers without making progress, longest stalled
    /// first.
    pub fn reclaim_buffers(&mut self, cx: &mut MachineContext<'_>, bytes: usize) {
        let mut freed = 0;
        while freed < bytes
            && let Some((session, held)) =
                longest_stalled_session(&self.sessions, &self.conns, &self.tasks, cx.now)
        {
            freed += held;
            self.abort_session(
                cx,
                session,
                "the session held buffers without progress while other sessions needed them",
            );
        }
    }
}
