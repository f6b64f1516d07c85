//! Detects an iSCSI disk that returns under another LUN. It was unmapped in between, so another host may have written to it, and what
//! its old block device has cached must never reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;

use base::lock;
use runtime::state;
use serde::{Deserialize, Serialize};

/// Pairs of a portal with its target, and a LUN.
type Paths = BTreeSet<(String, String)>;

fn paths(names: &[String]) -> Paths {
    let parts = names.iter().filter_map(|name| name.split_once("/by-path/")?.1.rsplit_once("-lun-"));
    parts.map(|(target, lun)| (target.to_owned(), lun.to_owned())).collect()
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LunTable {
    disks: BTreeMap<String, Paths>,
}

impl state::Stored for LunTable {
    const VERSION: u32 = 1;
}

/// The last known paths of each attached disk. They are stored for the next daemon, because a disk may lack its by-path links.
#[derive(Debug)]
pub(super) struct KnownLuns {
    file: PathBuf,
    table: Mutex<LunTable>,
}

impl KnownLuns {
    pub fn load(file: PathBuf, is_attached: impl Fn(&str) -> bool) -> KnownLuns {
        let saved = state::read(&file).unwrap_or_else(|e| {
            tracing::error!(error = %e, "cannot read the LUNs of attached disks; using their links instead");
            None
        });

        let mut table: LunTable = saved.unwrap_or_default();
        table.disks.retain(|device, _| is_attached(device));
        KnownLuns { file, table: Mutex::new(table) }
    }

    fn save(&self, table: &LunTable) {
        if let Err(e) = state::write(&self.file, table, 0o600) {
            tracing::error!(error = %e, "cannot save the LUNs of attached disks; unmount them before restarting the daemon");
        }
    }

    pub fn has_moved(&self, device: &str, names: &[String]) -> bool {
        let new = paths(names);
        let is_known_target = |(target, _): &(String, String)| new.iter().any(|(other, _)| other == target);
        lock(&self.table)
            .disks
            .get(device)
            .is_some_and(|old| old.is_disjoint(&new) && old.iter().any(is_known_target))
    }

    /// Records a disk's names, unless it is missing or has moved. Paths that are down stay known, because the disk may return on them.
    pub fn record(&self, device: &str, names: &[String]) {
        let mut new = paths(names);
        if !new.is_empty() && !self.has_moved(device, names) {
            let mut table = lock(&self.table);
            let mut down = table.disks.get(device).cloned().unwrap_or_default();
            down.retain(|(target, _)| new.iter().all(|(other, _)| other != target));
            new.append(&mut down);

            if table.disks.insert(device.to_owned(), new.clone()) != Some(new) {
                self.save(&table);
            }
        }
    }

    pub fn contains(&self, device: &str) -> bool {
        lock(&self.table).disks.contains_key(device)
    }

    pub fn forget(&self, device: &str) {
        let mut table = lock(&self.table);
        if table.disks.remove(device).is_some() {
            self.save(&table);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_is_detected_on_a_path_that_was_down() {
        let dir = tempfile::tempdir().unwrap();
        let luns = KnownLuns::load(dir.path().join("luns"), |_| true);
        let path = |portal, lun| format!("/dev/disk/by-path/{portal}-lun-{lun}");
        luns.record("disk", &[path("a", 1), path("b", 1)]);
        luns.record("disk", &[path("a", 1)]);
        assert!(luns.has_moved("disk", &[path("b", 2)]));
        assert!(!luns.has_moved("disk", &[path("b", 1)]));
    }

    #[test]
    fn next_daemon_detects_the_move_of_a_disk_that_is_still_attached() {
        let dir = tempfile::tempdir().unwrap();
        let load = |is_attached| KnownLuns::load(dir.path().join("luns"), |_| is_attached);
        let [old, new] = [1, 2].map(|lun| [format!("/dev/disk/by-path/target-lun-{lun}")]);
        load(true).record("disk", &old);
        assert!(load(true).has_moved("disk", &new));
        assert!(!load(true).has_moved("disk", &old));
        assert!(!load(false).has_moved("disk", &new));

        load(true).forget("disk");
        assert!(!load(true).has_moved("disk", &new));
    }
}
