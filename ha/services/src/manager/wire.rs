//! The wire format between a cluster's managers: a version, the sender's time, and a [`ManagerMessage`].

use base::NodeId;
use ha_conf::rm::{Operation, Role, Score};
use serde::{Deserialize, Serialize};

use crate::manager::agent::OcfCode;
use crate::manager::coverage::ReachedDisks;
use crate::manager::extension::{EXTENSION_VERSION, Extension};
use crate::manager::instance_key::InstanceKey;
use crate::manager::persisted::AdminSettings;
use crate::manager::unguarded::UnguardedNodes;
use crate::planner::{Instance, MoveTarget};

/// The first byte of each message.
const VERSION: u8 = 1;
/// The maximum size of a message that carries a list or a chunk of the state. The rest follows in further messages.
pub(crate) const BATCH_BYTES_MAX: usize = ha_cluster::node::group::MESSAGE_BYTES_MAX / 2;
/// Marks a [`ManagerMessage::NoState`] that is followed by an [`Extension`]. No membership change has this sequence
/// number. Release 0.4 expects extensions in this form.
const EXTENSION_SEQUENCE: u64 = u64::MAX;
/// Marks a [`ManagerMessage::NoState`] that is followed by [`UnguardedNodes`]. Release 0.4 ignores it.
const UNGUARDED_SEQUENCE: u64 = u64::MAX - 2;
/// The byte that precedes encoded [`UnguardedNodes`].
pub(crate) const UNGUARDED_VERSION: u8 = 1;
/// The ticket of an automatic request, for which no caller waits.
pub(crate) const NO_TICKET: u64 = 0;

/// What a probe has found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProbeResult {
    pub role: Role,
    pub digest: u32,
    /// Whether a manager started the instance.
    pub is_started_by_manager: bool,
    /// The instance's position in its node's start order.
    pub serial: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentFailure {
    pub operation: Operation,
    pub code: OcfCode,
    pub reason: String,
    pub interval_ms: u64,
    pub took_ms: u64,
}

impl AgentFailure {
    /// Describes an instance whose change was interrupted.
    pub fn interrupted(reason: &str) -> AgentFailure {
        AgentFailure {
            operation: Operation::Monitor,
            code: OcfCode::Killed,
            reason: reason.into(),
            interval_ms: 0,
            took_ms: 0,
        }
    }
}

/// An administrative request, resolved so that applying it needs no configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AdminChange {
    Enable { service: String, resources: Vec<String>, to: Option<NodeId> },
    Disable { service: String },
    Stop { service: String },
    Move { service: String, target: MoveTarget },
    Restart { service: String, resource: String, pin_to: Option<NodeId> },
    Freeze { service: String, is_frozen: bool },
    Cleanup { resources: Option<Vec<String>>, node: Option<NodeId> },
    Lock(bool),
    Release(NodeId),
    Halt(bool),
}

/// A message between managers. `sequence` identifies a membership change of the group. `generation` is the generation of the state
/// from which the coordinator computed its plan.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ManagerMessage {
    /// The sender has no state.
    NoState {
        sequence: u64,
    },
    /// A chunk of the state as of the membership change `sequence`.
    StateChunk {
        sequence: u64,
        bytes: Vec<u8>,
        is_last: bool,
    },
    /// The administrative settings that the sender has persisted.
    Hello(AdminSettings),
    /// The sender's running resources are unknown until it sends `Probed`.
    Probing,
    InstanceProbed {
        key: InstanceKey,
        probe_result: Option<ProbeResult>,
    },
    Probed {
        version: u64,
        cleanups: u64,
    },
    Orders {
        generation: u64,
        version: u64,
        orders: Vec<(Operation, Instance)>,
    },
    Done {
        key: InstanceKey,
        operation: Operation,
        digest: u32,
        took_ms: u64,
    },
    Failed {
        key: InstanceKey,
        digest: u32,
        agent_failure: AgentFailure,
    },
    /// The sender will not execute an order.
    Declined(InstanceKey),
    /// A failed instance passes its monitor again.
    Recovered(InstanceKey),
    Score {
        service: String,
        score: Option<Score>,
    },
    AdminCommand {
        ticket: u64,
        change: AdminChange,
    },
    MoveFinished {
        generation: u64,
        service: String,
        pin_to: Option<NodeId>,
    },
    /// A fenced node runs nothing, and is not about to rejoin.
    Vacant {
        generation: u64,
        node: NodeId,
    },
    /// These names are no longer in the configuration.
    Purge {
        generation: u64,
        names: Vec<String>,
    },
    /// The sender is releasing its services.
    Leaving,
    /// The sender accepts no more orders.
    Departed {
        runs_nothing: bool,
    },
    /// These nodes may have detached. The group cannot tell, because the replicated state was lost with the last node that had it.
    MaybeDetached(Vec<NodeId>),
    /// Encoded as described at [`EXTENSION_SEQUENCE`]. Skipped variants must stay last, so that they do not shift the others' numbers.
    #[serde(skip)]
    Extension(Extension),
    /// What the sender had stored before it joined. Encoded as described at [`UNGUARDED_SEQUENCE`].
    #[serde(skip)]
    Unguarded(UnguardedNodes),
}

