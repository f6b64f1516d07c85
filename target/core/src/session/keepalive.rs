//! Decides when a silent initiator is sent a NOP-In (RFC 7143 11.19), and when it has failed to answer.

use std::time::Duration;

use base::Mono;

use crate::session::api::TargetLogin;

/// The pings of one connection.
pub(crate) struct Keepalive {
    /// Seconds of silence before a ping. 0 disables pings.
    interval: u32,
    unanswered_max: u32,
    unanswered: u32,
    /// When input last arrived or a ping was last sent.
    last_activity: Mono,
}

impl Keepalive {
    /// Uses the settings of `target`. Without a target, no pings are sent.
    pub fn new(target: Option<&TargetLogin>, now: Mono) -> Self {
        let (interval, count) = target.map_or((0, 0), |t| (t.nop_interval, t.nop_count));
        Keepalive { interval, unanswered_max: count.max(1), unanswered: 0, last_activity: now }
    }

    /// Any input answers all pings.
    #[inline]
    pub fn on_input(&mut self, now: Mono) {
        self.last_activity = now;
        self.unanswered = 0;
    }

    /// When the next ping is due.
    pub fn deadline(&self) -> Mono {
        match self.interval {
            0 => Mono::NEVER,
            seconds => self.last_activity + Duration::from_secs(u64::from(seconds)),
        }
    }

    /// Counts a ping that is due. Returns false if too many are already unanswered.
    pub fn try_ping(&mut self, now: Mono) -> bool {
        if self.unanswered >= self.unanswered_max {
            return false;
        }

        self.unanswered += 1;
        self.last_activity = now;
        true
    }
}
