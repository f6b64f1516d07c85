//! Per-second rates, smoothed as in ip_vs: every two seconds, a rate moves a quarter of the way to the measured value.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;

use crate::model::{Counters, ServiceKey, ServiceStats};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The fixed-point scale of the stored rates.
const FIXED_POINT_SCALE: u64 = 256;

#[derive(Debug, Default)]
pub struct RateEstimator {
    last_sampled_at: Option<Mono>,
    /// The previous counters and the current rates of each service and server. A service's own entry has no server address.
    estimates: BTreeMap<(ServiceKey, Option<SocketAddr>), (Counters, Counters)>,
    /// Each service's counters when they were last read.
    last_counters: BTreeMap<ServiceKey, Counters>,
    total: Counters,
}

/// Returns the increase of each counter. A counter that decreased was zeroed in between.
fn growth(now: Counters, before: Counters) -> Counters {
    now.zip(before, |now, before| now.checked_sub(before).unwrap_or(now))
}

impl RateEstimator {
    /// Computes how much a service's counters have increased since they were last read, and adds that amount to the total.
    pub fn add_to_total(&mut self, stats: &ServiceStats) {
        let before = self.last_counters.insert(stats.service.key, stats.counters).unwrap_or_default();
        self.total = self.total.zip(growth(stats.counters, before), u64::saturating_add);
    }

    pub fn sample(&mut self, actual: &BTreeMap<ServiceKey, ServiceStats>, now: Mono) {
        for stats in actual.values() {
            self.add_to_total(stats);
        }

        self.last_counters.retain(|key, _| actual.contains_key(key));
        let elapsed = self.last_sampled_at.map_or(SAMPLE_INTERVAL, |then| now.since(then));
        if elapsed < SAMPLE_INTERVAL {
            return;
        }

        let is_first = self.last_sampled_at.replace(now).is_none();
        let rows = actual.iter().flat_map(|(key, stats)| {
            let servers = stats.servers.iter().map(|s| ((*key, Some(s.server.address)), s.counters));
            servers.chain([((*key, None), stats.counters)])
        });

        let per_second = |count: u64| {
            (u128::from(count) * u128::from(FIXED_POINT_SCALE) * 1000 / elapsed.as_millis()) as u64
        };

        let step = |(row_key, counters): (_, Counters)| {
            // Traffic counted under an earlier daemon does not belong to this period.
            let start = if is_first { counters } else { Counters::default() };
            let (before, rates) =
                self.estimates.get(&row_key).copied().unwrap_or((start, Counters::default()));
            let smooth = |increase, rate: u64| rate - rate.div_ceil(4) + per_second(increase) / 4;

            (row_key, (counters, growth(counters, before).zip(rates, smooth)))
        };

        self.estimates = rows.map(step).collect();
    }

    pub fn rates_for(&self, service: ServiceKey, server: Option<SocketAddr>) -> Counters {
        let rates = self.estimates.get(&(service, server)).map(|(_, rates)| *rates).unwrap_or_default();
        rates.zip(rates, |rate, _| (rate + FIXED_POINT_SCALE / 2) / FIXED_POINT_SCALE)
    }

    pub fn total(&self) -> Counters {
        self.total
    }

    pub fn zero(&mut self, service: Option<&ServiceKey>) {
        let Some(service) = service else {
            *self = RateEstimator { last_sampled_at: self.last_sampled_at, ..RateEstimator::default() };
            return;
        };

        let service_rows = self.estimates.range((*service, None)..).map(|(row_key, _)| *row_key);
        for row_key in service_rows.take_while(|(key, _)| key == service).collect::<Vec<_>>() {
            self.estimates.remove(&row_key);
        }

        self.last_counters.remove(service);
    }
}
