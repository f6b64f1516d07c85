//! The volumes that wait to be reactivated, and the state file that lists them together with the active ones.

use std::collections::BTreeSet;
use std::sync::Mutex;

use base::{Root, lock};
use clvm_formats::metadata::Uuid;

use crate::active_groups::ActiveGroups;
use crate::persisted::{self, PersistedGroup, VolumeNames};

/// The volumes that should be active, but are not: after a restart, after they were fenced, or because a disk
/// is missing.
pub(crate) struct WaitingVolumes {
    root: Root,
    groups: Mutex<Vec<PersistedGroup>>,
    /// Serializes writes of the state file.
    saves: Mutex<()>,
}

impl WaitingVolumes {
    pub fn new(root: Root) -> WaitingVolumes {
        WaitingVolumes { root, groups: Mutex::default(), saves: Mutex::default() }
    }

    /// Loads the volumes that were active or waiting when the previous daemon exited.
    pub fn load(&self) {
        match persisted::load(&self.root) {
            Ok(groups) => *lock(&self.groups) = groups,
            Err(e) => {
                tracing::error!(error = %e, "cannot read the list of previously active volumes; run `vgchange -ay` to reactivate them");
            }
        }
    }

    /// Saves these volumes and the `active` ones for the next daemon.
    pub fn save(&self, active: &ActiveGroups) {
        // Read the state under this lock, so that an older state never overwrites a newer one.
        let _guard = lock(&self.saves);
        let groups: Vec<PersistedGroup> = active.view().iter().map(PersistedGroup::of).collect();
        if let Err(e) = persisted::save(&self.root, groups, &self.all()) {
            tracing::error!(error = %e, "cannot save the list of active volumes; a restarted daemon will not reactivate them");
        }
    }

    pub fn all(&self) -> Vec<PersistedGroup> {
        lock(&self.groups).clone()
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.groups).iter().all(|group| group.volumes.is_empty())
    }

    pub fn has_group(&self, uuid: Uuid) -> bool {
        let uuid = uuid.to_string();
        lock(&self.groups).iter().any(|group| group.uuid == uuid)
    }

    pub fn device_names(&self) -> BTreeSet<String> {
        lock(&self.groups).iter().flat_map(PersistedGroup::device_names).collect()
    }

    pub fn uuids(&self) -> BTreeSet<String> {
        lock(&self.groups).iter().flat_map(|group| &group.volumes).map(|volume| volume.uuid.clone()).collect()
    }

    /// The names that the volumes had before they began to wait, with their UUIDs.
    pub fn former_names(&self) -> VolumeNames {
        persisted::names_in(&lock(&self.groups))
    }

    pub fn add(&self, group: PersistedGroup) {
        lock(&self.groups).push(group);
    }

    /// Stops waiting for the selected volumes of the VG called `name`.
    pub fn cancel(&self, name: &str, is_selected: impl Fn(&str) -> bool) {
        lock(&self.groups).retain_mut(|group| {
            group.volumes.retain(|volume| group.name != name || !is_selected(&volume.name));
            !group.volumes.is_empty()
        });
    }

    /// Records the errors of an attempt to reactivate a VG, and the UUIDs of the volumes that are active now.
    pub fn record_attempt(&self, attempt: &PersistedGroup, reactivated: &BTreeSet<String>) {
        let mut groups = lock(&self.groups);
        for group in groups.iter_mut().filter(|group| group.uuid == attempt.uuid) {
            group.errors.extend(attempt.errors.clone());
            group.volumes.retain(|volume| !reactivated.contains(&volume.uuid));
        }

        groups.retain(|group| !group.volumes.is_empty());
    }

    /// The device names of the volumes that wait to be reactivated in a VG that includes the device `pv`.
    pub fn volumes_on(&self, pv: &str) -> Vec<String> {
        let pending = lock(&self.groups);
        let groups = pending.iter().filter(|group| group.devices.values().any(|name| name == pv));
        groups.flat_map(PersistedGroup::device_names).collect()
    }

    /// Whether the previous daemon had deferred the merge into this LV, which is waiting to be reactivated.
    pub fn was_merge_deferred(&self, lv: Uuid) -> bool {
        let pending = lock(&self.groups);
        let uuid = lv.to_string();
        pending
            .iter()
            .flat_map(|group| &group.volumes)
            .any(|volume| volume.uuid == uuid && volume.mode.defers_merge)
    }
}
