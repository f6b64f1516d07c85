//! Buffer space for write data.
//!
//! A command's R2Ts are sent only when there is space for all of its data. With partial grants, commands would each hold some space
//! and wait for more. Each session has its own limit, and the thread has a limit for all sessions together. If several sessions wait
//! for the thread's space, the session that holds the least space is served first.
//!
//! ```text
//!   space available, no waiters ──▶ reserved ──data, R2Ts──▶ executing ──end──▶ released ──▶ granted to waiters
//!   otherwise ──▶ waiting              └── no progress for a while, and others are waiting: the session is closed
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;

use crate::session::api::*;
use crate::session::task::{Task, Tasks};
use crate::session::timers::{TimerKind, Timers};

/// The interval between checks for such sessions.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One session's share of the write buffers.
#[derive(Default)]
pub(crate) struct SessionBuffers {
    /// The bytes that count against the session's limit.
    write_bytes: usize,
    /// The thread's buffer space that is reserved for this session's commands.
    reserved_bytes: usize,
    /// Commands whose R2Ts wait for buffer space.
    waiting: VecDeque<TaskId>,
}

impl SessionBuffers {
    #[inline]
    pub fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Grants nothing more, because the session is ending.
    pub fn clear_waiters(&mut self) {
        self.waiting.clear();
    }
}

/// The thread's write buffer space, shared by all of its sessions.
pub(crate) struct WriteBufferBudget {
    bytes_max: usize,
    session_bytes_max: usize,
    /// Bytes reserved for commands.
    reserved: usize,
    /// Sessions with commands that wait.
    waiting: Vec<SessionId>,
    serving: bool,
    next_stall_check: Mono,
}

impl WriteBufferBudget {
    pub fn new(config: &MachineConfig) -> Self {
        WriteBufferBudget {
            bytes_max: config.write_bytes_max,
            session_bytes_max: config.session_write_bytes_max,
            reserved: 0,
            waiting: Vec::new(),
            serving: false,
            next_stall_check: Mono::NEVER,
        }
    }

    /// Reserves space for a write that has just been enabled. Returns false if the write must wait for it.
    #[inline]
    pub fn admit(&mut self, s: &mut SessionBuffers, task: &mut Task, now: Mono) -> bool {
        let len = task.write.len();
        let bytes = len as usize;
        task.since = now;

        let fits_session = s.waiting.is_empty() && s.write_bytes + bytes <= self.session_bytes_max;
        if fits_session && self.waiting.is_empty() && self.fits(bytes) {
            task.write.granted = len;
            task.budget = bytes;
            task.reserved_bytes = bytes;
            self.reserve_bytes(s, bytes);
        } else {
            // Unsolicited data arrives without a grant, so it counts against the session while the task waits.
            task.budget = task.write.unsolicited_len() as usize;
            task.waits_for_buffer = true;
            s.waiting.push_back(task.id);
        }
        s.write_bytes += task.budget;

        !task.waits_for_buffer
    }

    /// Releases the space of a command that has ended.
    #[inline]
    pub fn release(&mut self, s: &mut SessionBuffers, task: &Task) {
        s.write_bytes -= task.budget;
        s.reserved_bytes -= task.reserved_bytes;
        self.reserved -= task.reserved_bytes;

        if task.waits_for_buffer {
            s.waiting.retain(|t| *t != task.id);
        }
    }

    /// Whether any session is waiting.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn add_waiter(&mut self, session: SessionId) {
        if !self.waiting.contains(&session) {
            self.waiting.push(session);
        }
    }

    pub fn remove_waiter(&mut self, session: SessionId) {
        self.waiting.retain(|id| *id != session);
    }

    /// Starts a round of grants. Returns false if one is already in progress.
    pub fn begin_granting(&mut self) -> bool {
        !std::mem::replace(&mut self.serving, true)
    }

    pub fn end_granting(&mut self) {
        self.serving = false;
    }

    /// The waiting session that holds the least space.
    pub fn next_waiter<'a>(
        &self,
        share_of: impl Fn(SessionId) -> Option<&'a SessionBuffers>,
    ) -> Option<SessionId> {
        self.waiting.iter().copied().min_by_key(|id| share_of(*id).map_or(0, |s| s.reserved_bytes))
    }

    /// Tries to reserve space for a session's oldest waiting command.
    pub fn reserve_for_next_task(
        &mut self,
        s: &mut SessionBuffers,
        tasks: &mut Tasks,
        now: Mono,
    ) -> ReserveOutcome {
        let Some(&id) = s.waiting.front() else { return ReserveOutcome::None };
        let Some(task) = tasks.get_mut(id) else {
            s.waiting.pop_front();
            return self.reserve_for_next_task(s, tasks, now);
        };

        let len = task.write.len();
        let more = (len as usize).saturating_sub(task.budget);
        if s.write_bytes + more > self.session_bytes_max {
            return ReserveOutcome::None;
        }
        if !self.fits(len as usize) {
            return ReserveOutcome::Blocked;
        }

        s.waiting.pop_front();
        s.write_bytes += more;
        self.reserve_bytes(s, len as usize);
        task.budget += more;
        task.reserved_bytes = len as usize;
        task.since = now;
        task.waits_for_buffer = false;
        task.write.granted = len;

        ReserveOutcome::Reserved(id)
    }

    pub fn arm_stall_check(&mut self, now: Mono, timers: &mut Timers) {
        if self.next_stall_check == Mono::NEVER {
            self.next_stall_check = now + STALL_CHECK_INTERVAL;
            timers.add(self.next_stall_check, TimerKind::BufferStallCheck);
        }
    }

    /// Disarms the stall check if it was armed for `at`. Returns whether it was.
    pub fn take_stall_check(&mut self, at: Mono) -> bool {
        let is_due = self.next_stall_check == at;
        if is_due {
            self.next_stall_check = Mono::NEVER;
        }
        is_due
    }

    #[inline]
    fn fits(&self, len: usize) -> bool {
        self.reserved == 0 || self.reserved + len <= self.bytes_max
    }

    #[inline]
    fn reserve_bytes(&mut self, s: &mut SessionBuffers, len: usize) {
        s.reserved_bytes += len;
        self.reserved += len;
    }
}

/// The result of trying to reserve space for a session's next command.
pub(crate) enum ReserveOutcome {
    Reserved(TaskId),
    /// Other sessions must release space first.
    Blocked,
    /// No command is waiting, or the session itself must release space first.
    None,
}
