//! The requests and replies of the cluster's control operations, which `ha_engine::operations` declares.
//!
//! A node is identified by its name or an alternative name in cluster.conf.

use std::net::IpAddr;

use base::NodeId;
use serde::{Deserialize, Serialize};

pub use crate::node::ConfChange as ConfigureReply;

pub use crate::fence::{DrillCheck, FenceProof, FenceRecord, VictimStatus};
pub use crate::quorum::QuorumStatus as Quorum;

/// The request for `cluster.leave`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaveRequest {
    /// Stop expecting this node's votes, regardless of the quorum policy.
    pub remove: bool,
    /// Leave even if something still uses the cluster.
    pub force: bool,
}

/// A request that names a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    /// The node's name in cluster.conf.
    pub node: String,
}

/// A request about one node or the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterQuery {
    /// The node's name in cluster.conf, or `None` for the whole cluster.
    pub node: Option<String>,
}

/// The request for `cluster.expected`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedVotesRequest {
    /// The new expected votes, including those of the quorum device.
    pub votes: u32,
}

/// The request for `cluster.votes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVotesRequest {
    /// The node to change. The default is the local node.
    #[serde(default)]
    pub node: Option<String>,
    /// The node's new votes.
    pub votes: u32,
}

/// The request for `cluster.configure`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigureRequest {
    /// The complete text of a cluster.conf.
    pub text: String,
}

/// This node's membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipState {
    /// The node is not in a view yet.
    Joining,
    /// The node is in a view.
    Member,
    /// The node is leaving.
    Leaving,
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub name: String,
    /// cman's cluster ID.
    pub id: u16,
    /// The `config_version` that this node uses.
    pub config_version: u64,
    /// The multicast address that cman would use. Nothing is sent there.
    pub multicast: String,
    /// The local node.
    pub me: NodeId,
    /// The local node's membership state.
    #[serde(rename = "way")]
    pub state: MembershipState,
    /// The epoch of the current view, or 0 before the first.
    pub generation: u64,
    /// The votes and quorum.
    pub quorum: Quorum,
    /// Whether `two_node` is set, so that the survivor of two nodes continues.
    pub two_node: bool,
    /// Whether the node was in a quorate view and still holds state from that view.
    pub has_state: bool,
    /// The names of the groups that use the cluster on this node.
    pub subsystems: Vec<String>,
    /// The quorum disk, if one is configured.
    pub disk: Option<QuorumDeviceStatus>,
    /// All configured nodes by ID, and any members that are not configured.
    pub nodes: Vec<NodeStatus>,
    /// How long a failover takes.
    pub budget: FailoverBudget,
    /// The problems that need an operator, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// The status of the quorum disk or witness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumDeviceStatus {
    /// The device that was found, or that is being searched for.
    pub device: String,
    /// Whether the device can be read and written.
    pub online: bool,
    /// The master, whose partition has the device's votes.
    #[serde(default)]
    pub master: Option<NodeId>,
    /// A description of the master, this node's score, and any problem.
    pub state: String,
}

/// A node's standing in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStanding {
    /// The node is an active member.
    Member,
    /// The node is present with stale state, and becomes active once it has discarded that state.
    Stale,
    /// The node is absent.
    #[serde(rename = "away")]
    Absent,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// `@nodeid`.
    pub id: NodeId,
    /// `@name`.
    pub name: String,
    /// `@votes`.
    pub votes: u32,
    /// Whether the node is in cluster.conf.
    pub configured: bool,
    /// The node's standing in the cluster.
    pub standing: NodeStanding,
    /// When the node joined, in seconds since 1970.
    pub joined_unix: Option<u64>,
    /// The epoch at which the node joined, or 0 if it is absent.
    pub joined_at: u64,
    /// Whether the node has been unfenced and is not being fenced.
    pub usable: bool,
    /// The names of the node's fence methods in cluster.conf.
    pub methods: Vec<String>,
    /// Whether the node has `unfence` devices that must admit it before it is used.
    pub unfence: bool,
    /// The node's addresses, and whether this node reaches it at each.
    pub paths: Vec<NodePathStatus>,
}

/// One address of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePathStatus {
    /// The IP address.
    pub address: IpAddr,
    /// Whether datagrams pass in both directions. Always true for the local node.
    #[serde(rename = "works")]
    pub is_up: bool,
    /// The round-trip time in microseconds.
    pub round_trip_us: Option<u64>,
}

/// How long the survivors need after a node has died. See [`crate::node::TimingBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverBudget {
    /// The time until the silent node is declared dead.
    pub detection_ms: u64,
    /// The time until there is a view without the node.
    pub agreement_ms: u64,
    /// The delay before fencing begins.
    pub post_fail_delay_ms: u64,
}

impl From<crate::node::TimingBudget> for FailoverBudget {
    fn from(budget: crate::node::TimingBudget) -> Self {
        let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        FailoverBudget {
            detection_ms: ms(budget.detection),
            agreement_ms: ms(budget.agreement),
            post_fail_delay_ms: ms(budget.post_fail_delay),
        }
    }
}

/// The progress of a fence drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillProgress {
    /// The number of checks that have finished or timed out.
    pub done: usize,
    /// The total number of checks.
    pub total: usize,
}

/// Fencing as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceDomain {
    /// The members of the group `fence`, sorted by ID.
    pub members: Vec<NodeId>,
    /// Whether the view is quorate, so that this partition may fence.
    pub quorate: bool,
    /// The nodes that still have to be fenced.
    pub victims: Vec<VictimStatus>,
    /// The bounded fence history, oldest first.
    pub history: Vec<FenceRecord>,
}
