//! Flow control for a resync or verify. While applications are idle, the window is as large as the link and the disks can sustain.
//! During application I/O, it is small enough to add little latency.
//!
//! ```text
//!   idle:  ▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮   the window is always full
//!   busy:  ▮▮····▮▮····▮▮····▮▮··   one window until its last reply, then a pause that is longer than the window took
//! ```
//!
//! Queueing anywhere on the path shows up as reply latency. The first request of a window, sent while nothing is in flight, measures
//! the base latency of the link and the disks. The window grows while the reply latency stays close to the base latency, and shrinks
//! otherwise. Each reply adjusts the window in proportion to its size, so a full adjustment takes one window of replies.

use std::time::Duration;

use base::Mono;

use crate::peer::units::BLOCK_BYTES;

/// The device counts as in use for this long after an application request.
const IDLE_THRESHOLD: Duration = Duration::from_secs(1);
/// The allowed queueing delay while the device is idle. The first application request may be delayed by this much.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(50);
/// During application I/O, the allowed queueing delay is the base latency divided by this.
const QUEUE_DELAY_DIVISOR: u32 = 4;
const QUEUE_DELAY_MIN: Duration = Duration::from_micros(25);
/// The window size up to which queued data stays in the CPU cache. A larger window is used only if it improves throughput.
const WINDOW_CACHED: u64 = 2 << 20;
/// Above `WINDOW_CACHED`, the allowed queueing delay is this factor times the sum of the base latency and the flush time.
const QUEUE_DELAY_FACTOR: u32 = 8;
/// How often the window drains to remeasure the base latency while the device is idle.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a window during application I/O, as a multiple of the window's duration.
const BUSY_PAUSE_FACTOR: u32 = 3;

const WINDOW_MIN: u64 = 4 * BLOCK_BYTES;
const WINDOW_INITIAL: u64 = 64 * BLOCK_BYTES;
const REQUEST_MAX: u64 = 1 << 20;
/// The maximum resync request size during application I/O, because application requests cannot preempt a resync request that a thread
/// is processing.
const BUSY_REQUEST_MAX: u64 = 128 << 10;
const REQUESTS_PER_WINDOW: u64 = 4;

/// The adaptive window of a resync or verify.
#[derive(Clone, Copy, Debug)]
pub struct ResyncWindow {
    bytes: u64,
    /// The latency of a request that does not queue.
    base_latency: Option<Duration>,
    /// When the base latency was measured.
    probed_at: Mono,
    /// The duration of the disk's last flush. The data that a flush covers stays in flight until it completes.
    flush: Duration,
    /// The next reply measures the base latency.
    is_probing: bool,
    /// The current window during application I/O: its start time and the bytes not yet requested.
    busy_window: Option<(Mono, u64)>,
    /// The end of the pause in which only applications do I/O.
    pause_end: Option<Mono>,
    /// When to poll again if no reply arrives first.
    deadline: Option<Mono>,
}

/// The competing I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompetingIo {
    None,
    /// Applications on either node. The resync or verify still maintains this rate.
    Applications {
        bytes_per_second: u64,
    },
}

impl Default for ResyncWindow {
    fn default() -> Self {
        let base_latency = None;
        let busy_window = None;
        let pause_end = None;
        let deadline = None;

        ResyncWindow {
            bytes: WINDOW_INITIAL,
            base_latency,
            flush: Duration::ZERO,
            probed_at: Mono::ZERO,
            is_probing: false,
            busy_window,
            pause_end,
            deadline,
        }
    }
}

