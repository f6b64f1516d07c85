//! What members of a lockspace say to each other: messages in frames from one to another, and words to the whole group.
//!
//! A frame is the version of its form, the lockspace, the epoch in which its sender wrote it, and messages until its end. Whatever comes is hostile:
//! nothing here allocates by a length that somebody says, and what cannot be read ends the connection.

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::Status;
use crate::core::Value;
use crate::mode::{Flags, Mode};

/// Version of the form of frames and words.
pub const VERSION: u8 = 1;
/// Bytes of a frame before its messages.
pub const HEAD_BYTES: usize = 13;
/// Bytes of a frame at which another one begins.
pub const FRAME_BYTES: usize = 64 * 1024;
/// A frame is never longer.
pub const FRAME_BYTES_MAX: usize = FRAME_BYTES + MESSAGE_BYTES_MAX;
/// Bytes of one message at most: of a list of who waits for whom.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// From one member to another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message<'a> {
    /// To the master: a lock that the sender wants, has, or both.
    Lock {
        /// Of the resource.
        #[serde(borrow)]
        name: &'a [u8],
        /// By the sender's count.
        id: u64,
        /// Number of what is asked.
        op: u32,
        /// What it holds.
        mode: Option<Mode>,
        /// What it asks for.
        wanted: Option<Mode>,
        /// With its request.
        flags: Flags,
        /// The process that it is for.
        pid: u32,
        /// For how long it has had what it has, or waited, in microseconds.
        age_us: u64,
        /// What its holder knows of the value block.
        value: Option<Value>,
    },
    /// To the master: another mode.
    Convert {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
        /// Number of what is asked.
        op: u32,
        /// The mode.
        wanted: Mode,
        /// With it.
        flags: Flags,
        /// What was written.
        value: Option<Value>,
    },
    /// To the master: the lock is given up.
    Unlock {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
        /// Number of what is asked.
        op: u32,
        /// What was written.
        value: Option<Value>,
    },
    /// To another master than the one that was told first: a lock was given up.
    Gone {
        /// Of the resource.
        #[serde(borrow)]
        name: &'a [u8],
        /// The lock.
        id: u64,
        /// Number of what was asked.
        op: u32,
        /// What was written.
        value: Option<Value>,
    },
    /// To the master: do not wait for that any more.
    Cancel {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
        /// Number of what was asked.
        op: u32,
    },
    /// From the master: how it ended.
    Done {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
        /// Number of what was asked.
        op: u32,
        /// How.
        status: Status,
        /// What the lock holds now.
        mode: Option<Mode>,
        /// What the master did with its modes.
        marks: u8,
        /// The value block.
        value: Option<Value>,
    },
    /// From the master: somebody wants what does not go with that lock.
    Blocks {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
        /// What is wanted.
        mode: Mode,
    },
    /// From the master: a conversion gave up its old mode, and still waits.
    Demoted {
        /// Of its resource.
        family: u16,
        /// The lock.
        id: u64,
    },
    /// From the last master to the next one.
    Value {
        /// Of the resource.
        #[serde(borrow)]
        name: &'a [u8],
        /// What it is.
        value: Value,
    },
    /// From the last master to the next one: the value of a name that nobody uses may be lost.
    Doubtful {
        /// Of all such names.
        family: u16,
    },
    /// To a new master: it has heard of all locks that the sender has there.
    Told {
        /// The epoch of which it is master.
        epoch: u64,
    },
    /// Orphans of that process, or of all, are given up.
    Purge {
        /// 0: of all.
        pid: u32,
    },
    /// To the first member: somebody has waited for long.
    Suspect,
    /// From the first member: who waits for whom?
    Search {
        /// Which question.
        number: u64,
    },
    /// Some of those who wait for what the sender is master of.
    Waits {
        /// Which question.
        number: u64,
        /// All were told.
        is_last: bool,
        /// Them.
        waits: Vec<Wait>,
        /// Locks that the sender gave up, of which their masters may not have heard.
        gone: Vec<u64>,
    },
    /// From the first member to a master: this one gives way in a deadlock.
    Victim {
        /// Of the resource.
        #[serde(borrow)]
        name: &'a [u8],
        /// What waits.
        waits: Claim,
    },
    /// The answer to that.
    Judged,
}

/// A process that asks for locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Process {
    /// Its node.
    pub node: NodeId,
    /// Its number there.
    pub pid: u32,
}

/// A lock at one time of its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// Whose it is.
    pub process: Process,
    /// By its node's count.
    pub id: u64,
    /// What was asked of it last.
    pub op: u32,
    /// What it wants, or holds.
    pub mode: Mode,
}

/// A process that waits for another one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wait {
    /// What waits.
    pub waits: Claim,
    /// What is in the way.
    pub holds: Claim,
    /// Of the resource.
    pub name: Vec<u8>,
    /// For how long, milliseconds.
    pub age_ms: u64,
}

/// A member, as all know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Present {
    /// Who.
    pub node: NodeId,
    /// It knows who is master of what.
    pub knows: bool,
    /// It is about to leave.
    pub leaves: bool,
    /// The number of its last question.
    pub asked: u64,
}

/// From one member to all, at one place of the group's order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Word {
    /// Who just came asks what it has to know.
    Ask {
        /// Counts its questions.
        number: u64,
    },
    /// The answer.
    State {
        /// Who asked.
        to: NodeId,
        /// Which question.
        number: u64,
        /// The epoch of the question.
        epoch: u64,
        /// Bytes at the end of a name that do not tell families apart.
        tail: u8,
        /// Who is there.
        members: Vec<Present>,
        /// The masters of all families: so many after each other.
        masters: Vec<(NodeId, u16)>,
    },
    /// The sender gives families to another master.
    Move {
        /// Whom.
        to: NodeId,
        /// Which.
        families: Vec<u16>,
    },
    /// The sender is about to leave: nothing moves to it.
    Leave,
    /// Messages between the sender and another one were lost.
    Broken {
        /// The other one.
        peer: NodeId,
        /// Since when they had been talking.
        since: u64,
    },
}

