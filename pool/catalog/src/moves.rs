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

use crate::{Limits, Retention, ScsiIdentity, Secret, SectorSizes};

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
