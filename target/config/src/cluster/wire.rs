//! The formats of the messages between nodes and of the state file.

use std::collections::{BTreeMap, BTreeSet};

use base::{NODES_MAX, NodeId};
use serde::{Deserialize, Serialize};
use target_core::scsi::cluster::{ChangeCause, LunSettings, NodePath, ReservationRegistry};
use target_core::scsi::reservation::InvalidReservations;

/// The first byte of a message. All nodes ignore messages of another version, so a later release may use a new version only once
/// all members have sent a message of that version.
const VERSION: u8 = 1;
/// Maximum number of LUNs in a cluster's ledger.
pub const UNITS_MAX: usize = 1024;
/// Maximum length of a LUN's name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum number of portal groups per node.
pub const GROUPS_MAX: usize = 64;

/// Whether `name` is a valid name for a clustered LUN.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

/// A ledger version. Versions totally order all states that any node has ever started to persist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LedgerVersion {
    /// Increases whenever the ledger is loaded from a file.
    pub era: u64,
    pub count: u64,
}

/// Why a LUN's persisted state is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidUnit {
    /// The LUN's name is invalid.
    #[error("invalid LUN name")]
    Name,
    /// The LUN lists too many nodes or portal groups.
    #[error("too many nodes or portal groups")]
    TooManyPorts,
    /// The LUN's reservations are inconsistent.
    #[error(transparent)]
    Reservations(#[from] InvalidReservations),
}

/// Why a state file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLedger {
    /// The number of nodes or LUNs is out of range.
    #[error("it lists no nodes, too many nodes or too many LUNs")]
    Size,
    /// The state of the named LUN is invalid.
    #[error("LUN {0:?}: {1}")]
    Unit(String, InvalidUnit),
}

/// The persisted state of a LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PersistedUnit {
    pub registry: ReservationRegistry,
    pub settings: LunSettings,
    /// The nodes that have served the LUN in shared mode, with their portal groups. A node's index in this list determines its port
    /// numbers.
    #[serde(rename = "places")]
    pub node_portal_groups: Vec<(NodeId, Vec<u16>)>,
}

impl PersistedUnit {
    pub fn check(&self) -> Result<(), InvalidUnit> {
        if self.node_portal_groups.len() > NODES_MAX
            || self.node_portal_groups.iter().any(|(_, groups)| groups.len() > GROUPS_MAX)
        {
            return Err(InvalidUnit::TooManyPorts);
        }
        Ok(self.registry.check()?)
    }
}

/// The contents of a node's state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PersistedLedger {
    pub(crate) stamp: LedgerVersion,
    /// The nodes that may have newer state than this file.
    #[serde(rename = "keepers")]
    pub ledger_holders: BTreeSet<NodeId>,
    pub(crate) units: BTreeMap<String, PersistedUnit>,
}

impl base::stored::Stored for PersistedLedger {
    const VERSION: u32 = 1;
}

impl PersistedLedger {
    /// Validates the file's contents.
    pub fn check(&self) -> Result<(), InvalidLedger> {
        if self.ledger_holders.is_empty()
            || self.ledger_holders.len() > NODES_MAX
            || self.units.len() > UNITS_MAX
        {
            return Err(InvalidLedger::Size);
        }
        self.units.iter().try_for_each(|(name, record)| {
            let checked = if is_name(name) { record.check() } else { Err(InvalidUnit::Name) };
            checked.map_err(|cause| InvalidLedger::Unit(name.clone(), cause))
        })
    }
}

/// The result of reading a node's state file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LedgerFile {
    /// The file does not exist.
    Missing,
    /// The file exists but is unreadable.
    Corrupt,
    /// The state that the node last persisted.
    Valid(PersistedLedger),
}

/// What a node reports about its state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LedgerFileStatus {
    /// The node has no file. Any of these nodes from its cluster.conf may have one.
    Missing(BTreeSet<NodeId>),
    Corrupt,
    Valid(LedgerVersion, BTreeSet<NodeId>),
}

/// Members that are sent the ledger, each with the sequence number of its join.
pub type JoiningMembers = Vec<(NodeId, u64)>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LedgerMessage {
    /// The sender has no ledger in the membership with sequence number `membership_seq`.
    Hello { membership_seq: u64, have: LedgerFileStatus },
    /// An administrator has decided not to wait for absent nodes.
    Accept { membership_seq: u64 },
    /// Announces a ledger transfer to these members. The transferred ledger is the state at this message's position in the total
    /// order.
    Offer(JoiningMembers),
    /// One chunk of the ledger. With the last chunk, the listed nodes become ledger holders.
    Chunk { bytes: Vec<u8>, last: Option<JoiningMembers> },
    /// The sender has persisted this version.
    Stored(LedgerVersion),
    /// An operation on a LUN. The sender chooses `id`, to recognize its own message.
    Unit { name: String, id: u64, op: UnitOperation },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnitOperation {
    /// The sender asks to become a server.
    Open {
        is_shared: bool,
        path: NodePath,
    },
    /// The sender is no longer a server, and none of its tasks is running.
    Close,
    /// Replaces the reservations, provided that they last changed in round `base`. `reserver` is a nexus of the sender.
    Change {
        base: u64,
        cause: ChangeCause,
        registry: ReservationRegistry,
        reserver: Option<u64>,
    },
    /// Releases the RESERVE reservation that the sender holds for this nexus, because the nexus was lost.
    Release(u64),
    PersistSettings(LunSettings),
    /// The LUN was reset, and now has these settings.
    Reset(LunSettings),
    /// The LUN's task set was cleared.
    Clear,
    Lock {
        number: u64,
        start: u64,
        end: u64,
    },
    Unlock(u64),
    Path(NodePath),
    /// The sender has finished its part of this round.
    Done(u64),
    /// Deletes the LUN's persisted state.
    DeleteState,
}

impl UnitOperation {
    fn is_self_consistent(&self) -> bool {
        match self {
            UnitOperation::Open { path, .. } | UnitOperation::Path(path) => path.groups.len() <= GROUPS_MAX,
            UnitOperation::Change { registry, reserver, .. } => {
                registry.check().is_ok() && (reserver.is_none() || registry.keys().len() == 0)
            }
            UnitOperation::Lock { start, end, .. } => start < end,
            _ => true,
        }
    }
}

/// Appends the encoding of `value` to `prefix`.
pub(crate) fn serialize(value: &impl Serialize, prefix: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, prefix).unwrap_or_else(|error| {
        debug_assert!(false, "postcard accepts numbers, strings and lists of known length: {error}");
        tracing::error!(%error, "cannot serialize the clustered LUN state");
        Vec::new()
    })
}

impl LedgerMessage {
    pub fn encode(&self) -> Vec<u8> {
        serialize(self, vec![VERSION])
    }

    /// Returns `None` for anything that no node of this release would send.
    pub fn decode(bytes: &[u8]) -> Option<LedgerMessage> {
        let (message, rest) = postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?).ok()?;
        let is_self_consistent = match &message {
            LedgerMessage::Hello {
                have: LedgerFileStatus::Missing(nodes) | LedgerFileStatus::Valid(_, nodes),
                ..
            } => nodes.len() <= NODES_MAX,
            LedgerMessage::Offer(to) | LedgerMessage::Chunk { last: Some(to), .. } => to.len() <= NODES_MAX,
            LedgerMessage::Unit { name, op, .. } => is_name(name) && op.is_self_consistent(),
            _ => true,
        };

        (is_self_consistent && rest.is_empty()).then_some(message)
    }
}
