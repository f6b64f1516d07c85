//! The lock manager's requests and replies on the control socket.

use std::fmt;

use ha_locks::Mode;
use runtime::control::{self, Done, FailureKind};
use serde::{Deserialize, Serialize};

control::operations! {
    /// Takes a lock for the calling process.
    TakeLock = "lock.take": TakeLockRequest => GrantedLock;
    /// Requests a lock for a command that polls for the result, so that it needs no connection while it waits.
    RequestLock = "lock.ask": PolledLockRequest => PolledLockState;
    /// Polls for the result of a [`RequestLock`].
    PollLock = "lock.hear": LockPoll => PolledLockState;
    /// Releases a lock.
    Unlock = "lock.give": HeldLockRef => Done;
    /// Waits for a limited time for the loss of a lock. The reply is true if the lock was lost.
    WatchLock = "lock.watch": HeldLockRef => bool;
    /// Lists this node's lockspaces.
    ListLockspaces = "lock.spaces": () => Vec<LockspaceStatus>;
    /// Lists the holders and waiters of a resource.
    ExplainContention = "lock.why": LockQuery => ResourceContention;
    /// Lists all locks that this node knows of in a lockspace. The query's `name` is unused.
    DumpLocks = "lock.dump": LockQuery => Vec<DumpedLock>;
    /// Explains the waits in the lockspaces of all nodes.
    ExplainWaits = "lock.explain": () => Vec<LockspaceWaits>;
    /// Returns the lock manager's recent events.
    ReadEventLog = "lock.diary": () => Vec<EventLogEntry>;
    /// Joins a lockspace. The query's `name` is unused.
    JoinLockspace = "lock.join": LockQuery => Done;
    /// Leaves a lockspace. The query's `name` is unused.
    LeaveLockspace = "lock.leave": LockQuery => Done;
}

/// The longest time for which one request blocks. If many requests are already blocked, a request returns immediately, and the
/// client repeats it after [`POLL_INTERVAL_MS`].
pub const LONG_POLL_MS: u64 = 5_000;
/// The minimum interval between two polls. See [`LONG_POLL_MS`].
pub const POLL_INTERVAL_MS: u64 = 250;

/// The failure kind of a request that was chosen as a deadlock victim.
pub const DEADLOCK: FailureKind = FailureKind::new("deadlock");
/// The failure kind of a temporary condition: this node has no quorum, or has just lost the lockspace.
pub const SUSPENDED: FailureKind = FailureKind::new("suspended");
/// The kind of any other failure of the lock manager.
pub const LOCK_FAILED: FailureKind = FailureKind::new("lock");

/// A process's lock request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TakeLockRequest {
    /// The lockspace's name.
    pub lockspace: String,
    /// The resource's name, of 1 to 64 bytes.
    pub name: String,
    /// The requested mode.
    pub mode: Mode,
    /// How long to wait for other holders. 0 means not at all.
    #[serde(rename = "patience_ms")]
    pub timeout_ms: u64,
    /// The process that owns the lock. The lock is released when it exits.
    pub pid: u32,
}

/// A command's lock request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PolledLockRequest {
    /// The request. Its process is the caller, according to the socket's peer credentials.
    #[serde(rename = "wanted")]
    pub request: TakeLockRequest,
    /// The caller's descriptors for the read ends of two pipes. The lock is released when neither pipe has a writer left.
    pub pipes: [i32; 2],
    /// A process that holds a lock and is waiting for the caller. Deadlock detection treats that process and the caller as one
    /// process.
    #[serde(rename = "within")]
    pub enclosing_pid: Option<u32>,
    /// The caller intends to write the value block. If it exits without doing so, the value is invalidated.
    pub writes: bool,
}

/// The state of a command's lock request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolledLockState {
    /// The lock was granted.
    #[serde(rename = "Held")]
    Granted(GrantedLock),
    /// Others hold the lock. Poll with this number in a [`LockPoll`].
    #[serde(rename = "Waits")]
    Pending(u64),
    /// The lockspace is not usable yet, for the given reason. Repeat the request later.
    #[serde(rename = "Later")]
    Retry(String),
}

/// A poll for the result of a lock request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LockPoll {
    /// The number from [`PolledLockState::Pending`].
    pub ticket: u64,
    /// How much longer to wait for other holders.
    #[serde(rename = "patience_ms")]
    pub timeout_ms: u64,
}

/// A granted lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantedLock {
    /// The lock's ID on this node.
    pub lock: u64,
    /// The value block, or `None` if none has been written.
    pub value: Option<Vec<u8>>,
    /// The value block may be outdated, because a failed node may have written a newer value.
    #[serde(rename = "is_value_lost")]
    pub is_value_invalid: bool,
}

