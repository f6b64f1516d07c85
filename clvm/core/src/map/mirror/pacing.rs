//! Paces the resync. It runs at full speed while the device is idle, and otherwise slowly enough to add little latency to user I/O.
//!
//! ```text
//!   idle:  ▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮   several regions concurrently
//!   busy:  ▮▮······▮▮······▮▮····   one whole region, then a pause that is longer than the copy took
//! ```
//!
//! The resync never pauses within a region, because writes to that region wait until it is copied.

use std::time::Duration;

use base::Mono;

/// The device counts as busy for this long after the last user I/O.
const IDLE_DELAY: Duration = Duration::from_secs(1);
/// On a busy device, the pause after a region is this many times as long as its copy took.
const BUSY_PAUSE_FACTOR: u32 = 3;

/// Resync rate limits, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncRates {
    /// The minimum rate despite user I/O, if the disks can sustain it.
    pub min: u64,
    /// The maximum rate, even on an idle device. `None` means no limit.
    pub max: Option<u64>,
}

impl Default for ResyncRates {
    /// The default minimum is the kernel's (md(4), `speed_limit_min`).
    fn default() -> ResyncRates {
        ResyncRates { min: 1000 << 10, max: None }
    }
}

/// The state of the resync rate limiter.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResyncPacer {
    /// The time of the last user I/O.
    last_user_io: Option<Mono>,
    /// The start time and total size of the current burst of copies.
    burst: Option<(Mono, u64)>,
    /// No region starts before this time.
    paused_until: Option<Mono>,
}

impl ResyncPacer {
    /// Records user I/O.
    pub fn record_user_io(&mut self, now: Mono) {
        self.last_user_io = Some(now);
    }

    /// Checks whether the copy of a region of `bytes` may start while `copies_in_flight` other regions are being copied. If not, the
    /// error holds the earliest start time, or `None` if the copy must wait for the other copies to finish.
    pub fn try_start(
        &mut self,
        now: Mono,
        rates: ResyncRates,
        copies_in_flight: usize,
        bytes: u64,
    ) -> Result<(), Option<Mono>> {
        let has_users = self.last_user_io.is_some_and(|last_io| now.since(last_io) < IDLE_DELAY);
        if !has_users && rates.max.is_none() {
            self.burst = None;
            self.paused_until = None;
            return Ok(());
        }

        if copies_in_flight > 0 {
            return Err(None);
        }

        if let Some((began, copied)) = self.burst.take() {
            let elapsed = now.since(began);
            let pause_for_rate = |rate: u64| {
                let target_duration = Duration::from_micros(copied.saturating_mul(1_000_000) / rate.max(1));
                target_duration.saturating_sub(elapsed)
            };

            let yield_pause = if has_users {
                (elapsed * BUSY_PAUSE_FACTOR).min(pause_for_rate(rates.min))
            } else {
                Duration::ZERO
            };

            self.paused_until = Some(now + yield_pause.max(rates.max.map_or(Duration::ZERO, pause_for_rate)));
        }

        if let Some(until) = self.paused_until.filter(|until| now < *until) {
            return Err(Some(until));
        }

        self.burst = Some((now, bytes));
        self.paused_until = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: u64 = 2 << 20;

    /// Simulates a minute of resync on a disk that transfers `disk` bytes per second. Returns the rate achieved and the fraction
    /// of time spent copying.
    fn run(rates: ResyncRates, has_users: bool, disk: u64) -> (u64, f64) {
        let mut pacer = ResyncPacer::default();
        let mut now = Mono::from_nanos(1);
        let end = Mono::from_nanos(60_000_000_001);
        let mut copied = 0;
        let mut busy = Duration::ZERO;

        while now < end {
            if has_users {
                pacer.record_user_io(now);
            }
            match pacer.try_start(now, rates, 0, REGION) {
                Ok(()) => {
                    let elapsed = Duration::from_nanos(REGION * 1_000_000_000 / disk);
                    now = now + elapsed;
                    copied += REGION;
                    busy += elapsed;
                }
                Err(until) => now = until.unwrap(),
            }
        }

        (copied / 60, busy.as_secs_f64() / 60.0)
    }

    #[test]
    fn resync_yields_to_application_io_and_honors_rate_limits() {
        let disk = 200 << 20;
        let default = ResyncRates::default();
        let (speed, busy) = run(default, false, disk);
        assert!(speed > disk * 9 / 10 && busy > 0.9, "{speed}, {busy}");

        let (speed, busy) = run(default, true, disk);
        assert!(speed > disk / 5 && busy < 0.3, "{speed}, {busy}");

        // This disk is so slow that a quarter of its rate is below the minimum.
        let (speed, _) = run(default, true, 2 << 20);
        assert!(speed > 950 << 10, "{speed}");

        for has_users in [false, true] {
            let (speed, _) = run(ResyncRates { max: Some(10 << 20), ..default }, has_users, disk);
            assert!((9 << 20..=(10 << 20) + REGION / 60).contains(&speed), "{speed}");
        }
    }

    #[test]
    fn resync_copies_one_region_at_a_time_during_application_io() {
        let mut pacer = ResyncPacer::default();
        let now = Mono::from_nanos(1);
        assert_eq!(pacer.try_start(now, ResyncRates::default(), 3, REGION), Ok(()));

        pacer.record_user_io(now);
        assert_eq!(pacer.try_start(now, ResyncRates::default(), 3, REGION), Err(None));
        assert_eq!(pacer.try_start(now, ResyncRates::default(), 0, REGION), Ok(()));
        assert_eq!(
            pacer.try_start(now + IDLE_DELAY, ResyncRates::default(), 1, REGION),
            Ok(()),
            "the device is idle again"
        );
    }
}
