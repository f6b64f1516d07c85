//! The wire format of a lockspace: point-to-point messages in frames, and broadcasts to the group.
//!
//! A frame consists of the format version, the lockspace ID, the sender's epoch, and messages up to its end. All input is
//! untrusted. Nothing is allocated based on a length from the wire, and a frame that cannot be decoded ends the connection.

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::LockStatus;
use crate::mode::{Flags, Mode};
use crate::value_block::ValueBlock;

/// The format version of frames and group messages.
pub const VERSION: u8 = 1;
/// The size of a frame's header in bytes.
pub const HEADER_BYTES: usize = 13;
/// The frame size at which a new frame is started.
pub const FRAME_BYTES: usize = 64 * 1024;
/// The maximum size of a frame.
pub const FRAME_BYTES_MAX: usize = FRAME_BYTES + MESSAGE_BYTES_MAX;
/// The maximum size of one message. The largest is a list of waits.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message<'a> {
    /// To the master: a lock that the sender requests, holds, or both.
    Lock {
        /// The resource's name.
        #[serde(borrow)]
        name: &'a [u8],
        /// The lock's ID on the sender.
        id: u64,
        /// The request's sequence number.
        op: u32,
        /// The granted mode.
        mode: Option<Mode>,
        /// The requested mode.
        requested: Option<Mode>,
        /// The request's flags.
        flags: Flags,
        /// The process that owns the lock.
        pid: u32,
        /// How long the lock has held its mode or has waited, in microseconds.
        age_us: u64,
        /// The holder's copy of the value block.
        value: Option<ValueBlock>,
    },
    /// To the master: a conversion.
    Convert {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
        /// The request's sequence number.
        op: u32,
        /// The requested mode.
        requested: Mode,
        /// The request's flags.
        flags: Flags,
        /// The value block, if the conversion wrote it.
        value: Option<ValueBlock>,
    },
    /// To the master: an unlock.
    Unlock {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
        /// The request's sequence number.
        op: u32,
        /// The value block, if the unlock wrote it.
        value: Option<ValueBlock>,
    },
    /// To a new master: an unlock that was first sent to the previous master.
    ResentUnlock {
        /// The resource's name.
        #[serde(borrow)]
        name: &'a [u8],
        /// The lock's ID.
        id: u64,
        /// The request's sequence number.
        op: u32,
        /// The value block, if the unlock wrote it.
        value: Option<ValueBlock>,
    },
    /// To the master: cancel a pending request.
    Cancel {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
        /// The sequence number of the request to cancel.
        op: u32,
    },
    /// From the master: the completion of a request.
    Done {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
        /// The request's sequence number.
        op: u32,
        /// The result.
        status: LockStatus,
        /// The mode that the lock now holds.
        mode: Option<Mode>,
        /// The lock's status flags, which say whether the master demoted it or granted its alternate mode.
        status_flags: u8,
        /// The value block.
        value: Option<ValueBlock>,
    },
    /// From the master: this lock blocks another request.
    Blocks {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
        /// The mode that the other request wants.
        mode: Mode,
    },
    /// From the master: a conversion has lost its old mode, and is still waiting.
    Demoted {
        /// The resource's shard.
        shard: u16,
        /// The lock's ID.
        id: u64,
    },
    /// From the previous master to the new one: a resource's value block.
    Value {
        /// The resource's name.
        #[serde(borrow)]
        name: &'a [u8],
        /// The value block.
        value: ValueBlock,
    },
    /// From the previous master to the new one: the values of idle resources may have been lost.
    ValuesLost {
        /// The affected shard.
        shard: u16,
    },
    /// To a new master: the sender has reported all of its locks in the master's new shards.
    LocksReported {
        /// The epoch in which the rebuild began.
        epoch: u64,
    },
    /// Release the orphans of one process, or of all processes.
    Purge {
        /// The process ID, or 0 for all.
        pid: u32,
    },
    /// To the first member: a request has waited long enough to suspect a deadlock.
    Suspect,
    /// From the first member: a request for the wait-for graph.
    Search {
        /// The request's number.
        number: u64,
    },
    /// Part of the reply to a search: waits on resources that the sender masters.
    WaitEdges {
        /// The request's number.
        number: u64,
        /// This is the last part of the reply.
        is_last: bool,
        /// The wait-for edges.
        edges: Vec<WaitEdge>,
        /// Locks that the sender has released, although their masters may not know yet.
        released: Vec<u64>,
    },
    /// From the first member to a master: cancel this request as a deadlock victim.
    Victim {
        /// The resource's name.
        #[serde(borrow)]
        name: &'a [u8],
        /// The waiting request.
        waiter: LockVersion,
    },
    /// The reply to `Victim`.
    VictimCancelled,
}

