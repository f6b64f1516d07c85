//! What the control socket carries of locks.

use std::fmt;

use ha_dlm::Mode;
use serde::{Deserialize, Serialize};

/// Takes a lock for the process that asks: [`Wanted`], answered by [`Held`].
pub const LOCK: &str = "lock.take";
/// The same for a command that comes back for the answer, so that it needs no connection while it waits: [`Asks`], answered by [`Asked`].
pub const ASK: &str = "lock.ask";
/// What became of that: [`Ticket`], answered by [`Asked`].
pub const HEAR: &str = "lock.hear";
/// Gives it up: [`GivesUp`].
pub const UNLOCK: &str = "lock.give";
/// Waits until it is lost: [`GivesUp`], answered by whether it is.
pub const WATCH: &str = "lock.watch";
/// The lockspaces of this node: [`Lockspace`].
pub const LIST: &str = "lock.spaces";
/// Who has a resource, and who waits for it: [`About`], answered by [`Why`].
pub const WHY: &str = "lock.why";
/// All locks that this node knows of in a lockspace: [`About`] without a name, answered by [`Known`].
pub const DUMP: &str = "lock.dump";
/// What is waited for, in the lockspaces of all nodes: [`Explained`] for each.
pub const EXPLAIN: &str = "lock.explain";
/// What the lock manager did last: [`Line`]s.
pub const DIARY: &str = "lock.diary";
/// Comes to a lockspace: [`About`] without a name.
pub const JOIN: &str = "lock.join";
/// Leaves it: [`About`] without a name.
pub const LEAVE: &str = "lock.leave";

/// The longest that one question waits. Where many do it is answered at once, and asked again after [`PAUSE_MS`].
pub const WATCH_MS: u64 = 5_000;
/// See [`WATCH_MS`].
pub const PAUSE_MS: u64 = 250;

/// The kind of a failure: somebody has to give way in a deadlock, and it was this one.
pub const DEADLOCK: &str = "deadlock";
/// The kind of a failure that may end by itself: this node has no quorum, or has just lost the lockspace.
pub const SUSPENDED: &str = "suspended";

/// What a process wants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Wanted {
    /// Where.
    pub lockspace: String,
    /// The resource: 1 to 64 bytes.
    pub name: String,
    /// What it is to allow.
    pub mode: Mode,
    /// How long it waits for others; 0: not at all.
    pub patience_ms: u64,
    /// The process that it is for: the lock ends with it.
    pub pid: u32,
}

/// What a command wants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Asks {
    /// What. Its process is the one that asks, by the word of the socket.
    pub wanted: Wanted,
    /// Numbers of descriptors of that process: ends of pipes to read from. The lock ends when nobody has the other end of any of them.
    pub pipes: [i32; 2],
    /// A process with a lock that waits for this one: in a deadlock both are one.
    pub within: Option<u32>,
    /// It means to leave a value: without it, nobody knows the value any more.
    pub writes: bool,
}

/// What becomes of a lock that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Asked {
    /// It is there.
    Held(Held),
    /// Others have it. The number is for [`Ticket`].
    Waits(u64),
    /// The lockspace cannot be used yet, and why: it is to be asked for again.
    Later(String),
}

/// Asks for what became of a lock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Ticket {
    /// As [`Asked::Waits`] has it.
    pub ticket: u64,
    /// How long others are waited for yet.
    pub patience_ms: u64,
}

/// A lock that a process has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// By this node's count.
    pub lock: u64,
    /// The value block; none: nobody has written one.
    pub value: Option<Vec<u8>>,
    /// A node that may have written a newer one was lost.
    pub is_value_lost: bool,
}

/// A lock that is given up, or watched.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GivesUp {
    /// Where.
    pub lockspace: String,
    /// Which.
    pub lock: u64,
    /// What the value block is to be, where the mode may write it: up to 32 bytes.
    #[serde(default)]
    pub value: Option<Vec<u8>>,
}

/// A lockspace, or a resource there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct About {
    /// Where.
    pub lockspace: String,
    /// Of the resource.
    #[serde(default)]
    pub name: String,
}

/// A lockspace of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lockspace {
    /// Its name.
    pub name: String,
    /// Its number, as `dlm_tool ls` shows it.
    pub id: u32,
    /// Whether it can be used: this node has heard what the others have.
    pub is_joined: bool,
    /// Whether this node may act: its side of the cluster has quorum.
    #[serde(default)]
    pub is_quorate: bool,
    /// Who is in it.
    pub members: Vec<u32>,
    /// Members that came with the last change.
    pub joined: usize,
    /// Those that went.
    pub removed: usize,
    /// Those of them that were lost.
    pub failed: usize,
    /// Changes so far, and those that are over.
    pub changes: (u64, u64),
    /// Lost nodes whose locks stay until they are fenced.
    pub fencing: Vec<u32>,
    /// Locks that this node knows of.
    pub locks: usize,
    /// Those of them that are its own.
    pub own_locks: usize,
    /// Resources that this node knows of.
    pub resources: usize,
}

/// Who has a lock, or wants one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Party {
    /// Its node.
    pub node: u32,
    /// Its process there.
    pub pid: u32,
    /// What that is; empty where it cannot be asked.
    #[serde(default)]
    pub command: String,
    /// By its node's count.
    pub lock: u64,
    /// What it holds.
    pub mode: Option<Mode>,
    /// What it waits for.
    pub wanted: Option<Mode>,
    /// For how long.
    pub seconds: f64,
    /// Its node is lost, and not fenced yet.
    pub is_lost: bool,
    /// Its process left the lock behind.
    pub is_orphan: bool,
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Party { node, pid, command, seconds, .. } = self;
        let lost = if self.is_lost { ", which is lost and not fenced yet" } else { "" };
        let command = if command.is_empty() { "process" } else { command };
        write!(f, "node {node}{lost} ({command} {pid}, for {seconds:.0} s)")
    }
}

impl Party {
    /// Who is in the way, in words.
    pub fn first_of(holders: &[Party]) -> String {
        holders.first().map_or_else(|| "another node".to_owned(), Party::to_string)
    }
}

/// Why a resource is not to be had.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Why {
    /// Who decides.
    pub master: u32,
    /// Who has it.
    pub holders: Vec<Party>,
    /// Who waits, in order.
    pub waiters: Vec<Party>,
    /// What nothing is granted for until it is over, in words.
    pub waits_for: Vec<String>,
    /// Its master did not answer: these are the locks of the asked node alone.
    #[serde(default)]
    pub is_partial: bool,
    /// Holders and waiters that are left out, since there are so many.
    #[serde(default)]
    pub more: usize,
}

/// Something that the lock manager did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// When, in seconds since 1970.
    pub unix: u64,
    /// Where; empty: it is about all lockspaces.
    pub lockspace: String,
    /// What.
    pub text: String,
}

/// What is waited for in a lockspace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Explained {
    /// Its name.
    pub lockspace: String,
    /// What recovery waits for, in words.
    pub waits_for: Vec<String>,
    /// Resources that somebody waits for, by their names; those with the longest waits first.
    pub contended: Vec<(String, Why)>,
    /// Such resources that are left out.
    pub more: usize,
    /// The last deadlocks, newest first.
    pub deadlocks: Vec<Line>,
    /// Members that did not answer: what they decide on is missing.
    pub silent: Vec<u32>,
}

/// A lock, and where.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Known {
    /// The resource; what is no text stands there as its bytes.
    pub name: String,
    /// Who decides on it.
    pub master: u32,
    /// Whose.
    pub party: Party,
}
