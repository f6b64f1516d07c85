//! The interface between a node and its host: the node's requests, and the events that it receives.

use std::ops::Range;

use base::{Mono, NodeId};
use gfs2_formats::ondisk::Disk;

use crate::fs::{Glock, GlockMode, Timestamp};
use crate::node::file_id::FileId;
use crate::node::write_options::WriteCall;

/// A glock's value block.
pub type GlockValue = [u8; 32];

/// Work that does blocking disk I/O, such as a journal replay.
pub type DiskJob = Box<dyn FnOnce(&mut dyn Disk) + Send>;

/// A request to the lock manager. Each glock has at most one [`GlockRequest::Acquire`] or [`GlockRequest::Try`] in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GlockRequest {
    /// Waits for a glock that this node does not hold. The reply is [`NodeEvent::Granted`].
    Acquire(Glock, GlockMode),
    /// Acquires or upgrades a glock if no other node blocks it. The reply is [`NodeEvent::Granted`] or [`NodeEvent::Busy`]. The host
    /// may keep an upgrade waiting until another node wants the glock exclusively.
    Try(Glock, GlockMode),
    /// Demotes a glock. An exclusive holder also passes the new value. After a demotion to `None`, the node keeps an NL lock, which
    /// preserves the value.
    Lower(Glock, Option<GlockMode>, Option<GlockValue>),
    /// Unlocks a glock completely. The reply is [`NodeEvent::Dropped`].
    Drop(Glock),
}

/// An event for a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// A glock was granted. The value is `None` if it is unknown.
    Granted(Glock, GlockMode, Option<GlockValue>),
    /// A try request was refused.
    Busy(Glock),
    /// A glock was dropped, and other nodes can acquire it.
    Dropped(Glock),
    /// Another node is waiting for a glock in this mode.
    DemoteRequested(Glock, GlockMode),
    /// These nodes have failed and are not fenced yet. Reported before any reply that depends on their failure.
    AwaitingFence(Vec<NodeId>),
    /// A node has left or was fenced. Reported before any of its glocks is granted.
    Fenced(NodeId),
    /// A node's broadcast. If the sender releases a glock after receiving its own broadcast, other nodes receive the broadcast before
    /// they are granted that glock.
    Broadcast(NodeId, Vec<u8>),
    /// This node has lost all of its glocks.
    GlocksLost,
    /// The job with this number has finished.
    Done(u64),
    /// The page invalidation with this number has finished.
    PagesInvalidated(u64),
    /// The [`NodeHost::grow_size`] or [`NodeHost::reload_size`] with this number has finished. The flag is true if it took effect.
    Resized(u64, bool),
    /// The guard of this directory has changed its state.
    Guard(FileId, GuardEvent),
}

/// The progress of [`NodeHost::place_guard`] or [`NodeHost::remove_guard`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuardEvent {
    /// A local process holds a lock, and the guard waits for its release. `Placed` or `Failed` follows.
    Blocked,
    /// No local process holds a lock, or can get one.
    Placed,
    /// The guard cannot be placed, for this reason.
    Failed(String),
    /// Local processes can lock the directory again.
    Removed,
}

/// The severity of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the standard log levels")]
pub enum LogLevel {
    Info,
    Warning,
    Error,
}

/// The node's environment. No method blocks or calls back into the node.
pub trait NodeHost {
    /// The monotonic clock.
    fn now(&self) -> Mono;
    /// The time of day.
    fn time(&self) -> Timestamp;
    /// Whether this node holds a valid lease, so that no other node can have its glocks.
    fn has_lease(&self) -> bool;
    /// Counts the beginnings and the ends of other nodes' restarts, so it is odd during one. It is odd before the restarting node
    /// leaves, and until that node has resumed or is fenced.
    fn peer_restarts(&self) -> u64;
    /// Sends a request to the lock manager.
    fn request_glock(&self, request: GlockRequest);
    /// Broadcasts a message to all nodes, including this one.
    fn broadcast(&self, bytes: Vec<u8>);
    /// Releases all glocks, because this node has finished with the file system.
    fn leave(&self);
    /// Runs a job on a disk that accepts writes only while this node holds a valid lease.
    fn start(&self, number: u64, job: DiskJob);
    /// Invalidates the kernel's cached attributes of a file. Returns false if the kernel does not know the file, or does not know
    /// it yet.
    fn invalidate_attributes(&self, file: FileId) -> bool;
    /// Makes the kernel write back and drop these ranges of a file. The invalidation waits for pages whose requests are still in
    /// flight.
    fn invalidate_pages(&self, number: u64, file: FileId, ranges: Vec<Range<u64>>);
    /// Raises the kernel's size of a file to at least `size`. This does not wait for requests in flight.
    fn grow_size(&self, number: u64, file: FileId, size: u64);
    /// Makes the kernel request a file's attributes until it applies a reply. This is the only way to reduce the kernel's size of the
    /// file. `thread` must have a descriptor of the file.
    fn reload_size(&self, number: u64, file: FileId, thread: u32);
    /// Takes an exclusive flock on a directory in the local kernel. `formal` is the directory's formal inode number.
    fn place_guard(&self, file: FileId, formal: u64);
    /// Releases a guard that has been placed.
    fn remove_guard(&self, file: FileId);
    /// Whether a system call is known to have returned. The node polls this until it returns true.
    fn has_returned(&self, call: WriteCall) -> bool;
    /// Writes a line to the log.
    fn log(&self, level: LogLevel, line: &str);
}
