//! Detects that this host no longer owns a VG, because another host has changed its system ID or reused its
//! disks. Continuing to use its volumes would overwrite the other host's data.

use std::collections::{BTreeMap, BTreeSet};

use clvm_api::store::{LvmConf, ScanResult, system_id};
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{Uuid, VolumeGroup};

use super::VgScanner;
use crate::api::ActivateRequest;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::persisted::{PersistedGroup, PersistedVolume};

const REMOVED: &str = "it is no longer on its disks: another host has removed it or reused the disks";

/// The identity, owner and devices of a VG at the time when its volumes were active.
struct GroupOwnership<'k> {
    uuid: Uuid,
    owner: &'k str,
    devices: BTreeSet<&'k String>,
}

/// A previously active volume, and the request that reactivates it.
pub(crate) type Reactivation = (PersistedVolume, Result<ActivateRequest, VolumeError>);

fn owner_of(group: &VolumeGroup) -> &str {
    group.system_id.as_deref().unwrap_or_default()
}

/// Whether a PV is present, but has no metadata area in use.
fn is_pv_without_metadata(scan: &ScanResult, uuid: Uuid) -> bool {
    let pv = scan.device_index(uuid).and_then(|at| scan.pvs[at].as_ref());
    pv.is_some_and(|pv| {
        pv.areas.iter().all(|area| area.header.as_ref().is_ok_and(|header| header.is_ignored))
    })
}

/// Whether a VG that `scan` has not found was removed. Otherwise, the PVs with its metadata may only be unreachable.
fn is_removed(scan: &ScanResult, group: &ActiveGroup) -> bool {
    let mut pvs_of_others = scan.assembled.groups.iter().flat_map(|other| &other.group.pvs);
    let is_wiped = |name: &str| {
        let mut devices = scan.devices.iter().zip(&scan.pvs);
        devices.any(|(device, pv)| device.name() == name && device.size_bytes() > 0 && pv.is_none())
    };

    pvs_of_others.any(|pv| group.pvs.contains_key(&pv.uuid))
        || scan.warnings.is_empty()
            && group.vg.pvs.iter().all(|pv| scan.device_index(pv.uuid).is_some() || is_wiped(&pv.device))
}

impl VgScanner {
    /// Returns why this host must not use a VG. Returns `None` if the host may use the VG, or if the disks cannot be read now.
    fn ownership_loss_in_scan(&self, scan: &ScanResult, ownership: &GroupOwnership<'_>) -> Option<String> {
        let Some(found) = scan.group(ownership.uuid) else {
            // A disconnected disk may remain with a size of zero.
            let readable = scan.devices.iter().filter(|device| device.size_bytes() > 0).count();
            let is_scan_complete = readable == ownership.devices.len() && scan.warnings.is_empty();
            return (is_scan_complete && !ownership.devices.is_empty()).then(|| REMOVED.to_owned());
        };

        let current_owner = owner_of(&found.group);

        // `local/extra_system_ids` does not count, because it lists the hosts that may take the VG over.
        let is_local_id = || {
            LvmConf::read(&self.root, None, &[]).is_ok_and(|conf| {
                system_id::system_id(&conf, &self.root).is_some_and(|id| id == current_owner)
            })
        };

        let is_ours = found.group.is_shared()
            || current_owner.is_empty()
            || current_owner == ownership.owner
            || is_local_id();

        (!is_ours).then(|| format!("another host has taken it over: its system ID is {current_owner}"))
    }

    /// Returns why this host must stop using an active VG, or `None` if it may continue.
    pub fn ownership_loss_reason(&self, group: &ActiveGroup) -> Option<String> {
        let devices: BTreeSet<&String> = group.pvs.values().map(|pv| &pv.name).collect();
        let mut scan = self.devices.scan(devices.iter().copied());
        if group.pvs.keys().all(|uuid| is_pv_without_metadata(&scan, *uuid)) {
            scan = self.scan_active_vg(group);
            if scan.group(group.vg.uuid).is_none() {
                // The metadata may be on a new PV, or on a disk that has reconnected under another name.
                match self.scan_all_devices() {
                    Ok(all) if all.group(group.vg.uuid).is_some() => scan = all,
                    all => {
                        let is_gone = all.iter().chain([&scan]).any(|scan| is_removed(scan, group));
                        return is_gone.then(|| REMOVED.to_owned());
                    }
                }
            }
        }

        let ownership = GroupOwnership { uuid: group.vg.uuid, owner: owner_of(&group.vg), devices };
        self.ownership_loss_in_scan(&scan, &ownership).or_else(|| {
            let found = scan.group(group.vg.uuid).filter(|found| found.group.seqno > group.vg.seqno)?;

            // Plinth's commands on this host go through the daemon, but lvm2 does not.
            let CreationInfo { by, host, host_system_id, .. } = &found.creation_info;
            let is_local_lvm2 = by.starts_with("LVM2")
                && host.as_bytes() == rustix::system::uname().nodename().to_bytes()
                && host_system_id.as_deref().is_none_or(|id| id == ownership.owner);

            (!is_local_lvm2
                && PersistedGroup::new(&group.vg, BTreeMap::new()).may_have_changed_hands(&found.group))
            .then(|| format!("host {host} has changed it, and may have owned it in the meantime"))
        })
    }

    /// Returns the requests that reactivate previously active volumes, under their current names.
    /// Calls `on_takeover` if the VG still exists, but belongs to another host.
    ///
    /// # Errors
    /// This host no longer owns the VG.
    pub fn reactivation_requests(
        &self,
        persisted: &PersistedGroup,
        on_takeover: impl FnOnce(),
    ) -> Result<Vec<Reactivation>, VolumeError> {
        let devices: BTreeSet<&String> = persisted.devices.values().collect();
        let scan = self.devices.scan(devices.iter().copied());
        let uuid = persisted
            .uuid
            .parse::<Uuid>()
            .map_err(|e| VolumeError::new(format!("{}: {e}", persisted.uuid)))?;
        if let Some(reason) =
            self.ownership_loss_in_scan(&scan, &GroupOwnership { uuid, owner: &persisted.owner, devices })
        {
            if scan.group(uuid).is_some() {
                on_takeover();
            }
            return Err(VolumeError::new(format!("VG {}: {reason}", persisted.name)));
        }

        let found = scan.group(uuid).map(|found| &found.group);
        let reactivate = |volume: &PersistedVolume| {
            let request = persisted.activation_request(volume);

            // If the VG's disks are still missing, the activation will report the error.
            let Some(group) = found else { return Ok(request) };
            let lv = group.lvs.iter().find(|lv| lv.uuid.to_string() == volume.uuid);
            let not_found = || {
                VolumeError::new(format!("Failed to find logical volume \"{}/{}\"", group.name, volume.name))
            };
            let lv = lv.ok_or_else(not_found)?;
            let volumes = vec![lv.name.clone()];
            let read_only = volume.mode.read_only.then(|| volumes.clone());

            Ok(ActivateRequest { group: group.name.clone(), volumes, read_only, ..request })
        };

        Ok(persisted.volumes.iter().map(|volume| (volume.clone(), reactivate(volume))).collect())
    }
}
