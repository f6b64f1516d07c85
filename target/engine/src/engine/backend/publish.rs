//! Publishes a new snapshot, and applies its changes only to the affected LUNs and sessions.

use std::sync::Arc;

use target_config::backend::{Portal, Snapshot, TargetSnapshot, Tid};

use super::EngineBackend;
use crate::engine::message::WorkerMessage;

impl EngineBackend {
    pub(super) fn distribute_snapshot(&self, snapshot: &Arc<Snapshot>) {
        let old = self.shared.snapshot();
        self.shared.set_snapshot(Arc::clone(snapshot));

        let changed = changed(&old, snapshot);
        let groups = port_groups(&snapshot.portals);
        let set_groups = |target: &Arc<TargetSnapshot>, previous: Option<&Arc<TargetSnapshot>>| {
            // Both lists are sorted, so the LUNs that already have their groups are at the start and the end.
            let known = previous
                .filter(|previous| previous.portals() == target.portals())
                .map_or(&[][..], |previous| &previous.luns);
            let rest = &target.luns[target.luns.iter().zip(known).take_while(|(a, b)| a == b).count()..];
            let new = &rest[..rest.len()
                - rest.iter().rev().zip(known.iter().rev()).take_while(|(a, b)| a == b).count()];

            let target_groups =
                Some(port_groups(target.portals())).filter(|target_groups| !target_groups.is_empty());
            let units = new.iter().filter_map(|&(_, handle)| self.shared.units.get(handle));
            for unit in units {
                unit.lu.set_port_groups(target_groups.as_ref().unwrap_or(&groups));
            }
        };

        if groups == port_groups(&old.portals) {
            for (new, previous) in changed.iter() {
                set_groups(new, *previous);
            }
        } else {
            for target in snapshot.targets.iter() {
                set_groups(target, None);
            }
        }

        let removed = old.targets.iter().filter(|t| snapshot.target(t.tid).is_none());
        let tids: Arc<[Tid]> = changed.iter().map(|(new, _)| new.tid).chain(removed.map(|t| t.tid)).collect();
        if !tids.is_empty() {
            self.query_workers(|reply| WorkerMessage::Refresh { targets: Arc::clone(&tids), reply });
        }

        if old.discovery != snapshot.discovery {
            self.query_workers(|reply| WorkerMessage::RefreshDiscovery { reply });
        }

        // The workers notify only the affected sessions of a pool.
        for (new, previous) in changed.into_iter().filter(|(new, _)| !new.is_pool()) {
            if previous
                .is_some_and(|t| t.name == new.name && (t.luns != new.luns || t.mappings != new.mappings))
            {
                let remaining = new.luns.iter().filter_map(|&(_, handle)| self.shared.units.get(handle));
                for unit in remaining {
                    unit.lu.luns_changed();
                }
            }
        }
    }
}

/// Returns the new and changed targets. Each is paired with the target that had the same ID in `old`, if any.
fn changed<'a>(
    old: &'a Snapshot,
    new: &'a Snapshot,
) -> Vec<(&'a Arc<TargetSnapshot>, Option<&'a Arc<TargetSnapshot>>)> {
    let with_old = new.targets.iter().map(|t| (t, old.target(t.tid)));
    with_old.filter(|(t, previous)| !previous.is_some_and(|b| Arc::ptr_eq(b, t))).collect()
}

fn port_groups(portals: &[Portal]) -> Vec<u16> {
    let mut groups: Vec<u16> = portals.iter().map(|p| p.tag).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}
