//! The data of quorum.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
pub use base::cluster::Case;
use serde::{Deserialize, Serialize};

/// Who votes, agreed by a quorate view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// Grows with each quorate view.
    pub generation: u64,
    /// Votes of each node that counts.
    pub votes: BTreeMap<NodeId, u32>,
    /// Votes of the quorum device; 0 where there is none.
    pub device: u32,
    /// Expected votes where somebody set them, device included.
    pub expected: Option<u32>,
    /// Nodes of the configuration whose votes do not count: fenced, or gone by their own wish.
    pub out: BTreeSet<NodeId>,
}

impl Voters {
    /// Whether the node's votes were taken out.
    pub(crate) fn excludes(&self, node: NodeId) -> bool {
        self.out.contains(&node) && !self.votes.contains_key(&node)
    }
}

/// `cman_tool expected -e`: only who is here is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByHand {
    /// Expected votes: at least those that were here.
    pub expected: u32,
    /// It was said where there was no quorum, so that it decides whether there is. Elsewhere it only says who votes from the
    /// next view on: the nodes that it was said to may lose each other before that.
    pub decides: bool,
}

/// What a node knows of voters, on stable storage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// Those of the last quorate view that is known to have been there.
    pub settled: Voters,
    /// Those of later ones that were accepted, and may have been.
    pub attempts: Vec<Voters>,
    /// Expected votes that somebody set by hand, until the next quorate view.
    pub by_hand: Option<ByHand>,
    /// Nodes that know nothing, where others do: they are new, or have lost what they had stored, and cannot say what they took
    /// part in, until there is quorum again.
    pub forgot: BTreeSet<NodeId>,
}

/// How votes are counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Votes of all configured nodes.
    pub votes: BTreeMap<NodeId, u32>,
    /// Votes of the quorum device; 0 where there is none.
    pub device: u32,
    /// `expected_votes`, where it is given and other than the sum.
    pub expected: Option<u32>,
    /// Two nodes without a device: the survivor goes on once it has fenced the other one.
    pub two_node: bool,
    /// After all nodes were off, quorum needs all of them once, or somebody who says that the others are off.
    pub wait_for_all: bool,
    /// Half of the votes are enough for the side with the lowest voter.
    pub auto_tie_breaker: bool,
    /// Votes of nodes that were fenced or left cleanly are not expected any more.
    pub lower: bool,
}

/// What follows for a view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruling {
    /// It may go on.
    pub quorate: bool,
    /// It may not go on yet, but may fence who is missing.
    pub may_fence: bool,
    /// It just started, and may go on since who is missing is proven harmless. That one may have been in later views than anybody
    /// here knows of.
    pub outlives: bool,
    /// What all of its members know from then on.
    pub knowledge: Vec<u8>,
}

/// As cman_tool shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// This side may go on.
    pub quorate: bool,
    /// Expected votes, device included.
    pub expected: u32,
    /// Votes of the device, where one is configured; 0 while it votes for nobody here.
    pub device: Option<u32>,
    /// Votes present, device included.
    pub total: u32,
    /// Votes that are needed.
    pub quorum: u32,
    /// In words: why there is quorum, or why not, and what would bring it.
    pub why: String,
}
