//! The steps that each node runs for a backup or restore.

use std::sync::Arc;

use block::BlockDevice;
use clvm_core::cluster::BackupStep;
use clvm_core::snapshot::clustered::SnapshotLayout;
use clvm_formats::metadata::Uuid;

use super::VolumeEngine;
use crate::api::{ActivateRequest, DeactivateRequest};
use crate::backup_snapshots::snapshot::{BackupSnapshot, NodeArea};
use crate::clustered::{is_clustered, local_activation_request};
use crate::error::VolumeError;

impl VolumeEngine {
    /// Invalidates the clustered snapshots after a node, possibly this one, has joined or left. That node may have overwritten
    /// data without saving it.
    pub fn members_changed(&self, reason: &str) {
        self.backups.invalidate_snapshots(reason, true);
    }

    /// Returns a status line for each backup for which this node maintains a snapshot.
    pub fn copies(&self) -> Vec<String> {
        let line = |(lv, snapshot): (Uuid, Arc<BackupSnapshot>)| {
            let name = snapshot.node_area().and(self.groups.vg_of_active_lv(lv))?.device_name(lv)?;
            let (done, fill) = snapshot.progress_and_usage();
            Some(format!(
                "{name}, {}% copied, this node's snapshot space is {}% full",
                done / 100,
                fill / 100
            ))
        };
        self.backups.all().into_iter().filter_map(line).collect()
    }

    /// Runs this node's part of a backup or restore step.
    ///
    /// # Errors
    /// The backup or restore cannot continue.
    pub fn step(&self, lv: Uuid, step: &BackupStep) -> Result<(), VolumeError> {
        match step {
            BackupStep::Prepare { id, cow_store, nodes, may_be_mounted } => {
                self.prepare((lv, *id), cow_store.as_deref(), nodes, *may_be_mounted)
            }
            BackupStep::Begin(id) => self.backups.get(lv, *id)?.start(),
            BackupStep::Check { id, done } => self.backups.get(lv, *id)?.check(*done),
            BackupStep::End(id) => {
                self.backups.end(lv, *id);
                Ok(())
            }
            BackupStep::Unused => {
                let Some(group) = self.groups.vg_of_active_lv(lv) else { return Ok(()) };
                let (name, _) = group.require_lv(lv)?;

                let in_use_error =
                    |user| Err(VolumeError::busy(format!("Logical volume {name} is used by {user}.")));
                self.users.describe(&name).first().map_or(Ok(()), in_use_error)
            }
            BackupStep::TakeOffline => {
                let Some(request) = self.groups.reactivation_request(lv) else { return Ok(()) };
                self.deactivate_locally(&request.group, &request.volumes[0])?;
                self.backups.defer_reactivation(lv, request);
                Ok(())
            }
            BackupStep::ReturnToService => {
                let reactivation = self.backups.take_reactivation(lv);
                reactivation.map_or(Ok(()), |request| self.activate_in_peer_task(&request))
            }
        }
    }

    pub(crate) fn deactivate_locally(&self, group: &str, volume: &str) -> Result<(), VolumeError> {
        let group = group.to_owned();
        let volumes = vec![volume.to_owned()];
        self.deactivate(&DeactivateRequest { group, volumes, is_local: true, is_vg_inaccessible: false })
            .map(drop)
    }

    fn prepare(
        &self,
        (lv, id): (Uuid, u64),
        cow_store: Option<&str>,
        nodes: &[u32],
        may_be_mounted: bool,
    ) -> Result<(), VolumeError> {
        // Take the `changes` lock, so that a concurrent activation either completes before the snapshot is registered or sees the
        // snapshot.
        let guard = self.changes.lock();
        let group = self.groups.vg_of_active_lv(lv);
        let snapshot = BackupSnapshot::new(id, group.as_ref().is_none_or(|group| is_clustered(&group.vg)));
        self.backups.add(lv, &snapshot)?;
        drop(guard);

        let Some(group) = group else { return Ok(()) };
        let (name, _) = group.require_lv(lv)?;
        if let Some(mount) = self.host.mounts(&name).first().filter(|_| !may_be_mounted) {
            return Err(VolumeError::new(format!(
                "this command cannot freeze {mount} on {name}: run it on the node where it is mounted, or use --no-freeze"
            )));
        }

        let local_node = self.cluster.peers_if_clustered(&group.vg)?.map_or(0, |peers| peers.nodes().0);
        let area =
            nodes.iter().position(|node| *node == local_node).filter(|_| nodes.len() <= base::NODES_MAX);
        let area = area.ok_or_else(|| VolumeError::new("the node has only just joined the cluster"))? as u32;

        if let Some(cow_store) = cow_store {
            self.activate_in_peer_task(&ActivateRequest {
                volumes: vec![cow_store.to_owned()],
                ..local_activation_request(&self.scanner.scan_active_vg(&group), &group.vg)?
            })?;
        }

        let deactivated_error = || VolumeError::new("the volume was deactivated");
        let group = self.groups.vg_of_active_lv(lv).ok_or_else(deactivated_error)?;
        let device =
            |lv: Uuid| group.objects.active_lv(lv).map(|active_lv| (lv, Arc::clone(&active_lv.outer)));

        let cow_store = cow_store
            .map(|cow_store| {
                group
                    .vg
                    .lv(cow_store)
                    .and_then(|cow_store| device(cow_store.uuid))
                    .ok_or_else(deactivated_error)
            })
            .transpose()?;

        let (_, volume) = device(lv).ok_or_else(deactivated_error)?;
        let layout = SnapshotLayout {
            snapshot: id,
            size_bytes: volume.geometry().size_bytes,
            store_bytes: cow_store.as_ref().map_or(0, |(_, cow_store)| cow_store.geometry().size_bytes),
            areas: nodes.len() as u32,
        };

        snapshot.prepare(NodeArea { volume, cow_store, layout, area })
    }
}
