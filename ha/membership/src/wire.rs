//! The messages of the membership protocol.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, NodeId, ViewId};
use serde::{Deserialize, Serialize};

use crate::View;

/// One incarnation of a node.
pub(crate) type Life = (NodeId, Incarnation);
/// The members of each group.
pub(crate) type Groups = BTreeMap<String, BTreeSet<NodeId>>;

/// The status that a node publishes about itself. All nodes forward newer rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Increases with each change within an incarnation.
    pub version: u64,
    /// The peers that the node has a link to.
    pub reaches: Vec<Life>,
    /// The quorate view whose state the node holds.
    pub holds: Option<ViewId>,
    /// Whether this incarnation has had a view.
    pub settled: bool,
    /// Whether the node is leaving the cluster.
    pub leaves: bool,
    /// Whether the node has found an existing view and does not reach all its members yet. It is not counted until it does.
    pub waits: bool,
    /// Increases when the node wants quorum to be judged again.
    pub wish: u64,
    /// The node has stopped in all views up to this one, and their other members must stop too.
    pub forfeits: Option<ViewId>,
    /// The node's votes.
    pub weight: u32,
}

/// A quorate view that was accepted, and that some node may have installed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub view: ViewId,
    /// The view's active members.
    pub members: Vec<Life>,
    /// The nodes that were lost in the change to this view. If no node installed it, their loss was never announced.
    pub lost: Vec<Life>,
    /// The position at which the view cuts the log.
    pub cut: u64,
}

/// The quorate view that a node installed last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Held {
    pub view: ViewId,
    pub members: Vec<Life>,
    /// The end of the node's contiguous log.
    pub have: u64,
}

/// A participant's reply to a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub held: Option<Held>,
    /// The views accepted after `held`, oldest first.
    pub attempts: Vec<Attempt>,
    /// The views seen in earlier incarnations, before a reset, or without taking part.
    pub past: Vec<Attempt>,
    pub knowledge: Vec<u8>,
    pub wish: u64,
    /// Whether the participant knows the groups.
    pub informed: bool,
}

/// A view to accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Install {
    pub view: View,
    /// The position at which the log is cut, if the view is quorate.
    pub cut: u64,
    pub knowledge: Vec<u8>,
    /// Each participant's `wish` counter when the view was judged.
    pub wishes: Vec<(NodeId, u64)>,
    /// The member that sends the groups to those that do not know them, before any other entry.
    pub teacher: Option<NodeId>,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub from: NodeId,
    /// The sender's own sequence number.
    pub local: u64,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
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
pub(crate) enum Wire {
    Rows(Vec<Row>),
    Propose {
        ballot: ViewId,
        members: Vec<Life>,
    },
    Refuse {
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
        entry: Entry,
    },
    /// A numbered entry from the sequencer. All members have all entries up to `stable`.
    Ordered {
        view: ViewId,
        index: u64,
        entry: Entry,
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

/// The format version of [`crate::Stored::views`]. A quorum device stores the same bytes for the next node that holds it.
pub const VIEWS_FORMAT: u32 = 1;

/// Encodes views for stable storage.
pub(crate) fn encode_views(views: &[Attempt]) -> Vec<u8> {
    // Serializing owned data into a vector cannot fail.
    postcard::to_stdvec(views).unwrap_or_default()
}

pub(crate) fn decode_views(bytes: &[u8]) -> Vec<Attempt> {
    match postcard::take_from_bytes(bytes) {
        Ok((views, [])) => views,
        _ => Vec::new(),
    }
}

impl Wire {
    pub fn encode(&self) -> Vec<u8> {
        // Serializing owned data into a vector cannot fail.
        postcard::to_stdvec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Wire> {
        match postcard::take_from_bytes(bytes) {
            Ok((wire, [])) => Some(wire),
            _ => None,
        }
    }
}
