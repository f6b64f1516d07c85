//! Tracks the kernel's cached location of directories that another node may move.
//!
//! The kernel keeps one dentry per directory, and cannot move that dentry to another parent while any rename is in progress. A lookup
//! of the directory's new name then fails with ESTALE. If the lookup is part of the rename in progress, every retry fails too. The
//! mount therefore invalidates the old dentry before the kernel learns the new name.
//!
//! The invalidation needs the old parent's lock. A rename that holds this lock fails once, and the kernel retries the rename. During
//! the retry, the kernel sends a request about the old parent without holding the lock. The mount delays its reply until the old
//! dentry is gone.

use std::collections::BTreeMap;

use gfs2_core::node::FileId;

/// A parent directory and a name in it.
pub type DentryLocation = (FileId, Vec<u8>);

#[derive(Debug, Default)]
pub struct DentryTracker {
    locations: BTreeMap<FileId, DentryLocation>,
    directories: BTreeMap<DentryLocation, FileId>,
    /// Directories whose old dentry is being invalidated, each with the number of the invalidation call and the old parent.
    invalidations: BTreeMap<FileId, (u64, FileId)>,
}

impl DentryTracker {
    /// Records where the kernel now has a directory.
    pub fn record_location(&mut self, file: FileId, location: DentryLocation) {
        self.remove(file);
        if let Some(other) = self.directories.insert(location.clone(), file) {
            self.locations.remove(&other);
        }

        self.locations.insert(file, location);
    }

    pub fn remove(&mut self, file: FileId) -> Option<DentryLocation> {
        self.locations.remove(&file).inspect(|location| _ = self.directories.remove(location))
    }

    /// Returns each directory with its parent and name, for the next daemon.
    pub fn save(&self) -> Vec<(u64, u64, Vec<u8>)> {
        self.locations.iter().map(|(file, (parent, name))| (file.0, parent.0, name.clone())).collect()
    }

    pub fn restore(&mut self, saved: &[(u64, u64, Vec<u8>)]) {
        for (file, parent, name) in saved {
            self.record_location(FileId(*file), (FileId(*parent), name.clone()));
        }
    }

    /// Records a rename that this node's kernel performed.
    pub fn renamed(&mut self, from: DentryLocation, to: DentryLocation, is_exchange: bool) {
        let [moved, other] = [&from, &to].map(|location| self.directories.get(location).copied());
        for (file, location) in [(other, is_exchange.then_some(from)), (moved, Some(to))] {
            match (file, location) {
                (Some(file), Some(location)) => self.record_location(file, location),
                (Some(file), None) => _ = self.remove(file),
                _ => {}
            }
        }
    }

    /// Whether the kernel may have the directory under a parent other than `parent`.
    pub fn has_other_parent(&self, file: FileId, parent: FileId) -> bool {
        self.locations.get(&file).is_some_and(|location| location.0 != parent)
            || self.invalidating_parent(file).is_some()
    }

    /// Starts invalidation call `number`, and returns the dentry to invalidate. Returns `None` if an invalidation is already in
    /// flight.
    pub fn start_invalidation(&mut self, file: FileId, number: u64) -> Option<DentryLocation> {
        self.remove(file).inspect(|location| _ = self.invalidations.insert(file, (number, location.0)))
    }

    /// The old parent of a directory whose dentry is being invalidated.
    pub fn invalidating_parent(&self, file: FileId) -> Option<FileId> {
        self.invalidations.get(&file).map(|(_, parent)| *parent)
    }

    /// Whether a dentry in directory `parent` is being invalidated.
    pub fn is_invalidating_dentry(&self, parent: FileId) -> bool {
        self.invalidations.values().any(|(_, old_parent)| *old_parent == parent)
    }

    pub fn finish_invalidation(&mut self, number: u64) {
        self.invalidations.retain(|_, (call, _)| *call != number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalidation_skips_dentry_reused_by_another_directory() {
        let [a, b, x, y] = [1, 2, 3, 4].map(FileId);
        let mut tracker = DentryTracker::default();
        let name = |parent| (parent, b"name".to_vec());
        tracker.record_location(x, name(a));
        tracker.record_location(y, name(b));
        tracker.renamed(name(a), name(b), true);
        assert!(
            tracker.has_other_parent(x, a)
                && !tracker.has_other_parent(x, b)
                && !tracker.has_other_parent(y, a)
        );

        tracker.record_location(y, name(b));
        assert_eq!(tracker.start_invalidation(x, 7), None);
        assert_eq!(tracker.start_invalidation(y, 8), Some(name(b)));
        assert!(tracker.has_other_parent(y, a));

        tracker.finish_invalidation(8);
        assert!(!tracker.has_other_parent(y, a));
    }
}
