//! The steps that each node runs for a backup or restore, and the events that invalidate its snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use base::lock;
use block::BlockDevice;
use clvm_cluster::BackupStep;
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_snapshot::clustered::SnapshotLayout;

use super::snapshot::{BackupSnapshot, NodeArea};
use crate::api::{ActivateRequest, DeactivateRequest};
use crate::clustered::{here, is_clustered};
use crate::error::VolumeError;
use crate::group::ActiveGroup;
use crate::persisted::PersistedGroup;
use crate::table_swap::DesiredGroup;
use crate::volumes::VolumeEngine;

/// The maximum number of snapshots that a node tracks.
const SNAPSHOTS_MAX: usize = 64;

/// The backups and restores that a node takes part in, by volume UUID.
#[derive(Default)]
pub(crate) struct BackupTable {
    snapshots: Mutex<BTreeMap<Uuid, Arc<BackupSnapshot>>>,
    /// The requests that reactivate the volumes which another node is restoring.
    lent: Mutex<BTreeMap<Uuid, ActivateRequest>>,
    /// The volumes that this node is backing up or restoring.
    pub(super) own: Mutex<BTreeSet<Uuid>>,
}

pub(super) fn by_uuid(text: &VolumeGroup, lv: Uuid) -> Option<&LogicalVolume> {
    text.lvs.iter().find(|other| other.uuid == lv)
}

impl BackupTable {
    fn all(&self) -> BTreeMap<Uuid, Arc<BackupSnapshot>> {
        lock(&self.snapshots).clone()
    }

    pub(super) fn get(&self, lv: Uuid, id: u64) -> Result<Arc<BackupSnapshot>, VolumeError> {
        let known = lock(&self.snapshots).get(&lv).filter(|snapshot| snapshot.id == id).cloned();
        known.ok_or_else(|| {
            VolumeError::new("it knows nothing of the snapshot: it has joined the cluster since")
        })
    }

    /// Registers a snapshot. Only one node copies a volume at a time, so any earlier snapshot of it was abandoned.
    fn add(&self, lv: Uuid, snapshot: &Arc<BackupSnapshot>) -> Result<(), VolumeError> {
        let mut snapshots = lock(&self.snapshots);
        snapshots.remove(&lv).inspect(|earlier| earlier.spoil("another backup has begun"));
        if snapshots.len() == SNAPSHOTS_MAX {
            snapshots.retain(|_, other| other.check(0).is_ok());
        }
        if snapshots.len() == SNAPSHOTS_MAX {
            return Err(VolumeError::busy(format!("{SNAPSHOTS_MAX} backups are under way already")));
        }
        snapshots.insert(lv, Arc::clone(snapshot));
        Ok(())
    }

    pub fn invalidate_snapshots(&self, why: &str, only_clustered: bool) {
        self.all().values().filter(|one| one.is_clustered || !only_clustered).for_each(|one| one.spoil(why));
    }

    /// Invalidates the snapshots whose store is among the `volumes` about to be suspended (empty means the whole VG). Writes that
    /// wait for a suspended store would never complete.
    pub fn invalidate_before_suspend(&self, group: &ActiveGroup, volumes: &[Uuid]) {
        for snapshot in self.all().values() {
            let Some((room, _)) = snapshot.share().and_then(|share| share.room) else { continue };
            if group.wanted.contains_key(&room) && (volumes.is_empty() || volumes.contains(&room)) {
                snapshot.spoil("the snapshot's room was moved or changed");
            }
        }
    }

    /// Invalidates the snapshots that a pending VG change affects, so that a backup never blocks a change.
    pub fn invalidate_before_change(
        &self,
        group: &ActiveGroup,
        wish: &DesiredGroup,
        is_unused: &dyn Fn(&str) -> bool,
    ) {
        for (lv, snapshot) in self.all() {
            let (was, is) = (group.wanted.contains_key(&lv), wish.wanted.contains_key(&lv));
            let extents = |text| by_uuid(text, lv).map(LogicalVolume::extents);
            let room = snapshot.share().and_then(|share| share.room).map(|(room, _)| room);
            let is_disturbed = |room: Uuid| {
                !wish.wanted.contains_key(&room) || by_uuid(&group.text, room) != by_uuid(&wish.text, room)
            };
            snapshot.spoil(match (was, is) {
                (false, true) => "the volume was activated",
                (true, false) if group.device_name(lv).is_some_and(|name| is_unused(&name)) => {
                    "the volume was deactivated"
                }
                (true, true) if extents(&wish.text) < extents(&group.text) => "the volume was reduced",
                (true, true) if room.is_some_and(is_disturbed) => "the snapshot's room was moved or changed",
                _ => continue,
            });
        }
    }
}

impl VolumeEngine {
    /// Returns the VG of an active LV.
    pub(super) fn vg_of_active_lv(&self, lv: Uuid) -> Option<ActiveGroup> {
        lock(&self.groups).iter().find(|group| group.wanted.contains_key(&lv)).cloned()
    }

    /// Invalidates the clustered snapshots after a node, possibly this one, has joined or left. That node may have overwritten
    /// data without saving it.
    pub fn members_changed(&self, why: &str) {
        self.copies.invalidate_snapshots(why, true);
    }

