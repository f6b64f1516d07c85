//! Tasks that wait for a rate limit or for buffers.

use std::time::Duration;

use base::Mono;
use target_core::scsi::TaskInput;

use super::running_task::{RunningTask, ThrottledTask};
use super::{Executor, Transport};

/// The interval between checks for sessions that hold buffers without making progress.
const BUFFER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl<T: Transport> Executor<T> {
    /// Whether so many buffers are in use (mostly by slow readers) that further reads must wait.
    pub fn is_under_buffer_pressure(&self) -> bool {
        !self.starved.is_empty() || self.ring.pool().used_bytes() > base::limits::REACTOR_BUFFER_BYTES_MAX
    }

    /// When to next check for sessions that hold buffers. Never, unless reads are waiting.
    pub(super) fn buffer_reclaim_deadline(&self) -> Mono {
        if self.starved.is_empty() { Mono::NEVER } else { self.last_buffer_check + BUFFER_CHECK_INTERVAL }
    }

    /// Ends sessions that hold buffers without making progress while other reads wait for buffers.
    pub(super) fn reclaim_for_starved_reads(&mut self, transport: &mut T) {
        if self.buffer_reclaim_deadline() <= self.now {
            self.last_buffer_check = self.now;
            let excess_bytes =
                self.ring.pool().used_bytes().saturating_sub(base::limits::REACTOR_BUFFER_BYTES_MAX);
            transport.reclaim_buffers(excess_bytes.max(1));
        }
    }

    /// Starts reads that waited for buffers.
    pub fn start_starved_reads(&mut self, transport: &mut T) {
        while self.ring.pool().used_bytes() <= base::limits::REACTOR_BUFFER_BYTES_MAX {
            let Some((key, serial)) = self.starved.pop_front() else { return };
            if self.tasks.get(key).is_some_and(|t| t.serial == serial) {
                self.drive(transport, key, TaskInput::Start);
            }
        }
    }

    /// Starts the tasks whose rate limit delay has expired, and resumes paused tasks. Both get `Woken`, because a task that has not
    /// begun treats any input as its start.
    pub(super) fn start_throttled(&mut self, transport: &mut T) {
        while self.throttled.peek().is_some_and(|t| t.at <= self.now) {
            let Some(next) = self.throttled.pop() else { return };
            if self.tasks.get(next.key).is_some_and(|t| t.serial == next.serial) {
                self.drive(transport, next.key, TaskInput::Woken);
            }
        }
    }

    /// Ends the delay of throttled tasks whose volume was unmapped, so that they fail now.
    pub(super) fn expire_unmapped_tasks(&mut self) {
        let is_unmapped =
            |entry: &ThrottledTask| self.tasks.get(entry.key).is_some_and(RunningTask::is_unmapped);
        let expire =
            |entry| if is_unmapped(&entry) { ThrottledTask { at: self.now, ..entry } } else { entry };

        self.throttled = std::mem::take(&mut self.throttled).into_iter().map(expire).collect();
    }
}
