//! Finds VGs on their disks: selects the devices that the daemon scans for PVs, and reads the metadata.

pub(crate) mod ownership;

use std::sync::Arc;

use base::Root;
use block::BlockDevice;
use clvm_api::store::discovery::{PvCandidate, UnderlyingDevices};
use clvm_api::store::identity::{AttachedAs, AttachedDevices};
use clvm_api::store::scanner::ScanRules;
use clvm_api::store::{LvmConf, ScanResult};
use clvm_formats::metadata::VolumeGroup;

use crate::active_groups::ActiveGroups;
use crate::api;
use crate::api::ActivateRequest;
use crate::clustered::check_devices;
use crate::devices::PvDevices;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::host::VolumeHost;
use crate::persisted::PersistedGroup;

/// Scans for PVs, following lvm.conf and preferring the devices that are already open.
pub(crate) struct VgScanner {
    root: Root,
    host: Arc<dyn VolumeHost>,
    devices: Arc<PvDevices>,
    groups: Arc<ActiveGroups>,
}

impl VgScanner {
    pub fn new(
        root: Root,
        host: Arc<dyn VolumeHost>,
        devices: Arc<PvDevices>,
        groups: Arc<ActiveGroups>,
    ) -> VgScanner {
        VgScanner { root, host, devices, groups }
    }

    /// Returns the devices that may be PVs: the devices in the registry, and the paths that lvm.conf selects. The backing disks of a
    /// replicated device are excluded even before that device is up, because a write to such a disk would not reach the peer.
    fn candidates(&self) -> Result<[Vec<String>; 2], VolumeError> {
        let unknown = |reason| {
            VolumeError::new(format!("cannot determine the backing disks of replicated devices: {reason}"))
        };
        let backing_disks = UnderlyingDevices::new(self.host.configured_backing_disks().map_err(unknown)?);
        let registered = self.registered_devices();

        // Skip attachments, because reading one would make this daemon a user of its own device. Do scan the partitions of an
        // attachment, because there is no other way to reach them.
        let attached = AttachedDevices::new(self.host.attached());
        let is_scanned = |candidate: &PvCandidate| match attached.presents(candidate.identity) {
            Some(AttachedAs::Whole(_)) => false,
            Some(AttachedAs::Partition(parent)) => {
                registered.iter().any(|device| device.name == parent && device.skip_reason.is_none())
            }
            None => true,
        };

        let discovered = LvmConf::read(&self.root, None, &[])
            .and_then(|conf| clvm_api::store::discovery::list_candidates(&conf, &[], &self.devices.underlying_devices()))
            .inspect_err(|e| tracing::warn!(error = %e, "cannot list the host's devices; scanning only the daemon's devices"));
        let paths = discovered.into_iter().flatten().filter(is_scanned);
        let paths = paths.map(|candidate| candidate.path.to_string_lossy().into_owned()).collect();
        let usable = registered.into_iter().filter(|device| device.skip_reason.is_none());
        let mut all: [Vec<String>; 2] = [usable.map(|device| device.name).collect(), paths];

        for names in all.iter_mut() {
            names.retain(|name| !backing_disks.has(name));
        }
        Ok(all)
    }

    pub fn scan_all_devices(&self) -> Result<ScanResult, VolumeError> {
        Ok(self.devices.scan_with_rules(self.candidates()?.iter().flatten(), &self.scan_rules()?))
    }

    /// Returns the rules that decide which devices count as PVs in this daemon's scans.
    fn scan_rules(&self) -> Result<ScanRules, VolumeError> {
        let rules = LvmConf::read(&self.root, None, &[]).and_then(|conf| ScanRules::of(&conf, None));
        Ok(ScanRules {
            in_use: self.groups.open_pvs(),
            ..rules.map_err(|e| VolumeError::new(e.to_string()))?
        })
    }

    /// Returns the scan rules for the devices that a VG's metadata names. Rules are needed because such a name may now refer to a
    /// copy of the PV or to an array member.
    fn known_device_rules(&self) -> ScanRules {
        // Active volumes must keep working while lvm.conf has an error.
        let rules = self
            .scan_rules()
            .unwrap_or_else(|_| ScanRules { in_use: self.groups.open_pvs(), ..ScanRules::default() });
        ScanRules { devices_file: None, ..rules }
    }

