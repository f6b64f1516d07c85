//! The state of each node's copy of each of a pool's disks.

use anyhow::{Result, ensure};
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_api::procedures::{PoolDisk, PoolDiskState};
use pool_catalog::ErrorKind;
use replicator_api::VolumeStatus;
use replicator_formats::wire::{ConnectionState, DiskState};

use crate::cluster::steps::Host;
use crate::setup::PoolSetup;

/// The state of this node's disk, or of the peer's.
fn copy_state(volume: &VolumeStatus, is_local: bool) -> PoolDiskState {
    let (disk, receiving) = match is_local {
        true => (volume.state.disk, ConnectionState::SyncTarget),
        false => (volume.state.peer_disk, ConnectionState::SyncSource),
    };

    match disk {
        _ if !is_local && volume.state.connection < ConnectionState::Connected => PoolDiskState::Unknown,
        DiskState::UpToDate => PoolDiskState::Ok,
        DiskState::Diskless | DiskState::Failed => PoolDiskState::Failed,
        _ if volume.state.connection == receiving => PoolDiskState::Syncing,
        DiskState::Inconsistent | DiskState::Outdated => PoolDiskState::Outdated,
        _ => PoolDiskState::Unknown,
    }
}

impl PoolSetup {
    /// The other node of a replicated pool.
    pub fn peer(&self) -> Result<Option<Host>> {
        if self.definition()?.kind != PoolKind::Replicated {
            return Ok(None);
        }

        let (_, [_, peer]) = self.replica()?;
        Ok(Some(peer.host))
    }

    /// The node of a replicated pool that has this name. The default is this one.
    pub fn replica_host(&self, name: Option<&str>) -> Result<Host> {
        let Some(name) = name else { return Ok(Host::local()) };
        let invalid =
            |expected: String| ErrorKind::Invalid.error(format!("invalid node {name:?}: {expected}"));
        ensure!(self.peer()?.is_some(), invalid(format!("pool {} is not replicated", self.name)));

        let (_, [local, peer]) = self.replica()?;
        let expected = format!("expected {} or {}", local.host.name, peer.host.name);
        let found = [peer, local].into_iter().find(|node| node.is_called(name));
        Ok(found.ok_or_else(|| invalid(expected))?.host)
    }

    /// Describes the disks. It contacts no other host.
    pub fn disk_states(&self) -> Result<Vec<PoolDisk>> {
        match self.definition()? {
            PoolDefinition { kind: PoolKind::Replicated, .. } => self.replicated_disks(),
            definition => self.unreplicated_disks(&definition),
        }
    }

    fn unreplicated_disks(&self, definition: &PoolDefinition) -> Result<Vec<PoolDisk>> {
        let pool = self.client.pool(&self.name)?;
        let node = pool.node.unwrap_or_else(|| Host::local().name);
        let mut all = Vec::new();

        // The configuration lists a removed disk until that has been released.
        let removed =
            pool.disk_removal.filter(|removal| removal.index.is_none()).map(|removal| removal.device);

        for (index, path) in definition.devices().filter(|path| Some(*path) != removed.as_ref()).enumerate() {
            let disk = pool.disks.get(index);
            let ratio = disk.and_then(|disk| Some(disk.copied_bytes? as f64 / disk.size_bytes.max(1) as f64));
            let state = match (disk, ratio) {
                (None, _) => PoolDiskState::Unknown,
                (Some(_), Some(_)) => PoolDiskState::Syncing,
                (Some(_), None) => PoolDiskState::Ok,
            };

            all.push(PoolDisk {
                pool: self.name.clone(),
                node: node.clone(),
                index,
                path: path.clone(),
                size_bytes: disk.map(|disk| disk.size_bytes),
                state,
                ratio: ratio.map(|ratio| ratio.min(1.0)),
            });
        }
        Ok(all)
    }

    fn replicated_disks(&self) -> Result<Vec<PoolDisk>> {
        let (file, nodes) = self.replica()?;
        let resources = tool::query::<replicator_api::op::View>(&self.root())?;
        let resource = resources.into_iter().find(|resource| resource.name == self.name);
        let volumes = resource.map(|resource| resource.volumes).unwrap_or_default();
        let mut all = Vec::new();

        for node in &nodes {
            for (index, path) in node.disks.iter().enumerate() {
                let volume = volumes.iter().find(|volume| volume.device == file.volume(index).device());
                let state =
                    volume.map_or(PoolDiskState::Unknown, |volume| copy_state(volume, node.host.is_local));
                let progress =
                    volume.and_then(|volume| volume.progress).filter(|_| state == PoolDiskState::Syncing);

                all.push(PoolDisk {
                    pool: self.name.clone(),
                    node: node.host.name.clone(),
                    index,
                    path: path.clone(),
                    size_bytes: volume.map(|volume| volume.size_bytes).filter(|bytes| *bytes > 0),
                    state,
                    ratio: progress.map(|progress| progress.ratio()),
                });
            }
        }
        Ok(all)
    }
}
