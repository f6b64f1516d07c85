//! The data types for quorum.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
pub use base::cluster::QuorumInput;
use serde::{Deserialize, Serialize};

/// The set of voters, as agreed by a quorate view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// Increases with each quorate view.
    pub generation: u64,
    /// The votes of each node that counts.
    pub votes: BTreeMap<NodeId, u32>,
    /// The quorum device's votes, or 0 if there is no device.
    pub device: u32,
    /// The expected votes, including the device's, if they were set explicitly.
    pub expected: Option<u32>,
    /// The configured nodes whose votes do not count, because they were fenced or left voluntarily.
    #[serde(rename = "out")]
    pub excluded: BTreeSet<NodeId>,
}

impl Voters {
    /// Whether the node's votes were removed from the count.
    pub(crate) fn excludes(&self, node: NodeId) -> bool {
        self.excluded.contains(&node) && !self.votes.contains_key(&node)
    }
}

/// A manual override from `cman_tool expected -e`, after which only the present nodes are expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedOverride {
    /// The expected votes. They are never fewer than the votes that were present when the override was set.
    pub expected: u32,
    /// Whether the override was set while the partition had no quorum. Such an override takes effect immediately. If the partition had
    /// quorum, the override does not take effect until the next view, because the nodes that received it may lose contact with each
    /// other before then.
    #[serde(rename = "decides")]
    pub decides_quorum: bool,
}

/// A node's persisted knowledge of the voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterHistory {
    /// The voters of the last quorate view that is known to have been installed.
    #[serde(rename = "settled")]
    pub installed: Voters,
    /// The voters of later views that were accepted and may have been installed.
    pub attempts: Vec<Voters>,
    /// The manual override of the expected votes, which lasts until the next quorate view.
    #[serde(rename = "by_hand")]
    pub manual_override: Option<ExpectedOverride>,
    /// The nodes that have no stored state, in a cluster where other nodes do. Such a node is new or has lost its storage. Until there
    /// is quorum again, it cannot report which views it took part in.
    #[serde(rename = "forgot")]
    pub stateless_nodes: BTreeSet<NodeId>,
}

impl VoterHistory {
    pub(crate) fn latest_generation(&self) -> u64 {
        self.attempts.iter().map(|voters| voters.generation).fold(self.installed.generation, u64::max)
    }
}

/// The configured rules for counting votes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumRules {
    /// The votes of all configured nodes.
    pub votes: BTreeMap<NodeId, u32>,
    /// The quorum device's votes, or 0 if there is no device.
    pub device: u32,
    /// `expected_votes`, if it is configured and differs from the sum.
    pub expected: Option<u32>,
    /// Whether this is a two-node cluster without a quorum device, in which the survivor continues once it has fenced its peer.
    pub two_node: bool,
    /// Whether the first quorum after a full shutdown requires all nodes to be present, or an operator's confirmation that the
    /// missing ones are off.
    pub wait_for_all: bool,
    /// Whether exactly half of the votes suffice for the partition that has the lowest voter.
    pub auto_tie_breaker: bool,
    /// Whether the votes of nodes that were fenced or left cleanly are no longer expected.
    pub lower_after_fence: bool,
}

/// The quorum decision for a view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumDecision {
    /// Whether the view has quorum.
    pub quorate: bool,
    /// Whether the view may fence the missing nodes, even if it has no quorum yet.
    pub may_fence: bool,
    /// Whether the view's only member has just started, and is quorate because the missing node was fenced or left cleanly. That
    /// node may have been in later views than any member knows of.
    pub outlives_fenced_peers: bool,
    /// The encoded state that all members of the view adopt.
    pub encoded_state: Vec<u8>,
}

/// The quorum status, as cman_tool shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumStatus {
    /// Whether this partition has quorum.
    pub quorate: bool,
    /// The expected votes, including the device's.
    pub expected: u32,
    /// The device's votes, if one is configured. The value is 0 while this partition does not hold it.
    pub device: Option<u32>,
    /// The votes present, including the device's.
    pub total: u32,
    /// The votes needed for quorum.
    pub quorum: u32,
    /// A description of why there is or is not quorum, and what would restore it.
    #[serde(rename = "why")]
    pub reason: String,
}
