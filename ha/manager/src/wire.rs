//! What the managers of a cluster say to each other: a version, the sender's time, and a [`Message`].

use base::NodeId;
use ha_conf::rm::{Operation, Role, Score};
use ha_services::{Instance, Move};
use serde::{Deserialize, Serialize};

use crate::agent::Code;
use crate::stored::Kept;

/// The first byte of each message.
const VERSION: u8 = 1;
/// Of a message that carries a list, or a piece of the state: the rest follows in others.
pub(crate) const BATCH_BYTES_MAX: usize = ha_node::group::MESSAGE_BYTES_MAX / 2;

/// A resource on the node that speaks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// [`Instance::number`].
    pub number: usize,
}

impl Key {
    pub(crate) fn of(instance: &Instance) -> Key {
        Key { resource: instance.resource.clone(), number: instance.number }
    }

    pub(crate) fn on(&self, node: NodeId) -> Instance {
        Instance { resource: self.resource.clone(), number: self.number, node }
    }
}

/// What a probe has found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sight {
    pub role: Role,
    pub digest: u32,
    /// A manager has started it.
    pub is_ours: bool,
    /// Its place among the starts of its node.
    pub serial: u64,
}

/// How an agent has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trouble {
    pub operation: Operation,
    pub code: Code,
    pub reason: String,
    pub interval_ms: u64,
    pub took_ms: u64,
}

/// An admin's wish, in terms that need no configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Enable { service: String, resources: Vec<String>, to: Option<NodeId> },
    Disable { service: String },
    Stop { service: String },
    Move { service: String, wish: Move },
    Restart { service: String, resource: String, stays: Option<NodeId> },
    Freeze { service: String, is_frozen: bool },
    Cleanup { resources: Option<Vec<String>>, node: Option<NodeId> },
    Lock(bool),
    Release(NodeId),
    Halt(bool),
}

/// `place` is that of the group's members; `turn` that of the state which the coordinator went by.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The sender has no state.
    Nothing {
        place: u64,
    },
    /// A piece of the state as it was at that place.
    Piece {
        place: u64,
        bytes: Vec<u8>,
        is_last: bool,
    },
    /// What the sender has kept of admins' wishes.
    Hello(Kept),
    /// What runs on the sender is not known until it says `Probed`.
    Probing,
    Found {
        key: Key,
        sight: Option<Sight>,
    },
    Probed {
        version: u64,
        cleanups: u64,
    },
    Orders {
        turn: u64,
        version: u64,
        orders: Vec<(Operation, Instance)>,
    },
    Done {
        key: Key,
        operation: Operation,
        digest: u32,
        took_ms: u64,
    },
    Failed {
        key: Key,
        digest: u32,
        trouble: Trouble,
    },
    /// An order is not carried out.
    Declined(Key),
    /// What had failed answers its monitor again.
    Well(Key),
    Score {
        service: String,
        score: Option<Score>,
    },
    Wish {
        ticket: u64,
        change: Change,
    },
    /// A move is over.
    Arrived {
        turn: u64,
        service: String,
        stays: Option<NodeId>,
    },
    /// Nothing runs on a node that was fenced, and it is not about to come back.
    Vacant {
        turn: u64,
        node: NodeId,
    },
    /// The configuration has these names no more.
    Forget {
        turn: u64,
        names: Vec<String>,
    },
    /// The sender gives its services up.
    Leaving,
    /// It takes no more orders.
    Parting {
        runs_nothing: bool,
    },
    /// The state was lost with the last node that had it: these may have detached.
    Doubt(Vec<NodeId>),
}

pub(crate) fn encode(at_ms: u64, message: &Message) -> Vec<u8> {
    // Nothing in it is a thing that postcard cannot write.
    postcard::to_extend(&(at_ms, message), vec![VERSION]).unwrap_or_default()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<(u64, Message), String> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => postcard::from_bytes(rest).map_err(|e| e.to_string()),
        Some((other, _)) => Err(format!("it is of version {other}, and this node knows {VERSION}")),
        None => Err("it is empty".into()),
    }
}
