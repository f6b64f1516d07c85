//! The users of volumes: who has one open, and how they learn that its device appears, is renamed or goes away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base::invariant::Checked;
use block::BlockDevice;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::ChangeResult;
use clvm_formats::volume::merge_cancel::cancel_merge;

use crate::active_groups::{ActiveGroups, groups_by_pv};
use crate::change_effects::copied_lvs;
use crate::devices::PvDevices;
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::host::VolumeHost;
use crate::merges::deferred_origins;
use crate::persisted::PersistedGroup;
use crate::waiting_volumes::WaitingVolumes;

/// How long to wait for a volume's users to close it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often to check whether a volume has been closed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Queries and notifies the users of volumes: LUNs, replicas, block devices and stacked VGs.
pub(crate) struct VolumeUsers {
    host: Arc<dyn VolumeHost>,
    devices: Arc<PvDevices>,
    groups: Arc<ActiveGroups>,
}

impl VolumeUsers {
    pub fn new(host: Arc<dyn VolumeHost>, devices: Arc<PvDevices>, groups: Arc<ActiveGroups>) -> VolumeUsers {
        VolumeUsers { host, devices, groups }
    }

    /// Describes the users of the device called `name`.
    pub fn describe(&self, name: &str) -> Vec<String> {
        let above = groups_by_pv(&self.groups.view()).remove(name).unwrap_or_default();
        [above, self.host.users(name)].concat()
    }