impl ResyncWindow {
    /// When to call [`ResyncWindow::next`] again if no reply arrives first.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.deadline
    }

    /// Clears the expired deadline. A caller that wants to continue polls again.
    pub fn clear_deadline(&mut self) {
        self.deadline = None;
    }

    /// The maximum size of the next request, or `None` if `bytes_in_flight` already fills the window.
    pub fn next(&mut self, now: Mono, competing: CompetingIo, bytes_in_flight: u64) -> Option<u64> {
        let maximum = if competing == CompetingIo::None { REQUEST_MAX } else { BUSY_REQUEST_MAX };
        let part = 1 << (self.bytes / REQUESTS_PER_WINDOW).clamp(WINDOW_MIN, maximum).ilog2();

        match competing {
            CompetingIo::None => {
                self.busy_window = None;
                self.pause_end = None;
                self.deadline = None;

                let is_due = self.base_latency.is_none() || now.since(self.probed_at) >= IDLE_PROBE_INTERVAL;
                if bytes_in_flight == 0 {
                    self.is_probing = is_due;
                    return Some(if is_due { WINDOW_MIN } else { part });
                }

                (!self.is_probing && !is_due && bytes_in_flight + part <= self.bytes).then_some(part)
            }
            CompetingIo::Applications { bytes_per_second } => {
                self.next_quota_under_load(now, bytes_per_second, bytes_in_flight, part)
            }
        }
    }

    fn next_quota_under_load(
        &mut self,
        now: Mono,
        minimum: u64,
        bytes_in_flight: u64,
        part: u64,
    ) -> Option<u64> {
        if let Some((_, left)) = self.busy_window.as_mut().filter(|(_, left)| *left >= part) {
            *left -= part;
            return Some(part);
        }

        if bytes_in_flight > 0 {
            return None;
        }

        if let Some((began, _)) = self.busy_window.take() {
            let took = now.since(began);
            let maximum = Duration::from_micros(self.bytes.saturating_mul(1_000_000) / minimum.max(1));
            self.pause_end = Some(now + (took * BUSY_PAUSE_FACTOR).min(maximum.saturating_sub(took)));
        }

        self.deadline = self.pause_end.filter(|until| now < *until);
        if self.deadline.is_some() {
            return None;
        }

        self.pause_end = None;
        self.is_probing = true;
        self.busy_window = Some((now, self.bytes.saturating_sub(WINDOW_MIN)));

        Some(WINDOW_MIN)
    }

    pub fn record_flush(&mut self, duration: Duration) {
        self.flush = duration;
    }

    /// Adjusts the window after the reply to a request of `bytes`, which had the latency `took`.
    pub fn record_reply(
        &mut self,
        now: Mono,
        competing: CompetingIo,
        bytes: u64,
        took: Duration,
        bytes_max: u64,
    ) {
        if std::mem::take(&mut self.is_probing) {
            self.base_latency = Some(took);
            self.probed_at = now;
        }

        let base_latency = self.base_latency.unwrap_or(took);
        let (queue, minimum) = match competing {
            CompetingIo::None if took < QUEUE_DELAY_MAX && self.bytes >= WINDOW_CACHED => {
                (((base_latency + self.flush) * QUEUE_DELAY_FACTOR).min(QUEUE_DELAY_MAX), WINDOW_CACHED)
            }
            CompetingIo::None => (QUEUE_DELAY_MAX, 0),
            CompetingIo::Applications { bytes_per_second } => {
                let minimum = took.as_micros().saturating_mul(bytes_per_second.into()) / 1_000_000;
                (
                    (base_latency / QUEUE_DELAY_DIVISOR).clamp(QUEUE_DELAY_MIN, QUEUE_DELAY_MAX),
                    u64::try_from(minimum).unwrap_or(u64::MAX),
                )
            }
        };

        let took = (took.as_nanos() as u64).max(1);
        let wanted = ((base_latency + queue).as_nanos() as u64).clamp(took / 2, took.saturating_mul(2));
        let change = u128::from(bytes) * u128::from(wanted) / u128::from(took);
        let grown = (self.bytes + u64::try_from(change).unwrap_or(u64::MAX)).saturating_sub(bytes);

        self.bytes = grown.max(minimum).max(WINDOW_MIN).min(bytes_max.max(WINDOW_MIN));
    }
}

/// Tracks whether applications on either node are using the device.
#[derive(Debug, Default)]
pub struct ApplicationLoad {
    last_request: Option<Mono>,
}

impl ApplicationLoad {
    pub fn record_request(&mut self, now: Mono) {
        self.last_request = Some(now);
    }

