//! Sums the target's counters for each host. The sums keep their values when a host loses a volume.

use std::collections::{BTreeMap, BTreeSet};

use pool_catalog::Catalog;
use pool_catalog::api::{HostActivity, Timing};
use target_config::backend::LunHandle;
use target_engine::{LunActivity, TrafficTotals};

#[derive(Default)]
pub(super) struct HostTraffic {
    /// What `hosts` includes of each LUN and initiator.
    counted: BTreeMap<LunHandle, BTreeMap<String, [TrafficTotals; 2]>>,
    hosts: BTreeMap<String, [TrafficTotals; 2]>,
}

/// Adds what is new in `reading` to `sum`. A reading misses a session that is just ending or moving, so it can be too low.
fn advance(sum: &mut TrafficTotals, counted: &mut TrafficTotals, reading: TrafficTotals) {
    for (sum, counted, reading) in [
        (&mut sum.commands, &mut counted.commands, reading.commands),
        (&mut sum.nanoseconds, &mut counted.nanoseconds, reading.nanoseconds),
        (&mut sum.bytes, &mut counted.bytes, reading.bytes),
    ] {
        *sum += reading.saturating_sub(*counted);
        *counted = reading.max(*counted);
    }
}

impl HostTraffic {
    pub fn update<'a>(&mut self, catalog: &Catalog, luns: impl Iterator<Item = &'a LunActivity>) {
        let owners = super::hosts_by_initiator(catalog);
        let mut existing = BTreeSet::new();

        for lun in luns {
            existing.insert(lun.handle);
            for (initiator, readings) in &lun.initiators {
                let counted =
                    self.counted.entry(lun.handle).or_default().entry(initiator.clone()).or_default();
                let Some(host) = owners.get(initiator.as_str()) else { continue };
                let sums = self.hosts.entry((*host).to_owned()).or_default();

                for ((sum, counted), reading) in sums.iter_mut().zip(counted).zip(readings) {
                    advance(sum, counted, *reading);
                }
            }
        }

        self.counted.retain(|handle, _| existing.contains(handle));
        self.hosts.retain(|host, _| catalog.hosts.contains_key(host));
    }

    pub fn of(&self, host: &str, paths: u32) -> HostActivity {
        let [read, write] = self.hosts.get(host).copied().unwrap_or_default();
        let [reads, writes] =
            [read, write].map(|io| Timing { count: io.commands, nanoseconds: io.nanoseconds });

        HostActivity { reads, writes, bytes: read.bytes + write.bytes, read_bytes: read.bytes, paths }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_that_misses_a_session_counts_nothing_twice() {
        let [mut sum, mut counted] = [TrafficTotals::default(); 2];
        for commands in [5, 2, 7] {
            advance(&mut sum, &mut counted, TrafficTotals { commands, ..TrafficTotals::default() });
        }

        assert_eq!(sum.commands, 7);
    }
}
