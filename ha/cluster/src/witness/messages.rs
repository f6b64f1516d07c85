//! Requests and replies. A channel belongs to one cluster, so incarnations are sent without the cluster's name.

use std::net::SocketAddr;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use serde::{Deserialize, Serialize};

use crate::codec::{decode, encode};
use crate::fence::DeviceAction;

/// The maximum number of third-party initiator names in one request.
pub const INITIATORS_MAX: usize = 16;
/// The maximum length of an iSCSI name (RFC 7143 4.2.7.1).
pub const INITIATOR_BYTES_MAX: usize = 223;
/// The maximum size of the record that a witness stores for a cluster.
pub const RECORD_BYTES_MAX: usize = 2048;
/// The maximum duration of a lease or a handover, in milliseconds.
pub const LEASE_MS_MAX: u32 = 120_000;
/// The maximum length of the text in a reply.
const TEXT_BYTES_MAX: usize = 1000;

/// An incarnation of a node in the channel's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationId {
    /// The node's ID.
    pub node: NodeId,
    /// The incarnation number, which identifies one start of the node.
    pub incarnation: Incarnation,
    /// The epoch at which the node joined the cluster.
    pub epoch: Epoch,
}

impl From<&NodeIncarnation> for IncarnationId {
    fn from(incarnation: &NodeIncarnation) -> IncarnationId {
        IncarnationId {
            node: incarnation.node,
            incarnation: incarnation.incarnation,
            epoch: incarnation.epoch,
        }
    }
}

impl IncarnationId {
    /// Adds the cluster's name to form a full incarnation.
    pub fn to_node_incarnation(self, cluster: &str) -> NodeIncarnation {
        let IncarnationId { node, incarnation, epoch } = self;
        NodeIncarnation { cluster: cluster.to_owned(), node, incarnation, epoch }
    }
}

/// A node's request to acquire or renew the vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The requesting node.
    pub by: IncarnationId,
    /// A sequence number that increases with each vote-related request of this incarnation, across all its connections.
    pub number: u64,
    /// How long the node relies on the vote, in milliseconds. The node starts this timer before it sends the request.
    pub lease_ms: u32,
    /// How long the other members of the node's partition may continue after the lease has expired, in milliseconds.
    pub handover_ms: u32,
    /// Whether the node holds the vote at this moment, by its own clock.
    pub holds_vote: bool,
}

/// A request to the witness or storage server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WitnessRequest {
    /// Make the storage fence a node, unfence it, or report whether it could fence.
    Fence {
        /// The requesting node.
        by: IncarnationId,
        /// The action to perform.
        verb: DeviceAction,
        /// The latest incarnation that the action applies to.
        last: IncarnationId,
        /// The names of the victim's initiators that do not identify their node when they log in.
        initiators: Vec<String>,
        /// The timeout in milliseconds, after which the request has failed.
        limit_ms: u32,
    },
    /// Acquire or renew the vote. See [`VoteRequest`].
    Vote(VoteRequest),
    /// Release the vote.
    ReleaseVote {
        /// The holder.
        by: IncarnationId,
        /// The sequence number, as in [`VoteRequest`].
        number: u64,
    },
    /// Store a record for the next holder.
    StoreRecord {
        /// The holder.
        by: IncarnationId,
        /// The sequence number, as in [`VoteRequest`].
        number: u64,
        /// The record, which replaces any earlier one.
        memory: Vec<u8>,
    },
    /// Ask for [`WitnessReply::Identity`]. Since release 0.4.
    Identify,
    /// Ask for [`WitnessReply::Portal`]. Since release 0.5.
    FindPortal {
        /// The name of an iSCSI target.
        target: String,
        /// The address at which the node reaches that target.
        address: SocketAddr,
    },
}

/// Whether a server's fences apply to a portal of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortalOwner {
    /// The server has the target, and listens at that address.
    Server,
    /// The server has the target, but not the address. The address may still be translated to one of the server's.
    Remote,
    /// The server lacks the target, or does not listen at that port of its own address.
    Other,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WitnessReply {
    /// The request succeeded.
    Done,
    /// The request failed, for this reason.
    Failed(String),
    /// The storage refuses the requesting node, because that node has been fenced itself.
    Refused(String),
    /// The requesting node holds the vote for the duration that it asked for.
    Granted {
        /// The record that previous holders have stored.
        memory: Vec<u8>,
    },
    /// Another node holds the vote, or may hold it.
    HeldByOther {
        /// The holder, if it is known.
        by: Option<NodeId>,
        /// The maximum time in milliseconds until the vote becomes available, unless the holder renews it.
        remaining_ms: u32,
    },
    /// A random number that the server chose at its start.
    Identity(u64),
    /// Whose portal it is.
    Portal(PortalOwner),
}

