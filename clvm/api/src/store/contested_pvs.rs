//! Detects a PV that two VGs list. That happens if a disk returns with the metadata of a VG that was removed in its absence.

use std::collections::HashMap;

use clvm_formats::metadata::{Uuid, VolumeGroup};

use crate::store::ScanResult;

/// A VG lists a PV that may hold another VG's volumes.
#[derive(Debug, thiserror::Error)]
#[error(
    "VG {group} and VG {other} both list the PV {device}. Do not wipe that PV. One of the groups is left over from a disk that was \
     missing: exclude that group's other disks with a filter, or wipe them with `pvremove -ff`."
)]
pub struct ContestedPv {
    /// Each group's name, with its other disks.
    group: String,
    other: String,
    device: String,
}

impl ScanResult {
    /// Checks that no other VG lists a PV of `group`, unless the PV itself holds the current metadata of `group`.
    ///
    /// # Errors
    /// Using `group` could overwrite the other VG.
    pub fn check_pvs_uncontested(&self, group: &VolumeGroup) -> Result<(), ContestedPv> {
        let others =
            self.assembled.groups.iter().map(|found| &found.group).filter(|other| other.uuid != group.uuid);
        let owners: HashMap<Uuid, &VolumeGroup> =
            others.flat_map(|other| other.pvs.iter().map(move |pv| (pv.uuid, other))).collect();
        let text = self.group(group.uuid).map(|found| &found.text);

        for (pv, other) in group.pvs.iter().filter_map(|pv| Some((pv, owners.get(&pv.uuid)?))) {
            let Some(at) = self.device_index(pv.uuid) else { continue };
            let mut areas = self.pvs[at].iter().flat_map(|found| &found.areas);
            if !areas.any(|area| matches!(&area.committed, Some(Ok(copy)) if Some(&copy.text) == text)) {
                let device = self.devices[at].name().to_owned();
                return Err(ContestedPv {
                    group: self.describe(group, other),
                    other: self.describe(other, group),
                    device,
                });
            }
        }

        Ok(())
    }

    /// Returns the name of `group`, and its present disks that `other` does not list.
    fn describe(&self, group: &VolumeGroup, other: &VolumeGroup) -> String {
        let own = group.pvs.iter().filter(|pv| !other.pvs.iter().any(|shared| shared.uuid == pv.uuid));
        let disks: Vec<&str> =
            own.filter_map(|pv| Some(self.devices[self.device_index(pv.uuid)?].name())).collect();
        format!(
            "{} (other disks: {})",
            group.name,
            if disks.is_empty() { "none".to_owned() } else { disks.join(", ") }
        )
    }
}
