//! Asynchronous mirrors. Each site has a record, and the site that created the volumes makes all connections.
//!
//! ```text
//!   first site:   Source ───────────────────────── failback ─▶ FailingBack ─ commits the final copy ─▶ Source
//!   second site:  Destination ─ promote ─▶ Promoted ─ unmapped; takes the final copy ─▶ HandingBack ─ confirmed ─▶ Destination
//! ```
//!
//! Invariants, which pool/store's simulation checks:
//! 1. A receiver's volumes always hold one complete copy, and cannot be mapped. A stream goes to hidden devices until one commit.
//! 2. Both sites share a copy, because the sender keeps its `base` until the receiver is known to have `pending`.
//! 3. A destination's history advances only with its own clock, so no request can shorten it.
//! 4. The second site sends data only between a promotion and the end of the failback.
//! 5. A volume that joins later belongs to the copies whose snapshots it has. It is sent whole, until the shared copy includes it.
//! 6. A volume leaves the destination's mirror with the first copy that lacks it, and keeps its retained copies.
//!    Each stream builds on the newest copy of at least one volume, which proves that the sites have not diverged.

mod settings;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
pub use settings::{
    DEFAULT_PORT, IncomingSettings, MirrorSettings, MirrorUrl, OutgoingSettings, key_bytes, new_key,
};

pub use crate::mirror_role::MirrorRole;
use crate::stream::{Completion, StreamHeader, TransferScope};
use crate::{ErrorKind, PoolResult, Secret};

/// The maximum number of mirrors in a pool, and also of unfinished restores.
pub const MIRRORS_MAX: usize = 64;
/// Starts the names of a mirror's snapshots.
pub(crate) const COPY_PREFIX: &str = "mirror-";

/// Snapshots of all of a mirror's volumes from one instant. Times are in Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorCopy {
    /// The name of the snapshots.
    pub name: String,
    /// When they were taken.
    pub taken: u64,
    /// When this site stored them.
    pub stored: u64,
}

/// One site's record of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// What this site does.
    pub role: MirrorRole,
    /// The key that both sites have.
    pub key: Secret,
    /// The administrator's settings.
    pub settings: MirrorSettings,
    /// The volumes, by their names at the first site. A receiver has none before its first copy.
    pub volumes: BTreeSet<String>,
    /// The age from which the last copy is reported as too old.
    pub max_age_seconds: u64,
    /// The creation time, in Unix seconds.
    pub created: u64,
    /// The last copy that both sites have.
    pub base: Option<MirrorCopy>,
    /// A newer copy that this site is sending.
    pub pending: Option<MirrorCopy>,
    /// The copies that a destination retains, oldest first.
    pub history: Vec<MirrorCopy>,
}

impl Mirror {
    /// The copies that a stream may start from, oldest first.
    pub fn copies(&self) -> impl Iterator<Item = &MirrorCopy> {
        self.base.iter().chain(&self.pending)
    }

    /// This site's name for a volume.
    pub fn local_name(&self, volume: &str) -> String {
        match &self.settings {
            MirrorSettings::Incoming(settings) => format!("{}{volume}", settings.prefix),
            MirrorSettings::Outgoing(_) => volume.to_owned(),
        }
    }

    /// This site's names for the volumes.
    pub fn local_volumes(&self) -> BTreeSet<String> {
        self.volumes.iter().map(|volume| self.local_name(volume)).collect()
    }
}

/// Where a stream is received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Receiver {
    /// A mirror.
    Mirror(String),
    /// The volume of a restore.
    Restore(String),
    /// The volume of an import.
    Import(String),
    /// The volume of a move.
    Move(String),
}

impl TransferScope {
    /// Where this transfer may write.
    pub fn receiver(&self) -> PoolResult<Receiver> {
        match self {
            TransferScope::Mirror(name, _) => Ok(Receiver::Mirror(name.clone())),
            TransferScope::Restore { volume, .. } => Ok(Receiver::Restore(volume.clone())),
            TransferScope::Import(volume) => Ok(Receiver::Import(volume.clone())),
            TransferScope::Move(volume, _) => Ok(Receiver::Move(volume.clone())),
            TransferScope::Backup { .. } | TransferScope::Export { .. } => {
                Err(ErrorKind::Forbidden.error("a backup or export cannot write"))
            }
        }
    }
}

/// A stream that has been received in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialStream {
    /// What it contains.
    pub header: StreamHeader,
    /// The hidden device of each volume. A live import has none.
    pub devices: Vec<u32>,
    /// Everything before this position is on stable storage.
    pub position: u64,
}

/// An administrator's change to a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MirrorEdit {
    /// Creates the source's record for these volumes, or replaces its key and settings. It can gain volumes, but not lose any.
    Create(Secret, OutgoingSettings, Vec<String>),
    /// Takes volumes out of a mirror that sends.
    Remove(Vec<String>),
    /// Creates the destination's record, or replaces its key and settings.
    Accept(Secret, IncomingSettings),
    /// Stops receiving, so that the volumes can be mapped.
    Promote,
    /// The same, even though the volumes are being handed back.
    ForcePromote,
    /// Makes the first site receive. A site that was rebuilt gets a new record.
    FailBack(Secret, OutgoingSettings),
    /// Deletes the record. The volumes and a destination's snapshots remain.
    Delete,
}

/// A change that only a transfer makes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferEdit {
    /// Takes a mirror's next copy. The flag is that of [`crate::stream::TransferRequest::Offer`].
    TakeCopy(String, bool),
    /// Records that the other site has a mirror's pending copy.
    Confirm(String),
    /// Deletes a mirror's pending copy, which the other site does not have.
    DropPending(String),
    /// Creates the hidden devices for a stream, unless a mirror can resume it.
    Begin(TransferScope, StreamHeader),
    /// Records a durable position, and the digest up to there.
    Checkpoint(Receiver, u64, u32),
    /// Replaces the volumes with the hidden devices, which must be durable.
    Commit(TransferScope, Completion),
    /// Deletes the hidden devices.
    Abort(Receiver),
    /// Completes a live import, and records that its source has changed.
    CommitChangedImport(String),
    /// Deletes the hidden device of an import, and records this error.
    FailImport(String, String),
    /// Ends the move of a volume that has stayed here, and records this error.
    FailMove(String, String),
    /// Records that a backup of a snapshot has begun or finished.
    RecordBackup {
        /// The snapshot's volume.
        volume: String,
        /// The snapshot's name.
        snapshot: String,
        /// The backup is on stable storage.
        is_complete: bool,
    },
}