impl WitnessRequest {
    /// Encodes the request.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a request. Returns `None` if it is malformed or out of range.
    pub fn decode(bytes: &[u8]) -> Option<WitnessRequest> {
        decode(bytes).filter(|request| match request {
            WitnessRequest::Fence { initiators, .. } => {
                let is_valid_name = |name: &String| (1..=INITIATOR_BYTES_MAX).contains(&name.len());
                initiators.len() <= INITIATORS_MAX && initiators.iter().all(is_valid_name)
            }
            WitnessRequest::Vote(vote) => {
                (1..=LEASE_MS_MAX).contains(&vote.lease_ms) && vote.handover_ms <= LEASE_MS_MAX
            }
            WitnessRequest::ReleaseVote { .. } | WitnessRequest::Identify => true,
            WitnessRequest::FindPortal { target, .. } => target.len() <= INITIATOR_BYTES_MAX,
            WitnessRequest::StoreRecord { memory, .. } => memory.len() <= RECORD_BYTES_MAX,
        })
    }
}

impl WitnessReply {
    /// Encodes the reply, truncating a long text.
    pub fn encode(&self) -> Vec<u8> {
        let truncate = |text: &str| {
            let fits = text.char_indices().take_while(|(at, c)| at + c.len_utf8() <= TEXT_BYTES_MAX);
            fits.map(|(_, c)| c).collect::<String>()
        };
        match self {
            WitnessReply::Failed(reason) => encode(&WitnessReply::Failed(truncate(reason))),
            WitnessReply::Refused(reason) => encode(&WitnessReply::Refused(truncate(reason))),
            reply => encode(reply),
        }
    }

    /// Decodes a reply. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<WitnessReply> {
        decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::witness::channel::MESSAGE_BYTES_MAX;

    const REQUESTER: IncarnationId =
        IncarnationId { node: NodeId(4), incarnation: Incarnation(u64::MAX), epoch: Epoch(17) };

    fn fence(initiators: Vec<String>) -> WitnessRequest {
        WitnessRequest::Fence {
            by: REQUESTER,
            verb: DeviceAction::Off,
            last: REQUESTER,
            initiators,
            limit_ms: u32::MAX,
        }
    }

    #[test]
    fn maximum_size_messages_fit_and_oversized_ones_are_rejected() {
        let longest = fence(vec!["i".repeat(INITIATOR_BYTES_MAX); INITIATORS_MAX]);
        let vote = VoteRequest { by: REQUESTER, number: 1, lease_ms: 1, handover_ms: 0, holds_vote: false };
        let memory =
            WitnessRequest::StoreRecord { by: REQUESTER, number: 1, memory: vec![1; RECORD_BYTES_MAX] };
        for request in [
            longest,
            memory,
            WitnessRequest::Vote(vote),
            WitnessRequest::ReleaseVote { by: REQUESTER, number: 1 },
        ] {
            let bytes = request.encode();
            assert!(bytes.len() <= MESSAGE_BYTES_MAX);
            assert_eq!(WitnessRequest::decode(&bytes), Some(request));
            assert_eq!(WitnessRequest::decode(&bytes[1..]), None);
            assert_eq!(WitnessRequest::decode(&[&bytes[..], &[0]].concat()), None);
        }

        let wrong = [
            fence(vec!["i".into(); INITIATORS_MAX + 1]),
            fence(vec![String::new()]),
            fence(vec!["i".repeat(INITIATOR_BYTES_MAX + 1)]),
            WitnessRequest::StoreRecord { by: REQUESTER, number: 1, memory: vec![1; RECORD_BYTES_MAX + 1] },
            WitnessRequest::Vote(VoteRequest { lease_ms: 0, ..vote }),
            WitnessRequest::Vote(VoteRequest { handover_ms: LEASE_MS_MAX + 1, ..vote }),
        ];

        assert!(wrong.iter().all(|request| WitnessRequest::decode(&request.encode()).is_none()));
    }

    #[test]
    fn long_reason_is_truncated_at_a_character_boundary() {
        let reply = WitnessReply::decode(&WitnessReply::Failed("ä".repeat(600)).encode());
        assert_eq!(reply, Some(WitnessReply::Failed("ä".repeat(500))));
    }
}
