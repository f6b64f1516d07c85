//! Decides when a session tries to log in again.

use std::time::Duration;

use base::{Entropy, Mono};

use crate::session::api::SessionTimeouts;

/// A session that was up for this long counts as healthy.
const HEALTHY_UPTIME: Duration = Duration::from_millis(500);

/// For this long after a healthy session is lost, the retry delay does not grow, because a clustered target fails over within that
/// time.
const FAST_RECONNECT_PERIOD: Duration = Duration::from_secs(2);

/// The backoff between the login attempts of one session.
pub(crate) struct Reconnect {
    up_since: Mono,
    retry_delay: Duration,
    /// The time at which the session was last lost after being healthy.
    lost_at: Option<Mono>,
    /// When the next attempt is due, while the session pauses.
    retry_at: Mono,
    /// The earliest time for the next attempt, as requested by the target.
    wait_until: Mono,
}

impl Reconnect {
    pub fn new(timeouts: &SessionTimeouts) -> Self {
        Reconnect {
            up_since: Mono::ZERO,
            retry_delay: timeouts.retry.0,
            lost_at: None,
            retry_at: Mono::NEVER,
            wait_until: Mono::ZERO,
        }
    }

    pub fn on_session_up(&mut self, now: Mono) {
        self.up_since = now;
    }

    pub fn on_session_lost(&mut self, now: Mono, timeouts: &SessionTimeouts) {
        if now.since(self.up_since) > HEALTHY_UPTIME.min(timeouts.retry.1) {
            // The session was healthy, so this is a new failure and not a failed recovery.
            self.retry_delay = timeouts.retry.0 / 2;
            self.lost_at = Some(now);
        }
    }

    /// Makes no attempt before `at`, at the target's request.
    pub fn wait_until(&mut self, at: Mono) {
        self.wait_until = at;
    }

    /// Schedules the next attempt with exponential backoff. Jitter avoids retrying in step with other initiators that lost the
    /// same target.
    pub fn schedule(&mut self, now: Mono, entropy: &mut dyn Entropy, timeouts: &SessionTimeouts) {
        let (first, longest) = timeouts.retry;
        let ns = u64::try_from(self.retry_delay.as_nanos()).unwrap_or(u64::MAX);
        let delay = Duration::from_nanos(ns / 2 + entropy.below((ns / 2).max(1)));

        if self.fast_reconnect_elapsed(now).is_none() {
            self.retry_delay = self.retry_delay.saturating_mul(2).clamp(first, longest.max(first));
        }

        self.retry_at = (now + delay).max(self.wait_until);
    }

    /// When the next attempt is due.
    pub fn deadline(&self) -> Mono {
        self.retry_at
    }

    pub fn cancel(&mut self) {
        self.retry_at = Mono::NEVER;
    }

    /// Returns how long the session has been down, or `None` outside `FAST_RECONNECT_PERIOD`.
    pub fn fast_reconnect_elapsed(&self, now: Mono) -> Option<Duration> {
        self.lost_at.map(|at| now.since(at)).filter(|since| *since < FAST_RECONNECT_PERIOD)
    }
}
