//! What the catalog says about a volume that [moves](crate::moves).

use std::collections::BTreeMap;

use crate::moves::{Move, MoveStage, MovedSnapshot, MovedVolume};
use crate::{Catalog, PoolResult, ScsiIdentity, SectorSizes, Snapshot};

impl Catalog {
    /// The move of the volume `name`, unless it has failed.
    pub fn running_move(&self, name: &str) -> Option<&Move> {
        self.moves.get(name).filter(|record| !matches!(record.stage, MoveStage::Failed(_)))
    }

    /// Whether another pool has the current data of the volume `name`.
    pub fn is_standby(&self, name: &str) -> bool {
        self.moves.get(name).is_some_and(Move::is_standby)
    }

    /// Whether the volume `name` has only a part of its data.
    pub fn is_incomplete(&self, name: &str) -> bool {
        let is_arriving =
            self.moves.get(name).is_some_and(|record| matches!(record.stage, MoveStage::Receiving { .. }));

        is_arriving || self.live_import(name).is_some()
    }

    /// A volume's snapshots, oldest first.
    pub(crate) fn snapshots_in_order<'a>(
        &'a self,
        volume: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Snapshot)> {
        let all = self.snapshots_of(volume).map(|((_, name), record)| ((record.sequence, name), record));

        BTreeMap::from_iter(all).into_iter().map(|((_, name), record)| (name, record))
    }

    /// Describes the volume `name`, to which its pool gives the WWN `own_wwn`.
    pub fn moved_volume(&self, name: &str, own_wwn: String, sectors: SectorSizes) -> PoolResult<MovedVolume> {
        let volume = self.volume(name)?;
        let schedules = self.schedules.iter().filter(|(_, schedule)| schedule.volumes.contains(name));
        let snapshot = |(snapshot, record): (&String, &Snapshot)| {
            Ok(MovedSnapshot {
                name: snapshot.clone(),
                id: self.snapshot_id(name, snapshot)?,
                size_bytes: record.size_bytes,
                schedule: record.schedule.clone(),
            })
        };

        // A volume without a serial number of its own shows its pool's WWN instead.
        let mut identity =
            volume.identity.clone().unwrap_or(ScsiIdentity { wwn: own_wwn.clone(), serial: String::new() });
        if identity.serial.is_empty() {
            identity.serial = own_wwn;
        }

        Ok(MovedVolume {
            size_bytes: volume.size_bytes,
            created: volume.created,
            sectors,
            identity,
            limits: volume.limits,
            labels: volume.extras.labels.clone(),
            mappings: volume.mappings.clone(),
            is_write_through: volume.extras.is_write_through,
            was_written: volume.extras.was_written,
            is_reserved: self.reservations.contains(name),
            schedules: schedules
                .map(|(name, own)| (name.clone(), (own.every_seconds, own.keep, own.retention)))
                .collect(),
            snapshots: self.snapshots_in_order(name).map(snapshot).collect::<PoolResult<_>>()?,
        })
    }
}
