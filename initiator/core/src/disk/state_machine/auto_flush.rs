//! Decides when the disk flushes its retained writes without being asked.

use std::time::Duration;

use base::Mono;

use super::retained_writes::RetainedWriteLog;

/// How long a write is retained before the disk flushes automatically. It bounds what a target's power failure can lose, and the time
/// in which another host's write can be mistaken for a loss.
const AUTO_FLUSH_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct AutoFlush {
    /// The first retained write or the last flush, whichever is later.
    since: Mono,
    is_running: bool,
}

impl AutoFlush {
    pub(super) fn restart_timer(&mut self, now: Mono) {
        self.since = now;
    }

    /// Returns the latest time at which a flush must start.
    pub(super) fn deadline(&self, retained: &RetainedWriteLog) -> Mono {
        if retained.is_empty() || self.is_running { Mono::NEVER } else { self.since + AUTO_FLUSH_DELAY }
    }

    /// Records the start of an internal flush. Returns false if one is already in progress.
    pub(super) fn try_start(&mut self) -> bool {
        !std::mem::replace(&mut self.is_running, true)
    }

    pub(super) fn on_finished(&mut self) {
        self.is_running = false;
    }
}
