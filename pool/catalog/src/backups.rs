//! Records which snapshots have a complete backup, so that no incremental backup builds on a file that was never written.
//!
//! A snapshot without a record may be a base, because it may have been restored, or backed up by release 0.4.

use std::collections::BTreeSet;

use crate::transaction::Planner;
use crate::{Catalog, Change, ErrorKind, Extension, PoolResult, Snapshot};

/// Starts the names of the snapshots that `plinth backup` takes. Their backups count as begun from their creation on.
pub const BACKUP_SNAPSHOT_PREFIX: &str = "backup-";

fn record(snapshot: &Snapshot, is_complete: bool) -> Extension {
    Extension::Backup { device: snapshot.device, sequence: snapshot.sequence, is_complete }
}

impl Catalog {
    /// Fails if a backup of the snapshot `base` has begun, but none has finished.
    pub fn check_backup_base(&self, volume: &str, base: &str) -> PoolResult {
        if !self.extensions.contains(&record(self.snapshot(volume, base)?, false)) {
            return Ok(());
        }

        let complete = self
            .snapshots_of(volume)
            .filter(|(_, snapshot)| self.extensions.contains(&record(snapshot, true)));
        let advice = match complete.max_by_key(|(_, snapshot)| snapshot.sequence) {
            Some(((_, name), _)) => format!("the last complete one is {name}, so use that with --since"),
            None => "no complete one is recorded, so omit --since".to_owned(),
        };

        Err(ErrorKind::Refused
            .error(format!("the backup of snapshot {volume}@{base} did not finish; {advice}")))
    }
}

impl Planner<'_> {
    /// Records that a backup has begun or finished. An earlier complete backup of the snapshot remains valid.
    pub fn record_backup(&mut self, volume: &str, name: &str, is_complete: bool) -> PoolResult {
        let snapshot = self.catalog.snapshot(volume, name)?;
        let begun = record(snapshot, false);

        if !self.catalog.extensions.contains(&record(snapshot, true)) {
            self.replace_extensions(|old| *old == begun, &[record(snapshot, is_complete)]);
        }
        Ok(())
    }

    /// Adds the records of the snapshots that this transaction takes for backups, and removes those of the snapshots that it deletes.
    pub fn update_backup_records(&mut self) {
        let mut removed = BTreeSet::new();
        let mut retained = BTreeSet::new();
        let mut begun = Vec::new();
        let is_taken = |snapshot: &Snapshot| {
            let is_new = self.transaction.devices.iter().any(|new| new.id == snapshot.device);
            is_new && snapshot.schedule.is_none()
        };

        for change in &self.transaction.changes {
            // A snapshot keeps its record in the trash, because it can come back.
            if let Change::Trash(_, Some(item)) = change {
                retained.extend(item.devices());
            }

            let Change::Snapshot(key, new) = change else { continue };
            removed.extend(self.catalog.snapshots.get(key).map(|old| old.device));

            // Renaming a volume removes its snapshots, and adds them again.
            let Some(new) = new else { continue };
            retained.insert(new.device);
            if key.1.starts_with(BACKUP_SNAPSHOT_PREFIX) && is_taken(new) {
                begun.push(record(new, false));
            }
        }

        let deleted = &removed - &retained;
        self.replace_extensions(
            |old| matches!(old, Extension::Backup { device, .. } if deleted.contains(device)),
            &begun,
        );
    }
}
