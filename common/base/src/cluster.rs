//! Types that all cluster state machines share: nodes, incarnations, members, views, and the input to a quorum decision.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 16;

/// A node's `nodeid` from cluster.conf, starting at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u32);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's incarnation number, which changes with each start. It is never 0, and is greater than all of the node's earlier
/// numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// A membership epoch. Each view that a node installs has a greater epoch than all earlier views, even across restarts. I/O gates
/// open at the epoch of a quorate view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a view by its epoch and proposer. Two partitions may reach the same epoch. The proposer distinguishes their views,
/// and only one of those views can be quorate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ViewId {
    /// The view's epoch.
    pub epoch: Epoch,
    /// The proposer's node id.
    pub proposer: u32,
}

impl fmt::Display for ViewId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.proposer)
    }
}

/// The state in which a member enters a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberStanding {
    /// The member was in the last quorate view, and has delivered all of that view's messages.
    Continuing,
    /// The member has no state, because it has just started or has discarded its state.
    Fresh,
    /// The member has state from a quorate view, but the other members have since continued without this member. It cannot participate
    /// until it has discarded that state.
    Stale,
}

/// A member of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's node ID.
    pub id: NodeId,
    /// The member's incarnation.
    pub incarnation: Incarnation,
    /// The state in which the member entered the view.
    pub standing: MemberStanding,
}

/// A membership view. It is identical on all nodes that install it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The view's ID.
    pub id: ViewId,
    /// Whether the view has quorum. Only quorate views deliver messages.
    pub quorate: bool,
    /// The members, sorted by node ID.
    pub members: Vec<Member>,
    /// The incarnations that have left. They were in the newest quorate view known to any member, but are not in this view.
    pub left: Vec<(NodeId, Incarnation)>,
    /// The nodes in `left` that announced their departure.
    pub left_cleanly: Vec<NodeId>,
}

impl View {
    /// Returns the member with node ID `id`.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.id == id)
    }

    /// Returns the participating members: all that are not stale.
    pub fn active_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|m| m.standing != MemberStanding::Stale)
    }

    /// Returns the node IDs of the participating members.
    pub fn active(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.active_members().map(|m| m.id)
    }
}

/// The input for deciding whether a view is quorate.
#[derive(Clone, Copy, Debug)]
pub struct QuorumInput<'a> {
    /// The view's members, except those that must first discard stale state.
    pub members: &'a [NodeId],
    /// The nodes that announced their departure.
    pub left_cleanly: &'a [NodeId],
    /// The quorum state that each participant reported.
    pub reported_states: &'a [(NodeId, Vec<u8>)],
    /// Whether any member comes from a quorate view. If not, all members have just started.
    pub continues: bool,
}
