//! The coordinator of a restore. It has exclusive use of the volume while it writes.

use std::sync::Arc;

use base::shell_command;
use block::BlockDevice;
use clvm_core::cluster::BackupStep;
use clvm_formats::metadata::VolumeGroup;

use super::admin::VolumeAdmin;
use super::lock::CopyLock;
use crate::api::{ActivateRequest, ClusterActivation};
use crate::cluster_locks::CHANGE_LOCK_TIMEOUT;
use crate::engine::VolumeEngine;
use crate::error::VolumeError;

/// A restore in progress. Once [`RestoreCoordinator::borrow`] has been called, [`RestoreCoordinator::finish`] must be called, even after a failure.
pub struct RestoreCoordinator<'a> {
    copy_lock: CopyLock<'a>,
    vg: VolumeGroup,
    name: String,
    /// How the volume was active on this node before the restore.
    previous_activation: Option<ActivateRequest>,
    /// The volume's device. It is removed from the registry during the restore, so that nothing can open it.
    hidden_device: Option<Arc<dyn BlockDevice>>,
}

impl<'a> RestoreCoordinator<'a> {
    /// Whether a VG has a volume of that name.
    ///
    /// # Errors
    /// The VG does not exist.
    pub fn volume_exists(volumes: &VolumeEngine, (group, name): (&str, &str)) -> Result<bool, VolumeError> {
        Ok(volumes.scanner.read_vg_by_name(group)?.lv(name).is_some())
    }

    /// Takes the volume's copy lock for a restore of `bytes` bytes. Nothing is changed yet.
    ///
    /// # Errors
    /// The volume does not exist, is too small, or is in use.
    pub fn of(
        volumes: &'a VolumeEngine,
        (group, name): (&str, &str),
        bytes: u64,
    ) -> Result<RestoreCoordinator<'a>, VolumeError> {
        let vg = volumes.scanner.read_vg_by_name(group)?;
        let copy_lock = CopyLock::of(volumes, &vg, name)?;

        // A snapshot is as large as its origin.
        let size_source = clvm_formats::volume::snapshot::snapshot_of_cow_store(&vg, name)
            .map_or(name, |snapshot| &snapshot.origin);
        let extents = vg.lv(size_source).map_or(0, |lv| u64::from(lv.extents()));
        let size = extents * u64::from(vg.extent_size) * 512;
        if size < bytes {
            return Err(VolumeError::new(format!(
                "{group}/{name} ({size} bytes) is too small for the image ({bytes} bytes); extend it with `{}`",
                shell_command!("lvextend -L {}b {}/{}", bytes, group, name)
            )));
        }

        copy_lock.run_on_all_nodes(BackupStep::Unused).map_err(|e| VolumeError::busy(e.message))?;
        let previous_activation = volumes.groups.reactivation_request(copy_lock.lv);
        Ok(RestoreCoordinator {
            copy_lock,
            vg,
            name: name.to_owned(),
            previous_activation,
            hidden_device: None,
        })
    }

    /// Takes the volume out of use on all nodes, and returns its device.
    ///
    /// # Errors
    /// The volume has been opened in the meantime.
    pub fn borrow(&mut self, admin: &dyn VolumeAdmin) -> Result<Arc<dyn BlockDevice>, VolumeError> {
        let volumes = self.copy_lock.volumes;
        let lv = self.copy_lock.lv;
        self.copy_lock.run_on_peers(BackupStep::TakeOffline).map_err(|e| VolumeError::busy(e.message))?;
        self.copy_lock.activate(&self.vg, &self.name, ClusterActivation::Exclusive, admin)?;

        let _guard = volumes.changes.lock();
        let name = self.copy_lock.device_name()?;
        let deactivated_error = || VolumeError::new("the volume was deactivated");
        let group = volumes.groups.vg_of_active_lv(lv).ok_or_else(deactivated_error)?;

        volumes.users.check_unused(&group, &[lv])?;
        self.hidden_device = volumes.devices.registry().remove(&name);

        // Check again for a user that opened the device just before its removal.
        volumes.users.check_unused(&group, &[lv])?;
        self.hidden_device.clone().ok_or_else(deactivated_error)
    }

    /// Reactivates the volume on the nodes that had it active. Returns a warning for each step that failed.
    pub fn finish(self) -> Vec<String> {
        let volumes = self.copy_lock.volumes;
        let lv = self.copy_lock.lv;
        let guard = volumes.changes.lock();
        let name = volumes.groups.vg_of_active_lv(lv).and_then(|group| group.device_name(lv));
        if let Some((name, device)) = name.zip(self.hidden_device) {
            // If the volume was renamed in the meantime, it is already in the registry.
            drop(volumes.devices.registry().insert(&name, device));
            volumes.host.device_added(&name);
        }

        drop(guard);
        let local = self.previous_activation.map_or_else(
            || self.copy_lock.deactivate(),
            |previous_activation| volumes.activate(&previous_activation),
        );

        // Take the change lock on behalf of the other nodes, which cannot take it for their activation. If taking the lock fails, they
        // still activate the volume unless a change is in progress.
        let _change_lock = volumes
            .cluster
            .exclude_peer_changes(&self.vg, CHANGE_LOCK_TIMEOUT)
            .inspect_err(|e| tracing::warn!(error = %e, "cannot take the change lock after a restore"));
        let failed = [local, self.copy_lock.run_on_peers(BackupStep::ReturnToService)]
            .into_iter()
            .filter_map(Result::err);

        failed.map(|e| format!("cannot restore the volume's previous activation state: {e}")).collect()
    }
}
