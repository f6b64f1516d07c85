//! The requests, replies and events of a lockspace's users.

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::mode::{Flags, Mode};
use crate::value_block::VALUE_BYTES;
use crate::wire::WaitEdge;

/// Identifies one of this node's locks until it is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId(pub u64);

/// A request for a new lock.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest<'a> {
    /// The resource's name, of 1 to 64 bytes.
    pub name: &'a [u8],
    /// The requested mode.
    pub mode: Mode,
    /// The request's flags.
    pub flags: Flags,
    /// The requesting process. A process that does several things concurrently should set NODLCKWT and NODLCKBLK.
    pub pid: u32,
    /// A value that is returned with the completion.
    pub token: u64,
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockStatus {
    /// The request was granted: 0.
    Granted,
    /// A NOQUEUE request would have had to wait: EAGAIN.
    #[serde(rename = "Again")]
    WouldBlock,
    /// The request was chosen as a deadlock victim: EDEADLK.
    Deadlock,
    /// The request was cancelled: ECANCEL.
    Cancelled,
    /// The lock was released as requested: EUNLOCK.
    Unlocked,
    /// The master has reached its limit of locks: ENOMEM.
    Full,
    /// This node was evicted or has left, and has lost all of its locks.
    Lost,
}

/// The completion of a request. It corresponds to a completion callback (cast).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The lock.
    pub lock: LockId,
    /// The token of the completed request.
    pub token: u64,
    /// The result.
    pub status: LockStatus,
    /// The mode that the lock now holds, or `None` if the lock is gone.
    pub mode: Option<Mode>,
    /// DEMOTED: the lock lost its old mode while it waited, and others may have held a conflicting mode.
    pub is_demoted: bool,
    /// ALTMODE: the lock was granted its alternate mode.
    pub is_alternate_mode: bool,
    /// VALNOTVALID: the value block may not be the last one written.
    pub is_value_invalid: bool,
    /// The value block, if the request has VALBLK and reads it.
    pub value: Option<[u8; VALUE_BYTES]>,
}

/// An asynchronous notification for a lockspace's users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockEvent {
    /// A request that had to wait has completed.
    Done(Completion),
    /// This lock blocks another request. It corresponds to a blocking callback (bast).
    Blocks {
        /// The lock.
        lock: LockId,
        /// The token of the lock's last request.
        token: u64,
        /// The mode that the other request wants.
        mode: Mode,
    },
    /// A deadlock was found. The first wait is the victim, and completes with [`LockStatus::Deadlock`]. Only one member reports this
    /// event.
    Deadlock(Vec<WaitEdge>),
    /// The lockspace is ready for requests.
    Joined,
    /// This node has lost all of its locks, and others may get them. Holders must stop using them. All pending requests have
    /// already completed with [`LockStatus::Lost`]. This event follows every eviction, even if the node had no locks yet, so that the
    /// driver can confirm the release.
    Lost {
        /// The reason, as a message.
        reason: String,
    },
    /// All shards have moved to other masters. Once all frames are sent, this node can leave the group without any loss.
    Retired,
}

/// The immediate result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockReply {
    /// The request has completed, and no [`LockEvent::Done`] follows.
    Done(Completion),
    /// The request is pending, and exactly one [`LockEvent::Done`] follows.
    Pending(LockId),
}

/// The reason why a request was not accepted. No event follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockRefusal {
    /// The request came before [`LockEvent::Joined`], or after this node's membership ended.
    #[error("this node is not a member of the lockspace")]
    NoMember,
    /// Nothing can be granted until this node has quorum again.
    #[error("this node cannot use locks: its partition has no quorum")]
    NoQuorum,
    /// The request's parameters are invalid or contradictory.
    #[error("{0}")]
    Invalid(&'static str),
    /// There is no such lock.
    #[error("no such lock")]
    Unknown,
    /// The lock already has a request in flight.
    #[error("the lock is busy: its previous request has not completed")]
    Busy,
    /// This node already has [`crate::LOCAL_LOCKS_MAX`] locks.
    #[error("this node has reached its limit of locks")]
    Full,
    /// No orphan has that name.
    #[error("no such orphan lock")]
    NoOrphan,
    /// An orphan with that name exists, but holds another mode.
    #[error("the orphan lock has a different mode")]
    OtherMode,
    /// The lock has no request to cancel.
    #[error("the lock has no pending request")]
    NothingToCancel,
}

/// A holder of, or a waiter for, a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The holder's node.
    pub node: NodeId,
    /// The process ID on that node.
    pub pid: u32,
    /// The lock's ID on that node.
    pub lock: u64,
    /// The granted mode.
    pub mode: Option<Mode>,
    /// The requested mode, if the lock is waiting.
    pub requested: Option<Mode>,
    /// How long the lock has been in this state.
    pub age: std::time::Duration,
    /// The holder's node has failed and is not fenced yet. The lock remains until it is.
    pub is_awaiting_fence: bool,
    /// The lock's process has exited.
    pub is_orphan: bool,
}

/// The reasons why a resource is unavailable, for `plinth dlm holders NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContentionReport {
    /// The resource's master. Only that node knows all holders and waiters.
    pub master: NodeId,
    /// The granted locks.
    pub holders: Vec<Holder>,
    /// The waiting locks in order, conversions first.
    pub waiters: Vec<Holder>,
    /// What blocks all grants on the resource.
    pub blockers: Vec<GrantBlocker>,
}

/// A condition that blocks grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GrantBlocker {
    /// This node has no valid lease.
    Quorum,
    /// The given node has not reported its locks yet.
    LockReport(NodeId),
    /// The given node has failed and is not fenced yet, so it may still hold the lock.
    Fencing(NodeId),
}

/// The last membership change of a lockspace, as `dlm_tool ls` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    /// Members after the last change.
    pub members: Vec<NodeId>,
    /// The number of members that joined in this change.
    pub joined: usize,
    /// The number of members that left or failed.
    pub removed: usize,
    /// How many of those failed.
    pub failed: usize,
    /// The number of membership changes so far, and the number of changes that this node has finished recovering from.
    pub sequence: (u64, u64),
    /// The failed nodes that are not fenced yet.
    pub fencing: Vec<NodeId>,
}
