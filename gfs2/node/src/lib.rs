//! One node's mount of a GFS2 that others may have mounted, too: without input and output of its own.
//!
//! ```text
//!   users ─▶ Node::lookup, write, ... ─▶ gfs2_core ─ lacks a block ─▶ block::Channel
//!                    ▲                       └────── lacks a glock ─▶ Host::ask ─▶ Node::hear
//!                    └─ Host::forget_pages ◀─ another node wants a glock: users stop, the journal lets go of it, caches forget it
//! ```
//!
//! Each thing that is under way is a future, and all of them are run on one thread by [`Node::run`], in an order that depends on nothing but
//! what the node was told. An operation of gfs2/core runs in one go, when all that it needs is there: so nobody holds a glock while waiting
//! for another one, and there is no deadlock between nodes.
//!
//! Invariants, each with a [`rules::Rule`] that the simulated worlds break on purpose:
//! 1. A block is live in one journal at most: a glock goes only once no replay of this node's journal would meet what it covers.
//! 2. Nothing is cached without its glock, here or in the kernel.
//! 3. What is granted after a node's end is not used before all journals that nobody has are replayed.
//! 4. A transaction is written after the content that it speaks of.
//! 5. Nothing is written while this node may not act.
//! 6. An inode is freed once, and not while any node has it open.
//! 7. No node writes between the answer to a freeze and the thaw.
//! 8. No request acts on a size or a mode that the kernel kept because it discarded a reply.
//! 9. No other node writes between two requests of one append.

mod access;
mod admin;
mod append;
mod attempt;
mod attributes;
mod content;
mod disk;
mod files;
mod glocks;
mod host;
mod journal;
mod kernel;
mod known;
mod lower;
mod mappings;
mod mount;
mod names;
mod node;
mod orphans;
mod ranges;
mod recovery;
mod rights;
mod rules;
mod size;
mod status;
mod sums;
mod tasks;
#[cfg(test)]
mod tests;
mod write;

pub use access::Access;
pub use append::{Placement, WriteCall};
pub use content::Chunk;
pub use files::Changes;
pub use gfs2_core::{Glock, Mode, Quotas, Refused, Time};
pub use host::{Host, Job, Level, Told, Value, Wish};
pub use known::{FileId, Found};
pub use mappings::PageFault;
pub use names::{Listed, Making};
pub use node::{Atime, Error, Node, Settings};
#[cfg(feature = "fuzzing")]
pub use ranges::fuzz;
pub use ranges::{Holder, Range};
pub use rights::{Caller, Capability, Root};
pub use status::{Counts, GlockView, Status};
pub use write::Writing;
