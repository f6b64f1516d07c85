//! What a node stores: a small header, and a journal that consists of a whole state followed by the changes since.

use std::collections::BTreeMap;
use std::ops::Range;

use base::stored::{self, DecodeError, Stored};
use base::{Epoch, Incarnation, NodeId};
use ha_cluster::membership::PastView;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::transaction::Transaction;
use crate::version::Version;

/// States that the journal has every commit that was acknowledged up to a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub cluster: String,
    /// A random number that identifies the state since its first election.
    pub origin: u64,
    pub era: u64,
    /// The last view in which this node was a holder.
    pub epoch: Epoch,
    /// Set if this incarnation was a holder until it left the cluster. It has missed nothing in the views that list it.
    pub left_in: Option<Incarnation>,
}

/// What a node knows about the age of its journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// `None` if the journal is this host's own, and no cluster's.
    pub(crate) claim: Option<Claim>,
    /// The last known quorate view of each node.
    pub(crate) seen: BTreeMap<NodeId, Epoch>,
    /// The views after the claim's that this node has read from its disk or the quorum device. Those forget them,
    /// but they can reveal another node's restored disk.
    pub(crate) inherited: Vec<PastView>,
    /// For each start since the claim, the epochs that this node skipped before its first view. If a view among them
    /// lists the node, its disk was restored.
    pub(crate) skipped: Vec<Range<Epoch>>,
    /// Whether this node was upgraded from release 0.4, and has not agreed to activate the state. No node has activated it then.
    pub(crate) is_upgraded: bool,
    /// Whether this node's disk was restored from a backup after the node was last a holder.
    pub(crate) is_restored: bool,
}

impl Header {
    /// The first header of a node that was in its cluster before the state existed.
    pub fn upgraded() -> Header {
        Header { is_upgraded: true, ..Header::default() }
    }

    /// Records that the journal is lost.
    pub fn forget_journal(&mut self) {
        self.claim = None;
    }

    /// Whether the journal is a copy of a cluster's state.
    pub fn is_from_cluster(&self) -> bool {
        self.claim.is_some()
    }
}

impl Stored for Header {
    const VERSION: u32 = 1;
}

/// Everything that a node has stored.
#[derive(Clone, Debug, Default)]
pub struct StoredState {
    /// The header.
    pub header: Header,
    /// The journal's content.
    pub state: State,
    /// The host's state from before it joined the cluster, until its entries have been merged.
    pub unmerged: Option<State>,
}

/// The section with the keys of encrypted pools.
pub const POOL_KEYS_SECTION: &str = "pool-keys";

/// A transaction that was applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    result: Version,
    transaction: Transaction,
}

impl Change {
    /// Records that `transaction` has led to the version `result`.
    pub fn new(result: Version, transaction: Transaction) -> Change {
        Change { result, transaction: Transaction { conditions: Vec::new(), ..transaction } }
    }

    /// Whether it deletes a secret that a journal must not keep either.
    pub fn deletes_secret(&self) -> bool {
        self.transaction.deletes.iter().any(|key| key.section == POOL_KEYS_SECTION)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    State(State),
    Change(Change),
}

impl Stored for Record {
    const VERSION: u32 = 1;
}

/// A decoded journal. Each record is a line of JSON and a line with its checksum.
#[derive(Debug)]
pub struct Journal {
    /// The state after all changes.
    pub state: State,
    /// The size of the first record.
    pub image_bytes: usize,
    /// The size of all complete records. What follows is the rest of an interrupted write.
    pub valid_bytes: usize,
}

impl Journal {
    /// Encodes a journal that contains only `state`.
    pub fn encode(state: &State) -> serde_json::Result<Vec<u8>> {
        stored::to_bytes(&Record::State(state.clone()))
    }

    /// Encodes a record to append. It must be durable before the next one is written.
    pub fn encode_change(change: &Change) -> serde_json::Result<Vec<u8>> {
        stored::to_bytes(&Record::Change(change.clone()))
    }

    /// Decodes a journal. Only the last change may be damaged, because it was then never confirmed.
    pub fn decode(bytes: &[u8]) -> Result<Journal, DecodeError> {
        let corrupt = |reason: &str| DecodeError::Content(reason.to_owned());
        let (Record::State(mut state), image_bytes) = decode_record(bytes)? else {
            return Err(corrupt("it does not start with a state"));
        };

        let mut valid_bytes = image_bytes;
        while valid_bytes < bytes.len() {
            let rest = &bytes[valid_bytes..];
            let (change, length) = match decode_record(rest) {
                Ok((Record::Change(change), length)) => (change, length),
                Ok(_) => return Err(corrupt("it contains a second state")),
                Err(DecodeError::Checksum)
                    if record_length(rest).is_none_or(|length| length == rest.len()) =>
                {
                    break;
                }
                Err(error) => return Err(error),
            };

            state.enter_era(change.result.era);
            if state.apply(&change.transaction).is_err() || state.version() != change.result {
                return Err(corrupt("a change does not follow from the one before it"));
            }
            valid_bytes += length;
        }

        Ok(Journal { state, image_bytes, valid_bytes })
    }
}

fn record_length(bytes: &[u8]) -> Option<usize> {
    bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n').nth(1).map(|(index, _)| index + 1)
}

fn decode_record(bytes: &[u8]) -> Result<(Record, usize), DecodeError> {
    let length = record_length(bytes).ok_or(DecodeError::Checksum)?;
    let mut lines = bytes[..length].split(|byte| *byte == b'\n');

    // Unlike in other state files, the checksum is required.
    let expected = lines.next().map(stored::checksum);
    if lines.next() != expected.as_deref().map(str::as_bytes) {
        return Err(DecodeError::Checksum);
    }
    Ok((stored::from_bytes(&bytes[..length])?, length))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::audit::{AUDIT_RECORDS_MAX, AuditRecord};
    use crate::transaction::Key;

    #[test]
    fn interrupted_append_is_dropped_but_earlier_damage_is_an_error() {
        let mut state = State::default();
        let mut bytes = Journal::encode(&state).unwrap();
        let mut ends = Vec::new();

        for name in ["first", "second"] {
            let transaction = Transaction::default().put(Key::new("s", name), json!("line\nbreak"));
            state = state.with(&transaction).unwrap();
            bytes.extend(Journal::encode_change(&Change::new(state.version(), transaction)).unwrap());
            ends.push(bytes.len());
        }
        assert_eq!(Journal::decode(&bytes).unwrap().state, state);

        for length in ends[0]..ends[1] {
            let journal = Journal::decode(&bytes[..length]).unwrap();
            assert_eq!((journal.valid_bytes, journal.state.version().serial), (ends[0], 1));
        }

        bytes[ends[0] - 30] ^= 1;
        assert_eq!(Journal::decode(&bytes).unwrap_err(), DecodeError::Checksum);
    }

    #[test]
    fn audit_log_keeps_its_latest_records_and_their_numbers() {
        let audit = vec![AuditRecord::default(); 2 * AUDIT_RECORDS_MAX + 1];
        let state = State::default().with(&Transaction { audit, ..Transaction::default() }).unwrap();
        let numbers = state.audit().map(|entry| entry.number as usize);

        assert!(numbers.eq(AUDIT_RECORDS_MAX + 1..=2 * AUDIT_RECORDS_MAX + 1));
        assert_eq!(Journal::decode(&Journal::encode(&state).unwrap()).unwrap().state, state);
    }
}
