//! The running replicator, and the saving of its configuration for the next daemon.

use std::sync::{Arc, Mutex, MutexGuard};

use base::Root;

use crate::{ConfigJournal, Replicator, RestoreFailure};

#[derive(Default)]
pub(crate) struct RunningReplicator {
    pub replicator: Option<Arc<Replicator>>,
    pub problems: Vec<RestoreFailure>,
    pub journal: ConfigJournal,
}

impl RunningReplicator {
    pub fn save(&mut self, root: &Root) {
        let Some(replicator) = &self.replicator else { return };
        let mut change = replicator.with_persisted_config(|config| self.journal.changes_since_save(config));
        if let Err(e) = self.journal.save(root, &mut change) {
            tracing::error!(
                error = %e,
                "cannot save the replicator's configuration; the next daemon will not restore the replicated devices"
            );
        }

        for (minor, disk, bytes) in self.journal.disks_of(&change) {
            if let Err(e) = crate::local::last_known_size::Minor::from(minor).store_size(root, disk, bytes) {
                tracing::error!(
                    %disk, error = %e,
                    "cannot record the disk's size; its metadata will not be found if the disk grows and this host crashes"
                );
            }
        }
    }
}

/// Where all threads find the replicator. It is locked while the replicator starts, so none sees it before its devices are restored.
#[derive(Default)]
pub(crate) struct ReplicatorSlot(Mutex<RunningReplicator>);

impl ReplicatorSlot {
    pub fn lock(&self) -> MutexGuard<'_, RunningReplicator> {
        base::lock(&self.0)
    }

    /// The replicator, if it is running.
    pub fn replicator(&self) -> Option<Arc<Replicator>> {
        self.lock().replicator.clone()
    }

    pub fn save(&self, root: &Root) {
        self.lock().save(root);
    }
}
