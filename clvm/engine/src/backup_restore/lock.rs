//! The copy lock of a volume: only one command in the cluster may back it up or restore it at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::lock;
use clvm_cluster::BackupStep;
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_volume::VgChangeError;

use crate::api::{ActivateRequest, ClusterActivation};
use crate::clustered::{PeerNodes, here, is_clustered};
use crate::error::VolumeError;
use crate::volumes::VolumeEngine;

/// The prefix of a snapshot store's tag. The UUID of the source volume follows.
pub(super) const STORE_TAG_PREFIX: &str = "plinth_backup_of_";
/// How long to wait for the cleanup after a killed backup or restore command.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs an lvm2 command, which takes the VG lock and honors lvm.conf.
pub type RunLvmFn<'a> = dyn Fn(&[&str]) -> Result<(), VolumeError> + 'a;

/// Returns the UUID of the source volume if `lv` is a backup's snapshot store.
pub(crate) fn backup_source_uuid(lv: &LogicalVolume) -> Option<Uuid> {
    lv.tags.iter().find_map(|tag| tag.strip_prefix(STORE_TAG_PREFIX)?.parse().ok())
}

/// A held copy lock. It is released on drop.
pub(super) struct CopyLock<'a> {
    pub volumes: &'a VolumeEngine,
    pub lv: Uuid,
    pub others: Option<Arc<dyn PeerNodes>>,
}

fn right(lv: Uuid) -> String {
    format!("copy of {lv}")
}

impl VolumeEngine {
    /// Reads a VG's metadata from its disks.
    pub(super) fn read_vg_by_name(&self, group: &str) -> Result<VolumeGroup, VolumeError> {
        let known = lock(&self.groups).iter().find(|known| known.text.name == group).cloned();
        let looked =
            known.as_ref().map_or_else(|| self.scan_all_devices(), |known| Ok(self.look_at(known)))?;
        if looked.named(group).next().is_none() {
            return Err(VolumeError::new(format!(
                "Volume group \"{group}\" not found; `vgs` shows what there is"
            )));
        }
        self.current_vg_metadata(&looked, group, known.as_ref())
    }
}

impl<'a> CopyLock<'a> {
    /// Takes the copy lock of an LV, by name.
    pub fn of(
        volumes: &'a VolumeEngine,
        text: &VolumeGroup,
        name: &str,
    ) -> Result<CopyLock<'a>, VolumeError> {
        let lv = text.lv(name).ok_or_else(|| VgChangeError::NoLv(name.to_owned(), text.name.clone()))?;
        if backup_source_uuid(lv).is_some() {
            return Err(VolumeError::new(format!("{}/{name} is the room of a backup's snapshot", text.name)));
        }
        CopyLock::take(volumes, text, lv.uuid, CLEANUP_TIMEOUT)
            .map_err(|e| VolumeError { words: format!("{}/{name}: {e}", text.name), ..e })
    }

    pub fn take(
        volumes: &'a VolumeEngine,
        text: &VolumeGroup,
        lv: Uuid,
        patience: Duration,
    ) -> Result<CopyLock<'a>, VolumeError> {
        let (others, began) =
            (volumes.retry_after_join(|| volumes.peers_if_clustered(text))?, Instant::now());
        while !lock(&volumes.copies.own).insert(lv) {
            if began.elapsed() >= patience {
                return Err(VolumeError::busy("a backup or a restore of it is under way on this node"));
            }
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        let turn = CopyLock { volumes, lv, others };
        if turn.others.is_some() {
            let taken = volumes.around.reserve(&right(lv), patience);
            taken.map_err(|why| {
                VolumeError::busy(format!("the right to back it up or restore it is {why}"))
            })?;
        }
        Ok(turn)
    }

    /// Runs a step on the other nodes.
    pub fn there(&self, step: BackupStep) -> Result<(), VolumeError> {
        let troubles = self.others.as_ref().map(|others| others.step(self.lv, step)).unwrap_or_default();
        troubles.first().map_or(Ok(()), |why| Err(VolumeError::new(why)))
    }

    /// Runs a step on all nodes.
    pub fn everywhere(&self, step: BackupStep) -> Result<(), VolumeError> {
        self.volumes.step(self.lv, &step)?;
        self.there(step)
    }

    /// Activates the volume on this node, regardless of its state on other nodes.
    pub fn activate(
        &self,
        text: &VolumeGroup,
        name: &str,
        share: ClusterActivation,
        lvm: &RunLvmFn<'_>,
    ) -> Result<(), VolumeError> {
        let volumes = self.volumes;
        match volumes.reactivation_request(self.lv) {
            Some(wish) if is_clustered(text) => volumes.activate(&ActivateRequest { share, ..wish }),
            Some(_) => Ok(()),
            None if is_clustered(text) => volumes.activate(&ActivateRequest {
                volumes: vec![name.to_owned()],
                share,
                ..here(&volumes.scan_all_devices()?, text)?
            }),
            // Use lvchange, because it checks the VG's ownership.
            None => lvm(&["lvchange", "-ay", "-K", &format!("{}/{name}", text.name)]),
        }
    }

    /// Returns the name of the volume's device, which must be in the registry.
    pub fn device_name(&self) -> Result<String, VolumeError> {
        let name = self.volumes.vg_of_active_lv(self.lv).and_then(|group| group.device_name(self.lv));
        name.filter(|name| self.volumes.devices.registry().get(name).is_some()).ok_or_else(|| {
            VolumeError::new("the volume has no device on this node: it is a pool, or lvm.conf's volume_list leaves it out")
        })
    }

    /// Deactivates the volume on this node.
    pub fn deactivate(&self) -> Result<(), VolumeError> {
        let active = self.volumes.reactivation_request(self.lv);
        active.map_or(Ok(()), |wish| self.volumes.deactivate_locally(&wish.group, &wish.volumes[0]))
    }
}

impl Drop for CopyLock<'_> {
    fn drop(&mut self) {
        if self.others.is_some() {
            self.volumes.around.give_back(&right(self.lv));
        }
        lock(&self.volumes.copies.own).remove(&self.lv);
    }
}
