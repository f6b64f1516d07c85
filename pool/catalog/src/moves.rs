//! Moves, which take a volume to another pool of the cluster while its hosts use it.
//!
//! ```text
//!   source:       Start ─▶ Snapshot … ─▶ Seal ─▶ Release ──────────────▶ Finish
//!                     │         │          │         │                     ▲
//!   destination:   Accept ◀─ streams ◀─────┘         └─▶ Update ─▶ Activate
//! ```
//!
//! Invariants:
//! 1. At most one pool serves the volume's data. The source stops durably before the destination starts, and starts again only after
//!    the destination has discarded its copy.
//! 2. The source releases the volume only if that equals its newest temporary snapshot. The destination starts with that snapshot.
//! 3. Both pools show a LUN with the same WWN meanwhile. The one without the data is on standby, so multipath software knows both.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Catalog, Limits, Retention, ScsiIdentity, Secret, SectorSizes, Snapshot};

/// The maximum number of moves from or to a pool, including those that have failed.
pub const MOVES_MAX: usize = 16;

/// One pool's part in a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The other pool.
    pub peer: String,
    /// A random number that both pools know.
    pub ticket: u64,
    /// Protects the data between the pools' nodes.
    pub key: Secret,
    /// How far it has come.
    pub stage: MoveStage,
}

/// See [`Move::stage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStage {
    /// This pool serves the volume, and sends it.
    Sending,
    /// This pool has stopped serving the volume.
    Released,
    /// The volume has stayed in this pool, for this reason.
    Failed(String),
    /// This pool receives the volume.
    Receiving {
        /// Another node serves the source, and must be able to connect.
        listens: bool,
    },
}

impl Move {
    /// Whether this pool has the volume, but must not serve its data.
    pub fn is_standby(&self) -> bool {
        matches!(self.stage, MoveStage::Released | MoveStage::Receiving { .. })
    }

    /// Whether this pool's node does the work.
    pub fn is_outgoing(&self) -> bool {
        matches!(self.stage, MoveStage::Sending | MoveStage::Released)
    }

    /// How the names of its temporary snapshots start.
    pub fn snapshot_prefix(&self) -> String {
        format!("move-{:08x}-", self.ticket as u32)
    }
}

/// What a volume takes along, other than its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedVolume {
    /// Its size.
    pub size_bytes: u64,
    /// Its creation time.
    pub created: u64,
    /// Its sector sizes.
    pub sectors: SectorSizes,
    /// How hosts recognize it.
    pub identity: ScsiIdentity,
    /// Its rate limits.
    pub limits: Limits,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its hosts and groups, each with whether its access is read-only.
    pub mappings: BTreeMap<String, bool>,
    /// It reports no write cache.
    pub is_write_through: bool,
    /// It has held data.
    pub was_written: bool,
    /// Its space is reserved.
    pub is_reserved: bool,
    /// The interval, count and retention of each of its schedules.
    pub schedules: BTreeMap<String, (u64, u32, Retention)>,
    /// Its snapshots, oldest first.
    pub snapshots: Vec<MovedSnapshot>,
}

/// A snapshot of a [`MovedVolume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedSnapshot {
    /// Its name.
    pub name: String,
    /// The ID of its contents.
    pub id: u64,
    /// Its size.
    pub size_bytes: u64,
    /// The schedule that may delete it.
    pub schedule: Option<String>,
}

/// What one pool knows about a volume and its move.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveStatus {
    /// Its move, if it has one.
    pub record: Option<Move>,
    /// The volume.
    pub volume: MovedVolume,
    /// Its hosts that are logged in to the pool, or have just lost their connection.
    pub connected: BTreeSet<String>,
    /// Those that are logged in, and have found its LUN.
    pub attached: BTreeSet<String>,
}

/// A step of a move. Each can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveEdit {
    /// Starts to send the volume to this pool.
    Start(String, Secret),
    /// Takes the next temporary snapshot.
    Snapshot,
    /// The same, and pauses the volume's I/O until the move ends, or for a limited time.
    Seal,
    /// Stops serving the volume, unless it was written since the last snapshot.
    Release,
    /// Deletes the volume, which the destination serves.
    Finish,
    /// Ends a move that has not released the volume.
    Cancel,
    /// Removes a move that has failed, whatever its ticket.
    Forget,
    /// Ends a move, and serves the volume again. The destination must not do that.
    TakeBack,
    /// The same if the destination may have served the volume. That removes its mappings, because its data may be out of date.
    ForceBack,
    /// Creates the destination's volume, on standby.
    Accept(Box<(Move, MovedVolume)>),
    /// Gives that volume the source's mappings and settings, and deletes the snapshots that the source lacks.
    Update(Box<MovedVolume>),
    /// The same, and starts to serve it.
    Activate(Box<MovedVolume>),
    /// Deletes the destination's volume, unless it is served.
    Discard,
}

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
    pub fn moved_volume(
        &self,
        name: &str,
        own_wwn: String,
        sectors: SectorSizes,
    ) -> crate::PoolResult<MovedVolume> {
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
            snapshots: self.snapshots_in_order(name).map(snapshot).collect::<crate::PoolResult<_>>()?,
        })
    }
}
