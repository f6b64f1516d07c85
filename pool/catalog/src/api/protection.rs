//! The requests and replies for the trash, locks, protection groups, imports and moves. All times are in Unix seconds.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::NAME_PATTERN;

/// A deleted volume or snapshot that can be restored.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TrashView {
    /// Its pool.
    pub pool: String,
    /// Its number in the pool's trash. A later deletion has a higher one.
    pub id: u64,
    /// The volume, or the snapshot's volume.
    pub volume: String,
    /// The snapshot's name, or null for a volume.
    pub snapshot: Option<String>,
    /// The number of snapshots that were deleted with the volume.
    pub snapshots: u64,
    /// Its size.
    pub size_bytes: u64,
    /// When it was deleted, in Unix seconds.
    pub deleted: u64,
    /// When it is purged, in Unix seconds. The pool purges it earlier if it needs the space.
    pub expires: u64,
    /// The WWN that the volume has kept from the source of its import.
    pub imported_wwn: Option<String>,
}

impl TrashView {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub fn name(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", self.volume),
            None => self.volume.clone(),
        }
    }
}

/// How a deleted volume or snapshot is restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Undeletion {
    /// Its name, instead of the one that it had.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: Option<String>,
}

/// A snapshot's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotLock {
    /// The Unix time at which it ends, within the next 10 years. It cannot be moved to an earlier time.
    pub until: u64,
}

/// New contents for a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CloneRefresh {
    /// A snapshot of the volume from which it was cloned.
    #[schemars(pattern(NAME_PATTERN))]
    pub snapshot: String,
    /// Keep the clone's current contents as a new snapshot with this name.
    #[schemars(pattern(NAME_PATTERN))]
    pub keep_as: Option<String>,
}

/// A change to a protection group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupEdit {
    /// Creates it with these volumes.
    Create(Vec<String>),
    /// Changes its volumes, and those of its followers.
    Update(GroupUpdate),
    /// Gives a schedule or mirror the group's volumes, now and after each change.
    Follow(Follower),
    /// Takes snapshots of its volumes under this name.
    Snapshot(String),
    /// Rolls all of its volumes back, or none.
    Rollback(GroupRollback),
    /// Deletes it. Its volumes, snapshots and followers remain.
    Delete,
}

/// What has the volumes of a protection group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Follower {
    /// A schedule.
    Schedule(String),
    /// The source of a mirror.
    Mirror(String),
}

/// A protection group to create.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewGroup {
    /// Its name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its volumes.
    #[schemars(length(min = 1))]
    pub volumes: Vec<String>,
}

/// Changes to the volumes of a protection group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GroupUpdate {
    /// Volumes that join.
    pub add_volumes: Vec<String>,
    /// Volumes that leave. They keep their snapshots.
    pub remove_volumes: Vec<String>,
}

/// Discards everything that was written to a group's volumes since a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupRollback {
    /// The name of the snapshots.
    pub snapshot: String,
    /// Keep the current contents as new snapshots with this name.
    #[schemars(pattern(NAME_PATTERN))]
    pub keep_as: Option<String>,
}

/// A protection group.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GroupView {
    /// Its pool.
    pub pool: String,
    /// Its name.
    pub name: String,
    /// Its volumes.
    pub volumes: BTreeSet<String>,
    /// The schedules that always have its volumes.
    pub schedules: BTreeSet<String>,
    /// The mirrors that always have its volumes.
    pub mirrors: BTreeSet<String>,
    /// The snapshots that all of its volumes have from one instant, oldest first.
    pub snapshots: Vec<GroupSnapshotView>,
}

/// An instant to which a protection group can be rolled back.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct GroupSnapshotView {
    /// The name of the snapshots.
    pub name: String,
    /// When they were taken, in Unix seconds.
    pub created: u64,
}

/// The condition of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImportState {
    /// It reads the source.
    Copying,
    /// It reads the source again, and compares the copy with it.
    Verifying,
    /// It was interrupted, and continues once the cause is gone.
    Waiting,
    /// It has ended, and its space is free again. The volume of a live import remains, but may have wrong data.
    Failed,
}

/// An import that has not succeeded yet.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ImportView {
    /// Its pool.
    pub pool: String,
    /// The volume that it creates.
    pub volume: String,
    /// Its source.
    pub source: String,
    /// The source's format.
    pub format: String,
    /// The WWN that its volume keeps.
    pub wwn: Option<String>,
    /// Whether its volume can be used already.
    pub live: bool,
    /// Its condition.
    pub state: ImportState,
    /// How much of the source it has copied, or verified.
    pub position: u64,
    /// The size of the volume.
    pub size_bytes: u64,
    /// Why it waits or has failed.
    pub error: Option<String>,
}

/// A volume's move to another pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMove {
    /// The other pool.
    #[schemars(pattern(crate::names::NAME_PATTERN))]
    pub to: String,
    /// Allow a move from an encrypted pool to one that is not.
    #[serde(default)]
    pub decrypt: bool,
}

/// The condition of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    /// This pool serves the volume, and sends it.
    Copying,
    /// This pool hands the volume over.
    Switching,
    /// It was interrupted, and continues once the cause is gone.
    Waiting,
    /// It has ended, and the volume has stayed in this pool.
    Failed,
    /// This pool receives the volume. The other one reports the progress.
    Receiving,
}

/// One pool's part in a move that has not succeeded yet.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MoveView {
    /// The pool that reports it.
    pub pool: String,
    /// The volume.
    pub volume: String,
    /// The pool that the volume leaves.
    pub from: String,
    /// The pool to which it moves.
    pub to: String,
    /// Its condition.
    pub state: MoveState,
    /// How far the current pass over the volume and its snapshots has come.
    pub position: u64,
    /// Where that pass ends.
    pub size_bytes: u64,
    /// Why it waits or has failed.
    pub error: Option<String>,
}

/// What keeps a volume from being snapshotted, resized or deleted for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeTransfer {
    /// It reads what it lacks from the source of its import.
    Importing,
    /// It is being moved to another pool.
    Leaving,
    /// It is being moved from another pool, which still serves its data.
    Arriving,
}