    /// The I/O to which a resync or verify must yield. Without a minimum rate, it never yields.
    pub fn competing_io(&self, now: Mono, min_bytes_per_second: Option<u64>) -> CompetingIo {
        match min_bytes_per_second {
            Some(bytes_per_second)
                if self.last_request.is_some_and(|last| now.since(last) < IDLE_THRESHOLD) =>
            {
                CompetingIo::Applications { bytes_per_second }
            }
            _ => CompetingIo::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MAX: u64 = 16 << 20;

    /// A path with a bandwidth and a fixed latency.
    struct SimulatedPath {
        bytes_per_second: u64,
        delay: Duration,
    }

    /// Keeps the window full for `time`. Returns the rate and the final queueing delay.
    fn run(
        window: &mut ResyncWindow,
        path: &SimulatedPath,
        competing: CompetingIo,
        from: Mono,
        time: Duration,
    ) -> (u64, Duration) {
        let mut now = from;
        let mut free = from;
        let mut bytes_in_flight = 0;
        let mut done = 0;
        let mut in_flight: VecDeque<(Mono, Mono, u64)> = VecDeque::new();
        let mut queue = Duration::ZERO;

        while now < from + time {
            while let Some(bytes) = window.next(now, competing, bytes_in_flight) {
                queue = free.since(now);
                free = free.max(now) + Duration::from_nanos(bytes * 1_000_000_000 / path.bytes_per_second);
                in_flight.push_back((free + path.delay, now, bytes));
                bytes_in_flight += bytes;
            }

            let Some((at, requested_at, bytes)) = in_flight.pop_front() else {
                now = window.next_deadline().unwrap();
                continue;
            };

            now = at;
            bytes_in_flight -= bytes;
            done += bytes;
            window.record_reply(now, competing, bytes, now.since(requested_at), MAX);
        }

        (done * 1_000_000 / time.as_micros() as u64, queue)
    }

    #[test]
    fn resync_fills_the_link_and_keeps_application_latency_low() {
        let applications = CompetingIo::Applications { bytes_per_second: 250 << 10 };
        let paths = [
            // Memory, a disk, a slow link, and a link around the world.
            (2_000 << 20, Duration::from_micros(100)),
            (150 << 20, Duration::from_millis(4)),
            (10 << 20, Duration::from_millis(1)),
            (10 << 20, Duration::from_millis(150)),
        ];

        for (bytes_per_second, delay) in paths {
            let path = SimulatedPath { bytes_per_second, delay };
            let mut window = ResyncWindow::default();
            let start = Mono::from_nanos(1_000_000_000);
            let time = Duration::from_secs(30);
            let (speed, queue) = run(&mut window, &path, CompetingIo::None, start, time);
            let maximum = bytes_per_second.min(MAX * 1_000 / delay.as_millis().max(1) as u64);

            assert!(speed > maximum * 8 / 10, "rate {speed} is too far below the maximum {maximum}");
            assert!(queue <= QUEUE_DELAY_MAX * 2, "{queue:?}");

            // An application starts I/O.
            let (speed, queue) = run(&mut window, &path, applications, start + time, time);
            let piece = Duration::from_nanos(WINDOW_MIN * 1_000_000_000 / bytes_per_second);
            assert!(
                queue <= (delay + piece).min(QUEUE_DELAY_MAX) * 4,
                "queueing delay {queue:?} is too long for a latency of {delay:?}"
            );
            assert!(
                speed > maximum / 20,
                "rate {speed} during application I/O is too far below the maximum {maximum}"
            );
        }
    }

    #[test]
    fn fast_link_uses_small_window_unless_flushes_are_slow() {
        let path = SimulatedPath { bytes_per_second: 2_000 << 20, delay: Duration::from_micros(100) };
        for (flush, wanted) in [(Duration::ZERO, WINDOW_CACHED), (Duration::from_millis(5), MAX)] {
            let mut window = ResyncWindow::default();
            window.record_flush(flush);
            run(&mut window, &path, CompetingIo::None, Mono::from_nanos(1), Duration::from_secs(1));
            assert!(
                (wanted..wanted * 3 / 2).contains(&window.bytes),
                "window of {} bytes with a flush time of {flush:?}",
                window.bytes
            );
        }
    }

    #[test]
    fn saturated_link_shrinks_window_to_minimum_rate() {
        let mut window = ResyncWindow::default();
        let minimum = 250 << 10;
        let applications = CompetingIo::Applications { bytes_per_second: minimum };
        let mut now = Mono::from_nanos(1);

        assert!(window.next(now, applications, 0).is_some());
        window.record_reply(now, applications, WINDOW_MIN, Duration::from_millis(1), MAX);

        for _ in 0..1000 {
            // Every request queues behind application data.
            now = now + Duration::from_secs(1);
            window.record_reply(now, applications, WINDOW_MIN, Duration::from_secs(1), MAX);
        }

        assert_eq!(window.bytes, minimum);
    }
}
