//! The messages that nodes exchange.

use ha_cluster::node::group::MESSAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::cluster::BroadcastError;

/// The protocol version, which is the first byte of each message. A later version may be sent once all members are known to
/// support it.
pub const VERSION: u8 = 1;

/// A task for all nodes. Add new variants at the end. A node replies with an error to a variant that it does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeTask {
    /// Suspend I/O on volumes of a VG until the next `Reload`.
    Suspend {
        /// The VG's UUID.
        group: String,
        /// The UUIDs of the volumes. Empty means all volumes.
        volumes: Vec<String>,
    },
    /// Reload the VG's tables from the on-disk metadata.
    Reload {
        /// The VG's UUID.
        group: String,
    },
    /// Activate volumes of a VG on every node.
    Activate {
        /// The VG's name.
        group: String,
        /// The names of the volumes.
        volumes: Vec<String>,
    },
    /// Deactivate volumes of a VG on every node.
    Deactivate {
        /// The VG's name.
        group: String,
        /// The names of the volumes. Empty means all volumes.
        volumes: Vec<String>,
    },
    /// A step of a backup or a restore.
    Copy {
        /// The volume's UUID.
        volume: String,
        /// The step to run.
        step: BackupStep,
    },
    /// Do nothing, and succeed. A node of release 0.4 sends this before it creates such a volume, and refuses
    /// the change if a member replies with an error.
    CheckSupport(VolumeFeature),
}

/// A kind of volume that [`VolumeTask::CheckSupport`] asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeFeature {
    /// The `mirror` segment type.
    Mirror,
    /// The `raid10` segment type.
    Raid10,
    /// A thin volume with an external origin.
    ExternalOrigin,
}

/// A backup or restore step that each node runs on behalf of the coordinating node. Snapshot IDs are random.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupStep {
    /// Prepare for a snapshot. If the volume is inactive, the node only ensures that it stays inactive.
    Prepare {
        /// The snapshot ID.
        id: u64,
        /// The name of the LV that stores overwritten data. If `None`, no data may be overwritten.
        cow_store: Option<String>,
        /// The nodes that have an area in that LV, in the order of their areas.
        nodes: Vec<u32>,
        /// Accept a mounted file system on the volume, because it is frozen or the user asked for no freeze.
        may_be_mounted: bool,
    },
    /// Start the snapshot. The volume is suspended on all nodes, and its current contents are preserved.
    Begin(u64),
    /// Report whether the snapshot is still valid. The first `done` bytes of the volume no longer have to be preserved.
    Check {
        /// The snapshot ID.
        id: u64,
        /// The number of bytes copied so far.
        done: u64,
    },
    /// End the snapshot.
    End(u64),
    /// Fail if the volume is in use, and name its user.
    Unused,
    /// Take the volume out of use until [`BackupStep::ReturnToService`].
    TakeOffline,
    /// Return the volume to its previous state.
    ReturnToService,
}

/// A message to the process group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum BroadcastMessage {
    /// A request. `incarnation` and `number` identify it among the sender's requests.
    Request { incarnation: u64, number: u64, task: Vec<u8> },
    /// A reply to a request from node `to`. `error` is `None` on success.
    Reply { to: u32, incarnation: u64, number: u64, error: Option<String> },
}

impl VolumeTask {
    /// Whether the task must run without waiting for a volume change that is in progress on this node. Waiting could deadlock, because
    /// the local change may itself be waiting for other nodes to run the same kind of task.
    pub fn bypasses_change_lock(&self) -> bool {
        matches!(
            self,
            VolumeTask::Suspend { .. }
                | VolumeTask::Copy { step: BackupStep::Begin(_) | BackupStep::Check { .. }, .. }
        )
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, BroadcastError> {
        postcard::to_stdvec(self).map_err(|_| BroadcastError::TooLong)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<VolumeTask> {
        postcard::from_bytes(bytes).ok()
    }
}

impl BroadcastMessage {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, BroadcastError> {
        let bytes = postcard::to_extend(self, vec![VERSION]).map_err(|_| BroadcastError::TooLong)?;
        if bytes.len() > MESSAGE_BYTES_MAX { Err(BroadcastError::TooLong) } else { Ok(bytes) }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<BroadcastMessage> {
        let (&version, rest) = bytes.split_first()?;
        if version == VERSION { postcard::from_bytes(rest).ok() } else { None }
    }
}
