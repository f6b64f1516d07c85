//! Keeps the name under which a LUN, a replica or a block device has opened a volume from passing to another volume.
//!
//! These users keep their volume after a rename, but reopen it by name after a daemon restart or a reactivation. They would not notice
//! that they are writing to another volume.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use base::{Root, lock};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use runtime::state::{self, StateError};
use serde::{Deserialize, Serialize};

use crate::active_groups::ActiveGroups;
use crate::devices::PvDevices;
use crate::error::VolumeError;
use crate::host::VolumeHost;
use crate::persisted::{self, VolumeNames, names_in};
use crate::waiting_volumes::WaitingVolumes;

/// Like the state file of active volumes, this file does not survive a reboot.
const STATE_FILE: &str = "/run/plinth/volume-names.json";

#[derive(Serialize, Deserialize)]
struct SavedNames {
    names: VolumeNames,
}

impl state::Stored for SavedNames {
    const VERSION: u32 = 1;
}

pub(crate) fn volume_names<T>(vg: &VolumeGroup, active: &BTreeMap<Uuid, T>) -> VolumeNames {
    let lvs = vg.lvs.iter().filter(|lv| active.contains_key(&lv.uuid));
    lvs.map(|lv| (format!("/dev/{}/{}", vg.name, lv.name), lv.uuid.to_string())).collect()
}

/// The names in `known` that belong to another volume in `next`, each with the UUID of its previous volume.
fn reassigned<'k>(
    known: &'k VolumeNames,
    next: &VolumeNames,
) -> impl Iterator<Item = (&'k String, &'k String)> {
    known.iter().filter(|(name, uuid)| next.get(*name).is_some_and(|new| new != *uuid))
}

/// Adds the saved names to `names`, and saves the result.
fn merge_with_saved(root: &Root, names: &mut VolumeNames) -> Result<(), StateError> {
    let path = root.join(STATE_FILE);
    let saved = state::read::<SavedNames>(&path)?.map(|saved| saved.names).unwrap_or_default();
    names.extend(saved.clone());
    if *names == saved { Ok(()) } else { state::write(&path, &SavedNames { names: names.clone() }, 0o600) }
}

/// Deactivates volumes while no daemon runs, so that the next daemon does not activate them again. Their names are retained, because
/// the next daemon restores the LUNs and replicas that were using them.
///
/// # Errors
/// A state file cannot be read or written.
pub fn deactivate_persisted(root: &Root, group: &VolumeGroup, volumes: &[String]) -> Result<(), StateError> {
    merge_with_saved(root, &mut names_in(&persisted::load(root)?))?;
    persisted::remove_volumes(root, group, volumes)
}

/// The former names of volumes that LUNs or replicas still refer to.
pub(crate) struct RetainedNames {
    root: Root,
    host: Arc<dyn VolumeHost>,
    devices: Arc<PvDevices>,
    groups: Arc<ActiveGroups>,
    waiting: Arc<WaitingVolumes>,
    names: Mutex<VolumeNames>,
}

impl RetainedNames {
    pub fn new(
        root: Root,
        host: Arc<dyn VolumeHost>,
        devices: Arc<PvDevices>,
        groups: Arc<ActiveGroups>,
        waiting: Arc<WaitingVolumes>,
    ) -> RetainedNames {
        RetainedNames { root, host, devices, groups, waiting, names: Mutex::default() }
    }

    /// Loads the names that the previous daemon has retained, and adds those of its active volumes.
    pub fn restore(&self) {
        let mut names = self.waiting.former_names();
        if let Err(e) = merge_with_saved(&self.root, &mut names) {
            tracing::error!(error = %e, "cannot restore the former names of volumes; check the paths of LUNs and replicas");
        }

        *lock(&self.names) = names;
    }

    /// Refuses a change to `vg` that gives the name of a LUN's or a replica's volume to another volume. Removes the block devices that
    /// wait for another volume with one of the names in `next`.
    pub fn claim_names(&self, vg: &VolumeGroup, next: &VolumeNames) -> Result<(), VolumeError> {
        let retained = lock(&self.names).clone();
        for (name, uuid) in reassigned(&retained, next) {
            // A replica may get a replacement for its removed volume, because it finds no metadata there.
            let is_renamed = || {
                let has_volume = |vg: &VolumeGroup| vg.lvs.iter().any(|lv| lv.uuid.to_string() == *uuid);
                has_volume(vg)
                    || self
                        .groups
                        .view()
                        .iter()
                        .any(|other| other.vg.uuid != vg.uuid && has_volume(&other.vg))
                    || self.waiting.former_names().values().any(|waiting| waiting == uuid)
            };

            let replica = || self.host.replica_with_path(name).filter(|_| is_renamed());
            if let Some(user) = self.host.lun_with_path(name).or_else(replica) {
                return Err(VolumeError::busy(format!(
                    "Cannot use the name {name}: {user} has opened another volume under that name. Delete the LUN or detach the replica's \
                     disk first."
                )));
            }
        }

        let waiting = self.waiting.former_names();
        for (name, _) in
            reassigned(&waiting, next).filter(|(name, _)| self.devices.registry().get(name).is_none())
        {
            // The block devices cannot be removed before the daemon has started.
            if self.devices.is_starting.load(Ordering::Relaxed) {
                return Err(VolumeError::new(format!(
                    "{name} is now another volume, so its mounts get I/O errors"
                )));
            }
            self.host.device_removed(name);
        }

        Ok(())
    }

    /// Records the names that a change has removed although a LUN or a replica uses them.
    pub fn update(&self, mut before: VolumeNames, after: &VolumeNames) {
        let is_used = |name: &str| {
            self.host.lun_with_path(name).or_else(|| self.host.replica_with_path(name)).is_some()
        };
        before.retain(|name, _| !after.contains_key(name) && is_used(name));

        let mut retained = lock(&self.names);
        let mut names = retained.clone();
        names.retain(|name, _| !after.contains_key(name));
        names.extend(before);

        if names != *retained {
            retained.clone_from(&names);
            if let Err(e) = state::write(&self.root.join(STATE_FILE), &SavedNames { names }, 0o600) {
                tracing::error!(error = %e, "cannot save the former names of volumes");
            }
        }
    }
}
