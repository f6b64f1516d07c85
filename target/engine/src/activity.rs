//! Reports the targets' sessions and traffic.

use std::collections::BTreeMap;

use target_config::backend::{Backend as _, NexusStats, SessionView};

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

/// The activity of one LUN.
pub struct LunActivity {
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
            for session in all.get(&handle).into_iter().flatten() {
                stats.add(session);
            }

            (lun, LunActivity { stats, is_reserved: self.has_reservations(handle) })
        };

        snapshot.target_by_name(target).iter().flat_map(|target| &target.luns).map(activity).collect()
    }
}
