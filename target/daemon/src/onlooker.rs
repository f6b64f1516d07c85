//! Who uses the targets, and how much.

use std::collections::BTreeMap;

use target_control::backend::{Backend as _, NexusStats, SessionView};

use crate::engine::EngineBackend;

/// It waits for no change of what is configured.
pub struct Onlooker(pub(crate) EngineBackend);

/// Of one target.
#[derive(Debug, Default)]
pub struct Activity {
    /// Those that there are now.
    pub sessions: Vec<SessionView>,
    /// Of all of its units, also by sessions that are over.
    pub stats: NexusStats,
}

impl Onlooker {
    /// By the names of the targets.
    pub fn activity(&self) -> BTreeMap<String, Activity> {
        let (stats, counts) = (self.0.all_stats(), self.0.session_counts());
        let mut all = BTreeMap::new();
        for target in &self.0.snapshot().targets {
            let mut activity = Activity::default();
            let units = target.luns.iter().filter_map(|(_, handle)| stats.get(handle));
            units.flatten().for_each(|stats| activity.stats.add(stats));
            // That is a question to each worker.
            if counts.get(&target.name).is_some_and(|count| *count > 0) {
                activity.sessions = self.0.sessions(target.tid);
            }
            all.insert(target.name.clone(), activity);
        }
        all
    }
}
