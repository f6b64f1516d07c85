//! What a node needs of its surroundings, and what it hears from them.

use std::ops::Range;

use base::{Mono, NodeId};
use gfs2_core::{Glock, Mode, Time};
use gfs2_ondisk::Disk;

use crate::append::WriteCall;
use crate::known::FileId;

/// A glock's value block.
pub type Value = [u8; 32];

/// Work that waits for the disk, block by block: a journal's replay.
pub type Job = Box<dyn FnOnce(&mut dyn Disk) + Send>;

/// What the lock manager is asked for. Of each glock, one [`Wish::Get`] or [`Wish::Try`] is under way at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// A glock that this node does not have, in its turn: [`Told::Granted`].
    Get(Glock, Mode),
    /// The same if nobody is in the way, also for one that this node shares: [`Told::Granted`] or [`Told::Busy`]. For such a one the host may wait
    /// as long as no other node wants it alone.
    Try(Glock, Mode),
    /// Less of it, and the value that an exclusive holder leaves. Who keeps nothing still keeps the value from being forgotten.
    Lower(Glock, Option<Mode>, Option<Value>),
    /// Not even that: [`Told::Gone`].
    Drop(Glock),
}

/// What a node hears.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// It has a glock; none: nobody knows its value.
    Granted(Glock, Mode, Option<Value>),
    /// It has not.
    Busy(Glock),
    /// Others can have it.
    Gone(Glock),
    /// Another node waits for a glock in that mode.
    Wanted(Glock, Mode),
    /// These nodes are lost and not fenced yet; told before any answer that depends on it.
    Feared(Vec<NodeId>),
    /// A node has left, or is fenced; told before any grant of what it had.
    Harmless(NodeId),
    /// What a node said to all; told before any grant of what it gave up after it had heard it itself.
    Said(NodeId, Vec<u8>),
    /// All glocks of this node are gone.
    Lost,
    /// The job of that number has run.
    Done(u64),
    /// The pages that were asked for by that number are forgotten.
    Forgotten(u64),
    /// The [`Host::grow_size`] or [`Host::reload_size`] of that number has finished, and whether it took effect.
    Resized(u64, bool),
}

/// How much a line of the log matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "those of every log")]
pub enum Level {
    Info,
    Warning,
    Error,
}

/// The surroundings. No call waits, and none calls the node.
pub trait Host {
    /// The clock that only goes on.
    fn now(&self) -> Mono;
    /// The time of day.
    fn time(&self) -> Time;
    /// Whether nobody else can have this node's glocks at this moment.
    fn may_act(&self) -> bool;
    /// Asks the lock manager.
    fn ask(&self, wish: Wish);
    /// Says something to all nodes, this one included.
    fn say(&self, bytes: Vec<u8>);
    /// Gives up all glocks: this node has done with the file system.
    fn leave(&self);
    /// Runs a job, on a disk that writes only while this node may act.
    fn start(&self, number: u64, job: Job);
    /// Has the kernel ask again for a file's attributes. False: it does not know the file, or not yet.
    fn forget_attributes(&self, file: FileId) -> bool;
    /// Has it write and forget these bytes of a file. That waits for pages whose requests are not answered.
    fn forget_pages(&self, number: u64, file: FileId, ranges: Vec<Range<u64>>);
    /// Raises the kernel's size of a file to at least `size`. This waits for no request.
    fn grow_size(&self, number: u64, file: FileId, size: u64);
    /// Has the kernel request a file's attributes until it applies a reply. This is the only way to reduce its size, and it needs a
    /// `thread` that has a descriptor of the file.
    fn reload_size(&self, number: u64, file: FileId, thread: u32);
    /// Whether a system call is known to have returned. The node asks again until it has.
    fn has_returned(&self, call: WriteCall) -> bool;
    /// A line for the log.
    fn log(&self, level: Level, line: &str);
}
