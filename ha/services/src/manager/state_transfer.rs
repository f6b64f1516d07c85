//! State transfer to a node that joins the group. The coordinator sends the state as of the last membership change, and the joining
//! node replays all events since then. If no member has a state, all members start with the same empty state.

use std::collections::BTreeSet;

use base::NodeId;
use ha_cluster::node::group::GroupMembers;

use crate::manager::extension::EXTENSION_VERSION;
use crate::manager::replicated_state::ReplicatedState;
use crate::manager::wire::{BATCH_BYTES_MAX, ManagerMessage, UNGUARDED_VERSION};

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
    received_bytes: Vec<u8>,
    buffered_events: Vec<BufferedEvent>,
}

/// Encodes the state as a series of messages.
pub(crate) fn state_chunks(replicated: &ReplicatedState) -> Vec<ManagerMessage> {
    // postcard can serialize every field.
    let trailer = (EXTENSION_VERSION, &replicated.extended, UNGUARDED_VERSION, &replicated.unguarded);
    let encoded = postcard::to_stdvec(&(replicated, trailer));
    debug_assert!(encoded.is_ok(), "{encoded:?}");

    let bytes = encoded.unwrap_or_default();
    let count = bytes.len().div_ceil(BATCH_BYTES_MAX);
    let chunk = |(at, bytes): (usize, &[u8])| ManagerMessage::StateChunk {
        sequence: replicated.sequence,
        bytes: bytes.to_vec(),
        is_last: at + 1 == count,
    };

    bytes.chunks(BATCH_BYTES_MAX).enumerate().map(chunk).collect()
}

/// Decodes the state. Release 0.4 omits the unguarded nodes.
fn decode_state(bytes: &[u8]) -> postcard::Result<ReplicatedState> {
    let (mut replicated, trailer): (ReplicatedState, _) = postcard::take_from_bytes(bytes)?;
    let extended =
        trailer.strip_prefix(&[EXTENSION_VERSION]).ok_or(postcard::Error::DeserializeBadEncoding)?;
    let (extended, trailer) = postcard::take_from_bytes(extended)?;
    replicated.extended = extended;

    if let [UNGUARDED_VERSION, unguarded @ ..] = trailer {
        replicated.unguarded = postcard::from_bytes(unguarded)?;
    }

    Ok(replicated)
}

impl StateTransfer {
    /// Starts a transfer. Each membership change restarts it.
    pub fn new(members: &GroupMembers) -> StateTransfer {
        StateTransfer {
            members: members.clone(),
            members_without_state: Default::default(),
            received_bytes: Vec::new(),
            buffered_events: Vec::new(),
        }
    }

    /// Whether the state was newly created because no member had one.
    pub fn is_new_group(&self) -> bool {
        self.members.all.iter().all(|node| self.members_without_state.0.contains(node))
    }

    pub fn on_node_fenced(&mut self, node: NodeId) {
        self.buffered_events.push(BufferedEvent::Fenced(node));
    }

    /// Handles a message, and returns the state once it is complete. After an error, the node has no state until the membership
    /// changes.
    pub fn on_message(
        &mut self,
        from: NodeId,
        at_ms: u64,
        message: ManagerMessage,
    ) -> Result<Option<ReplicatedState>, StateTransferError> {
        let mut replicated = match message {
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
                self.received_bytes.extend(bytes);
                if self.received_bytes.len() > STATE_BYTES_MAX {
                    return Err(StateTransferError::TooLarge);
                }
                if !is_last {
                    return Ok(None);
                }

                decode_state(&self.received_bytes)?
            }
            ManagerMessage::NoState { .. } | ManagerMessage::StateChunk { .. } => return Ok(None),
            _ if self.buffered_events.len() >= BACKLOG_MAX => {
                return Err(StateTransferError::BacklogFull);
            }
            other => {
                self.buffered_events.push(BufferedEvent::Message(from, at_ms, other));
                return Ok(None);
            }
        };

        for event in std::mem::take(&mut self.buffered_events) {
            match event {
                BufferedEvent::Message(from, at_ms, message) => {
                    replicated.apply_message(from, at_ms, &message);
                }
                BufferedEvent::Fenced(node) => replicated.on_node_fenced(node),
            }
        }

        replicated.mark_state_transferred();
        Ok(Some(replicated))
    }
}