/// A process that requests locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Process {
    /// The process's node.
    pub node: NodeId,
    /// The process ID on that node.
    pub pid: u32,
}

/// A lock as of one particular request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockVersion {
    /// The process that owns the lock.
    pub process: Process,
    /// The lock's ID on its node.
    pub id: u64,
    /// The sequence number of the lock's last request.
    pub op: u32,
    /// The requested or granted mode.
    pub mode: Mode,
}

/// An edge of the wait-for graph: one process waits for another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaitEdge {
    /// The waiting lock.
    pub waiter: LockVersion,
    /// The blocking lock.
    pub blocker: LockVersion,
    /// The resource's name.
    pub name: Vec<u8>,
    /// The duration of the wait in milliseconds.
    pub age_ms: u64,
}

/// A member's entry in the shared state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEntry {
    /// The member's node.
    pub node: NodeId,
    /// The member knows the master of each shard.
    pub is_synced: bool,
    /// The member is about to leave.
    pub is_leaving: bool,
    /// The number of the member's last state request.
    pub last_state_request: u64,
}

/// A broadcast to all members, which is delivered at one position in the group's order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockspaceBroadcast {
    /// A joining member requests the shared state.
    StateRequest {
        /// The request's number.
        number: u64,
    },
    /// The reply to `StateRequest`.
    State {
        /// The requesting member.
        to: NodeId,
        /// The request's number.
        number: u64,
        /// The epoch of the request.
        epoch: u64,
        /// The number of bytes at the end of a name that are ignored when its shard is chosen.
        tail: u8,
        /// The current members.
        members: Vec<MemberEntry>,
        /// The masters of all shards, run-length encoded.
        masters: Vec<(NodeId, u16)>,
    },
    /// The sender hands shards over to another master.
    Move {
        /// The new master.
        to: NodeId,
        /// The shards.
        shards: Vec<u16>,
    },
    /// The sender is about to leave, so no shard may move to it.
    Leave,
    /// Messages between the sender and another member were lost.
    LinkBroken {
        /// The other member.
        peer: NodeId,
        /// The epoch in which their link was opened.
        since: u64,
    },
}

impl LockspaceBroadcast {
    /// Encodes the message for the group.
    pub fn encode(&self) -> Vec<u8> {
        // Serializing into a vector cannot fail.
        let encoded = postcard::to_extend(self, vec![VERSION]);
        debug_assert!(encoded.is_ok(), "{encoded:?}");
        encoded.unwrap_or_default()
    }

    /// Returns `None` if the message has another version or is malformed.
    pub fn decode(bytes: &[u8]) -> Option<LockspaceBroadcast> {
        let (&VERSION, rest) = bytes.split_first()? else { return None };
        postcard::from_bytes(rest).ok()
    }
}

/// The reason why a peer's frame was rejected. The connection to that peer must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is shorter than its header, or too long.
    #[error("invalid frame length of {0} bytes: shorter than the header or longer than {FRAME_BYTES_MAX}")]
    Length(usize),
    /// The frame's version is not [`VERSION`].
    #[error("unsupported frame version {0}: expected {VERSION}")]
    Version(u8),
    /// A message in the frame cannot be decoded.
    #[error("cannot decode message {0} of a frame")]
    Message(usize),
    /// The peer is in a later epoch, and has sent more than this node can buffer until it catches up.
    #[error("received more than {0} bytes of frames from a later epoch than this node's")]
    EarlyFrameOverflow(usize),
}

/// Starts a new frame with its header.
pub fn head(lockspace: u32, epoch: u64) -> Vec<u8> {
    let mut frame = Vec::with_capacity(256);
    frame.push(VERSION);
    frame.extend(lockspace.to_le_bytes());
    frame.extend(epoch.to_le_bytes());
    frame
}

