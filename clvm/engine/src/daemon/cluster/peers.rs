//! The other nodes as the volume engine sees them.

use std::sync::Arc;
use std::time::Duration;

use base::lock;
use clvm_core::cluster::{BackupStep, VolumeTask};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use ha_cluster::node::group::MESSAGE_BYTES_MAX;
use ha_locks::Mode;

use super::link::{VolumeClusterLink, VolumeLock};
use super::locks::LockName;
use crate::{PeerNodes, VolumeError};

/// The maximum number of volumes that a suspend task can name, limited by the message size.
const SUSPEND_VOLUMES_MAX: usize = MESSAGE_BYTES_MAX / 64;
/// How long the daemon itself waits for a VG lock.
const GROUP_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// A lock that is released on drop.
struct ClusterLockGuard(Arc<VolumeClusterLink>, (String, u64));

impl Drop for ClusterLockGuard {
    fn drop(&mut self) {
        self.0.unlock(std::mem::take(&mut self.1));
    }
}

/// Returns the lockspace and resource name of a VG lock, or of an LV lock if `volume` is given. The names are the same as with
/// clvmd or lvmlockd.
fn lock_names(group: &VolumeGroup, volume: Option<&LogicalVolume>) -> LockName {
    let undashed = |uuid: Uuid| uuid.to_string().replace('-', "");
    let is_clvmd = group.flags.has(&Flags::CLUSTERED);
    match (is_clvmd, volume) {
        (true, None) => ("clvmd".into(), format!("V_{}", group.name)),
        (true, Some(volume)) => ("clvmd".into(), undashed(group.uuid) + &undashed(volume.uuid)),
        (false, None) => (format!("lvm_{}", group.name), "VGLK".into()),
        (false, Some(volume)) => (format!("lvm_{}", group.name), volume.uuid.to_string()),
    }
}

/// Prefixes an error message with the object that could not be locked: "VG data is in use on ..." if the lock is busy, and "VG
/// data cannot be locked: ..." otherwise.
fn lock_error(object: &str, mut error: VolumeError) -> VolumeError {
    let predicate = if error.is_busy { "is" } else { "cannot be locked:" };
    error.message = format!("{object} {predicate} {}", error.message);
    error
}

/// The `PeerNodes` implementation that the volume engine receives.
pub struct ClusterPeers(pub Arc<VolumeClusterLink>);

impl ClusterPeers {
    fn refuse_during_restart(&self, group: &VolumeGroup, volume: &LogicalVolume) -> Result<(), VolumeError> {
        if !self.0.host.is_peer_restarting() {
            return Ok(());
        }

        Err(VolumeError::new(format!(
            "Logical volume {}/{} cannot be locked: another node is restarting and may be using it; try again in a moment",
            group.name, volume.name
        )))
    }
}

impl PeerNodes for ClusterPeers {
    fn suspend(&self, group: Uuid, volumes: Vec<Uuid>) -> Result<(), VolumeError> {
        // If the volumes do not fit in one message, send an empty list, which suspends all volumes.
        let named = if volumes.len() > SUSPEND_VOLUMES_MAX { &[][..] } else { &volumes };
        let volumes = named.iter().map(Uuid::to_string).collect();
        match self.0.request(&VolumeTask::Suspend { group: group.to_string(), volumes }) {
            Ok(errors) if errors.is_empty() && self.0.wait_for_valid_lease() => Ok(()),
            Ok(errors) => Err(VolumeError::new(errors.first().map_or_else(
                || "this node's cluster partition has no quorum".to_owned(),
                |(node, reason)| format!("node {node} cannot suspend its volumes for the change: {reason}"),
            ))),
            Err(error) => Err(VolumeError::new(error.to_string())),
        }
    }

    fn reload(&self, group: Uuid) -> Vec<String> {
        self.0.broadcast_and_report(&VolumeTask::Reload { group: group.to_string() })
    }

