//! The copy lock of a volume: only one command in the cluster may back it up or restore it at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clvm_core::cluster::BackupStep;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::VgChangeError;

use super::admin::{VolumeAdmin, VolumeChange};
use crate::api::{ActivateRequest, ClusterActivation};
use crate::backup_snapshots::backup_source_uuid;
use crate::cluster_locks::PeerNodes;
use crate::clustered::{is_clustered, local_activation_request};
use crate::engine::VolumeEngine;
use crate::error::VolumeError;
use crate::reservations::ReservationGuard;

/// How long to wait for the cleanup after a killed backup or restore command.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A held copy lock. It is released on drop.
pub(super) struct CopyLock<'a> {
    pub volumes: &'a VolumeEngine,
    pub lv: Uuid,
    pub peers: Option<Arc<dyn PeerNodes>>,
    /// In a VG that is not clustered, other nodes take no part in the copy, so they must not have the volume active.
    sole_use: Option<ReservationGuard<'a>>,
}

fn reservation_name(lv: Uuid) -> String {
    format!("copy of {lv}")
}

impl<'a> CopyLock<'a> {
    /// Looks up an LV by name and takes its copy lock.
    pub fn of(volumes: &'a VolumeEngine, vg: &VolumeGroup, name: &str) -> Result<CopyLock<'a>, VolumeError> {
        let lv = vg.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), vg.name.clone()))?;
        if backup_source_uuid(lv).is_some() {
            return Err(VolumeError::new(format!("{}/{name} is the snapshot store of a backup", vg.name)));
        }

        let mut copy_lock = CopyLock::acquire(volumes, vg, lv.uuid, CLEANUP_TIMEOUT)
            .map_err(|e| VolumeError { message: format!("{}/{name}: {e}", vg.name), ..e })?;

        if !is_clustered(vg) {
            let scan = volumes.scanner.scan_all_devices()?;
            copy_lock.sole_use = Some(volumes.reservations.reserve_lvs(&scan, vg, &[lv.uuid])?);
        }

        Ok(copy_lock)
    }

    pub fn acquire(
        volumes: &'a VolumeEngine,
        vg: &VolumeGroup,
        lv: Uuid,
        timeout: Duration,
    ) -> Result<CopyLock<'a>, VolumeError> {
        let peers = volumes.cluster.retry_after_join(|| volumes.cluster.peers_if_clustered(vg))?;
        let start = Instant::now();

        while !volumes.backups.begin_copy(lv) {
            if start.elapsed() >= timeout {
                return Err(VolumeError::busy(
                    "a backup or restore of this volume is already running on this node",
                ));
            }
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }

        let copy_lock = CopyLock { volumes, lv, peers, sole_use: None };
        if copy_lock.peers.is_some() {
            let result = volumes.host.reserve(&reservation_name(lv), ha_locks::Mode::Ex, timeout);
            result.map_err(|error| VolumeError::busy(format!("its backup and restore lock is {error}")))?;
        }

        Ok(copy_lock)
    }

    /// Runs a step on the other nodes.
    pub fn run_on_peers(&self, step: BackupStep) -> Result<(), VolumeError> {
        let errors = self.peers.as_ref().map(|peers| peers.step(self.lv, step)).unwrap_or_default();
        errors.first().map_or(Ok(()), |error| Err(VolumeError::new(error)))
    }

    pub fn run_on_all_nodes(&self, step: BackupStep) -> Result<(), VolumeError> {
        self.volumes.step(self.lv, &step)?;
        self.run_on_peers(step)
    }

    /// Activates the volume on this node, regardless of its state on other nodes.
    pub fn activate(
        &self,
        vg: &VolumeGroup,
        name: &str,
        mode: ClusterActivation,
        admin: &dyn VolumeAdmin,
    ) -> Result<(), VolumeError> {
        let volumes = self.volumes;
        match volumes.groups.reactivation_request(self.lv) {
            Some(request) if is_clustered(vg) => {
                volumes.activate(&ActivateRequest { cluster_activation: mode, ..request })
            }
            Some(_) => Ok(()),
            None if is_clustered(vg) => volumes.activate(&ActivateRequest {
                volumes: vec![name.to_owned()],
                cluster_activation: mode,
                ..local_activation_request(&volumes.scanner.scan_all_devices()?, vg)?
            }),
            None => admin.apply(&vg.name, name, VolumeChange::Activate),
        }
    }

    /// Returns the name of the volume's device, which must be in the registry.
    pub fn device_name(&self) -> Result<String, VolumeError> {
        let name = self.volumes.groups.vg_of_active_lv(self.lv).and_then(|group| group.device_name(self.lv));
        name.filter(|name| self.volumes.devices.registry().get(name).is_some()).ok_or_else(|| {
            VolumeError::new(
                "the volume has no device on this node: it is a pool, or volume_list in lvm.conf excludes it",
            )
        })
    }

    pub fn deactivate(&self) -> Result<(), VolumeError> {
        let active = self.volumes.groups.reactivation_request(self.lv);
        active.map_or(Ok(()), |request| self.volumes.deactivate_locally(&request.group, &request.volumes[0]))
    }
}

impl Drop for CopyLock<'_> {
    fn drop(&mut self) {
        if self.peers.is_some() {
            self.volumes.host.release_reservation(&reservation_name(self.lv));
        }
        self.volumes.backups.end_copy(self.lv);
    }
}
