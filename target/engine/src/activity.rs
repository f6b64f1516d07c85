//! Reports the targets' sessions and traffic.

use std::collections::BTreeMap;

use target_config::backend::{Backend as _, LunHandle, NexusStats, SessionView};

use crate::engine::EngineBackend;

/// A read-only view of the targets' activity. It never waits for a configuration change.
pub struct ActivityMonitor(pub(crate) EngineBackend);

/// The activity of one target.
#[derive(Debug, Default)]
pub struct TargetActivity {
    /// The current sessions.
    pub sessions: Vec<SessionView>,
    /// The totals over all of the target's LUNs, including ended sessions.
    pub stats: NexusStats,
}

impl ActivityMonitor {
    /// The activity of each target, by name.
    pub fn activity(&self) -> BTreeMap<String, TargetActivity> {
        let stats = self.0.all_stats();
        let counts = self.0.session_counts();
        let mut all = BTreeMap::new();

        for target in &self.0.snapshot().targets {
            let mut activity = TargetActivity::default();
            let units = target.luns.iter().filter_map(|(_, handle)| stats.get(handle));
            for stats in units.flatten() {
                activity.stats.add(stats);
            }

            // Listing sessions queries every worker, so skip it if there are none.
            if counts.get(&target.name).is_some_and(|count| *count > 0) {
                activity.sessions = self.0.sessions(target.tid);
            }

            all.insert(target.name.clone(), activity);
        }

        all
    }
}

/// The completed reads or writes of an initiator.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficTotals {
    /// Their number.
    pub commands: u64,
    /// Their total latency.
    pub nanoseconds: u64,
    /// Their data.
    pub bytes: u64,
}

/// The activity of one LUN.
pub struct LunActivity {
    /// The LUN's handle. The counters start at zero with each new one.
    pub handle: LunHandle,
    /// The reads and the writes of each initiator, by its folded name. For a pool's volume, they include ended sessions.
    pub initiators: BTreeMap<String, [TrafficTotals; 2]>,
    /// The totals over all sessions.
    pub stats: NexusStats,
    /// Whether an initiator has reserved the LUN or registered a key.
    pub is_reserved: bool,
}

impl EngineBackend {
    pub(crate) fn lun_activity(&self, target: &str) -> BTreeMap<u64, LunActivity> {
        let all = self.all_stats();
        let snapshot = self.snapshot();
        let activity = |&(lun, handle)| {
            let mut stats = NexusStats::default();
            let mut initiators = BTreeMap::<String, [TrafficTotals; 2]>::new();

            for session in all.get(&handle).into_iter().flatten() {
                stats.add(session);

                let totals = initiators.entry(base::text::folded(&session.initiator).collect()).or_default();
                for (total, io) in totals.iter_mut().zip([&session.read, &session.write]) {
                    total.commands += io.latency.count();
                    total.nanoseconds += io.latency.sum_ns();
                    total.bytes += io.done_bytes;
                }
            }

            (lun, LunActivity { handle, initiators, stats, is_reserved: self.has_reservations(handle) })
        };

        snapshot.target_by_name(target).iter().flat_map(|target| &target.luns).map(activity).collect()
    }
}