/// Identifies a lock to release or to watch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeldLockRef {
    /// The lockspace's name.
    pub lockspace: String,
    /// The lock's ID.
    pub lock: u64,
    /// The new value block, of up to 32 bytes. It is written only if the lock's mode allows that.
    #[serde(default)]
    pub value: Option<Vec<u8>>,
}

/// Identifies a lockspace, or a resource in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockQuery {
    /// The lockspace's name.
    pub lockspace: String,
    /// The resource's name.
    #[serde(default)]
    pub name: String,
}

/// The status of one of this node's lockspaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockspaceStatus {
    /// The lockspace's name.
    pub name: String,
    /// The lockspace's ID, as `dlm_tool ls` shows it.
    pub id: u32,
    /// The lockspace is usable, because this node has received its state from the other members.
    pub is_joined: bool,
    /// This node's partition has quorum.
    #[serde(default)]
    pub is_quorate: bool,
    /// The node IDs of the members.
    pub members: Vec<u32>,
    /// The number of members that joined in the last change.
    pub joined: usize,
    /// The number of members that left or failed in the last change.
    pub removed: usize,
    /// How many of those failed.
    pub failed: usize,
    /// The number of membership changes so far, and the number of changes whose recovery has finished.
    pub changes: (u64, u64),
    /// The failed nodes, whose locks remain until they are fenced.
    pub fencing: Vec<u32>,
    /// The number of locks that this node knows of.
    pub locks: usize,
    /// How many of those locks belong to this node.
    #[serde(rename = "own_locks")]
    pub local_locks: usize,
    /// The number of resources that this node knows of.
    pub resources: usize,
}

/// A holder of, or a waiter for, a resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockParty {
    /// The holder's node.
    pub node: u32,
    /// The process ID on that node.
    pub pid: u32,
    /// The process's name, or empty if it could not be determined.
    #[serde(default)]
    pub command: String,
    /// The lock's ID on that node.
    pub lock: u64,
    /// The granted mode.
    pub mode: Option<Mode>,
    /// The requested mode, if the lock is waiting.
    #[serde(rename = "wanted")]
    pub requested: Option<Mode>,
    /// How long the lock has been in this state.
    pub seconds: f64,
    /// The holder's node has failed and is not fenced yet.
    #[serde(rename = "is_lost")]
    pub is_awaiting_fence: bool,
    /// The lock's process has exited.
    pub is_orphan: bool,
}

impl fmt::Display for LockParty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LockParty { node, pid, command, seconds, .. } = self;
        let unfenced = if self.is_awaiting_fence { ", which has failed and is not fenced yet" } else { "" };
        let command = if command.is_empty() { "process" } else { command };
        write!(f, "node {node}{unfenced} ({command} {pid}, for {seconds:.0} s)")
    }
}

impl LockParty {
    /// Describes the first holder, for messages.
    pub fn describe_first_holder(holders: &[LockParty]) -> String {
        holders.first().map_or_else(|| "another node".to_owned(), LockParty::to_string)
    }
}

/// The reasons why a resource is unavailable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResourceContention {
    /// The resource's master.
    pub master: u32,
    /// The granted locks.
    pub holders: Vec<LockParty>,
    /// The waiting locks, in order.
    pub waiters: Vec<LockParty>,
    /// Descriptions of what blocks all grants on the resource.
    #[serde(rename = "waits_for")]
    pub blockers: Vec<String>,
    /// The master did not reply, so only the locks of the queried node are listed.
    #[serde(default)]
    pub is_partial: bool,
    /// The number of holders and waiters that were omitted because there are too many.
    #[serde(default)]
    #[serde(rename = "more")]
    pub omitted: usize,
}

/// An entry in the lock manager's event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLogEntry {
    /// The time in seconds since 1970.
    pub unix: u64,
    /// The lockspace, or empty if the event concerns all of them.
    pub lockspace: String,
    /// The message.
    pub text: String,
}

/// The waits in one lockspace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LockspaceWaits {
    /// The lockspace's name.
    pub lockspace: String,
    /// Descriptions of what recovery is waiting for.
    #[serde(rename = "waits_for")]
    pub recovery_blockers: Vec<String>,
    /// The resources that have waiters, by name, longest wait first.
    pub contended: Vec<(String, ResourceContention)>,
    /// The number of such resources that were omitted.
    #[serde(rename = "more")]
    pub omitted: usize,
    /// The last deadlocks, newest first.
    pub deadlocks: Vec<EventLogEntry>,
    /// The members that did not reply. The resources that they master are missing.
    #[serde(rename = "silent")]
    pub unresponsive: Vec<u32>,
}

/// A lock with its resource, as listed in a dump.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DumpedLock {
    /// The resource's name. Bytes that are not valid UTF-8 are replaced.
    pub name: String,
    /// The resource's master.
    pub master: u32,
    /// The lock's holder or waiter.
    pub party: LockParty,
}
