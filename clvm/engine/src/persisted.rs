//! The state that a daemon saves for its successor: the volumes that were active when the daemon exited, and the devices of their PVs.

use std::collections::BTreeMap;

use base::Root;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Flags;
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use crate::api::{ActivateRequest, ClusterActivation};
use crate::group::{ActivationMode, ActiveGroup};

/// The state file. It does not survive a reboot. After a reboot, `vgchange -aay` or [`crate::boot_activation`] decides which volumes
/// are activated.
pub const STATE_FILE: &str = "/run/plinth/volumes.json";

/// The saved state of a VG with active volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedGroup {
    pub name: String,
    pub uuid: String,
    pub volumes: Vec<PersistedVolume>,
    /// The device names of its PVs, by UUID.
    pub devices: BTreeMap<String, String>,
    /// Its system ID.
    #[serde(default)]
    pub owner: String,
    /// The sequence number of the last metadata that this host knows of. Earlier releases do not store it.
    #[serde(default)]
    pub seqno: Option<u32>,
    /// Some of its PVs are not in `devices`.
    #[serde(default)]
    #[serde(rename = "lacks_pvs")]
    pub has_missing_pvs: bool,
    /// Why its volumes have not been reactivated yet.
    #[serde(skip)]
    pub reason: String,
    /// The error of each volume's last reactivation, by UUID. It takes precedence over `reason`.
    #[serde(skip)]
    pub errors: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedVolume {
    pub name: String,
    pub uuid: String,
    pub mode: ActivationMode,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PersistedState {
    groups: Vec<PersistedGroup>,
}

impl Stored for PersistedState {
    const VERSION: u32 = 1;
}

impl PersistedGroup {
    /// Creates an entry without volumes.
    pub fn new(vg: &VolumeGroup, devices: BTreeMap<String, String>) -> PersistedGroup {
        PersistedGroup {
            name: vg.name.clone(),
            uuid: vg.uuid.to_string(),
            volumes: Vec::new(),
            has_missing_pvs: devices.len() < vg.pvs.len(),
            devices,
            owner: vg.system_id.clone().unwrap_or_default(),
            seqno: Some(vg.seqno),
            reason: String::new(),
            errors: BTreeMap::new(),
        }
    }

    pub fn of(group: &ActiveGroup) -> PersistedGroup {
        let by_uuid = group.vg.by_uuid();
        let volume = |(uuid, mode): (&clvm_formats::metadata::Uuid, &ActivationMode)| {
            let lv = *by_uuid.get(uuid)?;
            // Skip the snapshot stores of backups, because a backup ends when the daemon exits.
            crate::backup_snapshots::backup_source_uuid(lv).is_none().then(|| PersistedVolume {
                name: lv.name.clone(),
                uuid: uuid.to_string(),
                mode: *mode,
            })
        };

        // Include PVs that no active volume uses, because the VG cannot be changed without them.
        let all_pvs =
            group.vg.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING) && !pv.device.is_empty());
        let mut devices: BTreeMap<String, String> =
            all_pvs.map(|pv| (pv.uuid.to_string(), pv.device.clone())).collect();

        devices.extend(group.pvs.iter().map(|(uuid, pv)| (uuid.to_string(), pv.name.clone())));
        PersistedGroup {
            volumes: group.requested_lvs.iter().filter_map(volume).collect(),
            ..PersistedGroup::new(&group.vg, devices)
        }
    }

    /// Whether another host may have taken the VG and returned it, which takes two commits. A single unknown commit can be this host's,
    /// if its daemon crashed before it saved this entry.
    pub fn may_have_changed_hands(&self, on_disk: &VolumeGroup) -> bool {
        !self.owner.is_empty()
            && !on_disk.is_shared()
            && self.seqno.is_some_and(|known| on_disk.seqno.abs_diff(known) > 1)
    }

    /// Why `volume` has not been reactivated yet.
    pub fn reason_for(&self, volume: &PersistedVolume) -> &str {
        self.errors.get(&volume.uuid).unwrap_or(&self.reason)
    }

    pub fn device_names(&self) -> impl Iterator<Item = String> {
        self.volumes.iter().map(|volume| format!("/dev/{}/{}", self.name, volume.name))
    }

    /// Returns the request that reactivates one of the volumes.
    pub fn activation_request(&self, volume: &PersistedVolume) -> ActivateRequest {
        ActivateRequest {
            group: self.name.clone(),
            volumes: vec![volume.name.clone()],
            devices: self.devices.clone(),
            partial: volume.mode.partial,
            degraded: volume.mode.degraded,
            cluster_activation: if volume.mode.exclusive {
                ClusterActivation::Exclusive
            } else {
                ClusterActivation::Local
            },
            read_only: volume.mode.read_only.then(|| vec![volume.name.clone()]),
        }
    }
}

