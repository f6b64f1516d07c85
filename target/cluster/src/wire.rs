//! What nodes send each other, and what they store.

use std::collections::{BTreeMap, BTreeSet};

use base::{NODES_MAX, NodeId};
use scsi::cluster::{Cause, Path, Registry, Settings};
use serde::{Deserialize, Serialize};

/// The first byte of a message. One of another version counts for nobody: a later release sends such once all members have sent one.
const VERSION: u8 = 1;
/// Bytes of a unit's name.
pub const NAME_BYTES_MAX: usize = 64;
/// Portal groups of one node.
pub const GROUPS_MAX: usize = 64;

/// Whether a unit can be called so.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

/// Orders all that was ever to be stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stamp {
    /// Grows whenever the ledger is taken from a file.
    pub era: u64,
    pub count: u64,
}

/// What is stored of a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub registry: Registry,
    pub settings: Settings,
    /// Nodes that have served it beside others, and their portal groups. A node's place here makes the numbers of its ports.
    pub places: Vec<(NodeId, Vec<u16>)>,
}

impl Record {
    pub fn check(&self) -> Result<(), &'static str> {
        if self.places.len() > NODES_MAX || self.places.iter().any(|(_, groups)| groups.len() > GROUPS_MAX) {
            return Err("more ports than a unit has");
        }
        self.registry.check()
    }
}

/// A node's file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    pub(crate) stamp: Stamp,
    /// The nodes that may have gone on from here.
    pub keepers: BTreeSet<NodeId>,
    pub(crate) units: BTreeMap<String, Record>,
}

impl base::stored::Stored for Kept {
    const VERSION: u32 = 1;
}

impl Kept {
    /// Whether a node could have written it; the text says why not.
    pub fn check(&self) -> Result<(), String> {
        if self.keepers.is_empty() || self.keepers.len() > NODES_MAX || self.units.len() > crate::UNITS_MAX {
            return Err("it names no node, too many nodes or too many units".into());
        }
        self.units.iter().try_for_each(|(name, record)| {
            let checked = if is_name(name) { record.check() } else { Err("no unit is called so") };
            checked.map_err(|why| format!("unit {name:?}: {why}"))
        })
    }
}

/// What a node finds where its file belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum File {
    /// Nothing.
    Missing,
    /// Something that cannot be read.
    Damaged,
    /// What it stored last.
    Whole(Kept),
}

/// What a node says of its file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Have {
    /// It has none. Any of these nodes, which its cluster.conf names, may have one.
    Missing(BTreeSet<NodeId>),
    Damaged,
    Whole(Stamp, BTreeSet<NodeId>),
}

/// Members that are given the ledger, each with the place at which it joined.
pub type Newcomers = Vec<(NodeId, u64)>;

/// One message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The sender has no ledger among the members of this place.
    Hello { place: u64, have: Have },
    /// An administrator says that no node is to be waited for.
    Accept { place: u64 },
    /// The ledger follows as it is at this message.
    Offer(Newcomers),
    /// Some of it. With the last one these are keepers.
    Part { bytes: Vec<u8>, last: Option<Newcomers> },
    /// The sender's file is so far.
    Stored(Stamp),
    /// About a unit. The id is the sender's, to know its own message by.
    Unit { name: String, id: u64, op: Op },
}

/// What is done with a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// The sender is to be a server.
    Open {
        is_shared: bool,
        path: Path,
    },
    /// It is none any more, and nothing of its tasks runs.
    Close,
    /// Other reservations, if those of number `base` are still the last. `reserver` is a nexus of the sender.
    Change {
        base: u64,
        cause: Cause,
        registry: Registry,
        reserver: Option<u64>,
    },
    /// This nexus of the sender is lost.
    Release(u64),
    Keep(Settings),
    /// The unit was reset, and has these settings since.
    Reset(Settings),
    /// Its task set was cleared.
    Clear,
    Lock {
        number: u64,
        start: u64,
        end: u64,
    },
    Unlock(u64),
    Path(Path),
    /// The sender has done its part of this round.
    Done(u64),
    /// Nothing of it is to be remembered.
    Forget,
}

impl Op {
    fn is_sound(&self) -> bool {
        match self {
            Op::Open { path, .. } | Op::Path(path) => path.groups.len() <= GROUPS_MAX,
            Op::Change { registry, reserver, .. } => {
                registry.check().is_ok() && (reserver.is_none() || registry.keys().len() == 0)
            }
            Op::Lock { start, end, .. } => start < end,
            _ => true,
        }
    }
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        // Numbers, texts and lists of known length: nothing that postcard refuses.
        postcard::to_extend(self, vec![VERSION]).unwrap_or_default()
    }

    /// None: no node of this release sends that.
    pub fn decode(bytes: &[u8]) -> Option<Message> {
        let (message, rest) = postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?).ok()?;
        let is_sound = match &message {
            Message::Hello { have: Have::Missing(nodes) | Have::Whole(_, nodes), .. } => {
                nodes.len() <= NODES_MAX
            }
            Message::Offer(to) | Message::Part { last: Some(to), .. } => to.len() <= NODES_MAX,
            Message::Unit { name, op, .. } => is_name(name) && op.is_sound(),
            _ => true,
        };
        (is_sound && rest.is_empty()).then_some(message)
    }
}
