//! The delay before a congested node that has gone Ahead starts its resync.

use std::time::Duration;

use base::Mono;

/// The initial and the maximum delay before a resync.
const RESYNC_BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const RESYNC_BACKOFF_MAX: Duration = Duration::from_secs(64);

/// The backoff state of Ahead mode.
#[derive(Debug, Default)]
pub struct AheadBackoff {
    /// When this node last went Ahead.
    since: Option<Mono>,
    /// The current delay before the resync.
    delay: Duration,
    /// When the delay ends.
    deadline: Option<Mono>,
    /// The deadline has passed.
    has_expired: bool,
}

impl AheadBackoff {
    pub fn next_deadline(&self) -> Option<Mono> {
        self.deadline.filter(|_| !self.has_expired)
    }

    pub fn begin(&mut self, now: Mono) {
        let is_repeated =
            self.since.is_some_and(|since| now.since(since) < self.delay * 2 + RESYNC_BACKOFF_MAX);
        self.delay =
            if is_repeated { (self.delay * 2).min(RESYNC_BACKOFF_MAX) } else { RESYNC_BACKOFF_INITIAL };
        (self.since, self.deadline, self.has_expired) = (Some(now), None, false);
    }

    /// Whether the delay has expired. The first call starts the timer.
    pub fn poll_expired(&mut self, now: Mono) -> bool {
        let due = *self.deadline.get_or_insert(now + self.delay);
        self.has_expired |= now >= due;
        self.has_expired
    }

    /// Stops the timer, because the node is no longer Ahead.
    pub fn cancel(&mut self) {
        self.deadline = None;
    }
}
