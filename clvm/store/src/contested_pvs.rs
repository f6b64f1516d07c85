//! Detects a PV that two VGs list. That happens if a disk returns with the metadata of a VG that was removed in its absence.

use std::collections::HashMap;

use clvm_metadata::{Uuid, VolumeGroup};

use crate::ScanResult;

/// A VG lists a PV that may hold another VG's volumes.
#[derive(Debug, thiserror::Error)]
#[error(
    "VG {group} lists the PV {device}, which VG {other} uses too. One of the groups is left over from a disk that was missing. Wipe that \
     disk with `pvremove -ff`, or exclude it with a filter."
)]
pub struct ContestedPv {
    group: String,
    device: String,
    other: String,
}

impl ScanResult {
    /// Checks that no other VG lists a PV of `group`, unless the PV itself holds the current metadata of `group`.
    ///
    /// # Errors
    /// Using `group` could overwrite the other VG.
    pub fn check_pvs_uncontested(&self, group: &VolumeGroup) -> Result<(), ContestedPv> {
        let others =
            self.assembled.groups.iter().map(|found| &found.group).filter(|other| other.uuid != group.uuid);
        let owners: HashMap<Uuid, &str> =
            others.flat_map(|other| other.pvs.iter().map(|pv| (pv.uuid, other.name.as_str()))).collect();
        let text = self.group(group.uuid).map(|found| &found.text);
        for (pv, other) in group.pvs.iter().filter_map(|pv| Some((pv, owners.get(&pv.uuid)?))) {
            let Some(at) = self.device_index(pv.uuid) else { continue };
            let mut areas = self.pvs[at].iter().flat_map(|found| &found.areas);
            if !areas.any(|area| matches!(&area.committed, Some(Ok(copy)) if Some(&copy.text) == text)) {
                let device = self.devices[at].name().to_owned();
                return Err(ContestedPv { group: group.name.clone(), device, other: (*other).to_owned() });
            }
        }
        Ok(())
    }
}
