//! State transfer to a node that joins the group. The coordinator sends the state as of the last membership change, and the
//! joining node replays all events since then. If no member has a state, all start with the same empty one.

use std::collections::BTreeSet;

use base::NodeId;
use ha_node::group::GroupMembers;

use crate::replicated_state::ReplicatedState;
use crate::wire::{BATCH_BYTES_MAX, ManagerMessage};

/// The maximum size of the encoded state.
const STATE_BYTES_MAX: usize = 64 << 20;
/// The maximum number of events that are buffered until the state arrives.
const BACKLOG_MAX: usize = 64 * 1024;

/// The reason why a joining node did not get the replicated state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateTransferError {
    #[error("the state is larger than {STATE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("too many events arrived during the state transfer")]
    BacklogFull,
    #[error(transparent)]
    Malformed(#[from] postcard::Error),
}

enum BufferedEvent {
    Message(NodeId, u64, ManagerMessage),
    Fenced(NodeId),
}

pub(crate) struct StateTransfer {
    members: GroupMembers,
    /// The members that have reported having no state, and the latest timestamp among their reports.
    members_without_state: (BTreeSet<NodeId>, u64),
    pieces: Vec<u8>,
    missed: Vec<BufferedEvent>,
}

/// Encodes the state as a series of messages.
pub(crate) fn pieces(agreed: &ReplicatedState) -> Vec<ManagerMessage> {
    // postcard can serialize every field.
    let encoded = postcard::to_stdvec(agreed);
    debug_assert!(encoded.is_ok(), "{encoded:?}");
    let bytes = encoded.unwrap_or_default();
    let count = bytes.len().div_ceil(BATCH_BYTES_MAX);
    let piece = |(at, bytes): (usize, &[u8])| ManagerMessage::StateChunk {
        sequence: agreed.sequence,
        bytes: bytes.to_vec(),
        is_last: at + 1 == count,
    };
    bytes.chunks(BATCH_BYTES_MAX).enumerate().map(piece).collect()
}

impl StateTransfer {
    /// Starts a transfer. Each membership change restarts it.
    pub fn new(members: &GroupMembers) -> StateTransfer {
        StateTransfer {
            members: members.clone(),
            members_without_state: Default::default(),
            pieces: Vec::new(),
            missed: Vec::new(),
        }
    }

    /// Whether the state was newly created because no member had one.
    pub fn is_new_group(&self) -> bool {
        self.members.all.iter().all(|node| self.members_without_state.0.contains(node))
    }

    pub fn on_node_fenced(&mut self, node: NodeId) {
        self.missed.push(BufferedEvent::Fenced(node));
    }

    /// Handles a message, and returns the state once it is complete. After an error, the node has no state until the membership
    /// changes.
    pub fn on_message(
        &mut self,
        from: NodeId,
        at_ms: u64,
        message: ManagerMessage,
    ) -> Result<Option<ReplicatedState>, StateTransferError> {
        let mut agreed = match message {
            ManagerMessage::NoState { sequence } if sequence == self.members.position => {
                let (nodes, latest_ms) = &mut self.members_without_state;
                nodes.insert(from);
                *latest_ms = at_ms.max(*latest_ms);
                if !self.members.all.iter().all(|node| nodes.contains(node)) {
                    return Ok(None);
                }
                ReplicatedState::initial_group_state(&self.members, *latest_ms)
            }
            ManagerMessage::StateChunk { sequence, bytes, is_last } if sequence == self.members.position => {
                self.pieces.extend(bytes);
                if self.pieces.len() > STATE_BYTES_MAX {
                    return Err(StateTransferError::TooLarge);
                }
                if !is_last {
                    return Ok(None);
                }
                postcard::from_bytes(&self.pieces)?
            }
            ManagerMessage::NoState { .. } | ManagerMessage::StateChunk { .. } => return Ok(None),
            _ if self.missed.len() >= BACKLOG_MAX => {
                return Err(StateTransferError::BacklogFull);
            }
            other => {
                self.missed.push(BufferedEvent::Message(from, at_ms, other));
                return Ok(None);
            }
        };
        for missed in std::mem::take(&mut self.missed) {
            match missed {
                BufferedEvent::Message(from, at_ms, message) => {
                    agreed.apply_message(from, at_ms, &message);
                }
                BufferedEvent::Fenced(node) => agreed.on_node_fenced(node),
            }
        }
        agreed.mark_state_transferred();
        Ok(Some(agreed))
    }
}
