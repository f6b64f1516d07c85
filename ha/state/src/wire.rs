//! The group's messages. They are JSON, split into frames: a format byte, a flag for the last frame, and a 32-bit index.

use std::collections::BTreeMap;

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::election::Offer;
use crate::state::State;
use crate::transaction::Transaction;
use crate::version::Version;

const FORMAT: u8 = 1;
const FRAME_PAYLOAD_BYTES: usize = 64 << 10;
/// Exceeds the largest state with its audit log and its deleted names.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Identifies the time between two changes of the group's members. A message from another round has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Round {
    pub position: u64,
    pub members: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderReport {
    /// The version that the holder has stored and enforces.
    pub stored: Option<Version>,
    /// Whether the holder has stored the names of all members.
    pub has_stored_members: bool,
    pub storage_error: Option<String>,
}

/// Each member reports at the start of a round, and whenever its report changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Report {
    Holder(HolderReport),
    Candidate(Box<Offer>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Report(Report),
    State {
        origin: u64,
        era: u64,
        state: State,
    },
    /// `number` increases with each of the sender's proposals, so that one that was sent twice is applied once.
    Propose {
        number: u64,
        transaction: Transaction,
    },
}

pub(crate) fn encode(round: &Round, message: &Message) -> Vec<Vec<u8>> {
    let bytes = serde_json::to_vec(&(round, message));
    debug_assert!(bytes.is_ok(), "every message can be serialized");

    let bytes = bytes.unwrap_or_default();
    let count = bytes.len().div_ceil(FRAME_PAYLOAD_BYTES);
    let frame = |(index, payload): (usize, &[u8])| {
        [&[FORMAT, u8::from(index + 1 == count)][..], &(index as u32).to_be_bytes(), payload].concat()
    };
    bytes.chunks(FRAME_PAYLOAD_BYTES).enumerate().map(frame).collect()
}

/// Joins each sender's frames.
#[derive(Debug, Default)]
pub(crate) struct Reassembly(BTreeMap<NodeId, Vec<u8>>);

impl Reassembly {
    /// Returns the message that `frame` completes. A repeated frame is ignored, and so is the rest of a message whose start was
    /// sent in an earlier round.
    pub fn push(&mut self, from: NodeId, frame: &[u8]) -> Option<(Round, Message)> {
        let (&[FORMAT, is_last, a, b, c, d], payload) = frame.split_first_chunk()? else { return None };
        let offset = (u32::from_be_bytes([a, b, c, d]) as usize).saturating_mul(FRAME_PAYLOAD_BYTES);
        let bytes = self.0.entry(from).or_default();

        if offset == 0 {
            bytes.clear();
        }
        if offset != bytes.len() || offset > MESSAGE_BYTES_MAX {
            return None;
        }

        bytes.extend_from_slice(payload);
        (is_last == 1).then(|| serde_json::from_slice(&std::mem::take(bytes)).ok())?
    }
}
