//! Reactivates the volumes that were active when the previous daemon exited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use clvm_api::store::LvmConf;

use super::VolumeEngine;
use crate::api::{ActivateRequest, DeactivateRequest};
use crate::cluster_locks::VG_LOCK_TIMEOUT;
use crate::clustered::local_activation_request;
use crate::error::VolumeError;
use crate::persisted::{PersistedGroup, PersistedVolume};
use crate::scanning::ownership::Reactivation;

impl VolumeEngine {
    /// Activates the volumes that were active when the previous daemon exited.
    pub fn restore(&self) {
        if let Ok(conf) = LvmConf::read(&self.root, None, &[])
            && !conf.ineffective_settings().is_empty()
        {
            tracing::info!(settings = %conf.ineffective_settings().join(", "), "ignoring lvm.conf settings that have no effect in Plinth");
        }

        self.waiting.load();
        self.retained_names.restore();
        self.devices.is_starting.store(true, Ordering::Relaxed);
        self.reactivate_persisted();
        self.devices.is_starting.store(false, Ordering::Relaxed);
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
        self.users.release_waiting(&inactive)?;

        for name in inactive.iter() {
            self.host.device_removed(name);
        }

        self.waiting.cancel(&request.group, is_selected);

        Ok(names.into_iter().collect())
    }

    /// Tries to activate the volumes that are waiting to be reactivated.
    pub(crate) fn reactivate_persisted(&self) {
        let pending = self.waiting.all();
        let devices =
            Vec::from_iter(pending.iter().flat_map(|persisted| persisted.devices.values().cloned()));

        self.devices.skipping_hung(devices.iter(), || self.reactivate_groups(pending));
    }

    fn reactivate_groups(&self, pending: Vec<PersistedGroup>) {
        for mut persisted in pending {
            // A PV that was missing has no saved device name, so scan for it.
            let log_scan_error = |e: &VolumeError| tracing::debug!(vg = %persisted.name, error = %e, "cannot scan for missing PVs");
            if persisted.has_missing_pvs
                && let Ok(scan) = self.scanner.scan_all_devices().inspect_err(log_scan_error)
            {
                let found = persisted.uuid.parse().ok().and_then(|uuid| scan.group(uuid));
                let request = found.and_then(|found| {
                    local_activation_request(&scan, &found.group).inspect_err(log_scan_error).ok()
                });

                persisted.devices.extend(request.into_iter().flat_map(|request| request.devices));
            }

            let found = self
                .scanner
                .reactivation_requests(&persisted, || self.users.revoke_waiting_users(&persisted));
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

            self.waiting.record_attempt(&persisted, &reactivated);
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
        let _change_lock =
            self.cluster.exclude_peer_changes(&self.scanner.requested_vg(first)?, VG_LOCK_TIMEOUT)?;
        let _guard = self.changes.lock();

        let pending = self.waiting.uuids();
        let requests = batch.iter().filter(|(uuid, _)| pending.contains(*uuid));
        let volumes: Vec<String> = requests.flat_map(|(_, request)| request.volumes.clone()).collect();
        if volumes.is_empty() {
            return Ok(());
        }

        let read_only = first.read_only.as_ref().map(|_| volumes.clone());
        self.activate_under_lock(&ActivateRequest { volumes, read_only, ..(*first).clone() })
    }
}