pub(crate) fn encode(at_ms: u64, message: &ManagerMessage) -> Vec<u8> {
    // postcard can serialize every field.
    let encoded = match message {
        ManagerMessage::Extension(extension) => {
            let carrier = ManagerMessage::NoState { sequence: EXTENSION_SEQUENCE };
            postcard::to_extend(&(at_ms, carrier, EXTENSION_VERSION, extension), vec![VERSION])
        }
        ManagerMessage::Unguarded(unguarded) => {
            let carrier = ManagerMessage::NoState { sequence: UNGUARDED_SEQUENCE };
            postcard::to_extend(&(at_ms, carrier, UNGUARDED_VERSION, unguarded), vec![VERSION])
        }
        _ => postcard::to_extend(&(at_ms, message), vec![VERSION]),
    };

    debug_assert!(encoded.is_ok(), "{encoded:?}");
    encoded.unwrap_or_default()
}

/// The sequence number of the `NoState` message that carries [`ReachedDisks`]. Release 0.4 ignores it.
const REACH_SEQUENCE: u64 = u64::MAX - 1;
/// The byte that precedes the encoded [`ReachedDisks`].
const REACH_VERSION: u8 = 1;

pub(crate) fn encode_reach(reached: &ReachedDisks) -> Vec<u8> {
    let carrier = ManagerMessage::NoState { sequence: REACH_SEQUENCE };
    let encoded = postcard::to_extend(&(0u64, carrier, REACH_VERSION, reached), vec![VERSION]);

    debug_assert!(encoded.is_ok(), "{encoded:?}");
    encoded.unwrap_or_default()
}

/// Returns `None` for any other message.
pub(crate) fn decode_reach(bytes: &[u8]) -> Option<ReachedDisks> {
    // Only this message has the time 0, so others are not decoded twice.
    match postcard::take_from_bytes(bytes.strip_prefix(&[VERSION, 0])?).ok()? {
        (ManagerMessage::NoState { sequence: REACH_SEQUENCE }, [REACH_VERSION, trailer @ ..]) => {
            postcard::from_bytes(trailer).ok()
        }
        _ => None,
    }
}

/// The reason why a peer's message cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the message is empty")]
    Empty,
    #[error("unsupported message version {0}; this node supports version {VERSION}")]
    Version(u8),
    #[error("unsupported extension version {0}; this node supports version {EXTENSION_VERSION}")]
    ExtensionVersion(u8),
    #[error(transparent)]
    Malformed(#[from] postcard::Error),
}

pub(crate) fn decode(bytes: &[u8]) -> Result<(u64, ManagerMessage), DecodeError> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => match postcard::take_from_bytes(rest)? {
            ((at_ms, ManagerMessage::NoState { sequence: EXTENSION_SEQUENCE }), [version, trailer @ ..]) => {
                match *version {
                    EXTENSION_VERSION => {
                        Ok((at_ms, ManagerMessage::Extension(postcard::from_bytes(trailer)?)))
                    }
                    other => Err(DecodeError::ExtensionVersion(other)),
                }
            }
            (
                (at_ms, ManagerMessage::NoState { sequence: UNGUARDED_SEQUENCE }),
                [UNGUARDED_VERSION, trailer @ ..],
            ) => Ok((at_ms, ManagerMessage::Unguarded(postcard::from_bytes(trailer)?))),
            (message, _) => Ok(message),
        },
        Some((&other, _)) => Err(DecodeError::Version(other)),
        None => Err(DecodeError::Empty),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_is_wrapped_as_release_0_4_expects() {
        let bytes = encode(7, &ManagerMessage::Extension(Extension::ApplyAttribute("pingd".into())));

        let (_, released): (u64, ManagerMessage) = postcard::from_bytes(&bytes[1..]).unwrap();
        assert!(bytes[0] == 1 && matches!(released, ManagerMessage::NoState { sequence: u64::MAX }));

        let (at_ms, message) = decode(&bytes).unwrap();
        assert!(
            at_ms == 7
                && matches!(message, ManagerMessage::Extension(Extension::ApplyAttribute(name)) if name == "pingd")
        );
    }
}
