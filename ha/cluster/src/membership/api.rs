//! The inputs and outputs of the membership state machine.

use std::collections::BTreeSet;
use std::time::Duration;

pub use base::cluster::{Member, MemberStanding, QuorumInput, View};
use base::{Epoch, Incarnation, Mono, NodeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::membership::wire::{decode_views, encode_views};

/// The maximum size of a broadcast.
pub const BROADCAST_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of one node's undelivered broadcasts.
pub const PENDING_MAX: usize = 4096;
/// The maximum length of a group name in bytes.
pub const GROUP_BYTES_MAX: usize = 128;
/// No node ever promises an epoch this high, so a stored one indicates corruption.
const EPOCH_MAX: u64 = 1 << 62;

/// Decides which partition may continue (see ha/cluster/src/quorum). Its state, which is opaque to `crate::membership`, is exchanged in every view
/// change.
pub trait QuorumPolicy {
    /// Returns this node's encoded quorum state, which initially comes from stable storage.
    fn encoded_state(&self) -> Vec<u8>;

    /// Decides on the proposer whether a view would be quorate.
    fn evaluate(&mut self, input: &QuorumInput<'_>) -> QuorumVerdict;

    /// Adopts the quorum state of an accepted view, because that view may be installed. The state is persisted before any node acts
    /// on it.
    fn adopt_state(&mut self, state: &[u8]);

    /// Reports that the view has been installed.
    fn installed(&mut self, view: &View);

    /// Whether the last evaluated view contains only this node, and may continue because all other nodes are proven fenced. The fenced
    /// nodes may have been in later views that this node does not know of.
    fn outlives_fenced_peers(&self) -> bool {
        false
    }
}

/// The decision of a [`QuorumPolicy`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumVerdict {
    /// Whether the view has quorum.
    pub quorate: bool,
    /// The quorum state that all members of the view adopt.
    #[serde(rename = "knowledge")]
    pub encoded_state: Vec<u8>,
}

/// The context that every call receives.
pub struct Cx<'a> {
    /// The current monotonic time.
    pub now: Mono,
    /// The quorum logic.
    pub judge: &'a mut dyn QuorumPolicy,
}

/// The configuration of the membership state machine.
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// The local node.
    pub me: NodeId,
    /// The local node's incarnation.
    pub incarnation: Incarnation,
    /// The local node's votes. If connectivity is only partial, the set of nodes with more votes stays together.
    pub votes: u32,
    /// The state read from stable storage.
    pub stored: PersistedMembership,
    /// The timeout for a round of agreement, after which it restarts without the nodes that did not reply (Totem's `consensus`).
    pub consensus: Duration,
    /// How long a round waits for a member's stable storage. A member that takes longer is excluded until it replies.
    pub persist_timeout: Duration,
    /// How long connectivity may settle before a view change. Nodes that fail or join within this time cause a single change.
    pub settle_delay: Duration,
    /// The maximum difference between the times at which two nodes notice that a third is lost.
    pub detection_skew: Duration,
    /// How long a node may be silent before it is declared dead.
    pub silence: Duration,
    /// How long newly started nodes wait for others before they form a view.
    pub join: Duration,
    /// The number of configured nodes. Once all are present, the `join` wait ends early.
    pub nodes: usize,
}

/// The state that is persisted on stable storage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedMembership {
    /// The highest epoch that the node has promised.
    pub epoch: Epoch,
    /// The judge's encoded state.
    #[serde(rename = "knowledge")]
    pub quorum_state: Vec<u8>,
    /// The encoded quorate views that this node has seen and that other nodes may depend on. They survive a restart of this node. A
    /// node that holds the state of an earlier view learns from them that its state is stale.
    pub views: Vec<u8>,
}

impl PersistedMembership {
    /// Whether this is a valid state that a node could have written.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let are_views_valid =
            self.views.is_empty() || !decode_views(&self.views).is_empty() || self.views == [0];
        are_views_valid && self.epoch.0 < EPOCH_MAX
    }

    /// Whether the node has never seen a quorate view: it is new, or was reinstalled.
    #[must_use]
    pub fn is_new(&self) -> bool {
        decode_views(&self.views).is_empty()
    }

    /// Drops the older half of the views, for storage that is too small for all of them. Returns false if there is at most one.
    pub fn drop_oldest_views(&mut self) -> bool {
        let mut views = decode_views(&self.views);
        let half = views.len() / 2;
        views.drain(..half);
        self.views = encode_views(&views);
        half > 0
    }
}

/// An action for the node to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipOutput {
    /// Send a message over the peer's link. If the link is down, the message is lost, and the node reports the link failure with
    /// `peer_down`.
    Send {
        /// The recipient.
        to: NodeId,
        /// The encoded message.
        bytes: Bytes,
    },
    /// Replace the state on stable storage, then call `persisted` with the number. Dependent work waits until then.
    Persist {
        /// The number to pass to `persisted`.
        number: u64,
        /// The state to write.
        stored: PersistedMembership,
    },
    /// The current view is about to be replaced. Nothing is delivered until the next view, and nothing that needs quorum may
    /// start.
    Interrupted,
    /// A new view is installed. Everything delivered earlier belongs to the previous view.
    View {
        /// The new view.
        view: View,
        /// The number of log entries before the view.
        position: u64,
        /// The nodes that joined without state, in this quorate view or in one that this node accepted but did not install.
        fresh: BTreeSet<NodeId>,
    },
    /// A delivered message, in the total order across all quorate views.
    Deliver {
        /// The message's group.
        group: String,
        /// The sender.
        from: NodeId,
        /// The message's content.
        bytes: Vec<u8>,
        /// The message's position in the log, which is the same on all nodes.
        position: u64,
    },
    /// A group's membership has changed.
    Group {
        /// The group's name.
        group: String,
        /// The current members, sorted by ID.
        members: Vec<NodeId>,
        /// The nodes that joined.
        joined: Vec<NodeId>,
        /// The nodes that left or were lost.
        left: Vec<NodeId>,
        /// The log position of the change, which is the same on all nodes. For a view change, this is the position of the last
        /// entry before it.
        position: u64,
    },
    /// A log line in the wording that operators know, such as `[TOTEM] entering GATHER state`.
    Log(String),
}

/// Why a broadcast was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BroadcastError {
    /// Too many of this node's messages are undelivered.
    #[error("this node already has {PENDING_MAX} undelivered messages")]
    Full,
    /// The message exceeds the maximum size.
    #[error("message of {0} bytes exceeds the limit of {BROADCAST_BYTES_MAX}")]
    TooLong(usize),
    /// This node is not in the group.
    #[error("this node has not joined the group")]
    NotJoined,
}
