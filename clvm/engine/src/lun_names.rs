//! Keeps the name that a LUN has for its volume from passing to another volume.
//!
//! A LUN keeps its volume after a rename, but reopens it by name after a daemon restart or a reactivation. Its initiators would not notice
//! that they are writing to another volume.

use std::collections::BTreeMap;

use base::lock;
use clvm_metadata::{Uuid, VolumeGroup};

use crate::error::VolumeError;
use crate::volumes::VolumeEngine;

/// The UUIDs of volumes, by device name.
pub(crate) type VolumeNames = BTreeMap<String, Uuid>;

/// The names of the volumes in `active`.
pub(crate) fn volume_names<T>(vg: &VolumeGroup, active: &BTreeMap<Uuid, T>) -> VolumeNames {
    let lvs = vg.lvs.iter().filter(|lv| active.contains_key(&lv.uuid));
    lvs.map(|lv| (format!("/dev/{}/{}", vg.name, lv.name), lv.uuid)).collect()
}

impl VolumeEngine {
    /// Refuses a change that gives a LUN's name to another volume.
    pub(crate) fn check_lun_names(&self, next: &VolumeNames) -> Result<(), VolumeError> {
        let retained = lock(&self.lun_names).clone();
        for (name, _) in
            retained.iter().filter(|(name, uuid)| next.get(*name).is_some_and(|new| new != *uuid))
        {
            if let Some(lun) = self.host.lun_with_path(name) {
                return Err(VolumeError::busy(format!(
                    "Cannot use the name {name}: {lun} has opened another volume under that name. Delete the LUN first."
                )));
            }
        }
        Ok(())
    }

    /// Records the names that a change has removed although a LUN uses them.
    pub(crate) fn update_lun_names(&self, mut before: VolumeNames, after: &VolumeNames) {
        before.retain(|name, _| !after.contains_key(name) && self.host.lun_with_path(name).is_some());
        let mut retained = lock(&self.lun_names);
        retained.retain(|name, _| !after.contains_key(name));
        retained.extend(before);
    }
}
