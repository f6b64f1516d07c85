//! What nodes ask of each other.

use ha_node::group::MESSAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::Refused;

/// Version of the messages, their first byte. A later one may be sent once all members are known to read it.
pub const VERSION: u8 = 1;

/// What all nodes are to do. New kinds come at the end; a node that does not know one says so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Requests for these volumes of a group wait until [`Task::Reload`]: their UUIDs; none: all of them.
    Suspend {
        /// The group's UUID.
        group: String,
        /// See there.
        volumes: Vec<String>,
    },
    /// The group's volumes are what the disks say.
    Reload {
        /// The group's UUID.
        group: String,
    },
    /// Volumes of a group, by name, become devices of every node.
    Activate {
        /// The group's name.
        group: String,
        /// See there.
        volumes: Vec<String>,
    },
    /// They are taken away from every node; none: all of the group's.
    Deactivate {
        /// The group's name.
        group: String,
        /// See there.
        volumes: Vec<String>,
    },
    /// A step of a backup or a restore.
    Copy {
        /// The volume's UUID.
        volume: String,
        /// See there.
        step: Step,
    },
}

/// What a node does for the one that copies a volume out or in. Snapshots have random numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// It gets ready for a snapshot. Where the volume is not active, it only sees to it that this stays so.
    Prepare {
        /// The snapshot.
        id: u64,
        /// The name of the LV for what is overwritten; none: nothing may be.
        room: Option<String>,
        /// The nodes that have an area there, in this order.
        nodes: Vec<u32>,
        /// A file system on the volume is no reason to refuse: it is frozen, or is not meant to be.
        may_be_mounted: bool,
    },
    /// The volume waits on all nodes: what it has now is kept.
    Begin(u64),
    /// It says whether all was kept until now. What lies before `done` is needed no more.
    Check {
        /// The snapshot.
        id: u64,
        /// Bytes that are copied.
        done: u64,
    },
    /// The snapshot is over.
    End(u64),
    /// It says who uses the volume.
    Unused,
    /// It takes the volume out of use until [`Step::Return`].
    Lend,
    /// It has the volume as before.
    Return,
}

/// What is sent to the group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// `start` and `number` name the question among all of its node's.
    Ask { start: u64, number: u64, task: Vec<u8> },
    /// The answer of a node to the question of another one; none: it is done.
    Answer { to: u32, start: u64, number: u64, trouble: Option<String> },
}

impl Task {
    /// Whether it is done without waiting for a change of volumes that is under way on the node: that may wait for the same of others.
    pub fn is_prompt(&self) -> bool {
        matches!(self, Task::Suspend { .. } | Task::Copy { step: Step::Begin(_) | Step::Check { .. }, .. })
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Refused> {
        postcard::to_stdvec(self).map_err(|_| Refused::TooLong)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Task> {
        postcard::from_bytes(bytes).ok()
    }
}

impl Message {
    pub(crate) fn encode(&self) -> Result<Vec<u8>, Refused> {
        let bytes = postcard::to_extend(self, vec![VERSION]).map_err(|_| Refused::TooLong)?;
        if bytes.len() > MESSAGE_BYTES_MAX { Err(Refused::TooLong) } else { Ok(bytes) }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
        let (&version, rest) = bytes.split_first()?;
        if version == VERSION { postcard::from_bytes(rest).ok() } else { None }
    }
}
