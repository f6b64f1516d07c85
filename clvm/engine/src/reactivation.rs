//! Reactivates the volumes that were active when the previous daemon exited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use base::lock;
use clvm_store::LvmConf;

use crate::api::{ActivateRequest, DeactivateRequest};
use crate::clustered::local_activation_request;
use crate::error::VolumeError;
use crate::maintenance::VG_LOCK_TIMEOUT;
use crate::ownership_loss::Reactivation;
use crate::persisted::{PersistedGroup, PersistedVolume};
use crate::volumes::VolumeEngine;

impl VolumeEngine {
    /// Activates the volumes that were active when the previous daemon exited.
    pub fn restore(&self) {
        if let Ok(conf) = LvmConf::read(&self.root, None, &[])
            && !conf.ineffective_settings().is_empty()
        {
            tracing::info!(settings = %conf.ineffective_settings().join(", "), "ignoring lvm.conf settings that have no effect in Plinth");
        }

        match crate::persisted::load(&self.root) {
            Ok(groups) => *lock(&self.awaiting_reactivation) = groups,
            Err(e) => {
                tracing::error!(error = %e, "cannot read the list of previously active volumes; run `vgchange -ay` to reactivate them");
            }
        }

        self.restore_retained_names();
        self.devices.is_starting.store(true, Ordering::Relaxed);
        self.reactivate_persisted();
        self.devices.is_starting.store(false, Ordering::Relaxed);
    }

    /// The device names of all volumes that are waiting to be reactivated. Only their block devices may resume later.
    pub fn waiting_volumes(&self) -> BTreeSet<String> {
        lock(&self.awaiting_reactivation).iter().flat_map(PersistedGroup::device_names).collect()
    }

    /// Fails if one of the devices `names` has a user.
    pub(crate) fn refuse_if_used(&self, names: &[String]) -> Result<(), VolumeError> {
        let users = (!names.is_empty()).then(|| self.host.users_of_all(names));
        match users.iter().flatten().find_map(|(name, users)| Some((name, users.first()?))) {
            Some((name, user)) => Err(VolumeError::busy(format!("Logical volume {name} is used by {user}."))),
            None => Ok(()),
        }
    }

    /// Removes the block devices that wait for the inactive volumes `names`. Fails if one is in use, even in another mount namespace.
    pub(crate) fn release_waiting(&self, names: &[String]) -> Result<(), VolumeError> {
        self.refuse_if_used(names)?;
        self.remove_block_devices(names)
    }

