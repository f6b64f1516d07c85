//! The trash, which keeps deleted volumes and snapshots for a day.
//!
//! An item is numbered by the transaction that has deleted it. Only a user's deletion makes one: schedules and mirrors delete their
//! snapshots for good, because those would otherwise fill the trash.

use serde::{Deserialize, Serialize};

use crate::{ScsiIdentity, SectorSizes, Snapshot, VOLUMES_MAX, Volume, VolumeExtras};

/// How long an item stays, unless the pool needs its space.
pub const TRASH_SECONDS: u64 = 86_400;
/// A further item displaces the oldest one.
pub const TRASH_ITEMS_MAX: usize = if cfg!(test) { 8 } else { 2 * VOLUMES_MAX };

/// What happens to the data of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposal {
    Trash,
    Purge,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashedSnapshot {
    pub(crate) name: String,
    pub(crate) record: Snapshot,
    pub(crate) received_id: Option<u64>,
}

/// The fields that the encoding of a [`Volume`] omits are stored next to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashedVolume {
    pub(crate) record: Volume,
    pub(crate) extras: VolumeExtras,
    pub(crate) identity: Option<ScsiIdentity>,
    pub(crate) sectors: Option<SectorSizes>,
}

/// A deleted volume with its snapshots, or one deleted snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashItem {
    pub(crate) deleted: u64,
    pub(crate) volume_id: u64,
    /// The name that the volume had then.
    pub(crate) volume_name: String,
    pub(crate) volume: Option<Box<TrashedVolume>>,
    pub(crate) snapshots: Vec<TrashedSnapshot>,
}

impl TrashItem {
    /// Its thin devices.
    pub fn devices(&self) -> impl Iterator<Item = u32> {
        let snapshots = self.snapshots.iter().map(|snapshot| snapshot.record.device);

        self.volume.iter().map(|volume| volume.record.device).chain(snapshots)
    }

    /// The device, the name and the size of each of its volumes and snapshots. `id` makes the names unique.
    pub fn objects(&self, id: u64) -> impl Iterator<Item = (u32, String, u64)> {
        let name = format!("{}.trash-{id}", self.volume_name);
        let volume =
            self.volume.as_ref().map(|volume| (volume.record.device, name.clone(), volume.record.size_bytes));

        volume.into_iter().chain(self.snapshots.iter().map(move |snapshot| {
            (snapshot.record.device, format!("{name}@{}", snapshot.name), snapshot.record.size_bytes)
        }))
    }

    /// Whether its data was not cloned from another volume, which may still have it.
    pub fn is_original_volume(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| volume.record.source.is_none())
    }

    /// The Unix time at which it is purged.
    pub fn expires(&self) -> u64 {
        self.deleted.saturating_add(TRASH_SECONDS)
    }

    /// Whether it is a volume, and not a single snapshot.
    pub fn is_volume(&self) -> bool {
        self.volume.is_some()
    }

    pub(crate) fn snapshot_name(&self) -> Option<&String> {
        self.snapshots.first().filter(|_| !self.is_volume()).map(|snapshot| &snapshot.name)
    }

    /// `VOLUME` or `VOLUME@SNAPSHOT`, as it was called.
    pub fn name(&self) -> String {
        match self.snapshot_name() {
            Some(snapshot) => format!("{}@{snapshot}", self.volume_name),
            None => self.volume_name.clone(),
        }
    }
}