    /// Scans the PVs of an active VG, including PVs that no active volume uses. If a PV is not on the known devices, the scan extends
    /// to the host's other devices, because the VG may have gained PVs, and other hosts use different device names.
    pub fn scan_active_vg(&self, active_group: &ActiveGroup) -> ScanResult {
        let is_complete = |scan: &ScanResult| {
            let mut pvs = scan.group(active_group.vg.uuid).into_iter().flat_map(|found| &found.group.pvs);
            pvs.all(|pv| scan.device_index(pv.uuid).is_some())
        };

        let mut names: Vec<String> = PersistedGroup::of(active_group).devices.into_values().collect();
        let mut scan = self.devices.scan_with_rules(names.iter(), &self.known_device_rules());
        if !is_complete(&scan)
            && let Ok((candidates, rules)) = (self.candidates().and_then(|all| Ok((all, self.scan_rules()?))))
                .inspect_err(
                    |e| tracing::warn!(vg = %active_group.vg.name, error = %e, "cannot scan for missing PVs"),
                )
        {
            for more_names in candidates {
                names.extend(more_names);
                scan = self.devices.scan_with_rules(names.iter(), &rules);

                if is_complete(&scan) {
                    break;
                }
            }
        }

        scan
    }

    /// Lists the registry devices that may be PVs.
    pub fn registered_devices(&self) -> Vec<api::CandidateDevice> {
        let groups = self.groups.all();
        let own_volumes =
            groups.iter().flat_map(|group| &group.objects.lvs).map(|active_lv| Arc::clone(&active_lv.outer));
        self.devices.list(own_volumes.map(|volume| volume as Arc<dyn BlockDevice>))
    }

    /// Scans for missing PVs. The scan includes their last known device names, unless the VG is shared: a shared VG's metadata
    /// may hold another host's device names.
    pub fn scan_for_missing_pvs(&self, group: &ActiveGroup) -> ScanResult {
        if group.vg.is_shared() {
            return self.scan_active_vg(group);
        }

        let mut names: Vec<String> = group.vg.pvs.iter().map(|pv| pv.device.clone()).collect();
        names.extend(group.pvs.values().map(|pv| pv.name.clone()));
        names.extend(self.devices.registry().names());
        names.retain(|name| !name.starts_with(&format!("/dev/{}/", group.vg.name)));

        self.devices.scan_with_rules(names.iter(), &self.known_device_rules())
    }

    /// Returns the metadata of the VG that `request` names. It may be out of date, because no lock is held.
    pub fn requested_vg(&self, request: &ActivateRequest) -> Result<VolumeGroup, VolumeError> {
        if let Some(vg) = self.groups.active_vg_metadata(&request.group) {
            return Ok(vg);
        }

        let names = self.groups.pv_device_names(None, &request.devices)?;
        let vg = current_vg_metadata(&self.devices.scan(names.values()), &request.group, None)?;
        check_devices(&vg, &names)?;
        Ok(vg)
    }

    /// Reads a VG's metadata from its disks.
    pub fn read_vg_by_name(&self, group: &str) -> Result<VolumeGroup, VolumeError> {
        let active_group = self.groups.by_name(group);
        let scan = active_group
            .as_ref()
            .map_or_else(|| self.scan_all_devices(), |active_group| Ok(self.scan_active_vg(active_group)))?;
        if scan.groups_named(group).next().is_none() {
            return Err(VolumeError::new(format!(
                "Volume group \"{group}\" not found; run `vgs` to list the volume groups"
            )));
        }

        current_vg_metadata(&scan, group, active_group.as_ref())
    }
}

/// Returns the current metadata of a VG from the scanned devices.
pub(crate) fn current_vg_metadata(
    scan: &ScanResult,
    name: &str,
    active_group: Option<&ActiveGroup>,
) -> Result<VolumeGroup, VolumeError> {
    let found: Vec<_> = scan.groups_named(name).collect();
    let found = match (&found[..], active_group) {
        ([candidate], _) => *candidate,
        ([], _) => {
            let message = format!("Volume group \"{name}\" not found on the specified devices");
            return Err(VolumeError::new(message));
        }
        (all, Some(active_group))
            if all.iter().any(|candidate| candidate.group.uuid == active_group.vg.uuid) =>
        {
            scan.group(active_group.vg.uuid).unwrap_or(all[0])
        }
        _ => return Err(VolumeError::new(format!("Multiple VGs found with the same name: {name}"))),
    };

    if let Some(active_group) = active_group.filter(|active_group| active_group.vg.uuid != found.group.uuid) {
        return Err(VolumeError::name_in_use(&active_group.vg));
    }

    Ok(found.group.clone())
}
