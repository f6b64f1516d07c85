//! Orders a change of the fence methods with the start of a shared disk's use.
//!
//! Both take a while after their checks. Each is therefore recorded before it is checked against the other, so that at least one of two
//! concurrent requests sees the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;

use super::fence_reach::StorageFencing;

/// Nothing reports that a mount or a change has failed after its check, so a record expires.
const RECORD_LIFETIME: Duration = Duration::from_secs(120);

struct Vote {
    version: u64,
    fencing: Arc<StorageFencing>,
    at: Instant,
}

/// The requests that have been checked, but may not have taken effect.
#[derive(Default)]
pub struct PendingChanges {
    devices: Mutex<BTreeMap<String, Instant>>,
    vote: Mutex<Option<Vote>>,
}

impl PendingChanges {
    /// Runs `check` for a device that is about to be shared. It counts as in use unless that fails.
    pub fn admit<E>(&self, device: &str, check: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        lock(&self.devices).insert(device.to_owned(), Instant::now());

        check().inspect_err(|_| _ = lock(&self.devices).remove(device))
    }

    /// Returns the admitted devices that have never been among those that are `in_use`.
    pub fn starting_devices(&self, in_use: &BTreeSet<String>) -> Vec<String> {
        let mut devices = lock(&self.devices);
        devices.retain(|device, at| !in_use.contains(device) && at.elapsed() < RECORD_LIFETIME);

        devices.keys().cloned().collect()
    }

    /// Runs `check` for the fence methods that this node gets in a version of cluster.conf. They are pending unless that fails.
    pub fn vote<E>(
        &self,
        version: u64,
        fencing: StorageFencing,
        check: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        *lock(&self.vote) = Some(Vote { version, fencing: Arc::new(fencing), at: Instant::now() });

        check().inspect_err(|_| *lock(&self.vote) = None)
    }

    /// The methods that may replace those of the `installed` version.
    pub fn fencing_after(&self, installed: u64) -> Option<Arc<StorageFencing>> {
        let vote = lock(&self.vote);
        let pending =
            vote.as_ref().filter(|vote| vote.version > installed && vote.at.elapsed() < RECORD_LIFETIME);

        pending.map(|vote| Arc::clone(&vote.fencing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_counts_from_its_check_until_it_has_been_in_use() {
        let changes = PendingChanges::default();
        let starting = || changes.starting_devices(&BTreeSet::new());

        assert_eq!(changes.admit("refused", || Err(starting())), Err(vec!["refused".to_owned()]));
        assert_eq!(changes.admit("slow", || Ok::<_, ()>(())), Ok(()));
        assert_eq!(starting(), ["slow"]);

        changes.starting_devices(&["slow".to_owned()].into());
        assert!(starting().is_empty());
    }

    #[test]
    fn methods_count_from_their_check_until_they_are_installed() {
        let changes = PendingChanges::default();
        let is_pending = |installed| changes.fencing_after(installed).is_some();

        assert_eq!(changes.vote(2, StorageFencing::default(), || Err(is_pending(1))), Err(true));
        assert!(!is_pending(1));

        assert_eq!(changes.vote(3, StorageFencing::default(), || Ok::<_, ()>(())), Ok(()));
        assert_eq!([1, 3].map(is_pending), [true, false]);
    }
}
