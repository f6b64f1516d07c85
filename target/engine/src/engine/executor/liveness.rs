//! Tracks whether an initiator is running. See [`super::late_writes`].

use std::cell::Cell;
use std::time::Duration;

use base::Mono;
use reactor::clock;
use target_core::scsi::shared_writes::SILENCE_MAX;

/// After this much silence, the worker queries the kernel again, and pings an initiator that has pending writes. Pings repeat at
/// the same interval.
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(200);

/// What is known about whether a session's initiator is running.
#[derive(Default)]
pub(crate) struct Liveness {
    last_seen: Cell<Mono>,
    /// The time of the latest ping.
    pinged: Cell<Mono>,
    /// The time of the first ping after `last_seen`.
    first_pinged: Cell<Mono>,
}

impl Liveness {
    /// Whether the initiator is known to have been running just now. Reads the clock, because the worker itself may have stalled.
    pub fn is_confirmed(&self) -> bool {
        self.silence() < SILENCE_MAX
    }

    /// When the initiator was last known to be running.
    pub fn last_seen(&self) -> Mono {
        self.last_seen.get()
    }

    /// Asks the kernel for the time since the initiator's last packet, and returns the silence.
    pub fn refresh(&self, kernel_silence: impl FnOnce() -> Option<Duration>) -> Duration {
        // Read the clock first, so that a stall between the two readings makes the initiator look older, not newer.
        let now = clock::now().as_nanos();
        if let Some(silence) = kernel_silence() {
            self.last_seen.set(Mono::from_nanos(now.saturating_sub(silence.as_nanos() as u64)));
        }

        self.silence()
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

    pub fn silence(&self) -> Duration {
        clock::now().since(self.last_seen.get())
    }

    /// The time of the first unanswered ping. The margin allows for the kernel's coarse clock.
    pub fn first_unanswered_ping(&self) -> Option<Mono> {
        Some(self.first_pinged.get()).filter(|at| at.since(self.last_seen.get()) >= PING_INTERVAL / 2)
    }
}