pub(crate) fn save(
    root: &Root,
    mut groups: Vec<PersistedGroup>,
    awaiting_reactivation: &[PersistedGroup],
) -> Result<(), StateError> {
    for pending in awaiting_reactivation {
        match groups.iter_mut().find(|group| group.uuid == pending.uuid) {
            Some(group) => {
                let is_new = |volume: &&PersistedVolume| {
                    !group.volumes.iter().any(|existing| existing.uuid == volume.uuid)
                };
                let additional: Vec<PersistedVolume> =
                    pending.volumes.iter().filter(is_new).cloned().collect();

                group.volumes.extend(additional);
                let devices = pending.devices.iter().map(|(uuid, name)| (uuid.clone(), name.clone()));
                for (uuid, name) in devices {
                    _ = group.devices.entry(uuid).or_insert(name);
                }
            }
            None => groups.push(pending.clone()),
        }
    }

    let path = root.join(STATE_FILE);
    if groups.is_empty() && !path.exists() {
        return Ok(());
    }

    state::write(&path, &PersistedState { groups }, 0o600)
}

pub(crate) fn load(root: &Root) -> Result<Vec<PersistedGroup>, StateError> {
    Ok(state::read::<PersistedState>(&root.join(STATE_FILE))?.unwrap_or_default().groups)
}

/// Returns the names of the VG's volumes that the next daemon will reactivate.
///
/// # Errors
/// The file of active volumes cannot be read.
pub fn persisted_active_lvs(root: &Root, group: &VolumeGroup) -> Result<Vec<String>, StateError> {
    let saved = load(root)?.into_iter().filter(|persisted| persisted.uuid == group.uuid.to_string());
    let uuids: Vec<String> =
        saved.flat_map(|persisted| persisted.volumes).map(|volume| volume.uuid).collect();
    Ok(group.lvs.iter().filter(|lv| uuids.contains(&lv.uuid.to_string())).map(|lv| lv.name.clone()).collect())
}

/// Records that this host has written `group` while no daemon runs, so that the next daemon does not suspect another host.
///
/// # Errors
/// The file of active volumes cannot be read or written.
pub fn record_offline_commit(root: &Root, group: &VolumeGroup) -> Result<(), StateError> {
    let mut groups = load(root)?;
    let Some(persisted) = groups.iter_mut().find(|persisted| persisted.uuid == group.uuid.to_string()) else {
        return Ok(());
    };
    if persisted.may_have_changed_hands(group) || group.system_id.as_deref() != Some(&persisted.owner) {
        return Ok(());
    }

    persisted.seqno = Some(group.seqno);
    save(root, groups, &[])
}

/// Removes volumes from the state file.
pub(crate) fn remove_volumes(root: &Root, group: &VolumeGroup, volumes: &[String]) -> Result<(), StateError> {
    let uuids: Vec<String> =
        volumes.iter().filter_map(|name| Some(group.lv(name)?.uuid.to_string())).collect();
    let saved = load(root)?;
    let mut groups = saved.clone();
    for persisted in groups.iter_mut().filter(|persisted| persisted.uuid == group.uuid.to_string()) {
        persisted.volumes.retain(|volume| !uuids.contains(&volume.uuid));
    }

    groups.retain(|persisted| !persisted.volumes.is_empty());
    if groups == saved { Ok(()) } else { save(root, groups, &[]) }
}

/// The UUIDs of volumes, by device name.
pub(crate) type VolumeNames = BTreeMap<String, String>;

pub(crate) fn names_in(groups: &[PersistedGroup]) -> VolumeNames {
    let names = groups.iter().flat_map(|group| group.device_names().zip(&group.volumes));
    names.map(|(name, volume)| (name, volume.uuid.clone())).collect()
}