impl Word {
    /// As it goes.
    pub fn encode(&self) -> Vec<u8> {
        // A vector takes whatever comes.
        postcard::to_extend(self, vec![VERSION]).unwrap_or_default()
    }

    /// None: it is of another release, or nonsense.
    pub fn decode(bytes: &[u8]) -> Option<Word> {
        let (&VERSION, rest) = bytes.split_first()? else { return None };
        postcard::from_bytes(rest).ok()
    }
}

/// What a peer sent that cannot be read. The connection to it has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadFrame {
    /// It has no room for its head.
    #[error("a frame of {0} bytes is shorter than its head, or longer than {FRAME_BYTES_MAX}")]
    Length(usize),
    /// Not [`VERSION`].
    #[error("frames of version {0} are not known here, only {VERSION}")]
    Version(u8),
    /// Not a message.
    #[error("message {0} of a frame cannot be read")]
    Message(usize),
    /// It is ahead of this node, and more than can be kept until that has heard the same.
    #[error("more than {0} bytes came that are ahead of this node")]
    Ahead(usize),
}

/// A new frame.
pub fn head(lockspace: u32, epoch: u64) -> Vec<u8> {
    let mut frame = Vec::with_capacity(256);
    frame.push(VERSION);
    frame.extend(lockspace.to_le_bytes());
    frame.extend(epoch.to_le_bytes());
    frame
}

/// Puts a message behind those that a frame has.
pub fn append(frame: &mut Vec<u8>, message: &Message<'_>) {
    *frame = postcard::to_extend(message, std::mem::take(frame)).unwrap_or_default();
}

/// The lockspace of a frame, and its epoch.
pub fn read_head(frame: &[u8]) -> Result<(u32, u64), BadFrame> {
    let length = BadFrame::Length(frame.len());
    if frame.len() > FRAME_BYTES_MAX {
        return Err(length);
    }
    let (&version, rest) = frame.split_first().ok_or(length)?;
    if version != VERSION {
        return Err(BadFrame::Version(version));
    }
    let (lockspace, rest) = rest.split_first_chunk().ok_or(length)?;
    let epoch = rest.first_chunk().ok_or(length)?;
    Ok((u32::from_le_bytes(*lockspace), u64::from_le_bytes(*epoch)))
}

/// The epoch of a frame.
pub fn epoch(frame: &[u8]) -> Result<u64, BadFrame> {
    read_head(frame).map(|(_, epoch)| epoch)
}

/// The messages of a frame, in order.
pub fn messages(frame: &[u8]) -> impl Iterator<Item = Result<Message<'_>, BadFrame>> {
    let mut rest = frame.get(HEAD_BYTES..).unwrap_or_default();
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
                Some(Err(BadFrame::Message(count)))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> Vec<Message<'static>> {
        let value = Some(Value { number: 300, valid: true, bytes: [7; 32] });
        let (id, op, family) = (1 << 40, 3, 77);
        let process = Process { node: NodeId(2), pid: 9 };
        let claim = Claim { process, id, op, mode: Mode::Pr };
        let wait = Wait { waits: claim, holds: claim, name: b"r".into(), age_ms: 5 };
        vec![
            Message::Lock {
                name: b"V_vg0",
                id,
                op,
                mode: None,
                wanted: Some(Mode::Ex),
                flags: Flags::VALBLK,
                pid: 1,
                age_us: 0,
                value,
            },
            Message::Convert { family, id, op, wanted: Mode::Nl, flags: Flags::NONE, value },
            Message::Waits { number: 1, is_last: true, waits: vec![wait], gone: vec![id] },
            Message::Told { epoch: 5 },
        ]
    }

    #[test]
    fn messages_go_and_come() {
        let mut frame = head(9, 7);
        some().iter().for_each(|message| append(&mut frame, message));
        assert_eq!(read_head(&frame), Ok((9, 7)));
        assert_eq!(messages(&frame).collect::<Result<Vec<_>, _>>(), Ok(some()));
    }

    #[test]
    fn what_is_cut_or_changed_is_no_frame_or_another_one() {
        let mut frame = head(9, 7);
        some().iter().for_each(|message| append(&mut frame, message));
        for len in 0..frame.len() {
            let part = &frame[..len];
            assert_eq!(epoch(part).is_ok(), len >= HEAD_BYTES);
            assert!(messages(part).count() <= 4);
        }
        assert_eq!(epoch(&[2; 20]), Err(BadFrame::Version(2)));
        assert_eq!(epoch(&vec![1; FRAME_BYTES_MAX + 1]), Err(BadFrame::Length(FRAME_BYTES_MAX + 1)));
        let mut bad = head(9, 7);
        bad.extend([255; 9]);
        assert_eq!(messages(&bad).collect::<Vec<_>>(), [Err(BadFrame::Message(1))]);
    }

    #[test]
    fn words_go_and_come() {
        let word = Word::Move { to: NodeId(3), families: vec![1, 8191] };
        assert_eq!(Word::decode(&word.encode()), Some(word));
        assert_eq!((Word::decode(&[]), Word::decode(&[VERSION, 99]), Word::decode(&[9])), (None, None, None));
    }
}
