//! What plinthd is asked about the cluster over the control socket (common/control), and what it answers.
//!
//! | operation | question | answer |
//! |---|---|---|
//! | `cluster.join` | `{}` | `{}`: this node begins to look for the others |
//! | `cluster.leave` | [`Leave`] | `{}`, once it is out |
//! | `cluster.status` | `{}` | [`Cluster`] |
//! | `cluster.expected` | [`Votes`] | `{}` |
//! | `cluster.votes` | [`NodeVotes`] | [`Configured`], once every member has a cluster.conf with it |
//! | `cluster.kill` | [`Whom`] | `{}`: the others make the node harmless from now on |
//! | `cluster.configure` | [`Proposal`] | [`Configured`], once every member has it |
//! | `cluster.explain` | [`About`] | `[String]`: a sentence each |
//! | `fence.status` | `{}` | [`FenceDomain`] |
//! | `fence.node` | [`Whom`] | `{}`: it has begun; `fence.status` tells how it goes |
//! | `fence.acknowledge` | [`Whom`] | `{}` |
//! | `fence.drill` | `{}` | `[Check]`, at the end; before it [`DrillProgress`] as progress |
//! | `fence.log` | `{}` | `[String]`: fencing's last lines, the latest last, each with its time in seconds since 1970 |
//!
//! A node is named as in cluster.conf: its name, or another name of it. Refusals have one of these kinds: `not_joined` (this
//! node is in no cluster; everything but `cluster.join` has it), `joined` (it is in one already), `unknown_node`, `busy`
//! (something still uses the cluster), `not_newer`, `other_cluster`, `invalid`, `refused` (everything else that is not done).

use std::net::IpAddr;

use base::NodeId;
pub use ha_fence::{Check, Proof, Record, Victim};
pub use ha_quorum::Status as Quorum;
use serde::{Deserialize, Serialize};

/// The kind of a refusal where this node is in no cluster.
pub const NOT_JOINED: &str = "not_joined";

/// `cluster.leave`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Leave {
    /// The votes of this node are not expected any more, whatever the policy says.
    pub remove: bool,
    /// Also where something still uses the cluster.
    pub force: bool,
}

/// A node by its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Whom {
    /// As in cluster.conf.
    pub node: String,
}

/// A node, or the cluster as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    /// As in cluster.conf.
    pub node: Option<String>,
}

/// `cluster.expected`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Votes {
    /// Votes that are expected from now on, those of the quorum device included.
    pub votes: u32,
}

/// `cluster.votes`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVotes {
    /// Whose; this node's own where there is none.
    #[serde(default)]
    pub node: Option<String>,
    /// Its votes from now on.
    pub votes: u32,
}

/// `cluster.configure`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The whole text of a cluster.conf.
    pub text: String,
}

/// Every member goes by the new configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configured {
    /// `config_version` that was.
    pub from: u64,
    /// That is.
    pub to: u64,
    /// What is not so yet: a sentence each.
    #[serde(default)]
    pub later: Vec<String>,
}

impl From<crate::Change> for Configured {
    fn from(change: crate::Change) -> Self {
        let crate::Change { from, to, later } = change;
        Configured { from, to, later }
    }
}

/// Where this node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Way {
    /// In no view yet.
    Joining,
    /// In one.
    Member,
    /// On its way out.
    Leaving,
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// cman's number for it.
    pub id: u16,
    /// `config_version` that this node goes by.
    pub config_version: u64,
    /// The multicast address that cman would use. Nothing is sent there.
    pub multicast: String,
    /// This node.
    pub me: NodeId,
    /// Where it is.
    pub way: Way,
    /// The epoch of its view; 0 before the first.
    pub generation: u64,
    /// Votes.
    pub quorum: Quorum,
    /// The survivor of two goes on.
    pub two_node: bool,
    /// It was in a quorate view, and has not given up what it had there.
    pub has_state: bool,
    /// What uses the cluster on this node: names of groups.
    pub subsystems: Vec<String>,
    /// The quorum disk, where one is configured.
    pub disk: Option<QuorumDisk>,
    /// Every configured node by id, and members that are not configured.
    pub nodes: Vec<NodeStatus>,
    /// How long a failover takes.
    pub budget: FailoverBudget,
    /// What needs an operator, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// The quorum disk, or a witness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumDisk {
    /// Where it was found, or is looked for.
    pub device: String,
    /// It can be read and written.
    pub online: bool,
    /// Who is its master: that node's side has the votes.
    #[serde(default)]
    pub master: Option<NodeId>,
    /// In words: who is its master, this node's score, and what is wrong.
    pub state: String,
}

/// What a node is to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// It takes part.
    Member,
    /// It is there with old state, and takes part once it has given that up.
    Stale,
    /// It is not there.
    Away,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// `@nodeid`.
    pub id: NodeId,
    /// `@name`.
    pub name: String,
    /// `@votes`.
    pub votes: u32,
    /// It is in cluster.conf.
    pub configured: bool,
    /// What it is to the others.
    pub standing: Standing,
    /// Since when, seconds since 1970.
    pub joined_unix: Option<u64>,
    /// The epoch at which it came; 0 where it is not there.
    pub joined_at: u64,
    /// It was let in by its devices, and nobody fences it.
    pub usable: bool,
    /// The methods by which it can be fenced, by their names in cluster.conf.
    pub methods: Vec<String>,
    /// Devices have to let it in before it may be used (`unfence`).
    pub unfence: bool,
    /// Its addresses, and whether this node reaches it there.
    pub paths: Vec<Path>,
}

/// An address of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// Where.
    pub address: IpAddr,
    /// Datagrams pass in both directions. Always so at this node itself.
    pub works: bool,
    /// The round trip, microseconds.
    pub round_trip_us: Option<u64>,
}

/// How long the survivors need after a node died; see [`crate::Budget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverBudget {
    /// Until its silence counts as death.
    pub detection_ms: u64,
    /// Until there is a view without it.
    pub agreement_ms: u64,
    /// Until fencing begins.
    pub post_fail_delay_ms: u64,
}

impl From<crate::Budget> for FailoverBudget {
    fn from(budget: crate::Budget) -> Self {
        let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        FailoverBudget {
            detection_ms: ms(budget.detection),
            agreement_ms: ms(budget.agreement),
            post_fail_delay_ms: ms(budget.post_fail_delay),
        }
    }
}

/// How far a drill is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillProgress {
    /// Devices that answered, or did not in time.
    pub done: usize,
    /// All that are asked.
    pub total: usize,
}

/// Fencing as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceDomain {
    /// Members of the group `fence`, by id.
    pub members: Vec<NodeId>,
    /// This side may fence: the view is quorate.
    pub quorate: bool,
    /// Whom somebody still has to make harmless.
    pub victims: Vec<Victim>,
    /// What was done, the latest last, bounded.
    pub history: Vec<Record>,
}
