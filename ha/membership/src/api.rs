//! What passes between the machine and the node that drives it.

use std::time::Duration;

pub use base::cluster::{Case, Member, Standing, View};
use base::{Epoch, Incarnation, Mono, NodeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::change::EPOCH_MAX;
use crate::wire::{decode_views, encode_views};

/// Bytes of one broadcast at most.
pub const BROADCAST_BYTES_MAX: usize = 256 * 1024;
/// Broadcasts of one node that are not delivered yet.
pub const PENDING_MAX: usize = 4096;
/// Bytes of the name of a group.
pub const GROUP_BYTES_MAX: usize = 128;

/// Who decides which side of a partition may go on (ha/quorum). What it knows travels with each change of views: it is
/// opaque here.
pub trait Judge {
    /// What this node knows, from stable storage on.
    fn knowledge(&self) -> Vec<u8>;

    /// At the proposer: whether a view would be quorate.
    fn judge(&mut self, case: &Case<'_>) -> Verdict;

    /// The view may come to be: from now on this node knows `knowledge`. It is on stable storage before anybody acts on it.
    fn learn(&mut self, knowledge: &[u8]);

    /// The view is there.
    fn installed(&mut self, view: &View);

    /// The view that this node judged last is one of it alone, which may go on since everybody else was proven harmless. They may
    /// have been in later views than it knows of.
    fn outlives(&self) -> bool {
        false
    }
}

/// What a [`Judge`] says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The view may go on.
    pub quorate: bool,
    /// What all of its members shall know.
    pub knowledge: Vec<u8>,
}

/// What every call gets from outside.
pub struct Cx<'a> {
    /// Now.
    pub now: Mono,
    /// Who decides about quorum.
    pub judge: &'a mut dyn Judge,
}

/// How the machine is set up.
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// This node.
    pub me: NodeId,
    /// Its present life.
    pub incarnation: Incarnation,
    /// Its votes: where not everybody reaches everybody, the heavier part stays together.
    pub weight: u32,
    /// What is on stable storage.
    pub stored: Stored,
    /// How long a round of agreement may take before it is begun anew without those who did not answer (Totem's
    /// `consensus`).
    pub consensus: Duration,
    /// How long a round waits for a member's stable storage. One that takes longer stays out until it answers.
    pub storing: Duration,
    /// How long a change is waited for to be complete before views are changed: several nodes that are lost, or come,
    /// within this time make one change.
    pub settle: Duration,
    /// How far apart two nodes may notice that a third one is lost.
    pub spread: Duration,
    /// How long a node may be silent until it counts as lost.
    pub silence: Duration,
    /// How long nodes that just started wait for others before they form a view.
    pub join: Duration,
    /// How many there are: when all of them are here, nobody is waited for.
    pub nodes: usize,
}

/// What goes on stable storage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The greatest epoch that was promised.
    pub epoch: Epoch,
    /// What the judge knows.
    pub knowledge: Vec<u8>,
    /// Quorate views that this node saw and others may go by, encoded: a node that holds the state of an earlier one learns
    /// from it that it is stale, also after a restart.
    pub views: Vec<u8>,
}

impl Stored {
    /// Whether a node wrote this.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let views = self.views.is_empty() || !decode_views(&self.views).is_empty() || self.views == [0];
        views && self.epoch.0 < EPOCH_MAX
    }

    /// Whether the node has never seen a quorate view: it is new, or was reinstalled.
    #[must_use]
    pub fn is_new(&self) -> bool {
        decode_views(&self.views).is_empty()
    }

    /// Without the older half of its views; false where there is one at most. For a place that is too small for all.
    pub fn forget_views(&mut self) -> bool {
        let mut views = decode_views(&self.views);
        let half = views.len() / 2;
        views.drain(..half);
        self.views = encode_views(&views);
        half > 0
    }
}

/// What the node does next, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send this to the peer over its link. Where the link is down it is lost, and the machine hears of that.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        bytes: Bytes,
    },
    /// Put this on stable storage in place of what was there, then call `persisted` with the number. What depends on it
    /// waits.
    Persist {
        /// Comes back.
        number: u64,
        /// What.
        stored: Stored,
    },
    /// The present view is about to be replaced: nothing is delivered until the next one, and nobody may begin anything
    /// that needs the quorum.
    Interrupted,
    /// A new view is installed. Everything delivered before belongs to the one before.
    View {
        /// Which.
        view: View,
        /// How many entries the log had before it.
        place: u64,
    },
    /// A message, in the total order of all quorate views.
    Deliver {
        /// Its group.
        group: String,
        /// Who sent it.
        from: NodeId,
        /// Its bytes.
        bytes: Vec<u8>,
        /// Its place in the log, the same on all nodes.
        place: u64,
    },
    /// A group has other members.
    Group {
        /// Which.
        group: String,
        /// All of them now, by id.
        members: Vec<NodeId>,
        /// Who came.
        joined: Vec<NodeId>,
        /// Who left, or was lost.
        left: Vec<NodeId>,
        /// The place in the log of what changed it, the same on all nodes; with a view, that of the last entry before.
        place: u64,
    },
    /// A line for the log, in the words that operators know (`[TOTEM] entering GATHER state`).
    Log(String),
}

/// Why a message was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BroadcastError {
    /// Too many of this node's messages are not delivered yet.
    #[error("{PENDING_MAX} messages of this node are not delivered yet")]
    Full,
    /// Longer than a message may be.
    #[error("a message of {0} bytes is longer than {BROADCAST_BYTES_MAX}")]
    TooLong(usize),
    /// This node is not in the group.
    #[error("this node has not joined the group")]
    NotJoined,
}
