//! The backups and restores that this node takes part in, and the events that invalidate their snapshots.

pub(crate) mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use base::lock;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};

use self::snapshot::BackupSnapshot;
use crate::api::ActivateRequest;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::table_swap::DesiredGroup;

/// The maximum number of snapshots that a node tracks.
const SNAPSHOTS_MAX: usize = 64;

/// The prefix of a snapshot store's tag. The UUID of the source volume follows.
pub(crate) const STORE_TAG_PREFIX: &str = "plinth_backup_of_";

/// Returns the UUID of the source volume if `lv` is a backup's snapshot store.
pub(crate) fn backup_source_uuid(lv: &LogicalVolume) -> Option<Uuid> {
    lv.tags.iter().find_map(|tag| tag.strip_prefix(STORE_TAG_PREFIX)?.parse().ok())
}

/// The backups and restores that a node takes part in, by volume UUID.
#[derive(Default)]
pub(crate) struct BackupTable {
    snapshots: Mutex<BTreeMap<Uuid, Arc<BackupSnapshot>>>,
    /// The requests that reactivate the volumes which another node is restoring.
    pending_reactivations: Mutex<BTreeMap<Uuid, ActivateRequest>>,
    /// The volumes that this node is backing up or restoring.
    local_copies: Mutex<BTreeSet<Uuid>>,
}

impl BackupTable {
    pub fn all(&self) -> BTreeMap<Uuid, Arc<BackupSnapshot>> {
        lock(&self.snapshots).clone()
    }

    pub fn get(&self, lv: Uuid, id: u64) -> Result<Arc<BackupSnapshot>, VolumeError> {
        let snapshot = lock(&self.snapshots).get(&lv).filter(|snapshot| snapshot.id == id).cloned();
        snapshot.ok_or_else(|| {
            VolumeError::new("the node joined the cluster after the backup started, so it has no snapshot")
        })
    }

    /// Registers a snapshot. Only one node copies a volume at a time, so any earlier snapshot of it was abandoned.
    pub fn add(&self, lv: Uuid, snapshot: &Arc<BackupSnapshot>) -> Result<(), VolumeError> {
        let mut snapshots = lock(&self.snapshots);
        snapshots.remove(&lv).inspect(|earlier| earlier.invalidate_snapshot("another backup has started"));

        if snapshots.len() == SNAPSHOTS_MAX {
            snapshots.retain(|_, other| other.check(0).is_ok());
        }

        if snapshots.len() == SNAPSHOTS_MAX {
            return Err(VolumeError::busy(format!("{SNAPSHOTS_MAX} backups are already running")));
        }

        snapshots.insert(lv, Arc::clone(snapshot));
        Ok(())
    }

    pub fn invalidate_snapshots(&self, reason: &str, only_clustered: bool) {
        for snapshot in self.all().values().filter(|snapshot| snapshot.is_clustered || !only_clustered) {
            snapshot.invalidate_snapshot(reason);
        }
    }

    /// Invalidates the snapshots whose store is among the `volumes` about to be suspended (empty means the whole VG). Writes that
    /// wait for a suspended store would never complete.
    pub fn invalidate_before_suspend(&self, group: &ActiveGroup, volumes: &[Uuid]) {
        for snapshot in self.all().values() {
            let Some((cow_store, _)) = snapshot.node_area().and_then(|node_area| node_area.cow_store) else {
                continue;
            };
            if group.requested_lvs.contains_key(&cow_store)
                && (volumes.is_empty() || volumes.contains(&cow_store))
            {
                snapshot.invalidate_snapshot("the snapshot store was moved or changed");
            }
        }
    }

    /// Invalidates the snapshots that a pending VG change affects, so that a backup never blocks a change.
    pub fn invalidate_before_change(
        &self,
        group: &ActiveGroup,
        desired: &DesiredGroup,
        is_unused: &dyn Fn(&str) -> bool,
    ) {
        for (lv, snapshot) in self.all() {
            let was_active = group.requested_lvs.contains_key(&lv);
            let will_be_active = desired.requested_lvs.contains_key(&lv);
            let extents = |vg| find_lv_by_uuid(vg, lv).map(LogicalVolume::extents);
            let cow_store =
                snapshot.node_area().and_then(|node_area| node_area.cow_store).map(|(uuid, _)| uuid);
            let is_store_changed = |cow_store: Uuid| {
                !desired.requested_lvs.contains_key(&cow_store)
                    || find_lv_by_uuid(&group.vg, cow_store) != find_lv_by_uuid(&desired.vg, cow_store)
            };

            snapshot.invalidate_snapshot(match (was_active, will_be_active) {
                (false, true) => "the volume was activated",
                (true, false) if group.device_name(lv).is_some_and(|name| is_unused(&name)) => {
                    "the volume was deactivated"
                }
                (true, true) if extents(&desired.vg) < extents(&group.vg) => "the volume was reduced",
                (true, true) if cow_store.is_some_and(is_store_changed) => {
                    "the snapshot store was moved or changed"
                }
                _ => continue,
            });
        }
    }

    /// Ends a snapshot and forgets it.
    pub fn end(&self, lv: Uuid, id: u64) {
        if let Ok(snapshot) = self.get(lv, id) {
            snapshot.invalidate_snapshot("the backup has ended");
        }

        lock(&self.snapshots).retain(|_, snapshot| snapshot.id != id);
    }

    /// Remembers how to reactivate a volume that another node is restoring.
    pub fn defer_reactivation(&self, lv: Uuid, request: ActivateRequest) {
        lock(&self.pending_reactivations).insert(lv, request);
    }

    pub fn take_reactivation(&self, lv: Uuid) -> Option<ActivateRequest> {
        lock(&self.pending_reactivations).remove(&lv)
    }

    /// Records that this node backs up or restores a volume. Returns false if it does so already.
    pub fn begin_copy(&self, lv: Uuid) -> bool {
        lock(&self.local_copies).insert(lv)
    }

    pub fn end_copy(&self, lv: Uuid) {
        lock(&self.local_copies).remove(&lv);
    }
}

fn find_lv_by_uuid(vg: &VolumeGroup, lv: Uuid) -> Option<&LogicalVolume> {
    vg.lvs.iter().find(|other| other.uuid == lv)
}
