//! Remembers which LUNs may still execute writes that no current disk tracks.

use std::collections::{BTreeSet, VecDeque};

/// The maximum number of LUNs whose disks were removed with stale writes. Beyond it, the oldest entry is dropped.
const STALE_LUNS_MAX: usize = 4096;

/// A LUN that may still execute writes of a disk that has been removed.
struct StaleLun {
    lun_key: String,
    target: String,
}

#[derive(Default)]
pub(crate) struct StaleLuns {
    removed: VecDeque<StaleLun>,
    /// The targets that may still execute an earlier process's writes.
    inherited_targets: BTreeSet<String>,
}

impl StaleLuns {
    /// Records the targets with which an earlier process had sessions.
    pub fn inherit(&mut self, targets: BTreeSet<String>) {
        self.inherited_targets = targets;
    }

    /// Records that a scan has created the disks for all LUNs of `target`. Those disks track the inherited writes from now on.
    pub fn on_scan_complete(&mut self, target: &str) {
        self.inherited_targets.remove(target);
    }

    /// Records that a disk was removed while it had stale writes.
    pub fn add(&mut self, lun_key: String, target: String) {
        self.removed.truncate(STALE_LUNS_MAX - 1);
        self.removed.push_front(StaleLun { lun_key, target });
    }

    /// Returns whether an earlier disk for this LUN, or an earlier process, left writes that `target` may still execute. The LUN is
    /// forgotten, because the caller's disk tracks its stale writes from now on.
    pub fn take(&mut self, lun_key: &str, target: &str) -> bool {
        let before = self.removed.len();
        self.removed.retain(|stale| stale.lun_key != lun_key);
        self.removed.len() < before || self.inherited_targets.contains(target)
    }

    /// Whether `target` may still execute any such write.
    pub fn has_target(&self, target: &str) -> bool {
        self.removed.iter().any(|lun| lun.target == target) || self.inherited_targets.contains(target)
    }
}
