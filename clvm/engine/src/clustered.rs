//! Which VGs and LVs several nodes may use at the same time.

use std::collections::BTreeMap;

use clvm_api::store::ScanResult;
use clvm_formats::metadata::vg::PhysicalVolume as Pv;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::mapping::{self, LvSnapshotRole};

use crate::api::{ActivateRequest, ClusterActivation};
use crate::error::VolumeError;

/// Whether several nodes may use a VG.
pub fn is_clustered(group: &VolumeGroup) -> bool {
    group.is_shared()
}

/// Rejects a clustered VG if one of its PVs may be accessed by only one node. `names` holds the device names of its PVs.
pub(crate) fn check_devices(group: &VolumeGroup, names: &BTreeMap<Uuid, String>) -> Result<(), VolumeError> {
    let mut names = group.pvs.iter().filter(|_| is_clustered(group)).filter_map(|pv| names.get(&pv.uuid));
    names.try_for_each(|name| remote::check_shared(name)).map_err(|reason| {
        VolumeError::new(format!(
            "VG {}: cannot use this PV in a clustered or shared volume group: {reason}",
            group.name
        ))
    })
}

/// Whether an LV can be active on several nodes concurrently. An LV with its own on-disk state can be active on only one.
pub fn can_be_shared(group: &VolumeGroup, name: &str) -> bool {
    let is_plain = |lv: &LogicalVolume| {
        let mut is_stacked = false;
        for segment in lv.segments.iter() {
            segment.for_each_underlying_lv(|_| is_stacked = true);
        }

        !is_stacked && lv.segments.iter().all(|segment| segment.descriptor().is_shareable)
    };
    group.lv(name).is_some_and(is_plain)
        && mapping::volume(group, name).is_ok_and(|volume| volume.role == LvSnapshotRole::None)
}

/// Returns a request template for activating volumes of a clustered VG on this node in shared mode.
///
/// # Errors
/// A PV is on two disks, and nothing shows which one is the original.
pub(crate) fn local_activation_request(
    scan: &ScanResult,
    vg: &VolumeGroup,
) -> Result<ActivateRequest, VolumeError> {
    if scan.duplicates_of(vg).any(|duplicate| !duplicate.is_in_use) {
        return Err(VolumeError::duplicates(vg, scan));
    }

    let device_of =
        |pv: &Pv| Some((pv.uuid.to_string(), scan.devices[scan.device_index(pv.uuid)?].name().to_owned()));
    let devices = vg.pvs.iter().filter_map(device_of).collect();
    Ok(ActivateRequest {
        group: vg.name.clone(),
        devices,
        cluster_activation: ClusterActivation::Local,
        ..ActivateRequest::default()
    })
}