    fn activate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.0.broadcast_and_report(&VolumeTask::Activate {
            group: group.to_owned(),
            volumes: volumes.to_vec(),
        })
    }

    fn deactivate(&self, group: &str, volumes: &[String]) -> Vec<String> {
        self.0.broadcast_and_report(&VolumeTask::Deactivate {
            group: group.to_owned(),
            volumes: volumes.to_vec(),
        })
    }

    fn step(&self, volume: Uuid, step: BackupStep) -> Vec<String> {
        self.0.broadcast_and_report(&VolumeTask::Copy { volume: volume.to_string(), step })
    }

    fn nodes(&self) -> (u32, Vec<u32>) {
        lock(&self.0.nodes).clone()
    }

    fn claim(
        &self,
        group: &VolumeGroup,
        volume: &LogicalVolume,
        is_exclusive: bool,
    ) -> Result<Option<bool>, VolumeError> {
        let key = (group.uuid, volume.uuid);
        let name = lock_names(group, Some(volume));
        let mode = |is_exclusive: bool| if is_exclusive { Mode::Ex } else { Mode::Cr };
        let existing = lock(&self.0.activation_locks).get(&key).cloned();
        let was_exclusive = existing.as_ref().map(|existing| existing.is_exclusive);
        if was_exclusive == Some(is_exclusive) {
            return Ok(was_exclusive);
        }

        if was_exclusive != Some(true) {
            self.refuse_during_restart(group, volume)?;
        }

        let converted = existing.map_or(Ok(None), |existing| {
            let modes = (mode(existing.is_exclusive), mode(is_exclusive));
            let is_held = self.0.convert(&name, existing.lock.1, modes)?;
            if !is_held {
                lock(&self.0.activation_locks).remove(&key);
            }

            Ok(is_held.then_some(existing.lock))
        });

        let acquired = converted.and_then(|lock| match lock {
            Some(lock) => Ok(lock),
            None => self.0.lock(&name, mode(is_exclusive), Duration::ZERO),
        });

        let acquired =
            acquired.map_err(|e| lock_error(&format!("Logical volume {}/{}", group.name, volume.name), e))?;

        // A restart may have begun meanwhile, and released the lock. A conversion from exclusive to shared cannot conflict with it.
        if let Err(error) = self.refuse_during_restart(group, volume) {
            match was_exclusive {
                Some(true) => {}
                Some(false) => {
                    self.0.convert(&name, acquired.1, (Mode::Ex, Mode::Cr))?;
                    lock(&self.0.activation_locks)
                        .insert(key, VolumeLock { lock: acquired, is_exclusive: false });
                    return Err(error);
                }
                None => {
                    self.0.unlock(acquired);
                    return Err(error);
                }
            }
        }

        lock(&self.0.activation_locks).insert(key, VolumeLock { lock: acquired, is_exclusive });

        Ok(was_exclusive)
    }

    fn release(&self, group: Uuid, volume: Uuid) {
        if let Some(held) = lock(&self.0.activation_locks).remove(&(group, volume)) {
            self.0.unlock(held.lock);
        }
    }

    fn lock_for_change(&self, group: &VolumeGroup, timeout: Duration) -> Result<Box<dyn Send>, VolumeError> {
        let (lockspace, _) = lock_names(group, None);
        let acquired = self.0.lock(&(lockspace, format!("C_{}", group.uuid)), Mode::Ex, timeout);
        let acquired = acquired.map_err(|e| lock_error(&format!("VG {}", group.name), e))?;
        Ok(Box::new(ClusterLockGuard(Arc::clone(&self.0), acquired)))
    }

    fn lock(&self, group: &VolumeGroup) -> Result<Box<dyn Send>, VolumeError> {
        let acquired = self.0.lock(&lock_names(group, None), Mode::Ex, GROUP_LOCK_TIMEOUT);
        let acquired = acquired.map_err(|e| lock_error(&format!("VG {}", group.name), e))?;
        Ok(Box::new(ClusterLockGuard(Arc::clone(&self.0), acquired)))
    }
}
