//! The last hour of a host's counters, in memory. Rates are computed on request, so that samples can be thinned out without distorting the
//! averages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::columns::{self, columns};
use crate::api::TrafficSeries;

/// The minimum interval between samples, just under 2 s.
const SAMPLE_INTERVAL_MS: u64 = 1900;
/// Samples older than this are thinned out to [`OLD_SAMPLE_INTERVAL_MS`].
const RECENT_MS: u64 = 5 * 60_000;
const OLD_SAMPLE_INTERVAL_MS: u64 = 29_000;
const AGE_MS_MAX: u64 = 3_600_000;
/// The maximum number of objects per host that have a graph.
const SERIES_MAX: usize = 64;
const COUNTERS_MAX: usize = 16;

/// A timestamp and the counter values at that time.
type Sample = (u64, Vec<u64>);

/// The samples of one object, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TimeSeries {
    pub kind: String,
    pub name: String,
    pub samples: Vec<Sample>,
}

#[derive(Default)]
pub struct LiveSamples(BTreeMap<(String, String), Vec<Sample>>);

impl LiveSamples {
    pub fn add(&mut self, kind: &str, name: &str, (at, mut counters): Sample) {
        self.0
            .retain(|_, samples| samples.last().is_some_and(|last| at.saturating_sub(last.0) <= AGE_MS_MAX));

        let key = (kind.to_owned(), name.to_owned());
        if self.0.len() >= SERIES_MAX && !self.0.contains_key(&key) {
            return;
        }

        let samples = self.0.entry(key).or_default();

        // The clock may have been set back.
        samples.retain(|sample| sample.0 <= at);
        if samples.last().is_some_and(|last| at - last.0 < SAMPLE_INTERVAL_MS) {
            return;
        }

        counters.truncate(COUNTERS_MAX);
        samples.push((at, counters));

        let mut before = None;
        samples.retain(|&(sampled_at, _)| {
            let is_near = before.is_some_and(|before| sampled_at - before < OLD_SAMPLE_INTERVAL_MS);
            let keep = at - sampled_at <= AGE_MS_MAX && (at - sampled_at <= RECENT_MS || !is_near);
            before = if keep { Some(sampled_at) } else { before };
            keep
        });
    }

    /// Adds the samples that another host reported.
    pub fn extend(&mut self, received: Vec<TimeSeries>) {
        for TimeSeries { kind, name, samples } in received.into_iter().take(SERIES_MAX) {
            for sample in samples {
                self.add(&kind, &name, sample);
            }
        }
    }

    /// The samples from `from_ms` on.
    pub fn since(&self, from_ms: u64) -> Vec<TimeSeries> {
        let to_time_series = |((kind, name), samples): (&(String, String), &Vec<Sample>)| TimeSeries {
            kind: kind.clone(),
            name: name.clone(),
            samples: samples.iter().filter(|sample| sample.0 >= from_ms).cloned().collect(),
        };
        self.0.iter().map(to_time_series).filter(|series| !series.samples.is_empty()).collect()
    }

    pub fn series(&self, host: &str) -> Vec<TrafficSeries> {
        let point = |kind: &str, (before_ms, before): &Sample, (at_ms, now): &Sample| {
            // A counter that decreased was reset, so its rate is unknown.
            let increase = |index: usize| now.get(index)?.checked_sub(*before.get(index)?);
            columns::point(columns(kind), *at_ms, at_ms - before_ms, increase, |index| {
                now.get(index).copied()
            })
        };

        let to_series = |((kind, name), samples): (&(String, String), &Vec<Sample>)| TrafficSeries {
            kind: kind.clone(),
            machine: host.to_owned(),
            name: name.clone(),
            columns: columns(kind).iter().map(|&column| column.to_owned()).collect(),
            points: samples.windows(2).map(|pair| point(kind, &pair[0], &pair[1])).collect(),
        };
        self.0.iter().map(to_series).filter(|series| !series.columns.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{FILE_SYSTEM, TARGET};

    #[test]
    fn history_keeps_one_hour_of_accurate_averages() {
        let mut history = LiveSamples::default();
        for second in 0..86_400 {
            history.add(
                TARGET,
                "t",
                (second * 1000, vec![second * 4096, 0, second * 2, 0, second * 500_000, 0]),
            );
        }

        let points = history.series("m").remove(0).points;
        assert!((200..300).contains(&points.len()), "{}", points.len());
        assert!((82_700_000.0..82_900_000.0).contains(&points[0][0].unwrap()));

        let steady = [Some(4096.0), Some(0.0), Some(2.0), Some(0.0), Some(250.0), None];
        assert!(points.iter().all(|point| point[1..] == steady));
    }

    #[test]
    fn history_handles_counter_resets_clock_jumps_and_series_limit() {
        let mut history = LiveSamples::default();
        for (at, count) in [(90_000, 1), (10_000, 50), (12_000, 70), (14_000, 3)] {
            history.add(FILE_SYSTEM, "f", (at, vec![count]));
        }

        let points = [vec![Some(12_000.0), Some(10.0), None], vec![Some(14_000.0), None, None]];
        assert_eq!(history.series("m")[0].points, points);

        for n in 0..1000 {
            history.add(TARGET, &n.to_string(), (14_000, vec![]));
        }

        assert_eq!(history.series("m").len(), SERIES_MAX);
    }
}
