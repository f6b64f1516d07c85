//! Opens the PVs that a VG's active volumes need, without ever switching to a copy of a disk that is in use.

use std::collections::BTreeMap;

use base::shell_command;
use clvm_api::store::ScanResult;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::mapping;

use super::PvDevices;
use crate::error::VolumeError;
use crate::group::{ActivationMode, ActiveGroup};
use crate::open_pv::OpenPv;

impl PvDevices {
    /// Fails if `scan` found an open PV on a different disk from the one that the active volumes use. The other disk may be a copy.
    pub fn check_same_disks(&self, group: &ActiveGroup, scan: &ScanResult) -> Result<(), VolumeError> {
        for (uuid, pv) in &group.pvs {
            let Some(found) = scan.device_index(*uuid).map(|at| &*scan.devices[at]) else { continue };
            if !self.is_same_disk(pv, found) {
                let name = &group.vg.name;
                return Err(VolumeError::new(format!(
                    "VG {name}: active volumes use PV {uuid} on the disk that was opened as {}, but {} is another disk with that UUID. \
                     If it is a copy, disconnect it. If it is the same disk after a reconnect, run `{}`.",
                    pv.name,
                    found.name(),
                    shell_command!("vgchange --refresh {}", name)
                )));
            }
        }
        Ok(())
    }

    /// Opens the PVs that these LVs need, if they are present. PVs that are already open stay on their disks.
    pub fn open_required_pvs(
        &self,
        (vg, old): (&VolumeGroup, Option<&ActiveGroup>),
        scan: &ScanResult,
        requested_lvs: &BTreeMap<Uuid, ActivationMode>,
    ) -> Result<BTreeMap<Uuid, OpenPv>, VolumeError> {
        old.map_or(Ok(()), |old| self.check_same_disks(old, scan))?;
        self.reopen_required_pvs((vg, old), scan, requested_lvs)
    }

    /// Like `open_required_pvs`, but switches a PV to the disk on which `scan` found it.
    pub fn reopen_required_pvs(
        &self,
        (vg, old): (&VolumeGroup, Option<&ActiveGroup>),
        scan: &ScanResult,
        requested_lvs: &BTreeMap<Uuid, ActivationMode>,
    ) -> Result<BTreeMap<Uuid, OpenPv>, VolumeError> {
        let mut needed: Vec<Uuid> = Vec::new();
        for lv in vg.lvs.iter().filter(|lv| requested_lvs.contains_key(&lv.uuid)) {
            needed.extend(
                clvm_formats::volume::external_origin::chain(vg, lv)
                    .flat_map(|lv| required_pvs(vg, &lv.name)),
            );
        }

        needed.sort_unstable();
        needed.dedup();

        let mut pvs = BTreeMap::new();
        for uuid in needed {
            let open_pv = old.and_then(|old| old.pvs.get(&uuid));
            let found = scan.device_index(uuid).map(|at| &*scan.devices[at]);
            let is_duplicate =
                scan.duplicates.iter().any(|other| other.label.uuid == uuid && !other.is_in_use);

            let pv = match (open_pv, found) {
                (Some(open_pv), Some(found)) if !self.is_same_disk(open_pv, found) => {
                    self.open(found.name())?
                }
                // Keep an open PV even if it was too slow to respond to the scan.
                (Some(open_pv), _) => match self.registry().get(&open_pv.name) {
                    Some(now) if !clvm_core::map::is_same(&now, &open_pv.device) => {
                        self.open(&open_pv.name)?
                    }
                    _ => open_pv.clone(),
                },
                (None, Some(_)) if is_duplicate => return Err(VolumeError::duplicates(vg, scan)),
                (None, Some(found)) => self.open(found.name())?,
                (None, None) => continue,
            };

            pvs.insert(uuid, pv);
        }

        Ok(pvs)
    }

    /// Checks a refresh that would switch a PV to another device. That is allowed only if the open device no longer holds the PV,
    /// and the metadata that was found is not older than the active metadata.
    pub fn check_refresh(
        &self,
        active_group: &ActiveGroup,
        vg: &VolumeGroup,
        scan: &ScanResult,
    ) -> Result<(), VolumeError> {
        let Err(refused) = self.check_same_disks(active_group, scan) else { return Ok(()) };
        let open = self.scan(active_group.pvs.values().map(|pv| &pv.name));
        let is_on_same_disk = |scan: &ScanResult, uuid: Uuid, pv: &OpenPv| {
            scan.device_index(uuid).map(|index| self.is_same_disk(pv, &*scan.devices[index]))
        };
        let leaves_working_disk = |(uuid, pv): (&Uuid, &OpenPv)| {
            is_on_same_disk(scan, *uuid, pv) == Some(false) && is_on_same_disk(&open, *uuid, pv) == Some(true)
        };

        if vg.seqno >= active_group.vg.seqno && !active_group.pvs.iter().any(leaves_working_disk) {
            return Ok(());
        }

        tracing::warn!("{refused}");
        Err(VolumeError::new(format!(
            "Cannot refresh VG {} from a copy of its PVs. To switch to the copy, run `{}` first.",
            vg.name,
            shell_command!("vgchange -an {}", vg.name)
        )))
    }
}

/// Returns the PVs that an LV needs, including those of its origin and snapshots.
fn required_pvs(vg: &VolumeGroup, name: &str) -> Vec<Uuid> {
    let mut pvs = mapping::pvs(vg, name);
    let origin = clvm_formats::volume::snapshot::snapshot_of_cow_store(vg, name)
        .map(|snapshot| snapshot.origin.as_str());
    let origin = origin.unwrap_or(name);

    pvs.extend(mapping::pvs(vg, origin));
    let snapshots = clvm_formats::volume::snapshot::all(vg).filter(|snapshot| snapshot.origin == origin);
    pvs.extend(snapshots.flat_map(|snapshot| mapping::pvs(vg, &snapshot.store)));
    pvs
}
