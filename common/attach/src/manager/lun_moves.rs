//! Detects an iSCSI disk that returns under another LUN. It was unmapped in between, so another host may have written to it, and what
//! its old block device has cached must never reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use base::lock;

/// Pairs of a portal with its target, and a LUN.
type Paths = BTreeSet<(String, String)>;

fn paths(names: &[String]) -> Paths {
    let parts = names.iter().filter_map(|name| name.split_once("/by-path/")?.1.rsplit_once("-lun-"));
    parts.map(|(target, lun)| (target.to_owned(), lun.to_owned())).collect()
}

/// The last known paths of each attached disk.
#[derive(Debug, Default)]
pub(super) struct KnownLuns(Mutex<BTreeMap<String, Paths>>);

impl KnownLuns {
    pub fn has_moved(&self, device: &str, names: &[String]) -> bool {
        let new = paths(names);
        let is_known_target = |(target, _): &(String, String)| new.iter().any(|(other, _)| other == target);
        lock(&self.0).get(device).is_some_and(|old| old.is_disjoint(&new) && old.iter().any(is_known_target))
    }

    /// Records a disk's names, unless it is missing or has moved.
    pub fn record(&self, device: &str, names: &[String]) {
        let new = paths(names);
        if !new.is_empty() && !self.has_moved(device, names) {
            lock(&self.0).insert(device.to_owned(), new);
        }
    }

    pub fn contains(&self, device: &str) -> bool {
        lock(&self.0).contains_key(device)
    }

    pub fn forget(&self, device: &str) {
        lock(&self.0).remove(device);
    }
}
