//! Chooses the snapshots that a schedule keeps beyond its latest ones.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use time::UtcDateTime;

const DAY_SECONDS: u64 = 86_400;
/// Unix time starts on a Thursday, and weeks start on Monday.
const DAYS_BEFORE_FIRST_THURSDAY: u64 = 3;

/// For how many periods a schedule keeps the last snapshot. Only periods that have one count, and they are in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The number of hours.
    pub hourly: u32,
    /// The number of days.
    pub daily: u32,
    /// The number of weeks, which start on Monday.
    pub weekly: u32,
    /// The number of calendar months.
    pub monthly: u32,
}

/// The numbers of the hour, day, week and month of a Unix time.
fn periods(unix: u64) -> [u64; 4] {
    let day = unix / DAY_SECONDS;
    let date = i64::try_from(unix).ok().and_then(|unix| UtcDateTime::from_unix_timestamp(unix).ok());
    let month =
        date.map_or(u64::MAX, |date| u64::from(date.year().unsigned_abs()) * 12 + date.month() as u64);

    [unix / 3600, day, (day + DAYS_BEFORE_FIRST_THURSDAY) / 7, month]
}

impl Retention {
    fn counts(self) -> [u32; 4] {
        [self.hourly, self.daily, self.weekly, self.monthly]
    }

    /// Whether it keeps nothing.
    pub fn is_empty(&self) -> bool {
        *self == Retention::default()
    }

    /// The largest number of snapshots that it keeps.
    pub(crate) fn total(self) -> usize {
        self.counts().into_iter().fold(0, |sum, count| sum.saturating_add(count as usize))
    }

    /// Whether it keeps fewer periods of some kind than `other`.
    pub fn keeps_less_than(self, other: Retention) -> bool {
        self.counts().into_iter().zip(other.counts()).any(|(own, other)| own < other)
    }

    /// Returns a function that says whether to keep a snapshot. Call it with each creation time, newest first.
    pub(crate) fn selector(self) -> impl FnMut(u64) -> bool {
        let mut remaining = self.counts();
        let mut previous = [None; 4];

        move |created| {
            let mut is_kept = false;

            for ((period, previous), remaining) in
                periods(created).into_iter().zip(&mut previous).zip(&mut remaining)
            {
                if previous.replace(period) != Some(period) && *remaining > 0 {
                    *remaining -= 1;
                    is_kept = true;
                }
            }
            is_kept
        }
    }
}

/// Such as `7 daily, 4 weekly`.
impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = self.counts().into_iter().zip(["hourly", "daily", "weekly", "monthly"]);
        let parts = named.filter(|(count, _)| *count > 0).map(|(count, name)| format!("{count} {name}"));

        f.write_str(&Vec::from_iter(parts).join(", "))
    }
}
