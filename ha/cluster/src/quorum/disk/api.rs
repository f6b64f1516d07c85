//! The inputs and outputs of the quorum disk state machine.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};
use ha_conf::Quorumd;
use ha_conf::qdisk::Layout;
use serde::{Deserialize, Serialize};

/// The context that every call receives.
#[derive(Clone, Copy, Debug)]
pub struct Cx {
    /// The current monotonic time.
    pub now: Mono,
    /// The wall-clock time in seconds since 1970. It is written to the slot for operators, and to detect stale slots that
    /// reappear.
    pub unix: u64,
}

/// The configuration of the quorum disk state machine.
#[derive(Clone, Debug)]
pub struct DiskConfig {
    /// The local node.
    pub me: NodeId,
    /// The local node's incarnation.
    pub incarnation: Incarnation,
    /// The on-disk layout.
    pub layout: Layout,
    /// The creation time from the disk's header. Records from before the disk was last initialized are ignored.
    pub disk_created_s: u64,
    /// The `quorumd` section of cluster.conf.
    pub settings: Quorumd,
    /// The [`LocalPartition::handover`] to assume for masters that do not publish theirs.
    pub handover: Duration,
}

/// This node's partition of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalPartition {
    /// The members of the node's view, and their incarnations.
    pub members: BTreeMap<NodeId, Incarnation>,
    /// Whether the partition would be quorate with the disk's votes. Only such a partition bids for them.
    pub enough: bool,
    /// The longest time for which the other members continue after this node has released the disk or fallen silent. The next
    /// master waits this long, regardless of the timers in its own cluster.conf.
    pub handover: Duration,
}

/// An action for the driver to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QdiskOutput {
    /// Read from the disk, then call `read_done`. No other I/O is requested until then.
    Read {
        /// The byte offset. Like the length, it is a multiple of the sector size.
        offset: u64,
        /// The length in bytes.
        bytes: usize,
    },
    /// Write to stable storage, then call `write_done`. No other I/O is requested until then.
    Write {
        /// The byte offset. Like the length, it is a multiple of the sector size.
        offset: u64,
        /// The data to write.
        data: Vec<u8>,
    },
    /// This node holds the disk until the given time on its own clock. The output is repeated for each renewal.
    VoteHeld {
        /// The time at which the lease expires unconditionally.
        until: Mono,
        /// The latest record that this holder or earlier ones have stored on the disk.
        memory: Vec<u8>,
    },
    /// This node no longer holds the disk. Call `confirm_release` once nothing on this node relies on the disk's votes. The other
    /// nodes are told only after that.
    ReleaseVote {
        /// A human-readable reason.
        reason: String,
    },
    /// The record passed to `store_record` is on the disk, and this node held the disk throughout.
    RecordStored(u64),
    /// This member of the partition has stopped writing, and must be fenced (`allow_kill`).
    Kill(NodeId),
    /// A log line in qdiskd's wording.
    Log(String),
    /// The other nodes have been told that this node has stopped. There is nothing left to do.
    Ended,
}

/// The quorum disk's status, for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// Whether the disk can be read and written.
    pub online: bool,
    /// This node's state, by its qdiskd name.
    pub state: String,
    /// The master, whose partition has the votes.
    pub master: Option<NodeId>,
    /// This node's score.
    pub score: u32,
    /// The sum of all heuristics' scores.
    pub score_max: u32,
    /// The score that a master needs.
    pub score_needed: u32,
    /// The nodes that write to the disk, sorted by ID.
    pub nodes: Vec<NodeId>,
    /// A description of why this node is or is not the master.
    #[serde(rename = "why")]
    pub reason: String,
}