/// Appends a message to a frame.
pub fn append(frame: &mut Vec<u8>, message: &Message<'_>) {
    let encoded = postcard::to_extend(message, std::mem::take(frame));
    debug_assert!(encoded.is_ok(), "{encoded:?}");
    *frame = encoded.unwrap_or_default();
}

/// The lockspace ID and the epoch of a frame.
pub fn peek_frame_header(frame: &[u8]) -> Result<(u32, u64), FrameError> {
    let length = FrameError::Length(frame.len());
    if frame.len() > FRAME_BYTES_MAX {
        return Err(length);
    }

    let (&version, rest) = frame.split_first().ok_or(length)?;
    if version != VERSION {
        return Err(FrameError::Version(version));
    }

    let (lockspace, rest) = rest.split_first_chunk().ok_or(length)?;
    let epoch = rest.first_chunk().ok_or(length)?;
    Ok((u32::from_le_bytes(*lockspace), u64::from_le_bytes(*epoch)))
}

/// The epoch of a frame.
pub fn epoch(frame: &[u8]) -> Result<u64, FrameError> {
    peek_frame_header(frame).map(|(_, epoch)| epoch)
}

/// The messages of a frame, in order.
pub fn messages(frame: &[u8]) -> impl Iterator<Item = Result<Message<'_>, FrameError>> {
    let mut rest = frame.get(HEADER_BYTES..).unwrap_or_default();
    let mut count = 0;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }

        count += 1;
        match postcard::take_from_bytes(rest) {
            Ok((message, after)) => {
                rest = after;
                Some(Ok(message))
            }
            Err(_) => {
                rest = &[];
                Some(Err(FrameError::Message(count)))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_messages() -> Vec<Message<'static>> {
        let value = Some(ValueBlock { number: 300, valid: true, bytes: [7; 32] });
        let id = 1 << 40;
        let op = 3;
        let shard = 77;
        let process = Process { node: NodeId(2), pid: 9 };
        let version = LockVersion { process, id, op, mode: Mode::Pr };
        let edge = WaitEdge { waiter: version, blocker: version, name: b"r".into(), age_ms: 5 };

        vec![
            Message::Lock {
                name: b"V_vg0",
                id,
                op,
                mode: None,
                requested: Some(Mode::Ex),
                flags: Flags::VALBLK,
                pid: 1,
                age_us: 0,
                value,
            },
            Message::Convert { shard, id, op, requested: Mode::Nl, flags: Flags::NONE, value },
            Message::WaitEdges { number: 1, is_last: true, edges: vec![edge], released: vec![id] },
            Message::LocksReported { epoch: 5 },
        ]
    }

    #[test]
    fn messages_round_trip() {
        let mut frame = head(9, 7);
        for message in sample_messages().iter() {
            append(&mut frame, message);
        }

        assert_eq!(peek_frame_header(&frame), Ok((9, 7)));
        assert_eq!(messages(&frame).collect::<Result<Vec<_>, _>>(), Ok(sample_messages()));
    }

    #[test]
    fn truncated_or_corrupt_frames_are_handled_safely() {
        let mut frame = head(9, 7);
        for message in sample_messages().iter() {
            append(&mut frame, message);
        }

        for len in 0..frame.len() {
            let part = &frame[..len];
            assert_eq!(epoch(part).is_ok(), len >= HEADER_BYTES);
            assert!(messages(part).count() <= 4);
        }

        assert_eq!(epoch(&[2; 20]), Err(FrameError::Version(2)));
        assert_eq!(epoch(&vec![1; FRAME_BYTES_MAX + 1]), Err(FrameError::Length(FRAME_BYTES_MAX + 1)));

        let mut bad = head(9, 7);
        bad.extend([255; 9]);
        assert_eq!(messages(&bad).collect::<Vec<_>>(), [Err(FrameError::Message(1))]);
    }

    #[test]
    fn broadcasts_round_trip() {
        let broadcast = LockspaceBroadcast::Move { to: NodeId(3), shards: vec![1, 8191] };
        assert_eq!(LockspaceBroadcast::decode(&broadcast.encode()), Some(broadcast));
        assert_eq!(
            (
                LockspaceBroadcast::decode(&[]),
                LockspaceBroadcast::decode(&[VERSION, 99]),
                LockspaceBroadcast::decode(&[9])
            ),
            (None, None, None)
        );
    }
}