    /// Refuses to remove volumes that are in use. Waits briefly, so that short-lived readers can close them.
    pub fn check_unused(&self, group: &ActiveGroup, deactivated: &[Uuid]) -> Result<(), VolumeError> {
        let volumes = deactivated.iter().map(|uuid| group.require_lv(*uuid)).collect::<Checked<Vec<_>>>()?;
        let deadline = Instant::now() + CLOSE_TIMEOUT;

        loop {
            let used = volumes.iter().find_map(|(name, active_lv)| {
                let user = self.describe(name).into_iter().next();
                if user.is_none() {
                    self.host.device_removing(name);
                }

                let open = active_lv.outer.is_open().then(|| "an open handle".to_owned());
                Some((name, user.or(open)?))
            });

            let Some((name, user)) = used else { return Ok(()) };
            if Instant::now() >= deadline {
                return Err(VolumeError::busy(format!("Logical volume {name} is used by {user}.")));
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Replaces the devices `before` with the devices `after` in the registry, and announces the differences.
    pub fn update_registry(
        &self,
        before: &BTreeMap<String, Arc<dyn BlockDevice>>,
        after: &BTreeMap<String, Arc<dyn BlockDevice>>,
    ) {
        let registry = self.devices.registry();
        let contains =
            |all: &BTreeMap<String, Arc<dyn BlockDevice>>, name: &String, device: &Arc<dyn BlockDevice>| {
                all.get(name).is_some_and(|other| clvm_core::map::is_same(other, device))
            };

        let mut renames: Vec<(&String, &String)> = Vec::new();
        for (name, device) in before.iter().filter(|(name, device)| !contains(after, name, device)) {
            registry.remove(name);
            let is_renamed_device = |(new, other): &(&String, &Arc<dyn BlockDevice>)| {
                !contains(before, new, other) && clvm_core::map::is_same(other, device)
            };
            match after.iter().find(is_renamed_device) {
                Some((new, _)) => renames.push((name, new)),
                None => self.host.device_removed(name),
            }
        }

        for (name, device) in after.iter().filter(|(name, device)| !contains(before, name, device)) {
            if registry.insert(name, Arc::clone(device)).is_err() {
                tracing::error!(device = %name, "cannot register the volume: another device has the same name");
                continue;
            }

            if let Some((old, _)) = renames.iter().find(|(_, new)| *new == name) {
                self.host.renamed(old, name);
            }

            self.host.device_added(name);
        }
    }

    /// Fails if one of the devices `names` has a user.
    pub fn refuse_if_used(&self, names: &[String]) -> Result<(), VolumeError> {
        let users = (!names.is_empty()).then(|| self.host.users_of_all(names));
        match users.iter().flatten().find_map(|(name, users)| Some((name, users.first()?))) {
            Some((name, user)) => Err(VolumeError::busy(format!("Logical volume {name} is used by {user}."))),
            None => Ok(()),
        }
    }

    /// Removes the block devices that wait for the inactive volumes `names`. Fails if one is in use, even in another mount namespace.
    pub fn release_waiting(&self, names: &[String]) -> Result<(), VolumeError> {
        self.refuse_if_used(names)?;
        self.remove_block_devices(names)
    }

    /// Removes the block devices of the volumes `names`. Fails if one is open.
    fn remove_block_devices(&self, names: &[String]) -> Result<(), VolumeError> {
        for name in names.iter() {
            self.host.device_removing(name);
        }

        let attached = (!names.is_empty()).then(|| self.host.attached());
        match attached.into_iter().flatten().find(|(name, _)| names.contains(name)) {
            Some((name, path)) => Err(VolumeError::busy(format!(
                "Logical volume {name} is used by {}, which is open.",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Removes the block devices that wait for the volumes of a VG that another host may have used.
    pub fn revoke_waiting_users(&self, persisted: &PersistedGroup) {
        let inactive = persisted.device_names().filter(|name| self.devices.registry().get(name).is_none());
        for name in inactive {
            self.host.device_removed(&name);
        }
    }

    /// Before the first activation in `vg`, removes the waiting block devices if another host may have owned it in the meantime.
    pub fn revoke_users_after_takeover(
        &self,
        vg: &VolumeGroup,
        waiting: &WaitingVolumes,
    ) -> Result<(), VolumeError> {
        let is_affected = |persisted: &&PersistedGroup| {
            persisted.uuid == vg.uuid.to_string() && persisted.may_have_changed_hands(vg)
        };
        let affected: Vec<PersistedGroup> = waiting.all().iter().filter(is_affected).cloned().collect();

        // The block devices cannot be removed before the daemon has started.
        if !affected.is_empty() && self.devices.is_starting.load(Ordering::Relaxed) {
            return Err(VolumeError::new(format!(
                "VG {}: another host has changed it, so its mounts get I/O errors",
                vg.name
            )));
        }

        for persisted in affected.iter() {
            self.revoke_waiting_users(persisted);
        }
        Ok(())
    }

    /// Makes a new snapshot or split image include what applications have written so far, and returns warnings. The caller must hold
    /// no lock, because the writes may have to wait for the extension of a thin pool.
    pub fn write_back_copied_lvs(&self, next: &VolumeGroup) -> Vec<String> {
        let device_name = |lv: &str| format!("/dev/{}/{lv}", next.name);
        let names: Vec<String> = (self.groups.view().iter().filter(|group| group.vg.uuid == next.uuid))
            .flat_map(|group| copied_lvs(&group.vg, next).into_iter().map(device_name).collect::<Vec<_>>())
            .collect();

        let warning = |name: &String| {
            let error = self.host.write_back(name).err()?;
            Some(format!("the copy of {name} may lack data that the kernel has cached: {error}"))
        };

        names.iter().filter_map(warning).collect()
    }

    /// Whether the origin's next activation is certain to find none of its current users, because they cannot follow it to another host.
    pub fn can_defer_merge(&self, group: &ActiveGroup, origin: Uuid) -> bool {
        let replicas = self.host.stacked();
        let is_replicated =
            group.pvs.values().any(|pv| replicas.iter().any(|replica| replica.name == pv.name));
        !group.vg.is_shared()
            && !is_replicated
            && group.device_name(origin).is_some_and(|name| {
                self.groups.volumes_on(&name).is_empty() && self.host.is_confined_to_host(&name)
            })
    }

    /// Whether a refresh must leave the merge into this LV deferred.
    pub fn keeps_merge_deferred(&self, group: &ActiveGroup, lv: Uuid) -> bool {
        deferred_origins(&group.vg, &group.requested_lvs).contains(&lv)
            && self.check_unused(group, &[lv]).is_err()
    }

    /// Returns the change that cancels a deferred merge whose origin has since got users that could outlive a failover.
    pub fn merge_cancel_change(&self, group: &ActiveGroup) -> Option<(String, ChangeResult)> {
        let deferred = deferred_origins(&group.vg, &group.requested_lvs);
        let uuid = deferred.into_iter().find(|origin| !self.can_defer_merge(group, *origin))?;
        let origin = &group.vg.lvs.iter().find(|lv| lv.uuid == uuid)?.name;
        Some((format!("the deferred merge into {origin} was cancelled"), cancel_merge(&group.vg, origin)))
    }
}