    /// Removes the block devices of the volumes `names`. Fails if one is open.
    pub(crate) fn remove_block_devices(&self, names: &[String]) -> Result<(), VolumeError> {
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

    /// Cancels the reactivation of the selected volumes, unless one is in use. Returns their device names.
    pub(crate) fn cancel_reactivation(
        &self,
        request: &DeactivateRequest,
    ) -> Result<Vec<String>, VolumeError> {
        let is_selected =
            |lv: &str| request.volumes.is_empty() || request.volumes.iter().any(|name| name == lv);
        let directory = format!("/dev/{}/", request.group);
        let mut names = self.waiting_volumes();

        names.retain(|name| name.strip_prefix(&directory).is_some_and(is_selected));
        let inactive: Vec<String> =
            names.iter().filter(|name| self.devices.registry().get(name).is_none()).cloned().collect();
        self.release_waiting(&inactive)?;

        for name in inactive.iter() {
            self.host.device_removed(name);
        }

        lock(&self.awaiting_reactivation).retain_mut(|persisted| {
            persisted.volumes.retain(|volume| persisted.name != request.group || !is_selected(&volume.name));
            !persisted.volumes.is_empty()
        });

        Ok(names.into_iter().collect())
    }

    /// Tries to activate the volumes that are waiting to be reactivated.
    pub(crate) fn reactivate_persisted(&self) {
        let pending = lock(&self.awaiting_reactivation).clone();
        let devices =
            Vec::from_iter(pending.iter().flat_map(|persisted| persisted.devices.values().cloned()));

        self.devices.skipping_hung(devices.iter(), || self.reactivate_groups(pending));
    }

    fn reactivate_groups(&self, pending: Vec<PersistedGroup>) {
        for mut persisted in pending {
            // A PV that was missing has no saved device name, so scan for it.
            let log_scan_error = |e: &VolumeError| tracing::debug!(vg = %persisted.name, error = %e, "cannot scan for missing PVs");
            if persisted.has_missing_pvs
                && let Ok(scan) = self.scan_all_devices().inspect_err(log_scan_error)
            {
                let found = persisted.uuid.parse().ok().and_then(|uuid| scan.group(uuid));
                let request = found.and_then(|found| {
                    local_activation_request(&scan, &found.group).inspect_err(log_scan_error).ok()
                });

                persisted.devices.extend(request.into_iter().flat_map(|request| request.devices));
            }

            let found = self.reactivation_requests(&persisted);
            let found = found
                .unwrap_or_else(|e| persisted.volumes.iter().map(|v| (v.clone(), Err(e.clone()))).collect());
            let mut reactivated = self.reactivate_in_batches(&found);

            for (volume, request) in &found {
                if reactivated.contains(&volume.uuid) {
                    continue;
                }
                match request.clone().and_then(|request| self.reactivate(&[(&volume.uuid, &request)])) {
                    Ok(()) => drop(reactivated.insert(volume.uuid.clone())),
                    Err(e) => {
                        if persisted.reason != e.message && persisted.reason_for(volume) != e.message {
                            tracing::warn!(vg = %persisted.name, lv = %volume.name, error = %e, "cannot reactivate the volume yet; retrying");
                        }

                        persisted.errors.insert(volume.uuid.clone(), e.message.clone());
                        persisted.reason = e.message;
                    }
                }
            }

            let mut pending = lock(&self.awaiting_reactivation);
            for entry in pending.iter_mut().filter(|entry| entry.uuid == persisted.uuid) {
                entry.errors.extend(persisted.errors.clone());
                entry.volumes.retain(|volume| !reactivated.contains(&volume.uuid));
            }

            pending.retain(|entry| !entry.volumes.is_empty());
        }

        self.save();
    }

    /// Activates volumes with the same mode together, because each activation reads and applies the whole VG's metadata. Returns the
    /// UUIDs of the batches that succeeded. The caller retries the other volumes one at a time, and reports their errors.
    fn reactivate_in_batches(&self, volumes: &[Reactivation]) -> BTreeSet<String> {
        let mut batches: BTreeMap<_, Vec<(&str, &ActivateRequest)>> = BTreeMap::new();
        for (PersistedVolume { uuid, mode, .. }, request) in volumes {
            let batch =
                batches.entry((mode.partial, mode.degraded, mode.exclusive, mode.read_only)).or_default();
            batch.extend(request.iter().map(|request| (uuid.as_str(), request)));
        }

        let activated =
            batches.into_values().filter(|batch| batch.len() > 1 && self.reactivate(batch).is_ok());
        activated.flatten().map(|(uuid, _)| uuid.to_owned()).collect()
    }

    /// Activates volumes of one VG that have the same mode, each given by its UUID and its request. Skips a volume if a deactivation
    /// has cancelled its reactivation in the meantime.
    fn reactivate(&self, batch: &[(&str, &ActivateRequest)]) -> Result<(), VolumeError> {
        let Some((_, first)) = batch.first() else { return Ok(()) };
        let _change_lock = self.exclude_peer_changes(&self.requested_vg(first)?, VG_LOCK_TIMEOUT)?;
        let _guard = self.changes.lock();

        let pending: BTreeSet<String> = (lock(&self.awaiting_reactivation).iter())
            .flat_map(|persisted| &persisted.volumes)
            .map(|volume| volume.uuid.clone())
            .collect();

        let requests = batch.iter().filter(|(uuid, _)| pending.contains(*uuid));
        let volumes: Vec<String> = requests.flat_map(|(_, request)| request.volumes.clone()).collect();
        if volumes.is_empty() {
            return Ok(());
        }

        let read_only = first.read_only.as_ref().map(|_| volumes.clone());
        self.activate_under_lock(&ActivateRequest { volumes, read_only, ..(*first).clone() })
    }
}
