//! The messages of the membership protocol.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, NodeId, ViewId};
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::membership::View;

/// One incarnation of a node.
pub(crate) type MemberIncarnation = (NodeId, Incarnation);
/// The members of each group.
pub(crate) type Groups = BTreeMap<String, BTreeSet<NodeId>>;

/// The status that a node publishes about itself. All nodes forward newer rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StatusRow {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Increases with each change within an incarnation.
    pub version: u64,
    /// The peers that the node has a link to.
    pub reaches: Vec<MemberIncarnation>,
    /// The quorate view whose state the node holds.
    pub state_view: Option<ViewId>,
    pub has_had_view: bool,
    /// Whether the node is leaving the cluster.
    pub is_leaving: bool,
    /// Whether the node has found an existing view and does not reach all its members yet. While this is set, the other nodes leave
    /// the node out when they compute partitions.
    pub is_waiting: bool,
    /// Increases when the node wants quorum to be judged again.
    pub quorum_request: u64,
    /// The latest view that the node has forfeited. The node no longer acts in that view or any earlier one, and the other members
    /// must stop too.
    pub forfeits: Option<ViewId>,
    pub votes: u32,
}

/// A quorate view that was accepted, and that some node may have installed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptedView {
    pub view: ViewId,
    /// The view's active members.
    pub members: Vec<MemberIncarnation>,
    /// The nodes that were lost in the change to this view. If no node installed it, their loss was never announced.
    pub lost: Vec<MemberIncarnation>,
    /// The position at which the view cuts the log.
    pub log_cut: u64,
}

/// The quorate view that a node installed last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstalledView {
    pub view: ViewId,
    pub members: Vec<MemberIncarnation>,
    /// The end of the node's contiguous log.
    pub have: u64,
}

/// A participant's reply to a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub installed: Option<InstalledView>,
    /// The views accepted after `installed`, oldest first.
    pub attempts: Vec<AcceptedView>,
    /// The views that the participant saw in earlier incarnations, before a reset, or while it was not an active member.
    pub past_views: Vec<AcceptedView>,
    pub quorum_state: Vec<u8>,
    pub quorum_request: u64,
    /// Whether the participant knows the groups.
    pub has_groups: bool,
}

/// A view to accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Install {
    pub view: View,
    /// The position at which the log is cut, if the view is quorate.
    pub log_cut: u64,
    pub quorum_state: Vec<u8>,
    /// Each participant's `quorum_request` counter when the view was judged.
    pub quorum_requests: Vec<(NodeId, u64)>,
    /// The member that sends the group memberships to the members that lack them. They are sent before any other entry.
    pub groups_sender: Option<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogEntry {
    pub from: NodeId,
    /// The sender's own sequence number.
    pub local: u64,
    pub body: EntryBody,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryBody {
    Message {
        group: String,
        bytes: Vec<u8>,
    },
    Join(String),
    Leave(String),
    /// All groups, for members that do not know them. If a view has such members, this is its first entry.
    Groups(Groups),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MembershipMessage {
    Rows(Vec<StatusRow>),
    Propose {
        ballot: ViewId,
        members: Vec<MemberIncarnation>,
    },
    Reject {
        ballot: ViewId,
        promised: Epoch,
    },
    Promise {
        ballot: ViewId,
        promise: Promise,
    },
    Install(Install),
    Accepted {
        ballot: ViewId,
    },
    Commit {
        ballot: ViewId,
    },
    /// An entry submitted to the sequencer.
    Data {
        view: ViewId,
        entry: LogEntry,
    },
    /// A numbered entry from the sequencer. All members have all entries up to `stable`.
    Ordered {
        view: ViewId,
        index: u64,
        entry: LogEntry,
        stable: u64,
    },
    Have {
        view: ViewId,
        have: u64,
    },
    Stable {
        view: ViewId,
        stable: u64,
    },
}

/// The format version of [`crate::membership::PersistedMembership::views`]. A quorum device stores the same bytes for the next node that holds it.
pub const VIEWS_FORMAT: u32 = 1;

/// Encodes views for stable storage.
pub(crate) fn encode_views(views: &[AcceptedView]) -> Vec<u8> {
    codec::encode(views)
}

pub(crate) fn decode_views(bytes: &[u8]) -> Vec<AcceptedView> {
    codec::decode(bytes).unwrap_or_default()
}

impl MembershipMessage {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<MembershipMessage> {
        codec::decode(bytes)
    }
}
