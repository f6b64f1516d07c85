//! The table of the VGs that have active volumes.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::sync::Mutex;

use base::invariant::{Checked, require};
use base::lock;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::mapping;

use crate::api::ActivateRequest;
use crate::devices::parse_device_map;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::persisted::PersistedGroup;

/// The active VGs. Queries return copies, which may be out of date unless the caller serializes changes.
#[derive(Default)]
pub(crate) struct ActiveGroups(Mutex<Vec<ActiveGroup>>);

impl ActiveGroups {
    /// Borrows the table without copying it. All other access waits until the result is dropped.
    pub fn view(&self) -> impl Deref<Target = Vec<ActiveGroup>> {
        lock(&self.0)
    }

    pub fn all(&self) -> Vec<ActiveGroup> {
        self.view().clone()
    }

    pub fn by_name(&self, name: &str) -> Option<ActiveGroup> {
        self.view().iter().find(|group| group.vg.name == name).cloned()
    }

    pub fn by_uuid(&self, uuid: Uuid) -> Option<ActiveGroup> {
        self.view().iter().find(|group| group.vg.uuid == uuid).cloned()
    }

    /// Replaces the VG `uuid` after a table swap, or forgets it if it has no active volume left.
    pub fn replace(&self, uuid: Uuid, group: ActiveGroup) {
        // The swap cannot be undone, because the metadata is on disk.
        let checked = group.check_invariants();
        debug_assert_eq!(checked, Ok(()));
        if let Err(violation) = checked {
            tracing::error!(vg = %group.vg.name, error = %violation, "the active volumes are inconsistent");
        }

        let mut groups = lock(&self.0);
        groups.retain(|other| other.vg.uuid != uuid);
        if !group.requested_lvs.is_empty() {
            groups.push(group);
        }
    }

    /// Stores the activation modes of `group`, whose tables have not changed.
    pub fn set_requested_lvs(&self, group: &ActiveGroup) -> Checked {
        let mut groups = lock(&self.0);
        let current = groups.iter_mut().find(|current| current.vg.uuid == group.vg.uuid);
        require(current, "a VG stays active during its change")?
            .requested_lvs
            .clone_from(&group.requested_lvs);
        Ok(())
    }

    pub fn remove(&self, uuid: Uuid) {
        lock(&self.0).retain(|other| other.vg.uuid != uuid);
    }

    pub fn take_all(&self) -> Vec<ActiveGroup> {
        std::mem::take(&mut *lock(&self.0))
    }

    /// Returns the device names of the open PVs.
    pub fn open_pvs(&self) -> BTreeMap<Uuid, String> {
        self.view().iter().flat_map(|group| &group.pvs).map(|(uuid, pv)| (*uuid, pv.name.clone())).collect()
    }

    /// Returns the device names of the active volumes that are stacked on the device called `name`.
    pub fn volumes_on(&self, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        for group in self.view().iter() {
            let Some((pv, _)) = group.pvs.iter().find(|(_, pv)| pv.name == name) else { continue };
            let names = group.objects.lvs.iter().map(|active_lv| &active_lv.spec.name);
            let lvs_on_pv = names.filter(|lv| mapping::pvs(&group.vg, lv).contains(pv));
            found.extend(lvs_on_pv.map(|lv| format!("/dev/{}/{lv}", group.vg.name)));
        }

        found
    }

    /// Refuses to rename a volume that is an open PV, because the VG on it refers to it by name.
    pub fn check_stacked_pvs_keep_names(
        &self,
        group: &ActiveGroup,
        next: &VolumeGroup,
    ) -> Result<(), VolumeError> {
        let users = groups_by_pv(&self.view());
        let next_lvs = next.by_uuid();
        let is_renamed = |lv: &&LogicalVolume| {
            next_lvs.get(&lv.uuid).is_some_and(|new| new.name != lv.name || next.name != group.vg.name)
        };

        for name in
            group.vg.lvs.iter().filter(is_renamed).map(|lv| format!("/dev/{}/{}", group.vg.name, lv.name))
        {
            if let Some(users) = users.get(&name) {
                return Err(VolumeError::busy(format!(
                    "Cannot rename {name}: it is a PV of {}. Deactivate that group first.",
                    users.join(", ")
                )));
            }
        }

        Ok(())
    }

    /// Returns the device names of a VG's PVs. The names in `given` override the names under which the PVs are already open.
    pub fn pv_device_names(
        &self,
        uuid: Option<Uuid>,
        given: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<Uuid, String>, VolumeError> {
        let mut names: BTreeMap<Uuid, String> = BTreeMap::new();
        for group in self.view().iter().filter(|group| Some(group.vg.uuid) == uuid) {
            names.extend(group.pvs.iter().map(|(uuid, pv)| (*uuid, pv.name.clone())));
        }

        names.extend(parse_device_map(given)?);
        Ok(names)
    }

    /// Returns the metadata of a VG that is active on this node.
    pub fn active_vg_metadata(&self, group: &str) -> Option<VolumeGroup> {
        self.view()
            .iter()
            .find(|active_group| active_group.vg.name == group)
            .map(|active_group| active_group.vg.clone())
    }

    pub fn vg_of_active_lv(&self, lv: Uuid) -> Option<ActiveGroup> {
        self.view().iter().find(|group| group.requested_lvs.contains_key(&lv)).cloned()
    }

    /// Returns the request that would reactivate an LV in its current mode.
    pub fn reactivation_request(&self, lv: Uuid) -> Option<ActivateRequest> {
        let persisted = PersistedGroup::of(&self.vg_of_active_lv(lv)?);
        persisted
            .volumes
            .iter()
            .find(|volume| volume.uuid == lv.to_string())
            .map(|volume| persisted.activation_request(volume))
    }

    /// The active VGs that are not shared, and have volumes on the device `pv`.
    pub fn local_groups_on(&self, pv: &str) -> Vec<ActiveGroup> {
        let is_affected =
            |group: &&ActiveGroup| !group.vg.is_shared() && group.pvs.values().any(|open| open.name == pv);
        self.view().iter().filter(is_affected).cloned().collect()
    }
}

/// Maps the device name of each open PV to descriptions of the VGs that use it.
pub(crate) fn groups_by_pv(groups: &[ActiveGroup]) -> HashMap<String, Vec<String>> {
    let mut users: HashMap<String, Vec<String>> = HashMap::new();
    for group in groups {
        for pv in group.pvs.values() {
            users.entry(pv.name.clone()).or_default().push(format!("volume group {}", group.vg.name));
        }
    }
    users
}
