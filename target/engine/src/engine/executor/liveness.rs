//! Tracks whether an initiator is running. See [`super::late_writes`].

use std::cell::Cell;
use std::time::Duration;

use base::Mono;
use reactor::clock;
use target_core::scsi::shared_writes::SILENCE_MAX;

/// After this much silence, the worker queries the kernel again, and pings an initiator that has pending writes. Pings repeat at
/// the same interval.
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(200);

/// How long a check of an NVMe queue's connection counts. Linux retries on another path as soon as it has closed that connection.
const CONNECTION_CHECK_LIFETIME: Duration = Duration::from_millis(1);

/// What is known about whether a session's initiator is running.
#[derive(Default)]
pub(crate) struct Liveness {
    last_seen: Cell<Mono>,
    /// The time of the latest ping.
    pinged: Cell<Mono>,
    /// The time of the first ping after `last_seen`.
    first_pinged: Cell<Mono>,
    /// When the connection was last seen open, if its end lets the initiator retry immediately.
    seen_open: Option<Cell<Mono>>,
}

impl Liveness {
    /// For an NVMe queue.
    pub fn of_queue() -> Liveness {
        Liveness { seen_open: Some(Cell::default()), ..Liveness::default() }
    }

    /// Whether what is known shows a packet within `limit`, on a connection that is still open.
    #[inline]
    pub fn has_heard_within(&self, limit: Duration) -> bool {
        let now = clock::now();
        let is_open =
            self.seen_open.as_ref().is_none_or(|at| now.since(at.get()) < CONNECTION_CHECK_LIFETIME);

        is_open && now.since(self.last_seen.get()) < limit
    }

    /// Whether the initiator is known to have been running just now. Reads the clock, because the worker itself may have stalled.
    pub fn is_confirmed(&self) -> bool {
        self.has_heard_within(SILENCE_MAX)
    }

    /// When the initiator was last known to be running.
    pub fn last_seen(&self) -> Mono {
        self.last_seen.get()
    }

    /// Asks the kernel for the time since the initiator's last packet, and returns the silence.
    pub fn refresh(&self, kernel_silence: impl FnOnce() -> Option<Duration>) -> Duration {
        // Read the clock first, so that a stall between the two readings makes the initiator look older, not newer.
        let now = clock::now();

        match (kernel_silence(), &self.seen_open) {
            (Some(silence), seen_open) => {
                self.last_seen
                    .set(Mono::from_nanos(now.as_nanos().saturating_sub(silence.as_nanos() as u64)));
                seen_open.iter().for_each(|at| at.set(now));
            }
            (None, Some(_)) => return Duration::MAX,
            (None, None) => {}
        }

        clock::now().since(self.last_seen.get())
    }

    /// Records a ping and returns true, if one is due after `silence`.
    pub fn start_ping(&self, now: Mono, silence: Duration) -> bool {
        let is_due = silence.min(now.since(self.pinged.get())) >= PING_INTERVAL;
        if is_due {
            self.first_pinged.set(self.first_unanswered_ping().unwrap_or_else(clock::now));
            self.pinged.set(now);
        }

        is_due
    }

    /// The time of the first unanswered ping. The margin allows for the kernel's coarse clock.
    pub fn first_unanswered_ping(&self) -> Option<Mono> {
        Some(self.first_pinged.get()).filter(|at| at.since(self.last_seen.get()) >= PING_INTERVAL / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_queue_may_not_write_however_recent_its_last_packet() {
        let liveness = Liveness::of_queue();
        liveness.refresh(|| Some(Duration::ZERO));
        std::thread::sleep(2 * CONNECTION_CHECK_LIFETIME);

        assert!(!liveness.has_heard_within(Duration::MAX));
        assert!(liveness.refresh(|| None) > SILENCE_MAX);
    }
}