    /// Returns a status line for each backup for which this node maintains a snapshot.
    pub fn copies(&self) -> Vec<String> {
        let line = |(lv, snapshot): (Uuid, Arc<BackupSnapshot>)| {
            let name = snapshot.share().and(self.vg_of_active_lv(lv))?.device_name(lv)?;
            let (done, fill) = snapshot.figures();
            Some(format!("{name}, {}% copied, this node's room is {}% full", done / 100, fill / 100))
        };
        self.copies.all().into_iter().filter_map(line).collect()
    }

    /// Runs this node's part of a backup or restore step.
    ///
    /// # Errors
    /// The backup or restore cannot continue.
    pub fn step(&self, lv: Uuid, step: &BackupStep) -> Result<(), VolumeError> {
        match step {
            BackupStep::Prepare { id, room, nodes, may_be_mounted } => {
                self.prepare((lv, *id), room.as_deref(), nodes, *may_be_mounted)
            }
            BackupStep::Begin(id) => self.copies.get(lv, *id)?.begin(),
            BackupStep::Check { id, done } => self.copies.get(lv, *id)?.check(*done),
            BackupStep::End(id) => {
                self.copies.get(lv, *id).iter().for_each(|snapshot| snapshot.spoil("it is over"));
                lock(&self.copies.snapshots).retain(|_, snapshot| snapshot.id != *id);
                Ok(())
            }
            BackupStep::Unused => {
                let Some(name) = self.vg_of_active_lv(lv).and_then(|group| group.device_name(lv)) else {
                    return Ok(());
                };
                let used = |user| Err(VolumeError::busy(format!("Logical volume {name} is used by {user}.")));
                self.users(&name).first().map_or(Ok(()), used)
            }
            BackupStep::Lend => {
                let Some(wish) = self.reactivation_request(lv) else { return Ok(()) };
                self.deactivate_locally(&wish.group, &wish.volumes[0])?;
                lock(&self.copies.lent).insert(lv, wish);
                Ok(())
            }
            BackupStep::Return => {
                let lent = lock(&self.copies.lent).remove(&lv);
                lent.map_or(Ok(()), |wish| self.activate(&wish))
            }
        }
    }

    /// Returns the request that would reactivate an LV in its current mode.
    pub(super) fn reactivation_request(&self, lv: Uuid) -> Option<ActivateRequest> {
        let kept = PersistedGroup::of(&self.vg_of_active_lv(lv)?);
        kept.volumes.iter().find(|volume| volume.uuid == lv.to_string()).map(|volume| kept.activate(volume))
    }

    pub(super) fn deactivate_locally(&self, group: &str, volume: &str) -> Result<(), VolumeError> {
        let (group, volumes) = (group.to_owned(), vec![volume.to_owned()]);
        self.deactivate(&DeactivateRequest { group, volumes, is_local: true, is_lost: false }).map(drop)
    }

    fn prepare(
        &self,
        (lv, id): (Uuid, u64),
        room: Option<&str>,
        nodes: &[u32],
        may_be_mounted: bool,
    ) -> Result<(), VolumeError> {
        // Under this lock, an activation either completes first or sees the snapshot.
        let alone = self.changes.lock();
        let group = self.vg_of_active_lv(lv);
        let snapshot = BackupSnapshot::new(id, group.as_ref().is_none_or(|group| is_clustered(&group.text)));
        self.copies.add(lv, &snapshot)?;
        drop(alone);
        let Some(group) = group else { return Ok(()) };
        let name = group.device_name(lv).unwrap_or_default();
        if let Some(mount) = self.around.mounts(&name).first().filter(|_| !may_be_mounted) {
            return Err(VolumeError::new(format!(
                "{name} has {mount}, which cannot be frozen from here: run the command where it is mounted, or with --no-freeze"
            )));
        }
        let me = self.peers_if_clustered(&group.text)?.map_or(0, |others| others.nodes().0);
        let area = nodes.iter().position(|node| *node == me).filter(|_| nodes.len() <= base::NODES_MAX);
        let area = area.ok_or_else(|| VolumeError::new("it has joined the cluster just now"))? as u32;
        if let Some(room) = room {
            self.activate(&ActivateRequest {
                volumes: vec![room.to_owned()],
                ..here(&self.look_at(&group), &group.text)?
            })?;
        }
        let gone = || VolumeError::new("the volume was deactivated");
        let group = self.vg_of_active_lv(lv).ok_or_else(gone)?;
        let device = |lv: Uuid| group.parts.node(lv).map(|node| (lv, Arc::clone(&node.outer)));
        let room = room
            .map(|room| group.text.lv(room).and_then(|room| device(room.uuid)).ok_or_else(gone))
            .transpose()?;
        let (_, volume) = device(lv).ok_or_else(gone)?;
        let layout = SnapshotLayout {
            snapshot: id,
            size_bytes: volume.geometry().size_bytes,
            room_bytes: room.as_ref().map_or(0, |(_, room)| room.geometry().size_bytes),
            areas: nodes.len() as u32,
        };
        snapshot.prepare(NodeArea { volume, room, layout, area })
    }
}
