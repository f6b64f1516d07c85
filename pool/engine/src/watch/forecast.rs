//! Estimates when a pool will be full.
//!
//! Only sustained growth counts: a window's rate is that of its slowest third, so one burst has no effect. A window
//! raises a problem only about twice as far ahead as it looks back, so a day's writes that expire at night raise none.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const SAMPLE_INTERVAL: u64 = HOUR / 4;
/// How far each window looks back, and how far ahead it warns. The long ones have whole days as their thirds.
const WINDOWS: [(u64, u64); 4] =
    [(6 * HOUR, 12 * HOUR), (DAY, 2 * DAY), (3 * DAY, 5 * DAY), (6 * DAY, 7 * DAY)];
const HISTORY_SECONDS: u64 = 6 * DAY + HOUR;

/// A pool's recent usage.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct UsageHistory {
    /// The pool's UUID, because a later pool can have the same name.
    pub uuid: String,
    /// Unix times and the bytes that were not available then, oldest first.
    samples: VecDeque<(u64, u64)>,
}

impl runtime::state::Stored for UsageHistory {
    const VERSION: u32 = 1;
}

impl UsageHistory {
    pub fn new(uuid: String) -> UsageHistory {
        UsageHistory { uuid, samples: VecDeque::new() }
    }

    /// Adds a sample if one is due. Returns whether the history has changed, and is worth storing.
    pub fn record(&mut self, now: u64, bytes: u64) -> bool {
        // The clock may have been set back.
        self.samples.retain(|(time, _)| *time <= now && now - time <= HISTORY_SECONDS);
        if self.samples.back().is_some_and(|(time, _)| now < time + SAMPLE_INTERVAL) {
            return false;
        }

        self.samples.push_back((now, bytes));
        self.samples.len() > 1
    }

    /// The usage at `time`, unless this node did not serve the pool then.
    fn usage_at(&self, time: u64) -> Option<u64> {
        let index = self.samples.partition_point(|(taken, _)| *taken <= time + SAMPLE_INTERVAL / 2);
        let (taken, bytes) = self.samples[index.checked_sub(1)?];

        (time <= taken + HOUR).then_some(bytes)
    }

    /// The sustained growth in bytes per day, if the history covers the window.
    fn growth(&self, window: u64) -> Option<u64> {
        let end = self.samples.back()?.0;
        let third = window / 3;
        let mut slowest = u64::MAX;

        for start in (1..=3).map(|index| end.checked_sub(index * third)) {
            let before = self.usage_at(start?)?;
            slowest = slowest.min(self.usage_at(start? + third)?.saturating_sub(before));
        }

        Some(slowest.saturating_mul(DAY) / third)
    }
}

/// The latest estimate.
#[derive(Default)]
pub(super) struct Forecast {
    /// `None` while the history is too short.
    pub growth_bytes_per_day: Option<u64>,
    /// `None` also if the pool does not grow.
    pub full_in_seconds: Option<u64>,
    /// Set while that is near. It follows only large changes, so that the warning is not repeated.
    pub warning_hours: Option<u64>,
}

impl Forecast {
    pub fn update(&mut self, history: &UsageHistory, free_bytes: u64) {
        let seconds_left = |growth: u64| {
            let seconds = (u128::from(free_bytes) * u128::from(DAY)).checked_div(growth.into())?;
            Some(u64::try_from(seconds).unwrap_or(u64::MAX))
        };
        let rates = WINDOWS.iter().filter_map(|(window, horizon)| Some((history.growth(*window)?, *horizon)));
        let rates = Vec::from_iter(rates);

        // A warning ends only when the pool has clearly more time.
        let margin = if self.warning_hours.is_some() { 150 } else { 100 };
        let is_near = |(growth, horizon): &&(u64, u64)| {
            seconds_left(*growth).is_some_and(|seconds| seconds <= horizon * margin / 100)
        };
        let urgent = rates.iter().filter(is_near).max();

        self.growth_bytes_per_day = urgent.or(rates.last()).map(|(growth, _)| *growth);
        self.full_in_seconds = self.growth_bytes_per_day.and_then(seconds_left);

        let hours = urgent.and(self.full_in_seconds).map(|seconds| seconds.div_ceil(HOUR));
        let is_similar = self.warning_hours.zip(hours).is_some_and(|(old, new)| old.abs_diff(new) <= old / 4);
        if !is_similar {
            self.warning_hours = hours;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const START: u64 = 1_800_000_000;

    /// Runs a pool of 1000 GiB. Returns the last forecast, and the hours in which a warning began.
    fn run(hours: u64, used_gib: impl Fn(u64) -> u64) -> (Forecast, Vec<u64>) {
        let mut history = UsageHistory::default();
        let mut forecast = Forecast::default();
        let mut warnings = Vec::new();

        for time in (0..=hours * HOUR).step_by(SAMPLE_INTERVAL as usize) {
            let used = used_gib(time / HOUR) * GIB;
            let was_warning = forecast.warning_hours.is_some();

            history.record(START + time, used);
            forecast.update(&history, 1000 * GIB - used);
            warnings.extend((!was_warning && forecast.warning_hours.is_some()).then_some(time / HOUR));
        }

        (forecast, warnings)
    }

    #[test]
    fn steady_growth_warns_once_a_week_ahead() {
        let (forecast, warnings) = run(900, |hour| hour);

        assert_eq!(warnings, [1000 - 7 * 24]);
        assert_eq!(
            (forecast.growth_bytes_per_day, forecast.full_in_seconds),
            (Some(24 * GIB), Some(100 * HOUR))
        );
    }

    #[test]
    fn nightly_growth_warns_once() {
        assert_eq!(run(19 * 24, |hour| hour / 24 * 50).1, [13 * 24]);
    }

    #[test]
    fn fast_growth_warns_within_hours() {
        assert_eq!(run(212, |hour| 400 + hour.saturating_sub(200) * 40).1, [206]);
    }

    #[test]
    fn bursts_and_daily_cycles_raise_nothing() {
        assert!(run(400, |hour| (hour * 250).min(750)).1.is_empty());
        assert!(run(400, |hour| if hour < 200 { 100 } else { 900 }).1.is_empty());
        assert!(run(400, |hour| 500 + hour % 24 * 5).1.is_empty());
    }

    #[test]
    fn warning_ends_when_growth_ends() {
        let (forecast, warnings) = run(1000, |hour| hour.min(900));

        assert_eq!((warnings.len(), forecast.warning_hours, forecast.full_in_seconds), (1, None, None));
    }

    #[test]
    fn short_or_interrupted_history_gives_no_rate() {
        assert_eq!(run(5, |hour| hour * 100).0.growth_bytes_per_day, None);

        let mut history = UsageHistory::default();
        history.record(START, 0);
        history.record(START + 6 * HOUR, 900 * GIB);
        assert_eq!(history.growth(6 * HOUR), None);
    }
}
