//! The state saved for the next daemon: the volumes that were active when this one exited, and the devices of their PVs.

use std::collections::BTreeMap;

use base::Root;
use clvm_metadata::VolumeGroup;
use clvm_metadata::vg::Flags;
use serde::{Deserialize, Serialize};
use state::{StateError, Stored};

use crate::api::{Activate, Share};
use crate::group::{Group, Mode};

/// The state file. It does not survive a reboot, after which `vgchange -aay` or [`crate::start`] decides what is activated.
pub const FILE: &str = "/run/plinth/volumes.json";

/// The saved state of a VG with active volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptGroup {
    pub name: String,
    pub uuid: String,
    pub volumes: Vec<KeptVolume>,
    /// The device names of its PVs, by UUID.
    pub devices: BTreeMap<String, String>,
    /// Its system ID.
    #[serde(default)]
    pub owner: String,
    /// Some of its PVs are not in `devices`.
    #[serde(default)]
    pub lacks_pvs: bool,
    /// Why its volumes have not been reactivated yet.
    #[serde(skip)]
    pub why: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptVolume {
    pub name: String,
    pub uuid: String,
    pub mode: Mode,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    groups: Vec<KeptGroup>,
}

impl Stored for Kept {
    const VERSION: u32 = 1;
}

impl KeptGroup {
    /// Creates an entry without volumes.
    pub fn new(text: &VolumeGroup, devices: BTreeMap<String, String>) -> KeptGroup {
        KeptGroup {
            name: text.name.clone(),
            uuid: text.uuid.to_string(),
            volumes: Vec::new(),
            lacks_pvs: devices.len() < text.pvs.len(),
            devices,
            owner: text.system_id.clone().unwrap_or_default(),
            why: String::new(),
        }
    }

    pub fn of(group: &Group) -> KeptGroup {
        let by_uuid = group.text.by_uuid();
        let volume = |(uuid, mode): (&clvm_metadata::Uuid, &Mode)| {
            let lv = *by_uuid.get(uuid)?;
            // Skip backup snapshot stores, because no backup outlives the daemon.
            crate::copy::room_of(lv).is_none().then(|| KeptVolume {
                name: lv.name.clone(),
                uuid: uuid.to_string(),
                mode: *mode,
            })
        };
        // Include PVs that no active volume uses, because the VG cannot be changed without them.
        let others =
            group.text.pvs.iter().filter(|pv| !pv.flags.has(&Flags::MISSING) && !pv.device.is_empty());
        let mut devices: BTreeMap<String, String> =
            others.map(|pv| (pv.uuid.to_string(), pv.device.clone())).collect();
        devices.extend(group.pvs.iter().map(|(uuid, pv)| (uuid.to_string(), pv.name.clone())));
        KeptGroup {
            volumes: group.wanted.iter().filter_map(volume).collect(),
            ..KeptGroup::new(&group.text, devices)
        }
    }

    /// Returns the request that reactivates one of the volumes.
    pub fn activate(&self, volume: &KeptVolume) -> Activate {
        Activate {
            group: self.name.clone(),
            volumes: vec![volume.name.clone()],
            devices: self.devices.clone(),
            partial: volume.mode.partial,
            degraded: volume.mode.degraded,
            share: if volume.mode.exclusive { Share::Exclusive } else { Share::Local },
            read_only: volume.mode.read_only.then(|| vec![volume.name.clone()]),
        }
    }
}

pub(crate) fn save(root: &Root, mut groups: Vec<KeptGroup>, awaited: &[KeptGroup]) -> Result<(), StateError> {
    for waits in awaited {
        match groups.iter_mut().find(|group| group.uuid == waits.uuid) {
            Some(group) => {
                let is_new =
                    |volume: &&KeptVolume| !group.volumes.iter().any(|known| known.uuid == volume.uuid);
                let more: Vec<KeptVolume> = waits.volumes.iter().filter(is_new).cloned().collect();
                group.volumes.extend(more);
                let devices = waits.devices.iter().map(|(uuid, name)| (uuid.clone(), name.clone()));
                devices.for_each(|(uuid, name)| _ = group.devices.entry(uuid).or_insert(name));
            }
            None => groups.push(waits.clone()),
        }
    }
    let path = root.join(FILE);
    if groups.is_empty() && !path.exists() {
        return Ok(());
    }
    state::write(&path, &Kept { groups }, 0o600)
}

pub(crate) fn load(root: &Root) -> Result<Vec<KeptGroup>, StateError> {
    Ok(state::read::<Kept>(&root.join(FILE))?.unwrap_or_default().groups)
}

/// Deactivates volumes while no daemon runs, so that the next daemon does not activate them again.
///
/// # Errors
/// The file of active volumes cannot be read or written.
pub fn forget_saved(root: &Root, group: &VolumeGroup, volumes: &[String]) -> Result<(), StateError> {
    let uuids: Vec<String> =
        volumes.iter().filter_map(|name| Some(group.lv(name)?.uuid.to_string())).collect();
    let saved = load(root)?;
    let mut groups = saved.clone();
    for kept in groups.iter_mut().filter(|kept| kept.uuid == group.uuid.to_string()) {
        kept.volumes.retain(|volume| !uuids.contains(&volume.uuid));
    }
    groups.retain(|kept| !kept.volumes.is_empty());
    if groups == saved { Ok(()) } else { save(root, groups, &[]) }
}
